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
    # A loop or the Manager has ended at this step. That no longer holds once a later step has
    # committed.
    ended_at: int | None = None
    # The script has not run the iteration of the job's latest step to its end.
    owes_iteration: bool | None = None
    # This many of the script's Managers have ended without an error.
    closed_managers: int = 0
    # This worker is the main rank.
    is_main: bool = False
    # Where the group would get its trained state from, if the code after the loop ran again.
    final_state: StateSource = StateSource.NONE
    # The worker was told that the other groups have finished the job.
    is_too_late: bool = False
    # The worker leaves the job because it has got a signal.
    was_signalled: bool = False
    # This process has run an epoch from its start to its end, or has trained up to a checkpoint.
    has_passed_save_point: bool = False
    # These describe the moment of the script's exception: the job's step, whether the script was
    # reading or holding a batch that Everstep knows of, and whether its forward pass had begun.
    raised_in_step: int = 0
    had_batch: bool = False
    was_within_step: bool = False
