"""Reads and loads the state of the objects that the script has passed to its checkpointer."""

import collections
from collections.abc import Collection, Mapping, MutableMapping
from typing import Any

import torch

from everstep.errors import ConfigError, StateMismatch
from everstep.state import random_state
from everstep.state.contents import classes, deepspeed, megatron, tags
from everstep.state.contents.adapters import Adapter, adapter_of, load_completely
from everstep.state.contents.encoder import Encoder
from everstep.state.contents.optimizers import OptimizerAdapter
from everstep.state.generators import global_generators
from everstep.state.inspection.parameter_bytes import float_values
from everstep.state.layout import check_travels
from everstep.state.manifest import SCALARS, Tagged
from everstep.state.nested import items_of
from everstep.state.optimizers import parameters_of
from everstep.state.param_groups import TensorSettings, groups_of
from everstep.state.stateful import has_state_dict


class Objects:
    """The script's objects, by name."""

    def __init__(self, objects: Mapping[str, object], *, checks: bool = True) -> None:
        """With `checks`, raise ConfigError for an object of the wrong kind."""
        if checks:
            _check(objects)
        self._inner = megatron.inner_optimizers(objects)
        objects = {**objects, **self._inner}
        self.by_name: dict[str, Any] = dict(objects)
        # While an object is asked for its state or loads one, these are its name and that method.
        self.current_call: tuple[str, str] | None = None
        self._engines = [it for it in objects.values() if deepspeed.is_engine(it)]
        self.modules = {name: it for name, it in objects.items() if isinstance(it, torch.nn.Module)}
        optimizers = (it for it in objects.values() if isinstance(it, torch.optim.Optimizer))
        self._tensor_settings = {id(it): TensorSettings(groups_of(it)) for it in optimizers}

    def generators(self) -> dict[str, Any]:
        """Return the process's random number generators, and those among the objects."""
        given = {
            f"objects.{name}": it
            for name, it in self.by_name.items()
            if random_state.is_generator(it)
        }
        return global_generators() | megatron.tracked_generators() | given

    def state(self, without: Collection[object]) -> dict[str, object]:
        """Return the objects' states. Generators and the objects in `without` get a placeholder."""
        state: dict[str, object] = dict.fromkeys(self.by_name, Tagged(tags.ElsewhereTag(), None))
        # The modules come first. After an evaluation, FSDP has other parameters than the optimizer
        # until it is asked for its state.
        for name, it in (self.modules | self.by_name).items():
            is_elsewhere = (
                random_state.is_generator(it)
                or any(it is other for other in without)
                or any(deepspeed.is_optimizer_of(engine, it) for engine in self._engines)
            )
            if not is_elsewhere:
                self.current_call = (name, "state_dict")
                state[name] = self._adapter_of(it).state()
        self.current_call = None
        return state

    def load(
        self,
        state: Mapping[str, Any],
        *,
        is_final: bool = True,
    ) -> None:
        """Load what `read_state` has returned. Raise StateMismatch if an object cannot take it.

        If another load follows, an optimizer may still lack some of its parameter groups.
        """
        # The first step would replace the loaded weights by the initial master weights.
        if lacking := sorted(self._inner.keys() - state.keys()):
            raise StateMismatch(f"it lacks {lacking[0]}, which has Megatron's master weights")
        for name, it in self.by_name.items():
            if name in state:
                adapter = self._adapter_of(it, is_final=is_final)
                self.current_call = (name, "load_state_dict")
                load_completely(adapter, state[name], name)
        self.current_call = None

    def trainable(self) -> list[torch.Tensor]:
        """Return what the optimizers train. If none was passed, return what requires gradients."""
        parameters = [it for engine in self._engines for it in deepspeed.trained_by(engine)]
        for it in self.by_name.values():
            if isinstance(it, torch.optim.Optimizer):
                parameters += parameters_of(it)
        if not parameters:
            tensors = [it for module in self.modules.values() for it in module.parameters()]
            items = (it for each in self.by_name.values() for it in items_of(each).values())
            tensors += filter(torch.is_tensor, items)
            parameters = [it for it in tensors if it.requires_grad and it.is_leaf]
        return list({id(it): it for it in parameters}.values())

    def trained_parameters(self) -> list[torch.Tensor]:
        """Return this rank's values of the `trainable` tensors, as plain tensors without a copy."""
        return float_values(self.trainable())

    def dicts(self) -> dict[str, dict[Any, Any]]:
        """Return the dicts, and the attributes of the objects that have no `state_dict()`."""
        return {
            name: it if isinstance(it, dict) else getattr(it, "__dict__", {})
            for name, it in self.by_name.items()
            if isinstance(it, dict) or not (has_state_dict(it) or random_state.is_generator(it))
        }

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
        for name, table in self.dicts().items():
            for key, value in scalars.get(name, {}).items():
                table[key] = value

    def _adapter_of(self, it: object, *, is_final: bool = True) -> Adapter:
        if isinstance(it, torch.optim.Optimizer):
            return OptimizerAdapter(
                it,
                self.modules,
                given=self._tensor_settings.get(id(it)),
                is_final=is_final,
            )
        return adapter_of(it)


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
        if has_state_dict(it) or random_state.is_generator(it):
            continue
        if not _can_be_refilled(it):
            raise ConfigError(
                f"es.MemoryCheckpointer cannot restore {name!r}, whose type is {type(it).__name__}. "
                "Pass an object with state_dict() and load_state_dict() or with plain attributes, "
                "a random number generator, a list or a dict. Keep numbers and tensors in a dict "
                "that the loop updates, and pass a loader to memory.enumerate()"
            )
        check_travels(Encoder(calls_state_dict=False).encode({name: adapter_of(it).state()}))
    deepspeed.check_engines(objects)


def _can_be_refilled(it: object) -> bool:
    """Return whether an object without `state_dict()` can be restored in place.

    That holds for a mutable container, and for an instance whose attributes are all of its state.
    It does not for a function, a number or a DataLoader, for example.
    """
    if isinstance(it, MutableMapping | list | collections.deque | set):
        return True
    if isinstance(it, classes.WITHOUT_STATE) or classes.conversion_of(type(it)):
        return False
    return classes.new_instance(type(it)) is not None
