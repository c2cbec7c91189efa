"""Warns, before anything fails, about state that a resume from memory would not restore.

A script may forget to pass an object, such as a scheduler or an EMA, to es.MemoryCheckpointer. Rank
0 looks for such objects after its saves. The *given* objects are those that were passed.
"""

import contextlib
from collections.abc import Collection, Iterable
from typing import Any

from torch.nn import Module
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from everstep.errors import ConfigError
from everstep.memory.contents import deepspeed, tags
from everstep.memory.contents.adapters import adapter_of
from everstep.memory.contents.encoder import Encoder
from everstep.memory.objects import Objects
from everstep.state.inspection.saved_values import SavedValues
from everstep.state.inspection.script_variables import STATEFUL, find_objects
from everstep.state.inspection.stateful_objects import HasStateDict, StatefulObjects
from everstep.state.inspection.unsaved_objects import UnsavedObjects
from everstep.state.stateful import has_state_dict
from everstep.torch_private.loaders import LoaderIterator

_NOT_REGISTERED = (
    "{} ({}) changes during training and is not registered, so a resume from memory would not "
    "restore it. Add it to the dict of es.MemoryCheckpointer"
)
_OWN_ITERATOR = (
    "{} would start at its first batch again after a resume from memory. If it has the training "
    "data, create it with memory.iter(loader)"
)
_CREATED_LATE = (
    "{} was created within the loop and is no plain data, so a resume would fail to restore it. "
    "Create it before the loop, or keep only its state there, such as a copy of its state_dict()"
)
_PERSISTENT = (
    "{} has persistent workers, whose random state a resume from memory would not restore. If they "
    "draw no random numbers, pass generator=torch.Generator() to that DataLoader. Otherwise set "
    "persistent_workers=False"
)


class ForgottenState:
    """Searches the script's variables at the first save, and looks for changes at later ones."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._given = list(objects.by_name.values())
        # `_unsaved` watches torch's own kinds of objects, and `_others` those of other classes.
        self._unsaved = UnsavedObjects()
        self._others = StatefulObjects()
        self._has_searched = False
        self._paths_at_start = set(self._required_paths())

    def warnings(self, state: dict[str, object], restored: Collection[object]) -> list[str]:
        """Call this after each save, with its state, which it may empty.

        `restored` has the loaders that are saved with the position.
        """
        late = [it for it in self._required_paths() if it not in self._paths_at_start]
        warnings = [_CREATED_LATE.format(it) for it in late[:1]]
        if not self._has_searched:
            self._has_searched = True
            return warnings + self._search(self._take_values(state), restored)
        changed = self._others.take_changed()
        if self._unsaved.is_watching:
            changed |= self._unsaved.take_changed(self._given)
        return warnings + [_NOT_REGISTERED.format(*names) for names in changed.items()]

    def _required_paths(self) -> list[str]:
        """Return where the dicts and plain objects have a value that only the script can make."""
        encoder = Encoder(calls_state_dict=False)
        for name, it in self._objects.by_name.items():
            if not has_state_dict(it):
                # The save reports a value that cannot be saved.
                with contextlib.suppress(ConfigError):
                    encoder.encode(adapter_of(it).state(), name)
        return encoder.required_paths

    def _take_values(self, state: dict[str, object]) -> SavedValues:
        """Note what the state has, including the objects within the given ones, and drop it."""
        owners = self._objects.by_name
        # Only one rank gets here, and `state_dict()` may be a collective.
        encoder = Encoder(calls_state_dict=False)
        saved = SavedValues(encoder.encode({it: _own_part(state[it]) for it in owners}), owners)
        nested = list(filter(has_state_dict, encoder.instances))
        self._given += [*nested, *find_objects(STATEFUL, filter(_is_opaque, nested)).values()]
        for engine in list(filter(deepspeed.is_engine, self._given)):
            self._given += [deepspeed.optimizer_of(engine), *deepspeed.parts_of(engine).values()]
        del encoder
        state.clear()
        saved.state_dropped()
        return saved

    def _search(self, saved: SavedValues, restored: Collection[object]) -> list[str]:
        """Start watching the script's other objects, and return the warnings that are due now.

        Schedulers, loaders and their iterators are reported at once. Any other object is reported
        by a later call of `warnings`, if it has changed.
        """
        self._unsaved.search(saved, self._given)
        self._watch_others(saved, restored)
        warnings = []
        for variable, found in find_objects((LRScheduler, DataLoader)).items():
            if isinstance(found, LRScheduler):
                if not any(_may_save(it, found) for it in self._given):
                    warnings.append(_NOT_REGISTERED.format(variable, type(found).__name__))
            elif _draws_seed_once(found) and not any(found is it for it in restored):
                warnings.append(_PERSISTENT.format(variable))
        if not self._may_save_data(restored):
            warnings += map(_OWN_ITERATOR.format, find_objects((LoaderIterator,)))
        return warnings

    def _watch_others(self, saved: SavedValues, restored: Collection[object]) -> None:
        """Watch the objects with `state_dict()` that are not torch's own, such as an EMA."""
        engines = filter(deepspeed.is_engine, self._given)
        covered = {*map(id, self._given), *_ids_within([*restored, *engines])}
        covered.update(id(_owner_of_state(it)) for it in filter(has_state_dict, self._given))
        held = _ids_within(it for it in self._given if not isinstance(it, Module))
        for variable, found in find_objects((HasStateDict,)).items():
            # A second loader is usually for validation, and starts anew each time.
            is_other_data = isinstance(found, Iterable) and self._may_save_data(restored)
            is_torchs = isinstance(found, (*STATEFUL, LRScheduler))
            if not (id(found) in covered or is_other_data or is_torchs):
                self._others.watch(variable, found, saved, is_held=id(found) in held)

    def _may_save_data(self, restored: Collection[object]) -> bool:
        """Return whether a loader or a given object may save the position in the training data."""
        return bool(restored) or any(map(_is_opaque, self._given))


def _ids_within(roots: Iterable[object]) -> set[int]:
    return set(map(id, find_objects((HasStateDict,), roots).values()))


def _owner_of_state(given: Any) -> object:
    """Return the object that `given` saves and restores: it may pass on another's two methods."""
    saved = getattr(given.state_dict, "__self__", given)
    return saved if saved is getattr(given.load_state_dict, "__self__", given) else given


def _own_part(state: Any) -> object:
    """Omit an optimizer's parameters. Their module must still be passed, for its buffers."""
    return state.content["state_dict"] if isinstance(state.tag, tags.OptimizerTag) else state


def _may_save(given: object, scheduler: LRScheduler) -> bool:
    """Return whether the state of this object may include the scheduler's."""
    if isinstance(given, LRScheduler):
        return getattr(given, "optimizer", None) is getattr(scheduler, "optimizer", None)
    return _is_opaque(given)


def _is_opaque(given: object) -> bool:
    """Return whether the object has a state that may include anything."""
    return has_state_dict(given) and not isinstance(given, (*STATEFUL, LRScheduler))


def _draws_seed_once(loader: object) -> bool:
    """Return whether the loader seeds persistent workers from torch's global generator."""
    # A subclass may have skipped the constructor.
    settings = vars(loader)
    return bool(settings.get("persistent_workers")) and settings.get("generator") is None
