"""Reads the objects of all ranks in one process, with sharded tensors put together.

This serves `es.MemoryCheckpointer.read()` and `everstep export`. A `Tagged` value is saved content
with a tag that says what it was, such as a module, an optimizer or a tensor's shard.

The ranks are read one after another, so this needs memory for the result and for one rank.
"""

import enum
import itertools
from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.memory.host_reader import HostReader
from everstep.memory.state_files import File
from everstep.state import whole_state
from everstep.state.contents import references, tags
from everstep.state.contents.assembly import Assembly, ShardTag, have_equal_bytes
from everstep.state.contents.decoder import Decoder
from everstep.state.contents.encoder import DICTS, SEQUENCES, sequence_like
from everstep.state.contents.partitions import FlatState
from everstep.state.layout import join
from everstep.state.manifest import SCALARS, Tagged
from everstep.state.optimizers import is_standard
from everstep.state.whole_state import Allocate, Export, cannot_merge

# No earlier rank has had a value at this path.
_ABSENT: Any = object()
# With this after its name, the optimizer of a DeepSpeed engine is read. It is large.
_OF_ENGINE = ".optimizer"


def merge_ranks(
    files_of: Callable[[int], Sequence[File]],
    world_size: int,
    *,
    names: Collection[str] | None = None,
    rank: int | None = None,
    plain_names: bool = False,
    export: Export | None = None,
) -> dict[str, Any]:
    """Return the objects' states by name, as their `load_state_dict()` takes them.

    `files_of(rank)` returns a rank's own file and then the slices. All tensors of the result are on
    the CPU, and share no memory with the files. `names` selects objects. With `rank`, only that
    rank is read, and each sharded tensor is its local shard. `plain_names` removes the prefixes
    of DDP and torch.compile from the modules' keys. An `export` provides the tensors' memory, and
    reads only one of the replicas of a DTensor's shard, where otherwise they are compared. It also
    compares the tensors of objects that are not modules, since those may hold a model's weights.

    Raise ConfigError for an unknown name or rank, and for a state that cannot be put together.
    """
    if isinstance(names, str):
        raise ConfigError(f"names must be a list, such as names=[{names!r}]")
    if rank is not None and (type(rank) is not int or not 0 <= rank < world_size):
        raise ConfigError(f"rank={rank!r} must be an integer from 0 to {world_size - 1}")
    allocate = whole_state.allocate_in_memory if export is None else export.allocate
    engines = {it.removesuffix(_OF_ENGINE) for it in names or () if it.endswith(_OF_ENGINE)}
    is_module_only = rank is None or export is not None
    reader = HostReader(
        names,
        allocate,
        is_module_only=is_module_only,
        skips_replicas=rank is None and export is not None,
        engines=engines,
    )
    merged: dict[str, Any] = {}
    # A later rank's value may refer to an object whose place has a lower rank's value.
    displaced: dict[int, Tagged] = {}
    for each in range(world_size) if rank is None else [rank]:
        if export is not None:
            export.on_rank(each, world_size)
        objects = reader.read(files_of(each), each)
        referenced = references.referenced_by(objects, objects)
        for name in engines & objects.keys():
            engine = objects[name] if name in (names or ()) else objects.pop(name)
            objects.setdefault(name + _OF_ENGINE, _optimizer_of_engine(engine, each, name))
        for name, saved in objects.items():
            if is_module_only and isinstance(tags.tag_of(saved), tags.EngineTag):
                saved = _module_of_engine(saved)
            if plain_names and isinstance(tags.tag_of(saved), tags.ModuleTag):
                saved = _with_plain_names(saved)
            if rank is None:
                is_compared = export is not None and name in (names or ())
                rule = _Rule.EQUAL if is_compared else _Rule.UNION
                saved = _merge(merged.get(name, _ABSENT), saved, name, rule, allocate)
            merged[name] = saved
        if referenced:
            displaced |= references.definitions_in(references.referenced_by(merged, referenced))
    if unknown := sorted(set(names or ()) - merged.keys()):
        raise ConfigError(
            f"the checkpoint has no state of {unknown}, only of {sorted(reader.seen)}"
        )
    exporter = _Exporter(definitions=displaced | references.definitions_in(merged))
    wanted = reader.seen if names is None else names
    return {name: exporter.decode(it, path=name) for name, it in merged.items() if name in wanted}


def _module_of_engine(engine: Tagged) -> Tagged:
    """Return the state of a DeepSpeed engine's module, with the keys of `engine.state_dict()`."""
    module = engine.content["module"]
    tag = tags.ModuleTag(
        parameters=tuple(f"module.{key}" for key in module.tag.parameters),
        wrapped=("module", *(f"module.{path}" for path in module.tag.wrapped or ())),
    )
    return Tagged(tag, {f"module.{key}": it for key, it in module.content.items()})


