"""Each sample is committed once or named as skipped, and each rule that ensures it is needed."""

import pytest

from everstep.core.batches.sample_stream import SampleStream
from everstep.core.batches.suspect_batches import SuspectBatches
from tests.simulator.batches.bad_batches import BatchWorld
from tests.simulator.batches.outages import HangingReads, RaisingReads
from tests.simulator.checkers import Violation


@pytest.mark.parametrize("seeds", [60, pytest.param(10_000, marks=pytest.mark.soak)])
def test_each_sample_is_committed_once_or_named_as_skipped(seeds):
    for seed in range(seeds):
        world = BatchWorld(seed).run()
        assert world.not_finite | world.fatal <= world.skipped, seed
        assert bool(world.excluded) == bool(world.bad_machine), seed
        assert world.deaths <= 2 or world.draws > 1, seed


@pytest.mark.parametrize("world_type", [RaisingReads, HangingReads])
@pytest.mark.parametrize("seeds", [10, pytest.param(2000, marks=pytest.mark.soak)])
def test_an_outage_that_all_reads_share_convicts_no_sample_and_no_machine(world_type, seeds):
    for seed in range(seeds):
        world = world_type(seed).run()
        assert world.fatal <= world.skipped, seed
        assert world.suspect_batches.strikes == [], seed


class BelievesOneMachine(SuspectBatches):
    def _is_second_failure(self, case, fault, members):
        return True


class BlamesWhoeverIsLeft(SuspectBatches):
    def _admitted(self, rank_reports, members):
        return rank_reports


class LetsTheLastHolderTry(SuspectBatches):
    def _cases_to_set_aside(self, groups):
        return []


class KeepsBadMachines(SuspectBatches):
    def _bad_machines(self, members, step):
        return {}


class ForgetsWhatIsSetAside(SampleStream):
    def set_aside(self, positions):
        self.aside = [position for position in self.aside if position in positions]
        super().set_aside(positions)


class OverlooksOtherDeaths(SuspectBatches):
    def _is_outage(self, faults, members):
        return False


class LetsAllButOneTry(SuspectBatches):
    def _cases_to_set_aside(self, groups):
        return [case for case in self.cases if case.is_fatal][max(0, groups - 1) :]


def reads_no_other_batch(batch, others, can_read):
    return not can_read(batch)


def reads_its_batch_once(batch, others, can_read):
    return any(map(can_read, others))


def stays_in_place(order, failed_at, members):
    return order


@pytest.mark.parametrize(
    ("rule", "sabotage"),
    [
        ("B0", {"stream_type": ForgetsWhatIsSetAside}),
        ("B1", {"suspect_batches_type": BlamesWhoeverIsLeft}),
        ("B5", {"reorder": stays_in_place}),
        ("B3", {"reorder": stays_in_place, "suspect_batches_type": BelievesOneMachine}),
        ("B4", {"suspect_batches_type": LetsTheLastHolderTry}),
        ("B6", {"suspect_batches_type": KeepsBadMachines}),
    ],
)
def test_a_job_without_one_of_the_rules_is_caught(rule, sabotage):
    def broken_rule(seed):
        try:
            BatchWorld(seed, **sabotage).run()
        except Violation as violation:
            return str(violation).split()[0]

    assert rule in map(broken_rule, range(300))


@pytest.mark.parametrize(
    ("world_type", "rule", "sabotage"),
    [
        (RaisingReads, "B3", {"is_at_fault": reads_no_other_batch}),
        (RaisingReads, "B3", {"is_at_fault": reads_its_batch_once}),
        (HangingReads, "B3", {"suspect_batches_type": OverlooksOtherDeaths}),
        pytest.param(
            HangingReads, "B2", {"suspect_batches_type": LetsAllButOneTry}, marks=pytest.mark.soak
        ),
    ],
)
def test_a_job_that_mistakes_an_outage_or_a_bad_sample_is_caught(world_type, rule, sabotage):
    with pytest.raises(Violation, match=rule):
        [world_type(seed, **sabotage).run() for seed in range(300)]
