"""Notices that a rank of a converted script has skipped a batch that the others have trained on.

Each step's header has every member's batch index. A member that has skipped one is *ahead*. That is
harmless if the others skip as many before the epoch ends, so at first it is only logged. Otherwise
it runs out of batches first, and the members' collectives differ (differing_scripts.py).
"""

from collections.abc import Sequence

from everstep.core.hangs.collectives import name_ranks
from everstep.core.loop.machine import LoopMachine
from everstep.core.types import MemberId
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.reductions.header import Contributions

WARNINGS_MAX = 5

REMEDY = (
    "All ranks must run the same number of steps in an epoch. Instead of `continue`, call "
    "backward() on a loss of zero, or all-reduce the decision so that all ranks skip together"
)
_SKIPPED = f"%s skipped a batch: step %d had batch %d there, and batch %d on other ranks. {REMEDY}"


class SkippedBatches:
    """Compares this rank's batch index with those of the same rank in the other groups."""

    def __init__(self, runtime: MemberRuntime, loop: LoopMachine) -> None:
        self._loop = loop
        self._runtime = runtime
        # By how many batches each member was ahead in the latest step. This is empty if none was.
        self._leads: dict[MemberId, int] = {}
        self._warnings = 0

    def step_ended(self, contributions: Contributions, step: int) -> None:
        indices = contributions.differing_batch_indices()
        earlier = self._leads
        lowest = min(indices.values(), default=0)
        self._leads = {member: index - lowest for member, index in indices.items()}
        # A joiner takes over the lead of its donor.
        known = earlier or dict.fromkeys(indices, 0)
        skippers = [
            member for member, lead in self._leads.items() if lead > known.get(member, lead)
        ]
        if skippers and self._warnings < WARNINGS_MAX:
            self._warnings += 1
            if next(iter(indices)) == self._runtime.view().member:
                index = indices[skippers[0]]
                self._runtime.log.warning(_SKIPPED, self.name(skippers), step, index, lowest)

    @property
    def has_skipped_last_batch(self) -> bool:
        """Whether this rank has just skipped the last batch of an epoch. No header shows that."""
        return self._loop.since_vote.has_skipped_last_batch

    def furthest_ahead(
        self, members: Sequence[MemberId], skipped_last_batch: Sequence[MemberId]
    ) -> list[MemberId]:
        """Return those of the members that run out of batches first, unless all do so together."""
        known = self._leads or dict.fromkeys(members, 0)
        leads = {member: known[member] for member in members if member in known}
        for member in leads.keys() & skipped_last_batch:
            leads[member] += 1
        longest = max(leads.values(), default=0)
        ahead = [member for member, lead in leads.items() if lead == longest]
        return ahead if len(ahead) < len(leads) else []

    def name(self, members: Sequence[MemberId]) -> str:
        """Name the members' ranks as the script knows them, if the groups' names tell that."""
        groups = [member.replica_id for member in members]
        if not all(map(str.isdecimal, groups)):
            return f"group {groups[0]}"
        runtime = self._runtime
        return name_ranks(int(group) * runtime.group_size + runtime.group_rank for group in groups)
