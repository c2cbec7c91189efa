"""A run does not pass another experiment's finished training off as its own."""

import io
import sys
import threading

import pytest
import torch

import everstep as es
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.kit.groups import run_groups
from tests.support.kit.loop import make_step, sgd, wrap


class Interrupted(Exception):
    pass


def export(model):
    torch.save(model.module.state_dict(), io.BytesIO())


def evaluate(model):
    with torch.no_grad():
        model.module(torch.ones(4))


def pickle_whole(model):
    torch.save(model.module, io.BytesIO())


def do_nothing(model):
    pass


def interrupt(model):
    raise Interrupted


@pytest.fixture
def run(tmp_path):
    """Yield a function that runs a job of two groups, and returns the steps that they export."""

    def run_job(words="--seed 1", *, seed=1, lr=0.1, phases=(4,), loop="steps", **options):
        sys.argv[:] = ["train.py", *words.split()]
        torch.manual_seed(seed)
        exports.clear()
        between = options.pop("between", do_nothing)
        after = options.pop("after", export)

        def train(manager, model, optimizer, stop):
            if loop != "while":
                for _ in manager.steps(stop):
                    make_step(model, optimizer, torch.ones(4))
                return
            while manager.current_step() < stop:
                # A loop may begin with a save, a validation or a rollout.
                export(model)
                evaluate(model)
                make_step(model, optimizer, torch.ones(4))

        def job(manager, group):
            net = torch.nn.Linear(4, 1)
            model, optimizer = wrap(manager, net, sgd(net, lr))
            counts = {"first": 0}
            manager.register("counts", counts)
            checkpointer = es.Checkpointer(manager, tmp_path, every_steps=2, **options)
            if loop == "while":
                counts["first"] = manager.current_step()
            for stop in phases:
                train(manager, model, optimizer, stop)
                if stop != phases[-1]:
                    checkpointer.wait_for_save()
                    both_have_saved.wait()
                    between(model)
            after(model)
            exports.append(manager.current_step())

        both_have_saved = threading.Barrier(2, timeout=60)
        run_groups(2, job, find_state=False)
        return exports

    exports = run_job.exports = []
    command = sys.argv[:]
    yield run_job
    sys.argv[:] = command


@pytest.mark.parametrize(
    ("loop", "second", "why"),
    [
        ("steps", {"lr": 0.2}, "lr=0.2"),
        pytest.param(
            "steps", {"lr": 0.2, "after": evaluate}, "lr=0.2", marks=pytest.mark.soak(release=True)
        ),
        pytest.param(
            "steps",
            {"lr": 0.2, "after": pickle_whole},
            "lr=0.2",
            marks=pytest.mark.soak(release=True),
        ),
        pytest.param("while", {"lr": 0.2}, "lr=0.2", marks=pytest.mark.soak(release=True)),
        ("steps", {"words": "--seed 2", "seed": 2}, "seed was 1, and is 2"),
    ],
)
def test_a_sweeps_second_run_is_refused_before_its_export(run, loop, second, why):
    assert run(loop=loop) == [4, 4]
    with pytest.raises(es.ConfigError, match=f"{why}.*allow_finished=True"):
        run(loop=loop, **second)
    assert run.exports == []
    assert run(loop=loop, **second, allow_finished=True) == [4, 4]


def test_a_run_that_exports_nothing_is_refused_when_its_manager_ends(run):
    run()
    with pytest.raises(es.ConfigError, match=r"lr=0\.2"):
        run(lr=0.2, after=do_nothing)


@pytest.mark.parametrize(
    "loop", [pytest.param("steps", marks=pytest.mark.soak(release=True)), "while"]
)
def test_a_finished_training_may_get_more_steps_or_another_loop(run, loop):
    run(loop=loop)
    assert run(loop=loop, lr=0.2, phases=(6,)) == [6, 6]
    assert run(loop=loop, lr=0.3, phases=(6, 8)) == [8, 8]


def test_a_job_that_has_failed_between_two_loops_resumes_with_other_settings(run):
    with pytest.raises(Interrupted):
        run(phases=(2, 4), between=interrupt)
    assert run(phases=(2, 4), lr=0.2, between=export) == [4, 4]


WITHOUT_BLOCK = """
import sys, torch
import everstep as es
from tests.support.kit.loop import make_step, sgd, wrap

folder, rate, end = sys.argv[1:]
manager = es.Manager().start()
manager.leave_with_script()
net = torch.nn.Linear(4, 1)
model, optimizer = wrap(manager, net, sgd(net, float(rate)))
es.Checkpointer(manager, folder)
for _ in manager.steps(3):
    make_step(model, optimizer, torch.ones(4))
if end == "loop":
    for _ in manager.steps(5):
        with torch.no_grad():
            model(torch.ones(4))
        make_step(model, optimizer, torch.ones(4))
if end == "export" and manager.rank == 0:
    torch.save(net.state_dict(), f"{folder}/{rate}.pt")
"""


@pytest.mark.soak(release=True)
def test_a_script_without_a_block_exits_with_90_unless_it_has_a_further_loop(spawn, tmp_path):
    command = [
        "--replica-groups=auto",
        "--nproc-per-node=2",
        script(tmp_path, WITHOUT_BLOCK),
        str(tmp_path),
    ]
    for words, code in (
        ("0.1 export", 0),
        ("0.2 export", 90),
        ("0.2 nothing", 90),
        ("0.2 loop", 0),
    ):
        job = start_agent(spawn, tmp_path, *command, *words.split())
        assert job.wait(120) == code, stderr_of(job)
        assert ("is another experiment" in stderr_of(job)) == bool(code)
    assert not (tmp_path / "0.2.pt").exists()


def test_the_same_run_may_come_again_with_another_job_id_and_an_unchosen_seed(run):
    run("--job-id 7", seed=7)
    assert run("--job-id 8", seed=8) == [4, 4]


def test_other_settings_are_no_error_while_steps_remain_even_in_a_later_loop(run):
    run(phases=(2, 4))
    changed = {"words": "--seed 2", "seed": 2, "lr": 0.2, "phases": (2, 6)}
    assert run(**changed) == [6, 6]
    assert run(**changed) == [6, 6]
