"""Loops that are told what to write. Each test follows the advice, and it works."""

import inspect
import itertools
import os
import signal
import threading

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import everstep as es
from tests.replica_groups.engine.loop.script_parts import ByEpoch, batch, crash_once, weights_of
from tests.support.kit.groups import Crash, Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap

# ---- schedulers


def test_a_scheduler_that_needs_a_metric_is_refused_at_once():
    net = torch.nn.Linear(4, 1)
    optimizer = sgd(net)
    plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
    with pytest.raises(es.ConfigError, match=r"call scheduler\.step\(metrics\) yourself"):
        es.Optimizer(es.Manager(), optimizer, schedulers=[plateau])


def test_another_librarys_scheduler_is_told_to_be_registered():
    optimizer = sgd(torch.nn.Linear(4, 1))
    with pytest.raises(es.ConfigError, match=r"manager\.register.*scheduler\.step\(epoch\)"):
        es.Optimizer(es.Manager(), optimizer, schedulers=[ByEpoch(optimizer)])


@pytest.mark.parametrize("is_torchs", [True, False])
def test_such_a_scheduler_that_the_script_steps_survives_a_rejoin(is_torchs, caplog):
    crash = crash_once()

    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
        if is_torchs:
            scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=2)
        else:
            scheduler = ByEpoch(optimizer)
            manager.register("scheduler", scheduler)
        for step in manager.steps(7):
            crash((group, step) == (1, 2))
            if make_step(model, optimizer, batch(step, group)):
                scheduler.step(manager.evaluate([1.0], float))
        return optimizer.param_groups[0]["lr"]

    expected = 0.001 if is_torchs else 0.1 / 7
    assert run_groups(2, script, min_replicas=2) == [pytest.approx(expected)] * 2
    assert "The settings of group" not in caplog.text


# ---- optimizers


def test_copies_of_the_weights_in_float32_come_back_with_their_optimizer_unregistered():
    crash = crash_once()

    def script(manager, group):
        net = torch.nn.Linear(4, 1).bfloat16()
        copies = [weight.float().requires_grad_() for weight in weights_of(net)]
        model, optimizer = wrap(manager, net, torch.optim.AdamW(copies, lr=0.01))
        for step in manager.steps(8):
            crash((group, step) == (1, 3))
            net.zero_grad()
            model(batch(step, group).bfloat16()).float().square().mean().backward()
            for copy, weight in zip(copies, net.parameters(), strict=True):
                copy.grad = weight.grad.float()
            optimizer.step()
            for copy, weight in zip(copies, net.parameters(), strict=True):
                weight.data.copy_(copy)
        return [copy.detach() for copy in copies]

    assert_same_weights(run_groups(2, script, min_replicas=2))


def test_inner_steps_are_refused_until_the_optimizer_of_the_outer_ones_is_wrapped():
    net = torch.nn.Linear(4, 1)
    inner = sgd(net)
    with es.Manager() as manager:
        model = es.DistributedDataParallel(manager, net)
        model(batch(0, 0)).sum().backward()
        with pytest.raises(es.ConfigError, match="wrap the optimizer of the outer steps"):
            inner.step()
        outer = es.Optimizer(manager, sgd(net))
        inner.step()
        with pytest.raises(es.ConfigError, match="before the replica groups have agreed"):
            outer.optimizer.step()
        assert outer.step()


def local_sgd_by_hand(manager, group, evaluates_first):
    net = torch.nn.Linear(1, 1)
    net.weight.data.zero_()
    net.bias.data.zero_()
    manager.register("model", net)
    local = sgd(net, lr=1.0)
    if evaluates_first:
        manager.evaluate([torch.ones(1)], net)
    for _ in range(3):
        local.zero_grad()
        (net(torch.ones(1)) * (1 + 2 * group)).backward()
        local.step()
        for weight in net.parameters():
            dist.all_reduce(weight.data, dist.ReduceOp.AVG, manager.process_group)
        assert manager.should_commit()
    return net.weight.item(), net.bias.item()


