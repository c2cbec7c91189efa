"""Applies the rules of `per_rank` to the values that belong to one rank.

A rule holds for the value that it names and for everything within, unless that has its own rule.
No rule applies to a shard.
"""

import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import msgspec
import numpy
import torch
from torch.nn.parallel import DistributedDataParallel

from everstep.errors import StateMismatch
from everstep.memory.options import Rule
from everstep.memory.resizing import trees
from everstep.state.contents import references, tags
from everstep.state.contents.encoder import DICTS, sequence_like
from everstep.state.contents.wrappers import unwrapped_name
from everstep.state.layout import as_bytes, lay_out, view_of
from everstep.state.manifest import Limits, Tagged, TensorNode, build, decode, encode
from everstep.state.objects import Objects
from everstep.state.snapshot import memory_of
from everstep.torch_private.modules import without_wrappers

# Under this name, the values of rank 0 have the definitions of the objects to which they refer.
_REFERENCED = ""
_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


class Rules:
    """The rules by the names of their values."""

    def __init__(self, by_name: Mapping[str, Rule], buffers: Collection[str] = ()) -> None:
        """`buffers` get the values of rank 0, whichever wrappers the checkpoint's modules had."""
        self.by_name = dict.fromkeys(buffers, Rule.FIRST) | dict(by_name)
        self._containers = {it for name in self.by_name for it in containers_of(name)}
        self._buffers = set(map(unwrapped_name, buffers))
        self._with_buffers = {it for name in self._buffers for it in containers_of(name)}

    def applying_to(self, name: str) -> Rule | None:
        names = (name, *containers_of(name))
        default = Rule.FIRST if self._buffers and unwrapped_name(name) in self._buffers else None
        return next((self.by_name[it] for it in names if it in self.by_name), default)

    def with_variables(self, owners: Collection[str]) -> Rules:
        """Return these rules, with those for the script's variables under their names in a state."""
        by_name = dict(self.by_name)
        for owner in (it for it in owners if it.startswith(tags.FOUND)):
            scope = owner.removesuffix(written_name(owner))
            for name, rule in self.by_name.items():
                if f"{scope}{name}.".startswith(f"{owner}.") or owner.startswith(f"{scope}{name}."):
                    by_name[scope + name] = rule
        return Rules(by_name, self._buffers)

    def has_rule_within(self, name: str) -> bool:
        return name in self._containers or unwrapped_name(name) in self._with_buffers

    def combining(self, owners: Collection[str]) -> list[str]:
        """Return the objects that have a value which is combined from several ranks."""
        names = [name for name, rule in self.by_name.items() if rule is not Rule.FIRST]
        named = {*names, *(it for name in names for it in containers_of(name))}
        # Each attribute of a variable is an object of its own, to which the variable's rule applies.
        return [
            owner
            for owner in owners
            if trees.name_of((owner,)) in named or self.applying_to(owner) not in (None, Rule.FIRST)
        ]


def buffers_of_rank_0(objects: Objects) -> list[str]:
    """Name BatchNorm's statistics, and the buffers that DDP takes from rank 0."""
    names = []
    for owner, module in objects.modules.items():
        broadcast = {
            id(buffer)
            for layer in module.modules()
            if isinstance(layer, DistributedDataParallel) and layer.broadcast_buffers
            for name, buffer in layer.module.named_buffers()
            if name not in layer.parameters_to_ignore
        }
        for name, buffer in module.named_buffers(remove_duplicate=False):
            if id(buffer) in broadcast or name.rpartition(".")[2] in _STATISTICS:
                names.append(f"{owner}.{without_wrappers(name)}")
    return names


def pack_first_values(state: Mapping[str, Any], rules: Rules, differing: Collection[str]) -> bytes:
    """Return the values of the former rank 0 that the other ranks take in place of their own."""
    needed = {*differing, *(it for name in differing for it in containers_of(name))}
    values = {}

    def collect(value: Any, path: trees.Path) -> None:
        name = trees.name_of(path)
        if name not in needed:
            return
        if not _is_whole(value, name, rules):
            for key, member in (trees.members_of(value) or {}).items():
                collect(member, (*path, key))
        elif rules.applying_to(name) is Rule.FIRST:
            values[name] = value

    for owner, value in state.items():
        collect(value, (owner,))
    values[_REFERENCED] = references.referenced_by(values, dict(state))
    return pack_values(values)


