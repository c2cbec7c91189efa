"""The reconfigurable process group over Gloo (CPU tensors).

Each quorum has a group of its own: built on a thread of its own, severed by its sockets, taken down without a trace.

Gloo's own abort does nothing, and torch names none of the sockets it opens. But each group listens on a port of its
own; every connection of it is either accepted there or leads to where a peer listens, and the peers tell each other
through the store. So the group's sockets are known exactly, whatever else the process opens at the same time.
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
from everstep.collectives.process_group import Membership, ReduceOp, Work, nothing
from everstep.collectives.rebuilt import QuorumGroup, RebuiltProcessGroup
from everstep.collectives.sockets import (
    Ends,
    OpenSocket,
    close_on_exec,
    ends_of,
    find_lasting,
    find_sockets,
    has_peer_gone,
    is_open,
    knock,
    leave_alone,
    open_recognised,
    open_sockets,
    route_to,
    sever,
)
from everstep.collectives.votes import Meeting, Wires
from everstep.core.types import Address, host_and_port, joined
from everstep.errors import ConfigError, PeerLost

# A wait in C++ runs no Python signal handler, and a stuck one is only found out by looking: it comes up for air.
WAIT_SLICE = timedelta(milliseconds=20)
# Severing ends an operation in milliseconds, or it sleeps until its own timeout. It keeps its tensor, and the member
# goes on without it.
GIVE_UP_AFTER_S = 0.05
SETTLE_TIMEOUT_S = 1.0  # nobody waits while a group is taken down
# How long a severed connection stays open for what peers still send into it, until they are told, too.
LINGER_S = 0.1
# A member that has its result may leave; what it sent is on its way to the others for a moment longer.
CLOSED_GRACE_S = 0.1
# Gloo closes a connection that its peer has ended as soon as it has read what came before, or is never going to.
GONE_GRACE_S = 0.5
HELPER_NAME = "everstep-gloo"
_OPTIONS = {op: torch_private.allreduce_options(op) for op in ReduceOp}


class _Arrival(msgspec.Struct, frozen=True, array_like=True):
    """What a member tells the others when it comes to a new group."""

    address: str  # where Gloo listens
    gloo: bytes  # what Gloo itself tells
    votes: Meeting
    said: bytes


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(_Arrival).decode


class GlooWork:
    """An operation of a GlooGroup, and what to do with one that Gloo itself has lost track of.

    When a connection ends, Gloo wakes whoever waits to send or to receive on it, but for two cases (seen with torch
    2.13, pair.cc): a send whose bytes it has queued because the socket was full or just reset, and a receive of which
    part has arrived. The thread of such an operation then sleeps until the operation's timeout; nothing can wake it.
    """

    __slots__ = ("_failure", "_group", "_work")

    def __init__(self, group: "GlooGroup", work: torch_private.TorchWork) -> None:
        self._group = group
        self._work: torch_private.TorchWork | None = work
        # Makes what `wait` raises. An exception kept here would keep its traceback, whose frames keep this object and
        # the whole training step (the loss and its graph) until the garbage collector finds the cycle.
        self._failure: Callable[[], BaseException] | None = None

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        work = self._work
        if work is not None:
            while not self._has_ended(work, WAIT_SLICE):
                if self._group.is_given_up():
                    raise self._group.failure()
                meanwhile()
        if self._failure is not None:
            raise self._failure()

    def is_completed(self) -> bool:
        work = self._work
        return work is None or work.is_completed()

    def unended(self) -> torch_private.TorchWork | None:
        """torch's part of it, as long as it still has the tensor."""
        return None if self.is_completed() else self._work

    def settle(self, deadline: float) -> bool:
        """Wait, but do not raise; False when it has not ended by `deadline` (monotonic)."""
        work = self._work
        while work is not None and not self._has_ended(work, WAIT_SLICE):
            if time.monotonic() >= deadline:
                return False
        return True

    def _has_ended(self, work: torch_private.TorchWork, timeout: timedelta) -> bool:
        """False when it has not in time: then its thread still has the tensor, and nothing is decided."""
        if _error_of(work, timeout) is not None:
            if not work.is_completed():
                self._group.watch()
                return False
            # What the wait raised may have been that it ran out of time just before the end.
            error = _error_of(work, WAIT_SLICE)
            if error is not None:
                # now: the group is lost, whether or not anybody waits again
                self._group.lost_by(error)
                self._failure = partial(self._group.lost_by, error)
        # torch's Work holds on to the tensor, and to the group's sockets.
        self._work = None
        self._group.forget(self)
        return True


def _error_of(work: torch_private.TorchWork, timeout: timedelta) -> str | None:
    """What waiting raises, as text: an exception would keep its frames, and they the Work, until garbage collection."""
    try:
        work.wait(timeout)
    except RuntimeError as error:
        return str(error)
    return None


