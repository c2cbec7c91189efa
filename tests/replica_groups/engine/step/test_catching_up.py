"""A group that rejoins catches up while the others train, and they lose nothing by it."""

import copy
import logging
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.utils import prune
from torch.utils.data import DataLoader

import everstep as es
from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.support.kit.groups import DEADLINE_S, PATIENT, Processes
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap
from tests.support.kit.rejoins import DIES_AFTER, said, with_a_rejoin
from tests.support.relay import Relay
from tests.support.waiting import wait_until

# A net of this width is too large to come at the entry. One of the default width is not.
WIDE = 256


def mlp(width=8):
    """It is the same in every group, though the groups are threads that share torch's seed."""
    net = nn.Sequential(
        nn.Linear(8, width), nn.Tanh(), nn.Linear(width, width), nn.Linear(width, 1)
    )
    generator = torch.Generator().manual_seed(0)
    for parameter in net.parameters():
        nn.init.uniform_(parameter, -1 / width, 1 / width, generator=generator)
    return net


def weights(*modules):
    return [parameter.detach().clone() for it in modules for parameter in it.parameters()]


def assert_caught_up(lives):
    """The first group has lost no step, the last one has caught up, and all end with one state."""
    lives[0].assert_lost_no_step()
    assert lives[-1].catch_up_steps
    assert_same_weights([life.seen for life in lives])


def everything(run, width):
    """AdamW, BatchNorm, a GradScaler, clipping, a scheduler, a sampler and an average by hand."""
    manager = run.manager
    net = nn.Sequential(mlp(width)[:3], nn.BatchNorm1d(width), nn.Linear(width, 1))
    average = copy.deepcopy(net)
    adam = torch.optim.AdamW(net.parameters(), lr=1e-3)
    model, optimizer = wrap(manager, net, adam)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(adam, 0.999)
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, growth_interval=50)
    manager.register("scaler", scaler)
    manager.register("average", average)
    sampler = es.DistributedSampler(manager, range(1 << 16), batch_size=4)
    batches = sampler.batches(DataLoader(range(1 << 16), batch_sampler=sampler), endless=True)
    while manager.current_step() < run.end:
        indices = next(batches)
        optimizer.zero_grad()
        loss = model(torch.sin(indices[:, None] * torch.arange(8.0))).square().mean()
        scaler.scale(loss).backward()
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(net.parameters(), 0.05)
        if result := scaler.step(optimizer):
            with torch.no_grad():
                torch._foreach_lerp_([*average.parameters()], [*net.parameters()], 0.1)
        scaler.update()
        scheduler.step()
        if result and not result.ran_along:
            COUNTED.extend(indices.tolist())
        run.note(result)
    settings = torch.tensor([scaler.get_scale(), *scheduler.get_last_lr()], dtype=torch.float64)
    moments = [value for state in adam.state.values() for value in state.values()]
    return [*weights(net, average), *moments, settings]


COUNTED = []


@pytest.mark.parametrize("width", [pytest.param(8, marks=pytest.mark.soak(release=True)), WIDE])
def test_all_state_is_equal_to_the_bit_and_each_sample_counts_once(width):
    COUNTED.clear()
    assert_caught_up(with_a_rejoin(everything, width))
    assert len(set(COUNTED)) == len(COUNTED)


def test_a_scheduler_that_nobody_has_named_is_taken_over_in_the_loop_of_the_readme():
    """It is made after an evaluation, for which the weights are fetched before the first step."""

    def script(run):
        net = mlp()
        model, optimizer = wrap(run.manager, net)
        with torch.no_grad():
            model(run.batch(4, 8))
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=1000)
        dataset = torch.linspace(-1, 1, 8 * 64).view(-1, 8)
        sampler = es.DistributedSampler(run.manager, dataset, batch_size=4)
        loader = DataLoader(dataset, batch_sampler=sampler)
        for _ in sampler.epochs(1 << 20):
            for x in sampler.batches(loader):
                result = run.note(make_step(model, optimizer, x))
                scheduler.step()
                if result.step >= run.end:
                    assert scheduler.last_epoch == result.step
                    return weights(net)
        return None

    assert_caught_up(with_a_rejoin(script))


