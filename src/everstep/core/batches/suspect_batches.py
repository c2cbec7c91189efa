"""Decides whether a failure is the batch's or the machine's, and when the job fails.

After an aborted step or a group's death, the ranks exchange reports (an *inquiry*). A failure is
*fatal* if it has ended its group. B1 to B7 are rules of docs/internals/protocol.md.

Every rank has a SuspectBatches. All get the same reports, and joiners fetch it with the job's
state, so it is the same everywhere. The lighthouse has no part in this.

    a group fails with a batch      a case opens, and the batch goes to another group (B2)
    that group fails with it too    the batch is skipped (B3)
    that group passes               the case closes. After an abort, but not after a death, the
                                    first group gets a strike, and too many evict it (B5)
    a rank cannot read a stream     the job does what that rank asks for (B7, read_trial.py)

The second try of a batch is its *trial*. After a fatal failure it may end another group, so the
batch is *set aside*, and drawn by nobody, while the job has too few groups to risk that (B4).
The manual calls such a batch postponed. evidence.py defines the fields of a RankReport.
"""

import collections
import dataclasses
from collections.abc import Sequence
from typing import NamedTuple

import msgspec

from everstep.core.batches.evidence import (
    NOT_FINITE,
    Batch,
    Fault,
    RankReport,
    Remedy,
    Sample,
    Unreadable,
    batch_of,
    checksum_of,
    faults_in,
    first_not_finite,
    samples_of,
    without_hearsay,
)
from everstep.core.batches.strikes import STRIKE_STEPS, STRIKES_KEPT_MAX, Strike, beyond_chance
from everstep.core.types import MemberId

# Without `max_skips`, a job may skip this often within this many committed steps. A limit on the
# total would end every job that is long enough.
SKIPS_MAX = 100
SKIP_WINDOW_STEPS = 1000
# A group is excluded once it has kept the job from its next step this often. Chance does that in
# one of 10**9 steps, even if it spoils every tenth batch.
FAILURES_IN_A_ROW_MAX = 10
# With steps of a minute, a job that cannot get further ends within an hour. A GradScaler has
# divided its scale by 10**15 by then.
ABORTS_IN_A_ROW_MAX = 50
# The status calls a job degraded after more aborts in a row than a bad batch or two cause. A
# GradScaler may overflow more often, while its scale falls from 2**16.
USUAL_ABORTS_MAX = 4
USUAL_OVERFLOWS_MAX = 20


class Case(msgspec.Struct):
    """A batch with which `member` has failed, and no other group yet."""

    batch: Batch
    member: MemberId
    why: str
    is_fatal: bool
    # Everstep itself saw non-finite gradients, as opposed to an error that the script reported.
    is_measured: bool


class Skip(NamedTuple):
    """The decision not to train on these samples. `is_fatal` says that they have ended a group."""

    samples: set[Sample]
    why: str
    is_fatal: bool


@dataclasses.dataclass
class Resolution:
    """What follows from one inquiry."""

    faults: list[Fault]
    # Why the latest attempt has aborted, or "" if nothing was wrong with it.
    abort: str = ""
    skips: list[Skip] = dataclasses.field(default_factory=list)
    # The gradients of batches from the script's own loader were not finite. Nobody can retry those.
    skips_own_batches: bool = False
    # What is postponed or skipped, of the streams' data that cannot be read.
    unreadable: list[Unreadable] = dataclasses.field(default_factory=list)
    # All samples that nobody may draw for now. This replaces the set of earlier resolutions.
    set_aside: set[Sample] = dataclasses.field(default_factory=set)
    # These batches should go to other groups than the ones that have failed with them.
    trials: list[Case] = dataclasses.field(default_factory=list)
    # The members that must end, each with the reason.
    excluded: dict[MemberId, str] = dataclasses.field(default_factory=dict)
    # Why the whole job must end, or "". If it must, the `skips` are only named, and not made.
    stop: str = ""

    @property
    def skipped_unreadable(self) -> list[Unreadable]:
        return [it for it in self.unreadable if it.remedy is not Remedy.POSTPONE]


