"""Records in a worker which of its script's imports a standby could make in advance.

The record is the *plan*, which the worker sends to its agent to make restarts faster. A standby
imports before the script's first line. That changes nothing, unless the script prepares an import.
So the record ends for good once the script has

- changed an environment variable that an import may read,
- replaced a function or a class of a library,
- replaced `sys.stdout` or `sys.stderr`, which a library's log handler keeps, or
- imported downloaded code, or a library that changes later imports.

standby.py makes the recorded imports, and checks them for side effects, such as starting CUDA.

Only SAFE_LIBRARIES are recorded, whose import normally starts no process, opens no device and reads
no rank. Variables with LATE_READ_PREFIXES identify the worker or are read after the imports, so the
script may set them. *Own* files are the user's code, and the plan holds only while they are
unchanged.
"""

import functools
import os
import sys
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from importlib.machinery import PathFinder
from types import ModuleType
from typing import NamedTuple

from everstep.core.import_plan import (
    ALLOCATOR_VARIABLES,
    COMPILER,
    LATE_READ_PREFIXES,
    SAFE_LIBRARIES,
    VISIBLE_DEVICES,
    ImportPlan,
    differing_variables,
    is_safe_module,
)
from everstep.import_hooks import after_import, before_import
from everstep.launcher import loaded_modules

# The prefixes of the variables that torch's compiler reads when it is imported.
COMPILER_PREFIXES = ("TORCH", "INDUCTOR", "AOT", "TRITON")
# These patch other libraries, and must be imported before them.
PATCHING_LIBRARIES = frozenset(
    ["clearml", "comet_ml", "ddtrace", "eventlet", "gevent", "sklearnex", "torch_npu", "unsloth"]
)
# `trust_remote_code` imports these from a cache, which a spare may not have.
DOWNLOADED_PACKAGES = frozenset(["datasets_modules", "diffusers_modules", "transformers_modules"])
# An update of the plan searches all modules, and replaces the standbys. So imports within a library
# are collected until they have taken this long.
WORTH_AN_UPDATE_S = 0.15
# These keep a plan small enough for one message.
MODULES_MAX = 400
SOURCES_MAX = 400


class _Import(NamedTuple):
    """A library's import that is under way, and that no other library's import has caused."""

    module: str
    began_at: float


