"""What `exact=True` costs, leaves alone, refuses and warns of. The groups are threads."""

import logging
import os
import random

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, TensorDataset

import everstep as es
from tests.support.kit.groups import Crash, run_groups
from tests.support.kit.loop import sgd, wrap

INPUTS = torch.arange(96 * 4.0).view(96, 4).sin()


def linear(inputs=4):
    # The groups share torch's random numbers.
    net = nn.Linear(inputs, 1)
    for parameter in net.parameters():
        nn.init.constant_(parameter, 0.1)
    return net


def steps_of(manager, dataset=None, workers=0, **options):
    dataset = dataset or TensorDataset(INPUTS)
    options = {"batch_size": 4, "global_batch_size": 16, "exact": True} | options
    sampler = es.DistributedSampler(manager, dataset, **options)
    loader = DataLoader(
        dataset, batch_sampler=sampler, num_workers=workers, generator=torch.Generator()
    )
    return sampler, sampler.steps(loader, endless=True)


def train(manager, net, count, *, folder=None, in_batch=lambda step: None, **options):
    model, optimizer = wrap(manager, net, skip_nonfinite=True)
    sampler, steps = steps_of(manager, **options)
    if folder:
        es.Checkpointer(manager, folder)
    for step in manager.steps(count):
        batches = next(steps)
        optimizer.zero_grad()
        for (x,) in batches:
            in_batch(step)
            model(x).square().mean().backward()
        optimizer.step()
    return sampler


def alone(net, count, **options):
    with es.Manager() as manager:
        return train(manager, net, count, **options)


def with_dropout():
    return nn.Sequential(nn.Dropout(0.5), linear())


def warnings_in(caplog):
    return [it.getMessage() for it in caplog.records if it.levelno >= logging.WARNING]


def test_exact_needs_a_global_batch_size():
    with es.Manager() as manager, pytest.raises(es.ConfigError, match="needs a global_batch_size"):
        steps_of(manager, global_batch_size=None)


def test_the_script_draws_the_numbers_between_steps_that_it_would_draw_without_them(caplog):
    with es.Manager() as manager:
        model, optimizer = wrap(manager, with_dropout())
        _, steps = steps_of(manager)
        torch.manual_seed(1)
        random.seed(1)
        drawn = []
        for _ in manager.steps(3):
            batches = next(steps)
            drawn.append((torch.rand(()).item(), random.random()))
            optimizer.zero_grad()
            for (x,) in batches:
                model(x * random.random()).sum().backward()
            drawn.append((torch.rand(()).item(), random.random()))
            optimizer.step()
    torch.manual_seed(1)
    random.seed(1)
    assert drawn == [(torch.rand(()).item(), random.random()) for _ in drawn]
    assert not warnings_in(caplog)


@pytest.mark.parametrize("is_seeded", [True, False])
def test_a_script_that_collects_its_batches_seeds_them_or_is_told_to(caplog, is_seeded):
    right = with_dropout()
    alone(right, 3)
    net = with_dropout()
    with es.Manager() as manager:
        model, optimizer = wrap(manager, net)
        sampler, steps = steps_of(manager)
        for _ in manager.steps(3):
            batches = list(next(steps))
            optimizer.zero_grad()
            for number, (x,) in enumerate(batches):
                model.require_backward_grad_sync = number == len(batches) - 1
                if is_seeded:
                    with sampler.seeded(number):
                        model(x).square().mean().backward()
                else:
                    model(x).square().mean().backward()
            optimizer.step()
        with pytest.raises(es.ConfigError, match="has taken 4 batches"), sampler.seeded(4):
            pass
    assert torch.equal(net[1].weight, right[1].weight) == is_seeded
    assert ("with sampler.seeded(i)" in caplog.text) != is_seeded


