"""Starts worker processes, and keeps interpreters ready so that a restart need not import torch.

Each worker is an interpreter of its own, which begins in script.py. It is either a new one or a
standby.

The first start of a script always gets a new interpreter, since the script may set environment
variables before it imports torch. When the script imports torch, the worker reports which variables
the script has changed. If none of them can affect an import (see LATE_READ_PREFIXES), a standby is
prepared. The worker's next start uses that standby, which saves several seconds. Standbys also
import torch's compiler, unless a worker reports that it has set one of the compiler's variables.

interpreter.py starts either kind of interpreter, and makes a worker of it.
"""

import contextlib
import dataclasses
import json
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping

from everstep.launcher import script
from everstep.launcher.config.settings import RunAs
from everstep.launcher.workers.death_watch import WatchedProcess
from everstep.launcher.workers.interpreter import (
    Descriptors,
    Interpreter,
    Launch,
    Spawner,
    WorkerNotStarted,
    descriptors_for,
)
from everstep.settings.worker_environment import GROUP_SIZE

# A new interpreter must be ready within READY_TIMEOUT_S, and a standby within IMPORT_TIMEOUT_S.
# Both times are long, since thousands of interpreters may load from a shared file system at once.
READY_TIMEOUT_S = 120.0
IMPORT_TIMEOUT_S = 600.0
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
# The prefixes of the variables that torch's compiler reads when it is imported.
COMPILER_PREFIXES = ("TORCH", "INDUCTOR", "AOT", "TRITON")

log = logging.getLogger("everstep.launcher")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Standbys:
    """Says how many standbys there may be, and what they import."""

    # The maximum number of standbys. Each costs as much memory as a Python with `preload` imported.
    count: int = 0
    preload: tuple[str, ...] = ("torch",)
    # The user's modules are among them. Such a module may start CUDA, which fixes the visible GPUs.
    has_users_modules: bool = False
    # This folder stands first in `sys.path` while the modules are imported.
    search_path: str = ""
    # After a worker has imported torch, we wait this long before loading its standby, so as not to
    # compete for the CPUs with workers that are still starting.
    after_s: float = 5.0


class Starter:
    """Starts workers, and uses a standby if its environment fits. Any thread may call it.

    `close` ends the standbys. Workers that still run die then, too.
    """

    def __init__(self, python: str = sys.executable, standbys: Standbys | None = None) -> None:
        self._spawner = Spawner(python)
        self._settings = standbys or Standbys()
        # This guards `_standbys`, and is held only briefly.
        self._lock = threading.Lock()
        self._standbys: list[Interpreter] = []
        # This is held while a standby loads, so that they load one at a time.
        self._loading_lock = threading.Lock()
        # This limits how many threads wait to load a standby. They could pile up if a script fails
        # repeatedly, faster than torch loads.
        self._loader_slots = threading.Semaphore(self._settings.count)
        self._is_closed = threading.Event()
        # The workers have job ranks, which the user's modules may read when they are imported.
        self._may_imports_read_ranks = False

    def start(self, launch: Launch) -> WatchedProcess:
        """Start a worker, and return once its script or program begins.

        Raises WorkerNotStarted if the process fails or times out before that.
        """
        if self._settings.has_users_modules and GROUP_SIZE in launch.environment:
            self._may_imports_read_ranks = True
        with descriptors_for(launch) as fds:
            while (standby := self._take_standby(launch)) is not None:
                # A standby may have died while it waited. Then the next one is tried.
                with contextlib.suppress(WorkerNotStarted):
                    return self._make_worker(standby, launch, fds)
            # No standby is left that fits, so start a new interpreter that preloads nothing.
            interpreter = self._spawner.start(launch.environment, fds.streams, READY_TIMEOUT_S)
            return self._make_worker(interpreter, launch, fds)

    def prepare_standby(self, environment: Mapping[str, str]) -> None:
        """Start one more standby, unless there are enough, and wait until it is ready.

        Raises WorkerNotStarted if the standby fails or times out while it starts or imports.
        """
        with self._loading_lock, open(os.devnull, "r+b") as devnull:
            if self._may_imports_read_ranks:
                # No later worker has a use for a standby without job ranks.
                self._end_standbys(keeps=lambda standby: GROUP_SIZE in standby.environment)
                if GROUP_SIZE not in environment:
                    return
            if len(self._standbys) >= self._settings.count or self._is_closed.is_set():
                return
            stdin = stdout = stderr = devnull.fileno()
            standby = self._spawner.start(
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
        self._spawner.close()

    def _end_standbys(self, keeps: Callable[[Interpreter], bool] = lambda _: False) -> None:
        with self._lock:
            standbys = [standby for standby in self._standbys if not keeps(standby)]
            self._standbys = list(filter(keeps, self._standbys))
        for standby in standbys:
            standby.discard()

    def _make_worker(
        self, interpreter: Interpreter, launch: Launch, fds: Descriptors
    ) -> WatchedProcess:
        """Tell a waiting interpreter to become the worker."""
        # The worker's life counts from now, since a standby may have waited for hours.
        started_at = time.monotonic()
        interpreter.become_worker(launch, fds)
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

    # ---- standbys

    def _take_standby(self, launch: Launch) -> Interpreter | None:
        """Remove and return a standby whose environment fits the launch, if there is one."""
        if launch.run_as is RunAs.COMMAND:
            return None
        with self._lock:
            for standby in self._standbys:
                if self._fits(standby.environment, launch.environment):
                    self._standbys.remove(standby)
                    return standby
        return None

    def _prepare_next_start(self, channel: socket.socket, launch: Launch) -> None:
        """Wait until the worker imports torch, and then prepare a standby for its next start.

        Each worker has a thread that runs this.
        """
        with channel:
            before_torch = _variables_before_import(channel)
            if before_torch:
                log.debug(
                    "the script sets %s before it imports torch: each attempt needs a new "
                    "interpreter",
                    ", ".join(before_torch),
                )
            if before_torch != [] or self._is_closed.wait(self._settings.after_s):
                return
            self._load_standby(launch)
            before_compiler = _variables_before_import(channel) or []
        if any(name.startswith(COMPILER_PREFIXES) for name in before_compiler):
            self._stop_preloading_compiler()
            self._load_standby(launch)

    def _stop_preloading_compiler(self) -> None:
        with self._loading_lock:
            preload = self._settings.preload
            if script.COMPILER in preload:
                others = tuple(module for module in preload if module != script.COMPILER)
                self._settings = dataclasses.replace(self._settings, preload=others)
                self._end_standbys()

    def _load_standby(self, launch: Launch) -> None:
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

    def _fits(self, standby: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
        """Return whether two environments differ only in variables that no import reads."""
        differing = {name for name in {*standby, *wanted} if standby.get(name) != wanted.get(name)}
        if self._settings.has_users_modules and "CUDA_VISIBLE_DEVICES" in differing:
            return False
        if self._may_imports_read_ranks and differing & {"RANK", "WORLD_SIZE"}:
            return False
        return all(name.startswith(LATE_READ_PREFIXES) for name in differing)


def _variables_before_import(channel: socket.socket) -> list[str] | None:
    """Wait for a worker's next IMPORTED, and return the changed variables that an import may read.

    Return None if the worker will send no more, as when it has ended without that import.
    """
    try:
        message = channel.recv(script.MESSAGE_BYTES_MAX)
    except OSError:
        return None
    if not message.startswith(script.IMPORTED):
        return None
    changed = json.loads(message.removeprefix(script.IMPORTED))
    return sorted(name for name in changed if not name.startswith(LATE_READ_PREFIXES))
