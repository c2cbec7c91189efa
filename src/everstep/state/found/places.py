"""Lists the places within a value: its items, its attributes, or what its state dict lacks."""

import dataclasses
import functools
import operator
import types
from collections.abc import Callable, Collection, Iterator
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.weak import WeakIdKeyDictionary

from everstep.state import random_state
from everstep.state.contents import classes
from everstep.state.contents.in_place import overwrite
from everstep.state.contents.wrappers import is_wrapper, unwrapped_name
from everstep.state.found.kinds import Kind, Kinds, pairs_of, values_of
from everstep.state.found.liveness import with_nested
from everstep.state.found.passed import SCOPE, Passed
from everstep.state.found.rules import Names
from everstep.state.found.script import Script, Site
from everstep.state.found.variables import UNBOUND, Variable
from everstep.state.frozen_dict import FrozenDict
from everstep.state.inspection.script_variables import STATEFUL, find_objects
from everstep.state.layout import join
from everstep.state.manifest import SCALARS
from everstep.state.optimizers import parameters_of
from everstep.torch_private.modules import is_persistent

Path = tuple[str, ...]
Put = Callable[[Any], object]

_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module()))
_MUTABLE_KINDS = (Kind.ARRAY, Kind.CONTAINER, Kind.OPEN, Kind.GENERATOR)


@dataclasses.dataclass(slots=True)
class Place:
    # This has the variable's name, and then the key of each member on the way.
    path: Path
    value: Any
    put: Put
    site: Site
    is_carried: bool = True
    is_needed: bool = True
    # The object that has this member, or None for a variable.
    owner: Any = None
    # The value is collected anew each time, like the flags of all parameters.
    is_view: bool = False
    # The place lies within a global of this file, which has no part in the outermost loop.
    other_file: str = ""

    @classmethod
    def of(cls, variable: Variable) -> Place:
        it = variable
        place = cls((it.name,), it.value, it.put, it.site, it.is_carried, it.is_needed)
        place.other_file = it.other_file
        return place

    def is_among(self, names: Names) -> bool:
        """Return whether the script has named this place. A closure's variable keeps its name."""
        # Under a trainer, a module or a callback names its own attribute.
        is_attribute = len(self.path) == 2 and self.path[0].startswith(f"{SCOPE}trainer.")
        if is_attribute and f"self{self.site.key}" in names.names:
            return True
        return names.has(self.path) or bool(self.site.file and names.has((self.site.key,)))

    def member(self, key: str, value: object, put: Put, *, is_view: bool = False) -> Place:
        site = Site("" if is_view else f".{key}", owner=type(self.value))
        path = (*self.path, key)
        place = Place(path, value, put, site, self.is_carried, self.is_needed, self.value, is_view)
        place.other_file = self.other_file
        return place

    @property
    def variable(self) -> str:
        """The name of the variable that has this place, without its scope."""
        return self.path[0].rpartition(":")[2]


def short_name(path: Path) -> str:
    """Return the name without its scope, as the script writes it, such as "self.meter.total"."""
    return ".".join((path[0].rpartition(":")[2], *path[1:]))


def is_nameable(key: object) -> bool:
    """Return whether `Members.new` makes this key of a dict again from its name."""
    if type(key) is str:
        return key.isprintable() and not (key.isdecimal() or key.startswith("#"))
    return type(key) is int and key >= 0


def passed_places(passed: Passed) -> list[Place]:
    objects = passed.objects.by_name.items()
    return [Place((SCOPE + name,), it, _keep, Site("")) for name, it in objects]