def plain(run, width=8, **settings):
    net = mlp(width)
    model, optimizer = wrap(run.manager, net, sgd(net, lr=0.01, **settings))
    for _ in run.manager.steps(1 << 40):
        run.note(make_step(model, optimizer, run.batch(4, 8)))
        if run.life.steps[-1][0] >= run.end:
            break
    return weights(net)


def with_weight_decay(run):
    return plain(run, WIDE, momentum=0.9, weight_decay=0.1)


@pytest.mark.soak
def test_two_groups_rejoin_at_once_and_one_of_them_was_the_first():
    """With weight decay the momentum and the weights are each computed from the other."""
    lives = with_a_rejoin(with_weight_decay, groups=3, victims=(0, 2))
    assert_caught_up([lives[1], lives[0], lives[2]])


@pytest.mark.parametrize("options", [{"join": "wait"}, {"min_replicas": 2}], ids=str)
def test_nobody_catches_up_if_the_others_are_to_wait_or_must_anyway(options):
    def script(run):
        net = mlp()
        model, optimizer = wrap(run.manager, net)
        while run.manager.current_step() < run.end:
            if not run.note(make_step(model, optimizer, run.batch(4, 8))) or run.has_rejoined:
                run.end_at(run.manager.current_step() + 2 if "min_replicas" in options else run.end)
        return weights(net)

    lives = with_a_rejoin(script, **options)
    assert not lives[1].catch_up_steps
    assert_same_weights([life.seen for life in lives])


def test_a_group_that_catches_up_brings_nothing_to_the_scripts_own_reductions():
    received = {0: {}, 1: {}}

    def script(run):
        manager = run.manager
        net = mlp()
        model, optimizer = wrap(manager, net)
        while manager.current_step() < run.end:
            optimizer.zero_grad()
            model(run.batch(4, 8)).square().mean().backward()
            numbers = {op: torch.tensor(1.0 + run.group) for op in ("avg", "sum", "max")}
            for op, number in numbers.items():
                manager.allreduce(number, op).wait()
            counts = [manager.num_participants(), manager.process_group.size()]
            if result := run.note(optimizer.step()):
                total = manager.evaluate([1.0, 2.0], lambda x: x * (1 + 10 * run.group))
                found = [*map(float, numbers.values()), *counts, float(total)]
                received[run.group][result.step] = (found, manager.is_participating())
        return weights(net)

    lives = with_a_rejoin(script)
    assert_caught_up(lives)
    for step in lives[1].catch_up_steps:
        assert received[0][step] == ([1.0, 1.0, 1.0, 1, 1, 3.0], True)
        assert received[1][step] == ([1.0, 1.0, 1.0, 1, 1, 3.0], False)


def test_the_others_train_on_while_the_first_pass_is_cold():
    steps_meanwhile = threading.Semaphore(0)
    is_cold = threading.Event()

    def script(run):
        net = mlp()
        model, optimizer = wrap(run.manager, net)
        while run.manager.current_step() < run.end:
            optimizer.zero_grad()
            loss = model(run.batch(4, 8)).sum()
            if run.has_rejoined and not is_cold.is_set():
                is_cold.set()
                assert all(steps_meanwhile.acquire(timeout=60) for _ in range(5))
            loss.backward()
            if run.note(optimizer.step()) and is_cold.is_set():
                steps_meanwhile.release()
        return weights(net)

    assert_caught_up(with_a_rejoin(script))


