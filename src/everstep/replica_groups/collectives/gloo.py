"""The reconfigurable process group over Gloo, for tensors on the CPU.

Each quorum has a Gloo group of its own, which rebuilt.py builds on a helper thread. A build costs
a member O(log size) connections:

1. In the store it learns the addresses of a few members, and opens plain TCP connections to them,
   the *wires* (wires.py).
2. Over the wires all members introduce themselves.
3. Gloo connects it to its two neighbours. That *ring* is all that an allreduce needs. The first
   operation of another kind connects every member to every other, which is the *full mesh*.

A group ends in stages (quorum_group.py):

    condemn      no more operations start
    cut          the operations under way are made to fail
    drain        the caller waits until those operations have ended
    take_down    the group's threads and descriptors are freed

Gloo's own abort does nothing. So we cut a group by calling `shutdown()` on the receiving side of
its sockets, which wakes the threads that wait on them. gloo_sockets.py finds and shuts down the
sockets.

Even that does not wake every operation. A stuck one sleeps until its own timeout
(gloo_work.py).
"""

import re
import threading
import time
from collections.abc import Callable, Iterable

import msgspec
import torch
from torch import Tensor

from everstep.core.types import host_and_port, joined
from everstep.errors import PeerLost
from everstep.net.interfaces import route_to
from everstep.net.sockets import open_sockets
from everstep.replica_groups.collectives.alone import Alone
from everstep.replica_groups.collectives.gloo_sockets import GlooSockets, cannot_listen
from everstep.replica_groups.collectives.gloo_work import GlooWork, free_parked, park
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import ReduceOp, Work
from everstep.replica_groups.collectives.quorum_group import QuorumGroup
from everstep.replica_groups.collectives.rebuilt import RebuiltProcessGroup
from everstep.replica_groups.collectives.wires import VotePort, Wires
from everstep.torch_private import backends
from everstep.torch_private.backends import TorchGloo, TorchWork

# When its sockets are shut down, an operation usually fails within milliseconds. An operation that
# is still running after this time counts as stuck, and is abandoned.
ABANDON_AFTER_S = 0.05
# How long `take_down` waits for the group's operations. Training continues meanwhile.
TAKE_DOWN_TIMEOUT_S = 1.0
# Up to this size, a ring is a full mesh.
_RING_IS_MESH_SIZE = 3
HELPER_NAME = "everstep-gloo"
_OPTIONS = {op: backends.allreduce_options(op.name) for op in ReduceOp}


class _Introduction(msgspec.Struct, frozen=True, array_like=True):
    """What each member sends to the others, over the wires, while a group is built."""

    # Gloo listens at this `host:port`.
    address: str
    # What Gloo itself publishes, so that the other ranks can connect to this one.
    gloo: bytes
    # The member's payload, as passed to `configure` (rebuilt.py).
    said: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Introduction).decode
_decode_port = msgspec.msgpack.Decoder(VotePort).decode


