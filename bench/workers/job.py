"""Runs a benchmark's job: starts its processes, reads their reports, and ends them all.

    with Job() as job:
        lighthouse = job.start_lighthouse()
        worker = job.start("group 0", [sys.executable, "worker.py", lighthouse])
        job.until(lambda: len(worker.reports) > 10, "it trains")
        worker.kill()

A *report* is a line of JSON on a process's standard output. All else that the process prints goes
to its *log*. Workers import this file for `report`, so its own imports are light.
"""

import contextlib
import dataclasses
import json
import multiprocessing
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from multiprocessing.connection import Connection, wait
from pathlib import Path
from typing import Any, Self

EVERSTEP = (sys.executable, "-m", "everstep.cli")
# A launcher has so long to end its workers.
STOP_S = 30.0
# A standby that has not run for so long has finished its imports.
IDLE_S = 0.3
# An error shows so much of a log, for so many processes.
LOG_CHARS = 3000
LOGS_SHOWN = 5

Report = dict[str, Any]


class JobFailed(Exception):
    """The job has not come as far as the benchmark needs. The message has the ends of its logs."""


class JobTimedOut(JobFailed):
    """A wait has reached its deadline."""


def report(event: str, **fields: Any) -> None:
    """Report from a worker. `at` is on the monotonic clock, which all processes of a host share."""
    sys.stdout.write(json.dumps({"event": event, "at": time.monotonic(), **fields}) + "\n")
    sys.stdout.flush()


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return probe.getsockname()[1]


@dataclasses.dataclass(eq=False)
class Process:
    """A process of a job. A launcher's reports and log are also those of its workers."""

    name: str
    # This is a `subprocess.Popen` or a `multiprocessing.Process`.
    handle: Any
    output: Any
    log_path: Path
    reports: list[Report] = dataclasses.field(default_factory=list)
    on_report: Callable[[Report], None] = lambda _: None
    # Unless this is set, the process's end fails the job.
    may_end: bool = False
    _unfinished_line: bytes = b""

    @property
    def pid(self) -> int:
        return self.handle.pid

    @property
    def has_ended(self) -> bool:
        """Whether its output has been read to the end."""
        return self.output.closed

    def log(self) -> str:
        return self.log_path.read_text(errors="replace")

    def order(self, line: str) -> None:
        """Write a line to the standard input of a command."""
        self.handle.stdin.write(line.encode() + b"\n")

    def kill(self) -> None:
        """Send SIGKILL, and do not wait."""
        self.may_end = True
        # The id of a process that a fork server has reaped may be another's by now.
        if isinstance(self.handle, subprocess.Popen) or self.handle.is_alive():
            self.handle.kill()

    def wait(self) -> int:
        """Return the exit code of a process that is ending."""
        if isinstance(self.handle, subprocess.Popen):
            return self.handle.wait()
        self.handle.join()
        return self.handle.exitcode

    def standbys(self) -> list[int]:
        """Return the ids of the interpreters that this `everstep run` keeps ready for a restart."""
        return standbys_of(self.pid)

    def read(self) -> None:
        """Take what has arrived on its output."""
        chunk = os.read(self.output.fileno(), 1 << 16)
        if not chunk:
            self.close()
        *lines, self._unfinished_line = (self._unfinished_line + chunk).split(b"\n")
        for line in lines:
            if line.startswith(b"{"):
                self.reports.append(json.loads(line))
                self.on_report(self.reports[-1])
            else:
                with self.log_path.open("ab") as log:
                    log.write(line + b"\n")

    def close(self) -> None:
        self.output.close()
        if isinstance(self.handle, subprocess.Popen):
            self.handle.stdin.close()


