"""Shuts down the sockets on which an `es.restartable` function is blocked, so that it raises.

A signal interrupts neither a collective nor a wait on a TCPStore. But both fail once their sockets
are *cut*. To cut a socket, `shut_down` calls `shutdown()`, by default for the receiving side only.
The socket is not closed, so its peer can still send. interrupt.py decides when to cut.
"""

import logging
import socket
from collections.abc import Callable, Iterable

from everstep.core.types import Address
from everstep.net.gloo_epoll import watched_by_gloo
from everstep.net.sockets import (
    Ends,
    OpenSocket,
    ends_of,
    find_sockets,
    knock,
    open_sockets,
    shut_down,
)
from everstep.torch_private.script_groups import abort_nccl_groups, condemn_own_groups
from everstep.torch_private.script_stores import reconnect_store

STORE_CONNECT_TIMEOUT_S = 5.0

_log = logging.getLogger("everstep.restartable")


class Connections:
    """The sockets of this process during one attempt. One thread uses it at a time."""

    def __init__(self) -> None:
        # These describe the store through which the ranks find each other in this attempt.
        self.store_port = 0
        self.world_size = 1

        self._open_before_attempt: set[OpenSocket] = set()
        # Duplicates of the cut sockets. They keep the connections open until the next attempt, even
        # if Gloo closes the originals. A peer that is still in its function may send on such a
        # connection. If the connection were closed, the peer's Gloo could lose track of that send,
        # and never stop waiting for it to complete.
        self._duplicates: list[socket.socket] = []
        # The sockets that were cut, and the listeners that `cut_waits_for_peers` has woken. These
        # sets keep a socket from being cut or woken twice. They hold inodes, so that a duplicate
        # counts as the same socket as its original.
        self._cut_inodes: set[int] = set()
        self._woken_listener_inodes: set[int] = set()
        # These cut connections belong to stores that the script made before the attempt. The next
        # attempt needs them again.
        self._stores_to_reconnect: dict[OpenSocket, Address] = {}

    def note_open_sockets(self) -> None:
        """Remember which sockets were there before the function is called."""
        self._open_before_attempt = open_sockets()

    def cut_collectives(self) -> list[OpenSocket]:
        """Make every collective of this process fail. Return Gloo's sockets."""
        condemn_own_groups()
        abort_nccl_groups()
        gloo_sockets = watched_by_gloo()
        self._cut(gloo_sockets)
        return gloo_sockets

    def cut_stores(self, ports_in_use: set[int]) -> None:
        """Make every wait at a TCPStore fail.

        That concerns this attempt's store, and the stores that the script made before the attempt.
        `ports_in_use` has the ports of the stores at which the function may be waiting.
        """
        scripts_ports = ports_in_use - {self.store_port}
        to_scripts_stores = find_sockets(_leads_to(scripts_ports), self._open_before_attempt)
        for opened in to_scripts_stores:
            ends = ends_of(opened)
            if ends is not None and ends.remote is not None:
                self._stores_to_reconnect[opened] = ends.remote
        to_this_attempts_store = find_sockets(_leads_to({self.store_port}))
        # Here the sending side is shut down too. Otherwise a request could still reach the store, a
        # quick reply could still be read, and the store would seem to work.
        self._cut([*to_scripts_stores, *to_this_attempts_store], socket.SHUT_RDWR)

    def cut_waits_for_peers(self, gloo_sockets: Iterable[OpenSocket]) -> None:
        """Fail every Gloo group that is still waiting for its peers to connect."""
        for opened in gloo_sockets:
            ends = ends_of(opened)
            if (
                ends is not None
                and ends.is_listening
                and opened.inode not in self._woken_listener_inodes
            ):
                self._woken_listener_inodes.add(opened.inode)
                # There is no connection to cut yet. So `knock` connects to our own listener once
                # for each rank, poses as that rank, and disconnects. Gloo then concludes that those
                # peers have died.
                knock(ends.local, range(self.world_size))

    def cut_all_new(self) -> None:
        """Cut every connection that has been opened since the function was called."""
        new = open_sockets() - self._open_before_attempt
        self._cut(find_sockets(lambda ends: not ends.is_listening, new))

    def reconnect_stores(self) -> None:
        """Reconnect the script's own stores, from before the attempt, that `cut_stores` has cut."""
        while self._stores_to_reconnect:
            opened, address = self._stores_to_reconnect.popitem()
            try:
                reconnect_store(opened, address, STORE_CONNECT_TIMEOUT_S)
            except (OSError, RuntimeError) as error:
                _log.warning(
                    "a store that was created before the call cannot be used any more: %s", error
                )

    def forget_cuts(self) -> None:
        """Forget which sockets were cut, so that they can be cut again to end the next attempt."""
        self._cut_inodes.clear()
        self._woken_listener_inodes.clear()

    def close_cut_connections(self) -> None:
        """Close the cut connections. Call it when no peer sends into them any more."""
        while self._duplicates:
            self._duplicates.pop().close()

    def _cut(self, sockets: Iterable[OpenSocket], how: int = socket.SHUT_RD) -> None:
        new = [opened for opened in sockets if opened.inode not in self._cut_inodes]
        self._cut_inodes |= {opened.inode for opened in new}
        self._duplicates += shut_down(new, how)


def _leads_to(ports: set[int]) -> Callable[[Ends], bool]:
    def matches(ends: Ends) -> bool:
        if ends.remote is None:
            return False
        _, port = ends.remote
        return port in ports

    return matches
