"""Finds, watches and shuts down the sockets of one Gloo group, for the GlooGroup in gloo.py.

Gloo's own abort does nothing, so a worker interrupts a collective after a peer's failure by
shutting down the sockets. torch does not expose them, so we have to find them. Each group listens
on a port of its own, and the members exchange these ports before they connect. Every connection of
the group was either accepted at our port or leads to a peer's port. So the group's sockets are
known exactly, whatever else the process opens.
"""

import socket
import threading
import time
from collections.abc import Iterable

from everstep.core.types import Address
from everstep.errors import ConfigError
from everstep.net.gloo_epoll import stop_polling_device
from everstep.net.sockets import (
    Ends,
    OpenSocket,
    close_on_exec,
    ends_of,
    find_sockets,
    find_without_duplicates,
    has_peer_disconnected,
    is_open,
    knock,
    open_and_identify,
    shut_down,
)
from everstep.net.threads import call_later
from everstep.torch_private import backends

# An abort shuts down only the receiving side of a socket. The connection is kept open for this long
# afterwards, because peers keep sending until they learn of the abort. A closed connection would
# answer them with a reset, which can leave their send stuck.
LINGER_S = 0.1
# If Gloo has closed our end of a connection, the connection counts as lost after this time.
# The delay lets our operation finish if a peer got its result first and has merely left.
OWN_END_CLOSED_GRACE_S = 0.1
# If only the peer has closed its end, the connection counts as lost after this time. Usually
# Gloo reads the remaining data and closes our end. If it has not done so by then, it never will.
PEER_END_CLOSED_GRACE_S = 0.5


def cannot_listen(host: str, error: Exception) -> ConfigError:
    return ConfigError(
        f"cannot listen on {host}; set bind_host to an address of this machine: {error}"
    )


