"""Lets a standby have `multiprocessing`'s fork server ready, for the workers of a DataLoader.

That server is usually a new interpreter, which imports all of the script's libraries again. So a
standby forks once it has imported torch, and both processes make the remaining imports. It cannot
fork later: a library may ask whether CUDA is available, and a child could then no longer use CUDA.

When `multiprocessing` is about to start a server, the child gets that server's command instead,
with all that a new process would inherit. If the script has changed something that the child cannot
adopt, a new interpreter starts as usual.
"""

import contextlib
import fcntl
import json
import os
import resource
import socket
import sys
from collections.abc import Collection, MutableMapping, Sequence
from types import ModuleType, SimpleNamespace
from typing import NoReturn

from everstep.core.import_plan import LATE_READ_PREFIXES, differing_variables
from everstep.import_hooks import after_import
from everstep.monitor.fork_server import check_main_guard_before_process_group

# Python and native libraries read the variables with these prefixes when they load. Unlike a read
# by Python code, that cannot be observed.
NATIVE_PREFIXES = (
    *("PYTHON", "LD_", "LANG", "LC_", "TZ", "MALLOC_", "GLIBC_", "MIMALLOC_", "JE_", "ARROW_"),
    *("OMP_", "GOMP_", "KMP_", "MKL_", "OPENBLAS_", "GOTO_", "BLIS_", "NPY_", "RAYON_"),
    *("TORCH_", "PYTORCH_", "ATEN_", "DNNL_", "ONEDNN_", "CUDA_"),
)
# A new process would inherit these lines of /proc/PID/status. Few scripts change them.
FIXED_ATTRIBUTES = ("Umask:", "Uid:", "Gid:", "Groups:", "SigIgn:", "SigBlk:")
LIMITS = {value for name, value in vars(resource).items() if name.startswith("RLIMIT_")}
STANDARD_STREAMS = (0, 1, 2)
DESCRIPTORS_MAX = 16
READY = b"S"
GO = b"G"


class ReadyForkServer:
    """A standby's child, which waits to become the fork server. Both processes have this object."""

    def __init__(self, pid: int, channel: socket.socket, environ: MutableMapping[str, str]) -> None:
        # This is 0 in the child.
        self._pid = pid
        self._channel = channel
        self._environ = environ

    @classmethod
    def fork(cls, environ: MutableMapping[str, str]) -> ReadyForkServer:
        """Fork, and return in both processes. `environ` is the process's live environment."""
        parent_end, child_end = socket.socketpair()
        pid = os.fork()
        (child_end if pid else parent_end).close()
        return cls(pid, parent_end if pid else child_end, environ)

    @property
    def is_this_process(self) -> bool:
        return self._pid == 0

    # ---- in the standby

    def install(self, read_variables: Collection[str]) -> None:
        """Wait for the child's imports, and make `multiprocessing` use the child as its server.

        The imports have read `read_variables`. Raises OSError if the child has exited.
        """
        if self._channel.recv(len(READY)) != READY:
            raise OSError("the standby's fork server has exited")
        standby, variables, attributes = os.getpid(), dict(self._environ), _fixed_attributes()

        def is_like_new_process(program: str) -> bool:
            changed = differing_variables(variables, self._environ)
            changed = {name for name in changed if not name.startswith(LATE_READ_PREFIXES)}
            return (
                not any(it in read_variables or it.startswith(NATIVE_PREFIXES) for it in changed)
                and os.fsdecode(program) == sys.executable
                and _fixed_attributes() == attributes
            )

        def redirect(forkserver: ModuleType) -> None:
            util = forkserver.util

            def spawn(program: str, command: list[str], fds: Sequence[int]) -> int:
                is_waiting = os.getpid() == standby and self._channel.fileno() >= 0
                if is_waiting:
                    with self._channel, contextlib.suppress(OSError):
                        if is_like_new_process(program):
                            self._hand_over(command, fds)
                            return self._pid
                        # At the end of its channel, the child exits.
                        self._channel.shutdown(socket.SHUT_WR)
                        os.waitpid(self._pid, 0)
                return int(util.spawnv_passfds(program, command, fds))

            # Only this module gets the changed function. Its server is all that it starts.
            vars(forkserver)["util"] = SimpleNamespace(**vars(util) | {"spawnv_passfds": spawn})

        after_import("multiprocessing.forkserver", redirect)

    def _hand_over(self, command: list[str], fds: Sequence[int]) -> None:
        """Have the child run this command of `python -c`, with these descriptors."""
        for limit in LIMITS:
            resource.prlimit(self._pid, limit, resource.getrlimit(limit))
        os.sched_setaffinity(self._pid, os.sched_getaffinity(0))
        os.sched_setscheduler(self._pid, os.sched_getscheduler(0), os.sched_getparam(0))
        os.setpriority(os.PRIO_PROCESS, self._pid, os.getpriority(os.PRIO_PROCESS, 0))
        code, *arguments = map(os.fsdecode, command[command.index("-c") + 1 :])
        numbers = [*STANDARD_STREAMS, *fds]
        work = {
            "code": code,
            "arguments": arguments,
            "descriptors": numbers,
            "environment": dict(self._environ),
            "cwd": os.getcwd(),
        }
        socket.send_fds(self._channel, [GO], numbers)
        self._channel.sendall(json.dumps(work).encode())
        self._channel.shutdown(socket.SHUT_WR)

    # ---- in the child

    def serve(self) -> NoReturn:
        """Wait for the server's command, and run it."""
        _reseed_numpy_in_children()
        try:
            with self._channel as channel, channel.makefile("rb") as file:
                channel.send(READY)
                message, received, _, _ = socket.recv_fds(channel, len(GO), DESCRIPTORS_MAX)
                if not message:
                    os._exit(0)
                work = json.load(file)
        except KeyboardInterrupt:
            os._exit(0)
        _renumber(received, work["descriptors"])
        self._environ.clear()
        self._environ.update(work["environment"])
        os.chdir(work["cwd"])
        sys.argv = ["-c", *work["arguments"]]
        # The script's `import everstep` would do this in a new interpreter.
        check_main_guard_before_process_group()
        try:
            exec(work["code"], {})
        except Exception:
            # The caller would take the script's error for a failure of the standby.
            sys.excepthook(*sys.exc_info())
        sys.exit(1)


def _reseed_numpy_in_children() -> None:
    """Give each child its own random numbers, as if it had imported `numpy.random` itself."""
    if (random := sys.modules.get("numpy.random")) is None:
        return

    # The script may replace the bit generator with one whose state has another form.
    def state() -> str:
        return repr(random.get_state(legacy=False))

    first_state = state()

    def reseed_unless_script_has_seeded() -> None:
        if state() == first_state:
            random.seed()

    os.register_at_fork(after_in_child=reseed_unless_script_has_seeded)


def _fixed_attributes() -> list[str]:
    with open("/proc/thread-self/status", encoding="utf-8", errors="replace") as file:
        return [line for line in file if line.startswith(FIXED_ATTRIBUTES)]


def _renumber(fds: Sequence[int], numbers: Sequence[int]) -> None:
    """Give the descriptors these numbers, which some of them may occupy now."""
    moved = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(numbers) + 1) for fd in fds]
    for fd in fds:
        os.close(fd)
    for fd, number in zip(moved, numbers, strict=True):
        os.dup2(fd, number)
        os.close(fd)