def test_local_sgd_by_hand_keeps_the_steps_that_come_before_the_first_average():
    assert run_groups(2, local_sgd_by_hand, False) == [(-6.0, -6.0)] * 2


def test_local_sgd_by_hand_keeps_its_first_step_also_after_an_evaluation_by_several_ranks():
    assert run_groups(2, local_sgd_by_hand, True, on=Processes(ranks=2)) == [(-6.0, -6.0)] * 4


def with_zero(manager, group, kind, folder):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    torch.manual_seed(0)
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
    model = es.DistributedDataParallel(manager, net, ranks="copies")
    with pytest.raises(es.ConfigError, match="give it the ranks of one group"):
        es.Optimizer(
            manager,
            ZeroRedundancyOptimizer(net.parameters(), torch.optim.SGD, manager.process_group),
        )
    if kind == "zero":
        inner = ZeroRedundancyOptimizer(net.parameters(), torch.optim.AdamW, lr=0.1)
    else:
        inner = torch.optim.AdamW(net.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(inner, 0.9)
    optimizer = es.Optimizer(manager, inner, schedulers=[scheduler])
    for step in manager.steps(6):
        if kind == "zero" and (group, step) == (1, 3) and not (folder / "killed").exists():
            dist.barrier(group=dist.group.WORLD)
            (folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        make_step(model, optimizer, batch(step, dist.get_rank()))
    return weights_of(net)


@pytest.mark.soak
def test_a_zero_redundancy_optimizer_within_each_group_survives_a_rejoin(tmp_path):
    on = Processes(ranks=2, has_process_group=True)
    divided, plain = (
        run_groups(2, with_zero, kind, tmp_path, on=on, min_replicas=2)
        for kind in ("zero", "plain")
    )
    assert (tmp_path / "killed").exists()
    assert_same_weights([*divided, *plain])


# ---- steps with other numbers of passes


def leaves_a_batch_over(manager, group, folder):
    """An epoch has seven batches, and each third is followed by a step."""
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
    model, optimizer = wrap(manager, net)
    marker = folder / f"crashed {os.environ.get('RANK')}"
    for number in itertools.cycle(range(7)):
        model(batch(number, group)).square().mean().backward()
        if number % 3 == 2:
            result = optimizer.step()
            optimizer.zero_grad()
            if (group, result.step) == (1, 4) and not marker.exists():
                marker.touch()
                raise Crash
            if result.step == 12:
                return weights_of(net)
    return None


@pytest.mark.parametrize("on", [None, pytest.param(Processes(ranks=2), marks=pytest.mark.soak)])
def test_a_group_with_buffers_whose_epochs_end_at_other_steps_after_its_rejoin_trains_on(
    on, tmp_path
):
    assert_same_weights(run_groups(2, leaves_a_batch_over, tmp_path, on=on, min_replicas=2))


# ---- a count that includes a dead group


@pytest.mark.parametrize("follows_advice", [False, True])
def test_a_death_between_a_count_and_the_backward_pass_is_said_and_loses_no_sample(
    follows_advice, caplog
):
    trained = []
    have_counted = threading.Barrier(2, timeout=60)

    def script(manager, group):
        net = torch.nn.Linear(1, 1, bias=False)
        model, optimizer = wrap(manager, net)
        sampler = es.DistributedSampler(manager, range(8), batch_size=2, shuffle=False)
        sizes = []
        for x in sampler.batches(DataLoader(range(8), batch_sampler=sampler)):
            groups = manager.num_participants()
            tokens = torch.tensor(1.0 + 2 * group)
            total = tokens.clone()
            manager.allreduce(total, "sum").wait()
            if groups == 2:
                have_counted.wait()
            if group == 1:
                manager.shutdown()
                return None
            net.zero_grad()
            (model(tokens.view(1, 1)).sum() / total * groups).backward()
            if follows_advice and manager.num_participants() != groups:
                manager.report_error(RuntimeError("a group has left"))
            if optimizer.step():
                sizes.append(net.weight.grad.item())
                trained.extend(x.tolist())
        return sizes

    sizes, _ = run_groups(2, script)
    assert sorted(trained) == list(range(8))
    assert sizes == ([1.0] * 4 if follows_advice else [0.5, 1.0, 1.0, 1.0])
    assert caplog.text.count("such as by a count of tokens") == (0 if follows_advice else 1)


# ---- weights that differ


@pytest.mark.parametrize("follows_advice", [False, True])
def test_weights_that_one_group_computes_back_are_not_blamed_on_its_hardware(
    follows_advice, caplog
):
    def script(manager, group):
        net = torch.nn.Linear(4, 16)
        model, optimizer = wrap(manager, net)
        for step in manager.steps(3):
            make_step(model, optimizer, batch(step, group))
            if group == 0:
                clone = net.weight.data.clone()
                net.weight.data.add_(0.37)
                if follows_advice:
                    net.weight.data.copy_(clone)
                else:
                    net.weight.data.sub_(0.37)

    run_groups(2, script)
    assert ("keep a clone and copy_() it back" in caplog.text) != follows_advice


@pytest.mark.parametrize("follows_advice", [False, True])
def test_state_of_the_scripts_own_is_the_first_cause_named_for_replicas_that_differ(follows_advice):
    crash = crash_once()

    def script(manager, group):
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net)
        slow = torch.nn.Linear(4, 1)
        slow.weight.data.zero_()
        slow.bias.data.zero_()
        if follows_advice:
            manager.register("slow", slow)
        for step in manager.steps(8):
            crash((group, step) == (1, 3))
            if make_step(model, optimizer, batch(step, group)):
                slow.weight.data.lerp_(net.weight, 0.5)
                net.weight.data.copy_(slow.weight)
        return weights_of(net)

    # The search for variables would find `slow`.
    options = {"min_replicas": 2, "join": "wait", "find_state": False}
    if follows_advice:
        assert_same_weights(run_groups(2, script, **options))
        return
    with pytest.raises(es.ReplicasDiffer, match=r"just rejoined.*manager\.register\(\)"):
        run_groups(2, script, **options)


# ---- options of torch's DDP


def test_every_option_of_torchs_ddp_is_known():
    theirs = inspect.signature(torch.nn.parallel.DistributedDataParallel).parameters
    defaults = {name: it.default for name, it in theirs.items() if name != "module"}
    with es.Manager() as manager:
        net = torch.nn.Linear(4, 1)
        model = es.DistributedDataParallel(manager, net, **defaults)
        assert make_step(model, es.Optimizer(manager, sgd(net)), batch(0, 0))


def test_mixed_precision_is_pointed_to_autocast():
    net = torch.nn.Linear(4, 1)
    with es.Manager() as manager:
        with pytest.raises(es.ConfigError, match=r"within torch\.autocast"):
            es.DistributedDataParallel(manager, net, mixed_precision=object())
        model, optimizer = wrap(manager, net)
        with torch.autocast("cpu", torch.bfloat16):
            output = model(batch(0, 0))
        output.sum().backward()
        assert output.dtype == torch.bfloat16
        assert optimizer.step()


def test_parameters_that_ddp_would_ignore_are_averaged_with_a_warning(caplog):
    def script(manager, group):
        net = torch.nn.Linear(4, 1)
        net._ddp_params_and_buffers_to_ignore = ["bias"]
        model, optimizer = wrap(manager, net)
        make_step(model, optimizer, batch(0, group))
        return weights_of(net)

    assert_same_weights(run_groups(2, script))
    assert "bias: torch's DDP is told to ignore this parameter" in caplog.text