# Groups that cannot be freed yet: freeing one joins its threads, and one sleeps until its operation times out.
_parked: list[tuple[torch_private.TorchGloo, list[torch_private.TorchWork]]] = []


def free_parked() -> None:
    """Free the groups whose last operation has timed out meanwhile."""
    for parked in tuple(_parked):
        gloo, works = parked
        if all(work.is_completed() for work in works):
            with contextlib.suppress(ValueError):  # another thread was faster
                _parked.remove(parked)
                torch_private.free_at_last(gloo)


class Alone:
    """Gloo for a group of one: the identity."""

    def allreduce(self, tensors: list[Tensor], opts: object) -> "_Ended":  # noqa: ARG002 - one value needs no op
        return _Ended()

    def broadcast(self, tensors: list[Tensor], opts: object) -> "_Ended":  # noqa: ARG002 - nobody else is there
        return _Ended()


class _Ended:
    def wait(self, timeout: timedelta = timedelta(0)) -> bool:  # noqa: ARG002 - as torch's
        return True

    def is_completed(self) -> bool:
        return True


class GlooProcessGroup(RebuiltProcessGroup):
    """Works with any number of members; with one, no socket is opened and every operation is the identity.

    `bind_host` is the local address on which to accept the peers' connections; None takes the one from which the store
    is reached. `threads` run a group's operations; with one, operations run in the order they were issued.
    """

    def __init__(self, *, bind_host: str | None = None, threads: int = 1) -> None:
        super().__init__(lambda membership: GlooGroup(membership, bind_host, threads), HELPER_NAME)

    def broadcast(self, tensor: Tensor, root: int) -> Work:
        """Give every member what `tensor` (same size everywhere) holds at rank `root`. Raises as `allreduce`."""
        group = self._current
        assert isinstance(group, GlooGroup), "an operation before the first configure"
        return group.broadcast(tensor, root)


