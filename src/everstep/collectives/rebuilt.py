"""The base classes of the Gloo and NCCL process groups, which are rebuilt for each quorum.

In this file a *group* is a communicator between the quorum's members, not a replica group.
A `QuorumGroup` is one backend's group for one quorum. `RebuiltProcessGroup` builds such groups on
helper threads, makes the latest one current, and frees the groups that have failed or are released.

A group ends in up to four stages:

    condemn      no more operations start
    cut          the operations under way are made to fail
    drain        the caller waits until they no longer touch their tensors
    take_down    the group's threads and descriptors are freed

A group counts as *severed* (`is_severed`) from the moment when it is condemned.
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
from everstep.collectives.wires import Wires
from everstep.core.types import LocalProtocolError, QuorumId, host_and_port
from everstep.errors import ConfigError, PeerLost, StepInterrupted
from everstep.net import fork_guard

# Severing ends an operation or a build within milliseconds. These limits are for a machine that is
# overloaded.
DRAIN_TIMEOUT_S = 10.0
UNWIND_TIMEOUT_S = 0.05
CLOSE_TIMEOUT_S = 10.0
# If a build overruns its own timeout by this much, the thread that waits for it condemns it.
BUILD_GRACE_S = 15.0
_CUT_INTERVAL_S = 0.001
# Once this many operations are pending (nobody has waited for them), completed ones are dropped.
PENDING_MAX = 256

_log = logging.getLogger(__name__)
_trim_lock = threading.Lock()


class Operation(Work, Protocol):
    """An operation as its group sees it."""

    def settle(self, deadline: float, /) -> bool:
        """Wait without raising. Return False if the operation has not ended by `deadline`."""


WorkT = TypeVar("WorkT", bound=Operation)


class QuorumGroup(ABC, Generic[WorkT]):
    """The group of one quorum.

    `build` and `take_down` run on helper threads. Any thread may call `condemn` and `cut`.
    """

    def __init__(self, membership: Membership) -> None:
        self.membership = membership
        # The bytes that each member passed to `configure`, by rank. Until the group is built, the
        # list holds only our own.
        self.said = [b""]
        # Plain TCP connections between the members, for the vote on whether a step commits.
        self.wires: Wires | None = None
        # This is set when the group is condemned or its build has ended.
        self.changed = threading.Event()
        # This is set when the build has ended, with or without success.
        self.ended = threading.Event()
        self.is_severed = False
        # The error that has made the group unusable, if any.
        self._failure: BaseException | None = None
        # The operations that were issued, and are not yet known to have ended.
        self._pending: set[WorkT] = set()
        # This connection to the store is open while the group is being built.
        self._client: StoreClient | None = None

    @property
    @abstractmethod
    def is_usable(self) -> bool: ...

    @abstractmethod
    def allreduce(self, tensor: Tensor, op: ReduceOp) -> WorkT: ...

    def failure(self) -> BaseException:
        """Return the exception that says why the group cannot be used.

        Each call makes a new exception, because one that is raised twice keeps the frames of its
        first traceback alive.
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
        """Start no more operations, and stop a build at its next stage. `cut` does the rest."""
        if not self.is_severed:
            if self._failure is None:
                self._failure = failure or StepInterrupted(
                    f"quorum {self.membership.quorum_id} was aborted"
                )
            self.is_severed = True
        self.changed.set()

    @abstractmethod
    def cut(self) -> None:
        """Make a condemned group's operations fail, without waiting for them.

        While the group is being built, repeat this until the build has `ended`.
        """

    def drain(self, deadline: float) -> bool:
        """Wait until no operation of an aborted group can touch its tensor.

        Return False if some are still running at `deadline`. They are then abandoned together with
        their tensors. A backend that cannot abandon them raises LocalProtocolError instead.
        """
        return all(work.settle(deadline) for work in tuple(self._pending))

    @abstractmethod
    def take_down(self) -> None:
        """Abort the group, and free its threads and descriptors."""

    @abstractmethod
    def fds(self) -> list[int]:
        """List the descriptors that a forked child must release, without taking a lock."""

    @abstractmethod
    def keep(self) -> None:
        """Leak torch's group in a forked child. Freeing it would wait for the parent's threads."""

    def forget(self, work: WorkT) -> None:
        self._pending.discard(work)

    def _note(self, work: WorkT) -> WorkT:
        """Remember an operation until it is known to have ended."""
        if len(self._pending) >= PENDING_MAX:
            self._pending = {other for other in self._pending if not other.is_completed()}
        self._pending.add(work)
        return work

    def build(self) -> None:
        """Connect to every member. Afterwards `is_usable` is true, or `failure()` says why not."""
        try:
            self._build()
        except StepInterrupted as error:
            self._failure = self._failure or error
        except RuntimeError as error:
            # torch raises this type, whatever went wrong.
            self._failure = self._failure or self._translated(str(error))
        except BaseException as error:
            # Nothing may escape the helper thread. The caller of `configure` raises the error.
            self._failure = self._failure or error
        self.ended.set()
        self.changed.set()

    @abstractmethod
    def _build(self) -> None: ...

    def after_build(self) -> None:
        """Clean up after the build, successful or not. `configure` does not wait for this."""
        if self._client is not None:
            self._client.close()

    @abstractmethod
    def _translated(self, error: str) -> PeerLost:
        """Convert the message of an error that torch has raised into a PeerLost."""

    def _meet_at_store(self) -> None:
        me = self.membership
        self._client = connect_store(
            host_and_port(me.store), lambda: self.is_severed, token=me.token, keys=me.keys
        )

    def _gather(self, what: str, mine: bytes) -> list[bytes]:
        """Exchange a value through the store, and return every member's by rank."""
        me = self.membership
        client = self._client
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
    """Keeps one `QuorumGroup` for each quorum, and sends operations to the current one."""

    def __init__(self, make: Callable[[Membership], QuorumGroup[Any]], helper_name: str) -> None:
        """`make` creates a group without connecting it. `helper_name` names the helper threads."""
        self._make = make
        self._helper_name = helper_name
        # This guards the fields below. It is held only for an instant, as `abort` must never wait.
        self._lock = threading.Lock()
        # The highest quorum id passed to `abort`, and the highest one accepted by `configure`.
        self._aborted: QuorumId | None = None
        self._newest: QuorumId | None = None
        self._is_closed = False
        self._building: QuorumGroup[Any] | None = None
        self._current: QuorumGroup[Any] | None = None
        # Earlier groups stay open until `release_previous`, which is called when every member has
        # used the current one.
        self._previous: list[QuorumGroup[Any]] = []
        # Only the thread that configures the group uses these.
        self._helpers: list[threading.Thread] = []
        # Unregisters this object from net/fork_guard.py, which releases its sockets after a fork.
        self._lift_guard: Callable[[], None] | None = None
        self._pid = os.getpid()

    def configure(self, membership: Membership, said: bytes = b"") -> list[bytes]:
        if membership.size > MEMBERS_MAX:
            raise ConfigError(
                f"{membership.size} replica groups are more than the {MEMBERS_MAX} that can train "
                "together: let each have more GPUs"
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
        except BaseException:  # KeyboardInterrupt, for example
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
            # A group that is being built is cut by the thread that waits for it.
            if group.ended.is_set():
                group.cut()

    def release_previous(self) -> None:
        with self._lock:
            released, self._previous = self._previous, []
        if released:
            self._start(lambda: _take_down(released))

    def allreduce(
        self,
        tensor: Tensor,
        op: ReduceOp = ReduceOp.SUM,
        what: str | None = "",  # noqa: ARG002
    ) -> Work:
        group = self._current
        if group is None:
            raise LocalProtocolError("an operation before the first configure")
        work: Work = group.allreduce(tensor, op)
        return work

    @property
    def wires(self) -> Wires:
        wires = None if self._current is None else self._current.wires
        if wires is None:
            # The base class raises LocalProtocolError.
            return super().wires
        wires.check()
        return wires

    @property
    def membership(self) -> Membership | None:
        return None if self._current is None else self._current.membership

    def close(self) -> None:
        # A forked child does not have the group's threads, and would wait for them for ever.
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
        """Raise unless a group may be built for this quorum. The caller holds the lock."""
        if self._is_closed:
            raise StepInterrupted("the process group is closed")
        if self._aborted is not None and quorum_id <= self._aborted:
            raise StepInterrupted(f"quorum {quorum_id} was aborted before it was configured")
        if self._building is not None or (self._newest is not None and quorum_id <= self._newest):
            raise LocalProtocolError(f"quorum {quorum_id} does not follow {self._newest}")

    def _admit_built(self, group: QuorumGroup[Any]) -> list[QuorumGroup[Any]]:
        """Make the group current if it is usable. Return the aborted groups that it replaces."""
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
    """Build the group and clean up, or take it down if it failed. This runs on a helper thread."""
    group.build()
    if group.is_usable:
        group.after_build()
    else:
        group.take_down()


def await_build(group: QuorumGroup[Any]) -> None:
    """Wait until the group is built, has failed or is condemned.

    The build of a condemned group may still open sockets. So the group is cut repeatedly, until the
    build ends or UNWIND_TIMEOUT_S has passed.
    """
    # The build's own timeout should expire first, since it gives a better message. This longer
    # timeout covers the calls in the build that cannot be given one.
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
    """Return free memory to the system, if the C library can (glibc).

    Each reconfiguration frees megabytes (buffers, snapshots, a broken step's graph) between blocks
    that stay in use, and glibc keeps them. Without this call, a member grows by 40 MiB of free
    memory in a hundred failures. The call takes about a millisecond, without the GIL.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None and _trim_lock.acquire(blocking=False):
        try:
            trim(ctypes.c_size_t(0))
        finally:
            _trim_lock.release()