class Members:
    """Opens the values of one script."""

    def __init__(
        self, script: Script, kinds: Kinds, *, saves_gradients: bool, has_trainer: bool
    ) -> None:
        self._has_trainer = has_trainer
        self._script = script
        self._kinds = kinds
        self._saves_gradients = saves_gradients
        # What each object of a library held when it was first seen, since that search is slow.
        self._in_libraries = WeakIdKeyDictionary()
        self._names_of_layer: Callable[[type], Callable[[str], bool] | None]
        self._names_of_layer = functools.cache(self._find_names_of_layer)
        self._keys_of_class = functools.cache(self._find_keys_of_class)
        self._float_names: dict[type, list[str]] = {}

    def of(self, place: Place, passed: Passed) -> Iterator[Place]:
        value = place.value
        match self._kinds.of(value):
            case Kind.CONTAINER:
                yield from _items(place)
            case Kind.OPEN:
                for key, item in classes.attributes_of(value).items():
                    yield place.member(key, item, functools.partial(_set_attribute, value, key))
            case Kind.GENERATOR:
                put = functools.partial(random_state.set_state, value)
                yield place.member("state", random_state.get_state(value), put, is_view=True)
            case Kind.MODULE:
                yield from self._of_module(place, passed)
            case Kind.OPTIMIZER if self._saves_gradients and id(value) not in passed.ids:
                yield _gradients(place)
            case Kind.CALLABLE:
                yield from self._of_callable(place)
            case Kind.LIBRARY:
                yield from self._of_library(place)
            case Kind.CLOSED if place.is_carried:
                yield from self._of_dataset(place)

    def new(self, place: Place, key: str) -> Place | None:
        """Return the place for a member that the value lacks so far, or None if it can have none."""
        value = place.value
        kind = self._kinds.of(value)
        if kind is Kind.OPEN or (kind is Kind.CLOSED and self._is_own_dataset(value)):
            return place.member(key, UNBOUND, functools.partial(_set_attribute, value, key))
        if kind is Kind.MODULE:
            path, _, name = key.rpartition(".")
            layers = dict(value.named_modules())
            if path not in layers:
                # The script has added or removed a wrapper. The innermost layer comes last.
                path = {unwrapped_name(it): it for it in layers}.get(unwrapped_name(path), path)
            if (layer := layers.get(path)) is None:
                return None
            put = functools.partial(setattr, layer, name)
            return place.member(join(path, name), UNBOUND, put)
        if isinstance(value, dict) and not key.startswith("#"):
            own_key = int(key) if key.isdecimal() else key
            return place.member(key, UNBOUND, functools.partial(operator.setitem, value, own_key))
        return place.member(key, UNBOUND, value.append) if isinstance(value, list) else None

    def _of_callable(self, place: Place) -> Iterator[Place]:
        value = place.value
        if type(value) is types.MethodType:
            yield place.member("__self__", value.__self__, _keep)
        elif isinstance(value, functools.partial):
            for key in ("func", "args", "keywords"):
                yield place.member(key, getattr(value, key), _keep)
        elif type(value) is types.FunctionType:
            if self._script.has_module(value.__globals__):
                yield from _closure(place)
                for key, item in self._mutable_defaults(value).items():
                    yield place.member(key, item, _keep)
                for key, item in list(vars(value).items()):
                    yield place.member(key, item, functools.partial(setattr, value, key))
        elif type(value) is type and self._script.has_class(value):
            table = vars(value)
            for key in self._keys_of_class(value, len(table)):
                if key in table:
                    yield place.member(key, table[key], functools.partial(setattr, value, key))

    def _find_keys_of_class(self, kind: type, _size: int) -> list[str]:
        """Return the attributes of a class that may change. They are listed anew for a new size."""
        keys = []
        for key, item in list(vars(kind).items()):
            if type(item) is types.FunctionType:
                may_change = bool(self._mutable_defaults(item))
            else:
                is_code = self._kinds.of(item) in (Kind.CALLABLE, Kind.PROCESS)
                may_change = key[0] != "_" and not is_code
            if may_change:
                keys.append(key)
        return keys

    def _mutable_defaults(self, function: types.FunctionType) -> dict[str, object]:
        """Return the default arguments that a call may change, by their names."""
        if not (function.__defaults__ or function.__kwdefaults__):
            return {}
        names = function.__code__.co_varnames[: function.__code__.co_argcount]
        defaults = dict(zip(reversed(names), reversed(function.__defaults__ or ()), strict=False))
        defaults |= function.__kwdefaults__ or {}
        return {
            name: it
            for name, it in defaults.items()
            if self._kinds.of(it) in _MUTABLE_KINDS and type(it) is not tuple
        }

    def _of_dataset(self, place: Place) -> Iterator[Place]:
        """Yield the numbers and flags of the script's dataset, and the datasets within a wrapper."""
        value = place.value
        is_own = self._is_own_dataset(value)
        for key, item in classes.attributes_of(value).items():
            is_inner = (
                key in ("dataset", "datasets") and self._kinds.of(_first_of(item)) is Kind.CLOSED
            )
            if is_inner or (is_own and key[0] != "_" and type(item) in SCALARS):
                yield place.member(key, item, functools.partial(_set_attribute, value, key))

    def _is_own_dataset(self, value: object) -> bool:
        """A stream does not count, since its attributes are its position, which the loop restores."""
        return self._script.has_class(type(value)) and not hasattr(type(value), "__iter__")

    def _of_library(self, place: Place) -> Iterator[Place]:
        value = place.value
        if not type(value).__weakrefoffset__:
            return
        if value not in self._in_libraries:
            found = find_objects((*STATEFUL, LRScheduler), [value], opens_found=False)
            # Each name begins with the number of the root.
            self._in_libraries[value] = {name.removeprefix("0."): it for name, it in found.items()}
        for key, item in self._in_libraries[value].items():
            yield place.member(key, item, _keep)

    # ---- modules

    def _of_module(self, place: Place, passed: Passed) -> Iterator[Place]:
        layers, parameters = passed.outline_of(place.value)
        yield _requires_grad(place, parameters)
        yield _training(place, [layer for _, layer in layers])
        yield self._settings(place, layers)
        if id(place.value) not in passed.ids:
            yield _buffers(place, layers)
        for path, layer in layers:
            if names := self._names_of_layer(type(layer)):
                yield from self._of_layer(place, path, layer, names)

    def _settings(self, place: Place, layers: list[tuple[str, torch.nn.Module]]) -> Place:
        """Return the floats of the libraries' layers, such as the probability of a dropout.

        Their other attributes may describe a cache, which must not be restored without its tensors.
        """
        settings = {
            f"{path}.{name}": vars(layer)[name]
            for path, layer in layers
            for name in self._floats_of(layer)
            if type(vars(layer).get(name)) is float
        }

        def put(saved: dict[str, float]) -> None:
            by_path = dict(layers)
            for key, value in _matching(saved, settings).items():
                path, _, name = key.rpartition(".")
                setattr(by_path[path], name, value)

        return place.member("settings", settings, put, is_view=True)

    def _floats_of(self, layer: torch.nn.Module) -> list[str]:
        if type(layer) not in self._float_names:
            names = (name for name, it in vars(layer).copy().items() if type(it) is float)
            is_own = bool(self._names_of_layer(type(layer)))
            self._float_names[type(layer)] = [it for it in names if it[0] != "_" and not is_own]
        return self._float_names[type(layer)]

    def _of_layer(
        self, place: Place, path: str, layer: torch.nn.Module, names: Callable[[str], bool]
    ) -> Iterator[Place]:
        own = vars(layer).copy()
        attributes = {name: own[name] for name in sorted(own.keys() - _OF_EVERY_MODULE)}
        buffers = layer.named_buffers(recurse=False)
        attributes |= {name: it for name, it in buffers if not is_persistent(layer, name)}
        for name, value in attributes.items():
            is_activation = isinstance(value, torch.Tensor) and value.grad_fn is not None
            site = Site(f".{name}", owner=type(layer))
            if names(name) and not is_activation and self._may_change(site, value):
                put = functools.partial(setattr, layer, name)
                member = place.member(join(path, name), value, put)
                member.site, member.owner = site, layer
                yield member

    def _may_change(self, site: Site, value: object) -> bool:
        """A model has thousands of constants, so those count only if the script assigns them."""
        if type(value) not in SCALARS or _is_metric(site.owner):
            return True
        return self._script.is_assigned_in_loop(site)

    def _find_names_of_layer(self, kind: type) -> Callable[[str], bool] | None:
        """Return which attributes of such a layer are places, or None if none are."""
        if self._has_trainer and (_is_metric(kind) or self._has_own_state(kind)):
            return None
        if _is_metric(kind):
            return bool
        # Libraries add attributes of their own to the script's layers.
        members = (
            it
            for base in filter(self._script.has_class, kind.__mro__)
            for it in vars(base).values()
        )
        functions = (
            getattr(it, "__wrapped__", it) for it in members if type(it) is types.FunctionType
        )
        codes = (
            code for it in functions if hasattr(it, "__code__") for code in with_nested(it.__code__)
        )
        names = {name for code in codes for name in code.co_names}
        return names.__contains__ if names else None

    def _has_own_state(self, kind: type) -> bool:
        """Return whether the script saves the attributes of such a layer through its trainer."""
        bases = filter(self._script.has_class, kind.__mro__)
        return any(vars(it).keys() & {"get_extra_state", "on_load_checkpoint"} for it in bases)