def on_ranks(run, is_sharded):
    net = mlp(2 * WIDE)
    if is_sharded:
        for part in (net[0], net[2], net):
            fully_shard(part)
    model, optimizer = wrap(run.manager, net, torch.optim.AdamW(net.parameters()))
    while run.manager.current_step() < run.end:
        run.note(make_step(model, optimizer, run.batch(4, 8)))
    return [it.full_tensor() if is_sharded else it for it in weights(net)]


@pytest.mark.soak
@pytest.mark.parametrize("is_sharded", [False, True], ids=["copies", "fsdp2"])
def test_a_group_of_several_ranks_catches_up(is_sharded):
    on = Processes(ranks=2, has_process_group=is_sharded)
    lives = with_a_rejoin(on_ranks, is_sharded, on=on)
    assert len(lives) == 4
    assert_caught_up(lives)


def with_a_state_dict_that_needs_all_ranks(run):
    """So has a sharded model of torchtitan, which gathers a fused weight before it splits it."""
    calls = []

    def gathered():
        calls.append(len(run.life.steps))
        return {}

    run.manager.register_state_dict_fn("gathered", lambda _: None, gathered)
    # The first rank has little to fetch, so its sweeps end before those of the second one.
    net = mlp(8 if torch.distributed.get_rank() == 0 else 4 * WIDE)
    model = es.DistributedDataParallel(run.manager, net, ranks="parts")
    optimizer = es.Optimizer(run.manager, torch.optim.AdamW(net.parameters()))
    while run.manager.current_step() < run.end:
        run.note(make_step(model, optimizer, run.batch(4, 8)))
    return calls


@pytest.mark.soak
def test_the_ranks_of_a_group_call_state_dict_at_the_same_points():
    on = Processes(ranks=2, has_process_group=True)
    first, second, rejoined, its_second = with_a_rejoin(
        with_a_state_dict_that_needs_all_ranks, on=on
    )
    assert rejoined.catch_up_steps
    assert first.seen == second.seen
    assert rejoined.seen == its_second.seen


# ---- where a group enters


def noise_on_the_weights(run, net, model, optimizer):
    kept = weights(net)
    with torch.no_grad():
        for parameter in net.parameters():
            parameter.add_(0.05 * torch.randn_like(parameter))
    loss = model(run.batch(4, 8)).square().mean()
    optimizer.zero_grad()
    loss.backward()
    with torch.no_grad():
        torch._foreach_copy_([*net.parameters()], kept)
    run.note(optimizer.step())


def other_weights_for_a_picture(run, net, model, optimizer):
    run.note(make_step(model, optimizer, run.batch(4, 8)))
    kept = copy.deepcopy(net.state_dict())
    net.load_state_dict({name: 0.5 * value for name, value in kept.items()})
    picture = run.batch(1, 8).requires_grad_()
    torch.autograd.grad(net(picture).max(), picture)
    net.load_state_dict(kept)


def by_condition(run):
    while run.manager.current_step() < run.end:
        yield


def by_start_step(run):
    while not run.life.steps or run.life.steps[-1][0] < run.end:
        run.manager.start_step()
        yield


def by_own_count(run):
    while not run.life.steps or run.life.steps[-1][0] < run.end:
        yield


def iterated(run, iteration, iterations, width=8):
    net = mlp(width)
    model, optimizer = wrap(run.manager, net, sgd(net, lr=0.01, momentum=0.9))
    for _ in iterations(run):
        iteration(run, net, model, optimizer)
    return weights(net)


@pytest.mark.parametrize(
    "iteration",
    [
        pytest.param(noise_on_the_weights, marks=pytest.mark.soak(release=True)),
        other_weights_for_a_picture,
    ],
)
@pytest.mark.parametrize("iterations", [by_condition, by_start_step])
def test_a_group_enters_where_an_iteration_begins(iteration, iterations):
    """It waits, so nothing could repair a state that was taken over at another place."""
    lives = with_a_rejoin(iterated, iteration, iterations, join="wait")
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen for life in lives])


