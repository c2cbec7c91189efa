"""Decides whether a resume may skip the block that a flag lets run only once.

    if not done:
        ...
        done = True

A restored `done` keeps the block from running again. That is right if the block only logs, or
changes state that is saved, such as a learning rate. If it adds a hook, the hook would be lost.

A *tracker* guards a block in the same way, and holds the value for which the block has last run:

    if size != last_size:
        loader = make_loader(size)
        last_size = size

If a block only sets up what no checkpoint has, such as a loader or a file, its flag or tracker is
not restored, so that the block runs again.
"""

import ast
import dataclasses
import re
import types
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import torch

from everstep.state.contents import classes
from everstep.state.found.kinds import Kind, Kinds
from everstep.state.found.places import Place
from everstep.state.found.rules import Rules
from everstep.state.found.script import Script
from everstep.state.found.source import (
    Assignment,
    Chain,
    chain_of,
    chains_in,
    contains,
    key_of,
    source_of,
)
from everstep.state.stateful import has_state_dict

# Calls of the script's own functions are followed to this depth.
CALLS_DEPTH_MAX = 4

_UNKNOWN: Any = object()
# These calls leave nothing in the process: they log, write files, or wait.
_WITHOUT_EFFECT = re.compile(
    r"(.*_)?(p?print|log|logging|debug|info|warn|warning|error|critical|write|flush|barrier)\d*(_.*)?"
    r"|add_(scalars?|text|images?|histogram|graph|figure)|set_(description|postfix).*|alert"
    r"|save.*|dump|makedirs|mkdir|touch|sleep|synchronize|wait_for_everyone|empty_cache|collect"
    r"|assert.*|exception|write(rows?|header|lines)|imshow|plot|show"
)
# Even if the script keeps their results, these calls change something else.
_WITH_EFFECT = re.compile(r"register.*|.*hook.*|compile|patch|setattr|next")
_SAVED_ATTRIBUTES = {"requires_grad", "data", "grad", "training", "p", "momentum", "param_groups"}
_SAVED_METHODS = {"train", "eval", "load_state_dict", "zero_grad", "add_param_group", "step"}
_SAVED_KINDS = (Kind.ARRAY, Kind.CONTAINER, Kind.OPEN, Kind.OPTIMIZER, Kind.GENERATOR)

Scope = dict[str, Any]


@dataclasses.dataclass
class MadeObjects:
    """The keys of the places into which the loop has put something other than data."""

    resources: set[str] = dataclasses.field(default_factory=set)
    stateless: set[str] = dataclasses.field(default_factory=set)
    # Making one of these again would reset its state.
    stateful: set[str] = dataclasses.field(default_factory=set)


