"""Reads the script's own loader for `manager.enumerate()`, starting at any batch.

A group that rejoins or resumes must continue in the middle of an epoch. `seek` gets there by
loading a bookmark, by advancing the sampler, or else by reading forward. A *bookmark* is the
loader's `state_dict()` at a known batch, with checksums of batches to verify it. A state is
*complete* if loading it really restores the position. The Seeker (state/seeker.py) performs
these operations.

Each rank's loader has a state of its own, which must outlive its node. So the groups share their
bookmarks from time to time.

A bookmark's `first_checksum` identifies the first batch of the pass in which it was taken, and is
UNKNOWN if that batch was not hashed. `seeker.repeats` tests whether this pass begins with the same
batch. `seeker.is_random` means that loading one state twice has given different batches.
"""

import collections
import itertools
import logging
from collections.abc import Iterable, Iterator, Sized
from typing import Any

from torch.utils.data import DataLoader, IterableDataset, SequentialSampler

from everstep.core.loop.position import LoaderState
from everstep.errors import ConfigError
from everstep.replica_groups.engine.loop.batch_loop import STATE_EVERY_BATCHES
from everstep.state.batch_checksum import UNKNOWN
from everstep.state.seeker import Bookmark, Seeker
from everstep.state.stateful import has_state_dict
from everstep.state.stream_buffers import follow_buffers

_UNSENDABLE = (
    "the loader's state_dict() cannot be sent, so a rejoining group reads its epoch from the "
    "beginning: %s"
)
_CANNOT_REWIND = (
    "load_state_dict() neither restores a saved position nor rewinds it to the start of its epoch"
)

log = logging.getLogger("everstep")


