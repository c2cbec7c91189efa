"""Recognizes temporaries that the bytecode cannot prove dead, since it does not compare conditions.

    if rank == 0:
        report = evaluate()
    ...
    if rank == 0:
        print(report)

Saving such a value wastes memory, and one that is no data would refuse a healthy resume.
"""

import ast
import functools
import re
from collections.abc import Iterable, Iterator

from everstep.state.found.rules import SETTINGS, Rules
from everstep.state.found.script import Script, Site
from everstep.state.found.source import Assignment, Chain, Read, chain_of, chains_in, source_of

# A function or an attribute with such a name has the same value throughout a process.
_OF_RANK = re.compile(r"(.*_)?(rank|main|master|primary|world)(_.*)?")


class Temporaries:
    """Finds the temporaries of one script."""

    def __init__(self, script: Script, rules: Rules) -> None:
        self._script = script
        self._rules = rules
        self.has_attribute = functools.cache(self._has_attribute)
        self._lines_in_use = functools.cache(self._find_lines_in_use)

    def _has_attribute(self, site: Site) -> bool:
        """Return whether each function that reads this attribute has assigned it before."""
        if site.file:
            return False
        files = self._script.files_for(site)
        reads = [it for file in files for it in source_of(file).reads.get(site.key, ())]
        certain = [it for it in self._replacements(site) if not it.context.conditions]
        return bool(reads) and all(any(_precedes(it, read) for it in certain) for read in reads)

    def has_variable(self, site: Site) -> bool:
        """Return whether the script, from where it is now, assigns this variable before any read."""
        spans = self._lines_in_use(site)
        if not spans:
            return False
        lines = [it.line for it in self._script.frames() if it.code.co_filename == site.file]
        return not any(line in span for line in lines for span in spans)

    def _find_lines_in_use(self, site: Site) -> list[range]:
        """Return the lines from each assignment to its reads, or none if any read may be stale."""
        assignments = self._replacements(site)
        if not assignments or any(it.is_increment for it in self._rules.in_loop(site)):
            return []
        spans = []
        for read in source_of(site.file).reads_of_variable(site.key, site.line):
            earlier = [it for it in assignments if _reaches(it, read)]
            is_fresh = any(self._has_same_conditions(it, read) for it in earlier)
            # Each of these runs in every iteration or in none.
            is_fresh |= earlier == assignments and all(map(self._has_fixed_conditions, earlier))
            if not is_fresh:
                return []
            for it in earlier:
                repeating = read.context.loops[len(it.context.loops) :]
                last = (repeating[0].end_lineno or 0) if repeating else read.line
                spans.append(range(it.line, last + 1))
        return spans

    def _replacements(self, site: Site) -> list[Assignment]:
        return [it for it in self._rules.in_loop(site) if not (it.is_partial or it.is_increment)]

    def _has_same_conditions(self, assignment: Assignment, read: Read) -> bool:
        """Return whether the assignment has run if the read does."""
        given = set(map(ast.dump, _conjuncts(read.context.conditions)))
        for test in _conjuncts(assignment.context.conditions):
            changes = self._changes_of(test, assignment.file)
            if ast.dump(test) not in given or changes is None:
                return False
            for it in changes:
                is_elsewhere = it.context.functions != read.context.functions
                if is_elsewhere or test.lineno <= it.line <= read.line:
                    return False
        return True

    def _has_fixed_conditions(self, assignment: Assignment) -> bool:
        context = assignment.context
        # The arguments of its function may differ between calls, and the variable outlives those.
        if len(context.functions) > 1 or (context.functions and assignment.is_global):
            return False
        return all(self._changes_of(it, assignment.file) == [] for it in context.conditions)

    def _changes_of(self, test: ast.expr, file: str) -> list[Assignment] | None:
        """Return the assignments that may change the test's result, or None if more than those may."""
        calls = (chain_of(it.func) for it in ast.walk(test) if isinstance(it, ast.Call))
        if not all(it and _OF_RANK.fullmatch(it[-1]) for it in calls):
            return None
        chains = [it for it in chains_in(test) if len(it) == 1 or not _OF_RANK.fullmatch(it[-1])]
        if not all(map(_is_variable_or_setting, chains)):
            return None
        sites = (self._script.site_of(it, file, test.lineno) for it in chains)
        return [it for site in sites for it in self._rules.in_loop(site)]


def _is_variable_or_setting(chain: Chain) -> bool:
    """A library may change any other attribute, such as `scheduler.last_epoch`."""
    return len(chain) == 1 or chain[-2] in SETTINGS


def _precedes(assignment: Assignment, read: Read) -> bool:
    context = assignment.context
    is_earlier = (assignment.value.end_lineno or assignment.line) < read.line
    return is_earlier and context.functions == read.context.functions


def _reaches(assignment: Assignment, read: Read) -> bool:
    """Return whether only its conditions can keep the assignment from running before the read."""
    context = assignment.context
    is_in_same_iteration = read.context.loops[: len(context.loops)] == context.loops
    return _precedes(assignment, read) and is_in_same_iteration and not context.may_be_skipped


def _conjuncts(tests: Iterable[ast.expr]) -> Iterator[ast.expr]:
    for test in tests:
        if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.And):
            yield from _conjuncts(test.values)
        else:
            yield test
