"""Scripts about which Everstep guesses wrongly. Each is told the explicit way, and that works.

docs/internals/testing.md lists all guesses, also those whose tests stand with their subjects.
"""

import random

import pytest
import torch
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import distribute_module
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.engine.loop.script_parts import ByEpoch, batch, crash_once, weights_of
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap
from tests.support.kit.rejoins import said, with_a_rejoin
from tests.support.log_capture import listen_to_log


def assert_differs_until_it_follows(advice, script, **options):
    """`script` takes the Manager, the group, a function to crash once, and `is_explicit`."""
    options |= {"min_replicas": 2, "join": "wait"}
    with pytest.raises(es.ReplicasDiffer, match=advice):
        run_groups(2, script, crash_once(), False, **options)
    assert_same_weights(run_groups(2, script, crash_once(), True, **options))


# ---- where an iteration begins


@pytest.mark.parametrize("call", ["current_step", "zero_grad"])
def test_a_call_that_is_taken_for_the_top_of_the_loop_is_pointed_to_start_step(call):
    def script(run, is_explicit):
        net = torch.nn.Linear(4, 1)
        net.weight.data.zero_()
        model, optimizer = wrap(run.manager, net)
        while True:
            if is_explicit:
                run.manager.start_step()
            clean = net.weight.detach().clone()
            net.weight.data.add_(0.5)
            if call == "current_step":
                run.manager.current_step()
                net.zero_grad()
            else:
                optimizer.zero_grad()
            model(run.batch(4, 4)).square().mean().backward()
            net.weight.data.copy_(clean)
            if run.note(optimizer.step()).step >= run.end:
                return weights_of(net)

    with pytest.raises(es.ReplicasDiffer, match=r"iteration with manager\.start_step\(\)"):
        with_a_rejoin(script, False, join="wait")
    assert_same_weights([life.seen for life in with_a_rejoin(script, True, join="wait")])


def test_optimizers_without_a_regular_order_are_told_to_take_turns_by_the_jobs_step(caplog):
    def script(run):
        net = torch.nn.Linear(4, 1)
        model, first = wrap(run.manager, net)
        second = es.Optimizer(run.manager, sgd(net, lr=0.01), name="second")
        while (step := run.manager.current_step()) < run.end:
            is_first = step == 0 or (step > 9 and random.Random(step).random() < 0.5)
            run.note(make_step(model, first if is_first else second, run.batch(4, 4)))
        return weights_of(net)

    assert_same_weights([life.seen for life in with_a_rejoin(script, join="wait")])
    assert said(caplog, "use manager.current_step() to choose which one steps")


# ---- optimizers and their parameters


@pytest.mark.parametrize("is_explicit", [False, True])
def test_a_scheduler_that_the_search_misses_is_told_to_be_registered(is_explicit, caplog):
    def script(manager, group, crash):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        scheduler = ByEpoch(optimizer)
        if is_explicit:
            manager.register("scheduler", scheduler)
        for step in manager.steps(6):
            crash((group, step) == (1, 2))
            if make_step(model, optimizer, batch(step, group)):
                scheduler.step(step)

    run_groups(2, script, crash_once(), min_replicas=2, find_state=False)
    assert bool(said(caplog, "manager.register() for a scheduler")) != is_explicit


def test_a_gradient_that_the_script_sets_from_its_own_batch_is_pointed_to_allreduce():
    def script(manager, group, _, is_explicit):
        net = torch.nn.Linear(4, 1)
        scale = torch.ones(1, requires_grad=True)
        model, optimizer = wrap(manager, net, torch.optim.SGD([*net.parameters(), scale], lr=0.1))
        for step in manager.steps(4):
            model(batch(step, group)).sum().backward()
            scale.grad = batch(step, group).mean().view(1)
            if is_explicit:
                manager.allreduce(scale.grad).wait()
            optimizer.step()
        return scale.detach()

    assert_differs_until_it_follows(r"manager\.allreduce\(\) on gradients", script)


