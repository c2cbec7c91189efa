"""Puts the saved values back into the script's places."""

import copy
import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import torch

from everstep.state.contents import tags
from everstep.state.contents.adapters import load_completely
from everstep.state.contents.in_place import overwrite, refill
from everstep.state.contents.wrappers import WRAPPER_CLASSES, is_wrapper
from everstep.state.found.fingerprints import description_of
from everstep.state.found.kinds import Kind
from everstep.state.found.new_optimizers import Recipe, groups_in, make_optimizer
from everstep.state.found.passed import Passed
from everstep.state.found.places import Place, passed_places
from everstep.state.found.record import Entry, Form, Path, Record, Reuse
from everstep.state.found.saving import adapter_for, shapes_of, twin_among
from everstep.state.found.search import Search
from everstep.state.found.variables import UNBOUND
from everstep.state.found.views import Views
from everstep.state.manifest import Tagged


class Resolver:
    """Finds the places that saved paths name, as the script is now."""

    def __init__(self, search: Search, passed: Passed | None = None) -> None:
        self._search = search
        self._passed = passed or Passed(search.objects, search.kinds)
        variables = search.variables.of_frames(may_end=True)
        roots = [*map(Place.of, variables), *passed_places(self._passed)]
        self._places = {it.path: it for it in reversed(roots)}
        self._opened: set[Path] = set()

    def place_of(self, path: Path) -> Place | None:
        """Return None if the script has no such place, or if it is ignored."""
        search = self._search
        if search.ignored.has(path):
            return None
        if path in self._places:
            return self._places[path]
        if len(path) == 1:
            variable = search.variables.global_named(path[0])
            return None if variable is None else self._places.setdefault(path, Place.of(variable))
        owner = self.place_of(path[:-1])
        if owner is None:
            return None
        if owner.path not in self._opened:
            self._opened.add(owner.path)
            self._places |= {it.path: it for it in search.members.of(owner, self._passed)}
        place = self._places.get((*owner.path, path[-1])) or search.members.new(owner, path[-1])
        if place is None:
            return None
        # A module's member has another key if the script has added or removed a wrapper.
        place = self._places.get(place.path, place)
        return None if place.is_among(search.ignored) else place

    def modules(self) -> list[torch.nn.Module]:
        variables = self._search.variables.read(may_end=True)
        values = [*(it.value for it in self._places.values()), *(it.value for it in variables)]
        return [it for it in values if issubclass(type(it), torch.nn.Module)]


