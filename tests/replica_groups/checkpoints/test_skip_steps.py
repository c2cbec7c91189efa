"""`everstep rollback STEP --skip-steps K` skips what those steps had drawn, and only once."""

import pytest
import torch
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.checkpoints.training import Training, contents
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import wrap

DATA = range(1000)


def sampler_steps(manager, **options):
    sampler = es.DistributedSampler(manager, DATA, batch_size=2, **options)
    return sampler.steps(DataLoader(DATA, batch_sampler=sampler), endless=True)


def constant_batch(manager):
    return sampler_steps(manager, global_batch_size=12)


def accumulation(manager):
    sampler = es.DistributedSampler(manager, DATA, batch_size=2)
    batches = sampler.batches(DataLoader(DATA, batch_sampler=sampler), endless=True)
    return ((next(batches) for _ in range(3)) for _ in DATA)


def shards(manager):
    def open_shard(shard):
        return DataLoader(range(100 * shard, 100 * shard + 8 + 4 * (shard % 3)), batch_size=2)

    return es.ShardedLoader(manager, range(40), open_shard).steps()


def streams(manager):
    def open_shard(shard):
        yield from torch.arange(100 * shard, 100 * shard + 7 + shard % 3).split(1)

    return es.ShardedLoader(manager, range(40), open_shard, batches_per_step=4).steps()


def many_streams(manager):
    def open_shard(shard):
        yield from torch.arange(100 * shard, 100 * shard + 2).split(1)

    return es.ShardedLoader(manager, range(100), open_shard).steps()


def train(manager, group, source, folder, steps):
    model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
    batches_by_step = source(manager)
    es.Checkpointer(manager, folder, keep_every=3)
    drawn = {}
    for step in manager.steps(steps):
        optimizer.zero_grad()
        for x in next(batches_by_step):
            model(x[:, None] / 1e4).mean().backward()
            drawn.setdefault(step, []).extend(x.tolist())
        assert optimizer.step()
    return drawn


def samples_of_steps(*arguments, on=None):
    ranks = run_groups(2, train, *arguments, on=on, ignore=["drawn"])
    return [{sample for rank in ranks for sample in rank[step]} for step in ranks[0]]


@pytest.mark.parametrize("on", [None, pytest.param(Processes(ranks=2), marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    "source",
    [
        sampler_steps,
        pytest.param(constant_batch, marks=pytest.mark.soak(release=True)),
        pytest.param(accumulation, marks=pytest.mark.soak(release=True)),
        pytest.param(shards, marks=pytest.mark.soak(release=True)),
        pytest.param(streams, marks=pytest.mark.soak(release=True)),
    ],
)
def test_the_job_continues_with_the_data_after_those_steps_however_often_it_starts(
    tmp_path, rollback, source, on
):
    def train_to(step):
        return samples_of_steps(source, tmp_path, step, on=on)

    train_to(8)
    after_step_8 = train_to(10) + train_to(12)
    assert rollback(3, "--skip-steps", 5, "--folder", tmp_path).code == 0
    assert train_to(3) + train_to(5) + train_to(7) == after_step_8


def test_the_samples_are_named_and_a_second_rollback_replaces_the_first(tmp_path, rollback, caplog):
    before = samples_of_steps(sampler_steps, tmp_path, 6)
    rollback(3, "--skip-steps", 2, "--folder", tmp_path)
    samples_of_steps(sampler_steps, tmp_path, 4)
    assert "'sampler' skips 8 samples" in caplog.text
    _, *indices = (tmp_path / "step-3/left-out.txt").read_text().splitlines()
    assert set(map(int, indices)) == before[3] | before[4]
    rollback(3, "--folder", tmp_path)
    assert samples_of_steps(sampler_steps, tmp_path, 6) == before[3:]
    assert not (tmp_path / "step-3/left-out.txt").exists()


def test_of_many_shards_only_some_are_measured_and_all_are_named(tmp_path, rollback, caplog):
    samples_of_steps(many_streams, tmp_path, 3)
    rollback(3, "--skip-steps", 50, "--folder", tmp_path)
    assert samples_of_steps(many_streams, tmp_path, 4) == [{5201, 5301}]
    assert "'loader' skips about 100 batches of 52 shards" in caplog.text
    lines = (tmp_path / "step-3/left-out.txt").read_text().splitlines()
    assert (lines[1], lines[-1]) == ("shard 2: batches 1 to its end", "shard 53: batches 0 to 0")


def test_with_a_loader_of_the_scripts_own_the_command_says_that_it_cannot(tmp_path, rollback):
    Training(tmp_path, keep_every=2).run(4)
    before = contents(tmp_path)
    answer = rollback(2, "--skip-steps", 1, "--folder", tmp_path)
    assert answer.code == 90
    assert "cannot skip the data of the script's own loader" in answer.text
    assert contents(tmp_path) == before
