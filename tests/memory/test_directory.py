"""With `directory=`, the next job continues where this one has ended, or says why it cannot."""

import os
import re
import shutil
import signal
import textwrap
from pathlib import Path

import pytest
import torch

import everstep as es
from tests.memory.jobs import spans
from tests.memory.stored_jobs import HALT, failed_at, script
from tests.memory.tiny_jobs import folders, joining, order
from tests.support import proc
from tests.support.kit import agents

SOAK = pytest.mark.soak


def contents(directory):
    return {it: it.read_bytes() for it in directory.rglob("*") if it.is_file()}


@pytest.mark.parametrize(
    "how",
    [
        pytest.param("SIGUSR1", marks=pytest.mark.soak(release=True)),
        "stop",
        *(pytest.param(it, marks=SOAK) for it in ("SIGTERM", "SIGINT")),
    ],
)
def test_a_stop_saves_at_the_next_step_and_no_step_runs_twice(job, lighthouse, how):
    source = script(HALT, every_steps=1000)
    first = job(source, options=f"--nproc-per-node 2 {joining(lighthouse)}").until_halted()
    if how == "stop":
        order(lighthouse, "stop")
    else:
        first.agent.kill(signal.Signals[how])
    first.wait(0 if how == "stop" else 92)
    second = job(source, options="--nproc-per-node 2").wait()

    assert (first.steps, first.said("weight")) == (spans((1, 5)), [])
    assert (second.steps, second.said("weight")) == (spans((6, 12)), ["12.0"])
    assert re.search(r"resuming from the stored checkpoint of step 5 \(saved \d+ s ago", second.log)


@pytest.mark.soak(release=True)
def test_a_stop_works_in_the_first_step_of_a_job(job):
    for step in range(2):
        run = job(script("t.halt(str(step))")).until_halted(str(step))
        run.agent.kill(signal.SIGTERM)
        assert run.wait(92).steps == [step + 1]


def test_a_step_that_does_not_end_in_time_leaves_the_previous_checkpoint(job, tmp_path):
    run = job(script("if step == 4: t.halt(); until(bool)"), options="--shutdown-timeout 1")
    run.until_halted().agent.kill(signal.SIGTERM)

    assert "saved step 4" in run.wait(92).log
    assert folders(tmp_path / "kept") == ["step-4"]


def test_without_a_directory_a_stop_says_what_it_discards(job):
    run = job(script(HALT, directory=None)).until_halted()
    run.agent.kill(signal.SIGTERM)

    assert "discards its in-memory checkpoint of step 4" in run.wait(92).log


@pytest.mark.soak(release=True)
def test_the_newest_two_are_kept_and_memory_comes_before_them(job, tmp_path):
    failed_at(job, 2)
    (next((tmp_path / "kept").glob("step-2-*")) / "notes.txt").touch()
    failed_at(job, 4, 6)
    assert [it.name for it in tmp_path.glob("kept/step-2*/*")] == ["notes.txt"]
    assert folders(tmp_path / "kept")[1:] == ["step-4", "step-6"]

    source = script('if step == 10 and once("kill"): die()', setup="say('got', t.memory.restore())")
    run = job(source, "--lr", "0.1", options="--max-restarts 1").wait()
    assert (run.steps, run.said("got")) == (spans((7, 11), (11, 12)), ["True", "True"])
    assert "arguments differ from the stored job's: `--lr 0.1` is new" in run.log


@pytest.mark.soak
def test_a_changed_argument_is_logged_and_is_no_warning(spawn, tmp_path):
    source = """
        import sys, torch, everstep as es
        optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)])
        memory = es.MemoryCheckpointer({"optimizer": optimizer}, directory=sys.argv[1])
        for step in memory.steps(int(sys.argv[2])):
            optimizer.step()
    """
    command = (
        "--standalone",
        agents.script(tmp_path, textwrap.dedent(source)),
        str(tmp_path / "kept"),
    )
    for more in (["2"], ["4", "--log-interval=5"]):
        agent = agents.start_agent(spawn, tmp_path, *command, *more, as_typed=True)
        assert agent.wait() == 0, agent.output()
    assert "INFO the script's arguments differ" in agents.stderr_of(agent)


