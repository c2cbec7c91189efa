"""Puts the positions of all samplers and loaders into `manager.state_dict()`, and resumes there.

The script usually calls `manager.load_state_dict()` before it creates these *sources* of data. So a
position stays *unclaimed* until a source with its name is created.

The positions are stored as one string. `torch.distributed.checkpoint.load` fills only the keys that
a state has already, and the script has made no sampler by then. A string also fits into JSON.
"""

import base64
import logging
from typing import Any

import msgspec

from everstep.errors import ConfigError, EverstepError
from everstep.replica_groups.engine.state.saved_positions import Position, SavedPositions
from everstep.state.packing import pack, unpack

log = logging.getLogger("everstep")

_MISSING = (
    "the script has loaded step %d, but no position in the data for %r, so a job that resumes "
    "there reads its data from the beginning. Save and load all of manager.state_dict(), and keep "
    "the names of the samplers and loaders (`everstep help checkpoints`)"
)
_USED_UP = (
    "this loop over %r yields no batch, because the checkpoint's sampler or loader of that name "
    "had finished it. If the script creates a new one for each epoch or run, give each its own "
    "name, as in name=f'epoch{epoch}' (`everstep help checkpoints`)"
)


def save_positions(saved: SavedPositions) -> str:
    current = {name: position.save() for name, position in saved.sources.items()}
    return _to_text(_from_text(saved.unclaimed) | current)


def load_positions(saved: SavedPositions, text: str) -> None:
    """Resume the sources that exist, and keep the other positions for `add_position`."""
    states = _from_text(text)
    for name, position in saved.sources.items():
        if name in states:
            position.resume(states.pop(name))
            saved.resumed.add(name)
    saved.unclaimed = _to_text(states)


def add_position(saved: SavedPositions, name: str, position: Position) -> None:
    """Note a new source, and resume it if the script's checkpoint has its position."""
    saved.sources[name] = position
    load_positions(saved, saved.unclaimed)


def check_position(saved: SavedPositions, name: str, *, is_used_up: bool) -> None:
    """Warn once if a resumed script begins a loop without a position, or beyond the loop's end."""
    if name in saved.resumed and is_used_up:
        log.warning(_USED_UP, name)
    saved.resumed.discard(name)
    if saved.step > 0 and not saved.is_any_loaded and not saved.has_warned:
        saved.has_warned = True
        log.warning(_MISSING, saved.step, name)


def _to_text(states: dict[str, Any]) -> str:
    return base64.b64encode(pack(states)).decode() if states else ""


def _from_text(text: str) -> dict[str, Any]:
    try:
        return dict(unpack(base64.b64decode(text, validate=True))) if text else {}
    except (TypeError, ValueError, msgspec.DecodeError, EverstepError) as error:
        raise ConfigError(
            f"the 'positions' in this state of a Manager are damaged ({error}): load another "
            "checkpoint, or delete that key to read the data from the beginning"
        ) from error
