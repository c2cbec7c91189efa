"""Walks through the places, and compares each with its mark."""

import collections
import dataclasses
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy
import torch

from everstep.state.contents import classes
from everstep.state.found.fingerprints import Fingerprints, description_of
from everstep.state.found.kinds import DEPTH_MAX, Kind, Kinds, is_scheduler, pairs_of, values_of
from everstep.state.found.passed import Passed
from everstep.state.found.places import Members, Place, is_nameable, passed_places
from everstep.state.found.record import Path, Reuse
from everstep.state.found.rules import Names
from everstep.state.found.script import Site
from everstep.state.found.variables import UNBOUND
from everstep.state.frozen_dict import FrozenDict
from everstep.state.manifest import SCALARS
from everstep.state.param_groups import groups_of

# A longer list or dict of data is one place. That bounds the cost of a dataset among the variables.
LIST_ITEMS_MAX = 32
DICT_ITEMS_MAX = 256
# This is the limit for a container that holds other objects than data.
OBJECTS_MAX = 1000

_WITH_FINGERPRINT = (Kind.CONSTANT, Kind.ARRAY, Kind.CONTAINER, Kind.MODULE, Kind.OPTIMIZER)
_WITHOUT_MEMBERS = (Kind.CONSTANT, Kind.ARRAY, Kind.PROCESS)


class Mark:
    """What a place has held at one time. It keeps no tensor and no mutable object alive."""

    __slots__ = (
        "_id",
        "_kept",
        "_parts",
        "_reference",
        "description",
        "fingerprint",
        "items",
        "keys",
        "type",
        "value",
    )

    def __init__(self, value: Any, kind: Kind) -> None:
        self.type = type(value)
        self.value = value if self.type in SCALARS or value is UNBOUND else Mark
        self.fingerprint: int | None = None
        self.description = 0
        self.keys: object = None
        self.items = 0
        self._id = id(value)
        # The id of a freed list may be used again. Nothing else refers to that list, so taking the
        # new one for it does no harm.
        has_reference = self.type.__weakrefoffset__ and kind is not Kind.CONSTANT
        self._reference = weakref.ref(value) if has_reference else None
        # But the items of a tuple cannot be assigned, so a new tuple must not be taken for the old.
        # Either this keeps the old one alive, or it has a mark of each item.
        self._kept: object = None
        self._parts: list[Mark] = []
        if issubclass(self.type, tuple | FrozenDict) and len(value) <= OBJECTS_MAX:
            items = values_of(value)
            if SCALARS.issuperset(map(type, items)):
                self._kept = value
            else:
                self._kept = [it for it in items if _is_small_constant(it)]
                self._parts = [Mark(it, Kind.CONTAINER) for it in items]

    def is_of(self, value: Any) -> bool:
        if self._reference is not None:
            return self._reference() is value
        if id(value) != self._id or type(value) is not self.type:
            return False
        return not self._parts or (
            len(value) == len(self._parts)
            and all(map(Mark.is_of, self._parts, values_of(value), strict=True))
        )


def _is_small_constant(value: object) -> bool:
    kind = type(value)
    is_number = issubclass(kind, numpy.generic | complex | range)
    return is_number or not (issubclass(kind, tuple) or classes.conversion_of(kind) is None)


@dataclasses.dataclass(slots=True)
class Visit:
    """A place, as one walk has found it."""

    place: Place
    kind: Kind
    mark: Mark | None
    # It lies within an object that the loop has made, or within a scheduler.
    is_in_new: bool = False
    is_in_scheduler: bool = False
    # Its members are places.
    is_open: bool = False
    # The walk has met the object before, at this path. () stands for a part of a module or of a
    # passed object.
    same_as: Path | None = None

    @property
    def is_original(self) -> bool:
        """Whether the place still has the object that its mark was taken of."""
        return self.place.is_view or (self.mark is not None and self.mark.is_of(self.place.value))


