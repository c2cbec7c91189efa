"""A real terminal of 80 by 24 characters."""

import contextlib
import shutil
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

START_S = 30.0

Tmux = Callable[..., str]


@contextlib.contextmanager
def tmux(folder: Path) -> Iterator[Tmux]:
    """A server of its own, which runs tmux's commands; it ends with the block."""
    program = shutil.which("tmux")
    assert program is not None, "this test needs a terminal: apt-get install tmux"

    def run(*command: str) -> str:
        common = [program, "-S", str(folder / "socket"), "-f", "/dev/null"]
        return subprocess.run(
            [*common, *command], check=True, capture_output=True, text=True, timeout=START_S
        ).stdout

    run("new-session", "-d", "-x", "80", "-y", "24", "env -u COLUMNS -u LINES sh")
    try:
        yield run
    finally:
        run("kill-server")
