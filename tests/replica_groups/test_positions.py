"""`manager.state_dict()` keeps the positions in the data, for checkpoints of the script's own."""

import json

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.utils.data import DataLoader

import everstep as es
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import make_step, wrap
from tests.support.kit.rejoins import said

SAMPLES = range(12)


def from_sampler(manager, seed=0):
    sampler = es.DistributedSampler(manager, SAMPLES, batch_size=1, seed=seed)
    loader = DataLoader(SAMPLES, batch_sampler=sampler)
    return (batch for _ in sampler.epochs(2) for batch in sampler.batches(loader))


def from_shards(manager):
    return es.ShardedLoader(manager, [0, 6, 12, 18], lambda first: range(first, first + 6))


def train(manager, batches, until=None):
    """Return the samples that were trained on, and the Manager's state at the end."""
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    trained = []
    for batch in batches:
        trained.append(int(batch))
        if make_step(model, optimizer, torch.randn(4)).step == until:
            break
    return trained, manager.state_dict()


def run(source, state=None, until=None):
    manager = es.Manager()
    if state is not None:
        manager.load_state_dict(state)
    with manager:
        return train(manager, source(manager), until)


def by_torch_save(state, folder):
    torch.save(state, folder / "own.pt")
    return torch.load(folder / "own.pt", weights_only=True)


def by_json(state, _):
    return json.loads(json.dumps(state))


def by_dcp(state, folder):
    dcp.save({"manager": state}, checkpoint_id=folder, no_dist=True)
    loaded = {"manager": es.Manager().state_dict()}
    dcp.load(loaded, checkpoint_id=folder, no_dist=True)
    return loaded["manager"]


@pytest.mark.parametrize("store", [by_torch_save, by_json, by_dcp])
@pytest.mark.parametrize("source", [from_sampler, from_shards])
def test_a_resumed_script_trains_on_exactly_the_remaining_samples(source, store, tmp_path, caplog):
    before, state = run(source, until=15)
    after, _ = run(source, store(state, tmp_path))
    assert before + after == run(source)[0]
    assert not said(caplog, "position")


@pytest.mark.parametrize("source", [from_sampler, from_shards])
def test_one_group_resumes_what_two_have_saved_with_a_source_made_before_the_load(source):
    (first, state), (second, _) = run_groups(2, lambda it, _: train(it, source(it), until=4))
    manager = es.Manager()
    batches = source(manager)
    manager.load_state_dict(state)
    with manager:
        after, _ = train(manager, batches)
    assert sorted(first + second + after) == sorted(run(source)[0])


def test_a_position_is_kept_until_the_script_makes_its_source():
    _, state = run(from_sampler, until=15)
    _, state = run(lambda _: [0], state)
    assert len(run(from_sampler, state)[0]) == 9


@pytest.mark.parametrize("source", [from_sampler, from_shards])
def test_a_state_without_positions_opens_with_one_warning(source, caplog):
    assert len(run(source, {"step": 15})[0]) == 24
    assert len(said(caplog, "no position in the data")) == 1


def from_one_epoch(manager):
    sampler = es.DistributedSampler(manager, SAMPLES, batch_size=1)
    return sampler.batches(DataLoader(SAMPLES, batch_sampler=sampler))


@pytest.mark.parametrize("source", [from_one_epoch, from_shards])
def test_a_new_source_that_gets_the_position_of_a_finished_one_says_so(source, caplog):
    _, state = run(source)
    assert not said(caplog, "yields no batch, because")
    assert run(source, state)[0] == []
    assert len(said(caplog, "yields no batch, because")) == 1


def test_a_sampler_with_a_new_seed_begins_anew_with_a_warning(caplog):
    _, state = run(from_sampler, until=15)
    assert len(run(lambda manager: from_sampler(manager, seed=15), state)[0]) == 24
    assert said(caplog, "use the same seed")


@pytest.mark.parametrize("positions", ["?", "AAAA", 7])
def test_damaged_positions_are_refused_at_the_load(positions):
    with pytest.raises(es.ConfigError, match="damaged"):
        es.Manager().load_state_dict({"step": 1, "positions": positions})


@pytest.mark.parametrize("leaves", [False, True])
def test_an_epoch_that_outgrows_its_length_says_so_before_the_first_extra_batch(leaves, caplog):
    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        sampler = es.DistributedSampler(manager, SAMPLES, batch_size=1)
        loader = DataLoader(SAMPLES, batch_sampler=sampler)
        length = len(loader)
        ends = []
        for index, _ in enumerate(sampler.batches(loader)):
            if leaves and (group, index) == (1, 2):
                return manager.shutdown()
            assert len(said(caplog, "more batches than the 6")) == (index >= length)
            ends.append(sampler.is_at_end)
            make_step(model, optimizer, torch.randn(4))
        return ends

    assert run_groups(2, script)[0] == [False] * (9 if leaves else 5) + [True]