@dataclasses.dataclass
class Load:
    """One load of the entries. Call `current`, read the state into its result, and call `finish`."""

    search: Search
    record: Record
    is_final: bool
    # This says whether to load an entry into its place.
    is_wanted: Callable[[Entry, Place], bool]
    restored: list[tuple[Entry, Place]] = dataclasses.field(default_factory=list)
    # The script has no place for these.
    missing: list[Entry] = dataclasses.field(default_factory=list)

    def current(self) -> dict[str, object]:
        """Return what the load may overwrite in place, under the names of the entries to read."""
        resolver = Resolver(self.search)
        state: dict[str, object] = {}
        # The script has yet to make the modules and optimizers at these paths.
        absent: set[Path] = set()
        for entry in self.record.entries:
            if entry.form not in (Form.DATA, Form.STATE):
                continue
            place = resolver.place_of(entry.path)
            if place is not None and not self.is_wanted(entry, place):
                continue
            if entry.path[:-1] in absent:
                continue
            if place is not None and entry.form is Form.STATE:
                place = self._with_object(entry, place, resolver)
                if place is None:
                    absent.add(entry.path)
            if place is None:
                self.missing.append(entry)
                continue
            self.restored.append((entry, place))
            state[entry.name] = Tagged(tags.FoundTag(), self._content_of(entry, place))
        return state

    def _with_object(self, entry: Entry, place: Place, resolver: Resolver) -> Place | None:
        """Return the place if it has a module or an optimizer that can take the state."""
        has_object = type(place.value).__name__ == entry.class_name
        if entry.recipe is not None:
            return self._with_optimizer(entry, entry.recipe, place)
        if not entry.signature:
            # The object that the place began with must not take the state of a late one.
            late = (it for it in self.record.entries if it.form is Form.LATE)
            is_made = all(
                is_made_again(self.search, it, place) for it in late if it.path == entry.path
            )
            # The script may have added or removed DDP or `torch.compile`.
            is_module = self.search.kinds.of(place.value) is Kind.MODULE
            has_wrapper = is_wrapper(place.value) or entry.class_name in WRAPPER_CLASSES
            return place if (has_object or (is_module and has_wrapper)) and is_made else None
        # The loop has made this module. The one that the place began with may have other uses.
        mark = self.search.changes.marks.get(place.path)
        is_own = has_object and not (mark is not None and mark.is_of(place.value))
        if not (is_own and shapes_of(place.value) == entry.signature):
            twin = twin_among(resolver.modules(), entry.class_name, entry.signature)
            if twin is None:
                return None
            place.value = copy.deepcopy(twin)
            place.put(place.value)
        return place

    def _with_optimizer(self, entry: Entry, recipe: Recipe, place: Place) -> Place | None:
        """Return the place of an optimizer that the loop has made. The final load makes it again."""
        objects = self.search.objects
        has_optimizer = (
            type(place.value).__name__ == entry.class_name
            and groups_in(place.value, objects.modules) == recipe.groups
            and not any(place.value is it for it in objects.by_name.values())
        )
        if not has_optimizer:
            # Until then the script may make it itself, with its hooks and its scheduler.
            if not self.is_final:
                return None
            place.value = make_optimizer(entry.class_name, recipe, objects.modules)
            place.put(place.value)
        return place

    def _reuse_of(self, entry: Entry) -> Reuse:
        return Reuse.NOTHING if entry.is_of_epoch and not self.is_final else entry.reuse

    def _content_of(self, entry: Entry, place: Place) -> object:
        if entry.form is Form.STATE:
            return adapter_for(place.value, self.search.objects.modules).state()
        value = place.value
        if isinstance(value, torch.Tensor):
            return value.detach() if self._reuse_of(entry) is Reuse.ALL else None
        is_reused = self._reuse_of(entry) is Reuse.ALL and self.search.kinds.items_of(value)
        return value if is_reused else _empty_like(value)

    def finish(self, state: Mapping[str, Any]) -> None:
        """Put the values of the decoded state into their places."""
        views = Views()
        for entry, place in self.restored:
            if entry.form is Form.STATE:
                saved = state[entry.name].content
                adapter = adapter_for(place.value, self.search.objects.modules)
                load_completely(adapter, saved, ".".join(entry.path))
                if isinstance(place.value, torch.nn.Module):
                    views.add(saved.content, adapter.state().content)
        for entry, place in self.restored:
            if entry.form is not Form.DATA:
                continue
            saved = state[entry.name].content
            if place.is_view and entry.path[-1] == "buffers":
                views.add(saved, place.value)
            elif self._reuse_of(entry) is not Reuse.ALL:
                saved = views.attached(saved)
            is_reused = self._reuse_of(entry) is not Reuse.NOTHING and not place.is_view
            value = _refilled(place.value, saved) if is_reused else saved
            if isinstance(value, torch.Tensor) and value.is_leaf:
                value.requires_grad_(entry.requires_grad)
            if value is not place.value or place.is_view:
                place.put(value)
        self._restore_aliases()

    def _restore_aliases(self) -> None:
        resolver = Resolver(self.search)
        for entry in (it for it in self.record.entries if it.form is Form.ALIAS):
            place = resolver.place_of(entry.path)
            other = resolver.place_of(entry.same_as)
            if place is None or other is None or other.value is UNBOUND:
                continue
            if self.is_wanted(entry, place):
                place.put(other.value)
                self.restored.append((entry, place))


def is_made_again(search: Search, entry: Entry, place: Place) -> bool:
    """Return whether the script has made a late object again, within its loop or before it."""
    if type(place.value).__name__ != entry.class_name:
        return False
    mark = search.changes.mark_of(place)
    if mark is None or not mark.is_of(place.value) or entry.first_signature is None:
        return True
    return entry.first_signature != entry.signature == description_of(place.value)


def _empty_like(value: object) -> object:
    """Return what tells the decoder the factory of a defaultdict, which may be a lambda."""
    factory = getattr(value, "default_factory", None) if isinstance(value, dict) else None
    return None if factory is None else type(value)(factory)  # type: ignore[call-arg]


def _refilled(current: Any, saved: Any) -> Any:
    if isinstance(current, torch.Tensor) and isinstance(saved, torch.Tensor):
        if (current.shape, current.dtype, current.device) != (
            saved.shape,
            saved.dtype,
            saved.device,
        ):
            return saved
        overwrite(current, saved)
        return current
    return refill(current, saved)
