"""Finds out whether a bad batch or a bad machine has caused an aborted step or a group's death.

In an *inquiry*, every rank reports its batches and errors. All derive the same *resolution*: retry
a batch on another group, skip it, exclude a group, or stop the job. The *sources*, which are
Everstep's samplers and loaders, then apply it.

All members must agree on whether an attempt at a step has an inquiry, so that follows only from
what they all know. One is due after an abort, after a step in a new quorum, while a suspect batch
awaits its retry, and while a group waits for its data. It is held before the attempt draws a batch
or reduces anything. A healthy step has none.
"""

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from everstep.core.batches.evidence import (
    Death,
    RankReport,
    Sample,
    batch_of,
    checksum_of,
    samples_of,
)
from everstep.core.batches.suspect_batches import Resolution, SuspectBatches
from everstep.core.types import MemberId, QuorumId
from everstep.errors import CannotTrain, EverstepError, SuspectMachine, sendable_text
from everstep.monitor.lost_peer import line_for_lost_peer
from everstep.replica_groups.engine.loop.step_so_far import Complaint
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.reductions.step_result import EndedAttempt, StepResult
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.replica_groups.engine.step.stepper import Stepper
from everstep.replica_groups.engine.suspects.exchange import await_all, exchange_reports
from everstep.replica_groups.engine.suspects.probes import AttemptProbes, Probes
from everstep.replica_groups.engine.suspects.resolution_log import ResolutionLog
from everstep.replica_groups.engine.suspects.sources import StreamTracker, Tracker, Trackers
from everstep.settings.redaction import redacted


class _Shared(msgspec.Struct):
    """What is the same on all ranks, and a part of the job's state."""

    suspect_batches: SuspectBatches = msgspec.field(default_factory=SuspectBatches, name="casebook")
    # Whether the next attempt holds an inquiry.
    is_due: bool = False
    # The quorum that has made the last reduction of the latest step.
    quorum_id: QuorumId | None = None
    # A sentence on each of the latest skipped batches (`ResolutionLog.skipped`).
    skipped: list[str] = []


class _Order(NamedTuple):
    """The resolution of the current attempt, and the sources that have carried it out."""

    resolution: Resolution
    step: int
    members: tuple[MemberId, ...]
    done: set[str]


