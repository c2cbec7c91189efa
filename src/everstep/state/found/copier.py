"""Copies the script's variables from one replica group to another, or into a checkpoint.

This is the search of in-memory checkpoints, with fewer places. A group that rejoins is another rank
than its donor, and no check of a repeated step follows. So these places keep their own values:

- Random number generators, and values that began differently on the two ranks.
- A flag or a tracker that guards a block (guards.py), and what only such blocks assign. The block
  then runs again.
- What the engine owns: the registered objects, and torch's schedulers.
"""

import dataclasses
from collections.abc import Callable, Collection, Iterable
from typing import Any

import msgspec
import torch
from torch.optim.lr_scheduler import LRScheduler

from everstep.state.found import messages
from everstep.state.found.changes import Visit
from everstep.state.found.copy_format import Description, Moment, PackedCopy
from everstep.state.found.found_state import FoundState, Resume
from everstep.state.found.kinds import Kind
from everstep.state.found.passed import SCOPE, Passed
from everstep.state.found.record import Entry, Form, Path, Reuse
from everstep.state.found.restoring import Resolver
from everstep.state.found.rules import Rules
from everstep.state.found.saving import Selection, can_be_saved
from everstep.state.found.script import Script
from everstep.state.found.source import chains_in
from everstep.state.found.value_copies import frozen, glance_at, is_alike, is_shared
from everstep.state.inspection.frames import calling_module
from everstep.state.manifest import SCALARS, Tagged
from everstep.state.nested import tensors_in
from everstep.state.objects import Objects
from everstep.state.sharded import local_of

# A rank's variables may take this many bytes. They count toward the limit of a state's plain values.
BYTES_MAX = 512 << 20


@dataclasses.dataclass
class Copy:
    """The variables at one moment of the loop."""

    description: Description
    values: dict[str, Any]
    # These places had not changed. Each has what `glance_at` has returned for its value.
    unchanged: dict[Path, object]
    # The lengths of the dicts whose items are places. The loop may add further ones.
    lengths: dict[Path, int]
    # These variables were left out for their size. True marks one that has a copy of the weights.
    too_large: dict[str, bool]
    # The names of the variables that have a copy of the weights.
    weights: list[str]
    # The names of the numbers that the loop assigns only under a test of `is_main`.
    of_main_rank: list[str]
    # The names of the objects with state that the loop has made, and that only the script can make.
    late: list[str]
    # The names of the numbers that depend on how often a guarded block has run.
    behind_guard: list[str]

    def pack(self) -> bytes:
        # Since the search, the script may have put something into a container that cannot be saved.
        values = {name: it for name, it in self.values.items() if can_be_saved(it)}
        record = self.description.record
        entries = [it for it in record.entries if it.name in values or it.name not in self.values]
        record = msgspec.structs.replace(record, entries=entries)
        description = msgspec.structs.replace(self.description, record=record)
        return PackedCopy.of(description, values).to_bytes()


