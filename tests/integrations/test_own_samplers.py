"""A trainer's loader keeps the batches of the script's own sampler, and the groups divide them."""

import itertools
import random

import pytest
import torch
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    Sampler,
    WeightedRandomSampler,
)

import everstep as es
from everstep.errors import ConfigError
from everstep.integrations.replica_groups.trainer import ReplicaGroupLoader
from tests.support.kit.groups import Crash, run_groups
from tests.support.kit.loop import make_step, wrap

DATA = list(range(24))


class WithEpoch(BatchSampler):
    """Changes nothing about the batches, like the default sampler of sentence-transformers."""

    def set_epoch(self, epoch):
        pass


class SameRemainder(BatchSampler):
    """Each batch has the samples that leave the same remainder. They are shuffled by Python."""

    def __iter__(self):
        batches = [random.sample(DATA[rest::6], 4) for rest in range(6)]
        return iter(random.sample(batches, 6))


class Counting(Sampler):
    """Its order depends on how often this process has used it."""

    def __init__(self):
        self.uses = 0

    def __len__(self):
        return len(DATA)

    def __iter__(self):
        self.uses += 1
        return iter(DATA[self.uses :] + DATA[: self.uses])


class Repeating(Counting):
    def __iter__(self):
        return iter(DATA[:4] * 6)


def batches_of(manager, epochs, dies_at=None, position=None, **arguments):
    """Yield the batches of this group's committed steps."""
    model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
    loader = ReplicaGroupLoader(manager, DataLoader(DATA, **arguments), seed=0)
    if position:
        loader.restore_position(position)
    manager.start_step()
    while loader.epoch < epochs:
        for batch in loader:
            if manager.current_step() == dies_at:
                raise Crash
            if make_step(model, optimizer, batch[:, None] / 24):
                yield batch.tolist()


def alone(epochs, **arguments):
    with es.Manager() as manager:
        return list(batches_of(manager, epochs, **arguments))


def test_two_groups_train_through_a_death_on_the_batches_that_one_would_get():
    trained = []
    lives = [0, 0]

    def script(manager, group):
        lives[group] += 1
        dies_at = 4 if (group, lives[group]) == (0, 1) else None
        # Threads share Python's random numbers, so this sampler has a generator.
        order = WeightedRandomSampler([1, 0] * 12, 16, generator=torch.Generator())
        trained.extend(batches_of(manager, 3, dies_at, batch_size=4, sampler=order))

    order = WeightedRandomSampler([1, 0] * 12, 16, generator=torch.Generator())
    undisturbed = alone(3, batch_size=4, sampler=order)
    run_groups(2, script, min_replicas=2)
    assert lives == [2, 1]
    assert len(undisturbed) == 12
    assert {sample % 2 for batch in undisturbed for sample in batch} == {0}
    assert sorted(trained) == sorted(undisturbed)


@pytest.mark.parametrize("num_workers", [0, pytest.param(1, marks=pytest.mark.soak)])
def test_batches_stay_whole_and_each_epoch_is_shuffled_anew(num_workers):
    numbers = random.getstate()
    sampler = SameRemainder(DATA, 4, drop_last=False)
    batches = alone(2, batch_sampler=sampler, num_workers=num_workers)
    assert all(len({sample % 6 for sample in batch}) == 1 for batch in batches)
    assert sorted(itertools.chain(*batches)) == sorted(DATA * 2)
    assert batches[:6] != batches[6:]
    assert random.getstate() == numbers
    assert alone(2, batch_sampler=sampler, position={"epoch": 1.5}) == batches[9:]


def test_a_subclass_that_draws_as_torch_does_is_divided_like_torchs():
    subclass = WithEpoch(RandomSampler(DATA), 4, drop_last=False)
    assert alone(1, batch_sampler=subclass) == alone(1, batch_size=4, shuffle=True)


def test_a_position_that_counts_samples_is_converted_to_batches():
    sampler = SameRemainder(DATA, 4, drop_last=False)
    manager = es.Manager()
    earlier = ReplicaGroupLoader(manager, DataLoader(DATA, batch_size=4), seed=0)
    earlier.restore_position({"epoch": 0.5})
    resumed = alone(1, batch_sampler=sampler, position=earlier.position())
    assert resumed == alone(1, batch_sampler=sampler)[3:]


@pytest.mark.parametrize(
    ("sampler", "said"),
    [
        (Counting(), "a Counting produced different batches for the same epoch.*set_epoch"),
        (Repeating(), "a Repeating repeats each batch"),
        (DistributedSampler(DATA, 2, 0), "a DistributedSampler already shards the data"),
    ],
)
def test_a_sampler_whose_batches_cannot_be_divided_is_refused(sampler, said):
    with pytest.raises(ConfigError, match=said):
        alone(1, batch_size=4, sampler=sampler)


def test_groups_whose_samplers_differ_are_told():
    def script(manager, group):
        return list(batches_of(manager, 1, batch_size=4, sampler=DATA[group:] + DATA[:group]))

    with pytest.raises(ConfigError, match="yields different batches than the other groups'"):
        run_groups(2, script)
