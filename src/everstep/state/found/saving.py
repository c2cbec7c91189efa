"""Decides what a save has of each place."""

import dataclasses
import functools
import itertools
from collections.abc import Mapping
from typing import Any

import torch
import xxhash

from everstep.errors import ConfigError
from everstep.state.contents import tags
from everstep.state.contents.adapters import Adapter, adapter_of
from everstep.state.contents.encoder import Encoder
from everstep.state.contents.modules import FlatModuleAdapter
from everstep.state.contents.optimizers import OptimizerAdapter
from everstep.state.found.changes import Visit
from everstep.state.found.fingerprints import (
    SAMPLED_ITEMS,
    description_of,
    is_sampled,
)
from everstep.state.found.guards import MadeObjects
from everstep.state.found.kinds import Kind, is_scheduler, values_of
from everstep.state.found.new_optimizers import recipe_of
from everstep.state.found.places import Place
from everstep.state.found.record import Entry, Form, Path, Reuse
from everstep.state.found.rules import SETTINGS
from everstep.state.found.search import Search, Walk
from everstep.state.found.source import Chain
from everstep.state.found.variables import UNBOUND
from everstep.state.inspection.parameter_bytes import SAMPLE_ELEMENTS
from everstep.state.layout import check_travels
from everstep.state.manifest import SCALARS, Tagged
from everstep.state.sharded import is_sharded

_DATA_KINDS = (Kind.CONSTANT, Kind.ARRAY, Kind.CONTAINER)


@dataclasses.dataclass
class Selection:
    """The entries of one save."""

    walk: Walk
    entries: list[Entry] = dataclasses.field(default_factory=list)
    state: dict[str, object] = dataclasses.field(default_factory=dict)
    # These are the saved places, and those that the loop assigns but has not changed so far.
    saved: list[Visit] = dataclasses.field(default_factory=list)
    unchanged: list[Visit] = dataclasses.field(default_factory=list)
    # These are sums of durations. A resume restores one only if `restore` names it.
    times: list[Visit] = dataclasses.field(default_factory=list)
    # These hold other data than a scalar, which has not changed so far.
    other_unchanged: list[Visit] = dataclasses.field(default_factory=list)
    # These hold late objects that a resume from this save would not have.
    lost: list[Visit] = dataclasses.field(default_factory=list)
    # These began without a value and hold a resource. A resume might fail for lack of it.
    lost_resources: list[Visit] = dataclasses.field(default_factory=list)
    # These are late objects too, but in another module. They may be caches, so they refuse nothing.
    lost_elsewhere: list[Visit] = dataclasses.field(default_factory=list)


