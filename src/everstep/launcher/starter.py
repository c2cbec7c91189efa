"""Starts workers. Each is an interpreter of its own: a new one, or a standby, which has imported torch already.

The first start of a script is always a new interpreter, since the script may set variables before it imports torch.
When it does import it, it says which ones it has changed. If all of them are read later only, an interpreter is started
beside it that imports torch, and waits: the worker's next start takes it, and needs no seconds for that.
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

from everstep.errors import EverstepError
from everstep.launcher import script
from everstep.launcher.death_watch import WatchedProcess
from everstep.launcher.settings import RunAs

# for an interpreter to begin; a shared file system may have thousands that load at once
READY_S = 120.0
IMPORT_S = 600.0
EXEC_S = 30.0  # from the word to go on to the program's first instruction
PADDING = "." * 4096  # room for the title of the worker, which is written over it
# Without the folder of `-c`, the current one: a file in it may have the name of a standard module.
CODE = """\
import sys
if not getattr(sys.flags, 'safe_path', False): del sys.path[0]
from everstep.launcher.script import main
main()"""
# What tells workers apart, and what is read when a device or a process group is made, or later still. Any other
# variable may be read once, while an interpreter starts or a module is imported.
READ_LATER = (
    *(
        "RANK",
        "LOCAL_",
        "GROUP_",
        "ROLE_",
        "WORLD_SIZE",
        "MASTER_",
        "REPLICA_GROUP_ID",
        "TORCHELASTIC_",
        "EVERSTEP_",
    ),
    *(
        "CUDA_VISIBLE_DEVICES",
        "NCCL_",
        "GLOO_",
        "TORCH_NCCL_",
        "TORCH_GLOO_",
        "TORCH_DIST_INIT_",
        "TORCH_SHARE_RDZV_",
    ),
    *("TORCH_FR_", "TOKENIZERS_PARALLELISM", "WANDB_"),
)

log = logging.getLogger("everstep.launcher")


class WorkerNotStarted(EverstepError):
    """No process came of a launch: the program is missing, or the system gave none; the message says which."""


@dataclasses.dataclass(frozen=True, kw_only=True)
class Launch:
    """One worker to start. `environment` is all of it; nothing is added from the agent's own.

    `stdout`, `stderr`: descriptors of the agent that the worker gets as its 1 and 2 (it gets duplicates; the caller may
    close its own once `start` is back). None: the agent's own.
    """

    run_as: RunAs
    target: str
    args: tuple[str, ...] = ()
    environment: Mapping[str, str]
    cwd: str
    stdout: int | None = None
    stderr: int | None = None
    cpus: frozenset[int] = frozenset()  # that it is bound to, if any


@dataclasses.dataclass(frozen=True, kw_only=True)
class Standbys:
    """At most `count` interpreters that have imported `preload`, with `search_path` in front of sys.path.

    Each takes the memory of an interpreter with these modules. They load one after the other, `after_s` after a start:
    the workers that have just begun need the processors more.
    """

    count: int = 0
    preload: tuple[str, ...] = ("torch",)
    search_path: str = ""
    after_s: float = 5.0


@dataclasses.dataclass(frozen=True)
class _Interpreter:
    """One that waits for work. Who has it either lets it go on or discards it."""

    pid: int
    channel: socket.socket
    environment: Mapping[str, str]


class Starter:
    """Any thread may use it. After `close`, workers that run go on; they are still watched."""

    def __init__(self, python: str = sys.executable, standbys: Standbys | None = None) -> None:
        self._python = python
        self._settings = standbys or Standbys()
        # One thread is the parent of all: the signal that ends them with the agent comes when their parent's *thread*
        # ends.
        self._parent = concurrent.futures.ThreadPoolExecutor(1, "everstep-starter")
        self._lock = threading.Lock()
        self._standbys: list[_Interpreter] = []
        self._loading = threading.Lock()
        # threads: a script may fail faster than torch loads
        self._loaders = threading.Semaphore(self._settings.count)
        self._is_closed = threading.Event()

    def start(self, launch: Launch) -> WatchedProcess:
        """Back when the script, or the program, begins. Raises WorkerNotStarted."""
        with _descriptors(launch) as fds:
            while (standby := self._take_standby(launch)) is not None:
                with contextlib.suppress(WorkerNotStarted):
                    return self._let_go(standby, launch, fds)
            return self._let_go(
                self._begin(launch.environment, fds[1:], Standbys(preload=()), READY_S), launch, fds
            )

    def prepare_standby(self, environment: Mapping[str, str]) -> None:
        """Back when one more waits, or as many as there may be. Raises WorkerNotStarted."""
        with self._loading, open(os.devnull, "r+b") as nowhere:
            if len(self._standbys) >= self._settings.count or self._is_closed.is_set():
                return
            standby = self._begin(environment, (nowhere.fileno(),) * 3, self._settings, IMPORT_S)
            with self._lock:
                self._standbys.append(standby)
        if self._is_closed.is_set():
            self._end_standbys()

    @property
    def standby_pids(self) -> tuple[int, ...]:
        with self._lock:
            return tuple(standby.pid for standby in self._standbys)

    def close(self) -> None:
        self._is_closed.set()
        self._end_standbys()
        self._parent.shutdown(wait=False)

    def _end_standbys(self) -> None:
        with self._lock:
            standbys, self._standbys = self._standbys, []
        for standby in standbys:
            self._discard(standby)

    # ---- interpreters

    def _begin(
        self,
        environment: Mapping[str, str],
        streams: tuple[int, ...],
        modules: Standbys,
        timeout_s: float,
    ) -> _Interpreter:
        """One that has imported its modules, and waits."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            args = [
                str(theirs.fileno()),
                str(os.getpid()),
                modules.search_path,
                ",".join(modules.preload),
                PADDING,
            ]
            command = [self._python, "-u", "-c", CODE, *args]
            try:
                pid = self._parent.submit(
                    _spawn, command, environment, streams, theirs.fileno()
                ).result()
            except (OSError, ValueError, RuntimeError) as error:
                ours.close()
                raise WorkerNotStarted(f"{self._python} could not be started: {error}") from error
        interpreter = _Interpreter(pid, ours, environment)
        try:
            _expect(interpreter, script.READY, timeout_s)
        except WorkerNotStarted:
            self._discard(interpreter)
            raise
        return interpreter

    def _let_go(
        self, interpreter: _Interpreter, launch: Launch, fds: tuple[int, ...]
    ) -> WatchedProcess:
        """It becomes the worker."""
        # not when its process was made: a standby may have waited for hours
        started_at = time.monotonic()
        try:
            try:
                for thread in os.listdir(f"/proc/{interpreter.pid}/task") if launch.cpus else ():
                    os.sched_setaffinity(int(thread), launch.cpus)
                # something may have stopped it while it waited
                os.kill(interpreter.pid, signal.SIGCONT)
                socket.send_fds(interpreter.channel, [script.GO], list(fds))
            except OSError as error:
                raise WorkerNotStarted(f"a starting worker has ended: {error}") from error
            _expect(interpreter, script.GOING, EXEC_S)
            if launch.run_as is RunAs.COMMAND:
                # the end of the channel is the beginning of the program
                _expect(interpreter, b"", EXEC_S)
        except WorkerNotStarted:
            self._discard(interpreter)
            raise
        if launch.run_as is RunAs.COMMAND or not self._settings.count:
            interpreter.channel.close()
        else:
            threading.Thread(
                target=self._replace,
                args=(interpreter.channel, launch),
                name="everstep-standby",
                daemon=True,
            ).start()
        return WatchedProcess(interpreter.pid, started_at)

    def _discard(self, interpreter: _Interpreter) -> None:
        interpreter.channel.close()
        with contextlib.suppress(OSError):
            os.kill(interpreter.pid, signal.SIGKILL)
            os.waitid(os.P_PID, interpreter.pid, os.WEXITED)

    # ---- standbys

    def _take_standby(self, launch: Launch) -> _Interpreter | None:
        if launch.run_as is RunAs.COMMAND:
            return None
        with self._lock:
            for standby in self._standbys:
                names = {*standby.environment, *launch.environment}
                differing = (
                    n for n in names if standby.environment.get(n) != launch.environment.get(n)
                )
                if all(n.startswith(READ_LATER) for n in differing):
                    self._standbys.remove(standby)
                    return standby
        return None

    def _replace(self, channel: socket.socket, launch: Launch) -> None:
        """On a thread of this worker's: once its script has imported torch, have a standby for its next start."""
        with channel:
            try:
                word = channel.recv(script.MESSAGE_BYTES_MAX)
            except OSError:
                word = b""
        if not word.startswith(script.IMPORTED):
            return  # it has ended, and never needed torch
        changed = sorted(name for name in json.loads(word[1:]) if not name.startswith(READ_LATER))
        if changed:
            log.debug(
                "the script sets %s before it imports torch: each start is a new interpreter",
                ", ".join(changed),
            )
        elif not self._is_closed.wait(self._settings.after_s) and self._loaders.acquire(
            blocking=False
        ):
            try:
                self.prepare_standby(launch.environment)
            except WorkerNotStarted as error:
                if not self._is_closed.is_set():
                    log.warning(
                        "restarts will take seconds longer, since no interpreter can wait for them: %s",
                        error,
                    )
            finally:
                self._loaders.release()


