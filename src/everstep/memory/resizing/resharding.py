"""Replaces the shards in the state of a rank's origin with those that this rank is to have.

The script's own tensors show how the new ranks divide the state. They are filled in place, since a
GPU may have no room for a second copy.
"""

import collections
import functools
import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import msgspec
import torch

from everstep.errors import StateMismatch
from everstep.memory.resizing import trees
from everstep.memory.resizing.former_rank import FormerRanks
from everstep.memory.resizing.shard_plan import plan
from everstep.memory.resizing.survey import Survey
from everstep.memory.resizing.zero_partitions import repartition
from everstep.state.contents import tags
from everstep.state.contents.assembly import length_of, place_of
from everstep.state.contents.differences import require_equal
from everstep.state.contents.partitions import FlatState, holders_of
from everstep.state.contents.wrappers import unwrapped_name
from everstep.state.manifest import DTYPES, Tagged, TensorNode

_Layout = tuple[tags.Mesh, tuple[tags.MeshPlacement, ...]]
# A plain tensor is treated as a DTensor with this layout.
_WHOLE: _Layout = (
    tags.Mesh(shape=(1,), names=None, ranks=0, coordinate=(0,)),
    (tags.MeshPlacement("replicate"),),
)


class Resharding:
    """Reads this rank's shards for one load."""

    def __init__(
        self,
        former: FormerRanks,
        origin: int,
        survey: Survey,
        rank: int,
        current: Mapping[str, object],
        devices: Sequence[torch.device],
    ) -> None:
        """`current` is the script's encoded state. `devices` has one for each region of the origin."""
        self._former = former
        self._origin = origin
        self._survey = survey
        self._rank = rank
        self._current = dict(trees.walk(current))
        self._unwrapped = {
            _unwrapped(path): it
            for path, it in self._current.items()
            if trees.is_shard(it) or isinstance(it, torch.Tensor)
        }
        self._devices = devices
        self._plan = functools.cache(plan)
        self._saved = former[origin].outline
        self._targets = self._find_targets()

    @property
    def unread(self) -> set[str]:
        """The paths of the origin's TensorNodes that only `apply` may read."""
        saved = (self._saved[path] for path in self._targets)
        plain = {it.path for it in saved if type(it) is TensorNode}
        return self._former[self._origin].sharded | plain

    def apply(self, state: dict[str, Any]) -> dict[str, Any]:
        """`state` has a TensorNode in place of each `unread` tensor."""
        return {name: self._value(it, (name,)) for name, it in state.items()}

    def _value(self, value: Any, path: trees.Path) -> Any:
        tag = tags.tag_of(value)
        if type(tag) is tags.DTensorTag or (type(value) is TensorNode and path in self._targets):
            return self._dtensor(value, path)
        if type(tag) is tags.FlatShardTag:
            return self._zero3_parameter(value, path)
        if type(tag) is tags.EngineTag:
            return self._engine(value, path)
        if trees.is_zero_optimizer(tag):
            return self._zero_optimizer(value, path)
        return trees.map_members(value, path, self._value)

    def _own_shard(self, path: trees.Path) -> Any:
        """Return the script's value at this path, or its tensor under other wrappers, or None."""
        if path in self._current:
            return self._current[path]
        return self._unwrapped.get(_unwrapped(path))

    # ---- DTensors

    def _find_targets(self) -> dict[trees.Path, _Layout]:
        """Return the script's layout for each tensor that is a DTensor on either side."""
        parameters = dict(self._parameters_of_states())
        targets = {}
        # For each former layout, these are the layouts that such tensors have in the script.
        alike = collections.defaultdict(set)
        unmatched = {}
        for path, saved in self._saved.items():
            if (old := _as_dtensor(saved)) is None:
                continue
            # An optimizer has no state yet, so that follows its parameter.
            models = (self._own_shard(path), parameters.get(trees.name_of(path[:-1])))
            own = next(
                (it for it in map(_as_dtensor, models) if it and it.shape == old.shape), None
            )
            if own is None:
                unmatched[path] = _layout_of(old)
            elif (_layout_of(old), _layout_of(own)) != (_WHOLE, _WHOLE):
                targets[path] = _layout_of(own)
                alike[_layout_of(old)].add(_layout_of(own))
        for path, layout in unmatched.items():
            if layout != _WHOLE and len(alike[layout]) == 1:
                (targets[path],) = alike[layout]
        return targets

    def _parameters_of_states(self) -> Iterator[tuple[str, Any]]:
        """Yield the name of each parameter's saved state in an optimizer, and the script's parameter."""
        for path, saved in self._saved.items():
            if type(tag := tags.tag_of(saved)) is tags.OptimizerTag:
                name = trees.name_of(path)
                for index, it in enumerate(itertools.chain(*tag.groups)):
                    own = f"{it.module}.{it.name}" if it.name else f"{name}.parameters.{index}"
                    parameter = self._unwrapped.get(unwrapped_name(own))
                    yield f"{name}.state_dict.state.{index}", parameter

    def _dtensor(self, saved: Tagged | TensorNode, path: trees.Path) -> Tagged | torch.Tensor:
        old = _as_dtensor(saved)
        assert old is not None
        if path not in self._targets:
            raise StateMismatch(f"no tensor of the script shows how to shard {trees.name_of(path)}")
        mesh, placements = self._targets[path]
        new = msgspec.structs.replace(old, mesh=mesh, placements=placements)
        shape = tuple(map(length_of, place_of(new)))
        dtype = DTYPES[_local(saved).dtype]
        local = _local(self._own_shard(path))
        if type(local) is not torch.Tensor or (local.shape, local.dtype) != (shape, dtype):
            local = torch.empty(shape, dtype=dtype, device=self._devices[_local(saved).region])

        missing = local.numel()
        for block in self._plan(old, new):
            rank = self._origin
            if type(saved) is Tagged:
                rank = self._survey.rank_at(old.mesh, block.coordinate)
            node = _local(self._former[rank].outline[path])
            if node.shape != tuple(map(length_of, place_of(old, block.coordinate))):
                raise StateMismatch(f"{trees.name_of(path)} is not sharded as its placements say")
            target = local.detach()[block.in_new]
            self._former.read_into(target, rank, node, block.in_former)
            missing -= target.numel()
        assert not missing, f"{missing} elements of {path} were not read"
        return local if (mesh, placements) == _WHOLE else Tagged(new, local)

    # ---- ZeroRedundancyOptimizer

    def _zero_optimizer(self, saved: Tagged, path: trees.Path) -> Tagged:
        own = self._current.get(path)
        name = trees.name_of(path)
        if own is None or not trees.is_zero_optimizer(tags.tag_of(own)):
            raise StateMismatch(f"{name} is a ZeroRedundancyOptimizer only in the checkpoint")
        if list(map(len, own.tag.groups)) != list(map(len, saved.tag.groups)):
            raise StateMismatch(f"{name} has other parameter groups than in the checkpoint")
        shard = saved.content["state_dict"]["shard"]
        own_shard = own.content["state_dict"]["shard"]
        shard["state"] = {}
        for number, index in enumerate(own.tag.shard):
            owner = self._survey.owners[trees.name_of((*path, index))]
            there = self._former[owner].outline[path]
            state = there.content["state_dict"]["shard"]["state"].get(there.tag.shard.index(index))
            if state is not None:
                existing = own_shard["state"].get(number, {})
                shard["state"][number] = {
                    key: self._whole(it, owner, existing.get(key)) for key, it in state.items()
                }
        for group, own_group in zip(shard["param_groups"], own_shard["param_groups"], strict=True):
            group.update(
                {key: own_group[key] for key in ("params", "param_names") if key in own_group}
            )
        return Tagged(msgspec.structs.replace(saved.tag, shard=own.tag.shard), saved.content)

    def _whole(self, value: Any, rank: int, existing: object = None) -> Any:
        """Read a former rank's value, into the existing tensor if that fits."""
        if type(value) is not TensorNode:
            return trees.map_members(value, (), lambda member, _: self._whole(member, rank))
        former = self._former[rank]
        dtype = DTYPES[value.dtype]
        if type(existing) is not torch.Tensor or (existing.shape, existing.dtype) != (
            value.shape,
            dtype,
        ):
            kind = torch.device(former.stored.devices[value.region]).type
            device = next((it for it in self._devices if it.type == kind), torch.device(kind))
            existing = torch.empty(value.shape, dtype=dtype, device=device)
        self._former.read_into(existing, rank, value, [slice(0, size) for size in value.shape])
        return existing

    # ---- DeepSpeed

    def _engine(self, saved: Tagged, path: trees.Path) -> Tagged:
        own = self._current[path]
        name = trees.name_of(path)
        require_equal({name: f"at stage {saved.tag.stage}"}, {name: f"at stage {own.tag.stage}"})
        if own.tag.feature or (saved.tag.partitions is None) != (own.tag.partitions is None):
            raise StateMismatch(f"{name} divides its state in another way than in the checkpoint")
        result: Tagged = trees.map_members(saved, path, self._value)
        if saved.tag.partitions is None:
            return result
        flat_state = functools.cache(lambda rank: FlatState(self._former[rank].outline[path]))

        def read(target: torch.Tensor, rank: int, key: str | None, buffer: int, start: int) -> None:
            node = flat_state(rank).tensor(key, buffer)
            self._former.read_into(target, rank, node, [slice(start, start + len(target))])

        repartition(FlatState(result), FlatState(own), self._rank, read, name)
        return result

    def _zero3_parameter(self, saved: Tagged, path: trees.Path) -> Tagged:
        """Fill this rank's part of a parameter. It may be frozen, and have no master weights."""
        own = self._own_shard(path)
        shape = saved.tag.shape
        if type(tags.tag_of(own)) is not tags.FlatShardTag or own.tag.shape != shape:
            raise StateMismatch(f"the script has no {trees.name_of(path)} of shape {shape}")
        size = -(-torch.Size(shape).numel() // self._former.world_size)
        first = own.tag.start
        wanted = range(first, first + len(own.content))
        for rank, elements, shift in holders_of(tags.Slot("", shape, 0, 0, size), wanted):
            node = self._former[rank].outline[path].content
            target = own.content[elements.start - first : elements.stop - first]
            span = slice(elements.start + shift, elements.stop + shift)
            self._former.read_into(target, rank, node, [span])
        return Tagged(own.tag, own.content)


def has_other_layout(saved: Any, own: Any) -> bool:
    """Return whether a module's two states divide any of their common tensors differently."""

    def layouts_in(state: Any) -> dict[str, _Layout]:
        described = ((path, _as_dtensor(it)) for path, it in trees.walk(state, ("",)))
        return {_unwrapped(path): _layout_of(it) for path, it in described if it is not None}

    former = layouts_in(saved)
    return any(former.get(name, it) != it for name, it in layouts_in(own).items())


def _as_dtensor(value: Any) -> tags.DTensorTag | None:
    """Return a DTensor's tag, such a tag for a plain tensor, or None for any other value."""
    if type(tag := tags.tag_of(value)) is tags.DTensorTag:
        return tag
    if type(value) is TensorNode:
        return tags.DTensorTag(*_WHOLE, value.shape, value.strides)
    if isinstance(value, torch.Tensor):
        return tags.DTensorTag(*_WHOLE, tuple(value.shape), value.stride())
    return None


def _layout_of(tag: tags.DTensorTag) -> _Layout:
    return tag.mesh, tag.placements


def _local(value: Any) -> Any:
    return value.content if type(value) is Tagged else value


def _unwrapped(path: trees.Path) -> str:
    return unwrapped_name(trees.name_of(path))