class OwnLoader:
    """One pass through a loader. The protocol `Reader` in engine/loop/batch_loop.py has the methods."""

    def __init__(self, iterable: Iterable[Any]) -> None:
        # A tqdm bar yields what its `iterable` does.
        is_bar = type(iterable).__module__.startswith("tqdm") and hasattr(iterable, "iterable")
        given: Any = iterable
        self._bar = given if is_bar else None
        self._loader = given.iterable if is_bar else given
        self._seeker = Seeker(self._loader)
        self.length = length_of(self._loader)
        self.is_stateful = has_state_dict(self._loader)
        if self.is_stateful:
            follow_buffers(self._loader)
        self.has_indices = _has_indices(self._loader)
        self._takes_bookmarks = self.is_stateful and not self.has_indices
        # The script has given torchdata's loader a state from its own checkpoint.
        self._is_resumed_by_script = getattr(self._loader, "next_iter_state", None) is not None
        # This is None until `_try_state` has tested the loader's `state_dict()`.
        self._is_state_complete: bool | None = None

    @property
    def position(self) -> int:
        return self._seeker.position

    def forget_scripts_state(self) -> None:
        # torchdata's loader keeps a loaded state until its next pass, even if that is an epoch
        # away.
        if self._is_resumed_by_script:
            self._loader.next_iter_state = None
            self.has_indices = _has_indices(self._loader)
            self._takes_bookmarks = not self.has_indices

    def jumps(self) -> bool:
        """Return whether `seek` can reach a batch without reading all earlier ones."""
        if self.has_indices:
            return True
        self._seeker.begin()
        if not self._try_state():
            raise ConfigError(_CANNOT_REWIND)
        return bool(self._is_state_complete)

    def _try_state(self) -> bool:
        """Test if the state is complete. Return False if it is not, and rewinding has failed."""
        seeker = self._seeker
        if not seeker.can_verify:
            self._is_state_complete = False
            return True
        self._is_state_complete = seeker.has_complete_state()
        if self._is_state_complete or seeker.rewind():
            return True
        # If neither its batches nor its states repeat, the trial has proved nothing.
        self._is_state_complete = seeker.is_random
        return seeker.is_random

    def _should_load(self, bookmark: Bookmark) -> bool:
        """Return whether to load the bookmark's state, rather than to read forward."""
        seeker = self._seeker
        if not self.is_stateful:
            return False
        if bookmark.first_checksum == UNKNOWN or seeker.repeats(bookmark.first_checksum):
            return self._is_complete(bookmark) is not False
        # Either the batches are random, or the earlier pass has begun elsewhere in the data. In the
        # second case only the state leads there, even if it is incomplete.
        if self._is_resumed_by_script:
            return True
        if self._is_state_complete is None and not self._try_state():
            return True
        return self._is_complete(bookmark) or not seeker.may_be_random

    def _is_complete(self, bookmark: Bookmark) -> bool | None:
        """Return whether the bookmark's state is complete, or None before `_try_state`."""
        return self._is_state_complete and not self._seeker.lacks_buffer(bookmark)

    def _try_in_place_of_checksums(self) -> None:
        """Test if a state of release 0.6 is complete. That release could not hash all batches."""
        is_untried = self._is_state_complete is None and not self._is_resumed_by_script
        if self.is_stateful and is_untried and self._seeker.can_hash() and not self._try_state():
            # The loader cannot be rewound, so only the state is left.
            self._is_state_complete = True

    def _has_begun_alike(self, bookmark: Bookmark) -> bool:
        """Return whether this pass is known to begin with the same batch as the bookmark's."""
        return bookmark.first_checksum != UNKNOWN and self._seeker.repeats(bookmark.first_checksum)

    def seek(self, batch: int, state: LoaderState | None = None) -> bool:
        """Make `batch` the next one to be read, or return False if the loader cannot get there.

        `state` is the stored form of a bookmark from before that batch.
        """
        seeker = self._seeker
        is_found = True
        bookmark = None if state is None else Bookmark(state.batch, state.content, *state.checksums)
        if state is not None and state.checksums == (UNKNOWN, UNKNOWN):
            self._try_in_place_of_checksums()
        if state is not None and bookmark is not None and self._should_load(bookmark):
            self._takes_bookmarks = True
            if state.checksums:
                is_found = seeker.go_to(bookmark)
            else:
                # Checkpoints of release 0.5 have no checksums.
                seeker.go_to_unverified(bookmark)
        elif self.has_indices:
            loader = self._loader
            indices = iter(loader.sampler if loader.batch_sampler is None else loader.batch_sampler)
            collections.deque(itertools.islice(indices, batch), maxlen=0)
            seeker.use_indices(indices, batch)
        elif seeker.position > batch:
            is_found = seeker.rewind()
        elif bookmark is not None and self.is_stateful and not self._has_begun_alike(bookmark):
            if self._is_state_complete:
                # The trial has loaded a state, so later ones differ from those of a plain read.
                seeker.rewind()
            # The earlier pass may have begun elsewhere in a stream. Read up to the bookmark, and
            # load it only if the loader's state differs from it there.
            seeker.load_if_elsewhere(bookmark)
        seeker.skip_to(batch)
        return is_found

    def read(self) -> list[Any]:
        position = self._seeker.position
        # The first bookmark comes early, since the script may have loaded a state of its own.
        is_due = position == 1 or (position > 0 and position % STATE_EVERY_BATCHES == 0)
        if not is_due or not self._takes_bookmarks:
            return self._seeker.read()
        try:
            return self._seeker.read(takes_bookmark=True)
        except ConfigError as error:
            self._takes_bookmarks = False
            log.warning(_UNSENDABLE, error)
            return self._seeker.read()

    def shown(self, batches: Iterator[tuple[int, Any]]) -> Iterator[tuple[int, Any]]:
        """Let the script's progress bar follow these batches, if the loader is within one."""
        if self._bar is None:
            yield from batches
            return
        for first in batches:
            self._bar.iterable = itertools.chain([first], batches)
            self._bar.update(first[0])
            try:
                yield from self._bar
            finally:
                self._bar.iterable = self._loader

    def latest_state(self, call: int) -> LoaderState | None:
        """Return the newest bookmark, or None. `call` numbers the `manager.enumerate()` call."""
        if (bookmark := self._seeker.bookmark) is None:
            return None
        position, state, *checksums = bookmark
        return LoaderState(call, position, state, tuple(checksums))


def length_of(iterable: object) -> int:
    """Return `len(iterable)`, or 0 if it has none."""
    try:
        return len(iterable) if isinstance(iterable, Sized) else 0
    except TypeError:
        # A DataLoader has `__len__` even if its dataset has not.
        return 0


def _has_indices(loader: object) -> bool:
    """Return whether the loader's sampler tells which samples each batch has."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset):
        return False
    if not has_state_dict(loader):
        # A subclass may change the batches, or their order.
        return type(loader).__iter__ is DataLoader.__iter__
    # A state that the script has loaded moves the first batch. And any other sampler may have an
    # order that only its state gives again.
    sampler = getattr(loader.batch_sampler, "sampler", loader.sampler)
    is_torchdatas = type(loader).__module__.startswith("torchdata")
    is_at_start = getattr(loader, "next_iter_state", None) is None
    is_ordered = isinstance(sampler, SequentialSampler) or hasattr(sampler, "set_epoch")
    return is_torchdatas and is_at_start and is_ordered