class Guards:
    """Judges the flags of one script."""

    def __init__(self, script: Script, kinds: Kinds, rules: Rules) -> None:
        self._script = script
        self._kinds = kinds
        self._rules = rules

    def unknown_block(self, flag: Place, first_value: bool) -> Assignment | None:
        """Return the assignment that ends a one-time block with an unknown effect, if there is one."""
        for assignment in self._switches(flag, first_value):
            block = _guarded_by(assignment, flag.site.key, first_value)
            if not self._is_known(block, self._scope_of(assignment, flag), 0):
                return assignment
        return None

    def must_run_again(self, guard: Place, first_value: object, made: MadeObjects) -> bool:
        """Return whether this flag or tracker guards a block that only sets up its process."""
        unsaved = made.resources | made.stateless
        blocks: list[tuple[Assignment, Sequence[ast.stmt]]]
        blocks = [(it, it.context.block) for it in self._rules.tracked_blocks(guard.site)]
        is_tracker = bool(blocks)
        if not is_tracker and type(first_value) is bool and made.resources:
            unsaved = made.resources
            switches = self._switches(guard, first_value)
            blocks = [(it, _guarded_by(it, guard.site.key, first_value)) for it in switches]
        has_setup = False
        for assignment, block in blocks:
            scope = self._scope_of(assignment, guard)
            for target, is_call in _effects_of(block):
                chain = chain_of(target) or ("",)
                if self._is_in_loader(target, scope):
                    has_setup |= is_tracker
                elif is_call:
                    if not (_WITHOUT_EFFECT.fullmatch(chain[-1]) or chain[-1] == "close"):
                        return False
                elif key_of(chain) in made.stateful or not self._is_only_set_by(
                    block, chain, assignment
                ):
                    return False
                else:
                    has_setup |= key_of(chain) in unsaved
        return has_setup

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

    def _is_in_loader(self, node: ast.expr, scope: Scope) -> bool:
        """Return whether this is an attribute within a loader, a dataset or a sampler."""
        while isinstance(node, ast.Attribute):
            node = node.value
            if self._kinds.of(self._value_of(node, scope)) is Kind.CLOSED:
                return True
        return False

    def _switches(self, flag: Place, first_value: bool) -> list[Assignment]:
        """Return the assignments with which this flag may end a one-time block."""
        key = flag.site.key
        if key.lstrip(".") not in self._script.used_names:
            return []
        assignments = [it for it in self._rules.in_loop(flag.site) if not it.is_partial]
        switches = [it for it in assignments if it.constant is (not first_value)]
        for tests in (it.context.conditions for it in assignments if it not in switches):
            # A flag that is set again and again, as `should_evaluate` is, marks no one-time block.
            # Neither does one that alternates between two branches.
            if not _mentions(tests, key) or all(_is_flag_alone(it, key) for it in tests):
                return []
        return switches

    def _scope_of(self, assignment: Assignment, guard: Place) -> Scope:
        scope = dict(self._script.modules.get(assignment.file, {}))
        for frame in self._script.frames():
            scope |= frame.variables() if frame.code.co_filename == assignment.file else {}
        if assignment.chain[:-1] == ("self",):
            scope["self"] = guard.owner
        return scope

    def _is_known(self, block: Sequence[ast.stmt], scope: Scope, depth: int) -> bool:
        """Return whether a checkpoint has all that these statements leave in the process."""
        nodes = [it for statement in block for it in ast.walk(statement)]
        statements = {it.value for it in nodes if isinstance(it, ast.Expr)}
        for node in nodes:
            match node:
                case (
                    ast.For(target=ast.Name() as name, iter=items)
                    | ast.For(target=ast.Tuple(elts=[*_, ast.Name() as name]), iter=items)
                    | ast.comprehension(target=ast.Name() as name, iter=items)
                ):
                    scope[name.id] = _first_item(self._value_of(items, scope))
                case ast.Assign(targets=[ast.Name() as name], value=value) if chain_of(value):
                    scope[name.id] = self._value_of(value, scope)
                case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                    if not self._is_saved_target(node, scope):
                        return False
                case ast.Call():
                    if not self._is_known_call(node, scope, depth, is_statement=node in statements):
                        return False
        return True

    def _is_saved_target(self, target: ast.Attribute | ast.Subscript, scope: Scope) -> bool:
        if any(getattr(it, "attr", "") in _SAVED_ATTRIBUTES for it in ast.walk(target)):
            return True
        owner = self._value_of(target.value, scope)
        if isinstance(owner, torch.nn.Module) and isinstance(target, ast.Attribute):
            present = vars(owner).get(target.attr, _UNKNOWN)
            is_own = self._script.has_class(type(owner)) and self._kinds.is_data(present)
            return is_own or type(present) is float
        return owner is not _UNKNOWN and self._kinds.of(owner) in _SAVED_KINDS

    def _is_known_call(
        self, call: ast.Call, scope: Scope, depth: int, *, is_statement: bool
    ) -> bool:
        name = (chain_of(call.func) or ("",))[-1]
        if _WITHOUT_EFFECT.fullmatch(name):
            return True
        function = self._value_of(call.func, scope)
        receiver = self._value_of(getattr(call.func, "value", None), scope)
        if type(function) is types.FunctionType and self._script.has_module(function.__globals__):
            is_method = receiver is not _UNKNOWN and type(receiver) is not types.ModuleType
            arguments = [receiver] * is_method + [self._value_of(it, scope) for it in call.args]
            return depth < CALLS_DEPTH_MAX and self._is_known_function(
                function, arguments, scope, depth
            )
        if _WITH_EFFECT.fullmatch(name):
            return False
        if isinstance(function, type):
            # A loss, a loader or a scheduler would be missing after a resume.
            return not (
                has_state_dict(function) or issubclass(function, torch.utils.data.DataLoader)
            )
        if not is_statement or name in _SAVED_METHODS or name.endswith("_"):
            return True
        return receiver is not _UNKNOWN and self._kinds.of(receiver) in _SAVED_KINDS

    def _is_known_function(
        self, function: types.FunctionType, arguments: list[object], outer: Scope, depth: int
    ) -> bool:
        code = function.__code__
        definitions = source_of(code.co_filename).functions_around(code.co_firstlineno)
        if not definitions or isinstance(definition := definitions[-1], ast.Lambda):
            return False
        scope = function.__globals__ | {it: outer.get(it, _UNKNOWN) for it in code.co_freevars}
        scope |= dict.fromkeys(code.co_varnames, _UNKNOWN)
        scope |= dict(zip(code.co_varnames[: code.co_argcount], arguments, strict=False))
        return self._is_known(definition.body, scope, depth + 1)

    def _value_of(self, node: ast.AST | None, scope: Scope) -> Any:
        """Return what the expression refers to, without running any of it.

        A module or a tensor stands for whatever comes from it, as `model` does for its parameters.
        """
        if isinstance(node, ast.Name):
            return scope.get(node.id, _UNKNOWN)
        if isinstance(node, ast.Call):
            receiver = self._value_of(getattr(node.func, "value", None), scope)
            return (
                receiver if self._kinds.of(receiver) in (Kind.MODULE, Kind.CONTAINER) else _UNKNOWN
            )
        if not isinstance(node, ast.Attribute | ast.Subscript):
            return _UNKNOWN
        owner = self._value_of(node.value, scope)
        kind = self._kinds.of(owner)
        key = getattr(node, "attr", None) or getattr(getattr(node, "slice", None), "value", None)
        if isinstance(owner, dict):
            return (
                dict.get(owner, key, _UNKNOWN) if isinstance(key, str | int) else _first_item(owner)
            )
        if kind is Kind.CONTAINER:
            return _first_item(owner)
        members: dict[Any, Any] = {}
        if type(owner) is types.ModuleType:
            members = vars(owner)
        elif kind in (Kind.OPEN, Kind.OPTIMIZER, Kind.MODULE):
            for base in filter(self._script.has_class, reversed(type(owner).__mro__)):
                members |= vars(base)
            members |= classes.attributes_of(owner)
            members |= dict(owner.named_children()) if kind is Kind.MODULE else {}
        default = owner if kind in (Kind.MODULE, Kind.ARRAY) else _UNKNOWN
        return members.get(str(key), default)


def _first_item(value: Any) -> Any:
    if isinstance(value, dict | list | tuple):
        return next(iter(dict.values(value) if isinstance(value, dict) else value), _UNKNOWN)
    return value if isinstance(value, torch.nn.Module) else _UNKNOWN


def _effects_of(block: Sequence[ast.stmt]) -> Iterator[tuple[ast.expr, bool]]:
    """Yield each name that the block assigns, with False, or calls as a statement, with True."""
    for node in (it for statement in block for it in ast.walk(statement)):
        match node:
            case ast.Expr(value=ast.Call(func=function)):
                yield function, True
            case (
                ast.Name(ctx=ast.Store())
                | ast.Attribute(ctx=ast.Store())
                | ast.Subscript(ctx=ast.Store())
            ):
                yield node, False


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
