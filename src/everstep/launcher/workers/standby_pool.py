"""Keeps up to one standby for each worker of this node, so that a restart skips slow imports.

Each worker reports a *plan* to its agent: what a standby may import (core/import_plan.py). Once
they have stopped importing, a thread loads the standbys one by one. It replaces a standby whose
plan is outdated.

An early import must not change how the script behaves. If the script first sets a variable that
torch or its compiler may read on import, the plan's `allows_torch` or `allows_compiler` is
False. `imports_torch_like` compares these flags and the allocator's settings. A standby that
differs in them is unusable, and is discarded at once.
"""

import contextlib
import dataclasses
import itertools
import logging
import os
import threading
import time
from collections.abc import Callable, Mapping, Sequence

import psutil

from everstep.core.import_plan import (
    COMPILER,
    EMPTY_PLAN,
    LATE_READ_PREFIXES,
    VISIBLE_DEVICES,
    ImportPlan,
    common_plan,
    differing_variables,
)
from everstep.launcher.workers.interpreter import (
    ImportRefused,
    Interpreter,
    Spawner,
    WorkerNotStarted,
)
from everstep.net.memory_file import free_memory_bytes
from everstep.net.threads import start_daemon

# This is long, since thousands of interpreters may load from a shared file system at once.
IMPORT_TIMEOUT_S = 600.0
# The standbys take at most this share of the free memory, which in-memory checkpoints leave unused.
MEMORY_SHARE_MAX = 0.2
# A spare may wait for weeks. Each check costs its node one `stat` for each folder of packages.
RENEW_EVERY_S = 60.0

Environment = Mapping[str, str]
# This identifies a worker of this node, over all of its attempts.
_WorkerKey = tuple[str | None, ...]

log = logging.getLogger("everstep.launcher")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Standbys:
    """Says how many standbys there may be, and what they import."""

    count: int = 0
    preload: tuple[str, ...] = ("torch",)
    # The modules of `--preload`. One of them may start CUDA, or read the rank.
    users_modules: tuple[str, ...] = ()
    # Standbys also import the safe libraries that the workers have imported.
    learns_libraries: bool = False
    # This folder stands first in `sys.path` while the modules are imported.
    search_path: str = ""
    # Standbys load this long after the workers' latest import, so as not to compete with them for
    # the CPUs.
    after_s: float = 5.0
    memory_share_max: float = MEMORY_SHARE_MAX
    renew_every_s: float = RENEW_EVERY_S
    # This returns a value that changes with each `pip install`.
    installed_at: Callable[[], object] = tuple


