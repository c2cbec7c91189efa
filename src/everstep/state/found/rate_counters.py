"""Reads from the script's source what its learning rate follows: a count of steps, or the world size.

The script's own count of steps cannot be converted when an epoch gets another number of steps, since the script may
also use it for anything else.
"""

import ast
import re
from collections.abc import Iterator

from everstep.state.found.rules import Rules
from everstep.state.found.script import Script, Site
from everstep.state.found.source import Chain, chain_of, chains_in, source_of

_WORLD_SIZE = re.compile(r"world|replicas|ranks|num_processes|gpus|devices", re.IGNORECASE)
_SCHEDULER = re.compile(r"[sS]chedul|LR$|WarmRestarts$")
_LENGTH = re.compile(r"steps|iters|T_max|T_0|step_size|milestones|lambda")


def counters_of_rate(script: Script, rules: Rules) -> list[str]:
    """Name the variables that the loop raises by one, and computes a learning rate from."""
    assignments = rules.in_loop(Site(".lr"))
    # timm's schedulers take the count in `step_update`.
    functions = {"step_update"} | {it.context.function_name for it in assignments}
    expressions = [(it.value, it.file) for it in assignments]
    for file in script.files:
        for call in source_of(file).calls:
            is_in_loop = any(
                it.lineno <= call.lineno <= (it.end_lineno or 0) for it in script.loops
            )
            if is_in_loop and (chain_of(call.func) or ("?",))[-1] in functions - {"main", ""}:
                arguments = (*call.args, *(it.value for it in call.keywords))
                expressions += ((it, file) for it in arguments)
    inputs = rules.inputs(expressions)
    return sorted(".".join(it) for it in inputs if any(_counts_by_one(script, rules, it)))


def divides_by_ranks(script: Script) -> bool:
    """Return whether the script seems to derive its batch or accumulation from the world size."""
    nodes = (it for file in script.files for it in ast.walk(ast.parse(source_of(file).text)))
    divisions = (it for it in nodes if isinstance(getattr(it, "op", None), ast.FloorDiv))
    divisors = (it.right if isinstance(it, ast.BinOp) else it for it in divisions)
    return any(_WORLD_SIZE.search(".".join(name)) for it in divisors for name in chains_in(it))


def lengths_follow_ranks(script: Script) -> bool:
    """Return whether the script seems to derive each length of a schedule from the world size."""
    nodes = [it for file in script.modules for it in ast.walk(ast.parse(source_of(file).text))]
    derived: set[str] = set()

    calls = [it for it in nodes if isinstance(it, ast.Call)]
    prepared_at = min((it.lineno for it in calls if _name_of(it.func) == "prepare"), default=0)
    # Before `prepare()`, a loader has the batches of all ranks.
    of_all_ranks = {it for it in calls if _name_of(it.func) == "len" and it.lineno < prepared_at}

    def follows(node: ast.AST) -> bool:
        has_name = any(it[-1] in derived or _WORLD_SIZE.search(it[-1]) for it in chains_in(node))
        return has_name or not of_all_ranks.isdisjoint(ast.walk(node))

    count = -1
    while count != len(derived):
        count = len(derived)
        for node in nodes:
            if isinstance(node, ast.FunctionDef) and follows(node):
                derived.add(node.name)
            elif isinstance(node, ast.AugAssign | ast.AnnAssign) and follows(node):
                derived.add(_name_of(node.target))
            elif isinstance(node, ast.Assign) and follows(node.value):
                derived.update(map(_name_of, node.targets))
        derived = {it for it in derived if "optim" not in it}

    def has_derived_lengths(call: ast.Call) -> bool:
        named = [it.value for it in call.keywords if _LENGTH.search(it.arg or "")]
        lengths = [it for it in named if getattr(it, "value", None) != 0]
        return all(map(follows, lengths)) and any(map(follows, (*lengths, *call.args)))

    builders = [it for it in calls if _SCHEDULER.search(_name_of(it.func))]
    return bool(builders) and all(map(has_derived_lengths, builders))


def _name_of(node: ast.AST) -> str:
    """For `accelerator.prepare`, return "prepare"."""
    return (chain_of(node) or ("",))[-1]


def _counts_by_one(script: Script, rules: Rules, chain: Chain) -> Iterator[bool]:
    for frame in script.frames():
        assignments = rules.in_loop(script.site_of(chain, frame.code.co_filename, frame.line))
        # A count that each epoch computes anew, as from `epoch * len(loader)`, is right.
        if all(it.is_increment for it in assignments):
            yield any(it.constant == 1 for it in assignments)
