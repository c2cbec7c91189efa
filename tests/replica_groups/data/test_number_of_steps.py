"""The number of steps that the documentation promises does not depend on failures."""

import math
import os

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import everstep as es
from tests.support.kit.counting import Counting
from tests.support.kit.groups import Processes, run_groups

EPOCHS = 2


class LeftTheJob(Counting):
    """Its group leaves in the middle of a step, and stays down."""

    def die(self):
        raise es.GroupDrained


def run_job(samples, leaves_at, global_batch_size=12, workers=0):
    """Train three groups. Return the steps after each epoch, each step's size, and the counts."""

    def run(manager, group):
        script = LeftTheJob(manager, samples, [leaves_at[group]] if group in leaves_at else None)
        dataset = TensorDataset(torch.arange(samples))
        sampler = es.DistributedSampler(
            manager, dataset, batch_size=2, global_batch_size=global_batch_size
        )
        loader = DataLoader(dataset, batch_sampler=sampler, num_workers=workers)
        ends = []
        try:
            for _ in sampler.epochs(EPOCHS):
                for batches in sampler.steps(loader):
                    script.step(numbers for (numbers,) in batches)
                ends.append(manager.current_step())
        except es.GroupDrained:
            return None
        return ends, script.sizes, script.counts

    return run_groups(3, run)[0]


@pytest.mark.parametrize(
    ("samples", "leaves_at"),
    [
        pytest.param(48, {1: 1}, id="early"),
        pytest.param(
            48,
            {1: 2, 2: 2},
            id="two in the last step but one",
            marks=pytest.mark.soak(release=True),
        ),
        pytest.param(
            48, {2: 3}, id="in the last step of an epoch", marks=pytest.mark.soak(release=True)
        ),
        pytest.param(
            48, {1: 6, 2: 7}, id="in the last step of the job", marks=pytest.mark.soak(release=True)
        ),
        pytest.param(54, {1: 3, 2: 4}, id="epochs that end within a step"),
    ],
)
def test_with_a_global_batch_size_each_epoch_ends_at_its_step_and_no_sample_is_lost(
    samples, leaves_at
):
    ends, _, counts = run_job(samples, leaves_at)
    assert ends == [math.ceil(epochs * samples / 12) for epochs in (1, 2)]
    assert counts == [EPOCHS] * samples


def test_what_a_step_lacked_is_spread_over_the_last_steps_of_its_epoch():
    _, sizes, _ = run_job(60, {1: 1})
    assert sizes == [12, 8, 12, 14, 14] + [12] * 5


def train_one_epoch(manager, group):
    """Group 1 is killed in its second step. Return the sizes of the steps, and the counts."""
    script = Counting(manager, 96, [1] if (group, os.environ["RANK"]) == (1, "1") else None)
    script.die = lambda: os._exit(1)
    sampler = es.DistributedSampler(manager, range(96), batch_size=2, global_batch_size=16)
    loader = DataLoader(range(96), batch_sampler=sampler)
    for _ in sampler.epochs(1):
        for batches in sampler.steps(loader):
            assert script.step(batches)
    return script.sizes, script.counts


def test_the_ranks_of_a_group_make_up_for_a_death_in_equal_shares():
    one, other, *_ = run_groups(2, train_one_epoch, on=Processes(ranks=2, may_fail=True))
    assert one == other == ([16, 8, 16, 16, 20, 20], [1.0] * 96)


@pytest.mark.soak
def test_workers_that_fetch_ahead_change_nothing_of_it():
    ends, _, counts = run_job(60, {1: 1, 2: 9}, workers=2)
    assert (ends, counts) == ([5, 10], [EPOCHS] * 60)


def test_without_one_the_log_says_once_that_the_steps_grow_and_how_to_end_at_a_step(caplog):
    ends, _, _ = run_job(24, {1: 1}, global_batch_size=None)
    assert ends[-1] > 8
    assert caplog.text.count("`for step in manager.steps(N):`") == 1


def test_what_is_owed_is_a_part_of_the_state_and_of_the_length():
    with es.Manager() as manager:
        dataset = TensorDataset(torch.arange(48))
        sampler = es.DistributedSampler(manager, dataset, batch_size=2, global_batch_size=12)
        lacking = {"cursor": 24, "holes": [14, 15, 20, 21], "owed": 4}
        sampler.load_state_dict(sampler.state_dict() | lacking)
        assert len(sampler) == 14
        assert sampler.state_dict()["owed"] == 4


def test_a_dataset_that_has_another_length_than_before_is_mentioned(caplog):
    state = es.DistributedSampler(es.Manager(), range(48), batch_size=2).state_dict()
    es.DistributedSampler(es.Manager(), range(50), batch_size=2).load_state_dict(state)
    assert "the dataset has 50 samples here, and had 48" in caplog.text
