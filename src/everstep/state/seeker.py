"""Brings a script's loader to a given batch, without running the body of its loop.

A replica group needs this when it continues a partly read shard (replica_groups/data/open_shard.py).
The first of these ways that the loader supports is used:

1. Load a *bookmark*, which is a `state_dict()` that an earlier reader has taken.
2. Have a DataLoader over a map-style dataset load only the remaining indices.
3. Read from the beginning, and drop the batches.

state_rule.py decides whether a bookmark is loaded, by a checksum of the batch that came next.

Opening and reading a loader draws from the global random generators. So restore those after the
seek, and not before it.
"""

import itertools
import logging
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

from everstep.state.batch_checksum import UNKNOWN, checksum_of
from everstep.state.datasets_nodes import is_shuffled, stream_of, without_stale_streams
from everstep.state.loader_batches import loader_like
from everstep.state.packing import pack, unpack
from everstep.state.state_rule import Outcome, try_state, workers_of
from everstep.state.stream_buffers import are_buffers_followed, has_buffers

_READS_AGAIN = (
    "a loader did not continue at the saved position after load_state_dict(), so it is read again "
    "from its beginning"
)
_CANNOT_VERIFY = (
    "a loader's batches cannot be hashed, so its saved position cannot be verified, and it is read "
    "from its beginning. To avoid that, let it yield batches that copy.deepcopy() accepts"
)

log = logging.getLogger("everstep")


class Bookmark(NamedTuple):
    """The state of a loader after this many reads."""

    position: int
    # This is the packed `state_dict()`.
    state: bytes
    # This is the checksum of the read that followed the `state_dict()`.
    next_checksum: int = UNKNOWN


class Seeker:
    """Reads one pass through a loader. Each read has `batches_per_read` batches."""

    def __init__(self, open_loader: Callable[[], Any], *, batches_per_read: int) -> None:
        """`open_loader` makes a new loader, at its beginning."""
        self.loader = open_loader()
        self._open_loader = open_loader
        self._batches_per_read = batches_per_read
        self._batches: Iterator[Any] | None = None
        # This many reads were made or skipped.
        self.position = 0
        # The newest bookmark that was taken, or loaded.
        self.bookmark: Bookmark | None = None

    def read(self, *, takes_bookmark: bool = False) -> list[Any]:
        """Return the next batches. They are fewer than asked for only at the loader's end.

        With `takes_bookmark`, the loader's state from before this read is stored in `bookmark`.
        """
        if self._batches is None:
            self._batches = iter(self.loader)
        state = pack(self.loader.state_dict()) if takes_bookmark else None
        batches = list(itertools.islice(self._batches, self._batches_per_read))
        if state is not None:
            next_checksum = checksum_of(batches)
            self.bookmark = Bookmark(self.position, state, next_checksum)
        if batches:
            self.position += 1
        else:
            # Some loaders misbehave if `next` is called after their end.
            self._batches = iter(())
        return batches

    def use_indices(self, indices: Iterable[Any], position: int) -> None:
        """Continue with a copy of the DataLoader, which loads one batch of `indices` per read.

        `position` is the number of reads that come before those batches.
        """
        self._batches = iter(loader_like(self.loader, indices))
        self._batches_per_read = 1
        self.position = position

    def go_to(self, bookmark: Bookmark) -> None:
        """Go to the bookmark, or stay at the beginning if its state cannot be verified."""
        if bookmark.next_checksum == UNKNOWN and self._can_hash():
            # Release 0.6 could not hash batches of the script's own classes, and trusted the state.
            self._load(bookmark)
            self.bookmark = bookmark
            return
        was_loaded = False

        def load() -> bool:
            nonlocal was_loaded
            was_loaded = True
            return self._load(bookmark)

        # If a checksum can verify the bookmark, `try_state` loads it and compares the next batch.
        outcome = try_state(
            checksum=UNKNOWN if self._lacks_buffer(bookmark) else bookmark.next_checksum,
            batches_read=bookmark.position * self._batches_per_read,
            workers=workers_of(self.loader),
            load=load,
            repeats_pass=lambda: True,
        )
        if outcome is not Outcome.READ_FORWARD:
            return
        if was_loaded:
            log.warning(_READS_AGAIN)
            self._rewind()
        if bookmark.next_checksum == UNKNOWN:
            log.warning(_CANNOT_VERIFY)

    def _can_hash(self) -> bool:
        can_hash = checksum_of(self.read()) != UNKNOWN
        self._rewind()
        return can_hash

    def _rewind(self) -> None:
        self.bookmark = None
        self.loader = self._open_loader()
        self._batches = None
        self.position = 0

    def _lacks_buffer(self, bookmark: Bookmark) -> bool:
        """Return whether the state is known to be incomplete. The next batch may match even so."""
        stream = stream_of(self.loader)
        if not is_shuffled(stream):
            return False
        return not (are_buffers_followed(stream) and has_buffers(unpack(bookmark.state)))

    def _load(self, bookmark: Bookmark) -> bool:
        """Load the state, and return whether the loader then yields the expected batches."""
        self._batches = None
        self.loader.load_state_dict(without_stale_streams(unpack(bookmark.state), 0))
        batches = iter(self.loader)
        ahead = list(itertools.islice(batches, self._batches_per_read))
        self._batches = itertools.chain(ahead, batches)
        self.position = bookmark.position
        is_right = checksum_of(ahead) == bookmark.next_checksum != UNKNOWN
        if is_right and bookmark.position:
            self.bookmark = bookmark
        return is_right
