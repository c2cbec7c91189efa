"""Continues a StatefulDataLoader whose sampler and dataset have no state of their own.

accelerate's `use_stateful_dataloader` makes such loaders. Their `state_dict()` is only a count, and
lacks the sampler's order. So at a resume from an in-memory checkpoint, the pass is opened as it was
the first time, and then indices are skipped. The script's own loader is used rather than a copy,
because the script may save the loader's state in its own checkpoints.

The *bookmark* is the checkpoint's position: the index and the checksum of the next batch. If
indices cannot be skipped, the reader *reads forward*: it loads and discards all earlier batches.
`mode` is the script's `seek` argument. With "state", indices are skipped without comparing the
checksum.
"""

import inspect
from typing import Any

import msgspec
from torch.utils.data import IterableDataset

from everstep.memory.loaders.context import Seek
from everstep.memory.loaders.parts import samplers_of
from everstep.memory.loaders.reader import LoaderReader
from everstep.memory.loaders.reader_bookmark import END, ReaderBookmark
from everstep.state.batch_checksum import UNKNOWN, checksum_of
from everstep.state.loader_batches import loader_like
from everstep.state.packing import pack, unpack
from everstep.state.stateful import has_state_dict
from everstep.torch_private import stateful_loader

_NO_STATE = (
    "the dataset of the StatefulDataLoader has no state",
    "Give it state_dict() and load_state_dict()",
)
_RANDOM_WORKERS = (
    "a StatefulDataLoader does not save the random number generators of its workers. A plain "
    'DataLoader resumes exactly and at once, and seek="state" accepts other random numbers'
)


class _Opening(msgspec.Struct, frozen=True, kw_only=True):
    """The loader's condition before `iter()`, which decides which random numbers it draws."""

    # `state_dict()` had created an iterator already, which `iter()` then reuses.
    has_waiting_iterator: bool
    reuses_workers: bool = False
    # The script had loaded this packed state from a checkpoint of its own.
    loaded: bytes = b""


def only_counts(loader: Any) -> bool:
    """Return whether this is a StatefulDataLoader whose state is only a count of batches."""
    if not stateful_loader.is_torchdata_loader(loader) or has_state_dict(loader.dataset):
        return False
    is_stream = isinstance(loader.dataset, IterableDataset)
    source = loader.dataset if is_stream else samplers_of(loader)[0]
    # Any iterator but a generator may have a state. accelerate's samplers return generators.
    is_accelerates = type(source).__module__.startswith("accelerate.")
    is_generator = inspect.isgeneratorfunction(getattr(source, "__iter__", None))
    return (is_generator or is_accelerates) and not has_state_dict(source)


class TorchdataReader(LoaderReader):
    """Reads one pass through a loader for which `only_counts` holds."""

    _opening = _Opening(has_waiting_iterator=False)

    @property
    def needs_checksum(self) -> bool:
        return self.mode is Seek.AUTO and self._has_indices and self.loader.num_workers > 0

    @property
    def _has_indices(self) -> bool:
        return not isinstance(self.loader.dataset, IterableDataset)

    def open(self) -> None:
        loaded = self.loader.next_iter_state
        self._opening = _Opening(
            has_waiting_iterator=stateful_loader.has_waiting_iterator(self.loader),
            reuses_workers=bool(self.loader.persistent_workers)
            and stateful_loader.has_begun_a_pass(self.loader),
            loaded=b"" if loaded is None else pack(loaded),
        )
        super().open()

    def _details(self) -> _Opening:
        return self._opening

    def _why_slow(self) -> tuple[str, str] | None:
        return None if self._has_indices else _NO_STATE

    def _seek(self, bookmark: ReaderBookmark) -> None:
        opening = bookmark.details_as(_Opening) or self._opening
        # If the script has already read this pass's first batches, the open iterator may be kept.
        if opening != self._opening or not self._is_within_pass(bookmark):
            self._opening = opening
            self._prepare_opening()
            self._reopen(bookmark)
        if not self._begins_as_before(bookmark):
            # The first batch differs from that before the restart. This call only warns of that.
            self._count_without_proof(bookmark, may_have_moved=False)
        if not self._has_indices:
            self._read_forward(bookmark.index, _NO_STATE[0])
            return
        if self.index < bookmark.index and self.read() is not END:
            has_skipped = self._skip_indices(bookmark)
            self._read_forward(bookmark.index, "" if has_skipped else _RANDOM_WORKERS)

    def _prepare_opening(self) -> None:
        """Put the loader into the condition that `_opening` has recorded before `iter()`."""
        loader = self.loader
        if self._opening.has_waiting_iterator and stateful_loader.has_waiting_iterator(loader):
            # Its workers have drawn their order during the script's setup.
            return
        loader.load_state_dict({})
        loader.next_iter_state = unpack(self._opening.loaded) if self._opening.loaded else None
        if self._opening.has_waiting_iterator:
            loader.state_dict()
        elif self._opening.reuses_workers:
            iter(loader)

    def _skip_indices(self, bookmark: ReaderBookmark) -> bool:
        """Skip most of the way to the bookmark, or return False if that would change its batch."""
        gap = bookmark.index - self.index - stateful_loader.prefetched_count(self._batches)
        # Each batch must go to the same worker as before.
        count = gap - gap % (self.loader.num_workers or 1)
        if count <= 0:
            return True
        is_checked = self.loader.num_workers and self.mode is not Seek.STATE
        if is_checked and not self._loads_alike(gap, bookmark.checksum):
            return False
        stateful_loader.skip_indices(self._batches, count)
        self.index += count
        return True

    def _loads_alike(self, offset: int, checksum: int) -> bool:
        """Return whether a new worker loads the saved batch. Random augmentations prevent that."""
        indices = stateful_loader.upcoming_indices(self._batches, offset)
        trial = loader_like(self.loader, indices, num_workers=1, persistent_workers=False)
        return checksum != UNKNOWN and checksum_of(list(trial)) == checksum
