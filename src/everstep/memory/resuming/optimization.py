"""Finds the optimizers and schedulers in a script's objects, also within the libraries' wrappers."""

from collections.abc import Mapping
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from everstep.state.contents import deepspeed
from everstep.state.object_settings import is_scheduler
from everstep.state.param_groups import groups_of


def optimization_in(objects: Mapping[str, object]) -> dict[str, Any]:
    """Return the optimizers and schedulers among and within these objects, each under one name."""
    named: list[tuple[str, Any]] = []
    of_engines: list[tuple[str, Any]] = []
    for name, it in objects.items():
        if deepspeed.is_engine(it):
            scheduler = getattr(it, "lr_scheduler", None)
            of_engines += [(name, deepspeed.optimizer_of(it)), (f"{name}.lr_scheduler", scheduler)]
        else:
            named += _unwrapped(name, it)
    unique: dict[int, tuple[str, Any]] = {}
    for name, it in (*named, *of_engines):
        if isinstance(it, Optimizer) and groups_of(it):
            unique.setdefault(id(groups_of(it)[0]), (name, it))
        elif is_scheduler(it) and hasattr(it, "optimizer"):
            unique.setdefault(id(it), (name, it))
    inner = {id(each) for _, it in unique.values() for each in _within(it)}
    return dict(entry for key, entry in unique.items() if key not in inner)


def _unwrapped(name: str, it: Any) -> list[tuple[str, Any]]:
    """Return the object, or the schedulers that accelerate or torchtitan has wrapped in it."""
    if isinstance(it, LRScheduler) or not is_scheduler(it) or not (inner := _within(it)):
        return [(name, it)]
    return [(f"{name}[{at}]" if at else name, each) for at, each in enumerate(inner)]


def _within(it: object) -> list[Any]:
    attributes = getattr(it, "__dict__", {})
    items = (each if type(each) in (list, tuple) else [each] for each in attributes.values())
    return [each for some in items for each in some if isinstance(each, LRScheduler)]
