"""Tells the script's modules from its libraries, and finds the code that its loop may run."""

import collections
import contextlib
import functools
import importlib.metadata
import importlib.util
import linecache
import os
import sys
import types
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import xxhash

from everstep.state.found.liveness import assigns, assigns_items, operands_of, with_nested
from everstep.state.found.source import (
    MUTATORS,
    Assignment,
    Chain,
    Loop,
    assigned_keys,
    chains_in,
    contains,
    key_of,
    source_of,
)
from everstep.state.inspection.frames import Frame, outside_frames

# The objects of these libraries belong to their process, wherever the libraries are installed.
PROCESS_LIBRARIES = {"everstep", "tqdm", "rich", "loguru", "matplotlib", "wandb", "mlflow", "aim"}
PROCESS_LIBRARIES |= {"comet_ml", "neptune", "clearml", "tensorboard", "tensorboardX"}
# These are libraries even in an editable installation.
FRAMEWORKS = {"torch", "numpy", "accelerate", "deepspeed", "transformers", "diffusers", "timm"}
FRAMEWORKS |= {"lightning", "pytorch_lightning"}
_WRITERS = MUTATORS | {"update", "setdefault", "appendleft"}
_CONSTRUCTORS = ("__init__", "__post_init__", "__new__")


class Site(NamedTuple):
    """Where the script's source may assign a place."""

    key: str
    # For a variable, this is its file, and a line of its function, or 0 for a global.
    file: str = ""
    line: int = 0
    # For an attribute or an item, this is the class of its owner, if that is known.
    owner: type | None = None