@pytest.mark.parametrize(
    ("layer", "named"),
    [
        (lambda: nn.BatchNorm1d(4), "model.0.running_mean, a buffer"),
        (lambda: nn.utils.parametrizations.spectral_norm(nn.Linear(4, 4)), "a buffer"),
        (lambda: nn.SyncBatchNorm(4, track_running_stats=False), "cover SyncBatchNorm"),
    ],
)
def test_a_layer_that_is_not_covered_is_named_once(caplog, layer, named):
    torch.manual_seed(0)
    alone(nn.Sequential(layer(), linear()), 3)
    assert caplog.text.count(named) == 1


def test_frozen_statistics_are_not_named(caplog):
    alone(nn.Sequential(nn.BatchNorm1d(4).eval(), linear()), 3)
    assert not warnings_in(caplog)


def test_a_skipped_batch_ends_exactness_and_the_checkpoint_knows(tmp_path, caplog):
    spoilt = INPUTS.clone()
    spoilt[7] = torch.nan
    sampler = alone(linear(), 6, dataset=TensorDataset(spoilt), folder=tmp_path)
    assert sampler.skipped
    assert not sampler.is_exact
    assert caplog.text.count("the job is no longer exact: step") == 1
    assert not alone(linear(), 7, folder=tmp_path).is_exact
    assert caplog.text.count("the job is not exact: step") == 1


def test_an_update_that_the_script_skips_ends_exactness(caplog):
    with es.Manager() as manager:
        model, optimizer = wrap(manager, linear())
        scaler = torch.amp.GradScaler("cpu", init_scale=2.0**127)
        sampler, steps = steps_of(manager)
        for _ in manager.steps(2):
            batches = next(steps)
            optimizer.zero_grad()
            for (x,) in batches:
                scaler.scale(model(x).sum()).backward()
            scaler.step(optimizer)
            scaler.update()
    assert not sampler.is_exact
    assert caplog.text.count("no longer exact: the script has skipped an update") == 1


@pytest.mark.parametrize(
    ("first", "second", "said"),
    [
        ({}, {}, None),
        ({}, {"exact": False}, "no longer exact: this script's sampler has no exact=True"),
        ({"exact": False}, {}, "not exact: its earlier steps had no exact=True"),
        ({}, {"batch_size": 8}, "not exact: its earlier steps had exact=True, batch_size=4,"),
    ],
)
def test_a_resume_with_other_settings_is_not_exact(tmp_path, caplog, first, second, said):
    alone(linear(), 2, folder=tmp_path, **first)
    assert alone(linear(), 4, folder=tmp_path, **second).is_exact == (said is None)
    assert [said in it for it in warnings_in(caplog)] == ([True] if said else [])


def test_a_resume_on_other_hardware_is_mentioned(caplog):
    with es.Manager() as manager:
        model, optimizer = wrap(manager, linear())
        sampler, steps = steps_of(manager)
        sampler.load_state_dict(sampler.state_dict() | {"hardware": "NVIDIA H100"})
        for (x,) in next(steps):
            model(x).sum().backward()
        optimizer.step()
    assert "the job started on NVIDIA H100, and this rank has a CPU" in caplog.text


def test_a_stop_between_two_optimizers_ends_exactness(tmp_path, caplog):
    def run(fails_at):
        with es.Manager() as manager:
            net = linear()
            model, first = wrap(manager, net, torch.optim.SGD([net.weight], lr=0.1))
            second = es.Optimizer(manager, torch.optim.SGD([net.bias], lr=0.1), name="second")
            sampler, steps = steps_of(manager)
            es.Checkpointer(manager, tmp_path)
            for step in manager.steps(8):
                batches = next(steps)
                model.zero_grad()
                for (x,) in batches:
                    model(x).square().mean().backward()
                first.step()
                if step == fails_at:
                    raise SystemExit(0)
                second.step()
            return sampler

    with pytest.raises(SystemExit):
        run(fails_at=2)
    assert not run(fails_at=None).is_exact
    assert "no longer exact: it has resumed between the steps of two optimizers" in caplog.text


