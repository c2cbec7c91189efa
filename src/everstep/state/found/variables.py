"""Lists the variables of the script's frames and modules that its loop may still read.

A variable of the function with the outermost loop has its own name, and so has a global of that
module. Any other has a *scope* before it, as in "train_one_epoch:total" or "engine:step".
"""

import dataclasses
import functools
import types
from collections.abc import Callable, Iterator
from typing import Any

from everstep.state.found.liveness import Names, flow_of, globals_in
from everstep.state.found.script import Script, Site
from everstep.state.inspection.frames import Frame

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


class Variables:
    """Create this within the first `next()` of the outermost loop."""

    def __init__(self, script: Script) -> None:
        self._script = script
        # An object is opened under its first name, and a generator's frame is on the stack only at
        # times. The caller may set this before the first read. It changes the names for `ignore=`.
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
        self._globals = {file: self._used_globals(file) for file in script.modules}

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
        frames = self._script.frames()
        innermost_first = list(enumerate(frames))[::-1]
        if self.reads_generators_last:
            innermost_first.sort(key=lambda it: it[1].is_generator)
        for at, frame in innermost_first:
            if _identity(frame) in self._heads or _identity(frame) in self._inner:
                # Several functions on the stack may have one name, such as `train`.
                namesakes = sum(it.code.co_name == frame.code.co_name for it in frames[:at])
                yield from self._of_frame(frame, frame.code.co_name + "'" * namesakes, may_end)
        for file, names in self._globals.items():
            table = self._script.modules[file]
            for name in names:
                put = functools.partial(table.__setitem__, name)
                full_name = self._global_name(name, file, str(table.get("__name__")))
                yield Variable(full_name, table.get(name, UNBOUND), put, Site(name, file))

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

    def _used_globals(self, file: str) -> list[str]:
        """Return the globals that the loop may use, of a module whose own code has ended."""
        if file in self._running:
            return []
        script = self._script
        table = script.modules[file]
        assigned = (globals_in(it, "STORE_GLOBAL") for it in script.used_functions(file))
        names = (script.used_names & table.keys()).union(*assigned)
        return sorted(it for it in names if not it.startswith("__") and _may_change(table.get(it)))


def _may_change(value: object) -> bool:
    if type(value) is types.FunctionType:
        return bool(value.__closure__)
    return type(value) is not types.ModuleType


def _identity(frame: Frame) -> tuple[int, types.CodeType]:
    return frame.depth, frame.code