class Copier:
    """Follows one outermost loop. Create it within its first `next()`, and use it on that thread."""

    def __init__(
        self,
        objects: Objects,
        ignore: Collection[str],
        registered_memory: Collection[int],
        first_starts: dict[Path, int | None],
    ) -> None:
        """`registered_memory` has `memory_of` each tensor in the registered state.

        All loops of a script share `first_starts`, which has the first fingerprint of each place.
        """
        script = Script(calling_module(), has_only_imported=True)
        self.found = FoundState(objects, script, Rules(script), ignore, lists_objects=False)
        self._search = self.found.search
        self._search.variables.reads_generators_last = True
        self._registered_memory = registered_memory
        self._first_starts = first_starts
        # The loop has written to these places, so `refresh` no longer watches them. A write that
        # changes nothing would otherwise cause a search in every step.
        self._rewritten: set[Path] = set()
        # What the registered objects covered at the latest search.
        self._passed: Passed | None = None

    def begin(self) -> None:
        """Take the marks. Raise ConfigError for a wrong name, and if the search cannot work."""
        self.found.begin()
        changes = self._search.changes
        for path, mark in changes.marks.items():
            # The script may have changed a variable between two of its loops.
            if self._first_starts.setdefault(path, mark.fingerprint) != mark.fingerprint:
                changes.changed.add(path)

    def weights(self) -> list[str]:
        """Name the variables that have a module, or tensors of the parameters' shapes."""
        walk = self._search.walk()
        has_weights = self._weights_test(walk.passed)
        visits = (it for it in walk.visits if has_weights(it) and not self._is_registered(it))
        return messages.variables_of(it.place.path for it in visits)

    def _weights_test(self, passed: Passed) -> Callable[[Visit], bool]:
        modules = self._search.objects.modules.values()
        parameters = [it for module in modules for it in passed.outline_of(module).parameters]
        shapes = [it.shape for it in parameters if _has_values(it)]
        # A sum or a count for each class may happen to have the shape of a bias.
        largest = max(shapes, key=torch.Size.numel, default=None)
        telling = {it for it in shapes if it.numel() > 1 and (len(it) > 1 or it == largest)}
        # `parameters_to_vector` makes a tensor of this shape.
        if len(shapes) > 1:
            telling.add(torch.Size([sum(map(torch.Size.numel, shapes))]))

        def has_weights(visit: Visit) -> bool:
            place = visit.place
            if visit.same_as is not None or place.is_view:
                return False
            if visit.kind is Kind.MODULE:
                return any(
                    id(it) not in passed.ids for it in passed.outline_of(place.value).parameters
                )
            if visit.is_open or visit.kind not in (Kind.ARRAY, Kind.CONTAINER):
                return False
            others = (it for it in _tensors_of(place.value) if id(it) not in passed.ids)
            return any(it.shape in telling and it.grad_fn is None for it in others)

        return has_weights

    def _is_registered(self, visit: Visit) -> bool:
        """Return whether a registered object or function has these tensors in its state."""
        if not self._registered_memory:
            return False
        memory = set(map(memory_of, _tensors_of(visit.place.value)))
        return bool(memory) and memory.issubset(self._registered_memory)

    # ---- copying

    def take(self, moment: Moment, step: int, rank_name: str) -> Copy:
        """Search for the variables that have changed, and copy them."""
        found = self.found
        selection = found.select(is_final=moment is Moment.END)
        self._passed = selection.walk.passed
        guards = self._search.guards
        places = (it.place for it in (*selection.saved, *selection.unchanged))
        flags = list(filter(guards.is_guard, places))
        left_to_blocks = [
            it
            for it in selection.saved
            if any(it.place is flag for flag in flags) or guards.is_set_with(it.place, flags)
        ]
        visits = self._wanted(selection, {it.place.path for it in left_to_blocks})
        has_weights = self._weights_test(self._passed)
        weights = {name for name, it in visits.items() if has_weights(it)}
        too_large = _largest({name: selection.state[name] for name in visits})
        kept = {name: it for name, it in visits.items() if name not in too_large}
        entries = [
            it for it in selection.entries if it.name in kept or it.form in (Form.ALIAS, Form.LATE)
        ]
        record = found.record_of(dataclasses.replace(selection, entries=entries, unchanged=[]))
        starts = self.starts()
        description = Description(
            record=record,
            moment=moment,
            step=step,
            rank_name=rank_name,
            starts={name: starts.get(name) for name in kept if name not in weights},
            as_of_save=frozenset(
                name for name, it in kept.items() if is_shared(it, name in weights)
            ),
        )
        values = {
            it.name: _frozen(selection.state[it.name], it, description)
            for it in entries
            if it.name in kept and it.form in (Form.DATA, Form.STATE)
        }
        return Copy(
            description,
            values,
            unchanged={
                it.place.path: glance_at(it.place.value)
                for it in (*selection.unchanged, *selection.other_unchanged)
                if it.place.path not in self._rewritten and not it.place.path[0].startswith(SCOPE)
            },
            lengths={
                it.place.path: len(it.place.value)
                for it in selection.walk.visits
                if it.is_open and isinstance(it.place.value, dict)
                if it.place.is_carried and self._search.is_near(it.place)
            },
            too_large={_variable_of(visits[name]): name in weights for name in too_large},
            weights=sorted({_variable_of(kept[name]) for name in weights & kept.keys()}),
            of_main_rank=sorted(map(_variable_of, filter(self._is_of_main_rank, kept.values()))),
            late=_late_with_state(selection),
            behind_guard=sorted(map(_variable_of, filter(self._accumulates, left_to_blocks))),
        )

    def _wanted(self, selection: Selection, without: set[Path]) -> dict[str, Visit]:
        """Return the saved places that another rank may take over, by their entries' names."""
        others = (it.place for it in selection.walk.visits)
        schedulers = {it.path for it in others if issubclass(type(it.value), LRScheduler)}
        entries = (it for it in selection.entries if it.form in (Form.DATA, Form.STATE))
        wanted = {}
        for entry, visit in zip(entries, selection.saved, strict=True):
            path = entry.path
            # These are a registered module's `training`, `requires_grad` and the like.
            is_of_module = visit.place.is_view and path[0].startswith(SCOPE) and len(path) == 2
            is_of_scheduler = any(path[: len(it)] == it for it in schedulers)
            is_of_engine = is_of_module or is_of_scheduler or self._is_registered(visit)
            if not (is_of_engine or entry.is_generator or path in without):
                wanted[entry.name] = visit
        return wanted

    def _accumulates(self, visit: Visit) -> bool:
        assignments = self._search.rules.after_setup(visit.place.site)
        return any(it.is_increment or it.chain in chains_in(it.value) for it in assignments)

    def _is_of_main_rank(self, visit: Visit) -> bool:
        assignments = self._search.rules.after_setup(visit.place.site)
        is_number = type(visit.place.value) in (int, float)
        return (
            is_number
            and bool(assignments)
            and all(
                any(
                    chain[-1] == "is_main"
                    for test in it.context.conditions
                    for chain in chains_in(test)
                )
                for it in assignments
            )
        )

    def refresh(self, earlier: Copy, step: int) -> Copy | None:
        """Copy the same places again, without a search. Return None if that will not do."""
        resolver = Resolver(self._search, self._passed)
        for path, length in earlier.lengths.items():
            place = resolver.place_of(path)
            if place is None or not isinstance(place.value, dict) or len(place.value) != length:
                return None
        for path, glance in earlier.unchanged.items():
            place = resolver.place_of(path)
            if place is None or glance_at(place.value) != glance:
                if place is not None and type(place.value) not in SCALARS:
                    self._rewritten.add(path)
                return None
        values = dict(earlier.values)
        for entry in earlier.description.record.entries:
            if entry.form is not Form.DATA:
                continue
            place = resolver.place_of(entry.path)
            old = values[entry.name]
            if place is None or not is_alike(place.value, old.content):
                return None
            values[entry.name] = _frozen(Tagged(old.tag, place.value), entry, earlier.description)
        description = msgspec.structs.replace(earlier.description, step=step)
        return dataclasses.replace(earlier, description=description, values=values)

    # ---- loading

    def starts(self) -> dict[str, int]:
        """Return the fingerprint of the value with which each place began, by its entry's name."""
        marks = self._search.changes.inner_marks
        starts = {path: it.fingerprint for path, it in marks.items()} | self._first_starts
        return {Entry(path=path).name: it for path, it in starts.items() if it is not None}

    def own_entries(self, description: Description, names: Collection[str] | None) -> list[Entry]:
        """Return the entries of another rank's copy that belong to that rank.

        `names` are those that began differently on the groups. If that is unknown, this compares
        the copy's first values with those of this process.
        """
        if names is None:
            own = self.starts()
            names = [name for name, it in description.starts.items() if own.get(name) != it]
        entries = description.record.entries
        return [it for it in entries if it.name in description.starts and it.name in names]

    def load(self, packed: PackedCopy, without: Collection[Entry], *, is_final: bool) -> None:
        """Put the copy into the script's variables.

        Without `is_final`, the script has yet to run the code at the start of the copy's epoch.
        """
        self._load(packed, lambda it: it not in without, is_final=is_final)
        if not is_final and packed.description.moment is Moment.INNER:
            self.found.rewind_to_epoch_start()

    def undo_replay(self, packed: PackedCopy, without: Collection[Entry]) -> None:
        """Load again what had the effects of a replayed iteration already."""
        names = packed.description.as_of_save
        self._load(packed, lambda it: it.name in names and it not in without, is_final=True)

    def _load(
        self, packed: PackedCopy, is_wanted: Callable[[Entry], bool], *, is_final: bool
    ) -> None:
        self.found.expect(Resume(record=packed.description.record, is_wanted=is_wanted))
        self.found.load(packed.read(self.found.current(is_final=is_final)))