def pack_values(values: Mapping[str, Any]) -> bytes:
    """Return encoded values as bytes."""
    manifest, sources = lay_out(dict(values))
    return encode((encode(manifest), [memory_of(as_bytes(it)) for it in sources]))


def unpack_values(packed: bytes) -> dict[str, Any]:
    manifest, regions = msgspec.msgpack.decode(packed, type=tuple[bytes, list[bytes]])

    def tensor(node: TensorNode) -> torch.Tensor:
        region = torch.empty(len(regions[node.region]), dtype=torch.uint8, device="cpu")
        memory_of(region)[:] = regions[node.region]
        return view_of(region, node)

    return build(decode(manifest, Limits()), tensor, make_tagged=tags.read_tagged)


class Combination:
    """Replaces the values of a rank's origin as the rules say."""

    def __init__(self, rules: Rules, first_values: Mapping[str, Any], origin: int) -> None:
        self._rules = rules
        self._first_values = first_values
        self._origin = origin

    def apply(self, value: Any, saved: Mapping[int, Any], path: trees.Path) -> Any:
        """Return the value for this rank. `saved` has those of its predecessors, by rank."""
        name = trees.name_of(path)
        rule = self._rules.applying_to(name)
        if rule is None and not self._rules.has_rule_within(name):
            return value
        if rule is None or not _is_whole(value, name, self._rules):
            return self._apply_within(value, saved, path)
        if rule is Rule.FIRST:
            if name not in self._first_values:
                return value
            return in_place_of(value, self._copied(self._first_values[name], 0))
        values = [self._copied(it, rank) for rank, it in saved.items()]
        if not values:
            return in_place_of(value, _zero(value)) if rule is Rule.SUM else value
        try:
            return in_place_of(value, functools.reduce(functools.partial(_combine, rule), values))
        except (RuntimeError, TypeError, ValueError) as error:
            raise StateMismatch(f"per_rank cannot combine the ranks' {name}: {error}") from None

    def definitions(self, referenced: Mapping[int, list[Tagged]]) -> list[Tagged]:
        """Return the objects to which the new values may refer. `referenced` has them by rank."""
        by_rank = [(0, self._first_values[_REFERENCED]), *referenced.items()]
        return [self._copied(it, rank) for rank, definitions in by_rank for it in definitions]

    def _apply_within(self, value: Any, saved: Mapping[int, Any], path: trees.Path) -> Any:
        members = trees.members_of(value)
        if members is None:
            return value
        saved_members = {rank: trees.members_of(it) or {} for rank, it in saved.items()}
        if type(value) in DICTS:
            # The origin may lack a key that another predecessor has.
            for rank, others in saved_members.items():
                for key in others.keys() - members.keys():
                    members[key] = self._copied(others[key], rank)
        for key, member in members.items():
            of_key = {rank: it[key] for rank, it in saved_members.items() if key in it}
            members[key] = self.apply(member, of_key, (*path, key))
        return trees.with_members(value, members)

    def _copied(self, value: Any, rank: int) -> Any:
        """Return a copy of a former rank's value, which shares no memory with the files."""
        if isinstance(value, torch.Tensor):
            return value.clone()
        if isinstance(value, numpy.ndarray):
            return value.copy()
        value = trees.map_members(value, (), lambda member, _: self._copied(member, rank))
        return value if rank == self._origin else references.of_rank(value, rank)


def written_name(name: str) -> str:
    """Return a value's name as the script writes it. For "found:train:meter.sum", that is "meter.sum"."""
    variable, dot, rest = name.partition(".")
    return variable.rpartition(":")[2] + dot + rest if name.startswith(tags.FOUND) else name


