"""Warns, before anything fails, about loaders and passed values that a resume would not restore."""

import contextlib
from collections.abc import Collection

from torch.utils.data import DataLoader

from everstep.errors import ConfigError
from everstep.state.contents.adapters import adapter_of
from everstep.state.contents.encoder import Encoder
from everstep.state.inspection.script_variables import find_objects
from everstep.state.objects import Objects
from everstep.state.stateful import has_state_dict

_CREATED_LATE = (
    "{} was created within the loop and is no plain data, so a resume would fail to restore it. "
    "Create it before the loop. Only a new training can instead keep plain data there, such as a "
    "copy of its state_dict()"
)
_PERSISTENT = (
    "{} has persistent workers, whose random state a resume from memory would not restore. If they "
    "draw no random numbers, pass generator=torch.Generator() to that DataLoader. Otherwise set "
    "persistent_workers=False"
)


class Unrestorable:
    """Looks at the script's loaders at the first save, and at the passed dicts at each save."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._has_searched = False
        self._paths_at_start = set(self._required_paths())

    def warnings(self, restored: Collection[object]) -> list[str]:
        """Call this after each save. `restored` has the loaders that are saved with the position."""
        late = [it for it in self._required_paths() if it not in self._paths_at_start]
        warnings = [_CREATED_LATE.format(it) for it in late[:1]]
        if not self._has_searched:
            self._has_searched = True
            warnings += self._about_loaders(restored)
        return warnings

    def _required_paths(self) -> list[str]:
        """Return where the dicts and plain objects have a value that only the script can make."""
        encoder = Encoder(calls_state_dict=False)
        for name, it in self._objects.by_name.items():
            if not has_state_dict(it):
                # The save reports a value that cannot be saved.
                with contextlib.suppress(ConfigError):
                    encoder.encode(adapter_of(it).state(), name)
        return encoder.required_paths

    def _about_loaders(self, restored: Collection[object]) -> list[str]:
        return [
            _PERSISTENT.format(variable)
            for variable, loader in find_objects((DataLoader,)).items()
            if _draws_seed_once(loader) and not any(loader is it for it in restored)
        ]


def _draws_seed_once(loader: object) -> bool:
    """Return whether the loader seeds persistent workers from torch's global generator."""
    # A subclass may have skipped the constructor.
    settings = vars(loader)
    return bool(settings.get("persistent_workers")) and settings.get("generator") is None
