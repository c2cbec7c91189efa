"""Everstep's loops know their boundaries."""

import random
import subprocess
import sys

import pytest
import torch

import everstep as es
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import assert_same_weights, make_step, wrap
from tests.support.kit.rejoins import with_a_rejoin


def updates_as_ppo_does(run, seed):
    net = torch.nn.Linear(4, 1)
    model, optimizer = wrap(run.manager, net)
    starts = []
    for step in run.manager.steps(1 << 40):
        if step >= run.end:
            break
        starts.append(step)
        for _ in range(random.Random(f"{seed} {step}").randint(3, 12)):
            run.note(make_step(model, optimizer, run.batch(2, 4)))
    return starts, net.state_dict()


@pytest.mark.parametrize(
    "join", [pytest.param("wait", marks=pytest.mark.soak(release=True)), "run_along"]
)
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(30), marks=pytest.mark.soak)])
def test_a_group_enters_at_the_top_however_many_steps_an_iteration_has(join, seeds):
    for seed in seeds:
        survivor, rejoined = with_a_rejoin(updates_as_ppo_does, seed, join=join)
        assert set(rejoined.seen[0]) <= set(survivor.seen[0])
        assert_same_weights([survivor.seen[1], rejoined.seen[1]])


OUR_LOOPS = """
import sys, torch, everstep as es
from torch.utils.data import DataLoader
from tests.support.kit.loop import make_step, wrap

def train(batches):
    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        for x in batches(manager):
            make_step(model, optimizer, x)
            manager.current_step()
    return any("guessed_loop" in name for name in sys.modules)

def by_sampler(manager):
    sampler = es.DistributedSampler(manager, data, batch_size=1)
    for _ in sampler.epochs(2):
        yield from sampler.batches(DataLoader(data, batch_sampler=sampler))

data = torch.ones(3, 1)
assert not train(lambda manager: (data for _ in manager.steps(3)))
assert not train(by_sampler)
assert train(lambda manager: data)
"""


def test_only_a_script_without_our_loops_loads_the_guesses():
    subprocess.run([sys.executable, "-c", OUR_LOOPS], check=True, timeout=120)


def test_a_stop_waits_for_the_top_so_that_the_resume_computes_no_step_twice(tmp_path):
    def script(manager, group, stops_at):
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        es.Checkpointer(manager, tmp_path)
        try:
            for step in manager.steps(10**9 if stops_at else len(steps[0]) + 2):
                steps[group].append(step)
                make_step(model, optimizer, torch.ones(1))
                manager.allreduce(torch.ones(1)).wait()
                if step == stops_at:
                    manager.drain()
        except es.GroupDrained as drained:
            manager.__exit__(None, drained, None)

    steps = {0: []}
    run_groups(1, script, 3)
    run_groups(1, script, None)
    assert steps[0] == list(range(len(steps[0])))


def test_a_checkpoint_fits_a_loop_that_the_user_has_made_longer(tmp_path):
    for stop in (2, 4):
        with es.Manager() as manager:
            model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
            es.Checkpointer(manager, tmp_path)
            numbers = [n for n in manager.steps(stop) if make_step(model, optimizer, torch.ones(1))]
    assert numbers == [2, 3]


def test_steps_begin_at_the_scripts_own_step():
    with es.Manager() as manager:
        model, optimizer = wrap(manager, torch.nn.Linear(1, 1))
        steps = [it for it in manager.steps(40, 42) if make_step(model, optimizer, torch.ones(1))]
        assert steps == [40, 41]
        with pytest.raises(es.ConfigError, match="has already joined the job at step 42"):
            manager.steps(50, 60)
