"""Names the stages that an es.MemoryCheckpointer begins by itself, for its second and later loops.

These names are a stored format.
"""

import re

from everstep.storage.directory import Directory
from everstep.storage.locations import stage_path

_NUMBER = re.compile(r"loop-([0-9]+)$")


def loop_name(name: str, number: int) -> str:
    """Return the name of the stage for a checkpointer's training loop. The first has number 1."""
    return name if number == 1 else f"{_prefix(name)}{number}"


def default_stage(location: str, name: str = "") -> str:
    """Return the stage that a user means by a checkpointer's name: its last with a checkpoint.

    The first loop's stage has the checkpointer's own name, so "loop-1" chooses that one.
    """
    if first := re.fullmatch(r"(?:(.+)\.)?loop-1", name):
        return first[1] or ""
    stages = Directory(location).listing(with_renamed=False).stages
    paths = {stage_path(location, it) for it in stages}
    # The listing has only the end of a very long name, so the stages are compared by their paths.
    numbers = {int(it[1]) for it in map(_NUMBER.search, stages) if it}
    for number in sorted(numbers, reverse=True):
        stage = loop_name(name, number)
        path = stage_path(location, stage)
        if path in paths and any(it.record for it in Directory(path).listing().checkpoints):
            return stage
    return name


def _prefix(name: str) -> str:
    return f"{name}.loop-" if name else "loop-"
