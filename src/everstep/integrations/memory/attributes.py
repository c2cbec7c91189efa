"""Warns about attributes that change under a trainer, and that the search does not save.

Those are the attributes of a trainer's subclass, which the adapter partly owns, and those of a
library's callback. Rank 0 checks them at each save.
"""

import collections
import dataclasses
import itertools
import sys
import sysconfig
from collections.abc import Collection

import torch

from everstep.state.checksums import tensor_checksums
from everstep.state.inspection.parameter_bytes import samples_of
from everstep.state.objects import Objects
from everstep.state.random_state import get_state, is_generator
from everstep.state.stateful import has_state_dict

# These bound the sample that is taken of each attribute: how deeply containers are followed, how
# many of their last items are taken, and about how many elements of a NumPy array.
DEPTH_MAX = 3
ITEMS_MAX = 8
ELEMENTS_MAX = 256

# The callbacks of these packages save what they need, or their adapter does.
_LIBRARIES = ("everstep", "lightning", "pytorch_lightning", "torchtitan", "transformers")
_INSTALLED = ("site-packages", "dist-packages", sysconfig.get_path("stdlib"))
_NOT_SAVED = (
    "training changes {}, which a resume from memory would not restore. If the result depends on "
    "that, define {} in that class, or keep the state in a dict that you pass as `objects`"
)


@dataclasses.dataclass
class _Watched:
    owner: object
    ignored: set[str]
    samples: dict[str, object] = dataclasses.field(default_factory=dict)


class UnsavedAttributes:
    """Compares the attributes at each save with those at the previous one."""

    def __init__(self) -> None:
        self._watched: list[_Watched] = []

    def watch(self, owner: object, ignored: Collection[str] = ()) -> None:
        if type(owner).__module__.partition(".")[0] not in _LIBRARIES:
            self._watched.append(_Watched(owner, set(ignored)))

    def forget(self, owners: Collection[object]) -> None:
        ids = set(map(id, owners))
        self._watched = [it for it in self._watched if id(it.owner) not in ids]

    def look(self, objects: Objects) -> list[str]:
        """Return a warning for each owner with a changed attribute.

        Sampling a CUDA tensor synchronizes its device.
        """
        saved = set(map(id, objects.by_name.values()))
        saved.update(id(it) for values in objects.dicts().values() for it in values.values())
        for it in objects.by_name.values():
            if isinstance(it, torch.nn.Module) and self._watched:
                saved.update(map(id, itertools.chain(it.parameters(), torch.nn.Module.buffers(it))))
        # An attribute may refer to another owner, which gets its own warning.
        known = saved | {id(it.owner) for it in self._watched}
        warnings = []
        for watched in self._watched:
            owner = watched.owner
            is_module = isinstance(owner, torch.nn.Module)
            # A module's `state_dict()` omits plain attributes, so even a saved one is checked.
            if id(owner) in saved and not is_module:
                continue
            before = watched.samples
            watched.samples = {
                name: _sample(value, known, DEPTH_MAX)
                for name, value in list(getattr(owner, "__dict__", {}).items())
                if name not in watched.ignored
            }
            changed = [name for name, it in watched.samples.items() if before.get(name, it) != it]
            if changed:
                watched.ignored.update(changed)
                names = ", ".join(f"{type(owner).__name__}.{name}" for name in changed)
                methods = "state_dict() and load_state_dict()"
                if is_module:
                    methods = "get_extra_state() and set_extra_state()"
                warnings.append(_NOT_SAVED.format(names, methods))
        return warnings


def _sample(value: object, saved: set[int], depth: int) -> object:
    """Return something small that changes with the value, or None if that is saved or unknown."""
    if isinstance(value, int | float | str):
        # NaN would differ from itself.
        return repr(value)
    if id(value) in saved or not depth:
        return None
    if is_generator(value):
        return get_state(value)
    # In-memory checkpoints require NumPy, and state/random_state.py has imported it.
    if isinstance(value, sys.modules["numpy"].ndarray):
        return value.flat[:: max(1, value.size // ELEMENTS_MAX)].tobytes()
    if isinstance(value, torch.Tensor):
        samples = samples_of([value.detach()]).values()
        return [tensor_checksums({"": it}) for it in samples]
    if isinstance(value, torch.nn.Module):
        value = [it for it in value.parameters() if id(it) not in saved]
    elif isinstance(value, dict):
        value = list(value.values())
    elif has_state_dict(value) or _is_of_script(type(value)):
        value = list(getattr(value, "__dict__", {}).values())
    if isinstance(value, list | tuple | collections.deque):
        last = itertools.islice(reversed(value), ITEMS_MAX)
        return len(value), [_sample(it, saved, depth - 1) for it in last]
    return None


def _is_of_script(kind: type) -> bool:
    """Return whether the user's own code defines this class.

    The objects of installed libraries, such as loggers and progress bars, change all the time.
    """
    file = getattr(sys.modules.get(kind.__module__), "__file__", None)
    is_known_library = kind.__module__.partition(".")[0] in _LIBRARIES
    return file is not None and not is_known_library and not any(it in file for it in _INSTALLED)
