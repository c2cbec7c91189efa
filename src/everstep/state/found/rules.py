"""Decides from the script's source which values belong to one job, and how a value is made."""

import ast
import datetime
import functools
import re
import signal
import time
import types
from collections.abc import Collection, Iterable, Iterator
from typing import Any

from everstep.state.found.record import Path
from everstep.state.found.script import Script, Site
from everstep.state.found.source import (
    Assignment,
    Chain,
    chain_of,
    chains_in,
    contains,
    key_of,
    source_of,
)

# A time is followed back through this many variables.
DEPTH_MAX = 6

_CLOCKS = {"time", "time_ns", "monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns"}
_CLOCKS |= {"process_time", "default_timer", "now", "utcnow", "today"}
_FILE_TESTS = {"exists", "isfile", "is_file"}
# A time stays a time when it passes through these.
_NEUTRAL = {"int", "float", "round", "max", "min", "abs"}
_NEUTRAL |= {"total_seconds", "seconds", "timedelta", "timestamp"}
# Scripts keep their settings in objects with these names.
SETTINGS = ("args", "config", "cfg", "opt")


class Names:
    """The names that the script has passed as `ignore` or as `restore`."""

    def __init__(self, names: Iterable[str]) -> None:
        # `config["step"]` is the same as `config.step`.
        self.names = frozenset(re.sub(r"""\[['"]?(.*?)['"]?\]""", r".\1", it) for it in names)
        self.has = functools.cache(self._has)

    def _has(self, path: Path) -> bool:
        """Return whether one of the names is this place, or a value that contains it."""
        full = ".".join(path) + "."
        short = full.rpartition(":")[2] if ":" not in "".join(path[1:]) else full
        spellings = (full, short, short.removeprefix("self."))
        return any(it.startswith(f"{name}.") for name in self.names for it in spellings)


