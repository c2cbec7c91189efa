"""What a ported script does otherwise than its author expects is named in the log."""

import contextlib
import logging
import time

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import everstep as es
from tests.replica_groups.engine.loop.script_parts import crash_once
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import make_step, sgd, wrap
from tests.support.kit.rejoins import said

DATA = TensorDataset(torch.ones(32, 4))


def own_loader(_):
    return iter(DataLoader(DATA))


def own_generator(_):
    yield from DATA


def our_sampler(manager):
    sampler = es.DistributedSampler(manager, DATA, batch_size=1)
    return sampler.batches(DataLoader(DATA, batch_sampler=sampler))


def our_loader(manager):
    return iter(es.ShardedLoader(manager, range(4), lambda _: DataLoader(DATA)))


@pytest.mark.parametrize(
    ("read", "words"),
    [
        (own_loader, ["es.DistributedSampler"]),
        pytest.param(
            own_generator, ["uses its own data loader"], marks=pytest.mark.soak(release=True)
        ),
        (our_sampler, []),
        pytest.param(our_loader, [], marks=pytest.mark.soak(release=True)),
    ],
)
def test_only_a_loader_that_starts_over_in_a_rejoined_group_is_named(read, words, caplog):
    def script(manager, group, crash):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        batches = read(manager)
        for step in manager.steps(6):
            crash((group, step) == (1, 3))
            make_step(model, optimizer, *next(batches))

    run_groups(2, script, crash_once(), min_replicas=2)
    for line, expected in zip(said(caplog, "starts over", logging.WARNING), words, strict=True):
        assert expected in line


def test_so_is_one_that_starts_over_after_a_resume(tmp_path, caplog):
    for count in (2, 4):
        with es.Manager() as manager:
            model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
            es.Checkpointer(manager, tmp_path)
            for _, (x,) in zip(manager.steps(count), DataLoader(DATA), strict=False):
                make_step(model, optimizer, x)
    (line,) = said(caplog, "starts over")
    assert "begins at step 2" in line


@pytest.mark.parametrize("way", ["inner module", "no_sync", "wrapper"])
def test_inner_steps_on_gradients_that_ddp_would_not_average_are_named_once(way, caplog):
    def reptile(manager, group):
        net = torch.nn.Linear(1, 1, bias=False)
        model, outer = wrap(manager, net)
        inner = sgd(net)
        forward = model if way == "wrapper" else net
        for _ in manager.steps(2):
            before = net.weight.detach().clone()
            for _ in range(2):
                inner.zero_grad()
                with model.no_sync() if way == "no_sync" else contextlib.nullcontext():
                    forward(torch.tensor([float(group)])).backward()
                inner.step()
            gradient = net.weight.grad.item()
            net.weight.grad = before - net.weight.detach()
            net.weight.data.copy_(before)
            outer.step()
        return gradient, net.weight.item()

    gradients, weights = zip(*run_groups(2, reptile), strict=True)
    assert gradients == ((0.0, 1.0) if way == "no_sync" else (0.5, 0.5))
    assert weights[0] == weights[1]
    assert len(said(caplog, "this SGD is not wrapped")) == (way == "inner module")


class Sleepy(torch.utils.data.Dataset):
    """Its first worker is the slower one."""

    def __len__(self):
        return 16

    def __getitem__(self, index):
        if torch.utils.data.get_worker_info().id == 0:
            time.sleep(0.02)
        return torch.tensor([float(index)])


def test_a_sampler_gets_its_batches_in_order_from_a_loader_that_would_not_keep_it(caplog):
    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        sampler = es.DistributedSampler(manager, Sleepy(), batch_size=1, shuffle=False)
        loader = DataLoader(Sleepy(), batch_sampler=sampler, num_workers=2, in_order=False)
        seen = [int(x) for x in sampler.batches(loader) if make_step(model, optimizer, x / 16)]
    assert seen == list(range(16))
    assert not loader.in_order
    assert said(caplog, "in_order=False")