class ImportRecorder:
    """Passes the plan to `report` whenever it changes, from the import of torch on.

    `plan` is the one by which this process was prepared. `environ` is its live environment. Without
    `records_libraries`, only the imports of torch and its compiler are watched.
    """

    def __init__(
        self,
        plan: ImportPlan,
        environ: Mapping[str, str],
        report: Callable[[ImportPlan], None],
        patches: loaded_modules.PatchDetector,
        *,
        records_libraries: bool,
    ) -> None:
        self._plan = plan
        self._environ = environ
        self._report = report
        self._patches = patches
        self._streams = (sys.stdout, sys.stderr)
        self._path_at_start = list(sys.path)
        self._pid = os.getpid()
        self._folder = os.getcwd() + os.sep
        self._variables_at_start = dict(environ)
        # The variables as the latest import has left them. A later change is the script's.
        self._variables_after_import = dict(environ)
        self._set_by_script = set(plan.variables)
        self._is_recording = records_libraries
        self._hooked: set[str] = set()
        self._current: _Import | None = None
        # These modules are not in the plan yet. Each has the seconds that its import took.
        self._pending: dict[str, float] = {}

    def start(self) -> None:
        before_import("torch", self._before_torch)
        before_import(COMPILER, self._before_compiler)
        for name in ("torch", COMPILER):
            if name not in sys.modules:
                after_import(name, self._after_torch)
        # `multiprocessing` imports this when it first starts a process through the fork server.
        after_import("multiprocessing.popen_forkserver", self._note_fork_server)
        if self._is_recording:
            sys.meta_path.insert(0, self)
        # In a standby torch may be imported already, and no hook would report that.
        if "torch" in sys.modules:
            self._report(self._plan)

    def _note_fork_server(self, _: ModuleType) -> None:
        if not self._plan.uses_fork_server:
            self._plan = replace(self._plan, uses_fork_server=True)
            self._update({})

    # ---- torch

    def _before_torch(self) -> None:
        changed = self._read_early_and_changed()
        allocator = {it: self._environ[it] for it in ALLOCATOR_VARIABLES if it in self._environ}
        added_folders = [
            it for it in sys.path if it not in (*self._path_at_start, _script_folder())
        ]
        vendored = PathFinder.find_spec("torch", added_folders)
        is_vendored = vendored is not None and vendored.has_location
        self._plan = replace(
            self._plan,
            allows_torch=changed <= allocator.keys() and not is_vendored,
            allocator=tuple((name, value) for name, value in allocator.items() if name in changed),
        )
        self._update(loaded_modules.own_files_by_module())

    def _before_compiler(self) -> None:
        is_set_up = any(it.startswith(COMPILER_PREFIXES) for it in self._read_early_and_changed())
        self._plan = replace(self._plan, allows_compiler=not is_set_up)
        self._update(loaded_modules.own_files_by_module())

    def _after_torch(self, _: ModuleType) -> None:
        """Report the user's own copies of what torch imports, such as a vendored NumPy."""
        own_files = loaded_modules.own_files_by_module()
        if self._is_recording and self._patches.scan(own_files):
            self._is_recording = False
        self._update(own_files)

    def _read_early_and_changed(self) -> set[str]:
        """Return the variables that have changed since the start, and that an import may read."""
        changed = differing_variables(self._variables_at_start, self._environ)
        return {name for name in changed if not name.startswith(LATE_READ_PREFIXES)}

    # ---- libraries

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        """Watch the import of a library's module. The next finder in `sys.meta_path` finds it."""
        is_watched = self._is_recording and name.partition(".")[0] in SAFE_LIBRARIES
        if is_watched and name not in self._hooked and not self._is_importing():
            self._hooked.add(name)
            before_import(name, functools.partial(self._before_module, name))
            after_import(name, functools.partial(self._after_module, name))

    def _is_importing(self) -> bool:
        current = self._current
        # An import that fails calls no hook, and removes its module.
        return current is not None and current.module in sys.modules

    def _before_module(self, name: str) -> None:
        if not self._is_recording or self._is_importing():
            return
        if loaded_modules.is_own(name, getattr(sys.modules.get(name), "__file__", None) or ""):
            # The user's own `datasets.py` is not a library.
            return
        self._set_by_script |= differing_variables(self._variables_after_import, self._environ)
        harmless = (*LATE_READ_PREFIXES, *ALLOCATOR_VARIABLES)
        self._is_recording = (
            all(variable.startswith(harmless) for variable in self._set_by_script)
            # A library may ask whether CUDA is available, which fixes the visible GPUs.
            and VISIBLE_DEVICES not in self._set_by_script
            and not any(it in sys.modules for it in PATCHING_LIBRARIES | DOWNLOADED_PACKAGES)
            and (sys.stdout, sys.stderr) == self._streams
            and os.getpid() == self._pid
        )
        if self._is_recording:
            self._current = _Import(name, time.monotonic())

    def _after_module(self, name: str, _: ModuleType) -> None:
        """Record the outermost import once it has ended, if a standby may make it.

        A top-level package enters the plan at once. Submodules wait in `_pending` until they are
        worth an update.
        """
        current = self._current
        if current is None or current.module != name:
            return
        self._current = None
        self._variables_after_import = dict(self._environ)
        if is_safe_module(name) and name != "torch":
            self._pending[name] = time.monotonic() - current.began_at
            if "." not in name or sum(self._pending.values()) >= WORTH_AN_UPDATE_S:
                self._add_pending_modules()

    def _add_pending_modules(self) -> None:
        own_files = loaded_modules.own_files_by_module()
        pending, self._pending = self._pending, {}
        modules = tuple(dict.fromkeys([*self._plan.modules, *pending]))
        is_too_large = len(modules) > MODULES_MAX or len(own_files) > SOURCES_MAX
        if is_too_large or self._patches.scan(own_files):
            self._is_recording = False
            return
        self._plan = replace(
            self._plan, modules=modules, variables=tuple(sorted(self._set_by_script))
        )
        self._update(own_files)

    def _update(self, own_files: Mapping[str, str]) -> None:
        """Add the user's code that has run so far to the plan, and report the plan."""
        checksums = dict(self._plan.sources)
        for module, file in own_files.items():
            if module.partition(".")[0] in DOWNLOADED_PACKAGES:
                continue
            # A spare may have the same files in another working directory.
            path = file.removeprefix(self._folder)
            if path.endswith(".py") and path not in checksums and len(checksums) < SOURCES_MAX:
                checksums[path] = loaded_modules.checksum_of(file)
        # With None in `sys.modules`, a script hides a library from the others.
        hidden = [name for name in list(sys.modules) if sys.modules.get(name) is None]
        own_modules = {*hidden, *(name.partition(".")[0] for name in own_files)}
        self._plan = replace(
            self._plan,
            own_modules=tuple(sorted(own_modules.union(self._plan.own_modules))),
            sources=tuple(checksums.items()),
        )
        # A forked child sends nothing, since its variables may differ from the worker's.
        if "torch" in sys.modules and os.getpid() == self._pid:
            self._report(self._plan)


def _script_folder() -> str:
    """Return the folder of the script, which a standby also has in its `sys.path`."""
    return os.path.dirname(os.path.realpath(sys.argv[0])) if sys.argv else ""
