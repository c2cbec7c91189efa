"""Notices a stream whose position in the passed objects is not that of the loop.

With `seek="none"` the script opens its stream at a saved position. read_changes.py allows for a
stream that advances the position as it yields the loop's batch. But behind a loader that *reads
ahead*, the position is past batches that no step has had, and a resume would lose them. Any of these
signs in the first reads shows that:

- The loader is accelerate's, which always reads ahead, and a read advances an integer.
- The first read advances the integers by a multiple of what each of the next reads does.
- An integer advances while the training thread sleeps.
"""

import collections
import contextlib
import itertools
import numbers
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any

import torch

from everstep.memory.loaders.libraries import is_prepared
from everstep.state.objects import Objects
from everstep.state.stateful import has_state_dict

READS_WATCHED = 3
# After each of those reads, another thread or a worker gets this long to fetch a further batch.
PAUSE_S = 0.05
# The search for integers goes this deep into an object. It looks at so many members of each
# container, and at so many values in all.
DEPTH_MAX = 3
MEMBERS_MAX = 100
VALUES_MAX = 10_000

_TRAINING = (torch.nn.Module, torch.optim.Optimizer)

ADVANCE_IN_BODY = "Advance the position in the loop's body instead, after each batch"
_IS_AHEAD = (
    "the loader reads ahead, and its stream advances {}. A resume from that position would lose "
    f"the batches that were read ahead. {ADVANCE_IN_BODY}"
)

_Path = tuple[object, ...]
Integers = dict[_Path, int]
# The integers within the passed objects. Anything that may hold a batch has its id instead.
_Values = dict[_Path, int | tuple[int]]


class ReadAheadCheck:
    """Watches the first reads of one loader that the script positions."""

    def __init__(
        self,
        objects: Objects,
        loader: object,
        restored: Collection[object],
        report: Callable[[str], None],
    ) -> None:
        """The reader itself restores the objects in `restored`. `report` may raise."""
        self._objects = without(objects, restored)
        self._loader = loader
        self._report = report
        # For each read so far, this has by how much it has advanced each integer.
        self._advances: list[dict[_Path, int]] = []
        # A read has changed something else too, so the objects may have the batches themselves.
        self._may_hold_batches = False
        self.is_done = not self._objects

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        """Return the context for a read, unless the check `is_done`."""
        before = _values_in(self._objects)
        yield
        after = _values_in(self._objects)
        advances = self._compare(before, after)
        self._advances.append(advances)
        self.is_done = len(self._advances) == READS_WATCHED
        ahead = self._saved(advances) if is_prepared(self._loader) else []
        if not ahead:
            unseen = self._advances_in_pause(after) or self._multiples()
            ahead = [] if self._may_hold_batches else self._saved(unseen)
        if ahead:
            self.is_done = True
            self._report(_IS_AHEAD.format(".".join(map(str, ahead[0]))))

    def _compare(self, before: _Values, after: _Values) -> dict[_Path, int]:
        advances = {}
        for path in before.keys() | after.keys():
            old, new = before.get(path), after.get(path)
            if type(old) is int and type(new) is int and old != new:
                advances[path] = new - old
            elif old != new:
                self._may_hold_batches = True
        return advances

    def _advances_in_pause(self, before: _Values) -> Collection[_Path]:
        if not has_other_threads() and not getattr(self._loader, "num_workers", 0):
            return ()
        time.sleep(PAUSE_S)
        return self._compare(before, _values_in(self._objects))

    def _multiples(self) -> Collection[_Path]:
        """Return the integers, if the first read has advanced them all as several others would."""
        first, *later = self._advances
        is_steady = self.is_done and all(it == later[0] for it in later)
        if not is_steady or first.keys() != later[0].keys():
            return ()
        ratios = {first[path] / step for path, step in later[0].items()}
        return first if len(ratios) == 1 and min(ratios) > 1 and min(ratios).is_integer() else ()

    def _saved(self, paths: Collection[_Path]) -> list[_Path]:
        """Return those integers that a checkpoint has. A `state_dict()` may allow for the read-ahead."""
        values = _values_in(self._objects) if paths else {}
        return [
            path
            for path in sorted(paths, key=repr)
            if values.get(path) in saved_integers(self._objects[str(path[0])]).values()
        ]


def has_other_threads() -> bool:
    return sum(not it.name.startswith("everstep") for it in threading.enumerate()) > 1


def saved_integers(owner: Any) -> Integers:
    """Return the integers that a checkpoint has of a passed object."""
    values = _values_in({"": owner.state_dict() if has_state_dict(owner) else owner})
    return {path: it for path, it in values.items() if isinstance(it, int)}


def integers_in(objects: Objects) -> Integers:
    """Return the integers within the passed objects, by the names and keys that lead to them."""
    values = _values_in(without(objects, ()))
    return {path: it for path, it in values.items() if isinstance(it, int)}


def without(objects: Objects, restored: Collection[object]) -> dict[str, Any]:
    return {
        name: it
        for name, it in objects.by_name.items()
        if not isinstance(it, _TRAINING) and not any(it is other for other in restored)
    }


def _values_in(objects: Mapping[str, object]) -> _Values:
    """Look at attributes and items. Unlike `state_dict()`, that is never a collective."""
    values: _Values = {}
    waiting: list[tuple[_Path, Any]] = [((name,), it) for name, it in objects.items()]
    # The list grows while this runs over it.
    for path, value in itertools.islice(waiting, VALUES_MAX):
        if _is_integer(value):
            values[path] = int(value)
        elif len(path) <= DEPTH_MAX and (members := _members_of(value)):
            waiting += (((*path, key), it) for key, it in members)
        elif not isinstance(value, float | str | bool):
            values[path] = (id(value),)
    return values


def _members_of(value: Any) -> list[tuple[object, object]]:
    if isinstance(value, _TRAINING):
        return []
    if isinstance(value, list | collections.deque):
        return list(itertools.islice(enumerate(value), MEMBERS_MAX))
    members = value if isinstance(value, dict) else getattr(value, "__dict__", None)
    return list(itertools.islice(members.items(), MEMBERS_MAX)) if isinstance(members, dict) else []


def _is_integer(value: Any) -> bool:
    if isinstance(value, torch.Tensor):
        return value.is_cpu and value.numel() == 1 and value.dtype in (torch.int32, torch.int64)
    return isinstance(value, numbers.Integral) and not isinstance(value, bool)
