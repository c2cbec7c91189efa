"""Saves what the `state_dict()` of Megatron-Core's objects omits. This imports nothing of Megatron.

Its distributed optimizer has the moments and the master weights in an *inner* optimizer of torch,
and leaves them out of its state. Under tensor parallelism, dropout draws from the generators of a
global *tracker*. Its scheduler adds a loaded count to its own, and a resume loads several times.
"""

import sys
from collections.abc import Mapping
from typing import Any

import torch

from everstep.state.contents import tags
from everstep.state.manifest import Tagged

_TRACKER_MODULE = "megatron.core.tensor_parallel.random"


def is_distributed_optimizer(value: object) -> bool:
    """Return whether this is Megatron's DistributedOptimizer, or a chain that has one."""
    parts = _parts_of(value) if is_optimizer(value) else ()
    return any(_is_a(it, "DistributedOptimizer") for it in parts)


def is_optimizer(value: object) -> bool:
    return _is_a(value, "MegatronOptimizer")


def is_scheduler(value: object) -> bool:
    return _is_a(value, "OptimizerParamScheduler")


def inner_optimizers(objects: Mapping[str, object]) -> dict[str, object]:
    """Return the inner optimizers that the script has not passed itself, with names for them."""
    inner: dict[str, object] = {}
    for name, it in objects.items():
        for number, part in enumerate(_parts_of(it) if is_distributed_optimizer(it) else ()):
            # A rank without trained parameters has a stub.
            is_passed = any(part.optimizer is other for other in objects.values())
            if part.optimizer is not None and not is_passed:
                inner[f"{name}.inner{number or ''}"] = part.optimizer
    return inner


class DistributedOptimizerAdapter:
    """The adapter for all but the inner optimizers, which are objects of their own.

    That leaves the loss scales. They are where Megatron's own state has them.
    """

    def __init__(self, optimizer: Any) -> None:
        self._scalers = [getattr(it, "grad_scaler", None) for it in _parts_of(optimizer)]

    def state(self) -> Tagged:
        states = [{"grad_scaler": it.state_dict()} if it else {} for it in self._scalers]
        return Tagged(tags.StatefulTag(), states[0] if len(states) == 1 else states)

    def load(self, saved: Tagged, _path: str) -> None:
        states = saved.content if isinstance(saved.content, list) else [saved.content]
        for scaler, state in zip(self._scalers, states, strict=True):
            if scaler:
                scaler.load_state_dict(state["grad_scaler"])


class SchedulerAdapter:
    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler

    def state(self) -> Tagged:
        return Tagged(tags.StatefulTag(), self._scheduler.state_dict())

    def load(self, saved: Tagged, _path: str) -> None:
        self._scheduler.num_steps = 0
        self._scheduler.load_state_dict(saved.content)


class _TrackedState:
    """One of the tracker's states, with the methods that state/generators.py calls."""

    def __init__(self, tracker: Any, name: str) -> None:
        self._tracker = tracker
        self._name = name

    def get_state(self, legacy: bool) -> list[int]:  # noqa: ARG002
        state: list[int] = self._tracker.get_states()[self._name].tolist()
        return state

    def set_state(self, state: list[int]) -> None:
        tensor = torch.tensor(state, dtype=torch.uint8, device="cpu")
        self._tracker.set_states(self._tracker.get_states() | {self._name: tensor})

    def manual_seed(self, seed: int) -> None:
        self.set_state(torch.Generator("cuda").manual_seed(seed).get_state().tolist())


def tracked_generators() -> dict[str, Any]:
    """Return the tracker's generators, if the script uses Megatron."""
    module = sys.modules.get(_TRACKER_MODULE)
    # Asking for the tracker would create it, with other settings than the script may want.
    if not getattr(module, "_CUDA_RNG_STATE_TRACKER_INITIALIZED", False):
        return {}
    assert module is not None
    tracker = module.get_cuda_rng_tracker()
    return {
        f"megatron.{name}": it if isinstance(it, torch.Generator) else _TrackedState(tracker, name)
        for name, it in tracker.get_states().items()
    }


def _parts_of(optimizer: Any) -> list[Any]:
    if not _is_a(optimizer, "ChainedOptimizer"):
        return [optimizer]
    return [part for it in optimizer.chained_optimizers for part in _parts_of(it)]


def _is_a(value: object, name: str) -> bool:
    bases = type(value).__mro__
    return any(it.__name__ == name and it.__module__.startswith("megatron.") for it in bases)
