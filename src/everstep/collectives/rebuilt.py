"""What the process groups over Gloo and NCCL have in common: one group per quorum, of which the latest is current.

A `QuorumGroup` is one transport's group for one quorum. `RebuiltProcessGroup` builds them on helper threads, replaces
the current one, and frees those that are lost or released.
"""

import ctypes
import logging
import os
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, Generic, Protocol, TypeVar

from torch import Tensor

from everstep.collectives.process_group import (
    Membership,
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.collectives.store import MEMBERS_MAX, StoreClient, connect_store
from everstep.collectives.votes import Wires
from everstep.core.types import LocalProtocolError, QuorumId, host_and_port
from everstep.errors import ConfigError, PeerLost, StepInterrupted
from everstep.net import fork_guard

# Severing ends an operation, or a build, in milliseconds; these are for a machine that is out of breath.
DRAIN_TIMEOUT_S = 10.0
UNWIND_TIMEOUT_S = 0.05
CLOSE_TIMEOUT_S = 10.0
BUILD_GRACE_S = 15.0
_CUT_INTERVAL_S = 0.001
PENDING_MAX = 256  # operations that nobody has waited for

_log = logging.getLogger(__name__)
_one_trims = threading.Lock()


class Operation(Work, Protocol):
    """As its group sees it."""

    def settle(self, deadline: float, /) -> bool: ...


WorkT = TypeVar("WorkT", bound=Operation)


class QuorumGroup(ABC, Generic[WorkT]):
    """The group of one quorum. `build` and `take_down` run on helper threads. Call `condemn` and `cut` from any."""

    def __init__(self, membership: Membership) -> None:
        self.membership = membership
        self.said = [b""]  # by every member; once built
        self.wires: Wires | None = None
        self.changed = threading.Event()  # condemned, or the build ended
        self.ended = threading.Event()  # the build ended, one way or the other
        self.is_severed = False
        self._failure: BaseException | None = None  # why it is of no use, once it is not
        self._pending: set[WorkT] = set()  # issued, and not known to have ended
        self._client: StoreClient | None = None  # while it is being built

    @property
    @abstractmethod
    def is_usable(self) -> bool: ...

    @abstractmethod
    def allreduce(self, tensor: Tensor, op: ReduceOp) -> WorkT: ...

    def failure(self) -> BaseException:
        """Why the group cannot be used.

        A new exception each time: one that is raised twice keeps the first one's frames alive.
        """
        failure = self._failure
        if isinstance(failure, PeerLost):
            return PeerLost(str(failure), failure.peer)
        if failure is None or isinstance(failure, StepInterrupted):
            return StepInterrupted(
                str(failure or f"quorum {self.membership.quorum_id} is not built")
            )
        return failure

    def condemn(self, failure: StepInterrupted | None = None) -> None:
        """Start no more operations, and stop building at the next step. Returns at once; `cut` does the rest."""
        if not self.is_severed:
            if self._failure is None:
                self._failure = failure or StepInterrupted(
                    f"quorum {self.membership.quorum_id} was aborted"
                )
            self.is_severed = True
        self.changed.set()

    @abstractmethod
    def cut(self) -> None:
        """Abort a condemned group without waiting. While it is being built, repeat this until it has `ended`."""

    def drain(self, deadline: float) -> bool:
        """Wait until no operation of an aborted group can touch its tensor. Returns False after `deadline`.

        Then the operations are given up with their tensors; where that is impossible it raises LocalProtocolError.
        """
        return all(work.settle(deadline) for work in tuple(self._pending))

    @abstractmethod
    def take_down(self) -> None:
        """Abort it, and free its threads and descriptors."""

    @abstractmethod
    def fds(self) -> list[int]:
        """Descriptors that a forked child must release. Takes no lock."""

    @abstractmethod
    def keep(self) -> None:
        """In a forked child: never free what would wait for threads that only the parent has."""

    def forget(self, work: WorkT) -> None:
        self._pending.discard(work)

    def _note(self, work: WorkT) -> WorkT:
        if len(self._pending) >= PENDING_MAX:  # somebody does not wait for his operations
            self._pending = {other for other in self._pending if not other.is_completed()}
        self._pending.add(work)
        return work

    def build(self) -> None:
        """Connect to every member. Then either `is_usable` is true, or `failure()` says why not."""
        try:
            self._build()
        except StepInterrupted as error:
            self._failure = self._failure or error
        except RuntimeError as error:  # torch's, whatever went wrong
            self._failure = self._failure or self._translated(str(error))
        except (
            BaseException
        ) as error:  # boundary: it is for the thread that called configure, not for this one
            self._failure = self._failure or error
        self.ended.set()
        self.changed.set()

    @abstractmethod
    def _build(self) -> None: ...

    def after_build(self) -> None:
        """The rest of the work once the group is usable, or has failed. Nobody waits for it."""
        if self._client is not None:
            self._client.close()

    @abstractmethod
    def _translated(self, error: str) -> PeerLost:
        """The exception that one of torch's errors means."""

    def _meet_at_store(self) -> None:
        me = self.membership
        self._client = connect_store(
            host_and_port(me.store), lambda: self.is_severed, token=me.token, keys=me.keys
        )

    def _gather(self, what: str, mine: bytes) -> list[bytes]:
        """Exchange a value through the store. Returns every member's, by rank."""
        me, client = self.membership, self._client
        self._raise_if_severed()
        assert client is not None
        try:
            return client.gather(me.keys + what, me.rank, me.size, mine, me.timeout_s)
        except PeerLost as error:
            self._raise_if_severed()
            raise PeerLost(f"quorum {me.quorum_id}: {error}", error.peer) from None

    def _raise_if_severed(self) -> None:
        if self.is_severed:
            raise StepInterrupted(f"quorum {self.membership.quorum_id} was aborted")


class RebuiltProcessGroup(ReconfigurableProcessGroup):
    """`make` creates the group of a membership without building it. `helper_name` names the threads that build."""

    def __init__(self, make: Callable[[Membership], QuorumGroup[Any]], helper_name: str) -> None:
        self._make = make
        self._helper_name = helper_name
        # Guards the fields below for an instant at a time: `abort` must never wait.
        self._lock = threading.Lock()
        self._aborted: QuorumId | None = None
        self._newest: QuorumId | None = None
        self._is_closed = False
        self._building: QuorumGroup[Any] | None = None
        self._current: QuorumGroup[Any] | None = None
        self._previous: list[QuorumGroup[Any]] = []
        # Only the owner thread's:
        self._helpers: list[threading.Thread] = []
        self._lift_guard: Callable[[], None] | None = None
        self._pid = os.getpid()

    def configure(self, membership: Membership, said: bytes = b"") -> list[bytes]:
        if membership.size > MEMBERS_MAX:
            raise ConfigError(
                f"{membership.size} replica groups are more than the {MEMBERS_MAX} that can train together: let each "
                "have more GPUs"
            )
        started_at = time.monotonic()
        group = self._make(membership)
        group.said = [said]
        with self._lock:
            self._admit(membership.quorum_id)
            self._newest = membership.quorum_id
            self._building = group
        if self._lift_guard is None:
            self._lift_guard = fork_guard.guard(self._fds_in_child)
        try:
            self._start(lambda: build_aside(group))
            await_build(group)
        except BaseException:  # an interrupt from the keyboard, say
            group.condemn()
            group.cut()
            raise
        finally:
            lost = self._admit_built(group)
        if lost:
            _drain(lost)
            self._start(lambda: _take_down(lost))
        if self._current is not group:
            raise group.failure()
        _log.debug(
            "quorum %s: rank %d of %d, connected in %.1f ms",
            membership.quorum_id,
            membership.rank,
            membership.size,
            (time.monotonic() - started_at) * 1e3,
        )
        return group.said

    def abort(self, up_to: QuorumId) -> None:
        with self._lock:
            if self._aborted is None or up_to > self._aborted:
                self._aborted = up_to
            groups = [g for g in (self._current, self._building, *self._previous) if g is not None]
            severed = [g for g in groups if g.membership.quorum_id <= up_to]
            for group in severed:
                group.condemn()
        for group in severed:
            # one that is being built is cut by the thread that waits for it
            if group.ended.is_set():
                group.cut()

    def release_previous(self) -> None:
        with self._lock:
            released, self._previous = self._previous, []
        if released:
            self._start(lambda: _take_down(released))

    def allreduce(self, tensor: Tensor, op: ReduceOp = ReduceOp.SUM, what: str | None = "") -> Work:  # noqa: ARG002
        group = self._current
        if group is None:
            raise LocalProtocolError("an operation before the first configure")
        work: Work = group.allreduce(tensor, op)
        return work

    @property
    def wires(self) -> Wires:
        wires = None if self._current is None else self._current.wires
        if wires is None:
            return super().wires
        wires.check()
        return wires

    @property
    def membership(self) -> Membership | None:
        return None if self._current is None else self._current.membership

    def close(self) -> None:
        # a forked child: the threads are not here, and taking it down waits for them
        if os.getpid() != self._pid:
            return
        with self._lock:
            self._is_closed = True
            groups = [g for g in (self._building, self._current, *self._previous) if g is not None]
            self._previous = []
        _take_down(groups)
        deadline = time.monotonic() + CLOSE_TIMEOUT_S
        for helper in self._helpers:
            helper.join(max(0.0, deadline - time.monotonic()))
        if self._lift_guard is not None:
            self._lift_guard()

    def _admit(self, quorum_id: QuorumId) -> None:
        if self._is_closed:
            raise StepInterrupted("the process group is closed")
        if self._aborted is not None and quorum_id <= self._aborted:
            raise StepInterrupted(f"quorum {quorum_id} was aborted before it was configured")
        if self._building is not None or (self._newest is not None and quorum_id <= self._newest):
            raise LocalProtocolError(f"quorum {quorum_id} does not follow {self._newest}")

    def _admit_built(self, group: QuorumGroup[Any]) -> list[QuorumGroup[Any]]:
        """Make it the current group if it is usable. Returns the aborted groups that it replaces."""
        with self._lock:
            self._building = None
            if not group.is_usable:
                return []
            before = [g for g in (*self._previous, self._current) if g is not None]
            self._previous = [g for g in before if not g.is_severed]
            self._current = group
            return [g for g in before if g.is_severed]

    def _start(self, run: Callable[[], None]) -> None:
        self._helpers = [helper for helper in self._helpers if helper.is_alive()]
        helper = threading.Thread(target=run, name=self._helper_name, daemon=True)
        helper.start()
        self._helpers.append(helper)

    def _fds_in_child(self) -> Iterable[int]:
        groups = [g for g in (self._building, self._current, *self._previous) if g is not None]
        for group in groups:
            group.keep()
        return [fd for group in groups for fd in group.fds()]


def build_aside(group: QuorumGroup[Any]) -> None:
    """Runs on a helper thread: builds the group, and does the rest that nobody waits for."""
    group.build()
    if group.is_usable:
        group.after_build()
    else:
        group.take_down()


def await_build(group: QuorumGroup[Any]) -> None:
    """Wait until the group is built, has failed or is condemned.

    If condemned, cut what it opens until it ends or seems stuck.
    """
    # The build has its own deadline, which says more; this one is for what cannot be given a deadline.
    if not group.changed.wait(group.membership.timeout_s + BUILD_GRACE_S):
        group.condemn(PeerLost(f"quorum {group.membership.quorum_id} was not built in time"))
    deadline = time.monotonic() + UNWIND_TIMEOUT_S
    while not group.ended.is_set() and time.monotonic() < deadline:
        group.cut()
        group.ended.wait(_CUT_INTERVAL_S)


def _drain(groups: list[QuorumGroup[Any]]) -> None:
    deadline = time.monotonic() + DRAIN_TIMEOUT_S
    for group in groups:
        group.drain(deadline)


def _take_down(groups: list[QuorumGroup[Any]]) -> None:
    for group in groups:
        group.take_down()
    give_back()


def give_back() -> None:
    """Return free memory to the system, if the C library can (glibc). Takes about a millisecond, without the GIL.

    Each reconfiguration frees megabytes (buffers, snapshots, a broken step's graph) between blocks that stay in use,
    and glibc keeps them. Without this a member that had survived a hundred failures had grown by 40 MiB, all of it
    free.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None and _one_trims.acquire(blocking=False):
        try:
            trim(ctypes.c_size_t(0))
        finally:
            _one_trims.release()