class Script:
    """The user's own code. Create it within the first `next()` of the outermost loop."""

    def __init__(self, loop_module: str, *, has_only_imported: bool = False) -> None:
        """`has_only_imported` leaves out the modules to which the running ones do not lead."""
        main = getattr(sys.modules.get("__main__"), "__spec__", None)
        # These packages are the script's even if they are installed.
        self._packages = {
            "__main__",
            _package_of(loop_module),
            _package_of(main.name if main else ""),
        }
        self._packages -= PROCESS_LIBRARIES | FRAMEWORKS
        self.has_class: Callable[[type], bool] = functools.cache(self._has_class)
        self.assignments = functools.cache(self._assignments)
        self.is_assigned_in_loop = functools.cache(self._is_assigned_in_loop)
        self.is_written_in_loop = functools.cache(self._is_written_in_loop)
        self._is_own: dict[str, bool] = {}
        # The globals of the script's modules, by file.
        self.modules: dict[str, dict[str, Any]] = {}
        # The code of the functions and methods, by their name and by their file.
        self._functions: dict[str, list[types.CodeType]] = collections.defaultdict(list)
        self._code: dict[str, list[types.CodeType]] = {}
        # These modules were imported when this last looked, and the loop has imported the others.
        self._listed = set(sys.modules)
        self.late_modules: set[str] = set()
        for frame in self.frames():
            self._add_file(frame.code.co_filename, frame.globals)
        self._add_modules(self._imported() if has_only_imported else _tables_of(self._listed))
        # The loops in which the script has called Everstep, and the files of those calls.
        self.loops: dict[Loop, str] = {}
        self._files: dict[str, None] = {}
        # The names that those loops may use, also through the functions that they call.
        self.used_names: set[str] = set()
        self.use(it for it in self._functions if it.startswith("__") and it not in _CONSTRUCTORS)
        self.use(["forward"])
        self.note_loop()
        # The file and the line of each call that has led to the outermost loop.
        self._calls = [(it.code.co_filename, it.line) for it in self.frames()]

    def _add_modules(self, tables: Iterable[dict[str, Any]]) -> list[str]:
        """Add those modules that are the script's, and return the names of the new ones."""
        known = set(map(id, self.modules.values()))
        names = []
        for table in filter(self.has_module, tables):
            file = table.get("__file__")
            if file and id(table) not in known and file not in self.modules:
                self._add_file(file, table)
                names.append(str(table.get("__name__")))
        return names

    def _add_file(self, file: str, table: dict[str, Any]) -> None:
        if file not in self.modules:
            self.modules[file] = table
            self._code[file] = list(_code_in(table, file))
            for code in self._code[file]:
                self._functions[code.co_name].append(code)

    def add_late_modules(self) -> None:
        """Add the script's modules that were imported since the last call."""
        if len(sys.modules) == len(self._listed):
            return
        listed, self._listed = self._listed, set(sys.modules)
        if names := self._add_modules(_tables_of(self._listed - listed)):
            self.late_modules.update(names)
            self.use(self.used_names)

    def import_modules(self, names: Iterable[str]) -> None:
        """Import those of these modules that are the script's own. A checkpoint has named them."""
        for name in names:
            with contextlib.suppress(ImportError, ValueError):
                spec = importlib.util.find_spec(_package_of(name))
                # A namespace package has no file of its own.
                folders = spec.submodule_search_locations or () if spec else ()
                files = [os.path.join(it, "__init__.py") for it in folders]
                file = files[0] if files else spec and spec.origin
                if self.has_module({"__name__": _package_of(name), "__file__": file}):
                    importlib.import_module(name)

    def _imported(self) -> list[dict[str, Any]]:
        """Return the globals of the script's modules that the running ones refer to, at any depth."""
        tables = list(self.modules.values())
        seen = set(map(id, tables))
        for table in tables:
            for module in map(_module_of, list(table.values())):
                other = vars(module) if type(module) is types.ModuleType else None
                if other is not None and id(other) not in seen and self.has_module(other):
                    seen.add(id(other))
                    tables.append(other)
        return tables

    def note_loop(self) -> None:
        """Note the loops that surround the current call."""
        for frame in self.frames():
            source = source_of(frame.code.co_filename)
            self._files[source.file] = None
            if not source.text:
                self.use(name for it in with_nested(frame.code) for name in it.co_names)
            for loop in source.loops_around(frame.line):
                if loop not in self.loops:
                    self.loops[loop] = source.file
                    self.use(name for chain in chains_in(loop) for name in chain)

    def has_loop_around(self, frame: Frame) -> bool:
        """Return whether a loop surrounds the frame's line, or its source is unknown."""
        source = source_of(frame.code.co_filename)
        return not source.text or bool(source.loops_around(frame.line))

    def names_in_current_loop(self) -> set[str]:
        """Return the names that the `for` statement which has called Everstep may use."""
        for frame in [it for it in self.frames() if not it.is_generator][-1:]:
            for loop in source_of(frame.code.co_filename).loops_around(frame.line)[-1:]:
                if frame.line <= loop.body[0].lineno:
                    return self.names_used_by(name for chain in chains_in(loop) for name in chain)
        return set()

    def frames(self) -> list[Frame]:
        """Return the script's frames on this thread's stack, the outermost first."""
        frames = [it for it in outside_frames() if self.has_module(it.globals)]
        # Whatever has started the script, such as a debugger, is no part of it.
        starts = (
            at for at, it in enumerate(frames) if it.module == "__main__" and not it.is_function
        )
        return frames[max(starts, default=0) :]

    def has_module(self, table: Mapping[str, Any]) -> bool:
        """Return whether these are the globals of one of the script's modules."""
        name = str(table.get("__name__"))
        if name not in self._is_own:
            package, file = _package_of(name), table.get("__file__")
            is_known = package in sys.stdlib_module_names and _is_in_stdlib(file)
            is_known |= package in PROCESS_LIBRARIES | FRAMEWORKS
            is_own = isinstance(file, str) and not is_known and not _is_installed(name, file)
            self._is_own[name] = package in self._packages or is_own
        return self._is_own[name]

    def _has_class(self, kind: type) -> bool:
        module = sys.modules.get(kind.__module__)
        return self.has_module(getattr(module, "__dict__", {"__name__": kind.__module__}))

    @property
    def files(self) -> list[str]:
        """The files that have the loops, or that have called their functions."""
        return list(self._files)

    def checksum(self) -> int:
        """Return a number that changes with an edit of any file that the loop may run."""
        used = {
            code.co_filename for name in self.used_names for code in self._functions.get(name, ())
        }
        texts = sorted("".join(linecache.getlines(it)) for it in used.union(self._files))
        return xxhash.xxh3_64_intdigest("".join(texts).encode(errors="replace"))

    def assigned_keys(self) -> set[str]:
        """Return the attributes and keys that the script may add to an object."""
        return {key for file in self.modules for key in assigned_keys(file)}

    def identifiers(self) -> set[str]:
        """Return every name that the script's code has for a variable or an attribute."""
        roots = [it.code for it in self.frames()]
        roots += (code for each in self._functions.values() for code in each)
        codes = (it for root in roots for it in with_nested(root))
        names = (it.co_names + it.co_varnames + it.co_cellvars for it in codes)
        return set[str]().union(*names, *self.modules.values())

    # ---- the code that the loop may run

    def has_function(self, name: str) -> bool:
        return name in self._functions

    def assigned_globals(self, file: str) -> set[str]:
        """Return the globals that the functions of this file assign."""
        return set[str]().union(*(operands_of(it, "STORE_GLOBAL") for it in self._code[file]))

    def may_assign(self, function: str, names: Collection[str]) -> bool:
        """Return whether the functions of this name, or those that they call, assign one of these."""
        roots = (
            it for name in self.names_used_by([function]) for it in self._functions.get(name, ())
        )
        return any(
            assigns(code, name) for it in roots for code in with_nested(it) for name in names
        )

    def names_used_by(self, names: Iterable[str]) -> set[str]:
        """Return these names, and those that the functions of these names may use."""
        used: set[str] = set()
        pending = list(names)
        while pending:
            if (name := pending.pop()) not in used and name not in _CONSTRUCTORS:
                used.add(name)
                for code in self._functions.get(name, ()):
                    pending += (each for it in with_nested(code) for each in it.co_names)
        return used

    def use(self, names: Iterable[str]) -> None:
        """Note that the loop may use these names."""
        self.used_names |= self.names_used_by(names)
        self.assignments.cache_clear()
        self.is_assigned_in_loop.cache_clear()
        self.is_written_in_loop.cache_clear()

    def use_methods(self, kinds: Iterable[type]) -> None:
        """Note that a trainer may call any method of these classes."""
        bases = {base for it in set(kinds) for base in it.__mro__}
        self.use(name for it in filter(self.has_class, bases) for name in vars(it))

    def is_in_loop(self, assignment: Assignment) -> bool:
        """Return whether the training loop may run this assignment."""
        context = assignment.context
        if any(
            file == assignment.file and contains(it, assignment.line)
            for it, file in self.loops.items()
        ):
            return True
        # A nested function may be called under any name.
        return len(context.functions) > 1 or context.function_name in self.used_names

    def is_setup(self, assignment: Assignment) -> bool:
        """Return whether this comes before the outermost loop, in its function or in a caller."""
        function = list(assignment.context.functions[-1:])
        return any(
            (file, source_of(file).functions_around(line)[-1:]) == (assignment.file, function)
            and assignment.line < line
            for file, line in self._calls
        )

    # The next two are asked about values that have not changed. A project may have hundreds of
    # files, so they parse none but those of the loop, and read the bytecode of the others.

    def _is_assigned_in_loop(self, site: Site) -> bool:
        """Return whether the loop may assign this place."""
        own = [it for it in self.files_for(site) if it in self._files]
        if not all(source_of(it).text for it in own):
            return True
        if any(map(self.is_in_loop, self._assignments_in(own, site))):
            return True
        return any(assigns(it, site.key.lstrip(".")) for it in self._code_elsewhere(site))

    def _is_written_in_loop(self, site: Site) -> bool:
        """Return whether the loop may change an item of this place's value."""
        own = [it for it in self.files_for(site) if it in self._files]
        if any(it.is_partial and self.is_in_loop(it) for it in self._assignments_in(own, site)):
            return True
        name = site.key.lstrip(".")
        codes = (it for it in self._code_elsewhere(site) if name in it.co_names + it.co_freevars)
        return any(assigns_items(it) or not _WRITERS.isdisjoint(it.co_names) for it in codes)

    def _code_elsewhere(self, site: Site) -> Iterator[types.CodeType]:
        """Yield the code that the loop may run in those of the place's files that are not its own."""
        for file in self.files_for(site):
            for code in () if file in self._files else self._code.get(file, ()):
                # A nested function may be called under any name.
                is_used = code.co_name in self.used_names
                yield from (it for it in with_nested(code) if is_used or it is not code)

    # ---- assignments

    def files_for(self, site: Site) -> list[str]:
        """Return the files that may assign or read this place."""
        if site.file:
            return [site.file]
        bases = filter(self.has_class, site.owner.__mro__ if site.owner else ())
        files = (getattr(sys.modules.get(it.__module__), "__file__", None) for it in bases)
        return list(dict.fromkeys([*self._files, *filter(None, files)]))

    def _assignments(self, site: Site) -> list[Assignment]:
        """Return the assignments to this place, and to others that the source cannot tell from it."""
        return self._assignments_in(self.files_for(site), site)

    def _assignments_in(self, files: list[str], site: Site) -> list[Assignment]:
        found = [it for file in files for it in source_of(file).assignments.get(site.key, ())]
        if not found:
            return []
        if site.file:
            scope = source_of(site.file).functions_around(site.line)[:1]
            if not scope:
                return [it for it in found if it.is_global or it.is_partial]
            return [it for it in found if list(it.context.functions[:1]) == scope]
        if site.owner is None:
            return found
        classes = {it.__name__ for it in site.owner.__mro__}
        return [
            it for it in found if it.chain[:-1] != ("self",) or it.context.class_name in classes
        ]

    def site_of(self, chain: Chain, file: str, line: int) -> Site:
        """Return the site of a name that this line mentions."""
        if len(chain) > 1:
            return Site(key_of(chain))
        local = Site(chain[0], file, line)
        is_local = any(not it.is_global for it in self.assignments(local))
        return local if is_local else Site(chain[0], file)


