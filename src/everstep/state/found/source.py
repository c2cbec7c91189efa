"""Lists the assignments, conditions and loops in one file of the script.

Bytecode proves what is live. The source shows how a value is computed and under which condition,
in the same form on every Python.

A *key* is the last part of a name: "best" for a variable, and ".best" for an attribute or an item.
A *chain* is a whole name, such as ("self", "best") for `self.best` or `self["best"]`.
"""

import ast
import collections
import dataclasses
import functools
import inspect
import linecache
import textwrap
from collections.abc import Iterator
from typing import Any

Chain = tuple[str, ...]
Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
Loop = ast.For | ast.While

# A call of these methods changes its receiver.
MUTATORS = {"append", "add", "extend", "insert", "put", "fill"}
MUTATORS |= {"pop", "popleft", "remove", "discard", "clear"}


@dataclasses.dataclass(frozen=True)
class Context:
    """What surrounds a statement."""

    # These enclose it, the outermost first. The conditions and loops are those of its function.
    functions: tuple[Function, ...] = ()
    conditions: tuple[ast.expr, ...] = ()
    loops: tuple[Loop, ...] = ()
    class_name: str = ""
    # The statements of its own block.
    block: tuple[ast.stmt, ...] = ()
    # Its function declares these names as global.
    globals: frozenset[str] = frozenset()
    # It is within `try`, `match` or `suppress`, so it may not run although its conditions hold.
    may_be_skipped: bool = False

    @property
    def function_name(self) -> str:
        return getattr(self.functions[-1], "name", "<lambda>") if self.functions else ""


@dataclasses.dataclass(frozen=True)
class Assignment:
    """A statement that assigns a name. A function's `return` counts as assigning its name."""

    file: str
    line: int
    chain: Chain
    value: ast.expr
    context: Context
    # Only a part of the value changes, as in `a[i] = 0` or `a.append(0)`.
    is_partial: bool = False
    is_global: bool = False
    # The statement has the form `a += 1`.
    is_increment: bool = False

    @property
    def location(self) -> str:
        return f"line {self.line} of {self.file}"

    @property
    def constant(self) -> object:
        """The assigned constant, or else the expression's node."""
        return self.value.value if isinstance(self.value, ast.Constant) else self.value

    @property
    def tracks_change(self) -> bool:
        """Whether this is `last = new` directly within `if new != last`."""
        for node in (it for test in self.context.conditions[-1:] for it in ast.walk(test)):
            match node:
                case ast.Compare(left=left, ops=[ast.NotEq()], comparators=[right]):
                    last, new = (left, right) if chain_of(left) == self.chain else (right, left)
                    if chain_of(last) == self.chain and ast.dump(new) == ast.dump(self.value):
                        return True
        return False


@dataclasses.dataclass(frozen=True)
class Read:
    """An expression that reads a name."""

    line: int
    context: Context


