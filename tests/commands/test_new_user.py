"""What people try first at the command line does what they expect."""

import os
import select
import subprocess
import sys
import termios

import pytest

from everstep import cli
from everstep.core.messages import Switch
from tests.lighthouse.server import expect, lighthouse
from tests.link.parties import Member

DEADLINE_S = 60.0


@pytest.fixture
def job():
    """Yield the options that name a running job."""
    with lighthouse() as running, Member(running.url, "a") as member:
        expect(member, Switch)
        yield ["--lighthouse", running.address, "--job", "job"]


def exit_code(*arguments):
    with pytest.raises(SystemExit) as ended:
        cli.main(list(arguments))
    return ended.value.code or 0


@pytest.mark.parametrize(
    ("typed", "meant"), [("stauts", "status"), ("RUN x.py", "run"), ("config shwo", "config show")]
)
def test_a_mistyped_command_gets_a_suggestion(typed, meant, capsys):
    assert exit_code(*typed.split()) == 2
    assert f"did you mean `everstep {meant}`?" in capsys.readouterr().err


def test_status_without_a_job_says_first_that_none_runs_here(capsys):
    assert exit_code("status", "--job", "absent") == 90
    assert capsys.readouterr().err.startswith("everstep: no job named absent is running here.")


@pytest.mark.parametrize("given", [[], ["night.html"]])
def test_report_names_its_file(given, job, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert exit_code("report", *given, *job) == 0
    (file,) = tmp_path.glob("*.html")
    assert capsys.readouterr().out == f"the report is in {file}\n"


def test_q_leaves_top_and_the_terminal_is_as_before(job):
    keyboard, terminal = os.openpty()
    before = termios.tcgetattr(terminal)
    command = [sys.executable, "-m", "everstep", "top", *job]
    top = subprocess.Popen(command, stdin=terminal, stdout=terminal)
    try:
        screen = b""
        while b"last failure" not in screen:
            assert select.select([keyboard], [], [], DEADLINE_S)[0]
            screen += os.read(keyboard, 4096)
        os.write(keyboard, b"q")
        assert top.wait(DEADLINE_S) == 0
        assert termios.tcgetattr(terminal) == before
    finally:
        top.kill()
        top.wait()
        os.close(keyboard)
        os.close(terminal)
