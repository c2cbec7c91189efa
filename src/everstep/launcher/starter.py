"""Starts worker processes, and keeps interpreters ready so that a restart need not import torch.

Each worker is an interpreter of its own, which begins in script.py. It is either a new one or a
*standby*: an interpreter that has imported torch already, and waits.

The first start of a script always gets a new interpreter, since the script may set environment
variables before it imports torch. When the script imports torch, the worker reports which variables
the script has changed. If none of them can affect an import (see LATE_READ_PREFIXES), a standby is
prepared. The worker's next start uses that standby, which saves several seconds.

Either kind of interpreter has a socket to the agent, its *channel*. It sends READY, gets GO with
what to run, and answers STARTED. script.py describes these messages.
"""

import concurrent.futures
import contextlib
import dataclasses
import json
import logging
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from everstep.errors import EverstepError
from everstep.launcher import script
from everstep.launcher.death_watch import WatchedProcess
from everstep.launcher.settings import RunAs
from everstep.net.memory_file import memory_file

# The timeouts for READY: of a new interpreter, and of a standby, which imports torch first. They
# are long, since thousands of interpreters may load from a shared file system at once.
READY_TIMEOUT_S = 120.0
IMPORT_TIMEOUT_S = 600.0
# The timeout from GO until the script or program begins.
GO_TIMEOUT_S = 30.0
END_OF_FILE = b""
# A worker sets its title in `ps` by overwriting its arguments. This dummy argument makes room.
TITLE_PADDING = "." * 4096
# Each interpreter is started with `python -c`, which puts the current folder into `sys.path`. This
# code removes that folder first, since a file in it could shadow a standard module.
BOOTSTRAP_CODE = """\
import sys
if not getattr(sys.flags, 'safe_path', False): del sys.path[0]
from everstep.launcher.script import main
main()"""
# The prefixes of the only variables that may differ between a standby and the worker it becomes.
# These variables identify a worker, or are first read when a device or a process group is set up.
# The standby may already have read any other variable, at its start or during an import.
LATE_READ_PREFIXES = (
    "RANK",
    "LOCAL_",
    "GROUP_",
    "ROLE_",
    "WORLD_SIZE",
    "MASTER_",
    "REPLICA_GROUP_ID",
    "TORCHELASTIC_",
    "EVERSTEP_",
    "CUDA_VISIBLE_DEVICES",
    "NCCL_",
    "GLOO_",
    "TORCH_NCCL_",
    "TORCH_GLOO_",
    "TORCH_DIST_INIT_",
    "TORCH_SHARE_RDZV_",
    "TORCH_FR_",
    "TOKENIZERS_PARALLELISM",
    "WANDB_",
)

log = logging.getLogger("everstep.launcher")