class Changes:
    """Has the marks of one training."""

    def __init__(self, kinds: Kinds, members: Members, ignored: Names) -> None:
        self._kinds = kinds
        self._members = members
        self._ignored = ignored
        self._fingerprints = Fingerprints(kinds)
        self.marks: dict[Path, Mark] = {}
        # These are from the start of the epoch, and from the start of its inner loop.
        self._epoch_marks: dict[Path, Mark] = {}
        self.inner_marks: dict[Path, Mark] = {}
        # A carried place that has changed once stays saved, since the next job may begin otherwise.
        self.changed: set[Path] = set()
        # The code at the start of some epoch has put an object into these.
        self.made_at_epoch_start: set[Path] = set()
        # The latest walk has left out these scalars, which the script has named in `ignore`.
        self.ignored_scalars: list[tuple[Path, Site, object]] = []

    # ---- walking

    def walk(
        self,
        roots: Iterable[Place],
        passed: Passed,
        closed: Sequence[object],
        *,
        is_marked: Callable[[Place], bool],
    ) -> list[Visit]:
        """Visit each place, and give it a new mark if it `is_marked`.

        Of the loaders in `closed`, only the datasets are opened. An object with several names is
        opened under one, as `_rank_of` says.
        """
        seen: dict[int, Path] = dict.fromkeys(passed.ids, ())
        queues: tuple[collections.deque[Visit], ...] = tuple(collections.deque() for _ in range(5))
        closed_ids = set(map(id, closed))
        self.ignored_scalars = []

        def add(place: Place, parent: Visit | None = None) -> None:
            kind = Kind.CLOSED if id(place.value) in closed_ids else self._kinds.of(place.value)
            if place.is_among(self._ignored):
                seen.setdefault(id(place.value), ())
                if type(place.value) in SCALARS:
                    self.ignored_scalars.append((place.path, place.site, place.value))
                return
            visit = self._visit_of(place, kind, parent, is_marked=is_marked(place))
            queues[_rank_of(visit, parent)].append(visit)

        for place in roots:
            add(place)
        for place in passed_places(passed):
            seen[id(place.value)] = place.path
            if isinstance(place.value, torch.nn.Module):
                for member in self._members.of(place, passed):
                    add(member)
        visits = []
        while queue := next(filter(None, queues), None):
            visit = queue.popleft()
            visits.append(visit)
            place = visit.place
            if visit.kind is Kind.CONSTANT or place.is_view or place.value is UNBOUND:
                continue
            visit.same_as = _note_seen(visit, seen, passed)
            if visit.same_as is None and len(place.path) < DEPTH_MAX and self._opens(visit):
                visit.is_open = True
                for member in self._members.of(place, passed):
                    add(member, visit)
        return visits

    def _visit_of(
        self, place: Place, kind: Kind, parent: Visit | None, *, is_marked: bool
    ) -> Visit:
        visit = Visit(place, kind, None)
        if parent is not None:
            visit.is_in_new = parent.is_in_new or not parent.is_original
            visit.is_in_scheduler = is_scheduler(place.owner) or (
                parent.is_in_scheduler and parent.kind is not Kind.CALLABLE
            )
        if is_marked:
            visit.mark = Mark(place.value, kind)
            if kind is Kind.CONTAINER:
                visit.mark.keys = _keys_of(place.value)
        elif not visit.is_in_new:
            visit.mark = self.mark_of(place)
        return visit

    def mark_of(self, place: Place) -> Mark | None:
        return (self.marks if place.is_carried else self.inner_marks).get(place.path)

    def _opens(self, visit: Visit) -> bool:
        value = visit.place.value
        if visit.kind is Kind.CONTAINER:
            if len(value) > OBJECTS_MAX or isinstance(value, set | frozenset):
                return False
            items = self._kinds.items_of(value) or ()
            if all(issubclass(type(it), torch.Tensor) for it in items):
                return False
            is_dict = isinstance(value, dict | FrozenDict)
            is_short = len(value) <= (DICT_ITEMS_MAX if is_dict else LIST_ITEMS_MAX)
            has_same_keys = visit.mark is not None and _has_kept_keys(value, visit.mark.keys)
            is_whole = visit.place.path in self.changed or not (visit.is_original and has_same_keys)
            if is_short and not is_whole and (is_dict or not SCALARS.issuperset(map(type, items))):
                return True
            return not self._kinds.is_data(value if is_whole else next(iter(items)))
        if visit.kind is Kind.OPEN:
            return visit.is_original or not self._kinds.is_data(value)
        if visit.kind in (Kind.LIBRARY, Kind.CLOSED):
            # The loop may read from an object of any kind, whose attributes are then its position.
            return visit.is_original and self._kinds.of(value) is visit.kind
        return visit.kind not in _WITHOUT_MEMBERS

    # ---- marking

    def mark_loop(self, visits: list[Visit], passed: Passed) -> None:
        """Take the marks of a walk with `is_start`, when the outermost loop begins."""
        self.marks |= self._completed(visits, passed)

    def mark_late(self, roots: list[Place], passed: Passed) -> list[Visit]:
        """Mark the globals of modules that the loop has just imported, and return their visits."""
        visits = self.walk(roots, passed, (), is_marked=lambda _: True)
        visits = [it for it in visits if it.place.other_file]
        self.marks |= self._completed(visits, passed)
        return visits

    def mark_epoch(self, visits: list[Visit]) -> None:
        self._epoch_marks = _identities(visits)
        self.inner_marks = {}

    def mark_inner_loop(self, visits: list[Visit], passed: Passed) -> None:
        """Take the marks of a walk with `is_start`, when an inner loop begins."""
        self.inner_marks = _identities(it for it in visits if it.place.is_carried)
        self.inner_marks |= self._completed(
            [it for it in visits if not it.place.is_carried], passed
        )
        carried = (it.place for it in visits if it.place.is_carried)
        self.made_at_epoch_start.update(it.path for it in carried if self.is_of_epoch(it))

    def _completed(self, visits: list[Visit], passed: Passed) -> dict[Path, Mark]:
        marks = {it.place.path: it.mark for it in visits if it.mark is not None}
        read = list(filter(has_fingerprint, visits))
        fingerprints = self._fingerprints.of([it.place.value for it in read], passed.ids)
        for visit, fingerprint in zip(read, fingerprints, strict=True):
            marks[visit.place.path].fingerprint = fingerprint
        for visit in visits:
            if visit.kind is Kind.CONTAINER:
                marks[visit.place.path].items = _items_of(visit.place.value)
            elif visit.kind not in (Kind.CONSTANT, Kind.ARRAY, Kind.PROCESS):
                marks[visit.place.path].description = description_of(visit.place.value)
        return marks

    # ---- comparing

    def find_changed(self, visits: list[Visit], passed: Passed) -> set[Path]:
        """Return the paths of the data, modules and optimizers that differ from their marks."""
        changed = set()
        unknown = []
        for visit in filter(has_fingerprint, visits):
            is_replaced = visit.kind is not Kind.CONSTANT and not visit.is_original
            is_known = visit.place.is_carried and visit.place.path in self.changed
            if is_known or is_replaced or visit.mark is None:
                changed.add(visit.place.path)
            else:
                unknown.append((visit, visit.mark))
        fingerprints = self._fingerprints.of([it.place.value for it, _ in unknown], passed.ids)
        for (visit, mark), fingerprint in zip(unknown, fingerprints, strict=True):
            if fingerprint != mark.fingerprint:
                changed.add(visit.place.path)
                if visit.place.is_carried:
                    self.changed.add(visit.place.path)
        return changed

    def is_of_epoch(self, place: Place) -> bool:
        """Return whether the code at the start of this epoch has put the object there."""
        mark = self.inner_marks.get(place.path)
        return mark is not None and mark.is_of(place.value) and self.is_recent(place)

    def is_recent(self, place: Place) -> bool:
        """Return whether the object has come there within this epoch, or there is no inner loop."""
        mark = self._epoch_marks.get(place.path)
        return mark is None or not mark.is_of(place.value) or not self.inner_marks

    def reuse_of(self, visit: Visit) -> Reuse:
        """Return how much of a new job's value may take the saved one in place."""
        place = visit.place
        if visit.kind is Kind.CONSTANT or not (visit.is_original or self.is_of_epoch(place)):
            return Reuse.NOTHING
        if visit.kind is not Kind.CONTAINER:
            return Reuse.ALL
        if place.is_view:
            return Reuse.ALL if place.path[-1] == "buffers" else Reuse.NOTHING
        has_same_items = visit.mark is not None and visit.mark.items == _items_of(place.value)
        return Reuse.ALL if has_same_items and visit.is_original else Reuse.CONTAINER