def test_a_finished_training_can_be_read_and_extended_but_not_run_again(job, tmp_path):
    job(script(stop=5)).wait()
    state = es.MemoryCheckpointer.read(tmp_path / "kept")
    assert (state["progress"], state["model"]["weight"].mean()) == ({"step": 5}, 5)

    for setup in ("pass", "t.memory.restore()"):
        again = job(script(stop=5, setup=setup), options="--max-restarts 3").wait(90)
        assert "this training has finished. Pass another directory" in again.log
        assert not again.steps
    assert "no loop has extended" in job('Tiny(directory="kept").memory.restore()').wait(1).log
    assert job(script(stop=8)).wait().steps == spans((6, 8))


@SOAK
def test_a_failure_after_the_loop_repeats_its_last_steps_in_the_next_job(job):
    source = script(stop=5) + '    if once("export"): die()'
    job(source).wait(1)

    assert job(source).wait().steps == [5]


def test_a_damaged_checkpoint_is_named_and_the_previous_one_is_used(job, tmp_path):
    failed_at(job, 2, 4)
    older, newer = sorted(tmp_path.glob("kept/step-*/shared-*"))
    newer.write_bytes(newer.read_bytes()[:-1] + b"?")
    older.rename(tmp_path / "backup")
    refused = job(script(), options="--max-restarts 3").wait(90)
    assert f"{newer} has a wrong checksum; {older} is missing" in refused.log

    (tmp_path / "backup").rename(older)
    run = job(script()).wait()
    assert f"{newer} has a wrong checksum" in run.log
    assert run.steps == spans((3, 12))
    assert folders(tmp_path / "kept") == ["step-12-final", "step-2", "step-4 set aside"]


def test_another_world_size_model_or_loop_is_refused_and_nothing_is_overwritten(job, tmp_path):
    failed_at(job, 4)
    before = contents(tmp_path / "kept")
    for source, ranks, message in [
        (script(), 2, "the world size has changed from 1 to 2"),
        (script(width=3), 1, "does not fit this script"),
        (script(stop=3), 1, "no step is left"),
    ]:
        run = job(source, options=f"--max-restarts 3 --nproc-per-node {ranks}").wait(90)
        assert message in run.log
        assert not run.steps
    assert contents(tmp_path / "kept") == before


@pytest.mark.soak(release=True)
def test_an_unwritable_directory_is_refused_before_the_first_step(job, tmp_path):
    (tmp_path / "kept").touch()
    run = job(script(), options="--max-restarts 3").wait(90)

    assert re.search("ConfigError: cannot use the directory.*all nodes can write", run.log)
    assert not run.steps


def test_another_launcher_is_refused_at_the_start(tmp_path):
    assert not es.MemoryCheckpointer({"progress": {}}).restore()
    with pytest.raises(es.ConfigError, match=r"nothing would be written.*everstep run"):
        es.MemoryCheckpointer({"progress": {}}, directory=tmp_path).restore()


@pytest.mark.soak(release=True)
def test_a_running_job_keeps_others_out_and_a_dead_one_leaves_its_previous_checkpoint(
    job, tmp_path
):
    failed_at(job, 2)
    (tmp_path / "slow").touch()
    first = job(script(HALT, write_every_s=0.001)).until_halted()
    assert "another running job uses it" in job(script()).wait(90).log

    first.until(lambda: list(tmp_path.glob("kept/incomplete.*")))
    first.agent.kill()
    first.agent.wait()
    (tmp_path / "slow").unlink()
    assert job(script()).wait().steps == spans((3, 12))


def test_a_write_that_outlasts_many_saves_is_reported_and_not_torn(job, tmp_path):
    (tmp_path / "slow").touch()
    run = job(script("if step == 10: t.halt(); die()", write_every_s=0.001)).until_halted()
    run.until_logged("has not finished after")
    (tmp_path / "slow").unlink()
    run.until_logged("wrote")
    state = es.MemoryCheckpointer.read(tmp_path / "kept")
    assert (state["progress"], state["model"]["weight"].mean()) == ({"step": 2}, 2)

    (tmp_path / "halt").unlink()
    assert "saved step 10" in run.wait(1).log


@pytest.mark.soak(release=True)
def test_a_full_storage_is_reported_and_tried_again_while_the_training_continues(job, tmp_path):
    (tmp_path / "full").touch()
    notify = tmp_path / "notify"
    notify.write_text(f"#!/bin/sh\ncat >> {tmp_path}/alerts")
    notify.chmod(0o700)
    (tmp_path / "alerts").touch()
    source = script("time.sleep(0.05)", stop=10**6, every_steps=10**6, write_every_s=0.1)
    run = job(source, options=f"--notify {notify}")
    run.until(lambda: "No space left on device" in (tmp_path / "alerts").read_text())
    (tmp_path / "full").unlink()
    run.until_logged("wrote")

    run.agent.kill(signal.SIGTERM)
    assert "the same command resumes" in run.wait(92).log


