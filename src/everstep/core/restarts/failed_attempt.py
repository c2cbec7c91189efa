"""Describes a failed attempt of a group, for the node's budget and for the no-progress check.

The agent calls this when a worker has failed. The budget limits and delays this node's restarts.
The check runs in the lighthouse, and ends a job whose restarts do not advance the training.

A script with an es.Manager reports its committed `steps`, and leaves a `note` on where it was
(script_note.py). For any other script, the agent counts the optimizer's steps (`counted_steps`).
Such a script resumes by itself, so only a count that recurs shows that it gets no further.
An error of the kind TRANSIENT is transient, and so does not count as the script's own.
"""

import msgspec

from everstep.core.error_kinds import ErrorKind
from everstep.core.rendezvous.node_messages import FailedAttempt
from everstep.core.restarts.budget import AttemptProgress, BudgetPolicy
from everstep.core.restarts.frontier import NOWHERE
from everstep.core.restarts.group_state import GroupState
from everstep.core.restarts.restart_events import CODE_FAILED, WorkerExited


def counts_steps(group: GroupState, exited: WorkerExited) -> bool:
    """Return whether the worker's script counts steps, as a script with an es.Manager does.

    The script of a replica group is taken to do so, even if it failed before it made its Manager.
    """
    # A job without replica groups runs as one group, whose name is "".
    is_replica_group = group.name != ""
    return is_replica_group or exited.steps is not None


def describe_attempt(
    group: GroupState, exited: WorkerExited, now: float, *, has_skipped: bool
) -> AttemptProgress:
    """Describe the group's latest attempt, in which `exited` was the first worker to fail.

    `has_skipped` means that the job has skipped bad data since the last failure that has counted.
    """
    is_stuck = exited.review.is_at_same_place
    has_new_count = exited.counted_steps not in (0, *group.earlier_counts)
    has_highest_count = exited.counted_steps > max(group.earlier_counts, default=0)
    return AttemptProgress(
        ran_s=now - group.started_at,
        steps=group.steps if counts_steps(group, exited) else None,
        position=(group.reached,) if group.steps else NOWHERE,
        has_own_error=exited.error is not None and exited.error.kind is not ErrorKind.TRANSIENT,
        has_new_count=(has_new_count or has_skipped) and not is_stuck,
        has_highest_count=(has_highest_count or has_skipped) and not is_stuck,
        is_stuck=is_stuck,
    )


def attempt_to_report(
    progress: AttemptProgress, exited: WorkerExited, policy: BudgetPolicy
) -> FailedAttempt | None:
    """Return the report for the no-progress check, or None if the user's options replace it."""
    # `is_automatic` is `--max-restarts auto`, and `no_progress_cycles` is the value of
    # `--ft-max-no-progress-cycles`.
    is_as_under_torchrun = progress.steps is None and not policy.is_automatic
    if is_as_under_torchrun or policy.no_progress_cycles is not None:
        return None
    error = exited.error
    attempt = FailedAttempt(
        position=progress.position,
        has_job_stepped=exited.counted_steps > 0,
        error=error.type_and_line if error is not None and progress.has_own_error else "",
        no_progress_s=policy.no_progress_s,
        has_own_budget=not policy.is_automatic,
        needs_correction=error is not None and error.needs_correction,
    )
    if progress.steps is None:
        return _without_manager(attempt, progress, exited, policy)
    is_out_of_memory = error is not None and error.kind is ErrorKind.OUT_OF_GPU_MEMORY
    return msgspec.structs.replace(
        attempt,
        step=error.note.raised_in_step if error is not None else 0,
        is_certain=exited.has_programming_error or is_out_of_memory,
        is_of_main=_is_of_main(exited),
        is_mistake=exited.has_mistake,
        has_passed_error=error is not None and error.note.has_passed_save_point,
    )


def _is_of_main(exited: WorkerExited) -> bool:
    """Return whether the failed worker was the job's main rank."""
    note = exited.note if exited.error is None else exited.error.note
    # Group 0 takes itself for the main group until it has made a step.
    has_role = bool(exited.steps) or note.ended_at is not None
    return note.is_main and has_role


def _without_manager(
    attempt: FailedAttempt, progress: AttemptProgress, exited: WorkerExited, policy: BudgetPolicy
) -> FailedAttempt:
    """Complete the report for a script without a Manager, where any failed rank stops the job."""
    kind = exited.error.kind if exited.error is not None else None
    if kind in (ErrorKind.TRANSIENT, ErrorKind.OUT_OF_GPU_MEMORY):
        # Such a script may have made steps that nobody has counted.
        attempt = msgspec.structs.replace(attempt, code_without_step=CODE_FAILED)
    return msgspec.structs.replace(
        attempt,
        is_progress=progress.has_new_count or progress.has_run_long(policy),
        # A bug that strikes at a random step must still end the job.
        has_passed_error=progress.has_highest_count,
        is_of_main=True,
        is_mistake=exited.has_programming_error,
    )
