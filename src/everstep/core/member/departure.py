"""Whether and how a member's part in the job ends.

A group's state machine (replica.py) records here why the group leaves: a drain, a preemption, the
end of the job, or a refusal by the lighthouse. The engine then ends the script's loop, or raises.
"""

import dataclasses
import math

from everstep.core.hangs.grace_period import GracePeriod
from everstep.core.messages import Refused
from everstep.core.types import MemberId


@dataclasses.dataclass
class Departure:
    """Whether a member is asked to leave the job or has left it, and why."""

    wants_to_leave: bool = False
    # A member that is asked to leave does so at this time, even if no step boundary has come.
    deadline: float | None = None
    has_left: bool = False
    # This member has left, and other groups either train on or have already finished the job.
    others_stay: bool = False
    # This process has connected after the other groups had finished the job.
    is_too_late: bool = False
    # A group that has rejoined after a failure may still be in its loop when the others finish the
    # job. The lighthouse then relieves the group, which leaves instead of voting (T13).
    is_relieved: bool = False
    # The script may count its steps by itself, and so run past the job's end
    # (replica_groups/engine/loop/own_count.py).
    counts_by_itself: bool = False
    # In a group of several ranks: the script has ended on one of them.
    has_some_script_ended: bool = False
    # The latest member whose script has got SIGTERM, and handles that itself.
    preempted: MemberId | None = None
    is_preemption_known_to_all: bool = False
    # This is set from an eviction as stuck until the script wakes up.
    stuck_grace: GracePeriod | None = None
    # The refusal that has ended this member's part in the job. The training thread raises it.
    refusal: Refused | None = None

    def ask(self, grace_s: float, now: float) -> None:
        """Note a request to leave. A grace of 0 sets no deadline, and the earliest one counts."""
        self.wants_to_leave = True
        if grace_s > 0:
            self.deadline = min(now + grace_s, self.deadline or math.inf)
