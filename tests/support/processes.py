"""Real processes for tests: started, heard line by line, killed by pid, and gone at the end."""

import contextlib
import os
import select
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import IO

from tests.support import proc
from tests.support.fork_server import ROOT, ForkingPopen
from tests.support.waiting import wait_until

DEADLINE_S = 60.0  # for a process that imports torch, on a machine that does other things, too
KILL_TIMEOUT_S = 20.0
# A process that was killed, or whose parent was, takes a moment to end.
DYING_S = 5.0
OUTPUT_SHOWN_CHARS = 4000
CHUNK_BYTES = 1 << 16


class Spawned:
    """A python process in a session of its own. Its output goes to `stdout_path` and `stderr_path` as it comes."""

    def __init__(
        self, process: subprocess.Popen[bytes], stdout_path: Path, stderr_path: Path
    ) -> None:
        self.process = process
        self.pid = process.pid
        self.stdout_path = stdout_path
        self.stderr_path = stderr_path
        self._lines: list[str] = []
        self._read = 0
        self._is_at_end = False
        self._changed = threading.Condition()
        self._reader: threading.Thread | None = None

    def start_reading(self) -> None:
        """Drain stdout from now on, so that the child never blocks on a full pipe."""
        self._reader = threading.Thread(
            target=self._drain, name=f"stdout of {self.pid}", daemon=True
        )
        self._reader.start()

    def read_line(self, deadline_s: float = DEADLINE_S) -> str:
        """The next line of stdout without its newline; fails at the end of output or after `deadline_s`."""
        return self.expect_line(lambda _line: True, deadline_s)

    def expect_line(
        self, wanted: str | Callable[[str], object], deadline_s: float = DEADLINE_S
    ) -> str:
        """The next line that contains (or satisfies) `wanted`; lines before it are skipped."""
        fits = (lambda line: wanted in line) if isinstance(wanted, str) else wanted
        deadline = time.monotonic() + deadline_s
        with self._changed:
            while True:
                while self._read < len(self._lines):
                    line = self._lines[self._read]
                    self._read += 1
                    if fits(line):
                        return line
                if self._is_at_end:
                    raise AssertionError(f"output ended without {wanted!r}\n{self.output()}")
                if not self._changed.wait(deadline - time.monotonic()):
                    raise AssertionError(f"no {wanted!r} within {deadline_s:g} s\n{self.output()}")

    def send(self, text: str) -> None:
        """Write a line to its stdin."""
        assert self.process.stdin is not None
        self.process.stdin.write(text.encode() + b"\n")
        self.process.stdin.flush()

    def wait(self, deadline_s: float = DEADLINE_S) -> int:
        """Its exit status (minus the signal's number when a signal ended it).

        By then `stdout_path` has every line that the process has written.
        """
        try:
            status = self.process.wait(deadline_s)
        except subprocess.TimeoutExpired:
            raise AssertionError(f"still running after {deadline_s:g} s\n{self.output()}") from None
        # The pipe need not end here, since a child of the process may still hold it.
        with self._changed:
            self._changed.wait_for(
                lambda: self._is_at_end or not _is_readable(self._pipe, 0), DEADLINE_S
            )
        return status

    def kill(self, with_signal: int = signal.SIGKILL) -> None:
        """Signal this one process; its children live on. `wait()` says when it has ended."""
        # Popen: never another process that got the pid meanwhile
        self.process.send_signal(with_signal)

    def is_alive(self) -> bool:
        return self.process.poll() is None

    def output(self) -> str:
        """The end of both outputs, for a failing test's message."""
        out = self.stdout_path.read_text(errors="replace")[-OUTPUT_SHOWN_CHARS:]
        err = self.stderr_path.read_text(errors="replace")[-OUTPUT_SHOWN_CHARS:]
        return f"--- stdout of {self.pid}\n{out}\n--- stderr of {self.pid}\n{err}"

    def let_end(self, patience_s: float) -> None:
        """Wait for the processes of its session that are about to end by themselves."""
        with contextlib.suppress(AssertionError):
            wait_until(lambda: not proc.of_session(self.pid), patience_s)

    def end(self) -> list[str]:
        """Kill what is left of the session, close everything; returns a line for each process that was still there."""
        left = proc.of_session(self.pid)
        lines = [f"process {stat.pid}: {proc.command_line(stat.pid)[:200]}" for stat in left]
        deadline = time.monotonic() + KILL_TIMEOUT_S
        while left:  # again, since a process may fork while it is being killed
            for stat in left:
                _kill(stat)
            if self.process.poll() is None:
                self.wait(KILL_TIMEOUT_S)
            assert time.monotonic() < deadline, f"survived SIGKILL: {left}"
            wait_until(partial(_all_ended, left), KILL_TIMEOUT_S)
            left = proc.of_session(self.pid)
        self.process.wait(KILL_TIMEOUT_S)
        if self.process.stdin is not None:
            with contextlib.suppress(BrokenPipeError):
                self.process.stdin.close()
        if self._reader is not None:
            self._reader.join(KILL_TIMEOUT_S)
            assert not self._reader.is_alive(), (
                f"a process outside its session holds the stdout of {self.pid}"
            )
        return lines

    @property
    def _pipe(self) -> IO[bytes]:
        assert self.process.stdout is not None
        return self.process.stdout

    def _drain(self) -> None:
        unfinished = b""
        with self._pipe as pipe, self.stdout_path.open("wb", buffering=0) as copy:
            while not self._is_at_end:
                _is_readable(pipe, None)
                # The lock covers the read, so that `wait` finds each line in the pipe or the copy.
                with self._changed:
                    chunk = os.read(pipe.fileno(), CHUNK_BYTES)
                    *lines, unfinished = (unfinished + chunk).split(b"\n")
                    copy.write(b"".join(line + b"\n" for line in lines))
                    if not chunk and unfinished:
                        copy.write(unfinished)
                        lines.append(unfinished)
                    self._lines += [line.decode(errors="replace") for line in lines]
                    self._is_at_end = not chunk
                    self._changed.notify_all()


