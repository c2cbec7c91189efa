"""What a new user sees in a real terminal, tmux, is what has happened."""

import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.kit.agents import ROOT
from tests.support.tmux import tmux
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extra

PATIENCE_S = 120.0
COLUMNS = 80
OURS = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d,\d{3} ((?:INFO|WARNING|ERROR) .*)")
BAR = re.compile(r"\[group \d\]: *\d+%\|[^|]*\| *(\d+)/\d+ \[[^\[]*")
ACCURACY = re.compile(r"\[group \d\]:epoch \d+ step (\d+) accuracy [\d.]+")
INNER_NAME = re.compile(r"\w#\d|\w=|quorum|incarnation|rendezvous|member|history")


class Session:
    """A shell in `folder`, and a second one for commands."""

    def __init__(self, terminal, folder):
        self._terminal = terminal
        self._folder = folder
        self._variables = {
            "PATH": f"{Path(sys.executable).parent}:{os.defpath}",
            "TMPDIR": str(folder),
            "LANG": "C.UTF-8",
        }

    def open(self, window, command):
        """Run a command in a new window, which stays open after it."""
        variables = [f"{name}={value}" for name, value in self._variables.items()]
        shell = ["env", "-i", *variables, "sh", "-c", f"{command}; echo exit code $?; read _"]
        self._terminal("new-window", "-n", window, "-c", str(self._folder), shlex.join(shell))

    def lines(self, window="job"):
        """Return all that the window has shown. A line that has wrapped is joined again."""
        shown = self._terminal("capture-pane", "-p", "-J", "-S", "-", "-t", window)
        return [line.rstrip() for line in shown.rstrip().splitlines()]

    def wait_for(self, pattern, window="job"):
        def is_shown():
            return re.search(pattern, "\n".join(self.lines(window)))

        try:
            wait_until(is_shown, PATIENCE_S, what=pattern, every_s=0.2)
        except AssertionError as error:
            raise AssertionError("\n".join(self.lines(window))) from error

    def everstep(self, *words):
        command = ["everstep", *words]
        return subprocess.check_output(command, env=self._variables, text=True, timeout=PATIENCE_S)


def one(lines, pattern):
    found = [match for line in lines if (match := re.fullmatch(pattern, line))]
    assert len(found) == 1, (pattern, lines)
    return found[0]


def test_the_native_example_shows_a_kill_a_drain_and_a_stop_as_they_happened(tmp_path):
    example = (ROOT / "examples/train.py").read_text().splitlines()
    command = one(example, r" +(everstep run .* examples/train.py --steps \d+)")[1]
    # Without the option, the screen also has the launcher's second start.
    command = command.replace("--replica-groups auto ", "")
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    with tmux(tmp_path) as terminal:
        session = Session(terminal, tmp_path)
        # With a hundred times the steps, the job cannot finish before it is stopped.
        session.open("job", command + "00")
        session.wait_for(ACCURACY)
        session.everstep("kill", "1")
        session.wait_for("is back")
        session.everstep("drain", "0")
        # Group 1 takes the bar over.
        session.wait_for(r"\[group 1\]:epoch")
        session.open("events", "everstep events")
        session.wait_for("exit code 0", "events")
        events = [json.loads(line) for line in session.everstep("events", "--json").splitlines()]
        session.everstep("stop")
        session.wait_for(r"\nexit code \d")
        *screen, end = session.lines()
        sentences = session.lines("events")
    print(*screen, *sentences, sep="\n")
    assert end == "exit code 0"

    # Each line is whole, and each group has left one bar behind.
    for line in screen:
        assert any(form.fullmatch(line) for form in (OURS, BAR, ACCURACY)), line
    bars = [match for line in screen if (match := BAR.fullmatch(line))]
    assert len(bars) == 2
    assert all(len(bar[0]) <= COLUMNS for bar in bars)
    ours = [match[1] for line in screen if (match := OURS.fullmatch(line))]
    assert not [line for line in ours + sentences if INNER_NAME.search(line)]
    for line in ours:
        assert events[0]["job_id"] not in line or "/jobs/" in line or "--job" in line

    # The kill is the only failure.
    one(ours, r"INFO .* restart \(pass --replica-groups auto to start only once\).*")
    death = one(ours, r"(WARNING|ERROR) .*")[0]
    assert death.startswith("WARNING group 1 died (killed by `everstep kill`")
    assert death.endswith("0 steps lost; restart 1")
    assert [it["replica_id"] for it in events if it["kind"] == "group-failed"] == ["1"]
    one(sentences, r".* group 1 died: killed by `everstep kill`.*; restart 1")
    one(sentences, r".* group 0 has left")

    # The steps agree with the script's own count, and with the files.
    back = one(ours, r"INFO \[group 1, .* is back, .* from step (\d+) on \(2 groups\)")
    drained = one(ours, r"INFO \[group 0, .* at step (\d+), as requested; the others continue")
    stopped = one(ours, r"INFO \[group 1, .* at step (\d+), as requested; .* the job ends")
    copied = max(it["step"] for it in events if it["kind"] == "recovery-ended")
    assert copied < int(back[1]) <= int(drained[1])
    # A group that has just left is no longer the main one, so its bar may lack the last step.
    for bar, left in zip(bars, (drained, stopped), strict=True):
        assert int(left[1]) - int(bar[1]) in (0, 1)
    saved = max(int(path.name[5:]) for path in tmp_path.glob("checkpoints/step-*"))
    assert saved == int(stopped[1])
    assert ours[-1] == f"INFO saved step {saved}; the same command resumes from there"
    validated = {int(match[1]) for line in screen if (match := ACCURACY.fullmatch(line))}
    assert validated | {int(drained[1])} >= set(range(250, saved, 250))
