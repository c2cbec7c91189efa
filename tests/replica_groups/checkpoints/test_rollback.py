"""`keep_every`, and `everstep rollback` for a job that has ended and for one that runs."""

import errno
import tempfile
import threading

import pytest
import torch

import everstep as es
from everstep.core.messages import Heartbeat
from tests.memory.stored_states import printed_command
from tests.replica_groups.checkpoints.training import (
    Drifting,
    contents,
    diverge,
    saved,
    wait_for_saves,
)
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.waiting import wait_until

DEADLINE_S = 120.0


def test_every_nth_step_is_saved_and_outlives_a_script_without_the_argument(tmp_path):
    Drifting(tmp_path, every_steps=2, keep=1, keep_every=5).run(13, after_step=wait_for_saves)
    assert saved(tmp_path) == [5, 10, 13]
    Drifting(tmp_path, keep=1).run(16)
    assert saved(tmp_path) == [5, 10, 16]


def test_a_step_to_keep_is_not_put_off_by_a_save_that_still_runs(tmp_path, faulty):
    is_due = threading.Event()
    faulty.before = lambda call, path: "step-4/" in path and is_due.wait(DEADLINE_S)
    training = Drifting(faulty.url(tmp_path), every_steps=4, keep_every=5)
    training.run(7, after_step=lambda step: step == 5 and is_due.set())
    assert saved(tmp_path) == [4, 5, 7]


@pytest.mark.parametrize("value", [0, -1, 2.5, "100"])
def test_keep_every_must_be_a_number_of_steps(tmp_path, value):
    with pytest.raises(es.ConfigError, match="keep_every"):
        Drifting(tmp_path, keep_every=value).run(1)


@pytest.fixture
def run(tmp_path):
    """The folder of a job that has ended, with the steps 2, 4 and 6."""
    Drifting(tmp_path / "run", every_steps=2).run(6, after_step=wait_for_saves)
    return tmp_path / "run"


def test_an_ended_job_resumes_from_the_step_and_later_ones_stay_whole(run, rollback):
    later = contents(run / "step-6")
    assert rollback(2, "--folder", run).code == 0
    training = Drifting(run, every_steps=2)
    training.run(12, after_step=wait_for_saves)
    assert (training.began_at, saved(run)) == (2, [2, 8, 10, 12])
    assert contents(run / "set-aside-1/step-6") == later
    training.run(0)
    assert training.began_at == 12


@pytest.mark.parametrize("can_rename", [True, False])
def test_the_printed_undo_brings_the_former_training_back(run, rollback, faulty, can_rename):
    before = contents(run / "step-4")
    said = rollback(2, "--folder", run if can_rename else faulty.url(run)).text
    Drifting(run, every_steps=1).run(4, after_step=wait_for_saves)

    said_of_undo = rollback(*printed_command(said, "to undo this")[1:]).text
    assert saved(run) == [2, 4, 6]
    assert contents(run / "step-4") == before
    training = Drifting(run)
    training.run(0)
    assert training.began_at == 6

    assert rollback(*printed_command(said_of_undo, "to undo this")[1:]).code == 0
    assert saved(run) == [2, 3, 4]


def test_the_heartbeat_tells_of_a_start_from_the_checkpoint_of_a_rollback(run, rollback):
    def heartbeat_after_a_start():
        with es.Manager() as manager:
            manager.register("model", torch.nn.Linear(4, 1))
            checkpointer = es.Checkpointer(manager, run)
            manager.start_step()
            return checkpointer._engine.status.added_to(Heartbeat(), 0.0)

    assert not heartbeat_after_a_start().is_rolled_back
    assert rollback(2, "--folder", run).code == 0
    assert heartbeat_after_a_start().is_rolled_back


def test_a_rollback_to_a_checkpoint_that_was_skipped_accepts_it(tmp_path, rollback):
    training = Drifting(tmp_path / "run", every_steps=2)
    diverge(training, at=3, steps=6)
    assert rollback(6, "--folder", tmp_path / "run").code == 0
    training.run(16, after_step=wait_for_saves)
    assert training.began_at == 6
    training.run(0)
    assert training.began_at == 16


