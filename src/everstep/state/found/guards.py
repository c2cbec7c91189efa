"""Decides whether the block behind a flag must run again after a resume.

    if not is_open:
        file = open(path, "a")
        is_open = True

A *tracker* guards a block in the same way, and holds the value for which the block has last run:

    if size != last_size:
        loader = make_loader(size)
        last_size = size

A restored flag or tracker keeps its block from running again. If the block only sets up what no
checkpoint has, such as a file or a loader, the variable is therefore not restored.
memory/checks/structure.py notices if any other block has added a hook.
"""

import ast
import dataclasses
from collections.abc import Iterable, Iterator, Sequence

from everstep.state.found.places import Place
from everstep.state.found.rules import Rules
from everstep.state.found.script import Script
from everstep.state.found.source import Assignment, Chain, chain_of, chains_in, contains, key_of


@dataclasses.dataclass
class MadeObjects:
    """What the loop has put into its places, by the places' keys without a dot."""

    resources: set[str] = dataclasses.field(default_factory=set)
    stateless: set[str] = dataclasses.field(default_factory=set)
    # Making one of these again would reset its state.
    stateful: set[str] = dataclasses.field(default_factory=set)
    # These hold a loader, a dataset or a sampler, whoever has made it.
    loaders: set[str] = dataclasses.field(default_factory=set)
    # A resume restores these, so a block must not change them once more. A call can change the
    # `mutable` ones in place.
    changed: set[str] = dataclasses.field(default_factory=set)
    mutable: set[str] = dataclasses.field(default_factory=set)


class Guards:
    """Judges the flags of one script."""

    def __init__(self, script: Script, rules: Rules) -> None:
        self._script = script
        self._rules = rules

    def must_run_again(self, guard: Place, first_value: object, made: MadeObjects) -> bool:
        """Return whether this flag or tracker guards a block that only sets up its process."""
        unsaved = made.resources | made.stateless
        blocks: list[tuple[Assignment, Sequence[ast.stmt]]]
        blocks = [(it, it.context.block) for it in self._rules.tracked_blocks(guard.site)]
        is_tracker = bool(blocks)
        if not is_tracker and type(first_value) is bool and made.resources:
            unsaved = made.resources
            blocks = self._blocks_of(guard, first_value)
        has_setup = False
        for assignment, block in blocks:
            for effect in _effects_of(block):
                chain = chain_of(effect.func if isinstance(effect, ast.Call) else effect) or ("",)
                if not made.loaders.isdisjoint(chain[:-1]):
                    has_setup |= is_tracker
                elif isinstance(effect, ast.Call):
                    if self._may_change_saved(effect, made):
                        return False
                    has_setup |= self._script.may_assign(chain[-1], unsaved)
                elif chain[-1] in made.stateful or not self._is_only_set_by(
                    block, chain, assignment
                ):
                    return False
                else:
                    has_setup |= chain[-1] in unsaved
        return has_setup

    def makes_directory(self, flag: Place, first_value: bool) -> bool:
        """Return whether the block behind this flag creates a directory."""
        statements = (it for _, block in self._blocks_of(flag, first_value) for it in block)
        calls = (it for each in statements for it in ast.walk(each) if isinstance(it, ast.Call))
        names = self._script.names_used_by(name for it in calls for name in chain_of(it.func)[-1:])
        return not names.isdisjoint(("makedirs", "mkdir", "mkdtemp"))

    def _may_change_saved(self, call: ast.Call, made: MadeObjects) -> bool:
        """Return whether the call gets a value that is restored, or its function has or assigns one."""
        *receivers, function = chain_of(call.func) or ("",)
        arguments = (*call.args, *(it.value for it in call.keywords))
        # `model.head` and `model.parameters()` are parts of the model.
        chains = (chain_of(it.func if isinstance(it, ast.Call) else it) for it in arguments)
        names = {*receivers, *(name for chain in chains for name in chain)}
        if function == "print":
            return False
        names |= self._script.names_used_by([function])
        return not made.mutable.isdisjoint(names) or self._script.may_assign(function, made.changed)

    def is_guard(self, place: Place) -> bool:
        """Return whether this is a tracker, or only gets literals under a test of itself."""
        assignments = self._rules.after_setup(place.site)
        return bool(assignments) and all(
            it.tracks_change
            or (
                isinstance(it.value, ast.Constant)
                and not (it.is_increment or it.is_partial)
                and _guarded_by(it, place.site.key, not it.constant)
            )
            for it in assignments
        )

    def is_set_with(self, place: Place, guards: Sequence[Place]) -> bool:
        """Return whether the loop assigns this place only in the blocks that these guards end."""
        if not guards:
            return False
        blocks = [
            (guard.site.key, set(it.context.conditions))
            for guard in guards
            for it in self._rules.after_setup(guard.site)
        ]
        tests = [it.context.conditions for it in self._rules.after_setup(place.site)]
        return bool(tests) and all(
            any(_mentions(own, key) and conditions.issubset(own) for key, conditions in blocks)
            for own in tests
        )

    def _is_only_set_by(self, block: Sequence[ast.stmt], chain: Chain, guard: Assignment) -> bool:
        """Return whether running the block again gives this name the value that it has."""
        site = self._script.site_of(chain, guard.file, guard.line)
        return chain == guard.chain or all(
            any(contains(statement, it.line) for statement in block)
            and not (it.is_increment or chain in chains_in(it.value))
            for it in self._rules.in_loop(site)
        )

    def _blocks_of(
        self, flag: Place, first_value: bool
    ) -> list[tuple[Assignment, Sequence[ast.stmt]]]:
        """Return the one-time blocks behind this flag, each with the assignment that ends it."""
        key = flag.site.key
        assignments = [it for it in self._rules.in_loop(flag.site) if not it.is_partial]
        switches = [it for it in assignments if it.constant is (not first_value)]
        for tests in (it.context.conditions for it in assignments if it not in switches):
            # A flag that is set again and again, as `should_evaluate` is, marks no one-time block.
            # Neither does one that alternates between two branches.
            if not _mentions(tests, key) or all(_is_flag_alone(it, key) for it in tests):
                return []
        return [(it, _guarded_by(it, key, first_value)) for it in switches]