def _tables_of(names: Collection[str]) -> list[dict[str, Any]]:
    """Return the globals of the modules with these names, in the order of their import."""
    modules = (it for name, it in list(sys.modules.items()) if name in names)
    return [vars(it) for it in modules if type(it) is types.ModuleType]


def _module_of(value: Any) -> object:
    """Return the module itself, or the one that defines this function, class or instance."""
    if type(value) is types.ModuleType:
        return value
    has_module = type(value) is types.FunctionType or issubclass(type(value), type)
    return sys.modules.get(str(getattr(value if has_module else type(value), "__module__", "")))


def _package_of(module: str) -> str:
    return module.partition(".")[0]


def _is_in_stdlib(file: object) -> bool:
    """The script may have a module of its own with a name such as `profile`."""
    return not isinstance(file, str) or file.startswith(os.path.dirname(os.__file__))


def _is_installed(module: str, file: str) -> bool:
    """Return whether an installer has put this module where it is. An editable one is not."""
    root = os.path.dirname(file) if os.path.basename(file).startswith("__init__.") else file
    for _ in module.split("."):
        root = os.path.dirname(root)
    if os.path.basename(root) in ("site-packages", "dist-packages") or not file.endswith(".py"):
        return True
    return _package_of(module) in _packages_installed_in(root)


@functools.cache
def _packages_installed_in(directory: str) -> frozenset[str]:
    records = (
        it.read_text("RECORD") or "" for it in importlib.metadata.distributions(path=[directory])
    )
    paths = (line.partition(",")[0] for record in records for line in record.splitlines())
    return frozenset(it.partition("/")[0].removesuffix(".py") for it in paths)


def _code_in(table: Mapping[str, Any], file: str) -> Iterator[types.CodeType]:
    """Yield the code of the functions and methods that this module defines."""
    values = list(table.values())
    members = [it for kind in values if issubclass(type(kind), type) for it in vars(kind).values()]
    for value in values + members:
        if type(value) is property:
            value = value.fget
        elif type(value) in (staticmethod, classmethod):
            value = value.__func__
        while type(value) is types.FunctionType:
            if value.__code__.co_filename == file:
                yield value.__code__
            # A decorator such as `torch.no_grad()` has left this.
            value = vars(value).get("__wrapped__")
