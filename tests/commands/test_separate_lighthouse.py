"""A plain `everstep lighthouse` serves its user's jobs from any shell, and keeps its token."""

import signal
import socket

import pytest

from everstep.link.discovery.local_lighthouses import token_for
from tests.launcher.reports.unattended_job import everstep
from tests.releases.recorded import source_of
from tests.support.kit.agents import script, start_agent
from tests.support.waiting import wait_until

WAITS = "import signal; print('up', flush=True); signal.pause()"
DEADLINE_S = 60.0


@pytest.fixture
def address():
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return f"127.0.0.1:{probe.getsockname()[1]}"


@pytest.fixture
def shells(tmp_path):
    """Return three values of TMPDIR."""
    folders = [tmp_path / it for it in "abc"]
    for folder in folders:
        folder.mkdir()
    return folders


def start_lighthouse(spawn, shell, address, **variables):
    words = ["-m", "everstep.cli", "lighthouse", "--bind", address]
    lighthouse = spawn(words, env={"TMPDIR": str(shell), **variables})
    lighthouse.expect_line("listening")
    return lighthouse


def start_job(spawn, shell, address, **variables):
    options = ("--lighthouse", address, "--rdzv-id", "night", "--no-standby")
    job = start_agent(spawn, shell, *options, script(shell, WAITS), as_typed=True, **variables)
    job.expect_line("up")
    return job


def end(process):
    process.kill(signal.SIGTERM)
    process.wait()


def stop_after_reconnect(spawn, shell, job):
    wait_until(lambda: "night" in everstep(spawn, shell, "jobs"), DEADLINE_S, every_s=0.5)
    assert "job night: " in everstep(spawn, shell, "status")
    everstep(spawn, shell, "stop")
    assert job.wait() == 0


def test_the_lighthouse_its_restart_the_job_and_the_commands_may_each_have_another_tmpdir(
    spawn, shells, address
):
    first = start_lighthouse(spawn, shells[0], address)
    job = start_job(spawn, shells[1], address)
    end(first)
    assert token_for(f"http://{address}") is None
    second = start_lighthouse(spawn, shells[2], address)
    stop_after_reconnect(spawn, shells[0], job)
    end(second)


def test_without_a_usable_home_it_says_that_tmpdir_must_be_the_same(spawn, shells, address):
    (shells[1] / "file").touch()
    home = {"XDG_STATE_HOME": str(shells[1] / "file")}
    lighthouse = start_lighthouse(spawn, shells[0], address, **home)
    assert "only jobs with the same TMPDIR" in lighthouse.output()
    stop_after_reconnect(spawn, shells[0], start_job(spawn, shells[0], address, **home))
    end(lighthouse)


@pytest.mark.cold
@pytest.mark.soak
def test_it_takes_over_a_running_job_of_release_0_10(spawn, tmp_path, shells, address):
    release = {"PYTHONPATH": source_of("0.10.0", tmp_path)}
    old = start_lighthouse(spawn, shells[0], address, **release)
    job = start_job(spawn, shells[0], address, **release)
    end(old)
    new = start_lighthouse(spawn, shells[0], address)
    stop_after_reconnect(spawn, shells[1], job)

    later_job = start_job(spawn, shells[0], address, **release)
    stop_after_reconnect(spawn, shells[1], later_job)
    end(new)
