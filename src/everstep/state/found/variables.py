"""Lists the variables of the script's frames and modules that its loop may still read.

A variable of the function with the outermost loop has its own name, and so has a global of that
module. Any other has a *scope* before it, as in "train_one_epoch:total" or "engine:step".
"""

import dataclasses
import functools
import sys
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from everstep.state.found.liveness import Names, flow_of
from everstep.state.found.passed import SCOPE
from everstep.state.found.script import Script, Site
from everstep.state.inspection.frames import Frame
from everstep.state.manifest import SCALARS

# This is the value of a variable that has not been assigned.
UNBOUND: Any = object()


@dataclasses.dataclass(slots=True)
class Variable:
    name: str
    value: Any
    put: Callable[[Any], object]
    site: Site
    is_live: bool = True
    is_carried: bool = True
    # It is live even if each later loop runs at least once.
    is_needed: bool = True
    # For a global of a module that has no part in the outermost loop, this is that module's file.
    other_file: str = ""


class Variables:
    """Create this within the first `next()` of the outermost loop."""

    def __init__(self, script: Script) -> None:
        self._script = script
        # An object is opened under its first name, and a generator's frame is on the stack only at
        # times. Setting this before the first read keeps the names constant, but changes them.
        self.reads_generators_last = False
        frames = script.frames()
        # These frames run the outermost loop or have called it. Each has the offset of that call.
        self._heads = {_identity(it): it.offset for it in frames}
        # These frames run the current epoch.
        self._inner: set[tuple[int, types.CodeType]] = set()
        # A generator of the script may wrap the loop, as a progress bar does.
        main = next((it for it in reversed(frames) if not it.is_generator), None)
        self._main = main and _identity(main)
        self._main_file = main.code.co_filename if main else ""
        self._main_locals = flow_of(main.code).variables if main and main.is_function else ()
        self._running = {it.code.co_filename for it in frames if it.code.co_name == "<module>"}
        self._own_files = {it.code.co_filename for it in frames}
        self.has_generators = any(it.is_generator for it in frames)
        # For each file, the size of its module when its globals were listed, and their names.
        self._globals: dict[str, tuple[int, list[str]]] = {}
        self._known_files = set(script.modules)

    @property
    def is_in_loop(self) -> bool:
        """Whether the function with the outermost loop is on the stack."""
        return any(_identity(it) == self._main for it in self._script.frames())

    def begin_epoch(self) -> None:
        self._inner = set()

    def begin_inner_loop(self) -> None:
        self._inner = {_identity(it) for it in self._script.frames()}

    def read(self, *, may_end: bool = False) -> Iterator[Variable]:
        """Yield the variables. The current loop has another item, unless it `may_end`."""
        yield from self.of_frames(may_end=may_end)
        for file in list(self._script.modules):
            yield from (self._global(file, name) for name in self._globals_of(file))

    def read_late(self) -> list[Variable]:
        """Return the globals of the modules that were imported since the last call."""
        self._script.add_late_modules()
        files = [it for it in self._script.modules if it not in self._known_files]
        self._known_files.update(files)
        return [self._global(file, name) for file in files for name in self._globals_of(file)]

    def global_named(self, full_name: str, /) -> Variable | None:
        """Return a global of a module whose own code has ended, or None if the script has none."""
        scope, _, name = full_name.rpartition(":")
        module = sys.modules.get(scope.replace("/", "."))
        file = getattr(module, "__dict__", {}).get("__file__") if scope else self._main_file
        if file not in self._script.modules or file in self._running:
            return None
        # Another module may have assigned it, as in `engine.best = loss`.
        exists = name in self._globals_of(file) or (scope and name in self._script.used_names)
        return self._global(file, name) if exists else None

    def of_frames(self, *, may_end: bool) -> Iterator[Variable]:
        """Yield the variables of the functions and modules on the stack."""
        frames = self._script.frames()
        innermost_first = list(enumerate(frames))[::-1]
        if self.reads_generators_last:
            innermost_first.sort(key=lambda it: it[1].is_generator)
        for at, frame in innermost_first:
            if _identity(frame) in self._heads or _identity(frame) in self._inner:
                # Several functions on the stack may have one name, such as `train`.
                namesakes = sum(it.code.co_name == frame.code.co_name for it in frames[:at])
                yield from self._of_frame(frame, frame.code.co_name + "'" * namesakes, may_end)

    def _of_frame(self, frame: Frame, scope: str, may_end: bool) -> Iterator[Variable]:
        flow = flow_of(frame.code)
        live = flow.live(frame.offset, may_end=may_end)
        needed = flow.live(frame.offset, has_empty_loops=False)
        head = self._heads.get(_identity(frame))
        carried: Names = live
        if head is None:
            carried = frozenset(frame.code.co_freevars)
        elif head != frame.offset:
            # The start of the epoch runs again at a resume, and reads its variables too.
            live |= flow.live(head, until=frame.offset)
            needed |= flow.live(head, until=frame.offset, has_empty_loops=False)
            carried = flow.live(head)
        values = frame.variables()
        file = frame.code.co_filename
        for name in sorted(flow.variables | values.keys()):
            if name.startswith("__") or not name.isidentifier():
                continue
            if not frame.is_function:
                full_name = self._global_name(name, file, frame.module)
            elif _identity(frame) == self._main:
                full_name = name
            else:
                full_name = f"{scope}:{name}"
            yield Variable(
                full_name,
                values.get(name, UNBOUND),
                functools.partial(frame.assign, name),
                Site(name, file, frame.code.co_firstlineno if frame.is_function else 0),
                is_live=name in live,
                is_carried=name in carried,
                is_needed=name in needed,
            )

    def _global_name(self, name: str, file: str, module: str) -> str:
        is_plain = file == self._main_file and name not in self._main_locals
        return name if is_plain else f"{module.replace('.', '/')}:{name}"

    def _global(self, file: str, name: str) -> Variable:
        table = self._script.modules[file]
        return Variable(
            self._global_name(name, file, str(table.get("__name__"))),
            table.get(name, UNBOUND),
            functools.partial(table.__setitem__, name),
            Site(name, file),
            other_file="" if file in self._own_files else file,
        )

    def _globals_of(self, file: str) -> list[str]:
        """Return the globals that may change, of a module whose own code has ended."""
        if file in self._running:
            return []
        table = self._script.modules[file]
        size, names = self._globals.get(file, (-1, []))
        if size != len(table):
            found = {name for name, it in list(table.items()) if _may_change(it, table)}
            found.update(names, self._script.assigned_globals(file))
            names = sorted(it for it in found if not it.startswith("__"))
            self._globals[file] = len(table), names
        return names


