"""The calls in collectives/torch_private fit the installed torch.

`make gpu-emulated` and `make compat` run this with each torch that they install. Functions in C++
have no signature to compare, and neither is it known here whose method a call means.
"""

import ast
import inspect
import pkgutil
from pathlib import Path

import pytest
import torch

from everstep import torch_private

FILES = sorted(Path(torch_private.__file__).parent.glob("*.py"))


def names_from_torch(tree):
    """Map each name that the file imports from torch to its full name."""
    names = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names |= {it.asname or it.name: it.name for it in node.names}
        elif isinstance(node, ast.ImportFrom):
            names |= {it.asname or it.name: f"{node.module}.{it.name}" for it in node.names}
    return {name: full for name, full in names.items() if full.partition(".")[0] == "torch"}


def misfits(source):
    """Return a line for each call of torch's that names no function, or has wrong arguments."""
    tree = ast.parse(source)
    names = names_from_torch(tree)
    found = []
    for call in (node for node in ast.walk(tree) if isinstance(node, ast.Call)):
        first, *rest = ast.unparse(call.func).split(".")
        if first not in names or not all(part.isidentifier() for part in rest):
            continue
        name = ".".join([names[first], *rest])
        try:
            signature = inspect.signature(pkgutil.resolve_name(name))
            signature.bind(*call.args, **{it.arg: it.value for it in call.keywords if it.arg})
        except ValueError:
            # The function is written in C++.
            continue
        except (ImportError, AttributeError, TypeError) as error:
            found.append(f"line {call.lineno}: {name}: {error}")
    return found


@pytest.mark.parametrize("file", FILES, ids=lambda file: file.name)
def test_each_call_of_torch_fits_its_signature(file):
    if file.name == "numa.py":
        pytest.importorskip("torch.numa", reason="this torch cannot bind, as numa.py expects")
    if file.name == "streams.py" and not torch.backends.cuda.is_built():
        pytest.skip("this torch has no streams")
    assert misfits(file.read_text()) == []


def test_a_renamed_argument_and_a_missing_function_are_found():
    source = "import torch\ntorch.save(1, 'file', place=2)\ntorch.cuda._gone()\ntorch.save(1, 'f')"
    assert [line[:6] for line in misfits(source)] == ["line 2", "line 3"]
