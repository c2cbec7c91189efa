"""Each field of the lighthouse's JobState is changed only by the class that owns it.

Fields are recognised by their names, also behind a variable, a parameter or `self._joiners`.
"""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

import everstep
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.suspicions import OpenRound
from tests.support.source_tree import Source, read_sources

ROOT = Path(everstep.__file__).parents[2]
CHANGING_METHODS = {
    *("add", "append", "extend", "insert", "setdefault", "update"),
    *("clear", "discard", "pop", "popitem", "remove"),
}
# The Roster owns its fields, and `add` is a method of its own.
NO_CONTAINERS = {"roster"}


@pytest.fixture(scope="module")
def fields() -> set[str]:
    state = JobState(JobConfig(job_id="job", record_id="record", history="history"), None)
    state.begin(0.0)
    owners = (state, state.quorums, state.suspicions, state.holders)
    names = {name for owner in owners for name in vars(owner)}
    # `known_members` is a property that hands out its cache.
    return names | {*OpenRound.__struct_fields__, "known_members"}


def is_foreign(node: ast.AST | None, fields: set[str]) -> bool:
    """Return whether this is one of the fields, of another object than `self`."""
    is_field = isinstance(node, ast.Attribute) and node.attr in fields
    return is_field and ast.unparse(node.value) != "self"


def aliases_in(source: Source, fields: set[str]) -> set[str]:
    """Return the other names that the fields have in this file."""
    found = set()
    for node in source.nodes:
        match node:
            case ast.Assign(targets, value) if is_foreign(value, fields):
                found.update(map(ast.unparse, targets))
            case ast.AnnAssign() | ast.NamedExpr() if is_foreign(node.value, fields):
                found.add(ast.unparse(node.target))
            case ast.arg(name) if name in fields:
                found.add(name)
    return found


def container_changed_by(node: ast.AST) -> ast.expr | None:
    match node:
        case ast.Subscript(container, ctx=ast.Store() | ast.Del()):
            return container
        case ast.AugAssign(container, ast.BitOr()):
            return container
        case ast.Attribute(container, method) if method in CHANGING_METHODS:
            return container
    return None


def foreign_changes(source: Source, fields: set[str]) -> Iterator[str]:
    containers = fields - NO_CONTAINERS
    aliases = aliases_in(source, containers)
    for node in source.nodes:
        if container := container_changed_by(node):
            is_change = is_foreign(container, containers) or ast.unparse(container) in aliases
        else:
            is_change = is_foreign(node, fields) and not isinstance(node.ctx, ast.Load)
        if is_change:
            yield f"{source.path}:{node.lineno}: {ast.unparse(node)}: call a method of its owner"


def test_only_its_owner_changes_a_field_of_the_jobs_state(fields):
    sources = read_sources(ROOT, ["src/everstep/core/lighthouse"])
    assert sources
    assert [line for source in sources for line in foreign_changes(source, fields)] == []


@pytest.mark.parametrize(
    "code",
    [
        "state.quorums.history = ''",
        "state.quorums.ended, why = True, ''",
        "self._state.suspicions.rounds_opened += 1",
        "round_.deadline = now",
        "state.suspicions.suspects[member] = cause",
        "del round_.unanswered[member]",
        "job.holders.missed.clear()",
        "state.quorums.known_members.pop(member)",
        "waited_for = state.reconnect_deadlines; waited_for |= more",
        "self._joiners = state.joiners; self._joiners.add(member)",
        "def check(leaving): leaving.discard(member)",
    ],
)
def test_a_change_from_outside_is_found(code, fields):
    assert list(foreign_changes(Source("part.py", code), fields))


@pytest.mark.parametrize(
    "code",
    [
        "self.proposals.clear()",
        "state.quorums.forget_history()",
        "causes = dict(state.suspicions.suspects); causes.pop(member)",
    ],
)
def test_a_transition_or_the_change_of_a_copy_is_allowed(code, fields):
    assert not list(foreign_changes(Source("part.py", code), fields))
