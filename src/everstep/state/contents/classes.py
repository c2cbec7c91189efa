"""Names classes and functions, finds them again, and reads the attributes of an object.

In-memory checkpoints save the script's own objects without pickle, as a class name and attributes.
At a resume, that name is looked up only among what the process has imported already.
"""

import contextlib
import datetime
import decimal
import enum
import functools
import logging
import pathlib
import sys
import types
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import DeviceMesh
from torch.utils.data import DataLoader, Dataset

from everstep.state.manifest import DTYPES, dtype_name
from everstep.state.nested import make_tuple

# Training changes nothing in these, or nothing that a restarted process could use.
WITHOUT_STATE = (
    *(type, types.FunctionType, types.BuiltinFunctionType, types.MethodType, types.ModuleType),
    *(functools.partial, logging.Logger, dist.ProcessGroup, DeviceMesh),
    *(torch.nn.UninitializedParameter, torch.nn.UninitializedBuffer),
)


class Conversion(NamedTuple):
    """How an immutable value is described, and how it is made from its class and description."""

    describe: Callable[[Any], object]
    make: Callable[[Any, Any], object]


def _construct(kind: Any, description: object) -> object:
    return kind(description)


def _describe_member(member: enum.Enum) -> object:
    # A combination of flags has no name.
    return member.value if isinstance(member, enum.Flag) else member.name


def _make_member(kind: Any, description: object) -> object:
    return kind(description) if issubclass(kind, enum.Flag) else kind[description]


_CONVERSIONS = {
    enum.Enum: Conversion(_describe_member, _make_member),
    tuple: Conversion(tuple, make_tuple),
    float: Conversion(float, float.__new__),
    int: Conversion(int, int.__new__),
    str: Conversion(str.__str__, str.__new__),
    torch.dtype: Conversion(dtype_name, lambda _, name: DTYPES[name]),
    torch.device: Conversion(str, _construct),
    pathlib.PurePath: Conversion(str, _construct),
    decimal.Decimal: Conversion(str, _construct),
    datetime.date: Conversion(lambda it: it.isoformat(), lambda kind, it: kind.fromisoformat(it)),
    datetime.timedelta: Conversion(
        lambda it: (it.days, it.seconds, it.microseconds), lambda kind, it: kind(*it)
    ),
}


def conversion_of(kind: type) -> Conversion | None:
    return next((it for base, it in _CONVERSIONS.items() if issubclass(kind, base)), None)


def name_of(value: Any) -> str:
    """Return "module:name" of a class or a function, or else of the value's class."""
    named = value if hasattr(value, "__qualname__") else type(value)
    # multiprocessing imports the script under another name.
    module = "__main__" if named.__module__ == "__mp_main__" else named.__module__
    return f"{module}:{named.__qualname__}"


def short_name(name: str) -> str:
    return name.partition(":")[2].rpartition(".")[2]


def find(name: str) -> Any:
    """Return the class with this name, or None."""
    module, _, qualified = name.partition(":")
    found = sys.modules.get(module)
    for attribute in qualified.split("."):
        found = getattr(found, "__dict__", {}).get(attribute)
    if found is not None:
        return found
    # A class that a function has defined is known only to its bases.
    seen = set()
    queue: list[type] = [object]
    while queue:
        kind = queue.pop()
        if kind.__qualname__ == qualified and name_of(kind) == name:
            return kind
        if id(kind) not in seen:
            seen.add(id(kind))
            queue += type.__subclasses__(kind)
    return None


def new_instance(kind: type) -> Any:
    """Return an instance without attributes, or None if those would not be all of its state.

    No code of the class runs.
    """
    if hasattr(kind, "__del__") or issubclass(kind, DataLoader | Dataset):
        return None
    bases: tuple[Any, ...] = (object, types.SimpleNamespace, dict, list)
    for base in bases:
        # Python refuses this for a class that keeps other state in C.
        with contextlib.suppress(TypeError):
            return base.__new__(kind)
    return None


def attributes_of(value: object) -> dict[str, Any]:
    attributes = {}
    with contextlib.suppress(AttributeError):
        attributes.update(object.__getattribute__(value, "__dict__"))
    for name, slot in _slots_of(type(value)).items():
        with contextlib.suppress(AttributeError):
            attributes[name] = slot.__get__(value)
    return attributes


def set_attributes(value: object, attributes: dict[str, Any]) -> None:
    """Set them directly, since the class may be frozen or have properties of the same names."""
    slots = _slots_of(type(value))
    for name, attribute in attributes.items():
        if name in slots:
            slots[name].__set__(value, attribute)
        else:
            vars(value)[name] = attribute


def _slots_of(kind: type) -> dict[str, types.MemberDescriptorType]:
    return {
        name: member
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for name, member in vars(base).items()
        if isinstance(member, types.MemberDescriptorType)
    }
