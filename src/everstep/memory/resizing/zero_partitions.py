"""Resizes the optimizer state of DeepSpeed's ZeRO.

ZeRO keeps no tensor for each parameter. Each rank has a few flat *buffers*, which hold slices of
many parameters one after another: the float32 master weights, and the optimizer's moments in the
same layout. On a different number of ranks, the slices are cut at different places.

A checkpoint has a table that says which rank holds which elements of each parameter
(contents/partitions.py), and the same table can be made for the running engine. For each parameter,
`repartition` finds the elements that this rank needs in the new table, finds their former holders
in the old table, and copies those ranges.
"""

import itertools
from collections.abc import Callable
from typing import Any

import torch

from everstep.errors import StateMismatch
from everstep.state.contents import tags
from everstep.state.contents.partitions import (
    OF_THESE_RANKS,
    FlatState,
    copied,
    holders_of,
    span_of,
)
from everstep.state.manifest import DTYPES

# `read(target, rank, key, buffer, start)` fills `target` from a former rank's flat buffer, from the
# element `start` on. The key is that of a moment, or None for the master weights.
Read = Callable[[torch.Tensor, int, str | None, int, int], None]


def repartition(saved: FlatState, own: FlatState, rank: int, read: Read, name: str) -> None:
    """Turn a former rank's state into this rank's. `own` is that of the script's engine.

    The engine's tensors are overwritten, since a GPU may have no room for a second copy.
    """
    if others := _groups_of(saved.partitions) ^ _groups_of(own.partitions):
        raise StateMismatch(
            f"{name} trains {min(others)[0]} in another shape or group, or not at all"
        )
    if saved.state.keys() != own.state.keys():
        raise StateMismatch(f"{name} has another kind of DeepSpeed optimizer than the checkpoint")
    former_slots = {slot.name: slot for slot in saved.partitions.slots}
    states = {}
    for buffer, slots in itertools.groupby(own.partitions.slots, key=lambda slot: slot.buffer):
        pairs = [(slot, former_slots[slot.name]) for slot in slots]
        # The buffers of stage 3 depend on the number of ranks, but all of them step together.
        moments, scalars = saved.entries(pairs[0][1].buffer)
        masters = own.masters[buffer].detach()
        tensors: dict[Any, torch.Tensor] = own.entries(buffer)[0]
        tensors = {
            key: tensors[key]
            if key in tensors
            else masters.new_zeros(own.partitions.lengths[buffer], dtype=DTYPES[node.dtype])
            for key, node in moments.items()
        }
        for key, target in ((None, masters), *tensors.items()):
            for slot, former in pairs:
                wanted, shift = span_of(slot, rank)
                for holder, elements, former_shift in holders_of(former, wanted):
                    piece = target[elements.start + shift : elements.stop + shift]
                    read(piece, holder, key, former.buffer, elements.start + former_shift)
        if tensors or scalars:
            states[own.indices[buffer]] = copied(scalars) | tensors

    saved.inner["state"] = states
    for group, own_group in zip(
        saved.inner["param_groups"], own.inner["param_groups"], strict=True
    ):
        group["params"] = own_group["params"]
    for key in own.state.keys() & {own.masters_key, *OF_THESE_RANKS}:
        saved.state[key] = own.state[key]


def _groups_of(partitions: tags.Partitions) -> set[tuple[str, tags.Shape, int]]:
    return {(slot.name, slot.shape, partitions.groups[slot.buffer]) for slot in partitions.slots}
