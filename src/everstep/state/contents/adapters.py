"""Reads and loads the state of any object that the script has passed to `es.MemoryCheckpointer`.

Each kind of object has an *adapter* for that. Its state is a `Tagged`: the `content`, with a `tag`
that names the kind. For modules and most other objects with `state_dict()`, a resume also checks
the names and shapes of the floating-point tensors after the load.
"""

from collections.abc import Iterable
from typing import Any, Protocol

import torch

from everstep.errors import StateMismatch, first_line
from everstep.state.contents import megatron, tags
from everstep.state.contents.deepspeed import EngineAdapter, is_engine
from everstep.state.contents.differences import require_equal, shapes_in
from everstep.state.contents.in_place import move_back, refill
from everstep.state.contents.modules import FlatModuleAdapter, ModuleAdapter, module_adapter
from everstep.state.contents.optimizers import OptimizerAdapter
from everstep.state.contents.wrappers import with_own_keys
from everstep.state.manifest import Tagged
from everstep.state.stateful import has_state_dict


class Adapter(Protocol):
    def state(self) -> Tagged:
        """Return the object's state, without copying its tensors."""

    def load(self, saved: Tagged, path: str, /) -> None:
        """Load a decoded state. `path` names the object in errors."""


class StatefulAdapter:
    def __init__(self, stateful: Any) -> None:
        self.stateful = stateful

    def state(self) -> Tagged:
        return Tagged(tags.StatefulTag(), self.stateful.state_dict())

    def load(self, saved: Tagged, _path: str) -> None:
        self.stateful.load_state_dict(saved.content)


class DataAdapter:
    """The adapter for a dict, or for an object that decoder.py restores in place."""

    def __init__(self, data: Any) -> None:
        self._data = data

    def state(self) -> Tagged:
        return Tagged(
            tags.DataTag(), dict(self._data) if isinstance(self._data, dict) else self._data
        )

    def load(self, saved: Tagged, path: str) -> None:
        if refill(self._data, saved.content) is not self._data:
            raise StateMismatch(
                f"{path} is a {type(saved.content).__name__} in the checkpoint, whose contents the "
                f"script's {type(self._data).__name__} cannot take"
            )


def adapter_of(value: Any) -> Adapter:
    # A DeepSpeed engine is a Module too, so it is tested for first.
    if is_engine(value):
        return EngineAdapter(value)
    if isinstance(value, torch.nn.Module):
        return module_adapter(value)
    if isinstance(value, torch.optim.Optimizer):
        return OptimizerAdapter(value, {})
    if megatron.is_distributed_optimizer(value):
        return megatron.DistributedOptimizerAdapter(value)
    if megatron.is_scheduler(value):
        return megatron.SchedulerAdapter(value)
    return StatefulAdapter(value) if has_state_dict(value) else DataAdapter(value)


def load_completely(adapter: Adapter, saved: Tagged, path: str) -> None:
    """Load the state. Raise StateMismatch if the object does not have its tensors afterwards.

    They cannot be compared beforehand: an object may create or resize tensors as it loads them.
    """
    if isinstance(adapter, ModuleAdapter | FlatModuleAdapter) and isinstance(saved.content, dict):
        saved = Tagged(saved.tag, with_own_keys(saved.content, adapter.state().content))
    # Asking a loader for its state may start its workers. The other adapters check for themselves.
    is_opaque = isinstance(adapter, StatefulAdapter) and not isinstance(adapter.stateful, Iterable)
    if not is_opaque and not isinstance(adapter, ModuleAdapter):
        adapter.load(saved, path)
        if isinstance(adapter, OptimizerAdapter) and adapter.has_own_load:
            move_back(adapter.state(), saved)
        return
    shapes = shapes_in(saved, path)
    try:
        adapter.load(saved, path)
    except KeyError as error:
        raise StateMismatch(f"the checkpoint's {path} has no {first_line(error)}") from error
    except (RuntimeError, ValueError) as error:
        # Report a mismatch only if the shapes show one. The error may also be a failure of the
        # device, which says nothing about the checkpoint.
        if not isinstance(error, torch.OutOfMemoryError):
            require_equal(shapes, shapes_in(adapter.state(), path) or shapes)
        raise
    loaded = adapter.state()
    # An object that has no tensors yet may apply the state when it is first used.
    require_equal(shapes, shapes_in(loaded, path) or shapes)
    move_back(loaded, saved)
