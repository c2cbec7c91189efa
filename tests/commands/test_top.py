"""`everstep top` in a real terminal: tmux, in the sizes that people have."""

import sys
from pathlib import Path

import pytest

from everstep.core.messages import Switch
from tests.lighthouse.server import expect, lighthouse
from tests.link.parties import Member
from tests.support.tmux import tmux
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extra

START_S = 30.0


def test_top_fits_into_the_terminal_follows_its_size_and_the_job_and_leaves_nothing_behind(
    tmp_path: Path,
) -> None:
    def screen() -> str:
        return terminal("capture-pane", "-p")

    with lighthouse() as running, tmux(tmp_path) as terminal:
        with Member(running.url, "a") as member:
            expect(member, Switch)
            command = (
                f"{sys.executable} -m everstep.cli top --lighthouse {running.address} --job job"
            )
            terminal("send-keys", f"echo before; {command}; echo ended with $?", "Enter")
            wait_until(lambda: "STARTING  1 of 1 groups" in screen(), START_S)
            lines = screen().splitlines()
            assert len(lines) <= 24
            assert "before" not in screen(), "it has the whole screen for itself"
            assert lines[0].startswith("STARTING"), "nothing has scrolled away"
            (head,) = [line for line in lines if line.startswith("group")]
            assert head.split() == [
                "group",
                "host",
                "state",
                "for",
                "step",
                "restarts",
                "last",
                "failure",
            ]
            terminal("resize-window", "-x", "200", "-y", "50")
            wait_until(lambda: len(screen().splitlines()) > 24, START_S)
            assert screen().startswith("STARTING  1 of 1 groups")
        wait_until(lambda: "group a failed: " in screen(), START_S)
        assert screen().startswith("WAITING  0 of 1 groups")
        terminal("send-keys", "C-c")
        wait_until(lambda: "ended with 130" in screen(), START_S)
        assert "before" in screen(), "the terminal shows again what it did"
        assert "Traceback" not in screen()
