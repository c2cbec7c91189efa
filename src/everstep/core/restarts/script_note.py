"""What a worker and its agent tell each other about the end of the script's training."""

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
    # This is as in FailedAttempt.
    is_refused_at_start: bool = False
    # The number of the script's range loop, and the epoch within that.
    place: tuple[int, int] = (0, 0)
    # A loop or the Manager has ended at this step. That no longer holds once a later step has
    # committed.
    ended_at: int | None = None
    # These five are as in EndReport.
    owes_iteration: bool | None = None
    closed_managers: int = 0
    is_main: bool = False
    needs_group_zero: bool = False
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
    # This is as in FailedAttempt.
    cannot_rejoin: bool = False