class Job:
    """The processes of one job. At the end of the `with` block they end, the youngest first."""

    def __init__(self, patience_s: float = 120.0) -> None:
        # No wait lasts longer than this.
        self.patience_s = patience_s
        # This is called again and again during each wait.
        self.on_wait: Callable[[], None] = lambda: None
        self._processes: list[Process] = []
        self._stack = contextlib.ExitStack()

    def __enter__(self) -> Self:
        temporary = tempfile.TemporaryDirectory(prefix="everstep-bench-")
        self.folder = Path(self._stack.enter_context(temporary))
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        with self._stack:
            if error is not None and not isinstance(error, JobFailed):
                print(self._ends_of_logs(), file=sys.stderr)

    # ---- starting

    def start(
        self,
        name: str,
        command: Sequence[str | Path],
        variables: Mapping[str, str] | None = None,
        cwd: Path | None = None,
    ) -> Process:
        """Start a command, with these variables added to the environment."""
        log_path = self._new_log()
        with log_path.open("ab") as log:
            handle = subprocess.Popen(
                command,
                env={**os.environ, **(variables or {})},
                cwd=cwd,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                bufsize=0,
            )
        return self._keep(Process(name, handle, handle.stdout, log_path))

    def launch(
        self,
        name: str,
        command: Sequence[str | Path],
        variables: Mapping[str, str] | None = None,
        cwd: Path | None = None,
    ) -> Process:
        """Start a launcher. At the end it gets SIGTERM first, so that it ends its workers."""
        launcher = self.start(name, command, variables, cwd)
        self._stack.callback(self._stop, launcher)
        return launcher

    def call(
        self, name: str, function: Callable[..., None], *arguments: Any, method: str = "spawn"
    ) -> Process:
        """Call a function in a new process. `method` is a start method of `multiprocessing`."""
        log_path = self._new_log()
        context: Any = multiprocessing.get_context(method)
        ours, theirs = context.Pipe(duplex=False)
        with theirs:
            handle = context.Process(target=_call, args=(function, arguments, theirs, log_path))
            handle.start()
        return self._keep(Process(name, handle, ours, log_path))

    def start_lighthouse(self, **settings: Any) -> str:
        """Start a lighthouse in a thread of this process, and return its address."""
        from everstep.lighthouse.app import Lighthouse
        from everstep.settings.config import LighthouseSettings

        lighthouse = Lighthouse.in_thread(LighthouseSettings(port=0, **settings))
        return self._stack.enter_context(lighthouse).address

    def start_lighthouse_process(self, *options: str | Path) -> tuple[str, int]:
        """Run `everstep lighthouse`, and return its address and its process id."""
        process = self.start("the lighthouse", [*EVERSTEP, "lighthouse", "--port", "0", *options])
        announcement = re.compile(r"^everstep lighthouse listening on (\S+)$", re.MULTILINE)
        found = self.until(lambda: announcement.search(process.log()), "the lighthouse listens")
        return found[1], process.pid

    def _new_log(self) -> Path:
        path = self.folder / f"{len(self._processes)}.log"
        path.touch()
        return path

    def _keep(self, process: Process) -> Process:
        self._processes.append(process)
        self._stack.callback(process.close)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    # ---- waiting

    def until(
        self, find: Callable[[], Any], what: str, *, every_s: float = 1.0, extra_s: float = 0.0
    ) -> Any:
        """Read reports until `find` returns something true, and return that.

        It is asked after each report, and at least once in `every_s`. `what` says in an error what
        was awaited. `extra_s` is added to the job's patience.
        """
        patience_s = self.patience_s + extra_s
        deadline = time.monotonic() + patience_s
        while not (found := find()):
            for process in self._processes:
                if process.has_ended and not process.may_end:
                    raise JobFailed(f"waited until {what}, but {_how_it_ended(process)}")
            if time.monotonic() > deadline:
                raise JobTimedOut(f"waited {patience_s:g} s until {what}\n{self._ends_of_logs()}")
            self.on_wait()
            self._read(every_s)
        return found

    def pause(self, seconds: float) -> None:
        """Read reports for so long."""
        ends_at = time.monotonic() + seconds
        self.until(
            lambda: time.monotonic() >= ends_at, "a pause ends", every_s=0.02, extra_s=seconds
        )

    def next_report(self, process: Process) -> Report:
        """Remove the oldest report of a process and return it. Wait for one if there is none."""
        what = f"{process.name} reports"
        self.until(lambda: process.reports or process.has_ended, what)
        if not process.reports:
            raise JobFailed(f"waited until {what}, but {_how_it_ended(process)}")
        return process.reports.pop(0)

    def until_done(self, *processes: Process) -> None:
        """Wait until these processes have ended, all with exit code 0."""

        def are_done() -> bool:
            for process in processes:
                if process.has_ended and process.wait() != 0:
                    raise JobFailed(_how_it_ended(process))
            return all(process.has_ended for process in processes)

        for process in processes:
            process.may_end = True
        self.until(are_done, "the job ends")

    def _read(self, timeout_s: float) -> None:
        live = {it.output: it for it in self._processes if not it.has_ended}
        for output in wait(list(live), timeout_s):
            live[output].read()

    # ---- ending

    def _stop(self, launcher: Process) -> None:
        launcher.handle.terminate()
        deadline = time.monotonic() + STOP_S
        while not launcher.has_ended and time.monotonic() < deadline:
            self._read(1.0)
        if launcher.handle.poll() is None:
            for pid in descendants(launcher.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)

    def _ends_of_logs(self) -> str:
        live = [process for process in self._processes if not process.has_ended]
        return "\n".join(map(_end_of_log, (live or self._processes)[-LOGS_SHOWN:]))


def _call(
    function: Callable[..., None], arguments: Any, output: Connection, log_path: Path
) -> None:
    with output, log_path.open("ab") as log:
        os.dup2(output.fileno(), sys.stdout.fileno())
        os.dup2(log.fileno(), sys.stderr.fileno())
    function(*arguments)


def _how_it_ended(process: Process) -> str:
    return f"{process.name} has ended with exit code {process.wait()}\n{_end_of_log(process)}"


def _end_of_log(process: Process) -> str:
    last = process.reports[-1] if process.reports else "none"
    return f"---- {process.name}; last report: {last}\n{process.log()[-LOG_CHARS:]}"


def standbys_of(agent: int) -> list[int]:
    found = []
    for pid in descendants(agent):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            if Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"everstep-standby"):
                found.append(pid)
    return found


def has_ready_standbys(agent: int, count: int) -> bool:
    """Return whether this many standbys have loaded torch, and have stayed idle for a moment."""

    def loaded() -> dict[int, list[str]]:
        """Return the user and system CPU time of each."""
        return {
            pid: Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
            for pid in standbys_of(agent)
            if "libtorch" in Path(f"/proc/{pid}/maps").read_text()
        }

    with contextlib.suppress(OSError):
        if len(before := loaded()) == count:
            time.sleep(IDLE_S)
            return loaded() == before
    return False


def descendants(pid: int) -> list[int]:
    found = []
    # A thread or a process that ends meanwhile has no children to list.
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        for task in Path(f"/proc/{pid}/task").iterdir():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                for child in map(int, (task / "children").read_text().split()):
                    found += [child, *descendants(child)]
    return found
