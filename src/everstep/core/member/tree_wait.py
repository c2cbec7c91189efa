"""Lets the recovery of many groups survive a failure (rule T3 of docs/internals/protocol.md).

If the joiners are too many for the members to serve, they relay the state to each other in a
*tree*. The members pause until all transfers have ended.

A failure round normally excludes the joiners, since the members may be in the middle of a step.
That step then outdates all that the joiners have fetched. With a thousand nodes and transfers of
half an hour, this could happen again and again. But members that wait for a tree have begun no
step. They say so in the round, and the lighthouse keeps the joiners in the next quorum.
"""

import dataclasses

from everstep.core.recovery import RecoveryPlan
from everstep.core.types import Quorum

# After this many rounds that have removed nobody, the members make a step without the joiners. So a
# joiner whose fetch always fails cannot stop the job.
RETRIES_MAX = 5


@dataclasses.dataclass
class TreeWait:
    """Tracks whether this member is paused while joiners relay the state to each other.

    The wait (`is_on`) lasts from the plan of a tree until the barrier after its transfers. It also
    ends if the member leaves its quorum, or if a later plan has no transfers.
    """

    is_on: bool = False
    _retries: int = 0

    @property
    def may_continue(self) -> bool:
        """Whether a failure round may keep the joiners in the next quorum."""
        return self.is_on and self._retries < RETRIES_MAX

    def note_plan(self, plan: RecoveryPlan) -> None:
        if plan.is_tree:
            self.is_on = True
        elif not plan.source_of:
            # Nobody has to fetch the state any more.
            self.end()

    def note_grant(self, old: Quorum, new: Quorum) -> None:
        """Count a failure round that has removed nobody during the wait."""
        if self.is_on and len(new.members) == len(old.members):
            self._retries += 1

    def end(self) -> None:
        self.is_on = False
        self._retries = 0