def containers_of(name: str) -> list[str]:
    """For "a.b.c", return "a.b" and "a"."""
    keys = name.split(".")
    return [".".join(keys[:end]) for end in range(len(keys) - 1, 0, -1)]


def _is_whole(value: Any, name: str, rules: Rules) -> bool:
    """Return whether one rule holds for all of the value."""
    if rules.applying_to(name) is None:
        return False
    if rules.has_rule_within(name) and trees.members_of(value) is not None:
        return False
    return not any(trees.is_shard(it) or type(it) is TensorNode for _, it in trees.walk(value))


def _is_number(value: object) -> bool:
    if isinstance(value, torch.Tensor | numpy.ndarray):
        return str(value.dtype) not in ("torch.bool", "bool")
    return isinstance(value, int | float | complex | numpy.number) and not isinstance(value, bool)


def is_collection(value: object) -> bool:
    """Return whether the ranks' items are joined. Those of a tuple are combined one by one."""
    return isinstance(value, list | set) or hasattr(value, "maxlen")


def _zero(value: Any) -> Any:
    if is_collection(value):
        return sequence_like(value, [])
    if type(value) is tuple:
        return tuple(map(_zero, value))
    if not _is_number(value):
        return trees.map_members(value, (), lambda member, _: _zero(member))
    if isinstance(value, torch.Tensor):
        return torch.zeros_like(value)
    return numpy.zeros_like(value) if isinstance(value, numpy.ndarray) else type(value)(0)


def _combine(rule: Rule, one: Any, other: Any) -> Any:
    """Combine numbers and tensors, and join lists. Anything else stays as in `one`."""
    if one is None:
        return other
    if _is_number(one) and _is_number(other):
        if rule is Rule.SUM:
            return one + other
        return _extreme(rule, one, other)(one, other)
    if other is not None and _is_shared(one) != _is_shared(other):
        raise ValueError("only some ranks share it with another saved value")
    if type(one) is not type(other):
        return one
    if is_collection(one):
        return sequence_like(one, [*one, *other])
    if type(one) is tuple:
        return tuple(_combine(rule, *pair) for pair in zip(one, other, strict=True))
    members, others = trees.members_of(one), trees.members_of(other)
    if members is None or others is None:
        return one
    for key, member in others.items():
        members[key] = _combine(rule, members.get(key), member)
    return trees.with_members(one, members)


def _is_shared(value: Any) -> tuple[bool, bool]:
    """Return whether the value is a reference, and whether it is a shared container."""
    return references.is_reference(value), type(tags.tag_of(value)) is tags.SharedTag


def _extreme(rule: Rule, *values: Any) -> Callable[[Any, Any], Any]:
    if all(isinstance(it, torch.Tensor) for it in values):
        return torch.maximum if rule is Rule.MAX else torch.minimum
    if any(isinstance(it, numpy.ndarray) for it in values):
        return numpy.maximum if rule is Rule.MAX else numpy.minimum
    return max if rule is Rule.MAX else min


def in_place_of(old: Any, new: Any) -> Any:
    """Return `new` with the tensors of `old` where they fit, since the script may refer to them."""
    if isinstance(old, torch.Tensor) and isinstance(new, torch.Tensor):
        fits = (old.shape, old.dtype) == (new.shape, new.dtype)
        return old.copy_(new) if fits else new.to(old.device)
    members, olds = trees.members_of(new), trees.members_of(old)
    if members is None or not olds:
        return new
    # The further items of a list go to the device of its first.
    like = olds.get(0) if is_collection(old) else None
    for key, member in members.items():
        members[key] = in_place_of(olds[key], member) if key in olds else _beside(like, member)
    return trees.with_members(new, members)


def _beside(like: Any, value: Any) -> Any:
    devices: Sequence[torch.device] = [
        it.device for _, it in trees.walk(like) if isinstance(it, torch.Tensor)
    ]
    if not devices:
        return value
    return trees.map_leaves(value, lambda it: it.to(devices[0]) if torch.is_tensor(it) else it)
