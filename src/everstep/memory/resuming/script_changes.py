"""Keeps what the script changes between `restore()` and its loop, or says that it cannot.

For example, a script may lower the learning rate after `MemoryCheckpointer.restore()`.

The loop loads the checkpoint again, to undo the code at the start of an epoch. Settings
(state/object_settings.py) are put back after each such load. Any other change to the saved state is
undone, as in an undisturbed run.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from everstep.memory.loaded_tensors import (
    COMPARED_BYTES_MIN,
    LoadedTensors,
    RegionChecksums,
    region_checksums,
)
from everstep.memory.state_files import keys_of
from everstep.state.contents.encoder import Encoder
from everstep.state.layout import as_bytes, lay_out
from everstep.state.manifest import encode
from everstep.state.object_settings import Setting, Table, differ, settings_in, tables_of
from everstep.state.objects import Objects

_MISSING = object()


class _Checksums(NamedTuple):
    """Describes the state of one object."""

    manifest: bytes
    regions: RegionChecksums


class ScriptChanges:
    """Finds the settings that the script has changed, and applies them again after each load.

    Call the public methods in the order of their definition.
    """

    def __init__(self, objects: Objects, loaded: LoadedTensors) -> None:
        self._objects = objects
        self._loaded = loaded
        self._checksums: dict[str, _Checksums] = {}
        # The settings after `restore()`, and later only the changed ones, by table and key.
        self._settings: dict[tuple[str, object], Any] = {}
        self._changed_objects: list[str] = []
        # The learning rates after `restore()`, and later only those that the script has replaced.
        # A rate counts as set even if the new value is equal.
        self._rates: dict[str, object] = {}

    def note_restored(self, state: Mapping[str, object]) -> None:
        # If a `load_state_dict()` has changed a tensor, that only causes a needless load.
        self._checksums = _checksums_of(state, self._loaded.of_saved)
        self._settings = self._read_settings()
        self._rates = self._read_rates()

    def find(self, state: Mapping[str, object]) -> bool:
        """Note the changes since `note_restored`. Return whether any object's state differs.

        The next load reuses the checksums, so it must come before any more of the script's code.
        """
        before = self._checksums
        self._checksums = _checksums_of(state, {})
        self._loaded.of_current = {
            (key, size): checksum
            for it in self._checksums.values()
            for (key, size), checksum in it.regions.items()
            if size >= COMPARED_BYTES_MIN
        }
        self._changed_objects = [it for it in before if before[it] != self._checksums.get(it)]
        rates = self._read_rates().items()
        self._rates = {path: it for path, it in rates if it is not self._rates.get(path)}
        self._settings = {
            place: value
            for place, value in self._read_settings().items()
            if differ(self._settings.get(place, _MISSING), value)
        }
        return bool(self._changed_objects)

    def put_back(self) -> list[str]:
        """Apply the changed settings after a load. Return a phrase for each that it had undone."""
        loaded = self._read_settings() if self._settings else {}
        tables = self._tables() if self._settings else {}
        phrases = []
        for (path, key), value in self._settings.items():
            if path in tables and differ(loaded.get((path, key), _MISSING), value):
                Setting(tables[path], key).write(value)
                phrases.append(f"{path}.{key} to {value!r:.60}")
        return phrases

    def settings(self) -> list[Setting]:
        """Return the places of the settings that the script has set, as the objects have them now."""
        tables = self._tables()
        places = [*self._settings, *((path, "lr") for path in self._rates)]
        return [Setting(tables[path], key) for path, key in places if path in tables]

    def _read_rates(self) -> dict[str, object]:
        return {path: table["lr"] for path, table in self._tables().items() if "lr" in table}

    def undone(self, state: Mapping[str, object]) -> dict[str, bool]:
        """After `put_back`, return the objects whose changes are lost, each with whether in tensors."""
        loaded = _checksums_of({name: state[name] for name in self._changed_objects}, {})
        return {
            name: it[1] != self._checksums[name][1]
            for name, it in loaded.items()
            if it != self._checksums[name]
        }

    def _read_settings(self) -> dict[tuple[str, object], Any]:
        return {
            (path.removesuffix(f".{setting.key}"), setting.key): setting.read()
            for name, it in self._objects.by_name.items()
            for path, setting in settings_in(name, it).items()
        }

    def _tables(self) -> dict[str, Table]:
        objects = self._objects.by_name.items()
        return {path: table for name, it in objects for path, table in tables_of(name, it)}


def _checksums_of(state: Mapping[str, object], known: RegionChecksums) -> dict[str, _Checksums]:
    checksums = {}
    # The entry without a name has the gradients.
    for name in filter(None, state):
        manifest, sources = lay_out(Encoder().encode({name: state[name]}))
        regions = dict(zip(keys_of(manifest), map(as_bytes, sources), strict=True))
        by_key = region_checksums(regions, known)
        by_region = {(key, regions[key].nbytes): it for key, it in by_key.items()}
        checksums[name] = _Checksums(encode(manifest), by_region)
    return checksums