class Rules:
    """Answers questions about the places of one script."""

    def __init__(self, script: Script) -> None:
        self._script = script
        self.is_clock = functools.cache(self._is_clock)
        self.is_set_by_signal = functools.cache(self._is_set_by_signal)
        self.ending_value = functools.cache(self._ending_value)
        self.inputs_of = functools.cache(self._inputs_of)

    def in_loop(self, site: Site) -> list[Assignment]:
        return list(filter(self._script.is_in_loop, self._script.assignments(site)))

    def after_setup(self, site: Site) -> list[Assignment]:
        """Return `in_loop`, without the statements that give the place its first value."""
        return [it for it in self.in_loop(site) if not self._script.is_setup(it)]

    def is_optional(self, site: Site) -> bool:
        """Return whether the script tests if this place has a value, and so can do without one."""
        return any(site.key in source_of(it).optional_keys for it in self._script.files_for(site))

    def _inputs_of(self, site: Site) -> set[Chain]:
        """Return the names from which the loop computes this place, also indirectly."""
        assigned = [(it.value, it.file) for it in self.in_loop(site)]
        return self.inputs([*assigned, *self._arguments_for(site)])

    def _arguments_for(self, site: Site) -> Iterator[tuple[ast.expr, str]]:
        """If this place is a function's parameter, yield what the script passes for it."""
        for function in source_of(site.file).functions_around(site.line)[-1:]:
            names = [it.arg for it in function.args.args if it.arg not in ("self", "cls")]
            for file in self._script.files:
                for call in source_of(file).calls:
                    if chain_of(call.func)[-1:] == (getattr(function, "name", ""),):
                        passed = dict(zip(names, call.args, strict=False))
                        passed |= {it.arg: it.value for it in call.keywords if it.arg}
                        if site.key in passed:
                            yield passed[site.key], file

    def inputs(self, expressions: Iterable[tuple[ast.expr, str]]) -> set[Chain]:
        """Return the names from which the loop computes these expressions, each with its file."""
        inputs: set[Chain] = set()
        pending = list(expressions)
        while pending:
            expression, file = pending.pop()
            for chain in set(chains_in(expression)) - inputs:
                inputs.add(chain)
                site = self._script.site_of(chain, file, expression.lineno)
                pending += ((it.value, it.file) for it in self.in_loop(site))
        return inputs

    # ---- values that belong to one job

    def _is_clock(self, site: Site) -> bool:
        """Return whether the place is computed from nothing but the clock and constants."""
        return self._uses_only_clock((site,)) is True

    def _uses_only_clock(self, sites: tuple[Site, ...]) -> bool | None:
        """Judge the last site, from which the others are computed. None means only constants."""
        assignments = self.in_loop(sites[-1]) or self._script.assignments(sites[-1])
        if not assignments or len(sites) > DEPTH_MAX or any(it.is_partial for it in assignments):
            return False
        result = None
        for assignment in assignments:
            for chain in chains_in(assignment.value):
                is_time = self._is_time(chain, assignment, sites)
                if is_time is False:
                    return False
                result = result or is_time
        return result

    def _is_time(
        self, chain: Chain, assignment: Assignment, sites: tuple[Site, ...]
    ) -> bool | None:
        if self._reads_clock(chain, assignment.file):
            return True
        if chain[-1] in _NEUTRAL:
            chain = chain[:-1]
        if not chain or chain == ("datetime",) or chain[-1].isupper():
            return None
        site = self._script.site_of(chain, assignment.file, assignment.line)
        if any(it.key == site.key for it in sites):
            return None
        if self.in_loop(site):
            # A counter that the loop advances is no constant.
            return bool(self._uses_only_clock((*sites, site)))
        is_setting = len(chain) > 1 and chain[0] in SETTINGS
        return None if is_setting else self._uses_only_clock((*sites, site))

    def _reads_clock(self, chain: Chain, file: str) -> bool:
        root = self._script.modules.get(file, {}).get(chain[0])
        if len(chain) == 1:
            return getattr(root, "__self__", None) is time if callable(root) else False
        is_library = chain[0] in ("time", "datetime") or root is datetime.datetime
        return chain[-1] in _CLOCKS and (is_library or type(root) is types.ModuleType)

    def _is_set_by_signal(self, site: Site) -> bool:
        for handler in filter(None, map(_code_of, map(signal.getsignal, signal.valid_signals()))):
            if handler.co_filename not in self._script.modules:
                continue
            for it in source_of(handler.co_filename).assignments.get(site.key, ()):
                functions = it.context.functions[-1:]
                is_own = it.context.function_name == handler.co_name and any(
                    contains(function, handler.co_firstlineno) for function in functions
                )
                is_called = it.context.function_name in handler.co_names and it.constant is True
                # A dict may have other items besides the flag.
                has_more = it.is_partial and any(other is not it for other in self.in_loop(site))
                is_local = len(it.context.functions) == len(it.chain) == 1
                is_local &= not (it.is_global or it.is_partial)
                if (is_own or is_called) and not (has_more or is_local):
                    return True
        return False

    def _ending_value(self, site: Site, *, is_bool: bool) -> bool | None:
        """Return the truth value with which this flag alone ends the loop, or None."""
        for test, file in self._exit_tests():
            for chain, value in _sufficient(test, looks_into_calls=is_bool):
                is_same = key_of(chain) == site.key and site.file in ("", file)
                if is_same and (value or is_bool):
                    return value
        return None

    def is_decided_by_job(self, site: Site, ignored: Names, within: tuple[Site, ...] = ()) -> bool:
        """Return whether a signal, the clock, a file or an ignored name may decide this flag."""
        if self.is_set_by_signal(site) or self.is_clock(site):
            return True
        if site in within or len(within) > DEPTH_MAX:
            return False
        assignments = self.after_setup(site)
        for assignment in assignments:
            # What decides is the value, or for a literal the innermost condition that can change.
            tests = [it for it in reversed(assignment.context.conditions) if not _is_periodic(it)]
            for expression in (assignment.value, *tests):
                chains = list(chains_in(expression))
                sites = [
                    self._script.site_of(it, assignment.file, assignment.line) for it in chains
                ]
                if any(ignored.has(it) or self._reads_clock(it, assignment.file) for it in chains):
                    return True
                if any(getattr(it, "attr", "") in _FILE_TESTS for it in ast.walk(expression)):
                    return True
                if any(self.is_decided_by_job(it, ignored, (*within, site)) for it in sites):
                    return True
                if any(self.after_setup(it) for it in sites if it != site):
                    break
        # If the script never assigns the flag, a library or a collective does.
        return not (assignments or within)

    def _exit_tests(self, *, with_outer: bool = False) -> Iterator[tuple[ast.expr, str]]:
        """Yield the conditions under which the script leaves a training loop, with their files."""
        loops = self._script.loops
        for loop, file in loops.items():
            if isinstance(loop, ast.While):
                yield ast.copy_location(ast.UnaryOp(ast.Not(), loop.test), loop.test), file
        for file in set(loops.values()):
            for node, context in source_of(file).exits:
                left = context.loops[-1:] if isinstance(node, ast.Break) else context.loops
                if any(it in loops for it in left):
                    tests = [
                        it for it in context.conditions if contains(context.loops[0], it.lineno)
                    ]
                    yield from ((it, file) for it in (tests if with_outer else tests[-1:]))

    def may_end_loop(self, path: Path) -> bool:
        """Return whether a condition for leaving the loop may depend on this place."""
        if not self._script.loops:
            return True
        variable = path[0].rpartition(":")[2]
        for chain in self.inputs(self._exit_tests(with_outer=True)):
            # The condition may call a method of the object that has the place.
            is_method = chain[:-1] == (variable, *path[1:-1]) and self._script.has_function(
                chain[-1]
            )
            if chain[-1] == (variable, *path[1:])[-1] or chain == (variable,) or is_method:
                return True
        return False

    def inputs_of_rate(self) -> set[Chain]:
        """Return the names from which the script computes a learning rate."""
        expressions = [(it.value, it.file) for it in self.in_loop(Site(".lr"))]
        for file in self._script.files:
            calls = source_of(file).calls
            expressions += ((it, file) for it in calls if chain_of(it.func)[-1:] == ("LambdaLR",))
        return self.inputs(expressions)

    def has_clock(self, chains: Iterable[Chain]) -> bool:
        return any(self._reads_clock(chain, it) for chain in chains for it in self._script.files)

    def is_sum_of_times(self, site: Site) -> bool:
        return self.is_clock(site) and any(it.is_increment for it in self.in_loop(site))

    # ---- late objects

    def tracked_blocks(self, site: Site) -> list[Assignment]:
        """Return the assignments to this place if it is a tracker (guards.py), or else none."""
        assignments = self.in_loop(site)
        return assignments if all(it.tracks_change for it in assignments) else []

    def is_behind_tracker(self, site: Site) -> bool:
        """Return whether the loop assigns this place only within the blocks of trackers."""
        assignments = self.in_loop(site)
        return bool(assignments) and all(
            not source_of(it.file).tracking_tests.isdisjoint(it.context.conditions)
            for it in assignments
        )

    def may_be_made_again(self, site: Site) -> bool:
        """Return whether the next iteration may assign this place, as after `if step >= 100`."""
        for assignment in self.in_loop(site):
            conditions = assignment.context.conditions
            comparisons = (it for test in conditions for it in ast.walk(test))
            is_one_time = any(isinstance(it, ast.Eq | ast.In) for it in comparisons)
            # A live variable that every iteration assigns is read before that.
            if not is_one_time and (conditions or not site.file):
                return True
        return False

    def is_made_on_demand(self, site: Site) -> bool:
        """Return whether the script makes the object whenever it is missing, and only then."""
        tests = (test for it in self.in_loop(site) for test in it.context.conditions[-1:])
        return self.is_optional(site) and any(_is_about(it, site.key) for it in tests)

    def is_computed_once(self, site: Site) -> bool:
        """Return whether the loop changes this place only while it lacks a value."""
        tests = [it.context.conditions[-1:] for it in self.after_setup(site)]
        return bool(tests) and all(it and _asks_for_value(it[0], site.key) for it in tests)

    def gets_only_literals(self, site: Site) -> bool:
        assignments = self.after_setup(site)
        return bool(assignments) and all(
            isinstance(it.value, ast.Constant) and not it.is_increment for it in assignments
        )

    def lazy_iterator(self, site: Site) -> Assignment | None:
        """Return the `iter()` or `memory.iter()` that the loop assigns whenever this place is empty."""
        for assignment in self.in_loop(site):
            value = assignment.value
            is_iterator = (
                isinstance(value, ast.Call) and (chain_of(value.func) or ("",))[-1] == "iter"
            )
            if is_iterator and self.is_made_on_demand(site):
                return assignment
        return None

    def location_of(self, site: Site) -> str:
        return next((it.location for it in self.in_loop(site)), "the loop")

    def is_assigned_by(self, site: Site, functions: Collection[str]) -> bool:
        return any(it.context.function_name in functions for it in self._script.assignments(site))


