"""What two replica groups of a trainer write of themselves, a line of JSON for each event, and whether it is right."""

import json
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

SAMPLES, EPOCHS, BATCH = 480, 2, 4
STEPS = SAMPLES * EPOCHS // (2 * BATCH)


def told(folder: Path, what: str) -> list[list[dict[str, Any]]]:
    """The lines of this kind, for each group."""
    # A group may be writing right now, so what follows the last newline is ignored.
    lines = [
        [json.loads(line) for line in (folder / f"{g}.jsonl").read_text().split("\n")[:-1]]
        for g in (0, 1)
    ]
    return [[line for line in own if what in line] for own in lines]


def assert_trained_alike(folder: Path) -> Counter[int]:
    """The groups have equal weights and learning rates after each step. Returns how often each sample was drawn."""
    steps = told(folder, "step")
    for own in steps:
        assert [line["step"] for line in own] == list(range(1, STEPS + 1))
    for one, other in zip(*steps, strict=True):
        assert (one["digest"], one["lr"]) == (other["digest"], other["lr"]), one["step"]
    assert [line["lr"] for line in steps[0]] == pytest.approx(
        [0.01 * (1 - n / STEPS) for n in range(1, STEPS + 1)]
    )
    return Counter(index for own in steps for line in own for index in line["samples"])


def assert_trained_once(folder: Path) -> None:
    """Alike, and on each sample in each epoch."""
    assert assert_trained_alike(folder) == dict.fromkeys(range(SAMPLES), EPOCHS)
