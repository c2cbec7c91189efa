"""Separates what the read of a batch changes in the passed objects, such as a stream's position.

A save follows the read of the next batch, so that it knows whether there is one. A stream that
advances its own position is past that batch by then, and a script that opens it there would lose
the batch. So a checkpoint has the values from before the read, and `restore()` loads those. Its
position has the *changes* of the read, which the final load applies after the repeated read.
"""

import contextlib
import copy
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import numpy
import torch

from everstep.errors import ConfigError
from everstep.memory.live_state import LiveState
from everstep.memory.resizing import trees
from everstep.memory.resizing.per_rank import in_place_of, pack_values, unpack_values
from everstep.state.contents.encoder import Encoder
from everstep.state.manifest import SCALARS

# An array of integers is followed up to this size. One of floats must have a single element, since
# anything larger may be a copy of the weights.
ELEMENTS_MAX = 1 << 20

_UNFOLLOWED = object()


class ReadChanges:
    """The changes of one read. Make that read within `watching`."""

    def __init__(self, live: LiveState, restored: Collection[object]) -> None:
        """`restored` has the objects that the readers restore themselves."""
        self._live = live
        training = (torch.nn.Module, torch.optim.Optimizer)
        objects = live.objects.by_name.values()
        self._without = [*restored, *(it for it in objects if isinstance(it, training))]
        # One encoder gives an instance the same number each time.
        self._encoder = Encoder()
        # These have the changed values by their paths.
        self._before: dict[str, Any] = {}
        self._after: dict[str, Any] = {}

    @contextlib.contextmanager
    def watching(self) -> Iterator[ReadChanges]:
        before = self._snapshot()
        yield self
        after = self._snapshot()
        for name in before.keys() & after.keys():
            for path, old, new in _differences(before[name], after[name], (name,)):
                self._before[repr(path)] = old
                self._after[repr(path)] = new

    def packed(self) -> bytes:
        """Return the changes for `apply_changes`."""
        return pack_values(self._after) if self._after else b""

    def undo(self, state: dict[str, object]) -> dict[str, object]:
        """Return the state for a save, as it was before the read. The objects stay as they are."""
        if not self._before:
            return state
        undone: dict[str, object] = _replaced(
            self._encoder.encode(state), (), self._before, lambda _, new: new
        )
        return undone

    def _snapshot(self) -> dict[str, Any]:
        try:
            with self._live.accessing():
                state = self._encoder.encode(self._live.objects.state(self._without))
        except ConfigError, OSError:
            # The save reports a state that cannot be read.
            return {}
        snapshot: dict[str, Any] = trees.map_leaves(state, _copied)
        return snapshot


def apply_changes(packed: bytes, state: dict[str, Any]) -> dict[str, Any]:
    """Return a state that is being loaded, with the changes of the read."""
    return _replaced(state, (), unpack_values(packed), in_place_of) if packed else state


def _copied(value: Any) -> Any:
    if isinstance(value, torch.Tensor):
        limit = 1 if value.is_floating_point() else ELEMENTS_MAX
        return value.detach().clone() if value.numel() <= limit else _UNFOLLOWED
    if isinstance(value, numpy.ndarray):
        limit = 1 if value.dtype.kind == "f" else ELEMENTS_MAX
        return value.copy() if value.size <= limit else _UNFOLLOWED
    if trees.is_shard(value):
        return _UNFOLLOWED
    return value if type(value) in SCALARS else copy.copy(value)


def _differences(old: Any, new: Any, path: trees.Path) -> Iterator[tuple[trees.Path, Any, Any]]:
    """Yield the innermost values that differ. A container with other keys differs as a whole."""
    olds, news = trees.members_of(old), trees.members_of(new)
    if olds is not None and news is not None and olds.keys() == news.keys():
        for key, member in olds.items():
            yield from _differences(member, news[key], (*path, key))
    elif not any(it is _UNFOLLOWED for side in (old, new) for _, it in trees.walk(side)):
        is_same_scalar = type(old) in SCALARS and repr(old) == repr(new)
        if not is_same_scalar and pack_values({"": old}) != pack_values({"": new}):
            yield path, old, new


def _replaced(
    value: Any, path: trees.Path, changes: Mapping[str, Any], put: Callable[[Any, Any], Any]
) -> Any:
    if repr(path) in changes:
        return put(value, changes[repr(path)])
    return trees.map_members(value, path, lambda member, at: _replaced(member, at, changes, put))
