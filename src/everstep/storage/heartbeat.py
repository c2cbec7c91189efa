"""Shows through a storage that an agent is alive, without clocks, locks or overwriting.

A *heartbeat* is an empty file named LABEL.COUNT. Its owner regularly creates one with a higher
count, and deletes the previous one. Others list the folder, and see it change.
"""

import contextlib
from collections.abc import Callable, Collection

from everstep.storage.clock import Ticker
from everstep.storage.file_system import Storage, StorageFailed

BEAT_S = 2.0
# An agent whose heartbeat has not changed for this long counts as dead.
SILENT_S = 10.0
# During an outage, only this many failed tries are remembered, to delete what they may have created.
FAILED_TRIES_MAX = 4


class HeartbeatFiles:
    """The files of one agent's heartbeat in one folder. The methods raise StorageFailed."""

    def __init__(self, storage: Storage, folder: str) -> None:
        self._storage = storage
        self._folder = folder
        self._count = 0
        # A call that has failed may still have created its file.
        self._names: list[str] = []

    def create(self, label: str, data: bytes = b"") -> str:
        """Create the next file, and return its name."""
        self._count += 1
        name = f"{label}.{self._count}"
        self._names.append(name)
        del self._names[1:-FAILED_TRIES_MAX]
        if data:
            self._storage.create_if_missing(f"{self._folder}/{name}", data)
        else:
            self._storage.create_empty(f"{self._folder}/{name}")
        return name

    def delete(self, *, but: str = "") -> None:
        for name in [it for it in self._names if it != but]:
            self._storage.delete(f"{self._folder}/{name}")
            self._names.remove(name)


def heartbeat(storage: Storage, beat: Callable[[], None], end: Callable[[], None]) -> Ticker:
    """Return what calls `beat` every BEAT_S once it is started, and `end` when it is stopped."""

    def call(function: Callable[[], None]) -> None:
        # The write that needs this heartbeat reports a storage that fails.
        with contextlib.suppress(StorageFailed):
            function()

    return storage.clock.ticker(BEAT_S, lambda: call(beat), lambda: call(end))


class Silence:
    """Measures for how long a listing has shown no new name.

    It adds up the pauses between the listings, so a storage that stalls does not count as silence.
    """

    def __init__(self, seconds: float = 0.0) -> None:
        self.seconds = seconds
        self._seen: frozenset[str] = frozenset()

    def note(self, names: Collection[str], paused_s: float) -> bool:
        """Take in the listing that followed a pause. Return whether it has a new name."""
        has_changed = not self._seen.issuperset(names)
        self.seconds = 0.0 if has_changed else self.seconds + paused_s
        self._seen = frozenset(names)
        return has_changed
