"""Starts Python processes by forking a server that has imported torch and Everstep already.

Those imports take seconds, which is more than most tests need for everything else. Only the start
and the finalization of the interpreter are replaced (forked_interpreter.py).

The new process is a real child of the caller, so signals, `wait` and PR_SET_PDEATHSIG work as usual.
For that the server forks twice, and the kernel hands the orphan to the nearest ancestor that has
declared itself a subreaper. The server must therefore be a child of the caller: pytest has one, and
each launcher that is forked from it has another one for its workers.
"""

import contextlib
import ctypes
import dataclasses
import inspect
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NoReturn

from tests.support import forked_interpreter
from tests.support.forked_interpreter import Request

ROOT = Path(__file__).parents[2]
PR_SET_CHILD_SUBREAPER = 36
PR_GET_CHILD_SUBREAPER = 37
DESCRIPTORS_MAX = 64
DEADLINE_S = 120.0
# A forked process overwrites the server's arguments with its own, for `ps`. This makes room.
TITLE_PADDING = "." * 8192
# Popen starts a process in the usual way if it is given one of these.
UNSUPPORTED_OPTIONS = ("executable", "preexec_fn", "shell", "uid", "gid")

_Popen = subprocess.Popen
_prctl = ctypes.CDLL(None).prctl


class ForkServer:
    """The client's end. The server starts when it is first needed, and ends with its client."""

    def __init__(
        self, environment: Mapping[str, str], channel: socket.socket | None = None
    ) -> None:
        self._environment = dict(environment)
        self._channel = channel
        self._process: subprocess.Popen[bytes] | None = None
        self._caller = _caller()
        self._lock = threading.RLock()

    def start(self) -> None:
        """Start the server unless it runs, and wait for its imports."""
        with self._lock:
            if self._channel is not None:
                return
            for name in forked_interpreter.APPLIED_AFTER_FORK:
                self._environment.pop(name, None)
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs:
                code = f"from {__name__} import main; main({theirs.fileno()})"
                self._process = _Popen(
                    [sys.executable, "-c", code, TITLE_PADDING],
                    cwd=ROOT,
                    env=self._environment,
                    pass_fds=[theirs.fileno()],
                    start_new_session=True,
                )
            ours.settimeout(DEADLINE_S)
            assert ours.recv(16), "the fork server failed to start: see its stderr"
            self._channel = ours

    def close(self) -> None:
        if self._channel is not None:
            self._channel.close()
        if self._process is not None:
            self._process.kill()
            self._process.wait()

    def can_serve_caller(self) -> bool:
        return _caller() == self._caller

    def fork(self, request: Request, descriptors: list[int]) -> int:
        """Return the pid of a new child. It has `descriptors` under the request's numbers."""
        self.start()
        ours, theirs = socket.socketpair()
        with self._lock, adopting_orphans(), ours:
            with theirs:
                socket.send_fds(self._channel, [b"fork"], [theirs.fileno(), *descriptors])
            ours.settimeout(DEADLINE_S)
            ours.sendall(json.dumps(dataclasses.asdict(request)).encode())
            ours.shutdown(socket.SHUT_WR)
            with ours.makefile() as file:
                answer = file.read()
        if not answer.isdecimal():
            raise OSError(f"the fork server could not start the process: {answer}")
        return int(answer)


class ForkingPopen(_Popen):
    """A Popen that gets its Python processes from `server`, if there is one."""

    server: ForkServer | None = None

    def _execute_child(self, *arguments):
        # The parameters of this private method differ between releases of Python.
        given = inspect.signature(super()._execute_child).bind(*arguments).arguments
        command = given["args"]
        is_python = isinstance(command, list | tuple) and command[0] == sys.executable
        is_supported = is_python and not any(given[name] for name in UNSUPPORTED_OPTIONS)
        if not (is_supported and self.server and self.server.can_serve_caller()):
            super()._execute_child(*arguments)
            return
        descriptors = {number: number for number in given["pass_fds"]}
        for number, name in enumerate(("p2cread", "c2pwrite", "errwrite")):
            descriptors[number] = given[name] if given[name] >= 0 else number
        request = Request.from_this_process(
            command, given["env"], given["cwd"], list(descriptors), given["start_new_session"]
        )
        self.pid = self.server.fork(request, list(descriptors.values()))
        self._child_created = True
        pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
        self._close_pipe_fds(*(given[name] for name in pipes))


def fork_own_subprocesses() -> None:
    """Have this process's Python subprocesses forked from its present state.

    Call it in a preloaded process, before that starts any thread.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if os.fork() == 0:
        ours.close()
        _serve(theirs)
    theirs.close()
    ForkingPopen.server = ForkServer(os.environ, ours)
    subprocess.Popen = ForkingPopen


@contextlib.contextmanager
def adopting_orphans() -> Iterator[None]:
    """Become the parent of each descendant whose own parent ends during the block."""
    before = ctypes.c_int()
    _prctl(PR_GET_CHILD_SUBREAPER, ctypes.byref(before), 0, 0, 0)
    assert _prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0) == 0
    try:
        yield
    finally:
        _prctl(PR_SET_CHILD_SUBREAPER, before.value, 0, 0, 0)


def _caller() -> tuple[int, str]:
    """Return the process and the network namespace, which a test may change for one thread."""
    return os.getpid(), os.readlink("/proc/thread-self/ns/net")


def main(channel_fd: int) -> NoReturn:
    forked_interpreter.preload()
    channel = socket.socket(fileno=channel_fd)
    channel.send(b"ready")
    _serve(channel)


def _serve(channel: socket.socket) -> NoReturn:
    # The server must survive a signal to its client's process group, and hold none of its pipes.
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    with open(os.devnull, "r+b") as nowhere:
        for number in range(3):
            os.dup2(nowhere.fileno(), number)
    forked_interpreter.set_title([__name__])
    try:
        while descriptors := socket.recv_fds(channel, 16, DESCRIPTORS_MAX)[1]:
            if (intermediate := os.fork()) == 0:
                channel.close()
                _become_orphan()
                _run_request(*descriptors)
            for descriptor in descriptors:
                os.close(descriptor)
            os.waitpid(intermediate, 0)
    finally:
        os._exit(1)


def _become_orphan() -> None:
    parent = os.getpid()
    if os.fork() != 0:
        os._exit(0)
    while os.getppid() == parent:
        time.sleep(0.001)


def _run_request(connection: int, *descriptors: int) -> NoReturn:
    with socket.socket(fileno=connection) as client, client.makefile() as file:
        try:
            request = Request(**json.load(file))
            request.apply_to_this_process()
        except Exception:
            client.sendall(traceback.format_exc().encode())
            raise
        client.sendall(str(os.getpid()).encode())
    forked_interpreter.run(request, descriptors, before_launcher=fork_own_subprocesses)
