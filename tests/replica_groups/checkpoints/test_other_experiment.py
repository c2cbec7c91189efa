"""A run does not pass another experiment's finished training off as its own."""

import sys

import pytest
import torch

import everstep as es
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import make_step, sgd, wrap


@pytest.fixture
def run(tmp_path):
    """Yield a function that runs a job of two groups, and returns the steps that they export."""

    def run_job(words="--seed 1", *, seed=1, lr=0.1, phases=(4,), loop="steps", **options):
        sys.argv[:] = ["train.py", *words.split()]
        torch.manual_seed(seed)
        exports.clear()

        def script(manager, group):
            net = torch.nn.Linear(4, 1)
            model, optimizer = wrap(manager, net, sgd(net, lr))
            es.Checkpointer(manager, tmp_path, every_steps=2, **options)
            for stop in phases:
                if loop == "while":
                    while manager.current_step() < stop:
                        make_step(model, optimizer, torch.ones(4))
                else:
                    for _ in getattr(manager, loop)(stop):
                        make_step(model, optimizer, torch.ones(4))
            exports.append(manager.current_step())

        run_groups(2, script)
        return exports

    exports = run_job.exports = []
    command = sys.argv[:]
    yield run_job
    sys.argv[:] = command


@pytest.mark.parametrize(
    ("loop", "second", "why"),
    [
        ("steps", {"lr": 0.2}, "lr=0.2"),
        ("epochs", {"words": "--seed 2", "seed": 2}, "seed was 1, and is 2"),
    ],
)
def test_a_sweeps_second_run_is_refused_before_its_export(run, loop, second, why):
    assert run(loop=loop) == [4, 4]
    with pytest.raises(es.ConfigError, match=f"{why}.*allow_finished=True"):
        run(loop=loop, **second)
    assert run.exports == []
    assert run(loop=loop, **second, allow_finished=True) == [4, 4]


def test_a_loop_of_the_scripts_own_is_refused_when_its_manager_ends(run):
    run(loop="while")
    with pytest.raises(es.ConfigError, match=r"lr=0\.2"):
        run(loop="while", lr=0.2)


def test_the_same_run_may_come_again_with_another_job_id_and_an_unchosen_seed(run):
    run("--job-id 7", seed=7)
    assert run("--job-id 8", seed=8) == [4, 4]


def test_other_settings_are_no_error_while_steps_remain_even_in_a_later_loop(run):
    run(phases=(2, 4))
    changed = {"words": "--seed 2", "seed": 2, "lr": 0.2, "phases": (2, 6)}
    assert run(**changed) == [6, 6]
    assert run(**changed) == [6, 6]