class WorkerNotStarted(EverstepError):
    """A worker could not be started, for example because its program is missing."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Launch:
    """Describes one worker to start."""

    run_as: RunAs
    # The script, module or program to run.
    target: str
    args: tuple[str, ...] = ()
    # This is the whole environment. Nothing is added from the agent's own.
    environment: Mapping[str, str]
    cwd: str
    # The worker gets duplicates of these descriptors, so the caller may close its own once `start`
    # has returned. With None the worker writes to the agent's own stream.
    stdout: int | None = None
    stderr: int | None = None
    # The worker is bound to these CPUs, if there are any.
    cpus: frozenset[int] = frozenset()


@dataclasses.dataclass(frozen=True, kw_only=True)
class Standbys:
    """Says how many standbys there may be, and what they import."""

    # The maximum number of standbys. Each costs as much memory as a Python with `preload` imported.
    count: int = 0
    preload: tuple[str, ...] = ("torch",)
    # This folder stands first in `sys.path` while the modules are imported.
    search_path: str = ""
    # After a worker has imported torch, we wait this long before loading its standby, so as not to
    # compete for the CPUs with workers that are still starting.
    after_s: float = 5.0


@dataclasses.dataclass(frozen=True)
class _Interpreter:
    """An interpreter that waits for GO. Its owner must make a worker of it, or discard it."""

    pid: int
    channel: socket.socket
    environment: Mapping[str, str]


class _Descriptors(NamedTuple):
    """The descriptors that travel with GO."""

    # A file in memory that says what to run, as JSON.
    launch_file: int
    # stdin, stdout and stderr.
    streams: tuple[int, ...]


class Starter:
    """Starts workers, and uses a standby if its environment fits. Any thread may call it.

    `close` ends the standbys, and the thread that has started all workers. Workers that still run
    die with that thread.
    """

    def __init__(self, python: str = sys.executable, standbys: Standbys | None = None) -> None:
        self._python = python
        self._settings = standbys or Standbys()
        # One long-lived thread starts all interpreters. They use PR_SET_PDEATHSIG to die with the
        # agent, but the kernel sends that signal as soon as the *thread* that started them ends.
        self._spawning_thread = concurrent.futures.ThreadPoolExecutor(1, "everstep-starter")
        # This guards `_standbys`, and is held only briefly.
        self._lock = threading.Lock()
        self._standbys: list[_Interpreter] = []
        # This is held while a standby loads, so that they load one at a time.
        self._loading_lock = threading.Lock()
        # This limits how many threads wait to load a standby. They could pile up if a script fails
        # repeatedly, faster than torch loads.
        self._loader_slots = threading.Semaphore(self._settings.count)
        self._is_closed = threading.Event()

    def start(self, launch: Launch) -> WatchedProcess:
        """Start a worker, and return once its script or program begins.

        Raises WorkerNotStarted if the process fails or times out before that.
        """
        with _descriptors(launch) as fds:
            while (standby := self._take_standby(launch)) is not None:
                # A standby may have died while it waited. Then the next one is tried.
                with contextlib.suppress(WorkerNotStarted):
                    return self._make_worker(standby, launch, fds)
            # No standby is left that fits, so start a new interpreter that preloads nothing.
            interpreter = self._start_interpreter(launch.environment, fds.streams, READY_TIMEOUT_S)
            return self._make_worker(interpreter, launch, fds)

    def prepare_standby(self, environment: Mapping[str, str]) -> None:
        """Start one more standby, unless there are enough, and wait until it is ready.

        Raises WorkerNotStarted if the standby fails or times out while it starts or imports.
        """
        with self._loading_lock, open(os.devnull, "r+b") as devnull:
            if len(self._standbys) >= self._settings.count or self._is_closed.is_set():
                return
            stdin = stdout = stderr = devnull.fileno()
            standby = self._start_interpreter(
                environment,
                (stdin, stdout, stderr),
                IMPORT_TIMEOUT_S,
                preload=self._settings.preload,
                search_path=self._settings.search_path,
            )
            with self._lock:
                self._standbys.append(standby)
        # If `close` ran while this standby was loading, it could not end it. So do that here.
        if self._is_closed.is_set():
            self._end_standbys()

    @property
    def standby_pids(self) -> tuple[int, ...]:
        with self._lock:
            return tuple(standby.pid for standby in self._standbys)

    def close(self) -> None:
        self._is_closed.set()
        self._end_standbys()
        self._spawning_thread.shutdown(wait=False)

    def _end_standbys(self) -> None:
        with self._lock:
            standbys = self._standbys
            self._standbys = []
        for standby in standbys:
            self._discard(standby)

    # ---- interpreters

    def _start_interpreter(
        self,
        environment: Mapping[str, str],
        streams: tuple[int, ...],
        timeout_s: float,
        *,
        preload: tuple[str, ...] = (),
        search_path: str = "",
    ) -> _Interpreter:
        """Start an interpreter, and return it once it has imported `preload` and waits for GO."""
        agent_end, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_end:
            args = [
                str(child_end.fileno()),
                str(os.getpid()),
                search_path,
                ",".join(preload),
                TITLE_PADDING,
            ]
            command = [self._python, "-u", "-c", BOOTSTRAP_CODE, *args]
            try:
                spawned = self._spawning_thread.submit(
                    _spawn, command, environment, streams, child_end.fileno()
                )
                pid = spawned.result()
            except (OSError, ValueError, RuntimeError) as error:
                agent_end.close()
                raise WorkerNotStarted(f"{self._python} could not be started: {error}") from error
        interpreter = _Interpreter(pid, agent_end, environment)
        try:
            _expect(interpreter, script.READY, timeout_s)
        except WorkerNotStarted:
            self._discard(interpreter)
            raise
        return interpreter

    def _make_worker(
        self, interpreter: _Interpreter, launch: Launch, fds: _Descriptors
    ) -> WatchedProcess:
        """Send GO to a waiting interpreter, which then becomes the worker."""
        # The worker's life counts from now, since a standby may have waited for hours.
        started_at = time.monotonic()
        try:
            _send_go(interpreter, launch.cpus, fds)
            _expect(interpreter, script.STARTED, GO_TIMEOUT_S)
            if launch.run_as is RunAs.COMMAND:
                # The exec closes the channel, so end-of-file means that the program has begun.
                _expect(interpreter, END_OF_FILE, GO_TIMEOUT_S)
        except WorkerNotStarted:
            self._discard(interpreter)
            raise
        # A program (--no-python) has no use for a standby.
        may_get_standby = launch.run_as is not RunAs.COMMAND and self._settings.count != 0
        if may_get_standby:
            # The channel stays open, so that the worker can report its import of torch.
            threading.Thread(
                target=self._prepare_next_start,
                args=(interpreter.channel, launch),
                name="everstep-standby",
                daemon=True,
            ).start()
        else:
            interpreter.channel.close()
        return WatchedProcess(interpreter.pid, started_at)

    def _discard(self, interpreter: _Interpreter) -> None:
        interpreter.channel.close()
        with contextlib.suppress(OSError):
            os.kill(interpreter.pid, signal.SIGKILL)
            os.waitid(os.P_PID, interpreter.pid, os.WEXITED)

    # ---- standbys

    def _take_standby(self, launch: Launch) -> _Interpreter | None:
        """Remove and return a standby whose environment fits the launch, if there is one."""
        if launch.run_as is RunAs.COMMAND:
            return None
        with self._lock:
            for standby in self._standbys:
                if _fits(standby.environment, launch.environment):
                    self._standbys.remove(standby)
                    return standby
        return None

    def _prepare_next_start(self, channel: socket.socket, launch: Launch) -> None:
        """Wait until the worker imports torch, and then prepare a standby for its next start.

        Each worker has a thread that runs this.
        """
        with channel:
            try:
                message = channel.recv(script.MESSAGE_BYTES_MAX)
            except OSError:
                message = b""
        if not message.startswith(script.IMPORTED):
            # The worker has ended without ever importing torch.
            return
        changed_variables = json.loads(message.removeprefix(script.IMPORTED))
        affecting_imports = sorted(
            name for name in changed_variables if not name.startswith(LATE_READ_PREFIXES)
        )
        if affecting_imports:
            log.debug(
                "the script sets %s before it imports torch: each start is a new interpreter",
                ", ".join(affecting_imports),
            )
            return
        if self._is_closed.wait(self._settings.after_s):
            return
        if not self._loader_slots.acquire(blocking=False):
            return
        try:
            self.prepare_standby(launch.environment)
        except WorkerNotStarted as error:
            if not self._is_closed.is_set():
                log.warning(
                    "restarts will take seconds longer, since no spare interpreter could be "
                    "prepared: %s",
                    error,
                )
        finally:
            self._loader_slots.release()


def _fits(standby: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    """Return whether two environments differ only in variables that no import reads."""
    differing = (name for name in {*standby, *wanted} if standby.get(name) != wanted.get(name))
    return all(name.startswith(LATE_READ_PREFIXES) for name in differing)


def _send_go(interpreter: _Interpreter, cpus: frozenset[int], fds: _Descriptors) -> None:
    """Bind the interpreter to its CPUs, and send it GO. Raises WorkerNotStarted if either fails."""
    try:
        if cpus:
            for thread in os.listdir(f"/proc/{interpreter.pid}/task"):
                os.sched_setaffinity(int(thread), cpus)
        # A signal such as SIGSTOP may have suspended the interpreter while it waited.
        os.kill(interpreter.pid, signal.SIGCONT)
        socket.send_fds(interpreter.channel, [script.GO], [fds.launch_file, *fds.streams])
    except OSError as error:
        raise WorkerNotStarted(f"a starting worker has ended: {error}") from error


def _expect(interpreter: _Interpreter, expected: bytes, timeout_s: float) -> None:
    """Wait for the interpreter's next message. Any but `expected` raises WorkerNotStarted."""
    # Unlike select(2), poll(2) takes descriptors above 1023. A lighthouse in the agent opens many.
    poller = select.poll()
    poller.register(interpreter.channel, select.POLLIN)
    if not poller.poll(timeout_s * 1000):
        raise WorkerNotStarted(f"a starting worker has not responded for {timeout_s:g} s")
    try:
        message = interpreter.channel.recv(script.MESSAGE_BYTES_MAX)
    except OSError as error:
        raise WorkerNotStarted(f"a starting worker has ended: {error}") from error
    if message.startswith(script.PROBLEM):
        raise WorkerNotStarted(message.removeprefix(script.PROBLEM).decode(errors="replace"))
    if message != expected:
        raise WorkerNotStarted(
            "the process ended before it reached the script; its stderr may say why"
        )


