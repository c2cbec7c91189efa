"""Proves from the bytecode of a function or a module which variables it may still read.

A variable is live at an instruction if some path from there reads it before assigning it.
"""

import bisect
import dis
import functools
import inspect
from collections.abc import Iterator
from types import CodeType

_ENDS = {"RETURN_VALUE", "RAISE_VARARGS", "RERAISE"}
_GOTOS = {"JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"}
# A call of these may read any variable.
_READ_ALL = {"locals", "globals"}

Names = frozenset[str]


class Flow:
    """The control flow of one function or module. Create it with `flow_of`."""

    def __init__(self, code: CodeType) -> None:
        self._is_function = bool(code.co_flags & inspect.CO_OPTIMIZED)
        self._instructions = list(dis.get_instructions(code))
        self._offsets = [it.offset for it in self._instructions]
        self._writes = [self._accesses(it)[0] for it in self._instructions]
        # These are the variables that the code has, whether or not they have a value yet.
        self.variables = frozenset((*code.co_varnames, *code.co_cellvars, *code.co_freevars))
        if not self._is_function:
            self.variables = operands_of(code, "STORE_GLOBAL").union(*self._writes)
        self._reads = list(map(self._reads_of, self._instructions))
        # Another function may read these at any time.
        self._shared = frozenset(code.co_freevars).union(
            *(_outer_reads(it) for it in _children(code) if not _is_expression(it))
        )
        self._successors = [self._successors_of(code, at) for at in range(len(self._offsets))]
        self._handlers: list[list[int]] = [[] for _ in self._instructions]
        for entry in getattr(dis.Bytecode(code), "exception_entries", ()):
            for at in range(self._index(entry.start), bisect.bisect_left(self._offsets, entry.end)):
                self._handlers[at].append(self._index(entry.target))
        self.live = functools.cache(self._live)

    def _live(
        self,
        offset: int,
        *,
        until: int | None = None,
        may_end: bool = False,
        has_empty_loops: bool = True,
    ) -> Names:
        """Return what is live after the instruction at `offset`, on paths that end at `until`.

        At the head of a loop, that loop has another item unless it `may_end`. Without
        `has_empty_loops`, each loop that begins later runs at least once.
        """
        successors = self._successors if has_empty_loops else self._without_empty_loops()
        stop = None if until is None else self._running(until)
        live: list[Names] = [frozenset()] * len(successors)
        has_grown = True
        while has_grown:
            has_grown = False
            for at in reversed(range(len(live))):
                if at != stop:
                    after = frozenset[str]().union(*(live[it] for it in successors[at]))
                    in_handlers = (live[it] for it in self._handlers[at])
                    before = (after - self._writes[at]).union(self._reads[at], *in_handlers)
                    has_grown |= before != live[at]
                    live[at] = before
        start = self._running(offset)
        has_item = self._instructions[start].opname == "FOR_ITER" and not may_end
        following = [start + 1] if has_item else successors[start]
        # A generator expression further up may still be running. One that is yet to come reads its
        # variables where it is written.
        earlier = (it.argval for it in self._instructions[:start])
        running = map(_outer_reads, filter(_is_expression, earlier))
        return self._shared.union(*running, *(live[it] for it in following))

    def _index(self, offset: int) -> int:
        return bisect.bisect_right(self._offsets, offset) - 1

    def _running(self, offset: int) -> int:
        """Return the instruction at this offset, or the one that it leads up to."""
        at = self._index(offset)
        while self._instructions[at].opname in ("EXTENDED_ARG", "GET_ITER"):
            at += 1
        return at

    def _successors_of(self, code: CodeType, at: int) -> list[int]:
        instruction = self._instructions[at]
        # If each `with` could swallow an exception, all that its block assigns would be live.
        if instruction.opname == "WITH_EXCEPT_START" and "suppress" not in code.co_names:
            return []
        continues = instruction.opname not in _ENDS | _GOTOS and at + 1 < len(self._offsets)
        successors = [at + 1] if continues else []
        if instruction.opcode in dis.hasjump:
            successors.append(self._index(instruction.argval))
        return successors

    def _without_empty_loops(self) -> list[list[int]]:
        successors = list(self._successors)
        for at, instruction in enumerate(self._instructions):
            if instruction.opname == "GET_ITER":
                head = self._running(instruction.offset)
                if self._instructions[head].opname == "FOR_ITER":
                    successors[at] = [head + 1]
        return successors

    def _reads_of(self, instruction: dis.Instruction) -> Names:
        if isinstance(instruction.argval, CodeType):
            return _outer_reads(instruction.argval)
        reads = self._accesses(instruction)[1]
        return reads if reads.isdisjoint(_READ_ALL) else self.variables

    def _accesses(self, instruction: dis.Instruction) -> tuple[Names, Names]:
        """Return the variables that the instruction assigns, and those that it reads."""
        name = instruction.opname
        # In a module, only the variables of comprehensions are "fast".
        kinds = ("FAST", "DEREF", "GLOBAL") if self._is_function else ("NAME", "GLOBAL")
        is_access = name.startswith(("LOAD", "STORE", "DELETE")) and any(it in name for it in kinds)
        if not is_access:
            return frozenset(), frozenset()
        argument = instruction.argval
        names = argument if isinstance(argument, tuple) else (argument,)
        if name == "STORE_FAST_LOAD_FAST":
            return frozenset(names[:1]), frozenset(names[1:]) - {names[0]}
        if name.startswith("STORE"):
            return frozenset(names), frozenset()
        # `del` needs a value, so it counts as a read.
        return frozenset(), frozenset(names)


flow_of = functools.cache(Flow)


def with_nested(code: CodeType) -> Iterator[CodeType]:
    """Yield the code, and that of each function and class within it."""
    yield code
    for child in _children(code):
        yield from with_nested(child)


@functools.cache
def operands_of(code: CodeType, opname: str) -> Names:
    """Return the names that this instruction has, in the code or in a function within it."""
    # Disassembling is slow, and most functions assign no global.
    candidates = (it for it in with_nested(code) if dis.opmap[opname] in it.co_code[::2])
    instructions = (it for each in candidates for it in dis.get_instructions(each))
    return frozenset(it.argval for it in instructions if it.opname == opname)


def assigns(code: CodeType, name: str) -> bool:
    """Return whether the code assigns a global, an attribute or a closure's variable of this name."""
    if name not in code.co_names and name not in code.co_freevars:
        return False
    return any(
        name in operands_of(code, it) for it in ("STORE_GLOBAL", "STORE_ATTR", "STORE_DEREF")
    )


def assigns_items(code: CodeType) -> bool:
    return dis.opmap["STORE_SUBSCR"] in code.co_code[::2]


def _is_expression(value: object) -> bool:
    return isinstance(value, CodeType) and value.co_name == "<genexpr>"


def _children(code: CodeType) -> Iterator[CodeType]:
    return (it for it in code.co_consts if isinstance(it, CodeType))


def _outer_reads(code: CodeType) -> Names:
    return operands_of(code, "LOAD_GLOBAL") | frozenset(code.co_freevars)
