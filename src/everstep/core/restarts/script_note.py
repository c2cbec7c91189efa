"""What a worker and its agent tell each other about the end of the script's training.

The worker writes its ScriptNote to a file (monitor/steps_file.py). From it, the agent learns
whether an exit came before, in or after the training loop, which decides the kind of restart.
EndReport and FailedAttempt are what the agent then sends to the lighthouse.
"""

import enum

import msgspec

from everstep.core.rendezvous.node_messages import StateSource


class Rerun(enum.Enum):
    """Whether workers start only to run the code after the loop again, and from which state."""

    NO = ""
    # This node keeps the final state, and its group begins the history with it.
    WITH_KEPT = "kept"
    # Another group has the final state.
    WITH_FETCHED = "fetched"
    # The script resumes from its checkpoint.
    WITH_SAVED = "saved"


class ScriptNote(msgspec.Struct, frozen=True, kw_only=True):
    """Where a worker's script is. The worker rewrites it at rare events, and not in each step."""

    has_joined: bool = False
    # A converted script has raised ConfigError at the job's start, before any step committed.
    is_refused_at_start: bool = False
    # Which of the script's loops it is in, counted from 1, and the epoch of `manager.epochs()`.
    place: tuple[int, int] = (0, 0)
    # A loop or the Manager has ended at this step. That no longer holds once a later step has
    # committed.
    ended_at: int | None = None
    # The script has not run the iteration of the job's latest step to its end.
    owes_iteration: bool | None = None
    # This many of the script's Managers have ended without an error.
    closed_managers: int = 0
    # This worker is the main rank.
    is_main: bool = False
    # The script keeps torchrun's ranks, so no other group does the work of group 0.
    needs_group_zero: bool = False
    # Where the group would get its trained state from, if the code after the loop ran again.
    final_state: StateSource = StateSource.NONE
    # The worker was told that the other groups have finished the job.
    is_too_late: bool = False
    # The worker leaves the job because it has got a signal.
    was_signalled: bool = False
    # This is rank 0 of a converted script, and no drain or signal can have made it end.
    is_rank_zero_by_itself: bool = False
    # This process has run an epoch from its start to its end, or has trained up to a checkpoint.
    has_passed_save_point: bool = False
    # These describe the moment of the script's exception: the job's step, whether the script was
    # reading or holding a batch that Everstep knows of, and whether its forward pass had begun.
    raised_in_step: int = 0
    had_batch: bool = False
    was_within_step: bool = False
    # The group could not enter in mid-epoch, and its next process waits for the next epoch.
    waits_for_epoch: bool = False
    # The group's second try to enter in mid-epoch has failed too, with a permanent error.
    cannot_rejoin: bool = False