def _spawn(
    command: list[str], environment: Mapping[str, str], streams: tuple[int, ...], channel: int
) -> int:
    """Start a process in a session of its own, as a child of the calling thread. Return its pid."""
    stdin, stdout, stderr = streams
    process = subprocess.Popen(
        command,
        env=dict(environment),
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        pass_fds=[channel],
        start_new_session=True,
    )
    # WatchedProcess will reap the process, to get its exit status. The subprocess module could do
    # that first, so we make it believe that the process has ended already.
    process.returncode = 0
    return process.pid


@contextlib.contextmanager
def _descriptors(launch: Launch) -> Iterator[_Descriptors]:
    """Yield the descriptors for this launch, and close those that were opened for it."""
    work = {
        "run_as": launch.run_as.value,
        "target": launch.target,
        "args": launch.args,
        "environment": dict(launch.environment),
        "cwd": launch.cwd,
    }
    with contextlib.ExitStack() as stack:
        # A file is needed, since an environment can exceed the maximum size of a message.
        fd = memory_file("everstep-work")
        file = stack.enter_context(os.fdopen(fd, "wb"))
        file.write(json.dumps(work).encode())
        file.flush()
        streams = []
        # `number` is 0 for stdin, 1 for stdout and 2 for stderr. Where the launch gives no
        # descriptor, the worker shares the agent's own stream.
        for number, given in enumerate((None, launch.stdout, launch.stderr)):
            if given is not None:
                streams.append(given)
            elif os.path.exists(f"/proc/self/fd/{number}"):
                streams.append(number)
            else:
                # The agent's own stream is closed.
                streams.append(stack.enter_context(open(os.devnull, "r+b")).fileno())
        yield _Descriptors(fd, tuple(streams))