class Diagnosis:
    """Collects this rank's evidence about failed steps, holds inquiries and applies their results.

    It lives as long as the Engine. The training thread and autograd's use it, one at a time.
    """

    def __init__(
        self, live_state: LiveState, max_skips: int | None, is_main: Callable[[], bool]
    ) -> None:
        self._live_state = live_state
        self._max_skips = max_skips
        self.probes = Probes()
        self._trackers = Trackers()
        self._log = ResolutionLog(self._trackers, is_main)
        self._shared = _Shared()
        # Whether `hold` has something to do.
        self.has_work = False
        self._order: _Order | None = None
        # This rank's report on the latest attempt, and the samples assigned to groups lost in it.
        self._rank_report: RankReport | None = None
        self._dealt_to_absent: dict[str, set[Sample]] = {}

    def add_source(self, name: str, tracker: Tracker) -> None:
        self._trackers.by_name[name] = tracker
        self._trackers.streams.pop(name, None)
        # A joiner's script may make a source after the inquiry, with a state from before it.
        self.has_work |= self._order is not None

    def add_stream(self, name: str, tracker: StreamTracker) -> None:
        self.add_source(name, tracker)
        self._trackers.streams[name] = tracker

    def call(self) -> None:
        """Have the next attempt hold an inquiry. All members call this after the same step."""
        if not self._shared.is_due:
            self._rank_report = None
            self._dealt_to_absent = {}
        self.has_work = self._shared.is_due = True

    def manager_starts(self) -> None:
        self._replace(_Shared(self._shared.suspect_batches.for_new_history()))

    def _replace(self, shared: _Shared) -> None:
        self._shared = shared
        self.has_work = shared.is_due
        self._order = None
        self._rank_report = None
        self._dealt_to_absent = {}

    # ---- the end of an attempt

    def step_decided(
        self,
        decision: StepResult,
        attempt: EndedAttempt,
        complaint: Complaint,
        probes: AttemptProbes,
    ) -> None:
        """Note what an inquiry will need. Call this before the sources move on."""
        shared = self._shared
        if decision.committed:
            shared.suspect_batches.step_committed()
        is_usual = decision.committed and attempt.reduced_in == shared.quorum_id
        shared.quorum_id = attempt.reduced_in
        # There is a case for each batch that is still suspect.
        self.has_work = shared.is_due = not is_usual or bool(shared.suspect_batches.cases)
        self._order = None
        if not shared.is_due:
            return
        self._dealt_to_absent = self._trackers.dealt_to_others(attempt.reduced_by)
        # `held` lists this rank's batches in the attempt, and `blamed` the indices of those at
        # fault. The probes show which backward pass first had non-finite gradients, counted from 1.
        # The `complaint` says why this rank has voted no, and may name a batch too.
        held = self._trackers.held(only_reduced=True)
        bad_pass = 0 if decision.committed else probes.first_bad_pass()
        blamed = probes.bad_batch(len(held)) if bad_pass else ()
        self._rank_report = RankReport(
            member=attempt.begun.member,
            max_skips=self._max_skips,
            begun_among=checksum_of(attempt.begun.members),
            objection=complaint.objection,
            why=sendable_text(complaint.why),
            held=held,
            blamed=tuple(index for index in blamed or complaint.blamed if index < len(held)),
            bad_pass=bad_pass,
        )

    def script_ends(
        self, error: BaseException | None, runtime: MemberRuntime, blamed: tuple[int, ...]
    ) -> bool:
        """If the script's own exception ends it, report the samples that this rank was working on.

        `blamed` has the indices of the suspected batches within the step. If it is empty, all are
        suspected. Return whether there were such samples, or a read of the data has failed.
        """
        self._log.script_ends(runtime)
        if (
            not isinstance(error, Exception)
            or isinstance(error, EverstepError)
            or line_for_lost_peer(error)
        ):
            return False
        samples = self._trackers.unreadable()
        has_read_failed = samples is not None
        if samples is None:
            held = self._trackers.held(only_reduced=False)
            busy_with = [held[index] for index in blamed if index < len(held)] or held
            samples = {it for batch in busy_with for it in samples_of(batch)}
        why = sendable_text(redacted(f"{type(error).__name__}: {error}"))
        if samples:
            runtime.log.warning(
                "this rank is exiting with %s: %s", self._trackers.describe(samples), why
            )
        runtime.note_own_death(Death(runtime.view().member, why, batch_of(samples)))
        return has_read_failed or bool(samples)

    # ---- the inquiry

    def hold(self, runtime: MemberRuntime, stepper: Stepper) -> None:
        """Hold the inquiry of an attempt that has begun. Raises CannotTrain or SuspectMachine."""
        self.has_work = False
        self._live_state.load_late()
        if self._shared.is_due:
            self._shared.is_due = False
            self._exchange_and_resolve(runtime, stepper)
        if (order := self._order) is not None:
            for name in self._trackers.by_name.keys() - order.done:
                self._trackers.carry_out(name, order.resolution, order.step, order.members)
                order.done.add(name)

    def _exchange_and_resolve(self, runtime: MemberRuntime, stepper: Stepper) -> None:
        begun = stepper.current_beginning()
        step = begun.attempt_id.step + 1
        suspect_batches = self._shared.suspect_batches
        suspects = suspect_batches.suspects
        own = self._make_report(runtime, begun.member, suspects)
        exchanged = exchange_reports(own, suspects, runtime, stepper)
        if exchanged is None:
            return
        keeps_order = any(tracker.keeps_order for tracker in self._trackers.by_name.values())
        resolution = suspect_batches.resolve_reports(
            exchanged.rank_reports,
            exchanged.members,
            begun.attempt_id.step,
            keeps_order=keeps_order,
        )
        self._log.note(resolution, step, runtime)
        aborts = suspect_batches.unusual_aborts(exchanged.rank_reports)
        runtime.status.note_anomalies(skips=suspect_batches.skips, aborts_in_a_row=aborts)
        if resolution.stop or resolution.excluded:
            await_all(stepper)
        if resolution.stop:
            why = self._log.why_stopped(resolution, step)
            if runtime.group_rank == 0:
                runtime.log.error("%s", why)
            raise CannotTrain(why)
        if begun.member in resolution.excluded:
            # Keep this process's steps from refilling the group's restart budget.
            runtime.steps_file.disown_steps(begun.attempt_id.step)
            raise SuspectMachine(
                f"this group is excluded: {resolution.excluded[begun.member]}. Test its GPUs and "
                "its memory"
            )
        # A *trial* is the retry of a suspect batch. If Everstep itself saw wrong numbers from it
        # (`is_measured`), the gradients are checked after each accumulating pass.
        self.probes.is_trial = any(case.is_measured for case in resolution.trials)
        staying = tuple(member for member in exchanged.members if member not in resolution.excluded)
        self._order = _Order(resolution, step, staying, done=set())

    def _make_report(
        self, runtime: MemberRuntime, me: MemberId, suspects: set[Sample]
    ) -> RankReport:
        trackers = self._trackers
        deaths = []
        for death in runtime.take_deaths(self._dealt_to_absent):
            if death.batch is None:
                held = self._dealt_to_absent.get(str(death.member), set())
            else:
                held = samples_of(death.batch)
            deaths.append(msgspec.structs.replace(death, batch=batch_of(trackers.pending(held))))
        return msgspec.structs.replace(
            self._rank_report or RankReport(member=me, max_skips=self._max_skips),
            deaths=tuple(deaths),
            settled=batch_of(suspects - trackers.pending(suspects)),
            is_blocked=any(tracker.is_blocked for tracker in trackers.by_name.values()),
            unreadable=tuple(
                report for name, it in trackers.streams.items() for report in it.reports(name)
            ),
            awaits_data=any(stream.awaits_data for stream in trackers.streams.values()),
        )

    # ---- what a joiner fetches, and a checkpoint holds

    def state(self) -> str:
        self._shared.skipped = self._log.skipped
        return msgspec.json.encode(self._shared).decode()

    def load_state(self, state: str | None) -> None:
        """`state` is None if release 0.3 or an older one has saved the job's state."""
        shared = msgspec.json.decode(state, type=_Shared) if state else _Shared(is_due=True)
        self._log.skipped = shared.skipped
        if self._live_state.is_from_checkpoint:
            shared = _Shared(shared.suspect_batches.for_new_history(), is_due=True)
        self._replace(shared)
