"""The base class of the Gloo and NCCL process groups, which are rebuilt for each quorum.

A `RebuiltProcessGroup` outlives the quorums. It builds a group for each, sends operations to the
newest, and frees those that have failed or are released. A build may block within torch. So it runs
on a helper thread, and `configure` can stop waiting for it.

A group ends in up to four stages (quorum_group.py). An abort consists of the first two.

    condemn      no more operations start
    cut          the operations under way are made to fail
    drain        the caller waits until they no longer touch their tensors
    take_down    the group's threads and descriptors are freed
"""

import ctypes
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from typing import Any

from torch import Tensor

from everstep.core.types import LocalProtocolError, QuorumId
from everstep.errors import ConfigError, PeerLost, StepInterrupted
from everstep.net import fork_guard
from everstep.net.threads import start_daemon
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import (
    Ended,
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.replica_groups.collectives.quorum_group import QuorumGroup
from everstep.replica_groups.collectives.store import MEMBERS_MAX
from everstep.replica_groups.collectives.wires import Wires

# A cut ends an operation or a build within milliseconds. These limits are for a machine that is
# overloaded.
DRAIN_TIMEOUT_S = 10.0
CLOSE_TIMEOUT_S = 10.0
# A group that is condemned during its build may still open sockets, so it is cut repeatedly. That
# continues for at most this long, with this pause between the cuts.
CUT_BUILD_TIMEOUT_S = 0.05
_CUT_INTERVAL_S = 0.001
# If a build overruns its own timeout by this much, the thread that waits for it condemns it.
BUILD_GRACE_S = 15.0

_log = logging.getLogger("everstep.collectives.rebuilt")
_trim_lock = threading.Lock()


class RebuiltProcessGroup(ReconfigurableProcessGroup):
    """Keeps one `QuorumGroup` for each quorum, and sends operations to the current one."""

    def __init__(
        self, new_group: Callable[[Membership], QuorumGroup[Any]], helper_name: str
    ) -> None:
        """`new_group` creates a group without connecting it. `helper_name` names the threads."""
        self._new_group = new_group
        self._helper_name = helper_name
        # This guards the next six fields. It is held only briefly, as `abort` must never wait.
        self._lock = threading.Lock()
        # The highest id that was passed to `abort`.
        self._aborted_up_to: QuorumId | None = None
        # The highest id for which `configure` has begun a build.
        self._newest_quorum_id: QuorumId | None = None
        self._is_closed = False
        self._building: QuorumGroup[Any] | None = None
        self._current: QuorumGroup[Any] | None = None
        # Earlier groups stay open, since a slower member may still be receiving a result over one.
        # `release_previous` closes them when every member has used the current group.
        self._previous: list[QuorumGroup[Any]] = []
        # The lock does not guard the remaining fields. Only the thread that configures uses them.
        self._helpers: list[threading.Thread] = []
        # A forked child, such as a DataLoader worker, would keep the groups' sockets open after
        # this process has died. A fork guard releases them in the child. `close` removes the guard.
        self._remove_fork_guard: Callable[[], None] | None = None
        self._pid = os.getpid()

    def configure(self, membership: Membership, payload: bytes = b"") -> list[bytes]:
        if membership.size > MEMBERS_MAX:
            raise ConfigError(
                f"{membership.size} replica groups are more than the {MEMBERS_MAX} that can train "
                "together: use fewer groups, with more GPUs in each"
            )
        started_at = time.monotonic()
        group = self._new_group(membership)
        # Gloo's build replaces this list with the payloads of all members. NCCL's leaves it alone.
        group.payloads = [payload]
        with self._lock:
            self._check_may_build(membership.quorum_id)
            self._newest_quorum_id = membership.quorum_id
            self._building = group
        if self._remove_fork_guard is None:
            self._remove_fork_guard = fork_guard.guard(self._abandon_in_child)
        is_kept: Future[bool] = Future()
        try:
            self._start_helper(lambda: _build_and_clean_up(group, is_kept))
            _await_build(group)
        except BaseException:  # KeyboardInterrupt, for example
            group.condemn()
            group.cut()
            raise
        finally:
            aborted_predecessors = self._make_current_if_usable(group)
            is_kept.set_result(self._current is group)
        if aborted_predecessors:
            # Wait for their operations here, since the caller may reuse the tensors next.
            _drain(aborted_predecessors)
            self._start_helper(lambda: _take_down(aborted_predecessors))
        if self._current is not group:
            # The build has failed, or was aborted.
            raise group.failure()
        _log.debug(
            "quorum %s: rank %d of %d, connected in %.1f ms",
            membership.quorum_id,
            membership.rank,
            membership.size,
            (time.monotonic() - started_at) * 1e3,
        )
        return group.payloads

    def abort(self, up_to: QuorumId) -> None:
        with self._lock:
            if self._aborted_up_to is None or up_to > self._aborted_up_to:
                self._aborted_up_to = up_to
            groups = [g for g in (self._current, self._building, *self._previous) if g is not None]
            affected = [g for g in groups if g.membership.quorum_id <= up_to]
            for group in affected:
                group.condemn()
        for group in affected:
            # A group that is still being built is cut by `_await_build` instead.
            if group.build_ended.is_set():
                group.cut()

    def release_previous(self) -> None:
        with self._lock:
            released, self._previous = self._previous, []
        if released:
            self._start_helper(lambda: _take_down(released))

    def allreduce(
        self,
        tensor: Tensor,
        op: ReduceOp = ReduceOp.SUM,
        what: str | None = "",  # noqa: ARG002
    ) -> Work:
        # `what` names the operation for a check in votes.py, and is not needed here.
        group = self._current
        if group is None:
            raise LocalProtocolError("an operation before the first configure")
        return group.allreduce(tensor, op)

    def all_to_all(self, received: Tensor, sent: Tensor, what: str | None) -> Work:  # noqa: ARG002
        group = self._current
        if group is None:
            raise LocalProtocolError("an operation before the first configure")
        if self.size == 1:
            received.copy_(sent)
            return Ended()
        return group.all_to_all(received, sent)

    @property
    def wires(self) -> Wires:
        wires = None if self._current is None else self._current.wires
        if wires is None:
            # This raises LocalProtocolError.
            return super().wires
        wires.check()
        return wires

    @property
    def membership(self) -> Membership | None:
        return None if self._current is None else self._current.membership

    def close(self) -> None:
        # A forked child does not have the group's threads, so a wait for them would never end.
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
        if self._remove_fork_guard is not None:
            self._remove_fork_guard()

    def _check_may_build(self, quorum_id: QuorumId) -> None:
        """Raise unless a group may be built for this quorum. The caller holds the lock."""
        if self._is_closed:
            raise StepInterrupted("the process group is closed")
        if self._aborted_up_to is not None and quorum_id <= self._aborted_up_to:
            raise StepInterrupted(f"quorum {quorum_id} was aborted before it was configured")
        is_outdated = self._newest_quorum_id is not None and quorum_id <= self._newest_quorum_id
        if self._building is not None or is_outdated:
            raise LocalProtocolError(f"quorum {quorum_id} does not follow {self._newest_quorum_id}")

    def _make_current_if_usable(self, group: QuorumGroup[Any]) -> list[QuorumGroup[Any]]:
        """Make the group current if it is usable. Return the aborted groups that it replaces."""
        with self._lock:
            self._building = None
            if not group.is_usable:
                return []
            before = [g for g in (*self._previous, self._current) if g is not None]
            self._previous = [g for g in before if not g.is_condemned]
            self._current = group
            return [g for g in before if g.is_condemned]

    def _start_helper(self, run: Callable[[], None]) -> None:
        self._helpers = [helper for helper in self._helpers if helper.is_alive()]
        helper = start_daemon(self._helper_name, run)
        self._helpers.append(helper)

    def _abandon_in_child(self) -> Iterable[int]:
        """Keep a forked child from freeing the groups. Return the descriptors that it must release.

        Freeing a group would wait for threads that only the parent has.
        """
        groups = [g for g in (self._building, self._current, *self._previous) if g is not None]
        for group in groups:
            group.leak_in_child()
        return [fd for group in groups for fd in group.fds()]


def _build_and_clean_up(group: QuorumGroup[Any], is_kept: Future[bool]) -> None:
    """Build the group on a helper thread. Then clean up, or take it down unless it `is_kept`.

    Only `configure` decides that. An abort could come between its look at the group and ours, and
    then nobody would take the group down.
    """
    group.build()
    if is_kept.result():
        group.clean_up_build()
    else:
        group.take_down()


def _await_build(group: QuorumGroup[Any]) -> None:
    """Wait until the group is built, has failed or is condemned.

    The build of a condemned group may still open sockets. So the group is cut repeatedly, until the
    build ends or CUT_BUILD_TIMEOUT_S has passed.
    """
    # The build has a timeout of its own, which gives a better message and so should expire first.
    # But some calls in the build take no timeout. This longer one is for those.
    if not group.build_ended_or_condemned.wait(group.membership.build_timeout_s + BUILD_GRACE_S):
        group.condemn(PeerLost(f"quorum {group.membership.quorum_id} was not built in time"))
    deadline = time.monotonic() + CUT_BUILD_TIMEOUT_S
    while not group.build_ended.is_set() and time.monotonic() < deadline:
        group.cut()
        group.build_ended.wait(_CUT_INTERVAL_S)


def _drain(groups: list[QuorumGroup[Any]]) -> None:
    deadline = time.monotonic() + DRAIN_TIMEOUT_S
    for group in groups:
        group.drain(deadline)


def _take_down(groups: list[QuorumGroup[Any]]) -> None:
    for group in groups:
        group.take_down()
    _trim_heap()


def _trim_heap() -> None:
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