class Callbacks(Variables):
    """Stands in for the variables under a trainer. It has only the script's callbacks."""

    def __init__(self, script: Script, by_name: Mapping[str, object]) -> None:
        super().__init__(script)
        self._by_name = by_name

    def read(self, *, may_end: bool = False) -> Iterator[Variable]:
        return self.of_frames(may_end=may_end)

    def read_late(self) -> list[Variable]:
        return []

    def global_named(self, _full_name: str, /) -> None:
        return None

    def of_frames(self, *, may_end: bool) -> Iterator[Variable]:  # noqa: ARG002
        for name, callback in self._by_name.items():
            yield Variable(SCOPE + name, callback, lambda _: None, Site(""))


def _may_change(value: Any, table: dict[str, Any]) -> bool:
    """Return False for a module, a function without a state, and a class of another module."""
    if type(value) is types.FunctionType:
        defaults = (*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values())
        has_state = bool(vars(value)) or not SCALARS.issuperset(map(type, defaults))
        return bool(value.__closure__) or (has_state and value.__globals__ is table)
    if issubclass(type(value), type):
        return bool(vars(value).get("__module__") == table.get("__name__"))
    return type(value) is not types.ModuleType


def _identity(frame: Frame) -> tuple[int, types.CodeType]:
    return frame.depth, frame.code
