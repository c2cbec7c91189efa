"""Jobs whose storage fails for a while, and which have some unreadable samples too."""

from everstep.core.batches.control_reads import CONTROLS_MAX, is_batch_at_fault
from everstep.core.types import MemberId
from tests.simulator.batches.bad_batches import BATCH, SAMPLES, BatchWorld


class _NobodyLeft(Exception):
    pass


class _OutageWorld(BatchWorld):
    def __init__(self, seed, groups_min, **rules):
        super().__init__(seed, **rules)
        groups = self.rng.randint(groups_min, 12)
        self.members = [MemberId(f"g{number}", 1) for number in range(groups)]
        self.draws = 1
        self.bad_machine = None
        self.not_finite = set()
        self.kill_chance = 0.0
        # The attempt in which the outage reaches the first group.
        self.begins_at = self.rng.randint(1, 8)

    def _end(self, member):
        if self.members == [member]:
            raise _NobodyLeft
        super()._end(member)

    def _attempt(self):
        try:
            return super()._attempt()
        except _NobodyLeft:
            # The last group has saved its state, and the job resumes from that.
            self.suspect_batches = self.suspect_batches.for_new_history()
            self.members = [MemberId(it.replica_id, it.incarnation + 1) for it in self.members]
            return []


class RaisingReads(_OutageWorld):
    """Reads raise. For each group the outage has its own beginning, and may last a single read."""

    def __init__(self, seed, is_at_fault=is_batch_at_fault, **rules):
        super().__init__(seed, groups_min=3, **rules)
        rng = self.rng
        self.is_at_fault = is_at_fault
        self.fatal = {rng.randrange(SAMPLES)}
        self.outages = {
            member.replica_id: (self.begins_at + rng.randint(0, 4), rng.choice([0, 1, 3, 100]))
            for member in self.members
        }

    def _dies_with(self, member, held):
        begins_at, length = self.outages[member.replica_id]
        is_down = begins_at <= self.attempts < begins_at + length
        if not is_down and self.attempts != begins_at and not held & self.fatal:
            return None
        others = [set(self.rng.sample(range(SAMPLES), BATCH)) for _ in range(CONTROLS_MAX)]

        def can_read(batch):
            return not is_down and not batch & self.fatal

        return held if self.is_at_fault(held, others, can_read) else set()


class HangingReads(_OutageWorld):
    """Reads hang, first on one group, and in the next attempt on all but one that has a cache.

    A group that hangs can read nothing else, so its batch is always suspect.
    """

    def __init__(self, seed, **rules):
        super().__init__(seed, groups_min=4, **rules)
        # A damaged file holds a batch for most groups, and those that it ends rejoin together.
        self.fatal = set(range(SAMPLES - (len(self.members) - 1) * BATCH, SAMPLES))
        self.absence = (5, 5)
        self.first, self.spared = self.rng.sample(self.members, 2)

    def _dies_with(self, member, held):
        hangs_first = self.attempts == self.begins_at and member == self.first
        hangs_next = self.attempts == self.begins_at + 1 and member != self.spared
        return held if hangs_first or hangs_next else super()._dies_with(member, held)
