"""The log of a job with in-memory checkpoints says what has happened, and nothing else."""

import re
import shutil
import signal
import textwrap

import pytest

from everstep.core.status.explanation import headline
from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from tests.memory.jobs import DEADLINE_S
from tests.memory.tiny_jobs import joining, order
from tests.support.kit.agents import ROOT

STOPPED_AFTER_5 = """
    t = Tiny(directory="kept", every_steps=1000)
    for step, _ in t.memory.enumerate(torch.utils.data.DataLoader(range(int(sys.argv[1]), 99))):
        t.train()
        if step == 4: t.halt()
        if step == 8: break
"""


def test_after_a_stop_no_step_is_called_repeated_unless_something_differs(job, tmp_path):
    first = job(STOPPED_AFTER_5, "0").until_halted()
    first.agent.kill(signal.SIGTERM)
    first.wait(92)
    (tmp_path / "kept").rename(tmp_path / "stopped")

    logs = []
    for first_sample in ("0", "1"):
        shutil.copytree(tmp_path / "stopped", tmp_path / "kept")
        logs.append(job(STOPPED_AFTER_5, first_sample).wait().log)
        shutil.rmtree(tmp_path / "kept")
    same, other = logs
    assert "resuming from the stored checkpoint of step 5" in same
    assert not re.search("repeated|compare|differs", same)
    assert "step 6 differs from what the checkpoint expects: rank 0 has a different batch" in other


def summary_with_checkpoint(run, lighthouse):
    target = LinkTarget(url=lighthouse.url, credentials=Credentials(job_id="default"))
    run.until_halted().until(lambda: (job_status(target)["summary"]["memory"] or {}).get("step"))
    return job_status(target)["summary"]


@pytest.mark.parametrize(
    ("directory", "answer"),
    [
        ("kept", "saves a checkpoint to"),
        pytest.param(None, "checkpoint is discarded", marks=pytest.mark.soak(release=True)),
    ],
)
def test_a_stop_says_what_this_job_does(job, lighthouse, directory, answer):
    source = f"""
        t = Tiny(directory={directory!r})
        for step in t.memory.steps(9):
            t.train()
            if step == 4: t.halt()
    """
    run = job(source, options=joining(lighthouse))
    summary_with_checkpoint(run, lighthouse)
    said = order(lighthouse, "stop")
    run.wait()

    assert answer in said
    assert ("saves" in said, "discarded" in said) == (bool(directory), not directory)


def test_the_status_counts_no_failure_for_the_start_of_the_next_job(job, lighthouse, tmp_path):
    source = """
        t = Tiny(directory="kept")
        for step in t.memory.steps(int(sys.argv[1])):
            t.train()
            if step == 6: t.halt()
    """
    job(source, "4").wait()
    run = job(source, "9", options=joining(lighthouse))
    summary = summary_with_checkpoint(run, lighthouse)
    (tmp_path / "halt").unlink()
    run.wait()

    (resume,) = summary["memory"]["resumes"]
    assert (resume["step"], resume["reason"], resume["follows_failure"]) == (4, "next-job", False)
    stored = rf"\nstored checkpoint of step 4, \d+ s ago, [\d.]+ kB, in {tmp_path}/kept/step-4-"
    assert re.search(stored, headline(summary)), headline(summary)
    assert "repeated" not in headline(summary)


def test_the_summary_counts_the_steps_in_the_loop_and_after_it_once(job):
    source = """
        t = Tiny()
        second = torch.optim.SGD([torch.zeros(1)])
        def train():
            t.train()
            second.step()
            time.sleep(0.02)
        for _ in t.memory.steps(61):
            train()
        for _ in range(int(sys.argv[1])):
            train()
    """
    for after_loop in (0, 3):
        assert f"summary: step {61 + after_loop}," in job(source, str(after_loop)).wait().log


def test_a_job_on_one_machine_says_in_one_line_how_to_see_its_status(job, spawn, tmp_path):
    run = job("say('begun', 1); until(bool)", options="--standalone")
    run.until(lambda: run.said("begun"))

    (command,) = re.findall(r"run: everstep (.*)", run.log)
    assert re.fullmatch(r"status --job \w+", command)
    status = spawn(["-m", "everstep.cli", *command.split()], env={"TMPDIR": str(tmp_path)})
    assert status.wait(DEADLINE_S) == 0, status.output()
    run.agent.kill(signal.SIGTERM)
    run.wait(92)


def test_a_script_that_cannot_exit_is_not_said_to_hang_and_its_thread_is_named(job):
    source = """
        import threading
        t = Tiny()
        for _ in t.memory.steps(30):
            t.train()
        def upload():
            threading.Event().wait()
        threading.Thread(target=upload, name="uploader").start()
        threading.Thread(target=upload, name="harmless", daemon=True).start()
    """
    run = job(source, options="--ft-learned-timeout-floor 0.2").until_logged("cannot exit")
    run.agent.kill(signal.SIGTERM)
    run.wait(92)

    said = "after the script's end: rank 0 cannot exit because of the non-daemon thread 'uploader' "
    assert f"{said}at script0.py:10." in run.log


def test_the_guides_progress_bar_begins_at_the_resumed_step_and_ends_at_the_last(job):
    pytest.importorskip("tqdm")
    guide = (ROOT / "docs/guides/memory-checkpoints.md").read_text()
    (loop,) = (it for it in re.findall(r"```python\n(.*?)```", guide, re.DOTALL) if "tqdm(" in it)
    setup = """
        from tqdm import tqdm
        t, progress, stop = Tiny(), {"steps": 0}, 20
        objects = {**t.objects, "bar": progress}
        memory = t.memory = es.MemoryCheckpointer(objects, every_steps=2, directory="kept")
        def train(step):
            t.train()
            if step == 4: t.halt()
    """
    source = textwrap.dedent(setup) + loop
    first = job(source).until_halted()
    first.agent.kill(signal.SIGTERM)
    first.wait(92)

    bars = re.findall(r"(\d+)%\|.*?\| (\d+)/20 ", job(source).wait().log)
    assert (bars[0], bars[-1]) == (("25", "5"), ("100", "20"))
