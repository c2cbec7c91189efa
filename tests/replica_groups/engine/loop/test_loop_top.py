"""A group enters at the next start of an iteration, whatever the script reduces between steps."""

import random

import pytest
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import everstep as es
from everstep.core.member.replica import Replica
from tests.replica_groups.engine.loop.script_parts import weights_of
from tests.support.kit.groups import DEADLINE_S, Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, sgd, wrap
from tests.support.kit.rejoins import DIES_AFTER, said, with_a_rejoin
from tests.support.traffic import received_by_connection
from tests.support.waiting import wait_until


def over_steps(manager):
    return manager.steps(10_000)


def by_start_step(manager):
    while True:
        manager.start_step()
        yield


def by_condition(manager):
    while manager.current_step() < 10_000:
        yield


def over_epochs(manager):
    sampler = es.DistributedSampler(manager, range(10), batch_size=2)
    loader = DataLoader(range(10), batch_sampler=sampler)
    for _ in sampler.epochs(10_000):
        yield from sampler.batches(loader)


def over_shards(manager):
    return es.ShardedLoader(manager, range(4), lambda _: range(10_000))


def rarely(step):
    return step in (2, 5)


def at_random(step):
    return step == 2 or random.Random(step).random() < 0.7


def reduce_step(manager, step):
    """Fail unless all groups reduce for the same step."""
    extremes = torch.tensor([step, -step])
    dist.all_reduce(extremes, dist.ReduceOp.MAX, group=manager.process_group)
    assert extremes.tolist() == [step, -step]


def note_and_await_rejoin(run, result):
    if run.note(result).participants != 1 or result.step != DIES_AFTER + 2:
        return
    # The lighthouse knows of the joiner a moment earlier than the group's leader, which could make
    # a step in that time. The other ranks wait for their leader in the next step.
    replica = run.manager._engine.participant.session.runtime.replica
    if isinstance(replica, Replica):
        wait_until(
            lambda: replica.does_proposal_await_boundary or len(replica.quorum.members) > 1,
            DEADLINE_S,
        )


def reduces_after_step(run, iterations, is_due):
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(run.manager, net)
    for _ in iterations(run.manager):
        result = make_step(model, optimizer, run.batch(4, 4))
        note_and_await_rejoin(run, result)
        if result.step >= run.end:
            break
        if is_due(result.step):
            reduce_step(run.manager, result.step)
    return weights_of(net)


def assert_entered_at_once(lives, steps_per_iteration=1):
    assert_same_weights([life.seen for life in lives])
    lives[0].assert_lost_no_step()
    # The group is ready after step DIES_AFTER + 2. The others may have begun one more iteration.
    first_step, *_ = lives[-1].steps[0]
    assert first_step <= DIES_AFTER + 3 + steps_per_iteration


@pytest.mark.parametrize("join", ["wait", "run_along"])
@pytest.mark.parametrize(
    "is_due", [pytest.param(rarely, marks=pytest.mark.soak(release=True)), at_random]
)
@pytest.mark.parametrize(
    "iterations",
    [
        over_steps,
        pytest.param(by_start_step, marks=pytest.mark.soak(release=True)),
        by_condition,
        over_epochs,
        pytest.param(over_shards, marks=pytest.mark.soak(release=True)),
    ],
)
def test_a_group_enters_at_the_next_iteration(iterations, is_due, join, caplog):
    assert_entered_at_once(with_a_rejoin(reduces_after_step, iterations, is_due, join=join))
    assert not said(caplog, "drops out")


@pytest.mark.soak(release=True)
def test_so_does_a_group_of_two_ranks():
    on = Processes(ranks=2)
    assert_entered_at_once(with_a_rejoin(reduces_after_step, over_steps, rarely, on=on))


def test_so_does_a_group_without_which_no_step_commits():
    def script(run):
        run.end_at(DIES_AFTER + 2)
        return reduces_after_step(run, over_steps, rarely)

    lives = with_a_rejoin(script, min_replicas=2)
    assert_same_weights([life.seen for life in lives])
    assert sum(not committed for _, committed, *_ in lives[0].steps) <= 2


def test_a_group_enters_before_a_validation_at_the_top_of_the_loop():
    def script(run):
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(run.manager, net)
        for step in over_steps(run.manager):
            if at_random(step):
                reduce_step(run.manager, step)
            note_and_await_rejoin(run, make_step(model, optimizer, run.batch(4, 4)))
            if step + 1 >= run.end:
                break
        return weights_of(net)

    assert_entered_at_once(with_a_rejoin(script, join="wait"))


def test_a_group_does_not_enter_at_the_start_of_a_second_optimizers_step():
    def script(run):
        net = torch.nn.Linear(4, 1)
        model, first = wrap(run.manager, net)
        second = es.Optimizer(run.manager, sgd(net, lr=0.01), name="second")
        while True:
            for optimizer in (first, second):
                run.manager.start_step()
                result = make_step(model, optimizer, run.batch(4, 4))
                note_and_await_rejoin(run, result)
                if result.step >= run.end:
                    return weights_of(net)
                if at_random(result.step):
                    reduce_step(run.manager, result.step)

    assert_entered_at_once(with_a_rejoin(script, join="wait"), steps_per_iteration=2)


@pytest.mark.parametrize(
    "iterations", [over_steps, pytest.param(over_epochs, marks=pytest.mark.soak(release=True))]
)
def test_a_reduction_between_steps_does_not_send_the_gradients_again(iterations):
    def script(manager, _, reduces):
        model, optimizer = wrap(manager, torch.nn.Linear(512, 512))
        for _ in iterations(manager):
            result = make_step(model, optimizer, torch.randn(512))
            if result.step == 2:
                received = sum(received_by_connection().values())
            if result.step == 3:
                break
            if reduces:
                reduce_step(manager, result.step)
        return received

    plain, reducing = (min(run_groups(2, script, reduces)) for reduces in (False, True))
    assert reducing < 1.2 * plain


def test_a_group_that_is_evicted_enters_again_at_the_next_iteration():
    def script(manager, group):
        net = torch.nn.Linear(4, 1)
        model, optimizer = wrap(manager, net)
        evictions = 0
        for step in manager.steps(12):
            if (group, step, evictions) == (2, 6, 0):
                net.weight.data.add_(1.0)
            result = make_step(model, optimizer, torch.randn(4))
            evictions += result.is_left_out
            if at_random(step) and step < 11:
                manager.allreduce(torch.ones(1)).wait()
        return weights_of(net), evictions

    results = run_groups(3, script, min_replicas=3, compare_within=1)
    assert_same_weights([weights for weights, _ in results])
    assert [evictions for _, evictions in results] == [0, 0, 1]