class GlooSockets:
    """The listener and the connections of one Gloo group.

    The group's build calls `listen` and sets `rank_by_address`. Gloo opens connections only between
    `expect_connections` and `record_connections`. Meanwhile, `shut_down_all` and `fds` search the
    whole process for them.

    Only one thread at a time may call `shut_down_all` and `close_duplicates_later`.
    """

    def __init__(self) -> None:
        # Gloo's device owns the listener. `release` frees it.
        self.device: object = None
        self._is_lazy = False
        self._listen_socket: OpenSocket | None = None
        self.listen_address: Address | None = None
        # This has the addresses at which the peers listen.
        self.rank_by_address: dict[Address, int] = {}
        # The peers to which Gloo is connecting now.
        self._expected_ranks: tuple[int, ...] = ()
        # This list is complete while no rank is expected.
        self._connections: list[OpenSocket] = []

        # When `has_lost_connection` first saw a dead connection, on the monotonic clock.
        self._first_seen_closed_at: float | None = None

        # Whether `_knock_once` has woken Gloo from its wait for peers.
        self._has_knocked = False
        self._shut_down_inodes: set[int] = set()
        # A `dup()` of each socket that was shut down. It keeps the connection open even if Gloo
        # closes its own descriptor. `linger_timer` closes the duplicates after LINGER_S.
        self._duplicates: list[socket.socket] = []
        self.linger_timer: threading.Timer | None = None

    def listen(self, host: str, *, is_lazy: bool) -> None:
        """Make Gloo's device, which listens on a free port, and find out its socket and port."""

        def is_listener(ends: Ends) -> bool:
            return ends.is_listening and ends.local[0] == host

        try:
            self.device, self._listen_socket = open_and_identify(
                lambda: backends.gloo_device(host, is_lazy=is_lazy), is_listener
            )
        except RuntimeError as error:
            raise cannot_listen(host, error) from None
        ends = ends_of(self._listen_socket)
        assert ends is not None
        self.listen_address = ends.local
        self._is_lazy = is_lazy

    def expect_connections(self, ranks: Iterable[int]) -> None:
        """Note that Gloo is about to connect to these peers."""
        self._expected_ranks = tuple(ranks)

    def record_connections(self, among: set[OpenSocket]) -> None:
        """Pick the group's connections from these sockets, once the expected ones are made."""
        self._connections = find_without_duplicates(self._is_connection, among=among)
        close_on_exec(self._connections)
        self._expected_ranks = ()

    def _current_connections(self) -> list[OpenSocket]:
        return find_sockets(self._is_connection) if self._expected_ranks else self._connections

    def _is_connection(self, ends: Ends) -> bool:
        """Return whether a socket with these ends is one of this group's connections."""
        if ends.remote is None or self.listen_address is None:
            return False
        was_accepted = ends.local == self.listen_address
        return was_accepted or ends.remote in self.rank_by_address

    def fds(self) -> list[int]:
        """List the listener, the connections and the duplicates. A closed duplicate gives -1."""
        gloo_sockets = [self._listen_socket] if self._listen_socket is not None else []
        gloo_sockets += self._current_connections()
        fds = [opened.fd for opened in gloo_sockets if is_open(opened)]
        fds += [duplicate.fileno() for duplicate in self._duplicates]
        return fds

    def has_lost_connection(self, *, has_lost_wire: bool) -> bool:
        """Return whether a connection has been closed for longer than its grace period.

        The period begins at the first call that sees a closed connection, so call this repeatedly.
        `has_lost_wire` says that one of the connections for votes is closed, which counts too.
        """
        if has_lost_wire or not all(map(is_open, self._connections)):
            grace_s = OWN_END_CLOSED_GRACE_S
        elif any(map(has_peer_disconnected, self._connections)):
            grace_s = PEER_END_CLOSED_GRACE_S
        else:
            self._first_seen_closed_at = None
            return False
        now = time.monotonic()
        if self._first_seen_closed_at is None:
            self._first_seen_closed_at = now
            return False
        return now - self._first_seen_closed_at >= grace_s

    def shut_down_all(self) -> None:
        """Shut down every connection. Each stays open until `close_duplicates` is called."""
        # A search also finds the duplicates of earlier calls, which must not be duplicated again.
        new = [it for it in self._current_connections() if it.inode not in self._shut_down_inodes]
        self._shut_down_inodes.update(opened.inode for opened in new)
        self._duplicates += shut_down(new)
        self._knock_once()

    def _knock_once(self) -> None:
        """Wake Gloo if it waits for its peers to connect, and so has no socket to shut down."""
        if self.listen_address is not None and self._expected_ranks and not self._has_knocked:
            self._has_knocked = True
            # Connect to our own listener as each peer, and disconnect. Gloo takes them for dead.
            knock(self.listen_address, ranks=self._expected_ranks)

    def release(self, *, is_stuck: bool) -> None:
        """Let go of the device. Call this before torch's group is freed or parked.

        In two cases Gloo's thread must not hear of its sockets any more:

        - The group `is_stuck`, and lives on. After its shutdown a socket is always readable, so
          that thread would use a whole core.
        - The device is lazy: it connects to a peer only within the first operation that needs that
          peer. While its group is freed, Gloo closes an ended connection without taking it out of
          the epoll. If a duplicate is open anywhere, the epoll reports it again, and Gloo ends the
          process (`state_ <= CONNECTED` in pair.cc, torch 2.13).
        """
        if self._listen_socket is not None and (is_stuck or self._is_lazy):
            stop_polling_device(self._listen_socket)
        # The device's port may be reused from now on, so nothing must search by it or knock at it.
        self._expected_ranks = ()
        self.device = None

    def close_duplicates(self) -> None:
        while self._duplicates:
            self._duplicates.pop().close()

    def close_duplicates_later(self, thread_name: str) -> None:
        """Have a timer call `close_duplicates` after LINGER_S, unless one was started before."""
        if self._duplicates and self.linger_timer is None:
            self.linger_timer = call_later(LINGER_S, self.close_duplicates)
            self.linger_timer.name = thread_name
