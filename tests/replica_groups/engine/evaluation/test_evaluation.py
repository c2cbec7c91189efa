"""What becomes of `manager.evaluate()` when a group dies, leaves or rejoins."""

import itertools
import threading
import time

import pytest
import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

import everstep as es
from everstep.replica_groups.engine.evaluation.evaluation import SHARE_TIMEOUT_S
from everstep.replica_groups.engine.evaluation.evaluation_peers import POLL_INTERVAL_S
from tests.support.kit.groups import Crash, Processes, run_groups
from tests.support.kit.loop import assert_same_weights, make_step, wrap
from tests.support.kit.rejoins import with_a_rejoin
from tests.support.waiting import wait_until

pytestmark = pytest.mark.soak


def compute_for(seconds):
    """Stand for a batch that takes long. The tests pass however long it really takes."""
    time.sleep(seconds)
    return 1.0


def train(manager, count):
    model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
    for _ in manager.steps(count):
        make_step(model, optimizer, torch.ones(2, 1))


# ---- the state stays where it is


def test_a_checkpoint_does_not_hold_the_weights_that_were_swapped_in_for_a_validation(tmp_path):
    def script(manager, group):
        net = torch.nn.Linear(1, 1)
        model, optimizer = wrap(manager, net)
        es.Checkpointer(manager, tmp_path / "checkpoints", every_steps=2)

        def measure(_):
            wait_until(lambda: manager.num_participants() == 2, 60.0)
            return compute_for(20 * POLL_INTERVAL_S * group)

        for step in manager.steps(3):
            make_step(model, optimizer, torch.ones(2, 1))
            if step == 1:
                trained = net.weight.detach().clone()
                if group == 2:
                    break
                net.weight.data.fill_(7.0)
                manager.evaluate(range(3), measure)
                net.weight.data.copy_(trained)
        return trained

    trained = run_groups(3, script, join="run_along")[0]
    dcp_to_torch_save(tmp_path / "checkpoints" / "step-2", tmp_path / "all.pt")
    assert torch.load(tmp_path / "all.pt", weights_only=False)["model"]["weight"] == trained


@pytest.mark.parametrize("join", ["run_along", "wait"])
def test_a_joiner_gets_what_the_script_has_made_of_the_result(join):
    def script(run):
        model, optimizer = wrap(run.manager, torch.nn.Linear(1, 1))
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, patience=1 << 20)
        while run.manager.current_step() < run.end:
            if run.note(make_step(model, optimizer, run.batch(2, 1))):
                seconds = 4 * POLL_INTERVAL_S if run.group == 1 else 0
                plateau.step(run.manager.evaluate([seconds] * 3, compute_for))
        return plateau.last_epoch, run.end

    for life in with_a_rejoin(script, groups=3, victims=(2,), join=join):
        validations, steps = life.seen
        assert validations == steps


def test_a_group_that_begins_a_step_before_the_validation_is_not_left_waiting():
    """Group 1 begins its step after a failure, and needs group 0 for the new process group."""
    has_begun = threading.Event()

    def script(manager, group):
        # A quorum's second step begins with an inquiry, in which the groups wait for each other.
        train(manager, 2)
        if group > 0:
            assert has_begun.wait(60.0)
        if group == 2:
            return None
        if group == 1:
            wait_until(lambda: manager.num_participants() == 2, 60.0)
        manager.start_step()
        has_begun.set()
        return manager.evaluate(range(3), lambda _: torch.eye(2)[group]).tolist()

    assert run_groups(3, script, join="run_along") == [[2, 1], [1, 2], None]


# ---- the main rank


def dies_in_the_last_validation(manager, group, folder):
    def measure(batch):
        if group == 0:
            raise Crash
        return batch

    if group == 0 and (folder / "died").exists():
        return False
    train(manager, 2)
    (folder / "died").touch()
    assert manager.evaluate([1.0, 2.0, 3.0], measure) == 6
    return bool(manager.is_main)


