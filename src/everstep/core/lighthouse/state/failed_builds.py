"""Finds the group with which no process group can be built, although its host answers.

Its InfiniBand may be down, or its NCCL broken. Each try to build then costs all members a failure
round. The evidence is a round that a failed *build* has opened, and that every member has answered,
so that no death explains it. One such round proves nothing: a member that lacked memory has freed
its cache meanwhile. This is rule G10 of docs/internals/protocol.md.

If the quorum has joiners, they are blamed, since the others have trained without them. Otherwise
the member that reports first is blamed, because the others only wait for it until the Notice.
"""

from collections.abc import Collection, Sequence

import msgspec

from everstep.core.lighthouse.state.broken_paths import KEPT_MAX, PAUSE_MAX_S
from everstep.core.types import BoundedDict, MemberId, Report

# A joiner, or a member, is evicted after this many failed builds. A member gets more tries: it must
# discard its state, whereas a joiner loses nothing by staying out.
JOINER_FAILURES = 2
MEMBER_FAILURES = 3
# A group is trusted again after this long without a failed build. A joiner tries again only at the
# end of an iteration, so this must be well above the longest pause plus a few steps of minutes.
FORGIVEN_AFTER_S = 3600.0
ERROR_CHARS_MAX = 600


class FailedBuild(msgspec.Struct, frozen=True):
    """The report that has opened a round."""

    reporter: MemberId
    error: str


class BlamedMember(msgspec.Struct, frozen=True):
    """This member is evicted, and may join again after a pause."""

    member: MemberId
    pause_s: float
    why: str


class _Record(msgspec.Struct):
    """A group's failed builds."""

    failures: int = 0
    last_at: float = 0.0
    pause_s: float = 0.0


class _BuildStall(msgspec.Struct):
    """The failed builds, since the last commit, of quorums without joiners."""

    step: int
    # How many members held the state when the first of these builds failed.
    holders: int
    reporter: MemberId | None = None
    # How many builds in a row `reporter` has reported first.
    failures: int = 0


class FailedBuilds:
    """The failed builds of one job. They count by replica_id, since the node is at fault."""

    def __init__(self, pause_s: float) -> None:
        self._pause_s = pause_s
        self._records: dict[str, _Record] = BoundedDict(KEPT_MAX)
        self._stall: _BuildStall | None = None

    def check(
        self,
        failed: FailedBuild,
        reports: Sequence[Report],
        leaving: Collection[MemberId],
        now: float,
    ) -> list[BlamedMember]:
        """Return whom to evict. `reports` are the answers of all members of the quorum."""
        joiners = [report.member for report in reports if not report.has_state]
        if joiners:
            # Unless a joiner has reported the failure, bisect: blame the newer half of the joiners.
            blamed = [failed.reporter] if failed.reporter in joiners else _newer_half(joiners)
            blamed = [m for m in blamed if self._count_failure(m, now) >= JOINER_FAILURES]
        elif self._must_reporter_go(failed.reporter, reports, leaving):
            self._count_failure(failed.reporter, now)
            blamed = [failed.reporter]
        else:
            blamed = []
        return [self._blame(member, failed) for member in blamed]

    def _must_reporter_go(
        self, reporter: MemberId, reports: Sequence[Report], leaving: Collection[MemberId]
    ) -> bool:
        step = max(report.step for report in reports)
        if self._stall is None or self._stall.step != step:
            self._stall = _BuildStall(step, holders=len(reports))
        stall = self._stall
        stall.failures = stall.failures + 1 if stall.reporter == reporter else 1
        stall.reporter = reporter
        # If evicting members does not help, the fault is common to all. The state must then not
        # end up on a single node, so half of its holders always stay.
        staying = [r for r in reports if r.member != reporter and r.member not in leaving]
        return stall.failures >= MEMBER_FAILURES and 2 * len(staying) >= stall.holders

    def _count_failure(self, member: MemberId, now: float) -> int:
        # A full BoundedDict drops its oldest key. Removing the key first makes it the newest.
        record = self._records.pop(member.replica_id, None)
        if record is None or now - record.last_at > FORGIVEN_AFTER_S:
            record = _Record()
        record.failures += 1
        record.last_at = now
        self._records[member.replica_id] = record
        return record.failures

    def _blame(self, member: MemberId, failed: FailedBuild) -> BlamedMember:
        record = self._records[member.replica_id]
        record.pause_s = min(2 * record.pause_s, PAUSE_MAX_S) or self._pause_s
        error = failed.error[:ERROR_CHARS_MAX]
        whose = "" if failed.reporter == member else f"group {failed.reporter.replica_id}: "
        why = (
            f"the groups cannot connect while it is in the quorum ({whose}{error}); it may rejoin "
            f"{record.pause_s:g} s after its eviction: check its network and its log"
        )
        return BlamedMember(member, record.pause_s, why)


def _newer_half(members: list[MemberId]) -> list[MemberId]:
    return sorted(members, key=lambda member: member.incarnation)[len(members) // 2 :]