@pytest.mark.parametrize("exact", [(True, False), (False, True)])
def test_groups_must_agree_on_the_option(exact):
    def script(manager, group):
        try:
            train(manager, linear(), 2, exact=exact[group])
        except es.ConfigError as error:
            return str(error)
        return ""

    assert "start all with the same script" in "".join(run_groups(2, script))


def once(error, at_step):
    """Return a function that raises in the first call for this step."""
    errors = [error]

    def fail(step):
        if step == at_step and errors:
            raise errors.pop()

    return fail


def test_the_last_group_tries_the_batch_with_which_the_other_has_raised():
    right = linear()
    alone(right, 8)

    def script(manager, group):
        net = linear()
        if group == 0:
            assert train(manager, net, 8).is_exact
            return net.weight
        with pytest.raises(MemoryError) as raised:
            train(manager, net, 8, in_batch=once(MemoryError(), 3))
        manager.__exit__(raised.type, raised.value, raised.tb)
        return None

    torch.testing.assert_close(run_groups(2, script)[0], right.weight)


def test_a_death_between_the_averages_of_two_modules_repeats_the_step():
    def script(manager, group, die):
        nets = nn.ModuleList([linear(), linear()])
        models = [es.DistributedDataParallel(manager, nets[it], name=str(it)) for it in (0, 1)]
        optimizer = es.Optimizer(manager, sgd(nets))
        _, steps = steps_of(manager)
        for step in manager.steps(5):
            batches = next(steps)
            optimizer.zero_grad()
            for number, (x,) in enumerate(batches):
                # The second module's gradients are averaged only in `step()`.
                with models[1].no_sync():
                    (models[0](x) + models[1](x)).square().mean().backward()
                if group == 1 and number == 1:
                    die(step)
            optimizer.step()
        return nets[1].weight

    (right,) = run_groups(1, script, None)
    torch.testing.assert_close(run_groups(2, script, once(Crash(), 2))[0], right)


class Readers(Dataset):
    def __len__(self):
        return 96

    def __getitem__(self, index):
        return INPUTS[index], os.getpid()


@pytest.mark.parametrize(("how", "repeats"), [("dies", 1), ("leaves", 0)])
def test_a_death_costs_one_step_a_drain_none_and_the_loaders_worker_lives_on(how, repeats):
    def script(manager, group):
        model, optimizer = wrap(manager, linear())
        _, steps = steps_of(manager, Readers(), workers=1 - group)
        readers = set()
        results = []
        try:
            for step in manager.steps(1_000_000):
                batches = next(steps)
                optimizer.zero_grad()
                if (group, step, how) == (1, 3, "dies"):
                    manager.shutdown()
                    return None
                if (group, step) == (1, 3):
                    manager.drain()
                for x, pids in batches:
                    readers.update(pids.tolist())
                    model(x).sum().backward()
                results.append(optimizer.step())
                if [it.participants for it in results[-8:]] == [1] * 8:
                    return len(readers), sum(not it for it in results)
        except es.GroupDrained:
            return None

    assert run_groups(2, script)[0] == (1, repeats)


@pytest.mark.parametrize("epochs", [1, 2])
@pytest.mark.parametrize("aborts_at", [None, 1, 3])
def test_a_break_out_of_an_epoch_with_an_aborted_step_ends_the_exactness(aborts_at, epochs):
    with es.Manager() as manager:
        model, optimizer = wrap(manager, linear())
        sampler, _ = steps_of(manager)
        loader = DataLoader(TensorDataset(INPUTS), batch_sampler=sampler)
        for epoch in sampler.epochs(epochs):
            for index, batches in enumerate(sampler.steps(loader)):
                optimizer.zero_grad()
                for (x,) in batches:
                    model(x).square().mean().backward()
                if (epoch, index) == (0, aborts_at):
                    manager.report_error(RuntimeError("this step aborts"))
                optimizer.step()
                if index == 3:
                    break
        assert sampler.is_exact == (manager.current_step() == 4 * epochs) == (aborts_at is None)
