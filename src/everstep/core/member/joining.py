"""The fields of a group's state machine (replica.py) for live recovery, as donor and as joiner.

A joiner that fails to catch up *drops out*: it leaves the quorum, and usually tries again later.
"""

import dataclasses

from everstep.core.member.learners import DropOutCounts, DropOutReason
from everstep.core.member.tree_wait import TreeWait
from everstep.core.messages import Donor


@dataclasses.dataclass
class Joining:
    """What a group tracks in order to fetch the live state, and to serve it to other groups."""

    # The addresses at which this group's ranks serve their state while they train.
    serves_at: tuple[str, ...]
    # Whether this process supports catching up, both as a joiner and as a full member.
    allows_catch_up: bool = False
    # `allows_catch_up` was set after the first Hello. So the heartbeats carry `serves_at`.
    has_allowed_late: bool = False
    # Whether this group serves its weights for a forward pass of a group that has not joined.
    serves_passes: bool = False
    # At the latest vote, a group that has not joined yet wanted to read this group's state.
    is_state_requested: bool = False
    # Tracks the members' pause while many joiners relay the state to each other, in a tree.
    tree_wait: TreeWait = dataclasses.field(default_factory=TreeWait)

    # This member has dropped its training state, but the tensors still hold the old values.
    has_older_state: bool = False
    # This joiner has dropped out, or has left the quorum while it was catching up. Unless a new
    # history begins, it may join again only when its script begins another iteration.
    defers_join: bool = False
    drop_outs: DropOutCounts = dataclasses.field(default_factory=DropOutCounts)
    # This joiner has failed to copy the state in pieces. So the others must pause while the joiner
    # fetches the whole state.
    needs_all_at_once: bool = False
    # A joiner asks the lighthouse for a donor. These are the most recent answer, and how many have
    # come. The training thread waits for the count to grow, since two answers may be equal.
    donor: Donor = dataclasses.field(default_factory=Donor)
    donors_named: int = 0

    def note_donor(self, donor: Donor) -> None:
        self.donor = donor
        self.donors_named += 1

    def drop_out(self, reason: DropOutReason, detail: str) -> None:
        """Count a failed try to join, and defer the next one."""
        self.drop_outs.note(reason, detail)
        self.needs_all_at_once = self.drop_outs.needs_all_at_once
        self.defers_join = True

    def succeed(self) -> None:
        """Forget the earlier failures to join, now that this group is a full member."""
        self.drop_outs.clear()
        self.needs_all_at_once = False
