"""The reconfigurable process group over Gloo, for tensors on the CPU.

Each quorum has a Gloo group of its own. rebuilt.py describes how it is built, and the stages in
which it ends: condemn, cut, drain and take down.

Gloo's own abort does nothing. So we abort a group by *severing* its sockets: we call `shutdown()`
on them, which wakes the threads that wait on them.

torch does not expose those sockets, so we have to find them. Each group listens on a port of its
own, and the members exchange these ports through the store. Every connection of the group was
either accepted at our port or leads to a peer's port. So the group's sockets are known exactly,
whatever else the process opens.
"""

import contextlib
import re
import socket
import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial

import msgspec
from torch import Tensor

from everstep.collectives import torch_private
from everstep.collectives.gloo_epoll import stop_polling
from everstep.collectives.process_group import Membership, ReduceOp, Work, nothing
from everstep.collectives.rebuilt import QuorumGroup, RebuiltProcessGroup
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
    open_sockets,
    route_to,
    sever,
)
from everstep.collectives.wires import VotePort, Wires
from everstep.core.types import Address, host_and_port, joined
from everstep.errors import ConfigError, PeerLost

# The interval at which a wait in C++ returns to Python. Only in Python can a signal handler run, or
# a stuck operation be noticed.
WAIT_SLICE = timedelta(milliseconds=20)
# When its sockets are severed, an operation usually fails within milliseconds. If it has not after
# this time, it is *stuck*, and will sleep until its own timeout (see GlooWork). It is then *given
# up*: it keeps its tensor, and the member goes on without waiting for it.
GIVE_UP_AFTER_S = 0.05
# How long `take_down` waits for the group's operations. Training goes on meanwhile.
TAKE_DOWN_TIMEOUT_S = 1.0
# Severing shuts down only the receiving side of a socket. The connection is kept open for this long
# afterwards, because peers keep sending until they learn of the abort. A closed connection would
# answer them with a reset, which can leave their send stuck.
LINGER_S = 0.1
# If Gloo has closed our end of a connection, `check_connections` aborts the group after this time.
# A peer that has its result may leave while our operation is still finishing, which is no failure.
OWN_END_CLOSED_GRACE_S = 0.1
# If only the peer has closed its end, `check_connections` aborts the group after this time. Usually
# Gloo reads the remaining data and closes our end. If it has not done so by then, it never will.
PEER_END_CLOSED_GRACE_S = 0.5
HELPER_NAME = "everstep-gloo"
_OPTIONS = {op: torch_private.allreduce_options(op) for op in ReduceOp}


class _Introduction(msgspec.Struct, frozen=True, array_like=True):
    """What each member sends to the others, through the store, while a group is built."""

    # Gloo listens at this `host:port`.
    address: str
    # What Gloo itself publishes, so that the other ranks can connect to this one.
    gloo: bytes
    # Where this member accepts the connections for votes (wires.py).
    votes: VotePort
    # The payload that this member passed to `configure`.
    said: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Introduction).decode


class GlooWork:
    """An operation of a GlooGroup. It can be given up if Gloo has lost track of it.

    When a connection ends, Gloo wakes whoever waits to send or to receive on it, except in two
    cases (seen in pair.cc of torch 2.13):

    - a send whose bytes Gloo has queued, because the socket was full or had just been reset;
    - a receive whose data has partly arrived.

    The thread of such an operation sleeps until the operation's timeout, and nothing can wake it.
    """

    __slots__ = ("_group", "_make_error", "_work")

    def __init__(self, group: "GlooGroup", work: torch_private.TorchWork) -> None:
        self._group = group
        # This becomes None once the operation is known to have ended.
        self._work: torch_private.TorchWork | None = work
        # If the operation has failed, this makes the exception for `wait`. The exception itself is
        # not stored. Its traceback would keep this object and the whole training step (the loss and
        # its graph) alive, until the garbage collector finds the cycle.
        self._make_error: Callable[[], BaseException] | None = None

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        work = self._work
        if work is not None:
            while not self._wait_for_end(work, WAIT_SLICE):
                if self._group.is_given_up():
                    raise self._group.failure()
                meanwhile()
        if self._make_error is not None:
            raise self._make_error()

    def is_completed(self) -> bool:
        work = self._work
        return work is None or work.is_completed()

    def running_work(self) -> torch_private.TorchWork | None:
        """Return torch's Work if the operation is still running, and otherwise None."""
        return None if self.is_completed() else self._work

    def wait_until(self, deadline: float) -> bool:
        """Wait without raising. Return False if the operation has not ended by `deadline`."""
        work = self._work
        while work is not None and not self._wait_for_end(work, WAIT_SLICE):
            if time.monotonic() >= deadline:
                return False
        return True

    def _wait_for_end(self, work: torch_private.TorchWork, timeout: timedelta) -> bool:
        """Wait up to `timeout`, and return whether the operation has ended, even with an error.

        After False, Gloo's thread may still write to the tensor, and the outcome is not yet known.
        """
        # torch's `wait` raises both when the operation has failed and when `timeout` has passed.
        if _error_of(work, timeout) is not None:
            if not work.is_completed():
                self._group.check_connections()
                return False
            # The operation has ended. But it may have succeeded just after our wait timed out. A
            # second wait returns at once, and raises only if the operation itself has failed.
            error = _error_of(work, WAIT_SLICE)
            if error is not None:
                # Record the error in the group now, since `wait` may never be called again.
                self._group.record_error(error)
                self._make_error = partial(self._group.exception_for, error)
        # torch's Work holds on to the tensor, and to the group's sockets.
        self._work = None
        self._group.forget(self)
        return True