class StandbyPool:
    """The standbys of one node. Any thread may call it."""

    def __init__(self, spawner: Spawner, settings: Standbys) -> None:
        self._spawner = spawner
        self._settings = settings
        # The condition's lock guards the fields below, except for `_installed_at`. `settled_plan`
        # is also read without it.
        self._changed = threading.Condition()
        self._standbys: list[Interpreter] = []
        # The environments of the workers that are to get a standby, in the order in which the
        # workers were first added.
        self._environments: dict[_WorkerKey, Environment] = {}
        self._plans: dict[_WorkerKey, ImportPlan] = {}
        # A spare has this plan from the other nodes, until its own workers start.
        self._plan_of_others: ImportPlan | None = None
        # A standby has found these modules unsafe to import early. A plan is cut off at the first
        # of them, since its later modules may depend on that one.
        self._refused: set[str] = set()
        # The same holds for these, and the modules to preload.
        self._refused_preloads: set[str] = set()
        # When to load the missing standbys. This is None unless the loading thread runs.
        self._load_at: float | None = None
        self._is_closed = False
        self._renewed_at = time.monotonic()
        self._has_reported_memory = False
        # When the folders of packages were last modified. Only the loading thread uses this.
        self._installed_at: object = None
        # The common part of the workers' plans when they last stopped importing. The agent sends it
        # to the lighthouse, for the spares.
        self.settled_plan: ImportPlan | None = None

    @property
    def pids(self) -> tuple[int, ...]:
        with self._changed:
            return tuple(standby.pid for standby in self._standbys)

    def take(self, environment: Environment) -> Interpreter | None:
        """Remove and return a standby that fits this worker, if there is one."""
        with self._changed:
            self._plan_of_others = None
            if self._load_at is not None:
                self._load_in(self._settings.after_s)
            for standby in self._standbys:
                if self._fits(standby, environment):
                    self._standbys.remove(standby)
                    return standby
        return None

    def note_plan(self, environment: Environment, plan: ImportPlan) -> None:
        """Take note of what the worker with this environment has imported so far."""
        with self._changed:
            self._want_standby_for(environment)
            self._plans[_key_of(environment)] = plan
            self._load_in(self._settings.after_s)
        self._discard(lambda standby: not standby.plan.imports_torch_like(plan))

    def warm_spare(self, environments: Sequence[Environment], plan: ImportPlan) -> None:
        """Load standbys for workers that have never run here, by the other nodes' plan."""
        # These standbys have no rank, so the user's modules get the same checks as a library.
        modules = (*plan.modules, *self._settings.users_modules)
        with self._changed:
            for environment in environments:
                self._want_standby_for(environment)
            self._plan_of_others = dataclasses.replace(plan, modules=modules)
            self._load_in(0.0)
        self._discard(lambda standby: not standby.plan.imports_torch_like(plan))

    def renew(self) -> None:
        """Replace the standbys that have died, or that predate a `pip install`. Call it often."""
        with self._changed:
            is_due = time.monotonic() >= self._renewed_at + self._settings.renew_every_s
            if is_due and self._standbys and self._load_at is None:
                self._renewed_at = time.monotonic()
                self._load_in(0.0)

    def load(self, environment: Environment, plan: ImportPlan = EMPTY_PLAN) -> None:
        """Load the standby of one worker, in place of its present one. Raises WorkerNotStarted."""
        settings = self._settings
        preload = [it for it in settings.preload if plan.allows_compiler or it != COMPILER]
        if "RANK" in environment:
            preload += settings.users_modules
        with self._changed:
            refused = frozenset(self._refused_preloads)
        with open(os.devnull, "r+b") as devnull:
            stdin = stdout = stderr = devnull.fileno()
            new = self._spawner.start(
                environment,
                (stdin, stdout, stderr),
                IMPORT_TIMEOUT_S,
                preload=tuple(itertools.takewhile(lambda it: it not in refused, preload)),
                search_path=settings.search_path,
                plan=plan,
            )
        log.debug("a standby is ready: pid=%d modules=%s", new.pid, ",".join(plan.modules))

        def is_unwanted(standby: Interpreter) -> bool:
            if standby is new:
                # The pool may have changed while it was loading.
                return self._is_closed or not plan.imports_torch_like(self._wanted_plan() or plan)
            key = _key_of(standby.environment)
            return key == _key_of(environment) or key not in self._environments

        with self._changed:
            self._standbys.append(new)
            self._discard(is_unwanted)

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        self._discard(lambda _: True)

    def _discard(self, is_unwanted: Callable[[Interpreter], bool]) -> None:
        with self._changed:
            unwanted = list(filter(is_unwanted, self._standbys))
            self._standbys = [it for it in self._standbys if it not in unwanted]
        for standby in unwanted:
            standby.discard()

    def _fits(self, standby: Interpreter, wanted: Environment) -> bool:
        """Return whether the environments differ only in variables that no import has read."""
        differing = differing_variables(standby.environment, wanted)
        has_users_modules = bool(self._settings.users_modules)
        if VISIBLE_DEVICES in differing and (has_users_modules or standby.plan.modules):
            return False
        return all(name.startswith(LATE_READ_PREFIXES) for name in differing)

    # ---- the loading thread

    def _discard_unusable(self) -> None:
        installed_at = self._settings.installed_at()
        are_outdated = self._installed_at not in (None, installed_at)
        self._installed_at = installed_at
        self._discard(lambda standby: are_outdated or standby.has_exited())

    def _load_missing(self) -> None:
        self._discard_unusable()
        while (missing := self._wait_for_missing()) is not None:
            try:
                self.load(*missing)
            except ImportRefused as refusal:
                log.info("standbys do not import %s in advance: %s", refusal.module, refusal.why)
                with self._changed:
                    refused = self._refused_preloads if refusal.is_preload else self._refused
                    refused.add(refusal.module)
            except (WorkerNotStarted, OSError) as error:
                with self._changed:
                    self._load_at = None
                    if not self._is_closed:
                        log.warning(
                            "restarts will take seconds longer, since no spare interpreter could "
                            "be prepared: %s",
                            error,
                        )
                return

    def _wait_for_missing(self) -> tuple[Environment, ImportPlan] | None:
        """Return the next standby to load when it is due, or None if the thread is to end."""
        with self._changed:
            assert self._load_at is not None
            while not self._is_closed and (wait_s := self._load_at - time.monotonic()) > 0:
                self._changed.wait(wait_s)
            plan = self._wanted_plan()
            self.settled_plan = plan if self._plans else None
            if plan is not None and plan.allows_torch and not self._is_closed:
                for environment in self._environments.values():
                    if not self._has_standby(environment, plan):
                        if self._has_memory_for_another():
                            return environment, plan
                        break
            self._load_at = None
            return None

    # ---- under the lock

    def _want_standby_for(self, environment: Environment) -> None:
        self._environments[_key_of(environment)] = environment
        if len(self._environments) > self._settings.count:
            del self._environments[next(iter(self._environments))]

    def _load_in(self, seconds: float) -> None:
        """Have the missing standbys loaded after this delay, which replaces any earlier one."""
        if self._load_at is None:
            start_daemon("everstep-standby", self._load_missing)
        self._load_at = time.monotonic() + seconds
        self._changed.notify()

    def _wanted_plan(self) -> ImportPlan | None:
        """Return what standbys should import now, or None if the pool has no plan."""
        plan = common_plan(list(self._plans.values())) if self._plans else self._plan_of_others
        return None if plan is None else plan.before(self._refused)

    def _has_standby(self, environment: Environment, plan: ImportPlan) -> bool:
        own = (it for it in self._standbys if _key_of(it.environment) == _key_of(environment))
        return any(standby.plan == plan and self._fits(standby, environment) for standby in own)

    def _has_memory_for_another(self) -> bool:
        """Return whether a standby as large as the largest fits within `memory_share_max`.

        The first is always allowed, since its size is not known. A lack of memory is logged once.
        """
        sizes = [_private_bytes(standby.pid) for standby in self._standbys]
        if not sizes:
            return True
        allowed = self._settings.memory_share_max * (free_memory_bytes() + sum(sizes))
        if sum(sizes) + max(sizes) <= allowed:
            return True
        if self._has_reported_memory:
            return False
        self._has_reported_memory = True
        log.info(
            "restarts may take seconds longer: host memory has room for only %d standbys of %d MiB",
            len(sizes),
            max(sizes) >> 20,
        )
        return False


def _key_of(environment: Environment) -> _WorkerKey:
    return tuple(map(environment.get, ("REPLICA_GROUP_ID", "LOCAL_RANK", VISIBLE_DEVICES)))


def _private_bytes(pid: int) -> int:
    """Return the memory of a standby and its fork server, without their shared mapped files."""
    total = 0
    # Where /proc is mounted with `hidepid=1`, the search for children raises AccessDenied.
    with contextlib.suppress(psutil.Error):
        standby = psutil.Process(pid)
        memory = standby.memory_info()
        total += memory.rss - memory.shared
        for child in standby.children():
            memory = child.memory_info()
            total += memory.rss - memory.shared
    return total
