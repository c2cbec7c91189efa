"""A long job in which batches give NaN by chance, under the real rules of core/batches/.

Every batch is healthy, so a batch is a single sample here. A step without a failure or an open case
has no inquiry, as in a real job. That lets a month of a thousand groups pass in seconds.
"""

import math
import random

from everstep.core.batches.evidence import Objection, RankReport, batch_of, checksum_of, samples_of
from everstep.core.batches.suspect_batches import SuspectBatches
from everstep.core.types import MemberId
from tests.simulator.checkers import Violation

# The steps of a month, at a minute each.
MONTH = 43_200


class ChanceWorld:
    def __init__(self, seed, groups, chance, suspect_batches_type=SuspectBatches):
        self.rng = random.Random(seed)
        self.suspect_batches = suspect_batches_type()
        self.members = []
        # How likely a batch gives NaN on any group, and on those with a bad machine, by place.
        self.chance = chance
        self.bad_machines = {}
        self.step = 0
        self.excluded = []
        self._numbers = iter(range(1 << 60))
        self.resize(groups)

    def resize(self, groups):
        self.members = self.members[:groups]
        self.members += [self._new_member(place) for place in range(len(self.members), groups)]

    def restart(self, place):
        self.members[place] = self._new_member(place)

    def run(self, steps):
        """Make so many steps, or fewer if the last bad machine is excluded before."""
        end = self.step + steps
        has_bad_machines = bool(self.bad_machines)
        while self.step < end and bool(self.bad_machines) == has_bad_machines:
            self.attempt(self._failing_places())
        return self

    def attempt(self, failing):
        if not failing:
            self.step += 1
            self.suspect_batches.step_committed()
        if failing or self.suspect_batches.cases:
            self._inquire(failing)

    def _new_member(self, place):
        return MemberId(f"g{place}", next(self._numbers))

    def _failing_places(self):
        failing = {it for it, chance in self.bad_machines.items() if self.rng.random() < chance}
        place = -1
        while self.chance:
            # The distance to the next failure has a geometric distribution.
            place += 1 + int(math.log(1 - self.rng.random()) / math.log(1 - self.chance))
            if place >= len(self.members):
                break
            failing.add(place)
        return failing

    def _inquire(self, failing):
        held = {place: {("sampler", next(self._numbers))} for place in failing}
        # Each suspect batch has gone to a group that has not failed with it, if there is one.
        shaky = {case.member for case in self.suspect_batches.cases}
        places = self.rng.sample(range(len(self.members)), min(len(self.members), 4 * len(shaky)))
        places.sort(key=lambda place: self.members[place] in shaky)
        for place, case in zip(places, self.suspect_batches.cases, strict=False):
            held[place] = samples_of(case.batch)
        begun_among = checksum_of(self.members)
        rank_reports = [
            RankReport(
                member=self.members[place],
                max_skips=1 << 30,
                begun_among=begun_among,
                objection=Objection.BAD_AVERAGE if failing else Objection.NONE,
                held=(batch_of(samples),),
                bad_pass=int(place in failing),
            )
            for place, samples in held.items()
        ]
        resolution = self.suspect_batches.resolve_reports(rank_reports, self.members, self.step)
        if resolution.stop:
            raise Violation(f"B6 the job ends: {resolution.stop}")
        for member, why in resolution.excluded.items():
            place = self.members.index(member)
            if self.bad_machines.pop(place, None) is None:
                raise Violation(f"B5 {member} is excluded at step {self.step}, by chance: {why}")
            self.excluded.append(place)
            self.restart(place)