def _is_metric(kind: type | None) -> bool:
    """A metric of torchmetrics keeps its sums outside of its state dict."""
    return kind is not None and any(it.__module__ == "torchmetrics.metric" for it in kind.__mro__)


def _keep(_: object) -> None:
    """Stand in for the assignment of a place that always holds the same object."""


def _set_attribute(owner: object, name: str, value: object) -> None:
    classes.set_attributes(owner, {name: value})


def _items(place: Place) -> Iterator[Place]:
    container = place.value
    if isinstance(container, set | frozenset):
        return
    pairs = pairs_of(container)
    for at, (key, item) in enumerate(
        list(enumerate(values_of(container))) if pairs is None else pairs
    ):
        put = functools.partial(operator.setitem, container, key)
        # A key such as a parameter has no name that the next job would know.
        name = str(key) if type(key) in (str, int) and str(key).isprintable() else f"#{at}"
        yield place.member(name, item, _keep if isinstance(container, tuple | FrozenDict) else put)


def _closure(place: Place) -> Iterator[Place]:
    code = place.value.__code__
    for name, cell in zip(code.co_freevars, place.value.__closure__ or (), strict=True):
        try:
            value = cell.cell_contents
        except ValueError:
            value = UNBOUND
        member = place.member(name, value, functools.partial(setattr, cell, "cell_contents"))
        member.site = Site(name, code.co_filename, code.co_firstlineno)
        yield member