@pytest.mark.soak(release=True)
@pytest.mark.parametrize("recovers", [True, pytest.param(False, marks=SOAK)])
def test_the_last_write_outlasts_an_outage_or_else_the_job_has_not_finished(
    job, tmp_path, recovers
):
    (tmp_path / "full").touch()
    run = job(script()).until_logged("No space left on device")
    if recovers:
        (tmp_path / "full").unlink()

    assert ("is NOT in" in run.wait(0 if recovers else 1).log) != recovers
    assert any(tmp_path.glob("kept/progress-*")) == recovers


@pytest.mark.soak(release=True)
def test_discarded_checkpoints_are_set_aside_and_the_next_job_names_them(job, tmp_path):
    failed_at(job, 4)
    job(script("if step == 6: t.memory.discard(); die()")).wait(1)

    assert folders(tmp_path / "kept") == ["step-4 set aside"]
    assert "It does not use step-4" in job(script()).wait().log


@pytest.mark.parametrize("has_own_resume", [pytest.param(True, marks=SOAK), False])
def test_a_repeated_crash_sets_checkpoints_aside_only_if_the_script_resumes_by_itself(
    job, tmp_path, has_own_resume
):
    failed_at(job, 4)
    body = 'if step == 6 and any(map(once, "abc")): t.save(); die()'
    setup = f"t.memory.restore() or {has_own_resume} and t.load()"
    run = job(script(body, setup=setup, stop='t.progress["step"], 12'), options="--max-restarts 2")

    assert run.wait().steps == [5, 6, 7, 7, 7, *range(8 if has_own_resume else 7, 13)]
    assert ("step-4 set aside" in folders(tmp_path / "kept")) == has_own_resume


@pytest.mark.parametrize(
    ("name", "start_method"),
    [
        ("SIGUSR1", None),
        *(pytest.param(it, None, marks=SOAK) for it in ("SIGTERM", "SIGINT", "SIGHUP", "SIGUSR2")),
        *(
            pytest.param(name, start_method, marks=SOAK)
            for name in ("SIGUSR1", "SIGTERM")
            for start_method in ("fork", "spawn")
        ),
    ],
)
def test_a_signal_to_every_process_lets_ranks_and_loaders_finish_the_step(job, name, start_method):
    source = f"""
        import multiprocessing
        from tests.support.loader_server import prepare_loader_server

        if __name__ == "__main__":
            prepare_loader_server()
            t = Tiny(directory="kept", every_steps=1000)
            options = dict(num_workers=1, multiprocessing_context={start_method!r})
            batches = t.memory.iter(torch.utils.data.DataLoader(range(12), **options))
            for step in t.memory.steps(12):
                next(batches)
                t.train()
                if step == 4:
                    t.halt()
                    # A loader asks this whenever a batch is late.
                    assert multiprocessing.active_children(), "the DataLoader worker seems dead"
    """
    options = "--no-standby --signals-to-handle SIGTERM,SIGINT,SIGHUP,SIGUSR2"
    first = job(source, options=options).until_halted()
    for pid in (*(it.pid for it in proc.descendants(first.agent.pid)), first.agent.pid):
        os.kill(pid, signal.Signals[name])

    assert first.wait(92).steps + job(source).wait().steps == spans((1, 12))
    assert "DataLoader worker" not in first.log


@SOAK
def test_the_scripts_own_signal_handlers_still_run(job):
    setup = (
        "import faulthandler; faulthandler.register(signal.SIGUSR1);"
        'signal.signal(signal.SIGHUP, lambda *_: say("handled", "SIGHUP"))'
    )
    body = "if step == 4: signal.raise_signal(signal.SIGHUP); signal.raise_signal(signal.SIGUSR1)"
    run = job(script(body, setup=setup)).wait()

    assert (run.steps, run.said("handled")) == (spans((1, 12)), ["SIGHUP"])
    assert "most recent call first" in run.log


def test_a_job_keeps_its_first_directory_and_says_what_the_next_job_needs(job, tmp_path):
    source = """
        t = Tiny(directory=f"run-{os.getpid()}/kept")
        for step in t.memory.steps(12):
            t.train()
            if step in (4, 8) and RANK == 0 and once(step): die()
    """
    run = job(source, options="--max-restarts 1 --nproc-per-node 2 --no-standby").wait(93)

    (directory,) = tmp_path.glob("run-*/kept")
    assert run.steps == spans((1, 5), (5, 9))
    assert f"this job keeps {directory}. The next job resumes only if it names" in run.log
    assert f"saved step 8 in {directory}" in run.log
    assert "the same command" not in run.log