class GlooGroup(QuorumGroup[GlooWork]):
    """The group of one membership. `build` runs on a helper thread; `condemn` and `cut` may be called from any."""

    def __init__(self, membership: Membership, bind_host: str | None, threads: int) -> None:
        super().__init__(membership)
        self._bind_host = bind_host
        self._threads = threads
        if membership.size > 1:
            self.wires = Wires(membership)
        self._gloo: torch_private.TorchGloo | None = None
        self._device: object = None
        self._listening: OpenSocket | None = None
        self._listener: Address | None = None
        self._peers: dict[Address, int] = {}  # where each peer listens
        self._meetings: list[Meeting] = []  # where each member has its connections for votes
        self._has_knocked = False
        self._connections: list[OpenSocket] = []  # complete once built
        self._cut_at: float | None = None
        self._closed_at: float | None = None  # since when a connection is known to be closed
        self._kept: list[socket.socket] = []  # what severing keeps open for a while
        self._linger: threading.Timer | None = None
        self._cutting = threading.Lock()

    @property
    def is_usable(self) -> bool:
        return self._gloo is not None and not self.is_severed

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
        return self._note(GlooWork(self, start(self._gloo)))

    def lost_by(self, error: str) -> BaseException:
        """What an operation's error means; the first such is what every later operation raises."""
        if "gloo/" not in error:  # not of the transport: a tensor that cannot be reduced, say
            return RuntimeError(error)
        if self._failure is None:
            self._failure = self._translated(error)
        return self.failure()

    def cut(self, *, is_idle: bool = False) -> None:
        """Sever a condemned group; one that is being built opens more sockets, so repeat until it has `ended`.

        An idle one ends at once; otherwise peers get LINGER_S to be told, before their sends into it fail.
        """
        with self._cutting:
            self._cut_at = self._cut_at or time.monotonic()
            if self.wires is not None:
                self.wires.sever()
            if self.ended.is_set():
                self._kept += sever(self._connections)
            else:
                self._kept += sever(find_sockets(self._is_connection))
                if self._listener is not None and self._peers and not self._has_knocked:
                    self._has_knocked = True
                    knock(self._listener, self._peers.values())
            if self._client is not None:
                self._client.sever()
            if is_idle:
                self._let_go()
            elif self._kept and self._linger is None:
                linger = threading.Timer(LINGER_S, self._let_go)
                linger.daemon = True
                linger.name = HELPER_NAME
                linger.start()
                self._linger = linger

    def _let_go(self) -> None:
        while self._kept:
            self._kept.pop().close()

    def watch(self) -> None:
        """While an operation waits: a connection that Gloo has closed means that the group is lost, all of it.

        Gloo itself tells only the operations that wait on that very connection, and not always those.
        """
        if self.is_severed or self.wires is None:
            return
        closed = next((c for c in self._connections if not is_open(c)), None)
        grace_s = CLOSED_GRACE_S
        if closed is None:
            closed, grace_s = (
                next((c for c in self._connections if has_peer_gone(c)), None),
                GONE_GRACE_S,
            )
        now = time.monotonic()
        if closed is None or self._closed_at is None:
            self._closed_at = None if closed is None else now
        elif now - self._closed_at >= grace_s:
            rank = self.wires.who_left()
            who = "a member" if rank is None else f"rank {rank}"
            self.condemn(
                PeerLost(f"quorum {self.membership.quorum_id}: {who} closed its connection", rank)
            )
            self.cut()

    def fds(self) -> list[int]:
        """Every socket of the group that is open now, the listener too."""
        known = [self._listening] if self._listening is not None else []
        known += self._connections if self.ended.is_set() else find_sockets(self._is_connection)
        pythons = [kept.fileno() for kept in self._kept]
        pythons += self.wires.fds() if self.wires is not None else []
        if self._client is not None:
            pythons.append(self._client.fileno())
        return [opened.fd for opened in known if is_open(opened)] + [
            fd for fd in pythons if fd >= 0
        ]

    def keep(self) -> None:
        """In a forked child: never free torch's group, which would join threads that are the parent's alone."""
        if self._gloo is not None:
            torch_private.keep_beyond_exit(self._gloo)

    def drain(self, deadline: float) -> bool:
        if self._cut_at is not None:
            deadline = min(deadline, self._cut_at + GIVE_UP_AFTER_S)
        return super().drain(deadline)

    def is_given_up(self) -> bool:
        """Whether it was severed so long ago that what has not ended is not waited for any more."""
        return (
            self.is_severed
            and self._cut_at is not None
            and time.monotonic() >= self._cut_at + GIVE_UP_AFTER_S
        )

    def take_down(self) -> None:
        """Free its threads and descriptors. Takes up to 20 ms, without the GIL; more while an operation is stuck."""
        self.condemn()
        if self._linger is None:
            self.cut(is_idle=not self._pending)
        super().drain(time.monotonic() + SETTLE_TIMEOUT_S)
        with self._cutting:
            linger = self._linger
        if linger is not None:
            linger.join()
        self._let_go()
        left = [work for pending in tuple(self._pending) if (work := pending.unended()) is not None]
        if self._gloo is not None and left:
            # Gloo's device thread would look at them without a pause until they are freed.
            leave_alone(connection for connection in self._connections if is_open(connection))
            torch_private.keep_beyond_exit(self._gloo)
            _parked.append((self._gloo, left))
        self._pending.clear()  # they and the group hold each other, and so sockets and a thread
        self._device = None
        self._gloo = None
        if self.wires is not None:
            self.wires.close()
        self.after_build()
        free_parked()

    def _is_connection(self, ends: Ends) -> bool:
        if ends.remote is None or self._listener is None:
            return False
        return ends.local[1] == self._listener[1] or ends.remote in self._peers

    def _build(self) -> None:
        me = self.membership
        if me.size == 1:
            self._gloo = Alone()
            return
        host = self._bind_host or route_to(host_and_port(me.store))
        before = open_sockets()
        self._meet_at_store()
        self._listen(host)
        self._raise_if_severed()
        assert self.wires is not None
        gloo = torch_private.connect_gloo(me, self._threads, self._device, self._meet)
        self._connections = find_lasting(self._is_connection, among=open_sockets() - before)
        close_on_exec(self._connections)
        self.wires.connect(self._meetings)
        self._gloo = gloo

    def _listen(self, host: str) -> None:
        def is_listener(ends: Ends) -> bool:
            return ends.is_listening and ends.local[0] == host

        try:
            self._device, self._listening = open_recognised(
                lambda: torch_private.gloo_device(host), is_listener
            )
        except RuntimeError as error:
            raise ConfigError(
                f"cannot listen on {host}; pass as bind_host an address of this machine: {error}"
            ) from None
        ends = ends_of(self._listening)
        assert ends is not None
        self._listener = ends.local

    def _meet(self, mine: bytes) -> list[bytes]:
        """Wait until every member has come; what Gloo says of each. Nobody connects before `cut` could tell by whom."""
        assert self._listener is not None
        assert self.wires is not None
        own = _Arrival(
            joined(self._listener), mine, self.wires.open(self._listener[0]), self.said[0]
        )
        members = list(map(_decode, self._gather("members", _encode(own))))
        self._peers = {
            host_and_port(it.address): rank
            for rank, it in enumerate(members)
            if rank != self.membership.rank
        }
        self._meetings, self.said = [it.votes for it in members], [it.said for it in members]
        return [it.gloo for it in members]

    def _translated(self, error: str) -> PeerLost:
        text = re.sub(r"^\[[^\]]*\.cc:\d+\] ", "", error.partition("\n")[0]).split(
            ". This is typically"
        )[0]
        return PeerLost(
            f"quorum {self.membership.quorum_id}: {text}",
            self.wires.who_left() if self.wires else None,
        )
