"""Warns of a loop that counts its steps by itself, such as `for step in range(1000)`.

Suppose that a group restarts at step 600. Its loop counts from 0 again, and so would run until step
1600. Normally the older groups finish at step 1000, and the restarted group is stopped then. But if
no older group is left, the restarted group trains too many steps.

Only the script's source shows such a loop, so this module reads the call stack and the source.
If the source cannot be read, nothing happens. Finding the loop has just two effects: a warning is
logged, and the lighthouse is told (see `check_loop`).
"""

import ast
import linecache
import os
import sys
import sysconfig
from collections.abc import Iterator
from typing import NamedTuple

from everstep.engine.member.runtime import MemberRuntime

_RANGE_FUNCTIONS = ("range", "trange")
# A loop follows the job's count if its iterable or an exit condition uses one of these attributes.
_JOB_COUNTERS = ("current_step", "step", "batches_committed")
# Files below these folders are not the script's own: Everstep, the standard library, and packages.
_LIBRARIES = (
    os.path.dirname(os.path.dirname(os.path.dirname(__file__))),
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib")),
)
_WARNING = (
    "%s:%d: this loop counts by itself from the start, but the job is at step %d already: unless "
    "an older group ends the job, this group will train too many steps. Write `for step in "
    "manager.steps(%s):`, or for epochs `for epoch in sampler.epochs(%s):`"
)


class _Place(NamedTuple):
    file: str
    line: int


class OwnCount:
    """Inspects the script's loop once, in the first step of this process."""

    def __init__(self) -> None:
        self.is_done = False
        self._manager_start_places: list[_Place] = []

    def manager_starts(self) -> None:
        """Record the script's lines from which the Manager is started.

        A loop around one of them, such as a sweep over learning rates, does not count steps.
        """
        self._manager_start_places = list(_script_places())

    def follows_job(self) -> None:
        """Never warn, since the script takes its steps from the Manager."""
        self.is_done = True

    def check_loop(self, step: int, runtime: MemberRuntime) -> None:
        """Warn if this process's first step is not 0, but its `range` loop has a fixed start."""
        self.is_done = True
        if step == 0 or runtime.group_rank > 0:
            return
        for file, loop in _loops_around(_script_places()):
            if any(_is_within(place, file, loop) for place in self._manager_start_places):
                continue
            if end := _end_of_bare_range(loop):
                runtime.log.warning(_WARNING, file, loop.lineno, step, end, end)
                # At the job's end this group will begin one more step, and wait in it for the
                # others, which may be busy with their final save. With this flag, the lighthouse
                # gives them more time before it calls them stuck.
                runtime.note_own_count()
            # Only the outermost loop that begins after the Manager's start is inspected.
            return


def script_line() -> str:
    """Return "file:line" of the innermost frame of the script's own code, for a message."""
    return next((f"{file}:{line}" for file, line in _script_places()), "its call")


def _script_places() -> Iterator[_Place]:
    """Yield the file and line of each of the script's own stack frames, the innermost first."""
    frame = sys._getframe()
    while frame.f_back is not None:
        frame = frame.f_back
        file = frame.f_code.co_filename
        if not file.startswith(_LIBRARIES) and "site-packages" not in file:
            yield _Place(file, frame.f_lineno)


def _loops_around(places: Iterator[_Place]) -> Iterator[tuple[str, ast.For | ast.While]]:
    """Yield the loops in which these places lie, the outermost first."""
    for file, line in reversed(list(places)):
        try:
            tree = ast.parse("".join(linecache.getlines(file)))
        except (SyntaxError, ValueError, SystemError, RecursionError):
            # The file has changed since the script began, or is nested too deeply. Python 3.11
            # also raises SystemError when two threads parse at once. Advice is never worth a crash.
            continue
        for node in ast.walk(tree):
            if isinstance(node, ast.For | ast.While) and _is_within(_Place(file, line), file, node):
                yield file, node


def _is_within(place: _Place, file: str, loop: ast.For | ast.While) -> bool:
    return place.file == file and loop.lineno <= place.line <= (loop.end_lineno or loop.lineno)


def _end_of_bare_range(loop: ast.For | ast.While) -> str:
    """Return the source text of the loop's end if the loop counts from a fixed start, and else "".

    That is "N" for `range(N)`, `range(1, N)` and `tqdm(range(N))`. It is "" for `range(start, N)`,
    since the variable may hold the job's step.
    """
    if isinstance(loop, ast.While) or _follows_job_count(loop):
        return ""
    for call in ast.walk(loop.iter):
        if isinstance(call, ast.Call) and _name(call.func) in _RANGE_FUNCTIONS and call.args:
            if len(call.args) == 1:
                return ast.unparse(call.args[0])
            start, end, *_ = call.args
            return ast.unparse(end) if isinstance(start, ast.Constant) else ""
    return ""


def _follows_job_count(loop: ast.For) -> bool:
    """Return whether the loop's end depends on the job's step or epoch."""
    conditions = [
        node.test
        for node in ast.walk(loop)
        if isinstance(node, ast.If)
        and any(isinstance(statement, ast.Break | ast.Return) for statement in node.body)
    ]
    deciding = (loop.iter, *conditions)
    deciding_attributes = {_attribute(node) for part in deciding for node in ast.walk(part)}
    all_attributes = {_attribute(node) for node in ast.walk(loop)}
    # A loop over epochs is fine with our sampler, which yields no batches for a completed epoch.
    uses_our_sampler = {"set_epoch", "batches"} <= all_attributes
    return not deciding_attributes.isdisjoint(_JOB_COUNTERS) or uses_our_sampler


def _name(node: ast.AST) -> str:
    return node.id if isinstance(node, ast.Name) else _attribute(node)


def _attribute(node: ast.AST) -> str:
    return node.attr if isinstance(node, ast.Attribute) else ""