def memory_of(tensor: torch.Tensor) -> int:
    """Return a number that all views of the tensor's storage share."""
    local = local_of(tensor)
    is_plain = type(local) in (torch.Tensor, torch.nn.Parameter) and local.layout is torch.strided
    return local.untyped_storage().data_ptr() if is_plain else id(tensor)


def _has_values(parameter: torch.Tensor) -> bool:
    return not torch.nn.parameter.is_lazy(parameter)


def _tensors_of(value: object) -> Iterable[torch.Tensor]:
    if isinstance(value, torch.nn.Module):
        return (it for it in value.parameters() if _has_values(it))
    if isinstance(value, list | tuple) and value and type(value[0]) in SCALARS:
        # A long list of losses is not worth reading.
        return ()
    return tensors_in(value)


def _frozen(found: object, entry: Entry, description: Description) -> Tagged:
    is_changed_in_place = entry.form is Form.DATA and entry.reuse is Reuse.ALL
    return frozen(
        found, with_tensors=is_changed_in_place and entry.name not in description.as_of_save
    )


def _variable_of(visit: Visit) -> str:
    return messages.variable_of(visit.place.path)


def _late_with_state(selection: Selection) -> list[str]:
    paths = {it.path for it in selection.entries if it.form is Form.LATE and it.has_state}
    lost = (it.place for it in selection.lost if it.place.path in paths)
    # The engine sends the state of a wrapped module or a scheduler whenever the script makes it.
    return messages.variables_of(it.path for it in lost if not isinstance(it.value, LRScheduler))


def _largest(values: dict[str, object]) -> set[str]:
    """Return the names of the largest values, without which the others are within BYTES_MAX."""
    sizes = {name: messages.size_of(it) for name, it in values.items()}
    total = sum(sizes.values())
    names = set()
    for name in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if total > BYTES_MAX:
            names.add(name)
            total -= sizes[name]
    return names
