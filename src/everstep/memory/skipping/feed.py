"""Follows one training loader through all of its passes, and knows which batches make up a step."""

import operator
from collections.abc import Iterator
from typing import Any, Protocol

import msgspec

from everstep.core.memory.skips import SAMPLES_SHOWN, Activity, Hole
from everstep.memory.loaders.reader import LoaderReader
from everstep.memory.loaders.watcher import Layout

# The usual size of a step is the median of this many. A GradScaler's overflow makes one longer.
SIZES_KEPT = 3


class Cursor(msgspec.Struct, frozen=True, kw_only=True):
    """Where a feed is between two steps. This is a stored format."""

    # The positions at which the current pass has begun, and at which the next step's data does.
    pass_offset: int = 0
    position: int = 0
    # How many positions each of the latest steps has read.
    sizes: tuple[int, ...] = ()


class Owner(Protocol):
    """What a feed needs of its training's `Skips`, which describes these."""

    max_skips: int
    is_in_step: bool

    def holes_of(self, loader: str) -> Iterator[Hole]: ...

    def show(
        self,
        activity: Activity,
        samples: tuple[int, ...] = (),
        later_steps: int = 0,
        own: Hole | None = None,
    ) -> None: ...

    def show_stream(self) -> None: ...

    def note_drop(self, batch: Hole, samples: tuple[int, ...]) -> bool: ...


class Feed:
    """The `Watcher` of a loader's readers. Pass each batch that the script is to get to `take`."""

    def __init__(self, name: str, skips: Owner) -> None:
        self.name = name
        self._skips = skips
        # In a loop over the loader, the pass's last step may be short. An iterator's steps run on.
        self.ends_step_with_pass = False
        # A trainer knows how many batches a step has.
        self.accumulation = 0
        # The loop over this loader has ended, so its next pass has no data of the current step.
        self.is_closed = False
        self._width = 1
        self._pass_offset = 0
        self._sizes: tuple[int, ...] = ()
        self._usual_size = 0
        # The position of the next batch that `take` will get.
        self.next_position = 0
        # The current step has read this much from here on, with these samples on this rank.
        self._first = 0
        self._size = 0
        self._samples: tuple[int, ...] = ()

    def restore(self, cursor: Cursor) -> None:
        self._pass_offset = cursor.pass_offset
        self._sizes = cursor.sizes
        self._usual_size = _median(cursor.sizes)
        self.next_position = cursor.position
        self.forget_step()

    def cursor(self) -> Cursor:
        return Cursor(pass_offset=self._pass_offset, position=self._step_start, sizes=self._sizes)

    @property
    def finds_dead_workers(self) -> bool:
        return self._skips.max_skips > 0

    @property
    def step_size(self) -> int:
        """The number of positions in a step, or 0 if that is not known yet."""
        return self.accumulation * self._width or self._usual_size

    @property
    def _step_start(self) -> int:
        return self._first if self._size else self.next_position

    # ---- the reader calls these

    def begin_pass(self, shift: int) -> int:
        """Return the offset of a new pass, whose first batch comes after `shift` samples."""
        if self.ends_step_with_pass:
            if len(self._sizes) > 1 and 0 < self._sizes[-1] < self._sizes[-2]:
                self._sizes = self._sizes[:-1]
                self._usual_size = _median(self._sizes)
            if self.step_size:
                # A short last step counts as a whole one, so that a long hole ends between steps.
                self.next_position += (self._pass_offset - self.next_position) % self.step_size
        self._pass_offset = self.next_position - shift
        return self._pass_offset

    def holes_in(self, origin: int, width: int) -> list[range]:
        ranges: list[range] = []
        for hole in sorted(self._skips.holes_of(self.name)):
            batches = hole.batches(origin, width)
            # With another batch size, two holes may touch the same batch.
            start = max(batches.start, ranges[-1].stop) if ranges else batches.start
            if start < batches.stop:
                ranges.append(range(start, batches.stop))
        return ranges

    def note_load(self, layout: Layout, index: int, indices: Any, activity: Activity) -> None:
        """Blame a failure on the step that has this batch. With a read-ahead, that is a later one."""
        if not self._skips.is_in_step:
            return
        if activity is Activity.READING_STREAM:
            self._skips.show_stream()
            return
        width = self._width = layout.width
        position = layout.position(index)
        ahead = position - self._step_start
        if ahead < 0:
            return
        if layout.holes:
            ahead -= width * layout.count_in_holes(index - ahead // width, index)
        if size := self.step_size:
            later_steps = ahead // size
            own = Hole(self.name, position - ahead % size, size)
        elif ahead == self._size:
            # The first step has not shown its size, so it loses the batches up to this one.
            later_steps = 0
            own = Hole(self.name, position - ahead, ahead + width)
        else:
            later_steps = ahead // width
            own = Hole(self.name, position, width)
        self._skips.show(activity, _as_samples(indices)[: SAMPLES_SHOWN + 1], later_steps, own)

    # ---- the loops call these

    def take(self, reader: LoaderReader, index: int) -> bool:
        """Note the batch of this index. Return False if the caller must drop it."""
        width = self._width = reader.layout.width
        position = reader.layout.position(index)
        self.next_position = position + width
        samples = _as_samples(reader.indices_of(index))
        is_in_hole = reader.layout.is_in_hole(index)
        if is_in_hole and self._skips.note_drop(Hole(self.name, position, width), samples):
            reader.note_drop()
            return False
        if not self._size:
            self._first = position
        self._size += width
        if len(self._samples) <= SAMPLES_SHOWN:
            self._samples += samples[: SAMPLES_SHOWN + 1 - len(self._samples)]
        self.show_step()
        return True

    def show_step(self) -> None:
        """Blame a failure on the data that the current step has taken."""
        if self._size and self._skips.is_in_step:
            self._skips.show(Activity.TRAINING, self._samples)

    def hole(self, later_steps: int = 0, steps: int = 1) -> Hole | None:
        """Return the hole for the data of the current step, or of later ones, if there is any."""
        step_size = self.step_size
        size = steps * step_size if later_steps else max(steps * step_size, self._size)
        if not size or self.is_closed:
            return None
        return Hole(self.name, self._step_start + later_steps * step_size, size)

    def close(self, *, has_stepped: bool) -> None:
        """Note the end of the loop over the loader. Batches that have led to no step are forgotten."""
        self.is_closed = True
        if not has_stepped:
            self.forget_step()

    def end_step(self) -> None:
        size = self.accumulation * self._width or self._size
        self._sizes = (*self._sizes, size)[-SIZES_KEPT:]
        self._usual_size = _median(self._sizes)
        self.forget_step()

    def forget_step(self) -> None:
        self._size = 0
        self._samples = ()


def _median(sizes: tuple[int, ...]) -> int:
    return sorted(sizes)[len(sizes) // 2] if sizes else 0


def _as_samples(indices: Any) -> tuple[int, ...]:
    """Return a sampler's item as integers of 64 bits, or nothing if it is of another kind."""
    if indices is None:
        return ()
    try:
        samples = tuple(map(operator.index, indices if hasattr(indices, "__len__") else [indices]))
    except TypeError:
        return ()
    return samples if samples and 0 <= min(samples) <= max(samples) < 1 << 63 else ()
