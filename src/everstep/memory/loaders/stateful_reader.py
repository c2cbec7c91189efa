"""Continues a loader from its `state_dict()`, at a resume from an in-memory checkpoint.

A state may be incomplete, so by default the next batch must match the checksum in the saved
position, the *bookmark*. Otherwise the epoch is read again up to there (state/state_rule.py).
`mode` is the argument `seek` of `memory.enumerate()`, which can force either way.

A *pass* is one iteration over the loader, and `index` counts the batches read in it. The batches
also depend on random number generators and the sampler's epoch, which `parts.set` restores. A
bookmark has those from three moments: before `iter()` (`opening`), before the first read (`first`),
and at its own position (`current`). `_pass` has the first two for the pass that is being read.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from everstep.core.memory.messages import LogOnce
from everstep.errors import ConfigError
from everstep.memory.loaders.context import Context, Seek
from everstep.memory.loaders.reader import LoaderReader
from everstep.memory.loaders.reader_bookmark import END, Leftovers, ReaderBookmark
from everstep.memory.loaders.stream_advice import why_incomplete
from everstep.state.batch_checksum import UNKNOWN
from everstep.state.datasets_nodes import (
    forget_loaded_state,
    is_shuffled,
    stream_of,
    without_stale_streams,
)
from everstep.state.packing import pack, unpack
from everstep.state.state_rule import Outcome, try_state, workers_of
from everstep.state.stateful import has_state_dict
from everstep.state.stream_buffers import has_buffers
from everstep.torch_private.stateful_loader import (
    has_stateless_iterator,
    is_torchdata_loader,
)

_CANNOT_HASH = (
    "the loader's state cannot be verified with batches that cannot be hashed",
    'Pass seek="state" to trust its state_dict()',
)
_NOT_VERIFIED = 'the loader\'s state_dict() is not known to lead to the same batch (seek="state" would trust it)'
_IS_RANDOM = "the loader does not repeat its batches, so its state_dict() is used without a check"


class _States(msgspec.Struct, frozen=True):
    """Packed states. They are empty if they lack the position, or would need pickle."""

    current: bytes
    at_start: bytes
    # They restore the buffers of a shuffled Hugging Face stream. Those of release 0.9 do not.
    has_buffers: bool = False


class StatefulReader(LoaderReader):
    """Reads one pass through a loader. `owner` has the state: it is the loader or its dataset."""

    def __init__(self, loader: Any, context: Context, mode: Seek, owner: Any) -> None:
        super().__init__(loader, context, mode, owner)
        self._owner = owner
        self._stream = stream_of(loader)
        self._at_start = b""
        # A loader may report a loaded state only after the next read. Until then, it is here.
        self._loaded = b""

    @property
    def needs_checksum(self) -> bool:
        return self.mode is Seek.AUTO and self._why_slow() is None

    def open(self) -> None:
        if self._owner is self.loader:
            # Before `iter()`, torchdata's `state_dict()` would describe the previous pass.
            super().open()
            self._at_start = self._state()
        else:
            self._at_start = self._state()
            super().open()

    def read(self) -> Any:
        batch = super().read()
        self._loaded = b""
        return batch

    def leftovers(self) -> Leftovers:
        """Return what the next pass depends on, such as where an endless stream has stopped."""
        leftovers = super().leftovers()
        if (stream := self._lasting_stream()) is not None:
            leftovers.state = _packed_state(stream)
        return leftovers

    def continue_after(self, leftovers: Leftovers) -> None:
        """Also load a stream's state that outlasts the pass. Clear a Hugging Face stream's."""
        super().continue_after(leftovers)
        if (stream := self._lasting_stream()) is not None and leftovers.state:
            stream.load_state_dict(unpack(leftovers.state))
            if stream is self._owner:
                self._loaded = leftovers.state
        if self._stream is not None:
            forget_loaded_state(self._stream)

    def _lasting_stream(self) -> Any:
        """Return the object whose state may outlast a pass, or None."""
        if self._stream is not None or self.is_collective:
            return None
        if not is_torchdata_loader(self._owner):
            return self._owner
        dataset = self.loader.dataset
        return dataset if has_state_dict(dataset) and not self.loader.num_workers else None

    def _next(self) -> Any:
        batch = super()._next()
        if self._loaded and self._stream is not None:
            # Before datasets 5.3, the stream would apply the state to every later pass with the same epoch.
            forget_loaded_state(self._stream)
        if self._loaded and batch is END and not self.index:
            # The state was taken before the loader had begun its pass, and ends the previous one.
            self._batches = self._iterate_again()
            batch = super()._next()
        return batch

    def _iterate_again(self) -> Iterator[Any]:
        first = self._pass.first
        self.parts.set(self._pass.opening)
        batches = self._iterate()
        if first is not None:
            self.parts.set(first)
        return batches

    def _details(self) -> _States:
        state = self._loaded or self._state()
        is_complete = why_incomplete(self._stream) is None
        if is_complete and state and is_shuffled(self._stream):
            # Workers that the script has started may still have the library's shuffle.
            is_complete = has_buffers(unpack(state))
        return _States(state, self._at_start, is_complete)

    def _why_slow(self) -> tuple[str, str] | None:
        """Return why a resume must read the earlier batches again and the remedy, or None."""
        if not self._at_start:
            return super()._why_slow()
        if self.mode is Seek.STATE:
            return None
        if why := why_incomplete(self._stream):
            return why
        return _CANNOT_HASH if self.index and self._pass.first_checksum == UNKNOWN else None

    def _has_position_in_state(self, bookmark: ReaderBookmark) -> bool:
        states = bookmark.details_as(_States)
        is_checked = bookmark.checksum != UNKNOWN and not self._lacks_buffers(states)
        reads_forward = self.mode is Seek.AUTO and bookmark.index > 0 and not is_checked
        return states is not None and bool(states.current and states.at_start) and not reads_forward

    def _lacks_buffers(self, states: _States | None) -> bool:
        return is_shuffled(self._stream) and not (states and states.has_buffers)

    def _state(self) -> bytes:
        return self._loaded or _packed_state(self._owner)

    def _seek(self, bookmark: ReaderBookmark) -> None:
        """Make the bookmark's batch the next. Without states, the base class reads up to it."""
        states = bookmark.details_as(_States)
        if states is None or not states.current or not states.at_start:
            super()._seek(bookmark)
            return
        self._at_start = states.at_start
        self._pass.opening = bookmark.opening
        if self.mode is Seek.STATE and bookmark.index:
            self._load(states.current, bookmark)
            return
        if self.mode is Seek.COUNT:
            self._rewind(bookmark)
            self._read_forward(bookmark.index, 'seek="count" asks for that')
            return
        outcome = try_state(
            checksum=UNKNOWN if self._lacks_buffers(states) else bookmark.checksum,
            batches_read=bookmark.index,
            workers=workers_of(self.loader),
            load=lambda: self._agree(self._load(states.current, bookmark)),
            repeats_pass=lambda: self._agree(self._rewind(bookmark)),
        )
        if outcome is Outcome.READ_FORWARD:
            self._read_forward(bookmark.index, _NOT_VERIFIED)
        elif outcome is Outcome.UNVERIFIED:
            self._context.agent.tell(LogOnce(_IS_RANDOM))

    def _agree(self, is_right: bool) -> bool:
        """Return `is_right` or, if the ranks open their loaders together, whether all pass True."""
        return not self._context.ranks.any_rank(not is_right) if self.is_collective else is_right

    def _load(self, state: bytes, bookmark: ReaderBookmark) -> bool:
        """Open the loader with this state, and return whether it is at the bookmark's batch."""
        self._close()
        self.parts.set(bookmark.opening)
        self._load_state(state, bookmark)
        self._batches = self._iterate()
        self.index = bookmark.index
        self.parts.set(bookmark.current)
        return self._is_at(bookmark)

    def _load_state(self, state: bytes, bookmark: ReaderBookmark) -> None:
        epoch = bookmark.opening.epochs.get("dataset", 0)
        self._owner.load_state_dict(without_stale_streams(unpack(state), epoch))
        self._loaded = state

    def _rewind(self, bookmark: ReaderBookmark) -> bool:
        """Go to the start of the pass, and return whether the loader begins as it did before."""
        self._close()
        self._load_state(self._at_start, bookmark)
        self._reopen(bookmark)
        if self._agree(self._begins_as_before(bookmark)):
            return True
        # If the script has left the previous pass early, the loaded state may continue that pass.
        # So open the loader once more.
        self._reopen(bookmark)
        return self._begins_as_before(bookmark)


class MosaicReader(StatefulReader):
    """Reads Mosaic's StreamingDataLoader. A node's ranks share its state, and open it together."""

    is_collective = True

    def _state(self) -> bytes:
        state = self._owner.state_dict()
        epoch = self._pass.opening.next_epoch
        if not self.index and state["epoch"] < epoch:
            # The dataset begins its epoch with the first read.
            state |= {"epoch": epoch, "sample_in_epoch": 0}
        return pack(state)


def _packed_state(owner: Any) -> bytes:
    try:
        state = owner.state_dict()
        is_torchdatas_alone = is_torchdata_loader(owner) and not has_state_dict(owner.dataset)
        # torchdata would read such a stream forward in silence, and fail near its end.
        return b"" if is_torchdatas_alone and has_stateless_iterator(state) else pack(state)
    except ConfigError:
        return b""