def _optimizer_of_engine(engine: Tagged, rank: int, name: str) -> Any:
    """Return a rank's shards of the optimizer's state, by parameter."""
    state = engine.content["optimizer"]
    if type(state) is Tagged:
        return state
    if engine.tag.partitions is None:
        raise cannot_merge(name + _OF_ENGINE, "the checkpoint does not say how it is divided")
    if why := FlatState(engine).why_indivisible():
        raise cannot_merge(name + _OF_ENGINE, f"the engine {why}")
    return FlatState(engine).by_parameter(rank)


def _with_plain_names(module: Tagged) -> Tagged:
    wrapped = module.tag.wrapped
    if wrapped is None:
        wrapped = whole_state.apparent_wrapped_paths(module.content)
    parameters = tuple(whole_state.plain_name(key, wrapped) for key in module.tag.parameters)
    state = whole_state.with_plain_names(module.content, wrapped)
    return Tagged(tags.ModuleTag(parameters, wrapped=()), state)


class _Rule(enum.Enum):
    """What happens to the values that are not sharded."""

    # The lowest rank's dict counts.
    FIRST = enum.auto()
    # A dict gets the keys of all ranks, each with the lowest rank's value.
    UNION = enum.auto()
    # In addition, a tensor must be equal on all ranks that have it.
    EQUAL = enum.auto()


def _merge(merged: Any, new: Any, path: str, rule: _Rule, allocate: Allocate) -> Any:
    """Return what the earlier ranks have had at this path, together with one more rank's value."""
    if type(new) is Tagged:
        return _merge_tagged(merged, new, path, rule, allocate)
    is_first = merged is _ABSENT
    if type(new) in DICTS and (is_first or type(merged) in DICTS):
        return _merge_dict(merged, new, path, lambda _: rule, allocate)
    if type(new) in SEQUENCES and not SCALARS.issuperset(map(type, new)):
        earlier = [_ABSENT] * len(new) if is_first else merged
        if type(earlier) in SEQUENCES and len(earlier) == len(new):
            pairs = enumerate(zip(earlier, new, strict=True))
            items = [_merge(*it, join(path, n), rule, allocate) for n, it in pairs]
            return sequence_like(new, items)
    if is_first:
        return new
    is_compared = rule is _Rule.EQUAL and isinstance(new, torch.Tensor)
    if is_compared and not (isinstance(merged, torch.Tensor) and have_equal_bytes(merged, new)):
        raise cannot_merge(path, "ranks have different values under this name")
    return merged


def _merge_dict(
    merged: Any, new: Any, path: str, rule_of: Callable[[Any], _Rule], allocate: Allocate
) -> Any:
    is_first = merged is _ABSENT
    result = new if is_first else merged
    for key, item in new.items():
        rule = rule_of(key)
        if key in result or rule is not _Rule.FIRST or isinstance(tags.tag_of(item), ShardTag):
            earlier = _ABSENT if is_first else merged.get(key, _ABSENT)
            result[key] = _merge(earlier, item, join(path, key), rule, allocate)
    # A module's state dict has the versions of its layers in an attribute.
    for name, versions in getattr(new, "__dict__", {}).items():
        getattr(result, name, {}).update(versions)
    return result


def _merge_tagged(merged: Any, new: Tagged, path: str, rule: _Rule, allocate: Allocate) -> Any:
    if isinstance(new.tag, tags.EngineTag):
        new = _module_of_engine(new)
    tag = new.tag
    if merged is _ABSENT:
        merged = Tagged(tag, _ABSENT)
    elif type(tags.tag_of(merged)) is not type(tag):
        if rule is _Rule.EQUAL:
            raise cannot_merge(path, "ranks have different kinds of values under this name")
        return merged
    elif references.is_reference(merged) or references.is_reference(new):
        return merged

    content = merged.content
    if isinstance(tag, ShardTag):
        shard = _Exporter().decode(new.content, path=path)
        if content is _ABSENT:
            content = Assembly(tag.shape, shard.dtype, path, allocate)
        content.add(tag, shard, must_agree=rule is not _Rule.FIRST)
    elif isinstance(tag, tags.OptimizerTag):
        content = _MergedOptimizer(path, allocate) if content is _ABSENT else content
        content.add(tag, new.content)
    elif isinstance(tag, tags.ModuleTag) and type(new.content) in DICTS:
        rules = dict.fromkeys(tag.parameters, _Rule.EQUAL)
        # If the tag's names are not the module's keys, any key may be a parameter.
        other = _Rule.UNION if rules.keys() <= new.content.keys() else _Rule.EQUAL
        content = _merge_dict(content, new.content, path, lambda it: rules.get(it, other), allocate)
    elif isinstance(tag, tags.ModuleTag):
        content = _merge(content, new.content, path, _Rule.EQUAL, allocate)
    else:
        inner_rule = _Rule.FIRST if tag == tags.DataTag() and rule is _Rule.UNION else rule
        content = _merge(content, new.content, path, inner_rule, allocate)
    return Tagged(merged.tag, content)


