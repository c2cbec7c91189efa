"""Says which elements of which parameter a rank has under DeepSpeed's ZeRO.

A *buffer* is one flat tensor of master weights that the torch optimizer steps. Its moments have the
same layout. Stages 1 and 2 join a group's parameters, and cut the result into equal parts. Stage 3
cuts each parameter, and joins a rank's parts. A `tags.Slot` describes both, and is equal on all
ranks. With that table, a checkpoint can be resized or exported without DeepSpeed.
"""

import itertools
import math
import weakref
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed as dist

from everstep.state.contents import tags
from everstep.state.manifest import Tagged, TensorNode

# These entries of the optimizer's state follow from the number of ranks.
OF_THESE_RANKS = ("group_paddings", "partition_count", "param_alignment_paddings")


# An engine's partitions never change, so they are described only once.
_described: weakref.WeakKeyDictionary[Any, tuple[tags.Partitions | None, str]]
_described = weakref.WeakKeyDictionary()


def describe(engine: Any) -> tuple[tags.Partitions | None, str]:
    """Return the engine's partitions, or else name the feature that rules out a resize, if any."""
    if engine not in _described:
        try:
            feature = _unpartitioned_feature(engine)
            _described[engine] = (None if feature else _partitions_of(engine), feature)
        except AttributeError:
            # The attributes are DeepSpeed's own business. Checkpoints must work without them.
            _described[engine] = (None, "the internals of this release")
    return _described[engine]


def _unpartitioned_feature(engine: Any) -> str:
    """Name a feature with which the engine's state is not simply divided among all ranks."""
    optimizer = engine.optimizer
    is_data_parallel = engine.dp_world_size == dist.get_world_size()
    features = {
        "model or pipeline parallelism": engine.pipeline_parallelism or not is_data_parallel,
        "sequence parallelism": getattr(engine, "sequence_parallel_size", 1) > 1,
        "experts": engine.has_moe_layers,
        "Muon": any(it.get("use_muon") for it in getattr(optimizer, "param_groups", ())),
    }
    return next((name for name, is_used in features.items() if is_used), "")


def _partitions_of(engine: Any) -> tags.Partitions | None:
    """Return None if each rank has the optimizer's whole state, or if there is none."""
    optimizer = engine.optimizer
    names = {id(it): name for name, it in engine.module.named_parameters()}
    match type(optimizer).__name__:
        case "DeepSpeedZeroOptimizer_Stage3":
            masters = optimizer.fp32_partitioned_groups_flat
            groups = [optimizer.sub_group_to_group_id[it] for it in range(len(masters))]
            slots = _cut_parameters(optimizer.fp16_groups, names)
        case "DeepSpeedZeroOptimizer":
            masters = optimizer.single_partition_of_fp32_groups
            groups = list(range(len(masters)))
            in_buffers = optimizer.round_robin_bit16_groups
            # With `parameter_alignment`, there are gaps between the parameters.
            offsets = getattr(optimizer, "round_robin_bit16_offsets", None)
            slots = _cut_groups(optimizer.bit16_groups, in_buffers, offsets, masters, names)
        case "BF16_Optimizer":
            masters = optimizer.fp32_groups_flat_partition
            groups = list(range(len(masters)))
            slots = _cut_groups(optimizer.bf16_groups, optimizer.bf16_groups, None, masters, names)
        case _:
            return None
    return tags.Partitions(tuple(slots), tuple(groups), tuple(it.numel() for it in masters))


def _cut_parameters(buffers: list[list[Any]], names: dict[int, str]) -> Iterator[tags.Slot]:
    for buffer, parameters in enumerate(buffers):
        base = 0
        for it in parameters:
            size = it.partition_numel()
            yield tags.Slot(names.get(id(it), ""), tuple(it.ds_shape), buffer, 0, size, base)
            base += size


def _cut_groups(
    groups: list[list[Any]],
    in_buffers: list[list[Any]],
    offsets: list[list[int]] | None,
    masters: list[torch.Tensor],
    names: dict[int, str],
) -> Iterator[tags.Slot]:
    """`in_buffers` has the groups' parameters in the order in which they are joined."""
    for buffer, joined in enumerate(in_buffers):
        without_gaps = itertools.accumulate((it.numel() for it in joined), initial=0)
        firsts = dict(
            zip(map(id, joined), offsets[buffer] if offsets else without_gaps, strict=False)
        )
        for it in groups[buffer]:
            name = names.get(id(it), "")
            yield tags.Slot(name, tuple(it.shape), buffer, firsts[id(it)], masters[buffer].numel())