def test_a_job_that_is_out_of_reach_cannot_undo_the_rollback(run, rollback):
    def after_step(step):
        wait_for_saves()
        if step == 7:
            assert rollback(2, "--folder", run).code == 0

    Drifting(run, every_steps=2).run(14, after_step=after_step)
    assert saved(run) == [2]


def test_a_save_that_ends_during_the_rollback_is_skipped(run, rollback, faulty):
    def roll_back(call, path):
        if call == "open" and "step-7/.metadata" in path:
            assert rollback(2, "--folder", run).code == 0

    faulty.before = roll_back
    Drifting(faulty.url(run)).run(7)
    training = Drifting(run)
    training.run(0)
    assert (saved(run), training.began_at) == ([2, 7], 2)


@pytest.mark.soak
def test_a_rollback_that_was_broken_off_is_completed_by_the_same_command(run, rollback, faulty):
    def fail(call, path):
        if call == "rm_file" and path.endswith("step-4/__0_0.distcp"):
            raise OSError(errno.EIO, "Input/output error")

    before = [contents(run / "step-4"), contents(run / "step-6")]
    faulty.before = fail
    assert rollback(2, "--folder", faulty.url(run)).code == 90
    faulty.reset()
    assert rollback(2, "--folder", faulty.url(run)).code == 0
    assert [contents(run / "set-aside-1/step-4"), contents(run / "set-aside-2/step-6")] == before
    training = Drifting(run)
    training.run(0)
    assert training.began_at == 2


def test_a_mistake_gets_its_remedy_and_changes_nothing(run, rollback):
    (run / "step-4/__0_0.distcp").unlink()
    before = contents(run)
    for arguments, remedy in {
        (
            3,
            "--folder",
            run,
        ): "no checkpoint of step 3. The nearest checkpoints are at steps 2, 4, 6",
        (4, "--folder", run): "is damaged: __0_0.distcp is missing",
        (2, "--folder", run / "step-2"): "takes the directory that es.Checkpointer was given",
        (2, "--folder", ""): "--folder is empty",
        (2, "--job", "unheard-of"): "with --folder",
    }.items():
        answer = rollback(*arguments)
        assert answer.code == 90
        assert remedy in answer.text
    assert contents(run) == before


TRAIN = """
import os, sys, threading, torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

with es.Manager() as manager:
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    es.Checkpointer(manager, sys.argv[1], keep_every=10)
    began_at = manager.current_step()
    os.write(1, f"begins at {began_at}\\n".encode())
    for step in manager.steps(25):
        if step == 22 and began_at == 0:
            threading.Event().wait()
        make_step(model, optimizer, torch.randn(2, 4))
"""


@pytest.mark.parametrize(
    ("groups", "ranks"),
    [(2, 1), *(pytest.param(*it, marks=pytest.mark.soak) for it in [(2, 2), (1, 1)])],
)
def test_a_running_job_goes_back_without_a_restart_to_spare(
    spawn, tmp_path, rollback, groups, ranks
):
    run = tmp_path / "run"
    options = ["--no-standby", "--replica-groups", str(groups), "--nproc-per-node", str(ranks)]
    job = start_agent(
        spawn, tempfile.gettempdir(), *options, script(tmp_path, TRAIN), str(run), as_typed=True
    )
    wait_until((run / "step-20/.metadata").exists, DEADLINE_S)
    wait_until(lambda: "no checkpoint of step 3" in rollback(3).text, DEADLINE_S)

    Drifting(tmp_path / "other").run(2)
    assert "start it with its usual" in rollback(2, "--folder", tmp_path / "other").text

    assert "all groups restart" in rollback(10).text
    assert job.wait(DEADLINE_S) == 0, stderr_of(job)
    assert job.stdout_path.read_text().count("begins at 10") == groups * ranks
    assert (saved(run), saved(run / "set-aside-1")) == ([10, 20, 25], [20])
    assert "died" not in stderr_of(job)

    assert rollback(20).code == 0, "the job that has ended last is found"
    assert saved(run) == [10, 20]

    other = "0123456789abcdef"
    (run / f"job-{other}").mkdir()
    (run / f"job-{other}/.owner-99-{other}-0").touch()
    assert "Choose one with --folder" in rollback(10).text
    assert saved(run) == [10, 20]
