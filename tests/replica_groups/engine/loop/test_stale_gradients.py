"""A group takes over the state after its forward pass: in an extra step, or with only submodules."""

import os
import signal

import pytest
import torch

from tests.support.kit.groups import Crash, Processes, run_groups
from tests.support.kit.loop import assert_same_weights, wrap

SURVIVOR, FROZEN, JOINER = range(3)


def extra_step_when_a_group_joins(manager, group, folder):
    """Make two steps an iteration. FROZEN is stopped in a third, and evicted while it stands."""
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Tanh(), torch.nn.Linear(4, 1))
    model, optimizer = wrap(manager, net)
    plan = {"end": 1 << 40, "had_extra_step": False}
    manager.register_state_dict_fn("plan", plan.update, lambda: plan)

    def step(*, freezes=False):
        optimizer.zero_grad()
        loss = model(torch.ones(2, 4)).square().mean()
        if freezes:
            (folder / "pid").write_text(str(os.getpid()))
            os.kill(os.getpid(), signal.SIGSTOP)
        loss.backward()
        result = optimizer.step()
        if plan["had_extra_step"] and result.participants == 3:
            plan["end"] = min(plan["end"], result.step + 4)
        return result

    extra_step = None
    while manager.current_step() < plan["end"]:
        # After the extra step the groups are at different places of the loop, so any step may end it.
        if step().step >= plan["end"]:
            break
        result = step()
        if group == JOINER and result.step >= 10 and not (folder / "died").exists():
            (folder / "died").touch()
            raise Crash
        if result.lets_in and not plan["had_extra_step"]:
            plan["had_extra_step"] = True
            extra_step = step(freezes=group == FROZEN).committed
            if group == SURVIVOR:
                os.kill(int((folder / "pid").read_text()), signal.SIGCONT)
    return extra_step, net.state_dict()


@pytest.mark.soak
def test_a_group_that_is_evicted_in_that_step_contributes_no_gradients_of_its_old_weights(tmp_path):
    results = run_groups(3, extra_step_when_a_group_joins, tmp_path, on=Processes(), join="wait")
    has_extra_step_committed, _ = results[FROZEN]
    assert has_extra_step_committed is False
    assert_same_weights([weights for _, weights in results])


def extra_step_when_evicted(manager, group):
    """The weights of group 2 are damaged, so it is evicted. It then makes a third step."""
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(manager, net)

    def step():
        optimizer.zero_grad()
        loss = model(torch.ones(2, 4)).square().mean()
        manager.allreduce(torch.ones(1), "sum").wait()
        loss.backward()
        return optimizer.step()

    is_damaged = False
    extra_step = None
    while manager.current_step() < 30:
        if step().step >= 30:
            break
        result = step()
        if group == 2 and result.step >= 10 and not is_damaged:
            is_damaged = True
            net.weight.data[0, 0] += 1
        if result.is_left_out and extra_step is None:
            extra_step = step().committed
    return extra_step


@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_a_group_that_is_evicted_does_not_commit_that_step(ranks):
    on = Processes(ranks=ranks) if ranks > 1 else None
    results = run_groups(3, extra_step_when_evicted, on=on, join="wait", min_replicas=3)
    assert results[-ranks:] == [False] * ranks


def steps_with_old_gradients(manager, group, calls_submodules):
    """Return whether each step has committed in whose pass group 2 has taken over new weights."""
    net = torch.nn.Sequential(torch.nn.Linear(4, 1))
    model, optimizer = wrap(manager, net)
    commits = []

    def step():
        loss = (net[0] if calls_submodules else model)(torch.ones(2, 4)).square().mean()
        weight = net[0].weight.detach().clone()
        if not calls_submodules:
            # In an extra step, this is the first call that can begin the step.
            manager.start_step()
        loss.backward()
        is_replaced = not torch.equal(weight, net[0].weight)
        result = optimizer.step()
        optimizer.zero_grad()
        if is_replaced and result.step > 1:
            commits.append(result.committed)
        return result

    is_damaged = False
    has_made_extra_step = False
    # Without `current_step()` in its condition, the loop has no iteration start.
    while calls_submodules or manager.current_step() < 30:
        if step().step >= 30:
            break
        result = step()
        if result.step >= 30:
            break
        if group == 2 and result.step >= 10 and not is_damaged:
            is_damaged = True
            net[0].weight.data[0, 0] += 1
        if result.is_left_out and not has_made_extra_step:
            has_made_extra_step = True
            step()
    return commits


@pytest.mark.parametrize(
    "calls_submodules", [pytest.param(True, marks=pytest.mark.soak(release=True)), False]
)
def test_gradients_do_not_count_if_the_state_has_arrived_after_their_forward_pass(
    calls_submodules, caplog
):
    results = run_groups(3, steps_with_old_gradients, calls_submodules, join="wait", min_replicas=3)
    assert results[2] == [False]
    assert "call manager.start_step() before each forward pass" in caplog.text


def test_the_first_step_after_the_scripts_own_checkpoint_commits_with_only_submodules():
    def script(manager, group):
        manager.shutdown()
        manager.load_state_dict({"step": 100, "batches_committed": 200})
        manager.start()
        net = torch.nn.Sequential(torch.nn.Linear(4, 1))
        _, optimizer = wrap(manager, net)
        net[0](torch.ones(2, 4)).sum().backward()
        return optimizer.step().step

    assert run_groups(2, script) == [101, 101]