class SuspectBatches(msgspec.Struct):
    """A job's open cases and strikes, and its counts of skips and aborts."""

    cases: list[Case] = []
    # The oldest is first. Those of groups that have left stay, to show how common strikes are.
    strikes: list[Strike] = []
    # How many inquiries have skipped something. A step in which all groups fail counts once.
    skips: int = 0
    # The steps of the latest SKIPS_MAX of those, the oldest first.
    skip_steps: list[int] = []
    aborts_in_a_row: int = 0
    # The member that alone has failed in the latest attempts, and in how many.
    sole_failer: MemberId | None = None
    sole_failures: int = 0

    @property
    def suspects(self) -> set[Sample]:
        return {sample for case in self.cases for sample in samples_of(case.batch)}

    def step_committed(self) -> None:
        self.aborts_in_a_row = 0
        self.sole_failures = 0

    def for_new_history(self) -> SuspectBatches:
        """Return what still holds for a job that resumes, perhaps on other machines."""
        return SuspectBatches(cases=self.cases, skips=self.skips, skip_steps=self.skip_steps)

    def resolve_reports(
        self,
        rank_reports: Sequence[RankReport],
        members: Sequence[MemberId],
        step: int,
        *,
        keeps_order: bool = False,
    ) -> Resolution:
        """Return the resolution of an inquiry among the full members, after `step` committed steps.

        A sampler with `exact=True` `keeps_order`. Its job sets nothing aside, so even its last
        group tries a batch (B4).
        """
        rank_reports = self._admitted(rank_reports, members)
        resolution = Resolution(faults_in(rank_reports), unreadable=_unreadable_in(rank_reports))
        for case in self._close_passed_cases(rank_reports, resolution.faults):
            self.strikes.append(Strike(case.member, case.is_measured, step, len(members)))
        self._forget_strikes(step)
        # An abort and a death with the same samples may have two causes, so they are kept apart.
        self.cases = [
            *self._try_cases(resolution, members, is_fatal=True),
            *self._try_cases(resolution, members, is_fatal=False),
        ]
        if any(each.is_blocked for each in rank_reports):
            # A rank's loop can neither continue nor end without the samples that are set aside. But
            # a sole group must not risk them.
            self._skip_untried(resolution, members)
        self._count_abort(resolution, rank_reports)
        limits = (each.max_skips for each in rank_reports if each.max_skips is not None)
        self._count_skips(resolution, step, min(limits, default=None))
        resolution.excluded = self._bad_machines(members, step)
        groups = len(members) - len(resolution.excluded)
        waiting = [] if keeps_order else self._cases_to_set_aside(groups)
        resolution.set_aside = {sample for case in waiting for sample in samples_of(case.batch)}
        resolution.trials = [case for case in self.cases if case not in waiting]
        return resolution

    def _admitted(
        self, rank_reports: Sequence[RankReport], members: Sequence[MemberId]
    ) -> list[RankReport]:
        """Return the reports, less the evidence that a change of the members has made unreliable.

        A member that has left since the attempt began may have sent a NaN that made all others vote
        no. Their batches have then neither failed nor passed.
        """
        present = checksum_of(members)
        # `begun_among` is the checksum of the members with which the rank began the attempt.
        return [it if it.begun_among == present else without_hearsay(it) for it in rank_reports]

    # ---- batches

    def _close_passed_cases(
        self, rank_reports: Sequence[RankReport], faults: list[Fault]
    ) -> list[Case]:
        """Close the cases whose batches have passed. Return those that count against a machine."""
        at_fault = {fault.member for fault in faults if not fault.is_fatal}
        failed = {sample for fault in faults for sample in fault.samples}
        # Settled samples will not be drawn again, for example because they are committed.
        settled = {sample for each in rank_reports for sample in samples_of(each.settled)}
        # `bad_pass` is nonzero if the rank's own gradients were not finite.
        passed_on = {
            sample: each.member.replica_id
            for each in rank_reports
            if each.member not in at_fault and not each.bad_pass
            for sample in each.samples - failed
        }
        still_open = []
        of_machines = []
        for case in self.cases:
            samples = samples_of(case.batch)
            if unproven := {it for it in samples if it not in passed_on and it not in settled}:
                case.batch = batch_of(unproven)
                still_open.append(case)
            elif not case.is_fatal and self._has_passed_elsewhere(
                case, set(map(passed_on.get, samples))
            ):
                of_machines.append(case)
        self.cases = still_open
        return of_machines

    def _has_passed_elsewhere(self, case: Case, groups: set[str | None]) -> bool:
        """Return whether all samples of the case have passed on groups other than the failed one.

        `groups` are those on which they have passed. None stands for untried samples.
        """
        return groups.isdisjoint({None, case.member.replica_id})

    def _try_cases(
        self, resolution: Resolution, members: Sequence[MemberId], *, is_fatal: bool
    ) -> list[Case]:
        """Skip what has failed for the second time. Return the open cases of this kind."""
        cases = dict(enumerate(case for case in self.cases if case.is_fatal == is_fatal))
        number_of = {it: number for number, case in cases.items() for it in samples_of(case.batch)}
        skipped: set[Sample] = set()
        proves_nothing = is_fatal and self._is_outage(resolution.faults, members)
        for new_number, fault in enumerate(resolution.faults, start=len(cases)):
            if fault.is_fatal != is_fatal or not fault.samples or skipped & fault.samples:
                continue
            numbers = {number_of[it] for it in fault.samples if it in number_of} & cases.keys()
            earlier = [cases.pop(number) for number in sorted(numbers)]
            proven = [case for case in earlier if self._is_second_failure(case, fault, members)]
            if proven and not proves_nothing:
                samples = fault.samples & {it for case in proven for it in samples_of(case.batch)}
                resolution.skips.append(Skip(samples, _why_skipped(proven[0], fault), is_fatal))
                skipped |= samples
            else:
                batch = batch_of(fault.samples)
                cases[new_number] = Case(
                    batch, fault.member, fault.why, is_fatal, fault.is_measured
                )
                number_of.update(dict.fromkeys(fault.samples, new_number))
        return list(cases.values())

    def _is_second_failure(self, case: Case, fault: Fault, members: Sequence[MemberId]) -> bool:
        """Return whether the fault shows that the case's batch is bad (B3)."""
        if fault.member.replica_id != case.member.replica_id:
            return True
        # The same machine proves less, so it counts only where there is no other, and only after
        # an abort.
        return list(members) == [fault.member] and not fault.is_fatal

    def _is_outage(self, faults: Sequence[Fault], members: Sequence[MemberId]) -> bool:
        """Return whether most groups have died at once, which no trial can have caused (B3)."""
        # `members` are the survivors, so this tests whether more groups have died than remain.
        return sum(fault.is_fatal for fault in faults) > len(members)

    def _cases_to_set_aside(self, groups: int) -> list[Case]:
        """Return the fatal cases whose trial could end more than half of the groups (B4).

        The other half keeps the state, and shows that reading works.
        """
        fatal = [case for case in self.cases if case.is_fatal]
        return fatal[groups // 2 :]

    def _skip_untried(self, resolution: Resolution, members: Sequence[MemberId]) -> None:
        """Skip the fatal cases without a trial, if only one group is left."""
        if len(members) > 1:
            return
        for case in self._cases_to_set_aside(len(members)):
            self.cases.remove(case)
            why = (
                f"failed on group {case.member.replica_id} ({case.why}), and only the last group "
                "was left to try it"
            )
            resolution.skips.append(Skip(samples_of(case.batch), why, is_fatal=True))

    # ---- machines

    def _forget_strikes(self, step: int) -> None:
        # A strike `is_measured` if Everstep itself saw non-finite gradients. The others come from
        # the script, which may report errors now and then for reasons of its own. They count
        # against a machine only while they keep the job from getting further.
        self.strikes = [
            strike
            for strike in self.strikes[-STRIKES_KEPT_MAX:]
            if step - strike.step < (STRIKE_STEPS if strike.is_measured else 1)
        ]

    def _bad_machines(self, members: Sequence[MemberId], step: int) -> dict[MemberId, str]:
        """Return the members to exclude (B5). That is never all of them."""
        reasons = beyond_chance(self.strikes, len(members))
        # In a small job, a machine that always fails would end the job before it has enough
        # strikes to rule out chance.
        of_this_step = collections.Counter(it.member for it in self.strikes if it.step == step)
        for member, count in of_this_step.items():
            if count >= FAILURES_IN_A_ROW_MAX:
                reasons[member] = (
                    f"it has failed {count} times in one step on batches that succeeded on other "
                    "groups"
                )
        # A script's own loader and a GradScaler yield no strikes, since no batch is tried again.
        if self.sole_failer is not None and self.sole_failures >= FAILURES_IN_A_ROW_MAX:
            reasons[self.sole_failer] = (
                f"only this group has failed, in {self.sole_failures} attempts in a row"
            )
        bad = {member: reasons[member] for member in members if member in reasons}
        return bad if len(bad) < len(members) else {}

    # ---- limits (B6)

    def unusual_aborts(self, rank_reports: Sequence[RankReport]) -> int:
        """Return the number of aborts in a row, or 0 if a healthy job may have that many."""
        has_overflowed = any(each.has_overflowed for each in rank_reports)
        usual_max = USUAL_OVERFLOWS_MAX if has_overflowed else USUAL_ABORTS_MAX
        return self.aborts_in_a_row if self.aborts_in_a_row > usual_max else 0

    def _count_abort(self, resolution: Resolution, rank_reports: Sequence[RankReport]) -> None:
        """Count an aborted attempt, and set the resolution's `abort` and, at the limit, `stop`."""
        with_problem = [each for each in rank_reports if each.has_problem]
        if not with_problem:
            return
        reasons = {fault.member: fault.why for fault in resolution.faults if not fault.is_fatal}
        # A GradScaler skips `step()` after an overflow, which yields no Fault. The groups whose
        # gradients were the first not to be finite are then taken as the cause.
        if not reasons and any(each.has_overflowed for each in with_problem):
            why = f"{NOT_FINITE}, and the script has left step() out"
            reasons = {each.member: why for each in first_not_finite(rank_reports)}
        resolution.abort = _why_aborted(reasons) if reasons else with_problem[0].why
        sole_failer = next(iter(reasons)) if len(reasons) == 1 else None
        # A batch that is skipped explains the failures so far.
        extends_streak = sole_failer == self.sole_failer and not resolution.skips
        self.sole_failures = self.sole_failures + 1 if extends_streak else 1
        self.sole_failer = sole_failer
        # An abort without a cause does not count while a rank waits for a shard. Such a storage
        # outage has its own limit, which is a time (read_trial.py).
        if reasons or not any(each.awaits_data for each in rank_reports):
            self.aborts_in_a_row += 1
        if self.aborts_in_a_row >= ABORTS_IN_A_ROW_MAX:
            resolution.stop = (
                f"{self.aborts_in_a_row} attempts in a row have aborted. Last error: "
                f"{resolution.abort}. If every batch fails, the weights may be bad: use `everstep "
                "rollback STEP` to restore an earlier checkpoint"
            )

    def _count_skips(self, resolution: Resolution, step: int, max_skips: int | None) -> None:
        """Count an inquiry that skips data, or set the resolution's `stop` if none is allowed."""
        if resolution.stop:
            return
        # A GradScaler's overflow yields no Fault, and so is not counted.
        resolution.skips_own_batches = any(
            fault.is_measured and not fault.samples for fault in resolution.faults
        )
        if not (resolution.skips or resolution.skipped_unreadable or resolution.skips_own_batches):
            return
        recent = [it for it in self.skip_steps if step - it < SKIP_WINDOW_STEPS]
        if max_skips is None and len(recent) >= SKIPS_MAX:
            resolution.stop = (
                f"a batch is bad, and the job has already skipped {SKIPS_MAX} times within "
                f"{SKIP_WINDOW_STEPS} steps. Repair the data, lower the learning rate, or set a "
                "limit for the whole job with EVERSTEP_MAX_SKIPS"
            )
        elif max_skips is not None and self.skips >= max_skips:
            resolution.stop = (
                f"a batch is bad, and max_skips={max_skips} allows no further skip. Repair the "
                "data, or raise es.Manager(max_skips=...) or EVERSTEP_MAX_SKIPS"
            )
        else:
            self.skips += 1
            self.skip_steps = [*recent, step][-SKIPS_MAX:]


def _unreadable_in(rank_reports: Sequence[RankReport]) -> list[Unreadable]:
    """Return one report for each part of a stream that cannot be read. Many ranks may report it.

    A part is identified by its loader's name (`sample[0]`), and by the name of the unreadable piece
    of a shard, or else by the batch.
    """
    reports = (it for each in rank_reports for it in each.unreadable)
    return list({(it.sample[0], it.piece or it.sample): it for it in reports}.values())


def _why_skipped(case: Case, fault: Fault) -> str:
    first = case.member.replica_id
    second = fault.member.replica_id
    where = (
        f"twice on group {first}" if first == second else f"on group {first} and on group {second}"
    )
    return f"failed {where} ({fault.why})"


def _why_aborted(reasons: dict[MemberId, str]) -> str:
    member, why = next(iter(reasons.items()))
    others = f" (and {len(reasons) - 1} more)" if len(reasons) > 1 else ""
    return f"group {member.replica_id}{others}: {why}"
