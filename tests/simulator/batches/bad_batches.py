"""A job with bad samples and bad machines, under the real rules of core/batches/.

The protocol's own worlds show that all members get the same results of a reduction. So this one
has a single list of suspect batches, and goes from attempt to attempt. Groups are killed at random, and one that
has ended returns after a while.
"""

import random

from everstep.core.batches.dealing import reordered
from everstep.core.batches.evidence import (
    Death,
    Objection,
    RankReport,
    batch_of,
    checksum_of,
    of_group,
    samples_of,
)
from everstep.core.batches.sample_stream import SampleStream, slots_of
from everstep.core.batches.suspect_batches import SuspectBatches
from everstep.core.types import MemberId
from tests.simulator.checkers import Violation

SAMPLES = 1200
BATCH = 4
ATTEMPTS_MAX = 3000


def named(positions):
    return [("sampler", position) for position in positions]


def positions_in(samples):
    return {position for _, position in samples}


class BatchWorld:
    def __init__(
        self, seed, suspect_batches_type=SuspectBatches, stream_type=SampleStream, reorder=reordered
    ):
        rng = self.rng = random.Random(seed)
        self.suspect_batches = suspect_batches_type()
        self.stream = stream_type()
        self.reorder = reorder
        self.members = [MemberId(f"g{number}", 1) for number in range(rng.randint(2, 6))]
        self.draws = rng.choice([1, 1, 3])
        self.bad_machine = rng.choice([None, None, rng.choice(self.members).replica_id])
        # A machine's fault can be told from the data's only while a good machine is there.
        is_sound = self.bad_machine is None
        self.not_finite = set(rng.sample(range(SAMPLES), rng.randint(0, 5)))
        self.fatal = {rng.randrange(SAMPLES)} if is_sound else set()
        self.kill_chance = rng.choice([0.0, 0.1]) if is_sound else 0.0
        # A group that has ended is down for at least and at most so many attempts.
        self.absence = (2, 60)
        self.order = []
        self.rejoins = {}
        self.attempts = 0
        self.step = 0
        self.committed = set()
        self.skipped = set()
        self.deaths = 0
        self.excluded = 0

    def run(self):
        while min([self.stream.first_uncommitted, *self.stream.aside]) < SAMPLES:
            self.attempts += 1
            if self.attempts > ATTEMPTS_MAX:
                raise Violation("B2 the job gets no further")
            self.members += self.rejoins.pop(self.attempts, [])
            self._inquire(self._attempt())
        if lost := set(range(SAMPLES)) - self.committed - self.skipped:
            raise Violation(f"B0 the samples {sorted(lost)} are neither committed nor skipped")
        return self

    def _end(self, member):
        self.members.remove(member)
        if not self.members:
            raise Violation("B4 the last holder of the state has died")
        back = MemberId(member.replica_id, member.incarnation + 1)
        self.rejoins.setdefault(self.attempts + self.rng.randint(*self.absence), []).append(back)

    def _kill_at_random(self):
        if len(self.members) > 2 and self.rng.random() < self.kill_chance:
            self._end(self.rng.choice(self.members))

    def _dies_with(self, member, held):
        """Return the positions that the member's death names, or None if it lives."""
        return held if held & self.fatal else None

    def _attempt(self):
        """Make one attempt, and return each survivor's account of it."""
        order = slots_of(self.order, list(map(str, self.members)))
        blocks = {
            it: range(order.index(str(it)), len(order) * self.draws, len(order))
            for it in self.members
        }
        drawn = {it: [self.stream.block(number, BATCH) for number in blocks[it]] for it in blocks}
        held = {it: {position for batch in drawn[it] for position in batch} for it in blocks}
        begun_among = checksum_of(self.members)
        deaths = []
        for member in list(self.members):
            if (blamed := self._dies_with(member, held[member])) is not None:
                self.deaths += 1
                deaths.append(Death(member, "it raised", batch_of(named(blamed))))
                self._end(member)
        self._kill_at_random()
        failing = [
            it
            for it in self.members
            if held[it] & self.not_finite or it.replica_id == self.bad_machine
        ]
        if not failing:
            self._commit([number for it in self.members for number in blocks[it]])
        self._kill_at_random()
        suspects = self.suspect_batches.suspects
        settled = batch_of(it for it in suspects if not self.stream.is_pending(it[1]))
        return [
            RankReport(
                member=member,
                max_skips=100,
                begun_among=begun_among,
                objection=Objection.BAD_AVERAGE if failing else Objection.NONE,
                held=tuple(batch_of(named(batch)) for batch in drawn[member]),
                bad_pass=int(member in failing),
                deaths=tuple(deaths),
                settled=settled,
            )
            for member in self.members
        ]

    def _commit(self, numbers):
        positions = {it for number in numbers for it in self.stream.block(number, BATCH)}
        if twice := positions & (self.committed | self.skipped):
            raise Violation(f"B0 the samples {sorted(twice)} are used again")
        self.committed |= positions
        self.stream.commit(numbers, BATCH)
        self.order = list(map(str, self.members))
        self.step += 1
        self.suspect_batches.step_committed()

    def _inquire(self, accounts):
        suspects = self.suspect_batches.suspects
        received = [it for account in accounts for it in of_group([account], suspects)]
        resolution = self.suspect_batches.resolve_reports(received, self.members, self.step)
        for fault in resolution.faults:
            is_bad = positions_in(fault.samples) & self.not_finite
            if not is_bad and not fault.is_fatal and fault.member.replica_id != self.bad_machine:
                raise Violation(f"B1 {fault.member} is blamed for the NaN of another group")
        if resolution.stop:
            raise Violation(f"B6 the job ends: {resolution.stop}")
        for skip in resolution.skips:
            self._skip(positions_in(skip.samples))
        for member in resolution.excluded:
            if member.replica_id != self.bad_machine:
                raise Violation(f"B5 {member} is excluded, and its machine is good")
            self.excluded += 1
            self._end(member)
        self.stream.set_aside(positions_in(resolution.set_aside))
        order = slots_of(self.order, list(map(str, self.members)))
        failed_at = {}
        for case in resolution.trials:
            before = self.stream.place_of(min(positions_in(samples_of(case.batch))))
            if before is not None:
                failed_at.setdefault(before // BATCH % len(order), set()).add(
                    case.member.replica_id
                )
        self.order = self.reorder(order, failed_at, self.members)

    def _skip(self, positions):
        # With several draws a step, two groups may fail of two causes, and share a good batch.
        if self.draws == 1 and not positions & (self.not_finite | self.fatal):
            raise Violation(f"B3 the good samples {sorted(positions)} are skipped")
        self.skipped |= positions
        self.stream.skip(positions)
