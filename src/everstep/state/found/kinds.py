"""Decides by a value's class what the search does with it. No code of that class runs."""

import argparse
import collections
import dataclasses
import enum
import functools
import io
import logging
import random
import sys
import threading
import types
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import numpy
import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler

from everstep.state.contents import classes
from everstep.state.found.script import PROCESS_LIBRARIES, Script
from everstep.state.frozen_dict import FrozenDict
from everstep.state.manifest import SCALARS
from everstep.state.stateful import has_state_dict

# Values within values are followed to this depth.
DEPTH_MAX = 8

_CONTAINERS = (list, tuple, dict, FrozenDict, set, frozenset, collections.deque)
_GENERATORS = (torch.Generator, random.Random, numpy.random.Generator, numpy.random.RandomState)
_CALLABLES = (types.FunctionType, types.MethodType, functools.partial, type)
_OF_PROCESS = (threading.Thread, io.IOBase, BaseException, logging.Filterer, random.SystemRandom)
_TRAINERS = {"accelerate", "deepspeed", "transformers", "lightning", "pytorch_lightning"}
# A library's class with one of these is a resource, such as a future, a lock or a hook's handle.
_METHODS_OF_RESOURCES = ("__exit__", "__next__", "close", "wait", "result", "synchronize")


class Kind(enum.Enum):
    # An immutable value, such as a number or a path.
    CONSTANT = enum.auto()
    # A tensor or a NumPy array.
    ARRAY = enum.auto()
    CONTAINER = enum.auto()
    GENERATOR = enum.auto()
    MODULE = enum.auto()
    OPTIMIZER = enum.auto()
    # Its attributes are places. Its `state_dict()` is not called, since that may be a collective.
    OPEN = enum.auto()
    # A function or a class. If it is the script's, what it holds are places.
    CALLABLE = enum.auto()
    # Another object of a library. Only the modules, optimizers and scalers within it are places.
    LIBRARY = enum.auto()
    # A loader, a dataset or a sampler. The loop restores the position in those.
    CLOSED = enum.auto()
    # A file, a thread, a future or a progress bar. Each process has its own.
    PROCESS = enum.auto()


class Kinds:
    """Classifies the values of one script."""

    def __init__(self, script: Script, callbacks: Collection[type] | None = None) -> None:
        """Under a trainer, `callbacks` has the classes of those that are searched."""
        self._script = script
        self._callbacks = callbacks
        self._of_class: Callable[[type], Kind] = functools.cache(self._classify)

    def of(self, value: object) -> Kind:
        # `isinstance` would ask the object for its class, and a proxy may raise then.
        return self._of_class(type(value))

    def _classify(self, kind: type) -> Kind:
        if kind in SCALARS or issubclass(kind, numpy.generic | complex | range):
            return Kind.CONSTANT
        packages = {it.__module__.partition(".")[0] for it in kind.__mro__}
        if issubclass(kind, (*_OF_PROCESS, numpy.memmap)) or packages & PROCESS_LIBRARIES:
            return Kind.PROCESS
        by_base: dict[Kind, Any] = {
            Kind.ARRAY: (torch.Tensor, numpy.ndarray, bytearray),
            Kind.CONTAINER: _CONTAINERS,
            Kind.GENERATOR: _GENERATORS,
            Kind.MODULE: torch.nn.Module,
            Kind.OPTIMIZER: torch.optim.Optimizer,
            Kind.CALLABLE: (*_CALLABLES, types.BuiltinFunctionType),
            Kind.CLOSED: (DataLoader, Dataset, Sampler),
            Kind.OPEN: (argparse.Namespace, types.SimpleNamespace),
        }
        for result, bases in by_base.items():
            if issubclass(kind, bases):
                return result
        if classes.conversion_of(kind):
            return Kind.CONSTANT
        # A callback may refer to the trainer or its parts, whose state the adapter restores.
        if self._callbacks is not None and kind not in self._callbacks and packages & _TRAINERS:
            return Kind.PROCESS
        return Kind.OPEN if self._script.has_class(kind) else _kind_in_library(kind)

    def is_data(self, value: Any, depth: int = 0) -> bool:
        """Return whether a resume can make this value without the script's help."""
        kind = self.of(value)
        if kind is Kind.ARRAY:
            # A copy of a parameter would not be trained.
            has_objects = isinstance(value, numpy.ndarray) and value.dtype.hasobject
            return not (has_objects or isinstance(value, torch.nn.Parameter))
        items = self.items_of(value)
        if items is None:
            return kind is Kind.CONSTANT
        key_types = set(map(type, value)) if isinstance(value, dict | FrozenDict) else ()
        if not all(it is tuple or self._of_class(it) is Kind.CONSTANT for it in key_types):
            return False
        if SCALARS.issuperset(map(type, items)):
            return True
        return depth < DEPTH_MAX and all(self.is_data(it, depth + 1) for it in items)

    def is_of_process(self, value: object, depth: int = 0) -> bool:
        """Return whether this is a resource, or a plain object or container that holds one."""
        if self.of(value) is Kind.PROCESS:
            return True
        items = (self.items_of(value) or ()) if depth < 2 else ()
        return any(self.is_of_process(it, depth + 1) for it in items)

    def items_of(self, value: Any) -> Collection[Any] | None:
        """Return all that a container or a plain object consists of, or None for other values."""
        kind = self.of(value)
        if kind is Kind.CONTAINER:
            return values_of(value)
        if kind is Kind.LIBRARY and issubclass(type(value), collections.UserDict):
            return list(value.data.values())
        is_plain = kind is Kind.OPEN and not has_state_dict(type(value))
        if is_plain and classes.new_instance(type(value)) is not None:
            return classes.attributes_of(value).values()
        return None


# Another thread of the script may change a container at any time, and a loop over it would then
# raise. So these two copy a dict, a set or a deque, in one call without a switch between threads.


def pairs_of(container: Any) -> list[tuple[Any, Any]] | None:
    """Return the keys and values of a dict or a frozendict, or None for another container."""
    base = _dict_base_of(container)
    return None if base is None else list(base.items(container))


def values_of(container: Collection[Any]) -> Sequence[Any]:
    """Return the values of a dict or a frozendict, or the items of another container."""
    if isinstance(container, list | tuple):
        return container
    base = _dict_base_of(container)
    return list(container if base is None else base.values(container))


def _dict_base_of(container: object) -> Any:
    return next((it for it in (dict, FrozenDict) if issubclass(type(container), it)), None)


def is_scheduler(value: object) -> bool:
    """Return whether this is a scheduler of torch, or one such as those of accelerate and timm."""
    return issubclass(type(value), LRScheduler) or type(value).__name__.endswith("Scheduler")


def _kind_in_library(kind: type) -> Kind:
    if has_state_dict(kind):
        return Kind.CLOSED if hasattr(kind, "__iter__") else Kind.OPEN
    # timm's meters and its CheckpointSaver are part of many scripts.
    if kind.__module__.startswith("timm.utils.") or dataclasses.is_dataclass(kind):
        return Kind.OPEN
    # An autocast has `__exit__` like a resource, but the training depends on it.
    if issubclass(kind, collections.UserDict | torch.autocast):
        return Kind.LIBRARY
    is_standard = kind.__module__.partition(".")[0] in sys.stdlib_module_names
    is_resource = any(hasattr(kind, it) for it in _METHODS_OF_RESOURCES)
    return Kind.PROCESS if is_standard or is_resource or issubclass(kind, Mapping) else Kind.LIBRARY
