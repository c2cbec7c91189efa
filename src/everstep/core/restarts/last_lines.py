"""What one node knows of the end of a group's script, and has been told about the job's end.

A script's *last lines* follow its training. The job is done only when they have run, which the
lighthouse decides from the reports of all nodes (core/lighthouse/completion.py).
"""

import dataclasses
from collections.abc import Sequence

import msgspec

from everstep.core.rendezvous.node_messages import Ending, EndReport, FinalState, Verdict
from everstep.core.restarts.restart_events import WorkerGone
from everstep.core.restarts.script_note import Rerun


def is_after_training(gone: WorkerGone) -> bool:
    return gone.note.ended_at is not None and gone.note.ended_at >= gone.reached


@dataclasses.dataclass
class LastLines:
    """One group's part in the job's end. It outlasts the starts of the group's workers."""

    # The lighthouse answers reports. That of a job without replica groups is not asked.
    is_judged: bool = False
    # This describes the latest start that had joined the job, or else the latest of all.
    report: EndReport = dataclasses.field(default_factory=EndReport)
    # The lighthouse has said that the training is over, so no workers start until its verdict.
    is_training_over: bool = False
    rerun: Rerun = Rerun.NO
    # The number of reruns so far.
    reruns: int = 0

    def note_start_ended(self, workers: Sequence[WorkerGone], *, was_stopped: bool) -> None:
        """Note how the latest start has ended, now that all its workers on this node are gone."""
        notes = [gone.note for gone in workers]
        is_clean = not was_stopped and all(gone.is_clean for gone in workers)
        if not any(note.has_joined for note in notes):
            self._note_never_joined(workers, is_clean=is_clean)
            return
        if any(gone.steps for gone in workers):
            # The job has trained, so what was kept or owed is of an earlier end.
            self.report = EndReport()
            self.rerun = Rerun.NO
            self.reruns = 0
        is_after = any(map(is_after_training, workers)) or self.rerun is not Rerun.NO
        ending = Ending.NONE
        if any(note.is_too_late for note in notes):
            ending = Ending.TOO_LATE
        elif is_clean and is_after and not any(gone.has_departed for gone in workers):
            ending = Ending.FINISHED
        elif any(gone.has_raised for gone in workers):
            ending = Ending.RAISED
        states = {note.final_state if is_after else FinalState.NONE for note in notes}
        final_state = states.pop() if len(states) == 1 else FinalState.NONE
        still_owes = self.report.owes_last_lines and ending is not Ending.FINISHED
        self.report = EndReport(
            ending=ending,
            step=max(max(gone.reached, gone.note.ended_at or 0) for gone in workers),
            is_after_training=is_after,
            has_run_out=is_after and any(note.has_run_out for note in notes),
            owes_last_lines=still_owes or (is_after and ending is Ending.RAISED),
            has_mistake=any(gone.has_mistake for gone in workers),
            is_main=any(note.is_main for note in notes),
            needs_group_zero=any(note.needs_group_zero for note in notes),
            final_state=final_state if self.rerun is Rerun.NO else self.report.final_state,
        )

    def _note_never_joined(self, workers: Sequence[WorkerGone], *, is_clean: bool) -> None:
        """Such a start says nothing against what an earlier one has found at the job's end."""
        if self.report.is_after_training or self.is_training_over or not is_clean:
            return
        if any(gone.note.is_too_late for gone in workers):
            self._change(ending=Ending.TOO_LATE)
        elif not any(gone.has_departed for gone in workers):
            self._change(ending=Ending.NEVER_JOINED)

    def note_start(self) -> None:
        if self.has_never_joined:
            self._change(ending=Ending.NONE)

    @property
    def awaits_verdict(self) -> bool:
        """Whether workers that have exited with 0 leave it open if the group's work is done."""
        if not self.is_judged:
            return False
        has_ended_cleanly = self.report.ending not in (Ending.NONE, Ending.RAISED)
        return has_ended_cleanly or self.is_training_over

    @property
    def has_never_joined(self) -> bool:
        return self.report.ending is Ending.NEVER_JOINED

    @property
    def has_main_finished(self) -> bool:
        return self.report.is_main and self.report.ending is Ending.FINISHED

    def go_ahead(self) -> None:
        """Forget an end of the script that was not the job's."""
        self.is_training_over = False
        self.report = EndReport()

    def begin_rerun(self, verdict: Verdict) -> None:
        self.is_training_over = False
        self.reruns += 1
        if verdict is Verdict.RERUN_FROM_SAVED:
            self.rerun = Rerun.WITH_SAVED
        elif self.report.final_state is FinalState.KEPT:
            self.rerun = Rerun.WITH_KEPT
        else:
            self.rerun = Rerun.WITH_FETCHED
        self._change(ending=Ending.NONE, is_after_training=False)

    def _change(self, **fields: object) -> None:
        self.report = msgspec.structs.replace(self.report, **fields)
