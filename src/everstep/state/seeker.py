"""Brings a script's loader to a given batch, without running the body of its loop.

A replica group needs this when it rejoins or resumes in mid-epoch, or takes over a partly read
shard. The first of these ways that the loader supports is used:

1. Load a *bookmark*, which is a `state_dict()` that an earlier reader has taken.
2. Have a DataLoader over a map-style dataset load only the remaining indices.
3. Read from the beginning, and drop the batches.

state_rule.py decides whether a bookmark is loaded, by a checksum of the batch that came next.

Batches with random contents never match. For those, `has_complete_state` compares the loader's next
state instead: one that has lost its buffer usually reads further ahead to fill it again. That is no
proof, so a state that passes is used with a warning.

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
from everstep.state.stateful import has_state_dict
from everstep.state.stream_buffers import are_buffers_followed, has_buffers, without_buffers

_READS_AGAIN = (
    "a loader did not continue at the saved position after load_state_dict(), so it is read again "
    "from its beginning"
)
_CANNOT_VERIFY = (
    "a loader's batches cannot be hashed, so its saved position cannot be verified, and it is read "
    "from its beginning. To avoid that, let it yield batches that copy.deepcopy() accepts"
)
_IS_RANDOM = (
    "a loader yields different batches than it did before, for example because of unseeded "
    "augmentation. So its position after load_state_dict() cannot be checked"
)

log = logging.getLogger("everstep")


class Bookmark(NamedTuple):
    """The state of a loader after this many reads."""

    position: int
    # This is the packed `state_dict()`.
    state: bytes
    # This is the checksum of the read that followed the `state_dict()`.
    next_checksum: int = UNKNOWN
    # This is the checksum of the first read. Only a loader that repeats it can be checked at all.
    first_checksum: int = UNKNOWN


class Seeker:
    """Reads one pass through a loader. Each read has `batches_per_read` batches."""

    def __init__(
        self, loader: Any, *, reopen: Callable[[], Any] | None = None, batches_per_read: int = 1
    ) -> None:
        """`reopen` makes a new loader. Without it, this one is rewound by its own first state."""
        self.loader = loader
        self._reopen = reopen
        self._batches_per_read = batches_per_read
        self._batches: Iterator[Any] | None = None
        # This many reads were made or skipped.
        self.position = 0
        # The newest bookmark that was taken, has passed its check, or went to `go_to_unverified`.
        self.bookmark: Bookmark | None = None
        self._first_checksum = UNKNOWN
        self._first_state = b""
        # The epoch of a Hugging Face stream when that state was taken. The state may not show it.
        self._first_epoch = 0
        # The checksum of the loader's state after the read that `begin` makes.
        self._after_first_read = UNKNOWN
        # `has_complete_state` has found that the same state gives different batches.
        self.is_random = False

    def read(self, *, takes_bookmark: bool = False) -> list[Any]:
        """Return the next batches. They are fewer than asked for only at the loader's end.

        With `takes_bookmark`, the loader's state from before this read is stored in `bookmark`.
        """
        if self._batches is None:
            self._batches = iter(self.loader)
        state = pack(self.loader.state_dict()) if takes_bookmark else None
        batches = list(itertools.islice(self._batches, self._batches_per_read))
        if self.position == 0 and self._reopen is None and has_state_dict(self.loader):
            self._first_checksum = checksum_of(batches)
        if state is not None:
            next_checksum = checksum_of(batches)
            self.bookmark = Bookmark(self.position, state, next_checksum, self._first_checksum)
        if batches:
            self.position += 1
        else:
            # Some loaders misbehave if `next` is called after their end.
            self._batches = iter(())
        return batches

    def begin(self) -> list[Any]:
        """Make the first read in such a way that the loader can be rewound, if it has a state."""
        if not has_state_dict(self.loader):
            return self.read()
        self._first_state = pack(self.loader.state_dict())
        self._first_epoch = getattr(stream_of(self.loader), "epoch", 0)
        batches = self.read()
        self._after_first_read = self._state_checksum()
        return batches

    def skip_to(self, position: int) -> None:
        while self.position < position and self.read():
            pass

    def use_indices(self, indices: Iterable[Any], position: int) -> None:
        """Continue with a copy of the DataLoader, which loads one batch of `indices` per read.

        `position` is the number of reads that come before those batches.
        """
        self._batches = iter(loader_like(self.loader, indices))
        self._batches_per_read = 1
        self.position = position

    def go_to(self, bookmark: Bookmark) -> bool:
        """Go to the bookmark, or to an earlier position if its state cannot be verified.

        Return False if the loader can be brought to neither.
        """
        if bookmark.next_checksum == UNKNOWN and self.can_hash():
            # Release 0.6 could not hash batches of the script's own classes, and trusted the state.
            self.go_to_unverified(bookmark)
            return True
        is_repeatable = self._reopen is not None or self.repeats(bookmark.first_checksum)
        was_loaded = False

        def load() -> bool:
            nonlocal was_loaded
            was_loaded = True
            self._first_checksum = bookmark.first_checksum
            return self._load(bookmark)

        # If a checksum can verify the bookmark, `try_state` loads it and compares the next batch.
        # Without a match it returns READ_FORWARD for a repeatable loader, which the caller then
        # reads up to the position. Any other loader gets the state anyway, as UNVERIFIED.
        outcome = try_state(
            checksum=UNKNOWN if self.lacks_buffer(bookmark) else bookmark.next_checksum,
            batches_read=bookmark.position * self._batches_per_read,
            workers=self._workers,
            load=load,
            repeats_pass=lambda: is_repeatable,
        )
        if outcome is Outcome.UNVERIFIED and self.bookmark != bookmark:
            log.warning(_IS_RANDOM)
        if outcome is not Outcome.READ_FORWARD:
            return True
        if was_loaded:
            log.warning(_READS_AGAIN)
        if (was_loaded or self.position > bookmark.position) and not self.rewind():
            return False
        if bookmark.next_checksum == UNKNOWN:
            log.warning(_CANNOT_VERIFY)
            self.load_if_elsewhere(bookmark)
        return True

    def can_hash(self) -> bool:
        """Return whether the loader's batches can be hashed. This makes the first read."""
        if self._reopen is not None:
            can_hash = checksum_of(self.read()) != UNKNOWN
            self.rewind()
            return can_hash
        if not self._first_state:
            self.begin()
        return self.can_verify

    def load_if_elsewhere(self, bookmark: Bookmark) -> None:
        """Read forward, and load the bookmark if the loader's state then differs from it.

        If batches cannot be compared, only the state can show that the earlier pass had begun
        elsewhere in a stream. The state of a loader with workers also has their seed, which differs
        in any case.
        """
        if self._reopen is None and not self._workers and self.position <= bookmark.position:
            self.skip_to(bookmark.position)
            own, stored = self.loader.state_dict(), unpack(bookmark.state)
            if is_shuffled(stream_of(self.loader)):
                own, stored = without_buffers(own), without_buffers(stored)
            if checksum_of([own]) != checksum_of([stored]):
                self.go_to_unverified(bookmark)

    def go_to_unverified(self, bookmark: Bookmark) -> None:
        """Load and trust a state that no checksum can verify, as in checkpoints of release 0.5."""
        self._load(bookmark)
        # The next checkpoint may come before the next bookmark.
        self.bookmark = bookmark

    @property
    def can_verify(self) -> bool:
        """Whether the loader has a state, and batches that can be hashed. Call `begin` first."""
        return self._first_checksum != UNKNOWN

    @property
    def may_be_random(self) -> bool:
        """Whether the batches were found to be random, or the loader has workers.

        Workers can hide random contents, since torchdata seeds them alike at each load.
        """
        return self.is_random or self._workers > 0

    def has_complete_state(self) -> bool:
        """Test whether loading a `state_dict()` restores the position. Call `begin` first."""
        self.skip_to(self._workers)
        before = self._state_checksum()
        self.read(takes_bookmark=True)
        # The loader learns a worker's state only with a batch, so each must deliver one.
        end = self.position + max(0, self._workers - 1)
        self.skip_to(end)
        after = self._state_checksum()
        bookmark = self.bookmark
        assert bookmark is not None
        if self._load(bookmark):
            return not self.lacks_buffer(bookmark)
        # Another batch came, so the state is incomplete or the batches are random. If a second load
        # gives yet another batch, they are random.
        again = bookmark._replace(next_checksum=checksum_of(self.read()))
        self.skip_to(end)
        has_advanced_alike = self._state_checksum() == after != before
        self.is_random = not self._load(again)
        return self.may_be_random and has_advanced_alike and not self.lacks_buffer(bookmark)

    def rewind(self) -> bool:
        """Go back to the beginning. Return False if the loader does not begin as it has before."""
        self.bookmark = None
        if self._reopen is None:
            if self._load(Bookmark(0, self._first_state, self._first_checksum)):
                return True
            return self.is_random and self._state_checksum() == self._after_first_read
        self.loader = self._reopen()
        self._batches = None
        self.position = 0
        return True

    def repeats(self, first_checksum: int) -> bool:
        """Return whether the loader begins with the batch with which the earlier reader's did."""
        if not self._first_state:
            self.begin()
        return first_checksum in (UNKNOWN, self._first_checksum)

    def lacks_buffer(self, bookmark: Bookmark) -> bool:
        """Return whether the state is known to be incomplete. The next batch may match even so."""
        stream = stream_of(self.loader)
        if not is_shuffled(stream):
            return False
        return not (are_buffers_followed(stream) and has_buffers(unpack(bookmark.state)))

    @property
    def _workers(self) -> int:
        return workers_of(self.loader)

    def _state_checksum(self) -> int:
        return checksum_of([self.loader.state_dict()])

    def _load(self, bookmark: Bookmark) -> bool:
        """Load the state, and return whether the loader then yields the expected batches."""
        self._batches = None
        epoch = 0 if bookmark.position else self._first_epoch
        self.loader.load_state_dict(without_stale_streams(unpack(bookmark.state), epoch))
        batches = iter(self.loader)
        ahead = list(itertools.islice(batches, self._batches_per_read))
        self._batches = itertools.chain(ahead, batches)
        self.position = bookmark.position
        is_right = checksum_of(ahead) == bookmark.next_checksum != UNKNOWN
        if is_right and bookmark.position:
            self.bookmark = bookmark
        return is_right