@SOAK
def test_a_directory_that_is_named_after_the_time_is_reported_before_any_failure(job):
    source = """
        t = Tiny(directory=time.strftime("outputs/%Y-%m-%d/%H-%M-%S/kept"))
        for step in t.memory.steps(12):
            t.train()
            if step == 4: die()
    """
    log = job(source).wait(1).log

    assert "seems to be named after the time of this start" in log
    assert "the same command" not in log


@pytest.mark.extra
def test_a_job_without_room_for_checkpoints_fails_at_its_start(job, limited_memory):
    setup = 't.progress["ballast"] = torch.ones(500 << 20, dtype=torch.uint8)'
    run = job(script(setup=setup), options="--no-standby", prefix=limited_memory(1400)).wait(90)

    assert "in-memory checkpoints are impossible: they need" in run.log


@pytest.mark.extra
def test_without_room_for_a_third_copy_saves_wait_for_a_slow_write(job, limited_memory, tmp_path):
    (tmp_path / "slow").touch()
    setup = 't.progress["ballast"] = torch.ones(280 << 20, dtype=torch.uint8)'
    source = script(stop=6, setup=setup, write_every_s=0.001)
    run = job(source, options="--no-standby", prefix=limited_memory(1650))
    run.until_logged("no room for a third copy")
    (tmp_path / "slow").unlink()

    assert run.wait().said("weight") == ["6.0"]


def test_the_recorded_sample_of_the_format_resumes_and_can_be_read(job, tmp_path):
    sample = Path(__file__).with_name("stored")
    # The script is from a time when Python forked a loader's workers.
    source = 'torch.multiprocessing.set_start_method("fork")\n'
    source += (sample / "train.py.txt").read_text()
    shutil.copytree(sample / "format-1", tmp_path / "kept")
    assert es.MemoryCheckpointer.read(tmp_path / "kept")["model"]["0.weight"].shape == (5, 4)

    assert job(source, "kept", options="--nproc-per-node 2").wait().steps == spans((7, 12))
    job(source, "undisturbed", options="--nproc-per-node 2").wait()
    states = [es.MemoryCheckpointer.read(tmp_path / it) for it in ("kept", "undisturbed")]
    torch.testing.assert_close(*states)


# ---- several nodes


def nodes(job, lighthouse, source, names, count=2):
    options = f"{joining(lighthouse)} --nnodes {count} --node-name"
    return [job(source, options=f"{options} {name}") for name in names]


@pytest.mark.parametrize("count", [2, pytest.param(1, marks=SOAK)])
def test_a_preempted_node_hands_its_step_to_a_spare_at_no_cost_in_restarts(job, lighthouse, count):
    source = script(HALT, every_steps=1000)
    preempted, *others = nodes(job, lighthouse, source, "ab"[:count], count)
    preempted.until_halted()
    others += nodes(job, lighthouse, source, "c", count)
    preempted.agent.kill(signal.SIGTERM)

    runs = [preempted.wait(92), *(it.wait() for it in others)]
    assert sorted(step for run in runs for step in run.steps) == spans((1, 12))


@SOAK
@pytest.mark.parametrize("lost", [0, 1])
def test_a_job_that_waits_for_a_lost_node_writes_its_parts_from_the_replica(
    job, lighthouse, tmp_path, lost
):
    runs = nodes(job, lighthouse, script(HALT), "ab")
    runs.pop(lost).until_halted().agent.kill()
    runs[0].until_logged("wrote").agent.kill(signal.SIGTERM)
    runs[0].wait(92)
    files = sorted(it.name.partition(".")[0] for it in tmp_path.glob("kept/step-4-*/*"))
    assert files == ["checkpoint", "rank-0", "rank-1", "shared-0-of-1"]

    # The same ranks now share one node.
    assert job(script(), options="--nproc-per-node 2").wait().steps == spans((5, 12))


@SOAK
def test_nodes_that_do_not_share_the_directory_are_refused(job, lighthouse):
    setup = "os.mkdir(str(RANK)); os.chdir(str(RANK))"
    for run in nodes(job, lighthouse, script(setup=setup, directory="/proc/self/cwd/kept"), "ab"):
        assert not run.wait(90).steps
        assert "the nodes of ranks 0 and 1 do not share it" in run.log
