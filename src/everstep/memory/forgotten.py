"""Warns, before anything fails, about state that a resume from memory would not restore."""

from collections.abc import Collection

from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from everstep.collectives.torch_private.loaders import LoaderIterator
from everstep.inspection.saved_values import SavedValues
from everstep.inspection.script_variables import STATEFUL, find_objects
from everstep.inspection.unsaved_objects import UnsavedObjects
from everstep.memory.objects import Objects
from everstep.recovery.seeker import is_stateful

_NOT_REGISTERED = (
    "{} ({}) changes during training and is not registered, so a resume from memory would not "
    "restore it. Add it to the dict of es.MemoryCheckpointer"
)
_OWN_ITERATOR = (
    "{} would start at its first batch again after a resume from memory. If it has the training "
    "data, write the loop with memory.enumerate(loader)"
)
_PERSISTENT = (
    "{} has persistent workers, whose random state a resume from memory would not restore. If they "
    "draw no random numbers, pass generator=torch.Generator() to that DataLoader. Otherwise set "
    "persistent_workers=False"
)


class ForgottenState:
    """Searches the script's variables at the first save, and looks for changes at later ones."""

    def __init__(self, objects: Objects) -> None:
        self._given = list(objects.by_name.values())
        self._unsaved = UnsavedObjects()

    def search(self, saved: SavedValues, restored: Collection[object]) -> list[str]:
        """Return the first warnings. `restored` has the loader of the training loop."""
        self._unsaved.search(saved, self._given)
        warnings = []
        for variable, found in find_objects((LRScheduler, DataLoader)).items():
            if isinstance(found, LRScheduler):
                if not any(_may_save(it, found) for it in self._given):
                    warnings.append(_NOT_REGISTERED.format(variable, type(found).__name__))
            elif _draws_seed_once(found) and not any(found is it for it in restored):
                warnings.append(_PERSISTENT.format(variable))
        if not restored and not any(map(_is_opaque, self._given)):
            warnings += map(_OWN_ITERATOR.format, find_objects((LoaderIterator,)))
        return warnings

    def look(self) -> list[str]:
        if not self._unsaved.is_watching:
            return []
        changed = self._unsaved.take_changed(self._given)
        return [_NOT_REGISTERED.format(*names) for names in changed.items()]


def _may_save(given: object, scheduler: LRScheduler) -> bool:
    """Return whether the state of this object may include the scheduler's."""
    if isinstance(given, LRScheduler):
        return getattr(given, "optimizer", None) is getattr(scheduler, "optimizer", None)
    return _is_opaque(given)


def _is_opaque(given: object) -> bool:
    """Return whether the object has a state that may include anything."""
    return is_stateful(given) and not isinstance(given, (*STATEFUL, LRScheduler))


def _draws_seed_once(loader: object) -> bool:
    # A subclass may have skipped the constructor.
    settings = vars(loader)
    return bool(settings.get("persistent_workers")) and settings.get("generator") is None
