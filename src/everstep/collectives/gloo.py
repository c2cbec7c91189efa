"""The reconfigurable process group over Gloo, for tensors on the CPU.

Each quorum has a Gloo group of its own, which rebuilt.py builds on a helper thread. A group ends in
stages (quorum_group.py):

    condemn      no more operations start
    cut          the operations under way are made to fail
    drain        the caller waits until those operations have ended
    take_down    the group's threads and descriptors are freed

Gloo's own abort does nothing. So we cut a group by *severing* its sockets: we call `shutdown()`
on their receiving side, which wakes the threads that wait on them. gloo_sockets.py finds and severs
the sockets.

Even severing does not wake every operation. A stuck one sleeps until its own timeout
(gloo_work.py).
"""

import re
import threading
import time
from collections.abc import Callable

import msgspec
from torch import Tensor

from everstep.collectives.alone import Alone
from everstep.collectives.gloo_sockets import GlooSockets
from everstep.collectives.gloo_work import GlooWork, free_parked, park
from everstep.collectives.membership import Membership
from everstep.collectives.process_group import ReduceOp, Work
from everstep.collectives.quorum_group import QuorumGroup
from everstep.collectives.rebuilt import RebuiltProcessGroup
from everstep.collectives.sockets import open_sockets, route_to
from everstep.collectives.torch_private import backends
from everstep.collectives.torch_private.backends import TorchGloo, TorchWork
from everstep.collectives.wires import VotePort, Wires
from everstep.core.types import host_and_port, joined
from everstep.errors import PeerLost

# When its sockets are severed, an operation usually fails within milliseconds. An operation that is
# still running after this time counts as stuck, and is given up.
GIVE_UP_AFTER_S = 0.05
# How long `take_down` waits for the group's operations. Training goes on meanwhile.
TAKE_DOWN_TIMEOUT_S = 1.0
HELPER_NAME = "everstep-gloo"
_OPTIONS = {op: backends.allreduce_options(op) for op in ReduceOp}


class _Introduction(msgspec.Struct, frozen=True, array_like=True):
    """What each member sends to the others, through the store, while a group is built."""

    # Gloo listens at this `host:port`.
    address: str
    # What Gloo itself publishes, so that the other ranks can connect to this one.
    gloo: bytes
    # Where this member accepts the connections for votes (wires.py).
    votes: VotePort
    # The member's payload, as passed to `configure` (rebuilt.py).
    said: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Introduction).decode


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

    def shift(self, distance: int, sent: Tensor, received: Tensor) -> Work:
        """Send to the rank that is `distance` ahead, and receive from the one that far behind."""
        group = self._current
        assert isinstance(group, GlooGroup), "an operation before the first configure"
        return group.shift(distance, sent, received)