def _error_of(work: torch_private.TorchWork, timeout: timedelta) -> str | None:
    """Wait for the operation, and return the text of the error, or None if there is none.

    The exception itself would keep its frames, and with them the Work, until garbage collection.
    """
    try:
        work.wait(timeout)
    except RuntimeError as error:
        return str(error)
    return None


def _is_transport_error(error: str) -> bool:
    # The text of a transport error names a source file of Gloo.
    return "gloo/" in error


# The groups that were taken down with stuck operations, each with those operations. Freeing a group
# joins its threads, and would block until the operations time out. So it is *parked* here instead.
# A parked group is also leaked (`leak_group`), so that not even the interpreter's exit frees it.
_parked: list[tuple[torch_private.TorchGloo, list[torch_private.TorchWork]]] = []


def free_parked() -> None:
    """Free each parked group whose stuck operations have all ended by now."""
    for parked in tuple(_parked):
        gloo, works = parked
        if all(work.is_completed() for work in works):
            with contextlib.suppress(ValueError):  # another thread was faster
                _parked.remove(parked)
                torch_private.undo_leak(gloo)


class Alone:
    """Stands in for torch's group when there is one member. Every operation is the identity."""

    def allreduce(self, tensors: list[Tensor], opts: object) -> "_Ended":  # noqa: ARG002
        return _Ended()

    def broadcast(self, tensors: list[Tensor], opts: object) -> "_Ended":  # noqa: ARG002
        return _Ended()


class _Ended:
    """Stands in for a Work of torch's that has ended already."""

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:  # noqa: ARG002
        return True

    def is_completed(self) -> bool:
        return True


class GlooProcessGroup(RebuiltProcessGroup):
    """The process group over Gloo. With one member it opens no socket.

    `bind_host` is the local address on which it accepts the peers' connections. None takes the
    address from which the store is reached. `threads` says how many threads run a group's
    operations. With one thread they run in the order in which they were issued.
    """

    def __init__(self, *, bind_host: str | None = None, threads: int = 1) -> None:
        super().__init__(lambda membership: GlooGroup(membership, bind_host, threads), HELPER_NAME)

    def broadcast(self, tensor: Tensor, root: int) -> Work:
        """Give every member what `tensor` holds at rank `root`.

        The tensor must have the same size everywhere. This raises the same errors as `allreduce`.
        """
        group = self._current
        assert isinstance(group, GlooGroup), "an operation before the first configure"
        return group.broadcast(tensor, root)


