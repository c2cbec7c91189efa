"""Reads from the script's source whether its learning rate follows a count of steps.

Such a count cannot be converted when an epoch gets another number of steps, since the script may
also use it for anything else.
"""

import ast
import re
from collections.abc import Iterator

from everstep.memory.found.rules import Rules
from everstep.memory.found.script import Script, Site
from everstep.memory.found.source import Chain, chain_of, chains_in, source_of

_WORLD_SIZE = re.compile(r"world|replicas|ranks|num_processes|gpus|devices", re.IGNORECASE)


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


def _counts_by_one(script: Script, rules: Rules, chain: Chain) -> Iterator[bool]:
    for frame in script.frames():
        assignments = rules.in_loop(script.site_of(chain, frame.code.co_filename, frame.line))
        # A count that each epoch computes anew, as from `epoch * len(loader)`, is right.
        if all(it.is_increment for it in assignments):
            yield any(it.constant == 1 for it in assignments)
