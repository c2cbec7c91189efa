"""Names what can never move to another number of ranks, in a saved state or among the objects."""

from collections.abc import Collection
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, Sampler

from everstep.memory.loaders.read_ahead import ADVANCE_IN_BODY, Integers
from everstep.state.contents import deepspeed, tags
from everstep.state.contents.partitions import FlatState, describe
from everstep.state.found.source import assigned_per_sample
from everstep.state.manifest import TensorNode
from everstep.state.objects import Objects
from everstep.torch_private.modules import flat_parameters

_FSDP1 = "is sharded by FSDP1. Use fully_shard"
_ENGINE_WITH = "is a DeepSpeed engine with {}"
_ENGINE_OF_0_8 = (
    "is a DeepSpeed engine that release 0.8 has saved without its layout. Run the job on its "
    "earlier number of ranks until it has stored a new checkpoint"
)
_OWN_POSITION = (
    "has the position of one rank in the data. Read it with memory.enumerate() or memory.iter()"
)
_IN_WORKERS = (
    "the stream advances {} only in the loader's workers, so no checkpoint has that position. "
    f"{ADVANCE_IN_BODY}"
)


def why_indivisible(value: Any, *, is_in_engine: bool) -> str:
    """Complete a sentence that begins with the name of a saved value, or return ""."""
    tag = tags.tag_of(value)
    if type(tag) is tags.EngineTag:
        if tag.feature:
            return _ENGINE_WITH.format(tag.feature)
        if not tag.accumulation:
            return _ENGINE_OF_0_8
        return "" if tag.partitions is None else FlatState(value).why_indivisible()
    if type(tag) is tags.FlatShardTag:
        return "" if is_in_engine else "is sharded by FSDP1, or by ZeRO-3 outside of an engine"
    if type(tag) is tags.OptimizerTag and tag.is_flat:
        return _FSDP1
    if type(tag) is tags.DTensorTag:
        if type(value.content) is not TensorNode:
            return "is a DTensor whose shards are quantized, or of another subclass"
        if kinds := {it.kind for it in tag.placements} - {"shard", "replicate"}:
            return f"is a DTensor with the placement {min(kinds)}"
        if tag.mesh.coordinate is None:
            return "is a DTensor whose mesh lacks some ranks, as in a pipeline"
    return ""


def obstacle_among(objects: Objects) -> str:
    """Say which of the script's objects prevents a resize, or return ""."""
    for name, it in objects.by_name.items():
        if deepspeed.is_engine(it):
            if feature := describe(it)[1]:
                return f"{name} {_ENGINE_WITH.format(feature)}"
        elif name in objects.modules and flat_parameters(it):
            return f"{name} {_FSDP1}"
    return ""


def unread_loader(objects: Objects, sources: Collection[object]) -> str:
    """Name a loader whose state is saved as that of any object. Equal states prove nothing there.

    `sources` has the objects that the readers restore.
    """
    for name, it in objects.by_name.items():
        is_data = issubclass(type(it), DataLoader | IterableDataset | Sampler)
        if is_data and hasattr(it, "state_dict") and not any(it is other for other in sources):
            return f"{name} {_OWN_POSITION}"
    return ""


def position_in_workers(loader: Any, at_start: Integers, now: Integers) -> str:
    """Name a position that the loader's workers advance, and that has not moved in this process."""
    is_stream = isinstance(loader, DataLoader) and isinstance(loader.dataset, IterableDataset)
    if not is_stream or not loader.num_workers:
        return ""
    keys = assigned_per_sample(type(loader.dataset))
    positions = [path for path in now if path[-1] in keys]
    if not positions or any(now[path] != at_start.get(path) for path in positions):
        return ""
    return _IN_WORKERS.format(".".join(map(str, positions[0])))