@pytest.mark.parametrize("iteration", [noise_on_the_weights, other_weights_for_a_picture])
@pytest.mark.parametrize("width", [8, pytest.param(WIDE, marks=pytest.mark.soak(release=True))])
def test_weights_that_were_there_for_a_moment_are_repaired_before_they_count(iteration, width):
    assert_caught_up(with_a_rejoin(iterated, iteration, by_own_count, width))


def test_a_group_that_is_let_in_before_an_extra_backward_pass_tries_another_step(caplog):
    """Group 0 makes sure that it lets the other in at the worst step."""
    caplog.set_level(logging.INFO, "everstep")

    def script(run):
        manager = run.manager
        net = mlp()
        model, optimizer = wrap(manager, net)
        if run.has_rejoined:
            assert is_time.wait(60)
        while manager.current_step() < run.end:
            is_first_try = not is_time.is_set()
            if manager.current_step() % 3 == 2 and manager.num_participants() == 1 and is_first_try:
                is_time.set()
                wait_until(
                    lambda: manager._engine.participant.session.runtime.replica._proposals, 60
                )
            result = run.note(make_step(model, optimizer, run.batch(4, 8)))
            if result and result.step % 3 == 0:
                model(run.batch(4, 8)).square().mean().backward()
        return weights(net)

    is_time = threading.Event()
    assert_caught_up(with_a_rejoin(script))
    assert said(caplog, "admitted before the end of an iteration")
    assert not said(caplog, "will not retry")


def test_the_first_rollout_has_trained_weights_and_a_group_enters_between_two_rollouts():
    first_rollouts = []

    def script(run):
        net = mlp()
        nn.init.zeros_(net[3].bias)
        model, optimizer = wrap(run.manager, net)
        with torch.no_grad():
            # As an agent's methods do, this calls a part of the module.
            first_rollouts.append(float(net[3](torch.zeros(8))))
        while run.manager.current_step() < run.end:
            for _ in range(3):
                optimizer.zero_grad()
                (model(run.batch(4, 8)) - 5).square().mean().backward()
                run.note(optimizer.step())
        return weights(net)

    lives = with_a_rejoin(script)
    assert_caught_up(lives)
    assert first_rollouts[:2] == [0.0, 0.0]
    assert first_rollouts[2] > 0
    assert lives[0].steps[-1] == lives[1].steps[-1]


def test_the_first_rollout_waits_for_a_lighthouse_that_is_slow_to_name_a_donor(caplog):
    caplog.set_level(logging.INFO, "everstep")
    first_rollouts = []
    is_silent = threading.Event()

    def keep_silent():
        with relay.silent():
            is_silent.set()
            wait_until(lambda: first_rollouts or said(caplog, "has not answered yet"), DEADLINE_S)

    def script(run):
        net = mlp()
        nn.init.zeros_(net[3].bias)
        model, optimizer = wrap(run.manager, net)
        if run.has_rejoined:
            with ThreadPoolExecutor() as pool, torch.no_grad():
                pool.submit(keep_silent)
                assert is_silent.wait(DEADLINE_S)
                first_rollouts.append(float(net[3](torch.zeros(8))))
        while run.manager.current_step() < run.end:
            optimizer.zero_grad()
            (model(run.batch(4, 8)) - 5).square().mean().backward()
            run.note(optimizer.step())
        return weights(net)

    settings = es.LighthouseSettings(port=0, **PATIENT)
    with es.Lighthouse.in_thread(settings) as lighthouse, Relay(lighthouse.address) as relay:
        assert_caught_up(with_a_rejoin(script, lighthouse=relay.address))
    assert first_rollouts[0] > 0


class Masked(nn.Linear):
    def forward(self, x):
        if not hasattr(self, "mask"):
            self.register_buffer("mask", torch.ones(8).cumsum(0) > 2)
            self.scale = 0.5
        return super().forward(x * self.mask) * self.scale