class GlooGroup(QuorumGroup[GlooWork]):
    """The Gloo group of one quorum, and the sockets that belong to it.

    These attributes come from the base class:

    - `_failure`: the error that new operations raise, through `failure()`. It is set when the build
      fails, when an operation has a transport error, or when the group is condemned.
    - `is_condemned`: whether `condemn` has been called.
    - `build_ended`: an Event that is set when the build has succeeded or failed.
    - `_pending`: the operations that may still be running.
    """

    def __init__(self, membership: Membership, bind_host: str | None, threads: int) -> None:
        super().__init__(membership)
        self._bind_host = bind_host
        self._threads = threads
        if membership.size > 1:
            # Plain TCP connections beside Gloo's, for the vote on whether a step commits.
            self.wires = Wires(membership)
        self._gloo: TorchGloo | None = None
        self._sockets = GlooSockets()
        # Where each member accepts the connections for votes. The build fills this in.
        self._vote_ports: list[VotePort] = []
        # Several threads may call `cut` at once, so it works under this lock.
        self._cut_lock = threading.Lock()
        # When `cut` was first called, on the monotonic clock.
        self._first_cut_at: float | None = None

    @property
    def is_usable(self) -> bool:
        """Whether the group is built and not condemned. This ignores the errors of operations."""
        return self._gloo is not None and not self.is_condemned

    def allreduce(self, tensor: Tensor, op: ReduceOp) -> GlooWork:
        return self._issue(lambda gloo: gloo.allreduce([tensor], _OPTIONS[op]))

    def broadcast(self, tensor: Tensor, root: int) -> GlooWork:
        return self._issue(lambda gloo: gloo.broadcast([tensor], backends.broadcast_options(root)))

    def all_to_all(self, received: Tensor, sent: Tensor) -> GlooWork:
        return self._issue(lambda gloo: backends.all_to_all(gloo, received, sent))

    def shift(self, distance: int, sent: Tensor, received: Tensor) -> GlooWork:
        me = self.membership
        return self._issue(lambda gloo: backends.start_shift(gloo, me, distance, sent, received))

    def _issue(self, start: Callable[[TorchGloo], TorchWork]) -> GlooWork:
        if self._gloo is None or self._failure is not None:
            raise self.failure()
        return self._add_pending(GlooWork(self, start(self._gloo)))

    def record_error(self, error: str) -> None:
        """Record an operation's error.

        A *transport error* comes from Gloo's connections. It becomes the group's `_failure`, unless
        the group has one already. Any other error, such as that of a tensor that cannot be reduced,
        affects only its own operation.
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

        The peers keep sending until they learn of the abort. A closed socket would answer them with
        a reset, which can leave their send stuck. So the severed sockets stay open for a moment,
        until the *linger timer* closes them.

        If no operation is pending, pass `is_idle=True` to close the sockets at once instead.
        """
        with self._cut_lock:
            self._first_cut_at = self._first_cut_at or time.monotonic()
            if self.wires is not None:
                self.wires.sever()
            self._sockets.sever_all(has_build_ended=self.build_ended.is_set())
            if self._store_client is not None:
                self._store_client.sever()
            if is_idle:
                self._sockets.close_severed()
            else:
                self._sockets.close_severed_later(HELPER_NAME)

    def check_connections(self) -> None:
        """Condemn and cut the whole group if one of its connections has ended.

        Operations call this while they wait. Gloo itself fails only the operations that wait on
        the closed connection, and not always even those (gloo_work.py).
        """
        # A group without wires has one member, and so no connections.
        if self.is_condemned or self.wires is None:
            return
        if self._sockets.has_lost_connection():
            rank = self.wires.who_left()
            who = "a member" if rank is None else f"rank {rank}"
            self.condemn(
                PeerLost(f"quorum {self.membership.quorum_id}: {who} closed its connection", rank)
            )
            self.cut()

    def fds(self) -> list[int]:
        """List every socket of the group that is open now, including the listener."""
        fds = self._sockets.fds(has_build_ended=self.build_ended.is_set())
        if self.wires is not None:
            fds += self.wires.fds()
        if self._store_client is not None:
            fds.append(self._store_client.fileno())
        return [fd for fd in fds if fd >= 0]

    def leak_in_child(self) -> None:
        """Leak torch's group in a forked child. Freeing it would wait for the parent's threads."""
        if self._gloo is not None:
            backends.leak_group(self._gloo)

    def drain(self, deadline: float) -> bool:
        """Wait for the pending operations, but at most until GIVE_UP_AFTER_S after the cut."""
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
        # Cut the group, unless an earlier `cut` has already started the linger timer.
        if self._sockets.linger_timer is None:
            self.cut(is_idle=not self._pending)
        # Wait for the operations. `self.drain` would give up GIVE_UP_AFTER_S after the cut, so this
        # calls the base class's method.
        super().drain(time.monotonic() + TAKE_DOWN_TIMEOUT_S)
        with self._cut_lock:
            linger = self._sockets.linger_timer
        if linger is not None:
            linger.join()
        self._sockets.close_severed()
        running = (pending.running_work() for pending in tuple(self._pending))
        stuck = [work for work in running if work is not None]
        if self._gloo is not None and stuck:
            # A severed socket is always readable, so Gloo's polling thread would use a whole core.
            self._sockets.hide_from_epoll()
            # Freeing torch's group would block until the stuck operations time out. `park` keeps
            # the group alive instead.
            park(self._gloo, stuck)
        # Break the reference cycle with the operations. It would keep sockets and a thread alive.
        self._pending.clear()
        # Dropping these references frees torch's objects, unless the group was parked above. Gloo's
        # device owns the listening socket.
        self._sockets.device = None
        self._gloo = None
        if self.wires is not None:
            self.wires.close()
        self.clean_up_build()
        # Free the parked groups whose stuck operations have ended by now.
        free_parked()

    def _build(self) -> None:
        me = self.membership
        if me.size == 1:
            self._gloo = Alone()
            return
        host = self._bind_host or route_to(host_and_port(me.store))
        # The group's connections will be among the sockets that are opened from here on.
        before = open_sockets()
        self._connect_to_store()
        self._sockets.listen(host)
        self._raise_if_condemned()
        assert self.wires is not None
        # This calls `_exchange_introductions`, and then blocks until all members are connected.
        gloo = backends.connect_gloo(
            me, self._threads, self._sockets.device, self._exchange_introductions
        )
        self._sockets.record_connections(among=open_sockets() - before)
        self.wires.connect(self._vote_ports)
        # Set `_gloo` only at the end, because that makes `is_usable` true.
        self._gloo = gloo

    def _exchange_introductions(self, gloo_value: bytes) -> list[bytes]:
        """Exchange introductions with all members, and return each one's Gloo value, by rank.

        A *Gloo value* is what Gloo publishes for a rank, so that the other ranks can connect to it.

        This also records the peers' addresses, by which `cut` recognises the group's connections.
        Gloo connects only after this method has returned, so `cut` can recognise every connection.
        """
        listen_address = self._sockets.listen_address
        assert listen_address is not None
        assert self.wires is not None
        host, _ = listen_address
        vote_port = self.wires.open(host)
        # Until the exchange, `self.payloads` holds only this member's own payload.
        (own_payload,) = self.payloads
        own = _Introduction(joined(listen_address), gloo_value, vote_port, own_payload)
        # `_gather` puts our value into the store, and returns the values of all members, by rank.
        members = list(map(_decode, self._gather("members", _encode(own))))
        self._sockets.rank_by_address = {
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


def _is_transport_error(error: str) -> bool:
    # The text of a transport error names a source file of Gloo.
    return "gloo/" in error
