"""A script with several samplers and loaders trains on each sample of each of them once."""

import threading

import pytest
import torch
from torch.utils.data import DataLoader

import everstep as es
from tests.support.kit.groups import Crash, run_groups
from tests.support.kit.loop import make_step, wrap


def sampler_of(manager, count, batch_size, **options):
    sampler = es.DistributedSampler(manager, range(count), batch_size=batch_size, **options)
    return sampler, DataLoader(range(count), batch_sampler=sampler)


def as_input(numbers):
    return numbers.float().view(-1, 1) / 100


class Fate:
    """Group 1 crashes once, at this step."""

    def __init__(self, step):
        self._step = step
        self._has_crashed = threading.Event()

    def strike(self, manager, group):
        if (group, manager.current_step()) == (1, self._step) and not self._has_crashed.is_set():
            self._has_crashed.set()
            raise Crash


def counts(result):
    return result.committed and not result.ran_along


@pytest.mark.parametrize("has_two_passes", [False, True], ids=["one pass", "a pass for each"])
def test_two_samplers_in_one_step_lose_no_sample_through_a_death_and_a_rejoin(has_two_passes):
    labelled, unlabelled = [], []
    fate = Fate(2)

    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        first, second = (
            sampler.batches(loader, endless=True)
            for sampler, loader in (
                sampler_of(manager, 100, 2, shuffle=False),
                sampler_of(manager, 100, 3, shuffle=False),
            )
        )
        for _ in manager.steps(8):
            optimizer.zero_grad()
            x = next(first)
            loss = model(as_input(x)).sum()
            fate.strike(manager, group)
            if has_two_passes:
                loss.backward()
                loss = 0
            u = next(second)
            (loss + model(as_input(u)).sum()).backward()
            if counts(optimizer.step()):
                labelled.extend(x.tolist())
                unlabelled.extend(u.tolist())

    run_groups(2, script, min_replicas=2)
    assert sorted(labelled) == list(range(8 * 2 * 2))
    assert sorted(unlabelled) == list(range(8 * 2 * 3))


@pytest.mark.parametrize("dies_in", [1, 4], ids=["in the first phase", "in the second"])
def test_each_phase_may_have_a_new_data_set(dies_in, caplog):
    trained = {12: [], 20: []}
    fate = Fate(dies_in)

    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        for size, samples in trained.items():
            sampler, loader = sampler_of(manager, size, 2)
            for _ in sampler.epochs(1):
                for x in sampler.batches(loader):
                    fate.strike(manager, group)
                    if counts(make_step(model, optimizer, as_input(x))):
                        samples.extend(x.tolist())
            assert sampler, "one that has no batch left is still true"
        return manager.current_step()

    assert run_groups(2, script, min_replicas=2) == [3 + 5] * 2
    assert {size: sorted(samples) for size, samples in trained.items()} == {
        size: list(range(size)) for size in trained
    }
    assert "nothing is left to train" not in caplog.text


def test_a_stream_and_a_sampler_resume_from_a_checkpoint_by_their_names(tmp_path):
    shards = [torch.arange(start, start + 8).split(2) for start in (0, 8)]

    def train(steps, is_stream_first):
        with es.Manager(ignore=["drawn"]) as manager:
            model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
            names = ["text", "pictures"] if is_stream_first else ["pictures", "text"]
            for name in names:
                if name == "text":
                    stream = iter(es.ShardedLoader(manager, shards, list, name=name))
                else:
                    sampler, loader = sampler_of(manager, 50, 3, shuffle=False, name=name)
            es.Checkpointer(manager, tmp_path)
            pictures = sampler.batches(loader, endless=True)
            drawn = []
            for _ in manager.steps(steps):
                x = torch.cat([next(stream), next(pictures)])
                assert make_step(model, optimizer, as_input(x))
                drawn.append(x.tolist())
            return drawn

    assert train(2, is_stream_first=True) == [[0, 1, 0, 1, 2], [2, 3, 3, 4, 5]]
    assert train(3, is_stream_first=False) == [[4, 5, 6, 7, 8]]


def test_a_sampler_whose_name_another_has_taken_says_so():
    with es.Manager() as manager:
        wrap(manager, torch.nn.Linear(1, 1))
        first, loader = sampler_of(manager, 8, 2, name="data")
        with pytest.raises(es.ConfigError, match="give the second object a different name"):
            sampler_of(manager, 8, 2, name="data")
        manager.start_step()
        sampler_of(manager, 8, 2, name="data")
        with pytest.raises(es.ConfigError, match="give each a unique name, or none"):
            next(first.batches(loader))


def test_a_second_sampler_for_a_validation_is_pointed_to_evaluate(caplog):
    with es.Manager() as manager:
        model, _ = wrap(manager, torch.nn.Linear(1, 1))
        sampler_of(manager, 8, 2)
        sampler, loader = sampler_of(manager, 8, 2)
        with torch.no_grad():
            by_sampler = sum(model(as_input(x)).sum() for x in sampler.batches(loader))
        assert caplog.text.count("call manager.evaluate(loader, measure)") == 1
        for _ in range(2):
            advised = manager.evaluate(DataLoader(range(8), 2), lambda x: model(as_input(x)).sum())
            assert advised.item() == pytest.approx(by_sampler.item())


class PlainLoader:
    """torch's loader cannot be read while "meta" is the default device."""

    def __init__(self, batch_sampler):
        self.batch_sampler = batch_sampler

    def __iter__(self):
        return iter(self.batch_sampler)


def test_a_sampler_shuffles_on_the_cpu_whatever_the_default_device_is():
    with es.Manager() as manager, torch.device("meta"):
        sampler = es.DistributedSampler(manager, range(6), batch_size=6)
        loader = PlainLoader(sampler)
        assert sorted(next(sampler.batches(loader))) == list(range(6))
        assert manager.evaluate([1, 2], float).item() == 3
