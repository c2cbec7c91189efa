"""The class that runs the benchmarks' jobs says why a job has failed, and leaves nothing behind."""

import importlib
import sys
from pathlib import Path
from types import ModuleType

import pytest

SAYS_AND_WAITS = """
import signal, sys
print("a warning", file=sys.stderr, flush=True)
print('a plain line\\n{"step": 1}', flush=True)
signal.pause()
"""
LAUNCHER = """
import os, signal, subprocess, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
worker = subprocess.Popen([sys.executable, "-c", "import signal; signal.pause()"])
print('{"pid": %d}' % worker.pid, flush=True)
signal.sigwait([signal.SIGTERM])
worker.kill()
worker.wait()
"""


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    monkeypatch.syspath_prepend(str(Path(__file__).parents[2] / "bench"))
    return importlib.import_module("workers.job")


def test_a_process_that_ends_by_itself_fails_any_wait_with_the_end_of_its_log(
    bench: ModuleType,
) -> None:
    with bench.Job() as job:
        job.start("group 1", [sys.executable, "-c", "import no_such_module"])
        with pytest.raises(bench.JobFailed, match=r"(?s)group 1 has ended.*code 1.*no_such_module"):
            job.until(lambda: False, "all train")


def test_an_exit_code_fails_a_job_that_runs_to_its_end(bench: ModuleType) -> None:
    with bench.Job() as job:
        waits = job.start("rank 0", [sys.executable, "-c", SAYS_AND_WAITS])
        fails = job.start("rank 1", [sys.executable, "-c", "raise SystemExit(3)"])
        with pytest.raises(bench.JobFailed, match="rank 1 has ended with exit code 3"):
            job.until_done(waits, fails)


def test_a_deadline_says_what_was_awaited_and_what_was_printed(bench: ModuleType) -> None:
    with bench.Job() as job:
        group = job.start("group 0", [sys.executable, "-c", SAYS_AND_WAITS])
        assert job.next_report(group) == {"step": 1}
        job.patience_s = 0.0
        with pytest.raises(
            bench.JobTimedOut, match=r"(?s)group 0 reports.*a warning\na plain line"
        ):
            job.next_report(group)


def test_a_kill_fails_nothing_and_the_end_of_the_job_ends_all(bench: ModuleType) -> None:
    with bench.Job() as job:
        launcher = job.launch("the launcher", [sys.executable, "-c", LAUNCHER])
        victim, other = (job.start(it, [sys.executable, "-c", SAYS_AND_WAITS]) for it in "ab")
        pids = [launcher.pid, job.next_report(launcher)["pid"], victim.pid, other.pid]
        victim.kill()
        job.until(lambda: victim.has_ended, "the victim ends")
        job.pause(0.05)
    assert [pid for pid in pids if Path(f"/proc/{pid}").exists()] == []
    assert not job.folder.exists()
