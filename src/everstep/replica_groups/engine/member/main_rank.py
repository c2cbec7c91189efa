"""Decides in which rank of the job `manager.is_main` is true.

The main rank is the one that saves and logs for the whole job. It is rank 0 of the *main group*.
The *contributors* are the groups that made the latest committed step, in the quorum's order. The
main group is the first contributor that is still a member.
"""

from collections.abc import Sequence

from everstep.core.member.attempts import Beginning
from everstep.core.types import MemberId
from everstep.replica_groups.engine.member.runtime import MemberRuntime


class MainRank:
    """Tracks the contributors, and whether this rank is the main one.

    `is_main` changes only when a step begins or ends, and when an evaluation ends. A new quorum
    alone must not change it, because at the job's end the main group saves the model and leaves. A
    slower group would then become the main group, and save the model again.
    """

    def __init__(self) -> None:
        # The contributors of the latest step that this group has seen commit.
        self.last_members: tuple[MemberId, ...] = ()
        # This group is the first of them.
        self.is_first_group = False
        # This is None before this group's first step.
        self.is_main: bool | None = None
        # True from when a step's result says that this group is evicted, until it commits a step
        # again. The others may train on in that time, so `last_members` may be out of date.
        self._is_evicted = False

    def step_begun(self, runtime: MemberRuntime, begun: Beginning) -> None:
        """Update `is_main` for the members with which the step begins."""
        this_group = begun.member
        main_group = self.first_among(runtime, begun.members)
        self.is_main = main_group == this_group and _may_be_main(runtime)

    def evaluation_ended(self, runtime: MemberRuntime, is_first_survivor: bool | None) -> None:
        """Update `is_main` after `manager.evaluate`, in case the main group has died during it.

        The update cannot wait for the next step: the script may save its final model right away.

        `is_first_survivor` says whether this is the first of the groups that have survived the
        evaluation. It is None if this group cannot know, for example because it evaluated alone.
        """
        if is_first_survivor is not None:
            self.is_main = is_first_survivor and _may_be_main(runtime)

    def first_among(self, runtime: MemberRuntime, members: Sequence[MemberId]) -> MemberId | None:
        """Return the first contributor that is among `members`, or None if none is known.

        A new joiner knows no contributors, and gets None. So does a group with `_is_evicted` set.

        The exception is a job that has made no step since it began or resumed. Such a job has no
        contributors yet, and the result is `members[0]`.
        """
        contributors = () if self._is_evicted else self.last_members
        first = next((member for member in contributors if member in members), None)
        if first is None:
            with runtime.changed:
                lineage = runtime.replica.lineage
            if lineage is not None and lineage.is_before_first_step:
                return next(iter(members), None)
        return first

    def step_committed(self, runtime: MemberRuntime, members: tuple[MemberId, ...]) -> None:
        """Record that `members` made the step."""
        self.last_members = members
        self._is_evicted = False
        self.is_first_group = bool(members) and members[0] == runtime.replica.member
        self.is_main = self.is_first_group and runtime.group_rank == 0

    def note_evicted(self) -> None:
        self.is_main = False
        self._is_evicted = True

    def participating_rank(self, runtime: MemberRuntime) -> int | None:
        """Return this group's index among the contributors that are still in the quorum.

        Return None if this group is not one of them. The exception is a job that has made no step
        since it began or resumed: there, a settled group gets its rank in the quorum.
        """
        with runtime.changed:
            replica = runtime.replica
            if replica.quorum is None or replica.lineage is None:
                return None
            if replica.lineage.is_before_first_step:
                # A group is settled once it has entered its quorum and holds the training state.
                return replica.rank if replica.is_settled else None
            contributors = [
                member for member in replica.quorum.member_ids if member in self.last_members
            ]
            return contributors.index(replica.member) if replica.member in contributors else None


def _may_be_main(runtime: MemberRuntime) -> bool:
    # Suppose that this group has failed and joined again, and that all older members then finish
    # the job. This group is now relieved (core/lighthouse/state/ending.py). It must not become the
    # main group, because saving the final model is the task of one of the older members.
    return runtime.group_rank == 0 and not runtime.replica.departure.is_relieved