class Selector:
    """Selects the entries from one walk."""

    def __init__(self, search: Search, walk: Walk) -> None:
        self._search = search
        self._walk = walk
        self._changes = search.changes
        self._rules = search.rules
        self._changed = search.changes.find_changed(walk.visits, walk.passed)
        self._selection = Selection(walk)
        self._with_changed_inputs: set[Path] = set()
        # These other modules have a cache or a resource that the loop has made.
        self._files_with_caches: set[str] = set()

    def select(self) -> Selection:
        # The flags of other modules depend on what else those have.
        for visit in sorted(self._walk.visits, key=_is_flag_elsewhere):
            if visit.place.value is UNBOUND:
                continue
            if visit.same_as is not None:
                self._add_alias(visit)
            elif visit.kind in (Kind.MODULE, Kind.OPTIMIZER):
                self._add_state(visit)
            elif visit.kind in _DATA_KINDS and not visit.is_open:
                self._add_data(visit)
            elif visit.is_original:
                self._has_changed_inputs(visit)
            elif not visit.is_open and self._search.kinds.is_data(visit.place.value):
                self._add_data(visit)
            else:
                self._add_late(visit)
        return self._selection

    def _add(self, visit: Visit, entry: Entry, content: object = None) -> None:
        self._selection.entries.append(entry)
        if entry.form in (Form.DATA, Form.STATE):
            self._selection.state[entry.name] = Tagged(
                tags.FoundTag(visit.is_in_scheduler), content
            )
            self._selection.saved.append(visit)

    def _entry(self, visit: Visit, **fields: Any) -> Entry:
        is_of_epoch = not (visit.is_original and visit.place.is_carried) and not visit.place.is_view
        reuse = self._changes.reuse_of(visit)
        is_of_epoch &= reuse is not Reuse.NOTHING
        return Entry(path=visit.place.path, reuse=reuse, is_of_epoch=is_of_epoch, **fields)

    def _add_alias(self, visit: Visit) -> None:
        if visit.is_original or visit.kind is Kind.PROCESS:
            return
        if visit.same_as:
            self._add(visit, Entry(path=visit.place.path, form=Form.ALIAS, same_as=visit.same_as))
        elif visit.kind is Kind.MODULE:
            self._add_late(visit)

    # ---- data

    def _add_data(self, visit: Visit) -> None:
        place = visit.place
        value = place.value
        if not self._may_have_changed(visit):
            self._note_unchanged(visit)
            return
        if self._belongs_to_job(visit) or self._is_spent_output(place):
            if type(value) in (int, float) and self._rules.is_sum_of_times(place.site):
                self._selection.times.append(visit)
            return
        is_tensor = isinstance(value, torch.Tensor)
        entry = self._entry(
            visit,
            requires_grad=is_tensor and value.is_leaf and value.requires_grad,
            is_generator=self._search.kinds.of(place.owner) is Kind.GENERATOR,
        )
        # Parameters can be restored, but only in place.
        may_have_parameters = entry.reuse is Reuse.ALL and _has_only_tensors(value)
        content = value.detach() if is_tensor else value
        if (may_have_parameters or self._search.kinds.is_data(value)) and can_be_saved(content):
            self._add(visit, entry, content)
        elif place.path in self._changed:
            self._add_late(visit)

    def _is_spent_output(self, place: Place) -> bool:
        """Return whether this has large activations that the next step will compute anew."""
        items = self._search.kinds.items_of(place.value) or [place.value]
        tensors = (it for it in itertools.islice(items, SAMPLED_ITEMS) if torch.is_tensor(it))
        is_output = any(it.grad_fn is not None and it.numel() > SAMPLE_ELEMENTS for it in tensors)
        return is_output and (
            not place.is_needed or self._search.temporaries.has_attribute(place.site)
        )

    def _may_have_changed(self, visit: Visit) -> bool:
        place = visit.place
        if place.path in self._changed or visit.kind not in _DATA_KINDS:
            return True
        if is_sampled(place.value) and self._search.script.is_written_in_loop(place.site):
            return True
        return self._has_changed_inputs(visit)

    def _note_unchanged(self, visit: Visit) -> None:
        place = visit.place
        value = place.value
        script = self._search.script
        if not (place.is_carried and self._search.is_near(place)) or place.is_view:
            return
        is_empty = type(value) in (list, dict, set) and not value
        is_small = is_empty or type(value) in SCALARS
        is_assigned = is_small and script.is_assigned_in_loop(place.site)
        is_filled = is_empty and script.is_written_in_loop(place.site)
        if (is_assigned or is_filled) and can_be_saved(value):
            self._selection.unchanged.append(visit)
        elif type(value) not in SCALARS:
            self._selection.other_unchanged.append(visit)

    def _belongs_to_job(self, visit: Visit) -> bool:
        place = visit.place
        if place.is_view or visit.is_in_scheduler or place.is_among(self._search.forced):
            return False
        if self._rules.is_set_by_signal(place.site):
            return True
        value = place.value
        # Such a flag may say that the cache is filled.
        if _is_flag_elsewhere(visit) and place.other_file in self._files_with_caches:
            return True
        if self._search.kinds.of(place.owner) is Kind.CLOSED and self._describes_cache(place):
            return True
        first_value = visit.mark.value if visit.mark is not None else None
        if visit.kind is Kind.CONSTANT or type(value) is tuple:
            is_guard = type(value) is bool or self._rules.tracked_blocks(place.site)
            if is_guard and self._search.guards.must_run_again(place, first_value, self._made):
                return True
        ending = self._rules.ending_value(place.site, is_bool=type(value) is bool)
        ends_loop = ending is not None and (
            visit.kind is not Kind.CONSTANT or bool(value) is ending
        )
        if ends_loop and self._rules.is_decided_by_job(place.site, self._search.ignored):
            return True
        # The script may need an earlier time, if it begins without one and does not test for that.
        has_start = first_value is not None and first_value is not UNBOUND
        return self._rules.is_clock(place.site) and (
            has_start or self._rules.is_optional(place.site)
        )

    def _describes_cache(self, place: Place) -> bool:
        """Return whether a dataset's number may say what it has loaded, which no resume restores."""
        readers = self._search.script.names_used_by(("__getitem__", "__getitems__", "__len__"))
        rules = self._rules
        return rules.is_assigned_by(place.site, readers) or bool(rules.tracked_blocks(place.site))

    @functools.cached_property
    def _changed_inputs(self) -> set[str]:
        """The names of what a resume cannot put back to what the start of the epoch has seen."""
        names = set()
        for visit in self._walk.visits:
            place = visit.place
            is_changed = place.is_carried and place.path in self._changed
            is_scheduling = visit.kind is Kind.OPEN and is_scheduler(place.value)
            is_training = visit.kind in (Kind.MODULE, Kind.OPTIMIZER) or is_scheduling
            if is_training or (is_changed and visit.kind is not Kind.CONSTANT):
                names.add(place.site.key.lstrip("."))
        return names

    @functools.cached_property
    def _made(self) -> MadeObjects:
        made = MadeObjects(mutable=self._changed_inputs)
        for visit in self._walk.visits:
            place = visit.place
            key = place.site.key.lstrip(".")
            if visit.kind is Kind.CLOSED:
                made.loaders.add(key)
            if visit.kind in _DATA_KINDS:
                if place.path in self._changed and place.is_carried:
                    made.changed.add(key)
            elif visit.is_original or place.value is UNBOUND:
                continue
            elif visit.kind is Kind.PROCESS:
                made.resources.add(key)
            elif self._has_state(visit):
                made.stateful.add(key)
            else:
                made.stateless.add(key)
        made.changed |= made.stateful
        return made

    def _has_state(self, visit: Visit) -> bool:
        """Return whether the training may change this object, so that a new one would differ."""
        value = visit.place.value
        if visit.kind is Kind.MODULE:
            return next(value.parameters(), None) is not None
        return visit.kind in (Kind.OPTIMIZER, Kind.GENERATOR, Kind.OPEN)

    def _has_changed_inputs(self, visit: Visit) -> bool:
        """Return whether the start of the epoch has computed this from values that have changed."""
        place = visit.place
        if place.is_carried:
            return False
        if len(place.path) > 1:
            has_changed_inputs = place.path[:-1] in self._with_changed_inputs
        else:
            inputs = self._rules.inputs_of(place.site)
            # `config.model.width` is a setting, whatever its parts are called.
            names = (name for it in inputs for name in (it[:1] if _is_setting(it) else it))
            has_changed_inputs = not self._changed_inputs.isdisjoint(names)
        if has_changed_inputs:
            self._with_changed_inputs.add(place.path)
        return has_changed_inputs

    # ---- modules and optimizers

    def _add_state(self, visit: Visit) -> None:
        value = visit.place.value
        is_module = visit.kind is Kind.MODULE
        has_parameters = not is_module or bool(self._walk.passed.outline_of(value).parameters)
        is_changed = self._has_changed_inputs(visit) or visit.place.path in self._changed
        entry = self._entry(visit, form=Form.STATE, class_name=type(value).__name__)
        if not visit.is_original and is_module and has_parameters and self._has_twin(visit):
            entry = self._entry(
                visit, form=Form.STATE, class_name=entry.class_name, signature=shapes_of(value)
            )
        elif not (visit.is_original or is_module) and (
            recipe := recipe_of(value, self._search.objects.modules)
        ):
            entry = self._entry(visit, form=Form.STATE, class_name=entry.class_name, recipe=recipe)
        elif not visit.is_original:
            self._add_late(visit, has_state=has_parameters)
        if is_changed and has_parameters:
            self._add(visit, entry, adapter_for(value, self._search.objects.modules).state())

    def _has_twin(self, visit: Visit) -> bool:
        """Return whether a resume can copy another module, as for `best = copy.deepcopy(model)`."""
        module = visit.place.value
        if any(id(it) in self._walk.passed.ids or is_sharded(it) for it in module.parameters()):
            return False
        others = (
            it.place.value for it in self._walk.visits if it.is_original and it.kind is Kind.MODULE
        )
        candidates = [*self._search.objects.modules.values(), *others]
        return twin_among(candidates, type(module).__name__, shapes_of(module)) is not None

    # ---- late objects

    def _add_late(self, visit: Visit, *, has_state: bool = False) -> None:
        place = visit.place
        rules = self._rules
        if self._search.is_foreign(place):
            self._note_late_elsewhere(visit, has_state=has_state)
            return
        if (
            visit.is_in_new
            or not place.is_needed
            or self._search.temporaries.has_attribute(place.site)
        ):
            return
        is_of_epoch = self._changes.is_of_epoch(place)
        if self._search.kinds.is_of_process(place.value):
            is_unbound = visit.mark is not None and visit.mark.value is UNBOUND
            if is_unbound and not is_of_epoch and not rules.is_optional(place.site):
                self._selection.lost_resources.append(visit)
            return
        has_state |= hasattr(type(place.value), "load_state_dict") and visit.kind is Kind.OPEN
        has_state |= visit.kind is Kind.GENERATOR
        if rules.is_made_on_demand(place.site) and not has_state:
            return
        mark = visit.mark
        entry = Entry(
            path=place.path,
            form=Form.LATE,
            class_name=type(place.value).__name__,
            signature=description_of(place.value),
            has_state=has_state,
            first_signature=mark.description if mark and mark.type is type(place.value) else None,
        )
        self._add(visit, entry)
        if rules.is_made_on_demand(place.site):
            is_made_again = place.path in self._changes.made_at_epoch_start
        elif rules.is_behind_tracker(place.site):
            is_made_again = not has_state or place.path in self._changes.made_at_epoch_start
        else:
            is_made_again = self._changes.is_recent(place) and rules.may_be_made_again(place.site)
        if not (is_of_epoch or is_made_again):
            self._selection.lost.append(visit)

    def _note_late_elsewhere(self, visit: Visit, *, has_state: bool) -> None:
        place = visit.place
        kinds = self._search.kinds
        self._files_with_caches.add(place.other_file)
        is_in_cache = visit.is_in_new or Kind.CONTAINER in (visit.kind, kinds.of(place.owner))
        if is_in_cache or not self._search.is_near(place) or kinds.is_of_process(place.value):
            return
        if has_state or not self._rules.is_made_on_demand(place.site):
            self._selection.lost_elsewhere.append(visit)