def _expect(interpreter: _Interpreter, word: bytes, timeout_s: float) -> None:
    # select() knows no descriptors above 1023, and a lighthouse in this process has many
    heard_of = select.poll()
    heard_of.register(interpreter.channel, select.POLLIN)
    if not heard_of.poll(timeout_s * 1000):
        raise WorkerNotStarted(f"nothing was heard of a starting worker for {timeout_s:g} s")
    try:
        heard = interpreter.channel.recv(script.MESSAGE_BYTES_MAX)
    except OSError as error:
        raise WorkerNotStarted(f"a starting worker has ended: {error}") from error
    if heard.startswith(script.PROBLEM):
        raise WorkerNotStarted(heard[1:].decode(errors="replace"))
    if heard != word:
        raise WorkerNotStarted(
            "the process ended before it came to the script; its stderr may say why"
        )


def _spawn(
    command: list[str], environment: Mapping[str, str], streams: tuple[int, ...], channel: int
) -> int:
    """The pid of a child of the calling thread."""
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
    process.returncode = 0  # others wait for the process: this object must not reap it
    return process.pid


@contextlib.contextmanager
def _descriptors(launch: Launch) -> Iterator[tuple[int, ...]]:
    """What the word to go on brings: a file that says what to run, and the three standard streams."""
    work = {
        "run_as": launch.run_as.value,
        "target": launch.target,
        "args": launch.args,
        "environment": dict(launch.environment),
        "cwd": launch.cwd,
    }
    with contextlib.ExitStack() as stack:
        # an environment is larger than a message may be
        fd = os.memfd_create("everstep-work", os.MFD_CLOEXEC)
        file = stack.enter_context(os.fdopen(fd, "wb"))
        file.write(json.dumps(work).encode())
        file.flush()
        streams = [None, launch.stdout, launch.stderr]
        for number, stream in enumerate(streams):
            if stream is None:
                is_open = os.path.exists(f"/proc/self/fd/{number}")
                streams[number] = (
                    number if is_open else stack.enter_context(open(os.devnull, "r+b")).fileno()
                )
        yield (fd, *(stream for stream in streams if stream is not None))