def _code_of(handler: Any) -> types.CodeType | None:
    if isinstance(handler, functools.partial):
        return _code_of(handler.func)
    if callable(handler) and not hasattr(handler, "__code__"):
        handler = type(handler).__call__
    return getattr(handler, "__code__", None)


def _is_about(test: ast.expr, key: str) -> bool:
    """Return whether the test mentions this key, and compares nothing else."""
    is_mentioned = any(key_of(it) == key for it in chains_in(test)) or repr(key[1:]) in ast.unparse(
        test
    )
    return is_mentioned and not any(isinstance(it, ast.Eq | ast.In) for it in ast.walk(test))


def _asks_for_value(test: ast.expr, key: str) -> bool:
    """Return whether this is a test such as `table is None`, and no `best is None or loss < best`."""
    match test:
        case ast.Compare(ops=[ast.Is() | ast.NotIn()]):
            return _is_about(test, key)
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            return not isinstance(operand, ast.Compare) and _is_about(test, key)
        case ast.BoolOp(op=ast.And(), values=values):
            return any(_asks_for_value(it, key) for it in values)
    return False


def _is_periodic(test: ast.expr) -> bool:
    """Return whether this is only a test such as `step % 10 == 0`."""
    return isinstance(test, ast.Compare) and any(isinstance(it, ast.Mod) for it in ast.walk(test))


def _sufficient(
    test: ast.expr, *, looks_into_calls: bool, value: bool = True
) -> Iterator[tuple[Chain, bool]]:
    """Yield each name with a truth value that is enough to give the test this `value`."""
    parts: list[ast.expr] = []
    match test:
        case ast.UnaryOp(op=ast.Not(), operand=operand):
            parts, value = [operand], not value
        case ast.BoolOp(op=operator, values=values) if isinstance(operator, ast.Or) == value:
            parts = values
        case ast.Call(func=ast.Attribute(value=flag, attr="item" | "any")):
            parts = [flag]
        case ast.Call(args=[flag]) if looks_into_calls:
            parts = [flag]
        case ast.Compare(
            left=flag, ops=[ast.Is() | ast.Eq()], comparators=[ast.Constant(value=True)]
        ):
            parts = [flag]
        case _ if chain := chain_of(test):
            yield chain, value
    for part in parts:
        yield from _sufficient(part, looks_into_calls=looks_into_calls, value=value)