def _is_flag_elsewhere(visit: Visit) -> bool:
    return bool(visit.place.other_file) and type(visit.place.value) is bool


def adapter_for(value: Any, modules: Mapping[str, torch.nn.Module]) -> Adapter:
    """Return an adapter that calls no `state_dict()` of the script, which may be a collective."""
    if isinstance(value, torch.optim.Optimizer):
        return OptimizerAdapter(value, modules)
    is_standard = all(type(it).state_dict is torch.nn.Module.state_dict for it in value.modules())
    return adapter_of(value) if is_standard else FlatModuleAdapter(value)


def shapes_of(module: torch.nn.Module) -> int:
    shapes = [(name, tuple(it.shape), it.dtype) for name, it in module.named_parameters()]
    return xxhash.xxh3_64_intdigest(repr(shapes).encode())


def twin_among(
    modules: list[torch.nn.Module], class_name: str, shapes: int
) -> torch.nn.Module | None:
    """Return one of these modules or of their layers that has this class and these shapes."""
    layers = (it for module in modules for it in module.modules())
    return next(
        (it for it in layers if type(it).__name__ == class_name and shapes_of(it) == shapes), None
    )


def _is_setting(chain: Chain) -> bool:
    return any(it in SETTINGS for it in chain[:2])


def _has_only_tensors(value: Any) -> bool:
    items = values_of(value) if isinstance(value, dict | list | tuple) else [value]
    return all(isinstance(it, torch.Tensor) for it in items)


def can_be_saved(value: object) -> bool:
    """A value that the script has not passed must never end the saving of those that it has."""
    try:
        if type(value) not in (int, float, bool, bytes, type(None)):
            check_travels(Encoder(calls_state_dict=False).encode({"": value}))
    except ConfigError:
        return False
    return True
