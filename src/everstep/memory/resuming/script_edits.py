"""Lets a checkpoint load into a script that the user has edited between two jobs.

Each checkpoint records how the script had set up its objects before anything was loaded or trained.
The next job compares its own setup with that. A key of a dict or an attribute of a plain object is
*new* if only this script has set it up, and then keeps its value. A key that both scripts have set
up, and that the checkpoint lacks, was deleted by the training.
"""

import functools
import re
import struct
import sys
from collections.abc import Collection, Iterator
from typing import Any

import msgspec
import xxhash

from everstep.core.memory.messages import LogOnce
from everstep.core.name_lists import first_names
from everstep.state.contents import tags
from everstep.state.contents.adapters import DataAdapter, adapter_of
from everstep.state.contents.differences import AllowedDifferences
from everstep.state.contents.encoder import DICTS, SEQUENCES, Encoder
from everstep.state.layout import join
from everstep.state.manifest import SCALARS, Tagged
from everstep.state.objects import Objects
from everstep.state.optimizer_settings import Settings
from everstep.state.random_state import is_generator

KEYS_SHOWN_MAX = 20

_HASH = struct.Struct("<Q")
# This matches the name in `--reset`, `--lr=0.1` and `model.reset=true`.
_OPTION = re.compile(r"--?[A-Za-z][\w.-]*|[\w.+~]+(?==)")
_NOT_RECORDED = (
    "Release 0.8 has not recorded whether the training had deleted a key. Set a new one within the "
    "loop, as with setdefault()"
)
_MAY_BE_LOADED = (
    "That may be from the script's own checkpoint. To keep a new key, load that checkpoint only if "
    "memory.restore() returns False"
)


class ScriptSetup(msgspec.Struct, frozen=True, kw_only=True):
    """How a job's script has set up its objects. This is a stored format."""

    # The job's random id.
    job: str
    # This has a hash of 8 bytes for the path of each key in the dicts and the plain objects.
    keys: bytes
    # Release 0.9 has recorded here what setting_edits.py records now.
    settings: Settings = {}
    # A hash of the names of the script's options. Releases before 0.10 have not recorded it.
    options: int | None = None


class ScriptEdits:
    """Compares one rank's objects with those of the script that has saved a checkpoint.

    Create it before the first load. Each method that returns lines leaves their logging to the caller.
    """

    def __init__(self, objects: Objects, optional: Collection[str], job: str) -> None:
        hashes = sorted(set(map(_hash_of, _key_paths(objects))))
        # The next checkpoint stores this.
        self.setup = ScriptSetup(
            job=job, keys=b"".join(map(_HASH.pack, hashes)), options=_hash_of_options()
        )
        # Without a directory there is no next job, so a refusal would lose the training.
        self.allowed = AllowedDifferences(optional, accepts_new=not job)
        # The checkpoint is from another job, whose script may have been different.
        self.is_from_other_job = False
        # This stays None for a checkpoint of release 0.8.
        self._saved: ScriptSetup | None = None
        # The script has loaded a checkpoint of its own, so the objects are not as it set them up.
        self.has_own_resume = False
        self._own_keys = set(hashes)
        self._former_keys: set[int] = set()
        # The paths of the keys that the checkpoint lacks, in order, with whether they stay.
        self._lacking: dict[str, bool] = {}

    def note_checkpoint(self, saved: ScriptSetup | None) -> None:
        """Take the setup that the checkpoint has recorded, before it is loaded."""
        if saved is not None and saved.job == self.setup.job:
            # The script is the same, but its own resume may have changed the objects since.
            self.setup = saved
        elif self.setup.job:
            self.is_from_other_job = True
            self._saved = saved
            self._former_keys = _hashes_in(saved)
            self.allowed.new_keys = self._new_keys

    @property
    def has_other_options(self) -> bool:
        """Whether the user has added or removed an option. Their values may change by themselves."""
        return self._saved is not None and self._saved.options not in (None, self.setup.options)

    def _new_keys(
        self, path: str, saved: Collection[object], lacking: list[object]
    ) -> list[object]:
        hashes = ((key, _hash_of(join(path, key))) for key in lacking)
        added = [key for key, it in hashes if it in self._own_keys and it not in self._former_keys]
        # Where the training adds keys, one from the script's own checkpoint looks like a new one.
        may_be_trained = self.has_own_resume and any(
            _hash_of(join(path, key)) not in self._former_keys for key in saved
        )
        are_new = self._saved is not None and not may_be_trained
        self._lacking.update({join(path, key): are_new for key in added})
        return added if are_new else []

    def about_load(self) -> Iterator[LogOnce]:
        """Say which objects and keys were missing in the loads so far."""
        listed = functools.partial(first_names, count_max=KEYS_SHOWN_MAX)
        if names := listed([repr(it) for it in sorted(self.allowed.only_in_script)]):
            yield LogOnce(f"not restored, since the checkpoint lacks it: the optional {names}")
        if names := listed([repr(it) for it in sorted(self.allowed.only_in_checkpoint)]):
            yield LogOnce(f"not restored, since the script lacks it: the optional {names}")
        if paths := listed([path for path, stays in self._lacking.items() if stays]):
            yield LogOnce(f"new in the script, and not changed by the resume: {paths}")
        if paths := listed([path for path, stays in self._lacking.items() if not stays]):
            why = _NOT_RECORDED if self._saved is None else _MAY_BE_LOADED
            text = f"the resume drops {paths}, which the checkpoint lacks. {why}"
            yield LogOnce(text, is_warning=True)


def _key_paths(objects: Objects) -> Iterator[str]:
    """Yield the path of each key and attribute in the objects that have no `state_dict()`."""
    for name, it in objects.by_name.items():
        if not is_generator(it) and isinstance(adapter := adapter_of(it), DataAdapter):
            encoded = Encoder(calls_state_dict=False).encode(adapter.state(), name)
            yield from _paths_in(encoded, name)


def _paths_in(encoded: Any, path: str) -> Iterator[str]:
    if isinstance(tags.tag_of(encoded), tags.InstanceTag):
        # The names "attributes" and "items" are no part of a path.
        for members in encoded.content.values():
            yield from _paths_in(members, path)
    elif type(encoded) is Tagged:
        yield from _paths_in(encoded.content, path)
    elif type(encoded) in DICTS:
        for key, item in encoded.items():
            yield join(path, key)
            yield from _paths_in(item, join(path, key))
    elif type(encoded) in SEQUENCES and not SCALARS.issuperset(map(type, encoded)):
        for index, item in enumerate(encoded):
            yield from _paths_in(item, join(path, index))


def _hash_of(path: str) -> int:
    return xxhash.xxh3_64_intdigest(path.encode(errors="replace"))


def _hash_of_options() -> int:
    names = {it[0] for word in sys.argv[1:] if (it := _OPTION.match(word))}
    return _hash_of(" ".join(sorted(names)))


def _hashes_in(setup: ScriptSetup | None) -> set[int]:
    return set() if setup is None else {it for (it,) in _HASH.iter_unpack(setup.keys)}
