"""Keeps the positions in the data from a checkpoint that the script has loaded by itself.

The script calls `manager.load_state_dict()` before it makes its samplers and loaders, so each
position waits here for the source of its name. replica_groups/positions.py packs and loads them.
"""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple


class Position(NamedTuple):
    """How to save the position of one sampler or loader, and how to resume at a saved one."""

    save: Callable[[], dict[str, Any]]
    resume: Callable[[dict[str, Any]], None]


@dataclasses.dataclass
class SavedPositions:
    """The script's samplers and loaders, by name, and the loaded positions that wait for them."""

    sources: dict[str, Position] = dataclasses.field(default_factory=dict)
    # The packed positions of the sources that the script has yet to make. Joiners fetch them too.
    unclaimed: str = ""
    # The names of the sources that have got such a position, and have not been read since.
    resumed: set[str] = dataclasses.field(default_factory=set)
    # The step of the script's checkpoint, or 0 if it has loaded none.
    step: int = 0
    # Whether any source has got a position: from here, from the script, or from another group.
    is_any_loaded: bool = False
    # Whether the user was told that a position is missing from the checkpoint, or was not used.
    has_warned: bool = False

    def note_loaded(self) -> None:
        self.is_any_loaded = True

    def note_warning(self) -> None:
        self.has_warned = True
