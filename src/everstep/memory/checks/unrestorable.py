"""Warns, before anything fails, about passed values that a resume would not restore."""

import contextlib

from everstep.errors import ConfigError
from everstep.state.contents.adapters import adapter_of
from everstep.state.contents.encoder import Encoder
from everstep.state.objects import Objects
from everstep.state.stateful import has_state_dict

_CREATED_LATE = (
    "{} was created within the loop and is no plain data, so a resume would fail to restore it. "
    "Create it before the loop. Only a new training can instead keep plain data there, such as a "
    "copy of its state_dict()"
)


class Unrestorable:
    """Looks at the passed dicts at each save."""

    def __init__(self, objects: Objects) -> None:
        self._objects = objects
        self._paths_at_start = set(self._required_paths())

    def warnings(self) -> list[str]:
        """Call this after each save."""
        late = [it for it in self._required_paths() if it not in self._paths_at_start]
        return [_CREATED_LATE.format(it) for it in late[:1]]

    def _required_paths(self) -> list[str]:
        """Return where the dicts and plain objects have a value that only the script can make."""
        encoder = Encoder(calls_state_dict=False)
        for name, it in self._objects.by_name.items():
            if not has_state_dict(it):
                # The save reports a value that cannot be saved.
                with contextlib.suppress(ConfigError):
                    encoder.encode(adapter_of(it).state(), name)
        return encoder.required_paths
