"""Makes a standby's imports, and checks that the script will not notice them.

A standby runs this while it waits to replace a worker. Its *plan* lists the modules that the job's
workers have imported.

A library's import depends on what else is installed. So the standby *refuses* a module of its plan
(core/import_plan.py) whose import does something that only a worker may do. It then exits, and the
agent starts another with a shorter plan.
"""

import contextlib
import functools
import importlib
import os
from collections.abc import Callable, Iterator, MutableMapping, Sequence
from types import ModuleType
from typing import NoReturn

from everstep.core.import_plan import WORKER_PREFIXES, ImportPlan
from everstep.import_hooks import after_import, before_import
from everstep.launcher import loaded_modules
from everstep.launcher.generator_watch import GeneratorWatch
from everstep.launcher.ready_fork_server import ReadyForkServer

# This function of torch.cuda queues a call until CUDA starts, before there is a context on a GPU.
_LAZY_CALL = "_lazy_call"
_CHANGES_GENERATOR = "it seeds or draws from the global generator of {}"


class PreloadRefused(Exception):
    """A module that is not of the plan must be left to the worker. The arguments say which, and why."""


class Standby:
    """Makes this process's imports before it becomes a worker, and checks them.

    `environ` is the process's live environment. `refuse(module, why)` must end the process, since a
    library may catch any exception.
    """

    def __init__(
        self,
        plan: ImportPlan,
        environ: MutableMapping[str, str],
        refuse: Callable[[str, str], NoReturn],
    ) -> None:
        self._plan = plan
        self._environ = environ
        self._refuse = refuse
        self._generators = GeneratorWatch()
        # The plan's module that is being imported, or "".
        self._importing = ""
        # The modification times of the imported files, and of the folders that pip installs into.
        self._modified_at: dict[str, int | None] = {}
        # The imports have set these variables. They would have done so in the worker, too.
        self.variables: dict[str, str] = {}
        self.read_variables: set[str] = set()
        self.patches = loaded_modules.PatchDetector()
        self.fork_server: ReadyForkServer | None = None

    def load(self, preload: Sequence[str]) -> None:
        """Import `preload`, and then the plan's modules.

        Raises ImportError or PreloadRefused for the former. If the plan needs a `fork_server`, this
        call also returns in that process.
        """
        self._modified_at = loaded_modules.installed_at()
        self._environ.update(self._plan.allocator)
        before = dict(self._environ)
        self._generators.start()
        with _watching_reads(self._environ, self._on_read):
            for module in preload:
                _import(module)
                if generator := self._generators.changed():
                    raise PreloadRefused(module, _CHANGES_GENERATOR.format(generator))
                if module == "torch" and self._plan.uses_fork_server and not self.fork_server:
                    self.fork_server = ReadyForkServer.fork(self._environ)
                    # A fork seeds the child's module `random` again.
                    self._generators.start()
            if self._plan.modules:
                self._import_plan()
        self.variables = dict(self._environ.items() - before.items())
        own_modules = set(self._plan.own_modules)
        for module, file in loaded_modules.files_by_module().items():
            if module in own_modules and not loaded_modules.is_own(module, file):
                raise ImportError(f"it would import {module}, which the script has or hides itself")
            self._modified_at[file] = loaded_modules.modified_at(file)
        self.patches.scan()

    def check_files(self) -> None:
        """Raise ImportError if a new interpreter would now run other code."""
        changed = [
            path for path, at in self._modified_at.items() if loaded_modules.modified_at(path) != at
        ]
        for path, checksum in self._plan.sources:
            if loaded_modules.checksum_of(path) != checksum:
                changed.append(path)
        if changed:
            raise ImportError(f"{changed[0]} has changed")

    def _import_plan(self) -> None:
        # This import would slow down the start of every worker.
        import logging

        for name in self._plan.own_modules:
            why = f"it imports {name}, which the script has or hides itself"
            before_import(name, functools.partial(self._refuse_current_import, why))
        after_import("torch.cuda", self._watch_cuda)
        # The fork server is such a child. It makes this check for both processes.
        had_children = _has_children()
        handlers = list(logging.root.handlers)
        for module in self._plan.modules:
            self._importing = module
            try:
                _import(module)
            except ImportError as error:
                self._refuse_current_import(str(error))
            if _has_children() and not had_children:
                self._refuse_current_import("it starts a process")
            if generator := self._generators.changed():
                self._refuse_current_import(_CHANGES_GENERATOR.format(generator))
            if logging.root.handlers != handlers:
                # The script's own `logging.basicConfig` would then do nothing.
                self._refuse_current_import("it configures logging")
        self._importing = ""

    def _watch_cuda(self, cuda: ModuleType) -> None:
        getattr(cuda, _LAZY_CALL)(functools.partial(self._refuse_current_import, "it starts CUDA"))

    def _on_read(self, name: str) -> None:
        self.read_variables.add(name)
        if name.startswith(WORKER_PREFIXES) or name in self._plan.variables:
            self._refuse_current_import(f"it reads {name}")

    def _refuse_current_import(self, why: str) -> None:
        """Refuse the module that is being imported.

        In a worker the hooks remain, but do nothing.
        """
        if self._importing:
            self._refuse(self._importing, why)


class _ListedName(str):
    """A variable's name that comes from iterating over the environment, as a copy of it does."""

    __slots__ = ()


@contextlib.contextmanager
def _watching_reads(
    environ: MutableMapping[str, str], on_read: Callable[[str], None]
) -> Iterator[None]:
    """Call `on_read` for each variable that is looked up by its name.

    Python has no hook for that.
    """
    plain = type(environ)

    def get(self: MutableMapping[str, str], name: str) -> str:
        if type(name) is str:
            on_read(name)
        return plain.__getitem__(self, name)

    def iterate(self: MutableMapping[str, str]) -> Iterator[str]:
        return map(_ListedName, plain.__iter__(self))

    environ.__class__ = type(plain.__name__, (plain,), {"__getitem__": get, "__iter__": iterate})
    try:
        yield
    finally:
        environ.__class__ = plain


def _import(module: str) -> None:
    try:
        importlib.import_module(module)
    except BaseException as error:
        # A module may raise anything. The agent gets the text, and logs it.
        raise ImportError(f"importing {module} failed: {type(error).__name__}: {error}") from error


def _has_children() -> bool:
    try:
        os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    except ChildProcessError:
        return False
    return True