class Source:
    """The index of one file. It is empty if the source is missing. Create it with `source_of`."""

    def __init__(self, file: str) -> None:
        self.file = file
        self.text = "".join(linecache.getlines(file))
        self.assignments: dict[str, list[Assignment]] = collections.defaultdict(list)
        self.reads: dict[str, list[Read]] = collections.defaultdict(list)
        self.functions: list[Function] = []
        # Each `break`, `return`, `raise` and call of `exit()`.
        self.exits: list[tuple[ast.AST, Context]] = []
        self.calls: list[ast.Call] = []
        # The keys that are tested for having a value, as in `if loader is None`.
        self.optional_keys: set[str] = set()
        # The conditions of the assignments that track a change.
        self.tracking_tests: set[ast.expr] = set()
        self._loops: list[tuple[Loop, Context]] = []
        try:
            self._visit_block(ast.parse(self.text).body, Context())
        except SyntaxError:
            # The user is editing the file.
            self.text = ""

    def loops_around(self, line: int) -> list[Loop]:
        """Return the loops of one function that contain this line, the outermost first."""
        function = self.functions_around(line)[-1:]
        return [
            loop
            for loop, context in self._loops
            if contains(loop, line) and list(context.functions[-1:]) == function
        ]

    def functions_around(self, line: int) -> list[Function]:
        """Return the functions that contain this line, the outermost first."""
        return [it for it in self.functions if contains(it, line)]

    def reads_of_variable(self, name: str, line: int) -> list[Read]:
        """Return the reads of a variable of the function at this line. Line 0 stands for a global."""
        scope = tuple(self.functions_around(line))
        return [
            it
            for it in self.reads.get(name, ())
            if it.context.functions[: len(scope)] == scope
            and not any(name in _locals_of(each) for each in it.context.functions[len(scope) :])
        ]

    def _visit_block(self, block: list[ast.stmt], context: Context) -> None:
        context = dataclasses.replace(context, block=tuple(block))
        for statement in block:
            self._visit(statement, context)

    def _visit(self, node: ast.AST, context: Context) -> None:
        self._note(node, context)
        inner = self._context_within(node, context)
        for name, field in ast.iter_fields(node):
            children = field if isinstance(field, list) else [field]
            if children and isinstance(children[0], ast.stmt):
                is_else = name == "orelse" and isinstance(node, ast.If)
                self._visit_block(children, _negated(inner) if is_else else inner)
                continue
            for child in children:
                if isinstance(child, ast.AST):
                    self._visit(child, inner if name in ("body", "handlers") else context)

    def _context_within(self, node: ast.AST, context: Context) -> Context:
        if isinstance(node, Function):
            self.functions.append(node)
            declared = (it.names for it in ast.walk(node) if isinstance(it, ast.Global))
            return Context(
                functions=(*context.functions, node),
                class_name=context.class_name,
                globals=frozenset[str]().union(*declared),
            )
        if isinstance(node, ast.ClassDef):
            return dataclasses.replace(context, class_name=node.name)
        if isinstance(node, ast.If):
            return dataclasses.replace(context, conditions=(*context.conditions, node.test))
        if isinstance(node, Loop):
            self._loops.append((node, context))
            return dataclasses.replace(context, loops=(*context.loops, node))
        is_suppressing = isinstance(node, ast.With) and any(
            "suppress" in chain for it in node.items for chain in chains_in(it)
        )
        if isinstance(node, ast.Try | ast.match_case) or is_suppressing:
            return dataclasses.replace(context, may_be_skipped=True)
        return context

    def _note(self, node: ast.AST, context: Context) -> None:
        match node:
            case ast.Assign(targets=targets, value=value):
                for target in targets:
                    self._note_target(target, value, context)
            case ast.AugAssign(target=target, value=value):
                self._note_target(target, value, context)
                if chain := chain_of(target):
                    noted = self.assignments[key_of(chain)]
                    noted[-1] = dataclasses.replace(noted[-1], is_increment=True)
            case (
                ast.AnnAssign(target=target, value=ast.expr() as value)
                | ast.NamedExpr(target=target, value=value)
                | ast.For(target=target, iter=value)
                | ast.withitem(optional_vars=ast.expr() as target, context_expr=value)
            ):
                self._note_target(target, value, context)
            case ast.Return(value=value):
                self.exits.append((node, context))
                if value is not None:
                    name = context.function_name
                    chain = ("self", name) if context.class_name else (name,)
                    self._add(
                        Assignment(self.file, node.lineno, chain, value, context, is_global=True)
                    )
            case ast.Break() | ast.Raise():
                self.exits.append((node, context))
            case ast.Call():
                self._note_call(node, context)
            case ast.Attribute(attr=name, ctx=ast.Load()):
                self.reads[f".{name}"].append(Read(node.lineno, context))
            case ast.Name(id=name, ctx=ast.Load()):
                self.reads[name].append(Read(node.lineno, context))
            case (
                ast.Compare(left=tested, comparators=[ast.Constant(value=None)])
                | ast.UnaryOp(op=ast.Not(), operand=tested)
                | ast.If(test=tested)
                | ast.BoolOp(values=[tested, *_])
            ) if chain := chain_of(tested):
                self.optional_keys.add(key_of(chain))

    def _note_call(self, call: ast.Call, context: Context) -> None:
        self.calls.append(call)
        *receiver, name = chain_of(call.func) or ("",)
        if name in ("exit", "_exit", "quit"):
            self.exits.append((call, context))
        elif name in MUTATORS and receiver:
            self._note_chain(tuple(receiver), call, context, is_partial=True)
        elif name == "update" and receiver:
            for keyword in call.keywords:
                self._note_chain((*receiver, keyword.arg or ""), keyword.value, context)
        elif name in ("hasattr", "getattr") and len(call.args) > 1:
            self.optional_keys.add(f".{getattr(call.args[1], 'value', '')}")
        elif name == "setattr" and len(call.args) == 3:
            owner, attribute, value = call.args
            self._note_target(ast.Subscript(owner, attribute), value, context)

    def _note_target(self, target: ast.expr, value: ast.expr, context: Context) -> None:
        if isinstance(target, ast.Tuple | ast.List):
            values = getattr(value, "elts", ())
            if len(values) != len(target.elts):
                values = [value] * len(target.elts)
            for each, its_value in zip(target.elts, values, strict=True):
                self._note_target(each, its_value, context)
            return
        if chain := chain_of(target):
            self._note_chain(chain, value, context)
        if isinstance(target, ast.Subscript) and (chain := chain_of(target.value)):
            self._note_chain(chain, value, context, is_partial=True)

    def _note_chain(
        self, chain: Chain, value: ast.expr, context: Context, *, is_partial: bool = False
    ) -> None:
        is_global = not context.functions or chain[0] in context.globals
        self._add(Assignment(self.file, value.lineno, chain, value, context, is_partial, is_global))

    def _add(self, assignment: Assignment) -> None:
        self.assignments[key_of(assignment.chain)].append(assignment)
        if assignment.tracks_change:
            self.tracking_tests.add(assignment.context.conditions[-1])