class GlooGroup(QuorumGroup[GlooWork]):
    """The Gloo group of one quorum, and the sockets that belong to it."""

    def __init__(self, membership: Membership, bind_host: str | None, threads: int) -> None:
        super().__init__(membership)
        self._bind_host = bind_host
        self._threads = threads
        if membership.size > 1:
            # Plain TCP connections beside Gloo's, for the vote on whether a step commits.
            self.wires = Wires(membership)
        self._gloo: torch_private.TorchGloo | None = None
        self._device: object = None

        # The build fills these in. `_rank_by_address` has the addresses at which the peers listen.
        self._listen_socket: OpenSocket | None = None
        self._listen_address: Address | None = None
        self._rank_by_address: dict[Address, int] = {}
        self._vote_ports: list[VotePort] = []
        # This list is complete once the group is built.
        self._connections: list[OpenSocket] = []

        # When `check_connections` first saw a dead connection. Times are on the monotonic clock.
        self._first_seen_closed_at: float | None = None
        # Several threads may call `cut` at once. It sets the fields below under this lock.
        self._cut_lock = threading.Lock()
        self._first_cut_at: float | None = None
        self._has_woken_build = False
        # A `dup()` of each severed socket. It keeps the connection open even if Gloo closes its own
        # descriptor. `_linger_timer` closes the duplicates after LINGER_S.
        self._duplicates: list[socket.socket] = []
        self._linger_timer: threading.Timer | None = None

    @property
    def is_usable(self) -> bool:
        return self._gloo is not None and not self.is_condemned

    def allreduce(self, tensor: Tensor, op: ReduceOp) -> GlooWork:
        return self._issue(lambda gloo: gloo.allreduce([tensor], _OPTIONS[op]))

    def broadcast(self, tensor: Tensor, root: int) -> GlooWork:
        return self._issue(
            lambda gloo: gloo.broadcast([tensor], torch_private.broadcast_options(root))
        )

    def _issue(
        self, start: Callable[[torch_private.TorchGloo], torch_private.TorchWork]
    ) -> GlooWork:
        if self._gloo is None or self._failure is not None:
            raise self.failure()
        return self._add_pending(GlooWork(self, start(self._gloo)))

    def record_error(self, error: str) -> None:
        """Record an operation's error.

        After a transport error the group is unusable, and all later operations raise that error.
        Any other error, such as that of a tensor that cannot be reduced, leaves the group usable.
        """
        if _is_transport_error(error) and self._failure is None:
            self._failure = self._to_peer_lost(error)

    def exception_for(self, error: str) -> BaseException:
        """Return the exception to raise for an error. Call `record_error` first."""
        return self.failure() if _is_transport_error(error) else RuntimeError(error)

    def cut(self, *, is_idle: bool = False) -> None:
        """Sever the sockets of a condemned group.

        A group that is being built opens more sockets, so the caller must call `cut` again until
        `build_ended` is set.

        The severed connections stay open for LINGER_S, so that the peers learn of the abort before
        their sends fail. `is_idle` says that no operation is pending, and skips that delay.
        """
        with self._cut_lock:
            self._first_cut_at = self._first_cut_at or time.monotonic()
            if self.wires is not None:
                self.wires.sever()
            if self.build_ended.is_set():
                self._duplicates += sever(self._connections)
            else:
                self._duplicates += sever(find_sockets(self._is_connection))
                self._wake_build_once()
            if self._store_client is not None:
                self._store_client.sever()
            if is_idle:
                self._close_duplicates()
            elif self._duplicates and self._linger_timer is None:
                linger = threading.Timer(LINGER_S, self._close_duplicates)
                linger.daemon = True
                linger.name = HELPER_NAME
                linger.start()
                self._linger_timer = linger

    def _wake_build_once(self) -> None:
        """Wake a build that waits for its peers to connect, and so has no socket to sever."""
        if self._listen_address is not None and self._rank_by_address and not self._has_woken_build:
            self._has_woken_build = True
            # Connect to our own listener as each peer, and disconnect. Gloo takes them for dead.
            knock(self._listen_address, ranks=self._rank_by_address.values())

    def _close_duplicates(self) -> None:
        while self._duplicates:
            self._duplicates.pop().close()

    def check_connections(self) -> None:
        """Abort the whole group if one of its connections has ended.

        Operations call this while they wait. Gloo itself fails only the operations that wait on
        the closed connection, and not always even those (see GlooWork).
        """
        # A group without wires has one member, and so no connections.
        if self.is_condemned or self.wires is None:
            return
        if not all(map(is_open, self._connections)):
            grace_s = OWN_END_CLOSED_GRACE_S
        elif any(map(has_peer_gone, self._connections)):
            grace_s = PEER_END_CLOSED_GRACE_S
        else:
            self._first_seen_closed_at = None
            return
        now = time.monotonic()
        if self._first_seen_closed_at is None:
            self._first_seen_closed_at = now
        elif now - self._first_seen_closed_at >= grace_s:
            rank = self.wires.who_left()
            who = "a member" if rank is None else f"rank {rank}"
            self.condemn(
                PeerLost(f"quorum {self.membership.quorum_id}: {who} closed its connection", rank)
            )
            self.cut()

    def fds(self) -> list[int]:
        """List every socket of the group that is open now, including the listener."""
        gloo_sockets = [self._listen_socket] if self._listen_socket is not None else []
        if self.build_ended.is_set():
            gloo_sockets += self._connections
        else:
            gloo_sockets += find_sockets(self._is_connection)
        fds = [opened.fd for opened in gloo_sockets if is_open(opened)]
        fds += [duplicate.fileno() for duplicate in self._duplicates]
        if self.wires is not None:
            fds += self.wires.fds()
        if self._store_client is not None:
            fds.append(self._store_client.fileno())
        return [fd for fd in fds if fd >= 0]

    def leak_in_child(self) -> None:
        """Leak torch's group in a forked child. Freeing it would wait for the parent's threads."""
        if self._gloo is not None:
            torch_private.leak_group(self._gloo)

    def drain(self, deadline: float) -> bool:
        if self._first_cut_at is not None:
            deadline = min(deadline, self._first_cut_at + GIVE_UP_AFTER_S)
        return super().drain(deadline)

    def is_given_up(self) -> bool:
        """Return whether GIVE_UP_AFTER_S has passed since the cut, so that waits should end."""
        return (
            self.is_condemned
            and self._first_cut_at is not None
            and time.monotonic() >= self._first_cut_at + GIVE_UP_AFTER_S
        )

    def take_down(self) -> None:
        """Free the group's threads and descriptors.

        That takes up to 20 ms, during which the GIL is released. A stuck operation makes it longer.
        """
        self.condemn()
        # If there is a timer, the group has been cut already.
        if self._linger_timer is None:
            self.cut(is_idle=not self._pending)
        # Wait for the operations with the base class's `drain`, because `self.drain` would stop
        # waiting GIVE_UP_AFTER_S after the cut.
        super().drain(time.monotonic() + TAKE_DOWN_TIMEOUT_S)
        with self._cut_lock:
            linger = self._linger_timer
        if linger is not None:
            linger.join()
        self._close_duplicates()
        running = (pending.running_work() for pending in tuple(self._pending))
        stuck = [work for work in running if work is not None]
        if self._gloo is not None and stuck:
            # Freeing the group would block, so park it. A severed socket is always readable, so
            # Gloo's thread would use a whole core meanwhile unless it stops polling the sockets.
            stop_polling(connection for connection in self._connections if is_open(connection))
            torch_private.leak_group(self._gloo)
            _parked.append((self._gloo, stuck))
        # Break the reference cycle with the operations. It would keep sockets and a thread alive.
        self._pending.clear()
        # Dropping these references frees torch's objects, unless the group was parked above.
        self._device = None
        self._gloo = None
        if self.wires is not None:
            self.wires.close()
        self.clean_up_build()
        free_parked()

    def _is_connection(self, ends: Ends) -> bool:
        """Return whether a socket with these ends is one of this group's connections."""
        if ends.remote is None or self._listen_address is None:
            return False
        _, local_port = ends.local
        _, listening_port = self._listen_address
        was_accepted = local_port == listening_port
        return was_accepted or ends.remote in self._rank_by_address

    def _build(self) -> None:
        me = self.membership
        if me.size == 1:
            self._gloo = Alone()
            return
        host = self._bind_host or route_to(host_and_port(me.store))
        # The group's connections will be among the sockets that are opened from here on.
        before = open_sockets()
        self._connect_to_store()
        self._listen(host)
        self._raise_if_condemned()
        assert self.wires is not None
        # This calls `_exchange_introductions`, and then blocks until all members are connected.
        gloo = torch_private.connect_gloo(
            me, self._threads, self._device, self._exchange_introductions
        )
        self._connections = find_without_duplicates(
            self._is_connection, among=open_sockets() - before
        )
        close_on_exec(self._connections)
        self.wires.connect(self._vote_ports)
        # This comes last, because it makes `is_usable` true.
        self._gloo = gloo

    def _listen(self, host: str) -> None:
        """Make Gloo's device, which listens on a free port, and find out its socket and port."""

        def is_listener(ends: Ends) -> bool:
            return ends.is_listening and ends.local[0] == host

        try:
            self._device, self._listen_socket = open_and_identify(
                lambda: torch_private.gloo_device(host), is_listener
            )
        except RuntimeError as error:
            raise ConfigError(
                f"cannot listen on {host}; set bind_host to an address of this machine: {error}"
            ) from None
        ends = ends_of(self._listen_socket)
        assert ends is not None
        self._listen_address = ends.local

    def _exchange_introductions(self, gloo_value: bytes) -> list[bytes]:
        """Exchange introductions with all members, and return each one's Gloo value, by rank.

        Gloo connects only after this has returned. So the peers' addresses, by which `cut`
        recognises the group's connections, are known before any connection exists.
        """
        assert self._listen_address is not None
        assert self.wires is not None
        host, _ = self._listen_address
        vote_port = self.wires.open(host)
        # `payloads` holds only our own so far. Below it gets every member's.
        (own_payload,) = self.payloads
        own = _Introduction(joined(self._listen_address), gloo_value, vote_port, own_payload)
        members = list(map(_decode, self._gather("members", _encode(own))))
        self._rank_by_address = {
            host_and_port(member.address): rank
            for rank, member in enumerate(members)
            if rank != self.membership.rank
        }
        self._vote_ports = [member.votes for member in members]
        self.payloads = [member.said for member in members]
        return [member.gloo for member in members]

    def _to_peer_lost(self, error: str) -> PeerLost:
        # Keep the first line, without Gloo's `[file.cc:line]` prefix and its general advice.
        text = error.partition("\n")[0]
        text = re.sub(r"^\[[^\]]*\.cc:\d+\] ", "", text)
        text = text.partition(". This is typically")[0]
        peer = self.wires.who_left() if self.wires else None
        return PeerLost(f"quorum {self.membership.quorum_id}: {text}", peer)