def _rank_of(visit: Visit, parent: Visit | None) -> int:
    """Return a lower number for a name under which the object is rather opened.

    The best is a carried name of the script's own that has always had the object.
    """
    place = visit.place
    is_first = visit.is_original and (parent is None or parent.kind is not Kind.LIBRARY)
    if place.other_file:
        return 1 if is_first else 4
    if not place.is_carried:
        return 3
    return 0 if is_first else 2


def _note_seen(visit: Visit, seen: dict[int, Path], passed: Passed) -> Path | None:
    """Return the path under which the object was seen before, or note it and return None."""
    value = visit.place.value
    if id(value) in seen:
        return seen[id(value)]
    parts: list[object] = []
    if visit.kind is Kind.OPTIMIZER:
        parts += groups_of(value)
        # A wrapper has the groups of the optimizer within it.
        if parts and id(parts[0]) in seen:
            return ()
    elif visit.kind is Kind.MODULE:
        layers, parameters = passed.outline_of(value)
        parts += [*(layer for _, layer in layers), *parameters]
    for part in parts:
        seen.setdefault(id(part), ())
    if type(value) is not tuple:
        seen[id(value)] = visit.place.path
    return None


def has_fingerprint(visit: Visit) -> bool:
    is_opened_container = visit.is_open and visit.kind is Kind.CONTAINER
    return visit.kind in _WITH_FINGERPRINT and visit.same_as is None and not is_opened_container


def _identities(visits: Iterable[Visit]) -> dict[Path, Mark]:
    objects = (it for it in visits if it.kind is not Kind.CONSTANT and not it.place.is_view)
    return {it.place.path: Mark(it.place.value, it.kind) for it in objects}


def _keys_of(container: Any) -> object:
    """Return what must stay equal for the items of a short container to remain places."""
    if len(container) <= DICT_ITEMS_MAX and (pairs := pairs_of(container)) is not None:
        return [key if type(key) in SCALARS else id(key) for key, _ in pairs]
    return len(container)


def _has_kept_keys(container: Any, first: object) -> bool:
    """Return whether the container has its `first` keys. A dict may have got further ones."""
    keys = _keys_of(container)
    if not (first and isinstance(first, list) and isinstance(keys, list)):
        return keys == first
    added = list(container)[len(first) :]
    return keys[: len(first)] == first and all(map(is_nameable, added))


def _items_of(container: Any) -> int:
    """Hash the identities of the items of a container of tensors."""
    items = values_of(container)
    has_tensors = isinstance(next(iter(items), None), torch.Tensor)
    return hash(tuple(map(id, items))) if has_tensors else len(items)
