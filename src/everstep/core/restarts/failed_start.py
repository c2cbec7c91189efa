"""Reads a worker's failure: how far its start had come, and whether the script has a mistake."""

from typing import NamedTuple

from everstep.core.restarts.budget import FailedStart
from everstep.core.restarts.group_state import GroupState
from everstep.core.restarts.last_lines import is_after_training
from everstep.core.restarts.restart_config import RestartConfig
from everstep.core.restarts.restart_events import Fault, WorkerGone
from everstep.core.restarts.script_note import Rerun


class Mistake(NamedTuple):
    """The two fields of WorkersFailed by which the lighthouse finds a mistake that recurs."""

    text: str
    is_of_main: bool


NO_MISTAKE = Mistake("", is_of_main=False)


def describe_start(group: GroupState, gone: WorkerGone, now: float) -> FailedStart:
    """Describe the group's latest start, in which `gone` was the first worker to fail."""
    return FailedStart(
        ran_s=now - group.started_at,
        steps=group.steps if _counts_steps(group, gone) else None,
        position=(*gone.note.place, group.reached),
        has_stepped_alone=gone.has_stepped_alone,
        is_after_training=is_after_training(gone) or group.last_lines.rerun is not Rerun.NO,
        raised=gone.raised,
        fault=gone.fault,
        has_raised=gone.has_raised,
    )


def mistake_in(
    group: GroupState, gone: WorkerGone, config: RestartConfig, has_job_trained: bool
) -> Mistake:
    """Return what would prove a mistake in the script if it recurred, or else NO_MISTAKE."""
    budget = config.budget
    note = gone.note
    is_as_under_torchrun = not budget.is_automatic and not _counts_steps(group, gone)
    if budget.is_no_progress_max_given or is_as_under_torchrun:
        return NO_MISTAKE
    if gone.fault is Fault.TYPO:
        # Others have passed the lines before the loop, so this machine's installation may be broken.
        # But no other group runs rank 0's lines.
        is_of_machine = has_job_trained and not note.has_joined and not config.is_alone
        if is_of_machine and not (note.needs_group_zero and note.is_main):
            return NO_MISTAKE
    elif gone.fault is not Fault.SUSPECT or not group.steps:
        # During an outage, no start would have got as far as a step.
        return NO_MISTAKE
    if gone.may_be_of_sample:
        # A bad sample is skipped or passed. Only a failure at one and the same step says more.
        return Mistake(f"{gone.raised_at} at step {note.raised_in_step}", is_of_main=False)
    return Mistake(gone.raised_at, is_of_main=note.is_main and gone.fault is Fault.TYPO)


def _counts_steps(group: GroupState, gone: WorkerGone) -> bool:
    """Return whether the worker's script counts steps, as a script with an es.Manager does.

    The script of a replica group is taken to do so, even if it failed before it made its Manager.
    """
    # A job without replica groups runs as one group, whose name is "".
    is_replica_group = group.name != ""
    return is_replica_group or gone.steps is not None