def span_of(slot: tags.Slot, rank: int) -> tuple[range, int]:
    """Return the parameter's elements on this rank, and what to add to find them in its buffer."""
    start = rank * slot.size - slot.first
    return range(max(start, 0), min(start + slot.size, math.prod(slot.shape))), slot.base - start


def holders_of(slot: tags.Slot, wanted: range) -> Iterator[tuple[int, range, int]]:
    """Yield each rank that has some of these elements, with those, and what `span_of` adds."""
    if not wanted:
        return
    first = (slot.first + wanted[0]) // slot.size
    last = (slot.first + wanted[-1]) // slot.size
    for rank in range(first, last + 1):
        held, shift = span_of(slot, rank)
        yield rank, range(max(held.start, wanted.start), min(held.stop, wanted.stop)), shift


class FlatState:
    """The optimizer within one rank's saved engine. Its tensors may be TensorNodes."""

    def __init__(self, engine: Tagged) -> None:
        self.partitions: tags.Partitions = engine.tag.partitions
        self.state: dict[str, Any] = engine.content["optimizer"]
        is_stage_3 = "fp32_flat_groups" in self.state
        self.masters_key = "fp32_flat_groups" if is_stage_3 else "single_partition_of_fp32_groups"
        self.masters = self.state[self.masters_key]
        # This is the state dict of the torch optimizer, which numbers the buffers group by group.
        self.inner = self.state["optimizer_state_dict" if is_stage_3 else "base_optimizer_state"]
        groups = self.partitions.groups
        in_order = sorted(range(len(groups)), key=groups.__getitem__)
        self.indices = {buffer: index for index, buffer in enumerate(in_order)}

    def entries(self, buffer: int) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the buffer's moments, which have a value for each element, and its other state."""
        state = self.inner["state"].get(self.indices[buffer], {})
        shape = (self.partitions.lengths[buffer],)
        moments = {key: it for key, it in state.items() if getattr(it, "shape", None) == shape}
        return moments, {key: it for key, it in state.items() if key not in moments}

    def tensor(self, key: str | None, buffer: int) -> Any:
        """Return the moment of this key, or for None the master weights."""
        return self.masters[buffer] if key is None else self.entries(buffer)[0][key]

    def sharded(self) -> list[Any]:
        return [self.masters, [self.entries(buffer)[0] for buffer in self.indices]]

    def why_indivisible(self) -> str:
        """Say why the state cannot be assigned to the parameters' elements, or return ""."""
        if any(not slot.name for slot in self.partitions.slots):
            return "trains a parameter that its module lacks"
        for buffer in self.indices:
            for key, it in self.entries(buffer)[1].items():
                is_tensor = isinstance(it, torch.Tensor | TensorNode)
                if math.prod(it.shape) > 1 if is_tensor else isinstance(it, Tagged | list | dict):
                    return f"has an optimizer whose {key!r} is not one value for each element"
        return ""

    def by_parameter(self, rank: int) -> dict[str, Any]:
        """Return this rank's shards of a torch optimizer's state, with the masters, by name."""
        groups = [it | {"params": []} for it in self.inner["param_groups"]]
        state = {}
        parameters = {}
        for slot in self.partitions.slots:
            name = f"module.{slot.name}"
            held, shift = span_of(slot, rank)
            tag = tags.FlatShardTag(slot.shape, held.start)
            span = slice(held.start + shift, held.start + shift + len(held))
            moments, scalars = self.entries(slot.buffer)
            state[name] = copied(scalars) | {
                key: Tagged(tag, it[span]) for key, it in moments.items()
            }
            parameters[name] = Tagged(tag, self.masters[slot.buffer][span])
            groups[self.partitions.groups[slot.buffer]]["params"].append(name)
        return {"state": state, "param_groups": groups, "parameters": parameters}


def copied(scalars: dict[str, Any]) -> dict[str, Any]:
    """Copy a buffer's state for another user, since an optimizer counts its steps in place."""
    return {key: it.clone() if isinstance(it, torch.Tensor) else it for key, it in scalars.items()}
