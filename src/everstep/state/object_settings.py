"""Defines what a *setting* of a script's object is, and reads and writes it in place.

A setting is a number, a string or a short list of them, in an optimizer's parameter group, in a
dict, or among the attributes of a scheduler or a plain object. A number may be a tensor. The
schedulers within a scheduler have settings too. A module has none.
"""

import collections
from collections.abc import Iterator
from typing import Any, NamedTuple

import torch
from torch.optim.lr_scheduler import LRScheduler

# Settings are searched in this many levels of dicts and schedulers.
DEPTH_MAX = 4
ITEMS_MAX = 1000

Table = dict[Any, Any]


class Setting(NamedTuple):
    """The place of one setting."""

    table: Table
    key: Any

    @property
    def identity(self) -> tuple[int, object]:
        return id(self.table), self.key

    def items(self) -> list[Any]:
        """Return the objects that make up the value."""
        items = _items_of(self.key, self.table[self.key])
        return [self.table[self.key]] if items is None else items

    def read(self) -> Any:
        """Return the value as a plain number or string, or as a list of those."""
        values = [it.item() if hasattr(it, "item") else it for it in self.items()]
        return values[0] if _items_of(self.key, self.table[self.key]) is None else values

    def write(self, value: Any) -> None:
        """Set a value from `read`. A tensor or a list stays the same object, which others may hold."""
        present = self.table.get(self.key)
        if not isinstance(value, list):
            self.table[self.key] = _written(present, value)
            return
        olds = _items_of(self.key, present) or []
        if len(olds) != len(value):
            olds = [None] * len(value)
        items = list(map(_written, olds, value, strict=True))
        if type(present) is list:
            present[:] = items
        elif isinstance(present, collections.Counter):
            self.table[self.key] = collections.Counter(items)
        else:
            self.table[self.key] = items if present is None else tuple(items)


def settings_in(name: str, it: object) -> dict[str, Setting]:
    """Return the object's settings by their paths, which begin with its `name`."""
    return {
        f"{path}.{key}": Setting(table, key)
        for path, table in tables_of(name, it)
        for key, value in table.items()
        if key not in ("params", "param_names") and _is_setting(key, value)
    }


def tables_of(path: str, it: Any, depth: int = DEPTH_MAX) -> Iterator[tuple[str, Table]]:
    """Yield each dict of the object that may hold settings, with its path."""
    if isinstance(it, torch.nn.Module) or not depth:
        return
    if not is_scheduler(it) and isinstance(groups := getattr(it, "param_groups", None), list):
        yield from ((f"{path}.param_groups[{at}]", group) for at, group in enumerate(groups))
        return
    table = it if isinstance(it, dict) else getattr(it, "__dict__", None)
    if not isinstance(table, dict) or len(table) > ITEMS_MAX:
        return
    yield path, table
    for key, value in table.items():
        if isinstance(value, dict) and not _is_setting(key, value):
            yield from tables_of(f"{path}.{key}", value, depth - 1)
            continue
        is_list = type(value) in (list, tuple)
        for at, inner in enumerate(value[:ITEMS_MAX] if is_list else [value]):
            # OneCycleLR lists its phases as dicts, and LambdaLR may call objects.
            is_part = is_list and isinstance(it, LRScheduler)
            if isinstance(inner, LRScheduler) or (is_part and not hasattr(inner, "param_groups")):
                yield from tables_of(f"{path}.{key}[{at}]", inner, depth - 1)


def is_scheduler(it: object) -> bool:
    """Return whether this is one of torch's schedulers, or one like those of timm and accelerate."""
    return isinstance(it, LRScheduler) or "Scheduler" in type(it).__name__


def differ(one: Any, other: Any) -> bool:
    """Compare two results of `Setting.read`. NaN does not differ from itself."""
    return bool(one != other) and repr(one) != repr(other)


def _items_of(key: object, value: Any) -> list[Any] | None:
    """Return the items of a list-like value, or None for any other."""
    # MultiStepLR counts its milestones, and Hydra passes lists of its own class.
    if key == "milestones" and isinstance(value, collections.Counter):
        return list(value.elements())
    is_list = type(value) in (list, tuple) or type(value).__name__ == "ListConfig"
    return list(value[: ITEMS_MAX + 1]) if is_list else None


def _is_setting(key: object, value: Any) -> bool:
    items = _items_of(key, value)
    if items is None:
        return _is_scalar(value)
    return len(items) <= ITEMS_MAX and all(map(_is_scalar, items))


def _is_scalar(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return type(value) is torch.Tensor and value.numel() == 1 and value.is_floating_point()
    # A checkpoint's position has no room for a larger integer.
    is_small_integer = type(value) is int and value.bit_length() < 64
    return (
        is_small_integer or value is None or type(value) in (bool, str) or isinstance(value, float)
    )


def _written(present: Any, value: Any) -> Any:
    if isinstance(present, torch.Tensor) and isinstance(value, int | float):
        present.detach().fill_(value)
        return present
    # The float is a new object, so that the script's assignment of an equal one shows.
    return float.fromhex(value.hex()) if type(value) is float else value
