"""Notices the iterators and the libraries' objects that the loop changes. No resume restores them."""

import enum
import itertools
import re
import sys
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy
import torch

from everstep.state.contents import classes
from everstep.state.found import iterators
from everstep.state.found.changes import Visit
from everstep.state.found.fingerprints import Fingerprints
from everstep.state.found.iterators import Position
from everstep.state.found.kinds import Kind, is_scheduler, values_of
from everstep.state.found.record import Path
from everstep.state.found.script import FRAMEWORKS, PROCESS_LIBRARIES
from everstep.state.found.search import Search, Walk
from everstep.state.stateful import has_state_dict

# This many values are read within a library's object, the nearest first.
VALUES_MAX = 500

# No training depends on these classes. A wrong guess costs only a warning.
_OBSERVERS = re.compile(r"Log|Writer|Progress|Bar|Profil|Timer|Track|Monitor|Client")


class Loss(enum.Enum):
    """What a resume does to a place that has moved."""

    SAME_DATA = enum.auto()
    OTHER_POSITION = enum.auto()
    LIBRARY_OBJECT = enum.auto()


class Moved(NamedTuple):
    path: Path
    loss: Loss


class Unsaved:
    """Compares those objects with how they were when their loop began."""

    def __init__(self, search: Search) -> None:
        self._search = search
        self._fingerprints = Fingerprints(search.kinds)
        self._first: dict[Path, Position] = {}

    def mark(self, walk: Walk, loaders: Sequence[object], *, is_inner_loop: bool) -> None:
        for visit, position in self._positions(walk, loaders):
            if not (is_inner_loop and visit.place.is_carried):
                self._first[visit.place.path] = position

    def find_moved(
        self, walk: Walk, loaders: Sequence[object], saved: Sequence[Visit]
    ) -> Iterator[Moved]:
        for visit, position in self._positions(walk, loaders):
            place = visit.place
            is_iterator = iterators.is_iterator(type(place.value))
            if visit.is_original:
                first = self._first.get(place.path, position)
            elif is_iterator and not self._search.temporaries.has_attribute(place.site):
                first = Position()
            else:
                continue
            if len(first.integers) != len(position.integers):
                # A generator assigns its variables only when it begins.
                first.integers = position.integers
            if position.numbers == first.numbers:
                continue
            if not is_iterator:
                yield Moved(place.path, Loss.LIBRARY_OBJECT)
            elif self._is_saved_by_owner(position, walk):
                continue
            elif position.ordered != first.ordered and self._is_certain(
                visit, position, walk, saved
            ):
                yield Moved(place.path, Loss.SAME_DATA)
            else:
                yield Moved(place.path, Loss.OTHER_POSITION)

    def _positions(self, walk: Walk, loaders: Sequence[object]) -> Iterator[tuple[Visit, Position]]:
        search = self._search
        opaque = [
            it
            for it in walk.visits
            if it.kind in (Kind.PROCESS, Kind.LIBRARY) and it.same_as is None
            if it.place.is_needed and search.is_near(it.place)
        ]
        held = (it for loader in loaders for it in classes.attributes_of(loader).values())
        of_loop = iterators.ids_within([*loaders, *held])
        generators = (it.place.value for it in walk.visits if it.kind is Kind.GENERATOR)
        restored = walk.passed.ids.union(map(id, generators))
        for visit in opaque:
            value = visit.place.value
            if iterators.is_iterator(type(value)):
                yield visit, iterators.position_of(value, of_loop, restored)
            elif visit.is_original and _may_matter(type(value)):
                numbers = self._numbers_in(value)
                yield visit, Position(others=self._fingerprints.of([numbers], walk.passed.ids))

    def _is_saved_by_owner(self, position: Position, walk: Walk) -> bool:
        """Return whether the iterator reads from a passed object that has a state of its own."""
        owners = (it for it in walk.passed.objects.by_name.values() if _may_hold_position(it))
        return any(id(it) in position.ids and has_state_dict(it) for it in owners)

    def _is_certain(
        self, visit: Visit, position: Position, walk: Walk, saved: Sequence[Visit]
    ) -> bool:
        """Return False if the script may continue the iterator itself, or if it may be a cache's."""
        search = self._search
        passed = set(map(id, filter(_may_hold_position, search.objects.by_name.values())))
        places = [it.place for it in walk.visits if id(it.place.value) in passed]
        places += (it.place for it in saved if it.kind not in (Kind.MODULE, Kind.OPTIMIZER))
        has_name = any(not position.names.isdisjoint((it.variable, *it.path[1:])) for it in places)
        has_object = any(id(it.owner) in position.ids for it in places if it.owner is not None)
        # The setup may build the iterator from a passed object that `restore()` has loaded.
        is_rebuilt = bool(passed) and "restore" in search.script.identifiers()
        may_continue = has_name or has_object or is_rebuilt or not passed.isdisjoint(position.ids)
        return not (may_continue or search.is_foreign(visit.place))

    def _numbers_in(self, value: object) -> list[object]:
        """Return the numbers and arrays within a library's object."""
        numbers = []
        seen = {id(value)}
        values = list(classes.attributes_of(value).values())
        # The list grows while it is read.
        for item in itertools.islice(values, VALUES_MAX):
            kind = self._search.kinds.of(item)
            if (
                kind is Kind.ARRAY
                or type(item) in (int, float)
                or issubclass(type(item), numpy.number)
            ):
                numbers.append(item)
            elif id(item) in seen:
                continue
            elif kind is Kind.CONTAINER:
                values += itertools.islice(values_of(item), VALUES_MAX // 10)
            elif kind in (Kind.PROCESS, Kind.LIBRARY) and _may_matter(type(item)):
                values += classes.attributes_of(item).values()
            seen.add(id(item))
        return numbers


def _may_matter(kind: type) -> bool:
    """Return whether the training may depend on the numbers within a library's object."""
    package = str(kind.__module__).partition(".")[0]
    if package in sys.stdlib_module_names or package in FRAMEWORKS:
        return False
    packages = {str(it.__module__).partition(".")[0] for it in kind.__mro__}
    is_observer = packages & {*PROCESS_LIBRARIES, "logging", "threading", "_io"}
    return not (is_observer or _OBSERVERS.search(kind.__name__))


def _may_hold_position(passed: object) -> bool:
    standard = (torch.nn.Module, torch.optim.Optimizer, torch.amp.GradScaler)
    return not (isinstance(passed, standard) or is_scheduler(passed))
