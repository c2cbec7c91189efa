"""Finds the code blocks of a Markdown page, and runs those that are written in Python."""

import dataclasses
from pathlib import Path

ROOT = Path(__file__).parents[3]
# Inductor needs a C++ compiler, and half a minute.
WITHOUT_A_COMPILER = ("torch.compile(model)", 'torch.compile(model, backend="eager")')


@dataclasses.dataclass(frozen=True)
class Fence:
    """A block between ``` lines."""

    language: str
    text: str
    line: int


def fences(path: Path, language: str) -> list[Fence]:
    found: list[Fence] = []
    lines = path.read_text(encoding="utf-8").splitlines()
    start: int | None = None
    for number, line in enumerate(lines):
        if not line.startswith("```"):
            continue
        if start is None:
            start = number
        else:
            found.append(
                Fence(
                    lines[start][3:].strip(), "\n".join(lines[start + 1 : number]) + "\n", start + 1
                )
            )
            start = None
    assert start is None, f"{path.name}:{start} opens a block that never ends"
    return [fence for fence in found if fence.language == language]


RUN_SNIPPETS = """
import json, sys, traceback
import torch
torch.set_num_threads(1)
for line in sys.stdin:
    name, source = json.loads(line)
    result = "ok"
    try:
        exec(compile(source, name, "exec"), {"__name__": name})
    except BaseException:
        result = traceback.format_exc()
    print(json.dumps([name, result]), flush=True)
"""