class _MergedOptimizer:
    """Merges by the names of the parameters, since pipeline stages each number theirs from 0."""

    def __init__(self, path: str, allocate: Allocate) -> None:
        self._path = path
        self._allocate = allocate
        self._state: Any = _ABSENT
        # Each group has its parameters by key, in the order in which the ranks have listed them.
        self._groups: list[dict[str, tags.Parameter]] = []
        # The ranks have different parameters, so the result identifies them by name, not by index.
        self._has_stages = False

    def add(self, tag: tags.OptimizerTag, content: dict[str, Any]) -> None:
        """Merge one rank's state. If it has torch's form, its indices are replaced by keys."""
        if tag.is_flat:
            raise cannot_merge(self._path, "its state belongs to FSDP1's flat shards")
        state = _optimizer_state(tag, content)
        counter = itertools.count()
        groups = [{_key_of(it, next(counter)): it for it in group} for group in tag.groups]
        keys = dict(enumerate(itertools.chain(*groups)))
        if is_standard(state) and _indices_in(state) == list(keys):
            self._add_groups(groups)
            for table in state.keys() & {"state", "parameters"}:
                state[table] = {keys.get(index, index): it for index, it in state[table].items()}
        self._state = _merge(self._state, state, self._path, _Rule.EQUAL, self._allocate)

    def result(self) -> Any:
        """Return the merged state dict, with indices or names in place of the keys from `add`."""
        state = self._state
        if not self._groups:
            return state
        parameters = {key: it for group in self._groups for key, it in group.items()}
        ids: dict[str, object] = {key: index for index, key in enumerate(parameters)}
        if self._has_stages:
            ids = {key: it.name for key, it in parameters.items()}
            if len(set(ids.values()) - {""}) < len(ids):
                raise cannot_merge(self._path, "the ranks' parameters have no distinct names")
        for table in state.keys() & {"state", "parameters"}:
            state[table] = {ids.get(key, key): it for key, it in state[table].items()}
        for settings, group in zip(state["param_groups"], self._groups, strict=True):
            settings["params"] = [ids[key] for key in group]
            if self._has_stages and "param_names" in settings:
                settings["param_names"] = list(settings["params"])
        return state

    def _add_groups(self, groups: list[dict[str, tags.Parameter]]) -> None:
        self._groups = self._groups or groups
        if len(groups) != len(self._groups):
            raise cannot_merge(self._path, "the ranks have different numbers of parameter groups")
        for merged, group in zip(self._groups, groups, strict=True):
            self._has_stages |= merged.keys() != group.keys()
            merged.update(group)


def _key_of(parameter: tags.Parameter, index: int) -> str:
    return f"{parameter.module}.{parameter.name}" if parameter.name else str(index)


def _indices_in(state: dict[str, Any]) -> list[object]:
    return [index for group in state["param_groups"] for index in group["params"]]


def _optimizer_state(tag: tags.OptimizerTag, content: dict[str, Any]) -> Any:
    """Return one rank's state dict. That of a ZeroRedundancyOptimizer gets the standard form."""
    state = content["state_dict"]
    if tag.shard is not None:
        counter = itertools.count()
        groups = zip(state["shard"]["param_groups"], state["groups"], tag.groups, strict=True)
        state = {
            "state": {tag.shard[index]: it for index, it in state["shard"]["state"].items()},
            "param_groups": [
                defaults | settings | {"params": [next(counter) for _ in group]}
                for defaults, settings, group in groups
            ],
        }
    if content["parameters"] and is_standard(state):
        state["parameters"] = content["parameters"]
    return state


class _Exporter(Decoder):
    """Decodes a state without the script's objects."""

    def decode_tagged(self, saved: Tagged, current: Any, path: str) -> Any:
        if isinstance(saved.content, Assembly | _MergedOptimizer):
            return self.decode(saved.content.result(), path=path)
        if isinstance(saved.tag, tags.OptimizerTag):
            return self.decode(_optimizer_state(saved.tag, saved.content), path=path)
        if isinstance(saved.tag, tags.OfObject | ShardTag):
            return self.decode(saved.content, path=path)
        return super().decode_tagged(saved, current, path)

    def unavailable(self, _path: str, _name: str, substitute: object, /) -> object:
        return substitute