@pytest.mark.parametrize("join", ["run_along", "wait"])
def test_a_model_that_has_changed_since_it_was_built_is_taken_over(join):
    """It is pruned, its forward pass registers a mask, and it gets a target network."""

    def script(run):
        manager = run.manager
        net = nn.Sequential(Masked(8, 8), nn.Linear(8, 1))
        model, optimizer = wrap(manager, net)
        while manager.current_step() < run.end:
            if manager.current_step() >= 2 and not hasattr(net[0], "target"):
                net[0].target = copy.deepcopy(net[1]).requires_grad_(False)
                prune.l1_unstructured(net[1], "weight", amount=0.3)
            run.note(make_step(model, optimizer, run.batch(4, 8)))
        return dict(sorted(net.state_dict().items()))

    lives = with_a_rejoin(script, join=join)
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen for life in lives])


def test_a_group_catches_up_until_its_script_has_copied_the_target_network():
    def script(run):
        manager = run.manager
        net = mlp()
        model, optimizer = wrap(manager, net)
        while manager.current_step() < run.end:
            if manager.current_step() % 5 == 0:
                target = copy.deepcopy(net)
                manager.register("target", target)
            run.note(make_step(model, optimizer, run.batch(4, 8)))
        return weights(net, target)

    assert_caught_up(with_a_rejoin(script))


# ---- whatever goes wrong is the failure of the group that rejoins


def weights_stay_wrong(run, net, model, optimizer):
    run.note(make_step(model, optimizer, run.batch(4, 8)))
    with torch.no_grad():
        net[0].weight.mul_(0.9 if run.has_rejoined else 1.0)


def script_is_elsewhere(run, net, model, optimizer):
    if run.has_rejoined:
        run.manager.allreduce(torch.zeros(3)).wait()
    run.note(make_step(model, optimizer, run.batch(4, 8)))


def script_objects(run, net, model, optimizer):
    if run.has_rejoined:
        run.manager.report_error(ValueError("a bad disk"))
    run.note(make_step(model, optimizer, run.batch(4, 8)))


def donor_raises(run, net, model, optimizer):
    if len(run.life.steps) == DIES_AFTER - 1:
        run.manager.register_state_dict_fn("broken", print, lambda: {"share": 1 / 0})
    run.note(make_step(model, optimizer, run.batch(4, 8)))


@pytest.mark.parametrize(
    ("iteration", "why"),
    [
        (weights_stay_wrong, r"model.0.weight differs from the other groups' again"),
        pytest.param(
            script_is_elsewhere, "test_catching_up.py:", marks=pytest.mark.soak(release=True)
        ),
        pytest.param(script_objects, "a bad disk", marks=pytest.mark.soak(release=True)),
        (donor_raises, "ZeroDivisionError"),
    ],
)
def test_a_group_that_cannot_join_stays_out_and_costs_the_others_no_step(iteration, why, caplog):
    caplog.set_level(logging.INFO, "everstep")
    reasons = []

    def until_it_stays_out(run):
        while run.manager.current_step() < run.end:
            yield
            if run.group == 0 and said(caplog, "will not retry until"):
                reasons.extend(filter(None, kept_out_for(run.manager)))
            if run.group == 0 and reasons:
                return

    (life,) = with_a_rejoin(iterated, iteration, until_it_stays_out)
    life.assert_lost_no_step()
    assert {count for _, _, count, _ in life.steps[DIES_AFTER + 1 :]} == {1}
    assert len(said(caplog, "cannot join, and will retry")) == 2
    assert why in said(caplog, "will not retry until")[0]
    assert why in reasons[0]


def kept_out_for(manager):
    """Return what `everstep status` and the dashboard are told of each group."""
    settings = manager._engine.participant.settings()
    credentials = Credentials(job_id=settings.job_id, token=settings.token)
    status = job_status(LinkTarget(url=settings.lighthouse, credentials=credentials))
    return [member["kept_out_for"] for member in status["members"]]