def _first_of(value: Any) -> object:
    return value[0] if type(value) is list and value else value


def _requires_grad(place: Place, parameters: list[torch.nn.Parameter]) -> Place:
    def put(flags: bytes) -> None:
        for parameter, flag in zip(parameters, flags, strict=False):
            if parameter.requires_grad != flag:
                parameter.requires_grad = bool(flag)

    flags = bytes(it.requires_grad for it in parameters)
    return place.member("requires_grad", flags, put, is_view=True)


def _training(place: Place, layers: list[torch.nn.Module]) -> Place:
    """Return the training modes without those of wrappers, which the next job may not have."""
    inner = [it for it in layers if not is_wrapper(it)] or layers

    def put(flags: bytes) -> None:
        # Release 0.10 has saved the wrappers' modes too.
        owners = layers if len(flags) == len(layers) else inner
        for layer, flag in zip(owners, flags, strict=False):
            layer.training = bool(flag)
        if owners is not layers:
            for wrapper in filter(is_wrapper, reversed(layers)):
                wrapper.training = next(wrapper.children()).training

    return place.member("training", bytes(it.training for it in inner), put, is_view=True)


def _matching(saved: dict[str, Any], own: Collection[str]) -> dict[str, Any]:
    """Return the saved values under those keys of the script that differ at most by wrappers."""
    by_name = {unwrapped_name(it).lstrip("."): it for it in own}
    keys = {it: it if it in own else by_name.get(unwrapped_name(it).lstrip(".")) for it in saved}
    return {own_key: saved[key] for key, own_key in keys.items() if own_key is not None}


def _buffers(place: Place, layers: list[tuple[str, torch.nn.Module]]) -> Place:
    """Return the buffers apart from the parameters, since a frozen model may change only those."""
    buffers = {
        f"{path}.{name}": it
        for path, layer in layers
        for name, it in layer.named_buffers(recurse=False)
        if is_persistent(layer, name)
    }

    def put(saved: dict[str, torch.Tensor]) -> None:
        by_path = dict(layers)
        for key, value in _matching(saved, buffers).items():
            path, _, name = key.rpartition(".")
            if buffers[key].shape == value.shape:
                overwrite(buffers[key], value)
            else:
                setattr(by_path[path], name, value)

    return place.member("buffers", buffers, put, is_view=True)


def _gradients(place: Place) -> Place:
    """Return an optimizer's gradients, since it may step less often than the passed one."""
    parameters = parameters_of(place.value)

    def put(saved: dict[int, torch.Tensor]) -> None:
        for index, parameter in enumerate(parameters):
            parameter.grad = saved.get(index)

    gradients = {index: it.grad for index, it in enumerate(parameters) if it.grad is not None}
    return place.member("gradients", gradients, put, is_view=True)