class Spawner:
    """Starts python processes and answers for them; a context manager. The `spawn` fixture hands one to a test."""

    def __init__(self, folder: Path, dying_s: float = DYING_S) -> None:
        self._folder = folder
        self.working_directory = folder / "cwd"
        self._dying_s = dying_s
        self._spawned: list[tuple[Spawned, bool]] = []

    def __call__(
        self,
        argv: Sequence[str],
        *,
        env: Mapping[str, str | None] | None = None,
        until_teardown: bool = False,
    ) -> Spawned:
        """Run `python argv...`, e.g. `["-m", "tests.simulator", "--seed", "7"]` or `["-c", source]`.

        `env` is laid over this process's environment (None removes a name). A test ends its processes itself, and
        fails when one is left; `until_teardown` is for a server that may simply be killed afterwards.

        The process is forked with torch imported (fork_server.py), unless the test has the marker `cold`.

        If `env` puts the checkout on PYTHONPATH, as `start_agent` does, the process runs in
        `working_directory` rather than in the checkout. A test's own `chdir` takes precedence.
        """
        number = len(self._spawned)
        stdout_path = self._folder / f"child{number}.stdout"
        stderr_path = self._folder / f"child{number}.stderr"
        stdout_path.touch()
        environment = dict(os.environ) | {k: v for k, v in (env or {}).items() if v is not None}
        for name in [name for name, value in (env or {}).items() if value is None]:
            environment.pop(name, None)
        with stderr_path.open("wb") as stderr:
            process = ForkingPopen(
                [sys.executable, "-u", *argv],
                cwd=self._prepare_directory(env or {}),
                env=environment,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=stderr,
                start_new_session=True,
            )
        spawned = Spawned(process, stdout_path, stderr_path)
        self._spawned.append((spawned, until_teardown))
        spawned.start_reading()
        return spawned

    def _prepare_directory(self, env: Mapping[str, str | None]) -> Path | None:
        """Return the working directory for a new process, or None if it inherits ours."""
        # Without the checkout on its path, a process finds `tests` through its working directory.
        can_import_tests = str(ROOT) in (env.get("PYTHONPATH") or "").split(os.pathsep)
        if not (can_import_tests and ROOT.samefile(".")):
            return None
        self.working_directory.mkdir(exist_ok=True)
        return self.working_directory

    def __enter__(self) -> Spawner:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.end_all()

    def end_all(self) -> None:
        """End everything, the youngest first; fails when a process survived that should have ended."""
        survivors: list[str] = []
        for spawned, until_teardown in reversed(self._spawned):
            may_live = until_teardown and spawned.is_alive()
            if not may_live:
                spawned.let_end(self._dying_s)
            left = spawned.end()
            if left and not may_live:
                survivors += [*left, spawned.output()]
        self._spawned.clear()
        assert not survivors, "processes outlived the test that started them:\n" + "\n".join(
            survivors
        )


def _is_readable(pipe: IO[bytes], timeout_ms: int | None) -> bool:
    """Wait until the pipe has bytes or has ended, and return whether that came in time."""
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    return bool(poll.poll(timeout_ms))


def _kill(stat: proc.Stat) -> None:
    if proc.is_same_alive(stat):
        with contextlib.suppress(ProcessLookupError):
            os.kill(stat.pid, signal.SIGKILL)


def _all_ended(stats: list[proc.Stat]) -> bool:
    return not any(proc.is_same_alive(stat) for stat in stats)