def test_master_weights_that_begin_with_a_gradient_are_told_to_begin_without():
    def step(first_gradient):
        with es.Manager() as manager:
            net = torch.nn.Linear(4, 1, bias=False)
            master = net.weight.detach().clone()
            master.grad = first_gradient
            model, optimizer = wrap(manager, net, torch.optim.SGD([master]))
            model(batch(0, 0)).sum().backward()
            master.grad = net.weight.grad
            return optimizer.step()

    with pytest.raises(es.ConfigError, match=r"leave its \.grad None"):
        step(torch.zeros(1, 4))
    assert step(None)


def test_a_second_optimizer_that_is_taken_for_an_inner_one_is_told_to_be_wrapped():
    def script(manager, group, crash, is_explicit):
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net)
        second = sgd(net, momentum=0.9)
        if is_explicit:
            second = es.Optimizer(manager, second, name="second")
        for step in manager.steps(12):
            crash((group, step) == (1, 6))
            make_step(model, second, batch(step, group))
            optimizer.step()
        return weights_of(net)

    assert_differs_until_it_follows("wrap every module and optimizer", script, find_state=False)


def test_a_step_with_rate_zero_that_was_meant_to_count_is_pointed_to_should_commit():
    with es.Manager() as manager:
        net = torch.nn.Linear(4, 1, bias=False)
        model, optimizer = wrap(manager, net, sgd(net, lr=0.0))
        with model.no_sync():
            result = make_step(model, optimizer, torch.zeros(4))
        assert not result
        assert "manager.should_commit()" in result.why
        assert manager.should_commit()
        assert manager.current_step() == 1


def test_a_module_that_may_differ_is_told_to_hide_its_state_dict_in_a_lambda():
    def script(manager, group, _, is_explicit):
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net)
        own = torch.nn.Linear(4, 1)
        save = (lambda: own.state_dict()) if is_explicit else own.state_dict
        manager.register_state_dict_fn("own", own.load_state_dict, save)
        for step in manager.steps(4):
            make_step(model, optimizer, batch(step, group))
            own.weight.data.add_(group)
        return weights_of(net)

    assert_differs_until_it_follows(r"lambda: module\.state_dict\(\)", script)


# ---- batches


def draws_for_replicated_dtensors(manager, group):
    """Return this rank's first batch and the log, without `shard` and with it."""
    log = listen_to_log()
    mesh = init_device_mesh("cpu", (2,))
    wrap(manager, distribute_module(torch.nn.Linear(4, 1), mesh))
    shards = (None, (mesh.get_local_rank(), 2))
    samplers = [es.DistributedSampler(manager, range(8), batch_size=2, shard=it) for it in shards]
    found = []
    for sampler in samplers:
        log.clear()
        for _ in range(2):
            first = next(sampler.batches(DataLoader(range(8), batch_sampler=sampler)))
        found.append((first.tolist(), "".join(log).count("shard=(rank, ranks)")))
    return found


def test_ranks_that_are_taken_for_tensor_parallel_are_pointed_to_shard():
    on = Processes(ranks=2, has_process_group=True)
    guessed, explicit = zip(*run_groups(1, draws_for_replicated_dtensors, on=on), strict=True)
    assert guessed[0][0] == guessed[1][0]
    assert explicit[0][0] != explicit[1][0]
    assert [warnings for _, warnings in (*guessed, *explicit)] == [1, 0, 0, 0]


@pytest.mark.parametrize("is_explicit", [False, True])
def test_training_batches_that_are_taken_for_a_validation_are_told_how_to_be_drawn(
    is_explicit, caplog
):
    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        _, sampler = (es.DistributedSampler(manager, range(8), batch_size=2) for _ in range(2))
        batches = sampler.batches(DataLoader(range(8), batch_sampler=sampler))
        with torch.set_grad_enabled(is_explicit):
            x = torch.cat([next(batches), next(batches)]).float()
        assert make_step(model, optimizer, x)
    assert bool(said(caplog, "read them outside of torch.no_grad()")) != is_explicit