source_of = functools.cache(Source)


@functools.cache
def _locals_of(function: Function) -> set[str]:
    """Return the names that the function surely does not take from outside."""
    names = {it.arg for it in ast.walk(function.args) if isinstance(it, ast.arg)}
    for statement in function.body if isinstance(function.body, list) else ():
        if isinstance(statement, ast.Assign):
            names.update(it.id for it in statement.targets if isinstance(it, ast.Name))
    declared = (it.names for it in ast.walk(function) if isinstance(it, ast.Global | ast.Nonlocal))
    return names.difference(*declared)


def _negated(context: Context) -> Context:
    *outer, test = context.conditions
    negation = ast.copy_location(ast.UnaryOp(ast.Not(), test), test)
    return dataclasses.replace(context, conditions=(*outer, negation))


def contains(node: ast.stmt | ast.expr, line: int) -> bool:
    first = min(it.lineno for it in (node, *getattr(node, "decorator_list", ())))
    return bool(first <= line <= (node.end_lineno or first))


def chain_of(node: ast.AST) -> Chain:
    """Return the name that this expression is, or (). A computed part of it is ""."""
    match node:
        case ast.Name(id=name):
            return (name,)
        case ast.Attribute(value=owner, attr=name):
            return (*(chain_of(owner) or ("",)), name)
        case ast.Subscript(value=owner, slice=ast.Constant(value=str() | int() as key)):
            return (*(chain_of(owner) or ("",)), str(key))
    return ()


def key_of(chain: Chain) -> str:
    return chain[0] if len(chain) == 1 else f".{chain[-1]}"


def chains_in(node: ast.AST) -> Iterator[Chain]:
    """Yield each name that this expression or statement mentions."""
    if (chain := chain_of(node)) and chain[0]:
        yield chain
    else:
        for child in ast.iter_child_nodes(node):
            yield from chains_in(child)


def assigned_keys(file: str) -> Iterator[str]:
    """Yield the attributes that a file assigns, and its strings, which may be keys of dicts."""
    for node in ast.walk(ast.parse(source_of(file).text)):
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.attr
        elif isinstance(node, ast.Constant) and isinstance(node.value, str):
            yield node.value


def assigned_per_sample(kind: Any) -> set[object]:
    """Return the keys and attributes that a stream assigns in the loops in which it yields."""
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(kind.__iter__)))
    except OSError, TypeError, SyntaxError:
        return set()
    keys: set[object] = set()
    for loop in (it for it in ast.walk(tree) if isinstance(it, ast.For | ast.While)):
        nodes = list(ast.walk(loop))
        if any(isinstance(it, ast.Yield) for it in nodes):
            stores = [it for it in nodes if isinstance(getattr(it, "ctx", None), ast.Store)]
            keys |= {it.attr for it in stores if isinstance(it, ast.Attribute)}
            indices = (it.slice for it in stores if isinstance(it, ast.Subscript))
            keys |= {it.value for it in indices if isinstance(it, ast.Constant)}
    return keys