class GlooProcessGroup(RebuiltProcessGroup):
    """The process group over Gloo. With one member it opens no socket.

    `bind_host` is the local address on which it accepts the peers' connections. None takes the
    address from which the store is reached. `threads` says how many threads run a group's
    operations. With one thread they run in the order in which they were issued. `needs_full_mesh`
    connects all members at once, so that no operation has to wait for that when it is issued.
    """

    def __init__(
        self, *, bind_host: str | None = None, threads: int = 1, needs_full_mesh: bool = False
    ) -> None:
        super().__init__(
            lambda membership: GlooGroup(
                membership, bind_host, threads, needs_full_mesh=needs_full_mesh
            ),
            HELPER_NAME,
        )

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

    def __init__(
        self, membership: Membership, bind_host: str | None, threads: int, *, needs_full_mesh: bool
    ) -> None:
        super().__init__(membership)
        self._bind_host = bind_host
        self._threads = threads
        if membership.size > 1:
            # Plain TCP connections beside Gloo's, for the vote on whether a step commits.
            self.wires = Wires(membership)
        self._gloo: TorchGloo | None = None
        self._sockets = GlooSockets()
        self._is_full_mesh = needs_full_mesh or membership.size <= _RING_IS_MESH_SIZE
        self._is_built = False
        # Several threads may call `cut` at once, so it works under this lock.
        self._cut_lock = threading.Lock()
        # When `cut` was first called, on the monotonic clock.
        self._first_cut_at: float | None = None

    @property
    def is_usable(self) -> bool:
        """Whether the group is built and not condemned. This ignores the errors of operations."""
        return self._is_built and not self.is_condemned

    def allreduce(self, tensor: Tensor, op: ReduceOp) -> GlooWork:
        return self._issue(lambda gloo: gloo.allreduce([tensor], _OPTIONS[op]))

    def broadcast(self, tensor: Tensor, root: int) -> GlooWork:
        self._connect_full_mesh()
        return self._issue(lambda gloo: gloo.broadcast([tensor], backends.broadcast_options(root)))

    def all_to_all(self, received: Tensor, sent: Tensor) -> GlooWork:
        self._connect_full_mesh()
        return self._issue(lambda gloo: backends.all_to_all(gloo, received, sent))

    def shift(self, distance: int, sent: Tensor, received: Tensor) -> GlooWork:
        self._connect_full_mesh()
        me = self.membership
        return self._issue(lambda gloo: backends.start_shift(gloo, me, distance, sent, received))

    def _issue(self, start: Callable[[TorchGloo], TorchWork]) -> GlooWork:
        if self._gloo is None or self._failure is not None:
            raise self.failure()
        return self._add_pending(GlooWork(self, start(self._gloo)))

    def _connect_ring(self) -> None:
        me = self.membership
        neighbours = [(me.rank + distance) % me.size for distance in (-1, 1)]
        number = torch.zeros(1, dtype=torch.int32, device="cpu")
        self._connect(neighbours, lambda gloo: gloo.allreduce([number], _OPTIONS[ReduceOp.SUM]))

    def _connect_full_mesh(self) -> None:
        """Connect to all members, unless that has been done. All must call this together."""
        if not self._is_full_mesh:
            received, sent = torch.zeros(2, self.membership.size, dtype=torch.int32, device="cpu")
            peers = self._sockets.rank_by_address.values()
            self._connect(peers, lambda gloo: backends.all_to_all(gloo, received, sent))
            self._sockets.record_connections(among=open_sockets())
            self._is_full_mesh = True

    def _connect(self, ranks: Iterable[int], start: Callable[[TorchGloo], TorchWork]) -> None:
        """Make a lazy group connect to these ranks, by a tiny operation that needs them all.

        A lazy group connects to a peer when an operation first needs it. After this call, an
        operation on a caller's tensor uses only connections that are known and can be shut down.
        """

        def cut_new_connections() -> None:
            if self.is_condemned:
                self.cut()

        self._raise_if_condemned()
        self._sockets.expect_connections(ranks)
        self._issue(start).wait(cut_new_connections)

    def record_error(self, error: str) -> None:
        """Record an operation's error.

        A *transport error* comes from Gloo's connections. It becomes the group's `_failure`, unless
        the group has one already. Any other error, such as that of a tensor that cannot be reduced,
        affects only its own operation.
        """
        if _is_transport_error(error) and self._failure is None:
            self._failure = lost = self._to_peer_lost(error)
            if self.wires is not None:
                self.wires.pass_on_loss(lost.peer)

    def exception_for(self, error: str) -> BaseException:
        """Return the exception to raise for an error. Call `record_error` first."""
        return self.failure() if _is_transport_error(error) else RuntimeError(error)

    def cut(self, *, is_idle: bool = False) -> None:
        """Shut down the sockets of a condemned group.

        A group that is being built opens more sockets, so the caller must call `cut` again until
        `build_ended` is set.

        The peers keep sending until they learn of the abort. A closed socket would answer them with
        a reset, which can leave their send stuck. So the sockets stay open for a moment,
        until the *linger timer* closes them.

        If no operation is pending, pass `is_idle=True` to close the sockets at once instead.
        """
        with self._cut_lock:
            self._first_cut_at = self._first_cut_at or time.monotonic()
            if self.wires is not None:
                self.wires.shut_down()
            self._sockets.shut_down_all()
            if self._store_client is not None:
                self._store_client.shut_down()
            # A `dup()` of each socket keeps its connection open after the shutdown.
            if is_idle:
                self._sockets.close_duplicates()
            else:
                self._sockets.close_duplicates_later(HELPER_NAME)

    def check_connections(self) -> None:
        """Condemn and cut the whole group if a connection has ended, here or at another member.

        Operations call this while they wait. Gloo itself fails only the operations that wait on
        the closed connection, and not always even those (gloo_work.py).
        """
        # A group without wires has one member, and so no connections.
        if self.is_condemned or self.wires is None:
            return
        # In a full mesh, Gloo's own connections show every death. They are more reliable,
        # since they end only after the last bytes of a member that has finished and left.
        has_lost_wire = not self._is_full_mesh and self.wires.has_closed_connection()
        is_lost = self._sockets.has_lost_connection(has_lost_wire=has_lost_wire)
        if is_lost or self.wires.has_loss_notice():
            rank = self.wires.who_left()
            self.wires.pass_on_loss(rank)
            who = "a member" if rank is None else f"rank {rank}"
            self.condemn(
                PeerLost(f"quorum {self.membership.quorum_id}: {who} closed its connection", rank)
            )
            self.cut()

    def fds(self) -> list[int]:
        """List every socket of the group that is open now, including the listener."""
        return [fd for fd in self._sockets.fds() if fd >= 0] + super().fds()

    def leak_in_child(self) -> None:
        """Leak torch's group in a forked child. Freeing it would wait for the parent's threads."""
        if self._gloo is not None:
            backends.leak_group(self._gloo)

    def drain(self, deadline: float) -> bool:
        """Wait for the pending operations, but at most until ABANDON_AFTER_S after the cut."""
        if self._first_cut_at is not None:
            deadline = min(deadline, self._first_cut_at + ABANDON_AFTER_S)
        return super().drain(deadline)

    def is_abandoned(self) -> bool:
        """Return whether ABANDON_AFTER_S has passed since the cut, so that waits should end."""
        return (
            self.is_condemned
            and self._first_cut_at is not None
            and time.monotonic() >= self._first_cut_at + ABANDON_AFTER_S
        )

    def take_down(self) -> None:
        """Free the group's threads and descriptors.

        That takes up to 20 ms, during which the GIL is released. A stuck operation makes it longer.
        """
        self.condemn()
        # Cut the group, unless an earlier `cut` has already started the linger timer.
        if self._sockets.linger_timer is None:
            self.cut(is_idle=not self._pending)
        # Wait for the operations. `self.drain` would time out ABANDON_AFTER_S after the cut, so
        # this calls the base class's method.
        super().drain(time.monotonic() + TAKE_DOWN_TIMEOUT_S)
        with self._cut_lock:
            linger = self._sockets.linger_timer
        if linger is not None:
            linger.join()
        self._sockets.close_duplicates()
        running = (pending.running_work() for pending in tuple(self._pending))
        stuck = [work for work in running if work is not None]
        with self._cut_lock:
            self._sockets.release(is_stuck=bool(stuck))
        if self._gloo is not None and stuck:
            # Freeing torch's group would block until the stuck operations time out. `park` keeps
            # the group alive instead.
            park(self._gloo, stuck)
        # Break the reference cycle with the operations. It would keep sockets and a thread alive.
        self._pending.clear()
        # This frees torch's group with its device and sockets, unless it was parked above.
        self._gloo = None
        if self.wires is not None:
            self.wires.close()
        self.clean_up_build()
        # Free the parked groups whose stuck operations have ended by now.
        free_parked()

    def _build(self) -> None:
        if self.wires is None:
            self._gloo = Alone()
        else:
            host = self._bind_host or route_to(host_and_port(self.membership.store))
            self._connect_wires(self.wires, host)
            self._connect_gloo(self.wires, host)
        self._is_built = True

    def _connect_wires(self, wires: Wires, host: str) -> None:
        self._connect_to_store()
        try:
            own_port = wires.open(host)
        except OSError as error:
            raise cannot_listen(host, error) from None
        ports = map(_decode_port, self._gather("members", _encode(own_port), wires.called_ranks))
        wires.connect(dict(zip(wires.called_ranks, ports, strict=True)))

    def _connect_gloo(self, wires: Wires, host: str) -> None:
        me = self.membership
        sockets = self._sockets
        # The group's connections will be among the sockets that are opened from here on.
        before = open_sockets()
        sockets.listen(host, is_lazy=not self._is_full_mesh)
        self._raise_if_condemned()
        new_gloo = backends.connect_gloo if self._is_full_mesh else backends.lazy_gloo
        self._gloo = new_gloo(me, self._threads, sockets.device, self._exchange_introductions)
        if not self._is_full_mesh:
            self._connect_ring()
        sockets.record_connections(among=open_sockets() - before)
        # No member may proceed, and perhaps close its connections, while another still connects.
        wires.exchange("the end of the build", ())

    def _exchange_introductions(self, gloo_value: bytes) -> list[bytes]:
        """Exchange introductions with all members, and return each one's Gloo value, by rank.

        A *Gloo value* is what Gloo publishes for a rank, so that the other ranks can connect to it.

        This also records the peers' addresses, by which `cut` recognises the group's connections.
        Gloo connects only after this method has returned, so `cut` can recognise every connection.
        """
        listen_address = self._sockets.listen_address
        assert listen_address is not None
        assert self.wires is not None
        # Until the exchange, `self.payloads` holds only this member's own payload.
        (own_payload,) = self.payloads
        own = _Introduction(joined(listen_address), gloo_value, own_payload)
        members = list(map(_decode, self.wires.all_gather("introductions", _encode(own))))
        self._sockets.rank_by_address = {
            host_and_port(member.address): rank
            for rank, member in enumerate(members)
            if rank != self.membership.rank
        }
        if self._is_full_mesh:
            self._sockets.expect_connections(self._sockets.rank_by_address.values())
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
