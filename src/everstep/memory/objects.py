"""Reads and loads the state of the objects that the script has passed to its checkpointer."""

import collections
import sys
from collections.abc import Collection, Mapping
from typing import Any

import numpy
import torch

from everstep.errors import ConfigError
from everstep.memory import random_state
from everstep.memory.optimizer_steps import parameters_of
from everstep.recovery.layout import check_travels
from everstep.recovery.manifest import SCALARS
from everstep.recovery.seeker import is_stateful
from everstep.recovery.sharded import local_of


class Objects:
    """The script's objects, by name."""

    def __init__(self, objects: Mapping[str, object]) -> None:
        """Raise ConfigError for an object of the wrong kind."""
        _check(objects)
        self.by_name: dict[str, Any] = dict(objects)

    def generators(self) -> dict[str, Any]:
        """Return the process's random number generators, and those among the objects."""
        given = {
            f"objects.{name}": it
            for name, it in self.by_name.items()
            if random_state.is_generator(it)
        }
        return random_state.global_generators() | given

    def state(self, without: Collection[object]) -> dict[str, object]:
        """Return the state of all other objects, except for the generators."""
        state: dict[str, object] = {}
        for name, it in self.by_name.items():
            if random_state.is_generator(it) or any(it is other for other in without):
                continue
            if _is_zero(it):
                groups = [_settings_of(group) for group in it.param_groups]
                state[name] = {"shard": it.optim.state_dict(), "groups": groups}
            else:
                state[name] = it.state_dict() if is_stateful(it) else dict(it)
        return state

    def load(self, state: Mapping[str, Any]) -> None:
        for name, it in self.by_name.items():
            if name not in state:
                continue
            if _is_zero(it):
                _load_optimizer(it.optim, state[name]["shard"])
                for group, settings in zip(it.param_groups, state[name]["groups"], strict=True):
                    group.update(settings)
            elif isinstance(it, torch.optim.Optimizer):
                _load_optimizer(it, state[name])
            elif is_stateful(it):
                it.load_state_dict(state[name])
            else:
                _refill(it, state[name], set())

    def dicts(self) -> dict[str, dict[Any, Any]]:
        return {name: it for name, it in self.by_name.items() if isinstance(it, dict)}

    def scalars(self) -> dict[str, dict[str, object]]:
        """Return the numbers and strings in the dicts."""
        return {
            name: {
                key: value
                for key, value in it.items()
                if type(key) is str and type(value) in SCALARS
            }
            for name, it in self.dicts().items()
        }

    def set_scalars(self, scalars: Mapping[str, Mapping[str, object]]) -> None:
        for name, values in scalars.items():
            self.by_name[name].update(values)


def _check(objects: object) -> None:
    if not isinstance(objects, Mapping) or not objects:
        raise ConfigError(
            "es.MemoryCheckpointer needs a dict of the objects to save, such as "
            '{"model": model, "optimizer": optimizer}'
        )
    for name, it in objects.items():
        if type(name) is not str or not name:
            raise ConfigError(f"es.MemoryCheckpointer: the name {name!r} must be a nonempty string")
        # `state_dict()` is not tried here. It may be a collective, or initialize an optimizer.
        if is_stateful(it) or random_state.is_generator(it):
            continue
        if not isinstance(it, dict):
            raise ConfigError(
                f"es.MemoryCheckpointer cannot restore {name!r}, whose type is {type(it).__name__}. "
                "Pass an object with state_dict() and load_state_dict(), a random number "
                "generator, or a dict. Keep numbers, lists and tensors in a dict that the loop "
                "updates, and pass a loader to memory.enumerate()"
            )
        check_travels({name: dict(it)})


def _is_zero(it: object) -> bool:
    """Recognize a ZeroRedundancyOptimizer, whose `state_dict()` needs all shards on one rank."""
    module = sys.modules.get("torch.distributed.optim")
    return module is not None and isinstance(it, module.ZeroRedundancyOptimizer)


def _settings_of(group: dict[str, object]) -> dict[str, object]:
    return {key: value for key, value in group.items() if key != "params"}


def _load_optimizer(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    optimizer.load_state_dict(state)
    # torch casts the state to each parameter's dtype, which would round float32 master weights.
    for index, parameter in enumerate(parameters_of(optimizer)):
        saved = state.get("state", {}).get(index)
        for key, value in saved.items() if isinstance(saved, dict) else ():
            loaded = optimizer.state[parameter].get(key)
            are_tensors = isinstance(value, torch.Tensor) and isinstance(loaded, torch.Tensor)
            if are_tensors and loaded.dtype != value.dtype:
                optimizer.state[parameter][key] = value


def _refill(current: Any, saved: Any, used: set[int]) -> Any:
    """Return `current` with the saved contents if it can take them, and else `saved`.

    The script may have other references to a dict's lists and tensors, which must see the change.
    """
    if isinstance(current, torch.Tensor) and isinstance(saved, torch.Tensor):
        # state_files.py has overwritten the tensor already, if it could.
        is_same = local_of(current).data_ptr() == local_of(saved).data_ptr()
        return current if is_same and current.shape == saved.shape else saved
    if id(current) in used:
        return saved
    used.add(id(current))
    if isinstance(current, dict) and isinstance(saved, dict):
        entries = {key: _refill(current.get(key), it, used) for key, it in saved.items()}
        current.clear()
        current.update(entries)
    elif type(current) is not type(saved):
        return saved
    elif isinstance(current, list | tuple | collections.deque):
        items = [_refill(old, new, used) for old, new in zip(current, saved, strict=False)]
        items += list(saved)[len(items) :]
        if isinstance(current, tuple):
            return tuple(items)
        current.clear()
        current.extend(items)
    elif isinstance(current, set):
        current.clear()
        current.update(saved)
    elif isinstance(current, numpy.ndarray) and _can_take(current, saved):
        current[...] = saved
    else:
        return saved
    return current


def _can_take(array: Any, saved: Any) -> bool:
    return (array.shape, array.dtype) == (saved.shape, saved.dtype) and array.flags.writeable
