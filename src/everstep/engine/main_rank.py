"""Decides which rank of the job is the main one.

The main rank is the one that saves and logs for the whole job. Take the groups that made the latest
step, in the quorum's order: the main rank is rank 0 of the first of these groups.
"""

from collections.abc import Sequence

from everstep.core.member.attempts import Beginning
from everstep.core.types import Lineage, MemberId, genesis
from everstep.engine.presence import Presence
from everstep.settings.config import ManagerSettings


def is_main_before_first_step(settings: ManagerSettings) -> bool:
    """Return whether this is rank 0 of group 0, or of the only group."""
    is_only_group = settings.lighthouse is None or settings.replica_groups == 1
    return settings.group.rank == 0 and (is_only_group or settings.replica_group_id == "0")


class MainRank:
    """Tracks which groups made the last step, and so whether this rank is the main one.

    `is_main` changes only where a step begins or ends, and where an evaluation ends. Suppose that
    it changed with every new quorum. At the job's end the main group saves the model and leaves. A
    slower group would then become the main one, and save the model again.
    """

    def __init__(self) -> None:
        # The groups that made the last committed step, in rank order.
        self.last_members: tuple[MemberId, ...] = ()
        # It is None before this group's first step.
        self.is_main: bool | None = None
        # This group has lost its state since its last step, so `last_members` may be out of date.
        self._is_left_out = False

    def step_begun(self, presence: Presence, begun: Beginning) -> None:
        """Update `is_main`. A new joiner does not know who made the last step, and is not main."""
        first = self.first_among(presence, begun.members)
        self.is_main = first == begun.member and _may_be_main(presence)

    def evaluation_ended(self, presence: Presence, is_first_survivor: bool | None) -> None:
        """Update `is_main` after `manager.evaluate`, in case the main group has died during it.

        That cannot wait for the next step: the script may save its final model right away.

        `is_first_survivor` says whether this is the first of the groups that have survived the
        evaluation. It is None if this group shared the evaluation with no other, and cannot know.
        """
        if is_first_survivor is not None:
            self.is_main = is_first_survivor and _may_be_main(presence)

    def first_among(self, presence: Presence, members: Sequence[MemberId]) -> MemberId | None:
        """Return the first of `members` that made the last step, or None if that is unknown.

        If the job has made no step since it began or resumed, return the first of all `members`.
        """
        contributors = () if self._is_left_out else self.last_members
        first = next((member for member in contributors if member in members), None)
        if first is None:
            with presence.changed:
                lineage = presence.replica.lineage
            if lineage is not None and _is_before_first_step(lineage):
                return next(iter(members), None)
        return first

    def step_committed(self, presence: Presence, members: tuple[MemberId, ...]) -> bool:
        """Record that `members` made the step. Return whether this group is the first of them."""
        self.last_members = members
        self._is_left_out = False
        is_first = members[:1] == (presence.replica.member,)
        self.is_main = is_first and presence.group_rank == 0
        return is_first

    def left_out(self) -> None:
        self.is_main = False
        self._is_left_out = True

    def participating_rank(self, presence: Presence) -> int | None:
        """Return this group's index among the members that made the last step, or None.

        Groups that have left the quorum since that step are not counted. Before the history's first
        step, all members count. None means that this group is not among those that count.
        """
        with presence.changed:
            replica = presence.replica
            if replica.quorum is None or replica.lineage is None:
                return None
            if _is_before_first_step(replica.lineage):
                # A group is settled once it has entered its quorum and holds the state.
                return replica.rank if replica.is_settled else None
            contributors = [
                member for member in replica.quorum.member_ids if member in self.last_members
            ]
            return contributors.index(replica.member) if replica.member in contributors else None


def _may_be_main(presence: Presence) -> bool:
    # A group that has returned after a failure is *relieved* once all members that were there
    # before it have finished the job. One of those was the main one, and has saved the final model.
    return presence.group_rank == 0 and not presence.replica.is_relieved


def _is_before_first_step(lineage: Lineage) -> bool:
    """Return whether no step has committed since the job began, at step 0 or at a checkpoint."""
    return lineage == genesis(lineage.history, lineage.step)
