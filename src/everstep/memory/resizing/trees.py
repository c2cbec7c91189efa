"""Walks through an encoded state (contents/encoder.py), and names its values as the script does."""

import collections
import copy
from collections.abc import Callable, Iterator
from typing import Any

from everstep.state.contents import tags
from everstep.state.contents.encoder import DICTS, SEQUENCES, sequence_like
from everstep.state.manifest import SCALARS, Tagged

# These are the keys that lead to a value. A `_Level` is one that only the encoding has.
Path = tuple[object, ...]

# The state has the gradients that no step has used yet under an empty name.
GRADIENTS = "gradients"


class _Level(collections.namedtuple("_Level", "key")):
    __slots__ = ()


_CONTENT = _Level("")


def name_of(path: Path) -> str:
    """Return a name such as "progress.loss"."""
    keys = [str(key) for key in path if type(key) is not _Level]
    return ".".join([keys[0] or GRADIENTS, *keys[1:]]) if keys else ""


def is_zero_optimizer(tag: object) -> bool:
    return type(tag) is tags.OptimizerTag and tag.shard is not None


def is_shard(value: object) -> bool:
    """Return whether this is a rank's shard of a tensor, or of a ZeroRedundancyOptimizer."""
    tag = tags.tag_of(value)
    return type(tag) in (tags.DTensorTag, tags.FlatShardTag) or is_zero_optimizer(tag)


def members_of(value: Any) -> dict[object, Any] | None:
    """Return a container's members by key. A shard, a constant and a list of scalars have none."""
    tag = tags.tag_of(value)
    if is_shard(value) or type(tag) is tags.ConstantTag:
        return None
    if type(tag) is tags.InstanceTag:
        return {_Level(key): it for key, it in value.content.items()}
    if tag is not None:
        return {_CONTENT: value.content}
    if type(value) in DICTS:
        return dict(value)
    if type(value) in SEQUENCES and not SCALARS.issuperset(map(type, value)):
        return dict(enumerate(value))
    return None


def with_members(container: Any, members: dict[Any, Any]) -> Any:
    """Return a container like this one, with other members."""
    if type(tags.tag_of(container)) is tags.InstanceTag:
        return Tagged(container.tag, {level.key: it for level, it in members.items()})
    if type(container) is Tagged:
        return Tagged(container.tag, members[_CONTENT])
    if type(container) in SEQUENCES:
        return sequence_like(container, list(members.values()))
    # The copy has the attributes that torch attaches to a module's state dict.
    result = copy.copy(container)
    result.clear()
    for key, member in members.items():
        result[key] = member
    return result


def walk(value: Any, path: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the value and everything within it, each with its path."""
    yield path, value
    for key, member in (members_of(value) or {}).items():
        yield from walk(member, (*path, key))


def map_members(value: Any, path: Path, function: Callable[[Any, Path], Any]) -> Any:
    """Return the value with the function's result in place of each member."""
    members = members_of(value)
    if members is None:
        return value
    return with_members(value, {key: function(it, (*path, key)) for key, it in members.items()})


def map_leaves(value: Any, function: Callable[[Any], Any]) -> Any:
    if members_of(value) is None:
        return function(value)
    return map_members(value, (), lambda member, _: map_leaves(member, function))