def _effects_of(block: Sequence[ast.stmt]) -> Iterator[ast.expr]:
    """Yield each name that the block assigns, and each call that is a statement."""
    for node in (it for statement in block for it in ast.walk(statement)):
        match node:
            case ast.Expr(value=ast.Call() as call):
                yield call
            case (
                ast.Name(ctx=ast.Store())
                | ast.Attribute(ctx=ast.Store())
                | ast.Subscript(ctx=ast.Store())
            ):
                yield node


def _is_flag_alone(test: ast.expr, key: str) -> bool:
    while isinstance(test, ast.UnaryOp):
        test = test.operand
    return key_of(chain_of(test) or ("",)) == key


def _mentions(tests: Iterable[ast.expr], key: str) -> bool:
    return any(key_of(chain) == key for test in tests for chain in chains_in(test))


def _guarded_by(assignment: Assignment, key: str, first_value: bool) -> Sequence[ast.stmt]:
    """Return the statements that no longer run after this assignment to the flag."""
    block = assignment.context.block
    if _mentions(assignment.context.conditions, key):
        return block
    # The flag is set after the `if`, or the function returns early once it is set.
    guarded: list[ast.stmt] = []
    for test in (it for it in block if isinstance(it, ast.If) and _mentions([it.test], key)):
        is_negated = isinstance(test.test, ast.UnaryOp)
        is_else = not isinstance(test.test, ast.BoolOp) and is_negated == first_value
        if is_else and isinstance(test.body[-1], ast.Return):
            return block
        guarded += test.orelse if is_else else test.body
    return guarded