@pytest.mark.parametrize("on", [None, Processes()], ids=["by an error", "by SIGKILL"])
def test_the_next_group_saves_the_model_if_the_main_one_dies_in_the_last_validation(tmp_path, on):
    results = run_groups(3, dies_in_the_last_validation, tmp_path, on=on, join="run_along")
    assert results == [False, True, False]


def test_a_main_group_that_finishes_early_is_not_replaced():
    def script(manager, group):
        train(manager, 2)
        manager.evaluate([1.0, 2.0], float)
        if group == 1:
            wait_until(lambda: manager.num_participants() == 1, 60.0)
        return bool(manager.is_main)

    assert run_groups(2, script, join="run_along") == [True, False]


def test_a_drained_group_waits_for_nobody_and_one_group_is_the_main_one():
    both = threading.Barrier(2, timeout=SHARE_TIMEOUT_S / 2)
    last_step = []

    def script(manager, group):
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        make_step(model, optimizer, torch.ones(2, 1))
        if group == 0:
            manager.drain()
        while not last_step:
            result = make_step(model, optimizer, torch.ones(2, 1))
            if group == 1 and manager.num_participants() == 1:
                last_step.append(result.step)
            both.wait()
        assert manager.evaluate([1.0, 2.0], float) == 3
        both.wait()
        return bool(manager.is_main)

    assert run_groups(2, script, join="run_along") == [False, True]


# ---- a group that is catching up


def validates_by_its_own_count(run):
    net = torch.nn.Linear(1, 1)
    model, optimizer = wrap(run.manager, net)
    own_count = itertools.count()
    while run.manager.current_step() < run.end:
        if run.note(make_step(model, optimizer, run.batch(2, 1))) and next(own_count) == 0:
            began_at = time.monotonic()
            assert run.manager.evaluate([1.0, 2.0], float) == 3
            assert time.monotonic() - began_at < SHARE_TIMEOUT_S
    return net.weight.detach()


@pytest.mark.parametrize("on", [None, Processes(ranks=2)], ids=["one rank", "two ranks"])
def test_a_group_that_catches_up_and_validates_alone_lets_the_others_continue(on):
    lives = with_a_rejoin(validates_by_its_own_count, on=on, collective_timeout_s=70)
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen for life in lives])


def test_a_group_that_catches_up_waits_for_a_long_validation_of_the_others():
    def script(run):
        model, optimizer = wrap(run.manager, torch.nn.Linear(1, 1))
        received = {}
        while run.manager.current_step() < run.end:
            result = run.note(make_step(model, optimizer, run.batch(2, 1)))
            if result:
                seconds = 3.0 if result.listeners else 0.0
                total = run.manager.evaluate([seconds], lambda it: compute_for(it) + run.group)
                received[result.step] = float(total)
        return received

    _, rejoined = with_a_rejoin(script)
    assert 1.0 in [rejoined.seen[step] for step in rejoined.catch_up_steps]


def test_a_group_that_has_dropped_out_and_is_back_expects_nothing_of_its_former_step():
    """It validates at the top of the loop, so before its first step after each entry."""
    lives = {}

    def script(run):
        net = torch.nn.Linear(1, 1)
        model, optimizer = wrap(run.manager, net)
        lives[run.group] = run.life
        for step in run.manager.steps(1 << 40):
            if step >= run.end:
                break
            assert run.manager.evaluate([1.0, 2.0], float) == 3
            objects = run.has_rejoined and not run.life.catch_up_steps
            if objects:
                run.manager.report_error(ValueError("this makes the group drop out"))
            run.note(make_step(model, optimizer, run.batch(2, 1)))
            if objects:
                wait_until(lambda left_at=step: len(lives[0].steps) > left_at + 3, 60.0)
        return net.weight.detach()

    assert_same_weights([life.seen for life in with_a_rejoin(script)])
