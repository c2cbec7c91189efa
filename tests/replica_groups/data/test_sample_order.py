"""The order of a dataset's samples: torch's for a small one, and a computed one for a large one."""

import itertools

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.utils.data import DataLoader

import everstep as es
from everstep.replica_groups.data.sample_order import (
    TABLE_LENGTH_MAX,
    ComputedPermutation,
    SampleOrder,
)
from tests.support.kit.loop import wrap

LARGE = TABLE_LENGTH_MAX + 1


def train(length, steps, load=lambda _sampler: None):
    """Return the indices that a job trains on, and its sampler's state after that."""
    seen = []
    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        sampler = es.DistributedSampler(manager, range(length), batch_size=4)
        load(sampler)
        loader = DataLoader(range(length), batch_sampler=sampler)
        for indices in itertools.islice(sampler.batches(loader), steps):
            optimizer.zero_grad()
            model(torch.ones(1)).sum().backward()
            assert optimizer.step()
            seen += indices.tolist()
        return seen, sampler.state_dict()


def resume(length, state):
    return train(length, 1, lambda sampler: sampler.load_state_dict(state))


def test_a_small_dataset_has_torchs_order_and_a_state_that_release_0_3_0_reads():
    seen, state = train(100, 25)
    assert seen == list(torch.utils.data.DistributedSampler(range(100), 1, 0))
    assert state["everstep_format"] == 3


def test_a_dataset_whose_table_would_take_terabytes_trains_and_resumes():
    first, state = train(10**12, 1)
    second, _ = resume(10**12, state)
    assert first + second == train(10**12, 2)[0]
    assert state["everstep_format"] == 4


def test_the_computed_order_is_the_one_that_checkpoints_rely_on():
    order = SampleOrder(10**9, seed=0, shuffle=True)
    positions = [0, 1, 10**9 - 1, 10**9]
    assert list(map(order.index, positions)) == [495061190, 866185511, 245457860, 560142999]


@pytest.mark.filterwarnings("ignore:torch.distributed is")
def test_a_job_that_a_release_has_begun_keeps_its_order_through_later_checkpoints(tmp_path):
    stored = {"seed": 0, "cursor": 8, "length": LARGE, "everstep_format": 3}
    dcp.save({"sampler": stored}, checkpoint_id=tmp_path)
    first, state = train(LARGE, 1, lambda it: dcp.load({"sampler": it}, checkpoint_id=tmp_path))
    second, _ = resume(LARGE, state)
    table = torch.randperm(LARGE, generator=torch.Generator().manual_seed(0))
    assert first + second == table[8:16].tolist()


def test_a_dataset_that_has_grown_large_since_the_checkpoint_needs_no_table():
    _, state = train(100, 1)
    assert resume(10**12, state)[0] == train(10**12, 2)[0][4:]


@pytest.mark.parametrize("length", [1, 2, 3, 99, 100, 101, 4097])
def test_a_computed_order_has_each_index_once(length):
    permutation = ComputedPermutation(length, key="a")
    assert sorted(permutation[offset] for offset in range(length)) == list(range(length))


@pytest.mark.parametrize(
    ("seed", "shift"), [(0, 1), (0, 10**9), (1, 0)], ids=["next sample", "next epoch", "next seed"]
)
def test_a_computed_index_says_nothing_about_another(seed, shift):
    one, other = (SampleOrder(10**9, seed=it, shuffle=True) for it in (0, seed))
    pairs = torch.tensor([[one.index(at), other.index(at + shift)] for at in range(0, 10_000, 2)])
    for digits in (pairs // 10**8, pairs % 10):
        counts = torch.bincount(10 * digits[:, 0] + digits[:, 1], minlength=100)
        # By chance, chi-squared exceeds this once in 1,000 tries.
        assert ((counts - 50) ** 2 / 50).sum() < 148
