"""Names the tensors in which a saved state differs from that of the script's object.

A resume from an in-memory checkpoint reports them, for example if the user has resized a layer.
"""

import dataclasses
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch

from everstep.errors import StateMismatch
from everstep.state.contents import tags
from everstep.state.layout import join
from everstep.state.manifest import SCALARS, Tagged
from everstep.state.sharded import is_sharded

DIFFERENCES_MAX = 5

# This gets a dict's path, its saved keys, and those that only the script has. It returns which of
# the latter stay.
NewKeys = Callable[[str, Collection[object], list[object]], list[object]]


@dataclasses.dataclass
class AllowedDifferences:
    """In what the script's objects may differ from a checkpoint's, and what a load has found."""

    # The objects of these names may be missing on either side.
    optional: Collection[str] = ()
    # So may any object that only the script has.
    accepts_new: bool = False
    new_keys: NewKeys | None = None
    # A load fills in which of the optional objects were missing.
    only_in_script: set[str] = dataclasses.field(default_factory=set)
    only_in_checkpoint: set[str] = dataclasses.field(default_factory=set)


def shapes_in(state: object, path: str) -> dict[str, str]:
    """Describe each floating-point tensor that is not a scalar, by path."""
    return dict(_shapes_in(state, path))


def require_equal(saved: Mapping[str, str], own: Mapping[str, str], advice: str = "") -> None:
    """Raise StateMismatch unless both have the same paths, with the same descriptions."""
    differences = [f"the checkpoint has no {path}" for path in own if path not in saved]
    differences += [f"the script has no {path}" for path in saved if path not in own]
    differences += [
        f"{path} is {saved[path]} in the checkpoint, and {own[path]} in the script"
        for path in saved
        if path in own and saved[path] != own[path]
    ]
    if len(differences) > DIFFERENCES_MAX:
        differences[DIFFERENCES_MAX:] = [f"and {len(differences) - DIFFERENCES_MAX:,} more"]
    if differences:
        raise StateMismatch("; ".join(differences) + advice)


def _shapes_in(value: Any, path: str) -> Iterator[tuple[str, str]]:
    if isinstance(tag := tags.tag_of(value), tags.FlatShardTag):
        # This is one rank's shard of a parameter that FSDP1 or ZeRO-3 has flattened.
        stop = tag.start + value.content.numel()
        yield path, f"elements {tag.start} to {stop} of a tensor of shape {tag.shape}"
    elif type(value) is Tagged:
        yield from _shapes_in(value.content, path)
    elif isinstance(value, dict | list | tuple):
        for key, item in value.items() if isinstance(value, dict) else enumerate(value):
            if type(item) not in SCALARS:
                yield from _shapes_in(item, join(path, key))
    elif _is_weight(value):
        placements = f" placed as {value.placements}" if is_sharded(value) else ""
        yield path, f"a tensor of shape {tuple(value.shape)}{placements}"


def _is_weight(value: object) -> bool:
    if not isinstance(value, torch.Tensor) or torch.nn.parameter.is_lazy(value):
        return False
    return value.dtype.is_floating_point and value.dim() > 0
