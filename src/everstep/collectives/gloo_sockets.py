"""Finds, watches and severs the sockets of one Gloo group, for the GlooGroup in gloo.py.

torch does not expose the sockets, so we have to find them. Each group listens on a port of its
own, and the members exchange these ports through the store. Every connection of the group was
either accepted at our port or leads to a peer's port. So the group's sockets are known exactly,
whatever else the process opens.
"""

import socket
import threading
import time

from everstep.collectives.gloo_epoll import stop_polling
from everstep.collectives.sockets import (
    Ends,
    OpenSocket,
    close_on_exec,
    ends_of,
    find_sockets,
    find_without_duplicates,
    has_peer_gone,
    is_open,
    knock,
    open_and_identify,
    sever,
)
from everstep.collectives.torch_private import backends
from everstep.core.types import Address
from everstep.errors import ConfigError

# Severing shuts down only the receiving side of a socket. The connection is kept open for this long
# afterwards, because peers keep sending until they learn of the abort. A closed connection would
# answer them with a reset, which can leave their send stuck.
LINGER_S = 0.1
# If Gloo has closed our end of a connection, the connection counts as lost after this time.
# The delay lets our operation finish if a peer got its result first and has merely left.
OWN_END_CLOSED_GRACE_S = 0.1
# If only the peer has closed its end, the connection counts as lost after this time. Usually
# Gloo reads the remaining data and closes our end. If it has not done so by then, it never will.
PEER_END_CLOSED_GRACE_S = 0.5


class GlooSockets:
    """The listener and the connections of one Gloo group.

    The group's build calls `listen`, sets `rank_by_address`, and calls `record_connections`. Until
    the build has ended, Gloo may open more connections. So `sever_all` and `fds` search the whole
    process for them unless `has_build_ended` is true.

    Only one thread at a time may call `sever_all` and `close_severed_later`.
    """

    def __init__(self) -> None:
        # Gloo's device owns the listener. gloo.py sets this to None to free the device.
        self.device: object = None
        self._listen_socket: OpenSocket | None = None
        self.listen_address: Address | None = None
        # This has the addresses at which the peers listen.
        self.rank_by_address: dict[Address, int] = {}
        # This list is complete once the group is built.
        self._connections: list[OpenSocket] = []

        # When `has_lost_connection` first saw a dead connection, on the monotonic clock.
        self._first_seen_closed_at: float | None = None

        self._has_woken_build = False
        # A `dup()` of each severed socket. It keeps the connection open even if Gloo closes its own
        # descriptor. `linger_timer` closes the duplicates after LINGER_S.
        self._duplicates: list[socket.socket] = []
        self.linger_timer: threading.Timer | None = None

    def listen(self, host: str) -> None:
        """Make Gloo's device, which listens on a free port, and find out its socket and port."""

        def is_listener(ends: Ends) -> bool:
            return ends.is_listening and ends.local[0] == host

        try:
            self.device, self._listen_socket = open_and_identify(
                lambda: backends.gloo_device(host), is_listener
            )
        except RuntimeError as error:
            raise ConfigError(
                f"cannot listen on {host}; set bind_host to an address of this machine: {error}"
            ) from None
        ends = ends_of(self._listen_socket)
        assert ends is not None
        self.listen_address = ends.local

    def record_connections(self, among: set[OpenSocket]) -> None:
        """Pick the group's connections from these sockets, once Gloo has connected to all peers."""
        self._connections = find_without_duplicates(self._is_connection, among=among)
        close_on_exec(self._connections)

    def _is_connection(self, ends: Ends) -> bool:
        """Return whether a socket with these ends is one of this group's connections."""
        if ends.remote is None or self.listen_address is None:
            return False
        _, local_port = ends.local
        _, listening_port = self.listen_address
        was_accepted = local_port == listening_port
        return was_accepted or ends.remote in self.rank_by_address

    def fds(self, *, has_build_ended: bool) -> list[int]:
        """List the listener, the connections and the duplicates. A closed duplicate gives -1."""
        gloo_sockets = [self._listen_socket] if self._listen_socket is not None else []
        if has_build_ended:
            gloo_sockets += self._connections
        else:
            gloo_sockets += find_sockets(self._is_connection)
        fds = [opened.fd for opened in gloo_sockets if is_open(opened)]
        fds += [duplicate.fileno() for duplicate in self._duplicates]
        return fds

    def has_lost_connection(self) -> bool:
        """Return whether a connection has been closed for longer than its grace period.

        The period begins at the first call that sees a closed connection, so call this repeatedly.
        """
        if not all(map(is_open, self._connections)):
            grace_s = OWN_END_CLOSED_GRACE_S
        elif any(map(has_peer_gone, self._connections)):
            grace_s = PEER_END_CLOSED_GRACE_S
        else:
            self._first_seen_closed_at = None
            return False
        now = time.monotonic()
        if self._first_seen_closed_at is None:
            self._first_seen_closed_at = now
            return False
        return now - self._first_seen_closed_at >= grace_s

    def sever_all(self, *, has_build_ended: bool) -> None:
        """Sever every connection. Each stays open until `close_severed` is called."""
        if has_build_ended:
            self._duplicates += sever(self._connections)
        else:
            self._duplicates += sever(find_sockets(self._is_connection))
            self._wake_build_once()

    def _wake_build_once(self) -> None:
        """Wake a build that waits for its peers to connect, and so has no socket to sever."""
        if self.listen_address is not None and self.rank_by_address and not self._has_woken_build:
            self._has_woken_build = True
            # Connect to our own listener as each peer, and disconnect. Gloo takes them for dead.
            knock(self.listen_address, ranks=self.rank_by_address.values())

    def close_severed(self) -> None:
        while self._duplicates:
            self._duplicates.pop().close()

    def close_severed_later(self, thread_name: str) -> None:
        """Have a timer call `close_severed` after LINGER_S, unless one was started before."""
        if self._duplicates and self.linger_timer is None:
            linger = threading.Timer(LINGER_S, self.close_severed)
            linger.daemon = True
            linger.name = thread_name
            linger.start()
            self.linger_timer = linger

    def hide_from_epoll(self) -> None:
        """Keep Gloo's thread from polling the severed connections of a group that is not freed.

        A severed socket is always readable, so that thread would otherwise use a whole core.
        """
        stop_polling(connection for connection in self._connections if is_open(connection))
