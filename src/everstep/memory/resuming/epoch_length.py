"""Notices that an epoch has another number of steps than before the resume.

That follows from another batch size, number of ranks or accumulation. Only the script's loop shows
the accumulation, so the first steps after the resume are measured. Until then, it is taken to be
unchanged. This file needs no torch.
"""

import collections
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

# The measurement ends after this many steps, even if all of them have ended an epoch.
STEPS_MEASURED = 4
# The accumulation is that of most of this many steps. A scaler may skip one, for example.
STEPS_REMEMBERED = 9


class EpochPosition(msgspec.Struct, frozen=True, kw_only=True):
    """A place in an inner loop over a loader. This is a stored format."""

    # The number of this loop within its epoch, and the number of complete epochs before it.
    loop: int
    epochs: int
    # The number of batches in an epoch, if the loader shows it, and before this place.
    length: int | None
    index: int = 0
    # The number of samples in one batch of all ranks together, or 0 if it is unknown.
    width: int
    # The number of batches in a step. It is 0 as long as no number has prevailed.
    accumulation: int = 0

    @property
    def batches(self) -> int:
        """The number of batches since the training began, if all epochs had this length."""
        return 0 if self.length is None else self.epochs * self.length + self.index


class Ratios(NamedTuple):
    """By what the counts of batches and steps grow, if they are to stand for the same samples."""

    batches: float = 1.0
    steps: float = 1.0


class EpochLength:
    """Follows the inner loops of `memory.epochs()`, on one rank."""

    def __init__(self) -> None:
        # This is the place after the latest step, which a checkpoint has.
        self.position: EpochPosition | None = None
        # While the steps after a resume are measured, this is the checkpoint's position.
        self.saved: EpochPosition | None = None
        self.ratios = Ratios()
        self._may_be_edited = False
        self._first: EpochPosition | None = None
        self._loop: EpochPosition | None = None
        self._index = 0
        self._batches_in_step = 0
        self._steps = 0
        # The numbers of batches in the latest steps, except for those that have ended an epoch.
        self._step_sizes: collections.deque[int] = collections.deque(maxlen=STEPS_REMEMBERED)

    def expect(self, *, may_be_edited: bool) -> None:
        """Begin to compare with `position`, which is the checkpoint's."""
        self.saved = self.position
        self._may_be_edited = may_be_edited

    def begin_loop(self, loop: EpochPosition | None) -> None:
        """Note that an inner loop begins. Pass None if it reads no loader."""
        self._loop = loop
        self._batches_in_step = 0

    def note_batch(self, index: int, *, is_kept: bool) -> bool:
        """Note that a batch was read. Return whether that gives the first `ratios`.

        A skipped batch has its place in the epoch, but belongs to no step.
        """
        self._index = index
        self._batches_in_step += is_kept
        saved, loop = self.saved, self._loop
        if saved is None or loop is None or self._first is not None or loop.loop != saved.loop:
            return False
        self._first = replace(loop, index=index)
        self.ratios = self._ratios_for(saved.accumulation or 1)
        return True

    def measure(self, *, is_schedule_edited: bool) -> bool:
        """Update `ratios` just before an optimizer's step. Return False if this step shows nothing."""
        saved, first = self.saved, self._first
        if saved is None or first is None or not self._batches_in_step:
            return False
        has_same_width = first.width == saved.width or not (first.width and saved.width)
        if not saved.accumulation or (has_same_width and not self._may_be_edited):
            self.saved = None
            return True
        batches = self._batches_in_step
        has_same_samples = batches * (first.width or 1) == saved.accumulation * (saved.width or 1)
        if self._ends_epoch and not has_same_samples and batches != saved.accumulation:
            return False
        is_confirmed = list(self._step_sizes)[-1:] == [batches]
        if not (is_confirmed or has_same_samples):
            if not has_same_width:
                # The resume may begin within what the script takes for one step.
                batches = max(batches, saved.accumulation)
            elif not is_schedule_edited:
                batches = saved.accumulation
        self.ratios = self._ratios_for(batches)
        if is_confirmed:
            self.saved = None
        return True

    def note_step(self) -> None:
        batches, self._batches_in_step = self._batches_in_step, 0
        self._steps += 1
        if self._loop is None or not batches:
            self.position = self.saved = None
            return
        if self._steps >= STEPS_MEASURED:
            self.saved = None
        if not self._ends_epoch:
            self._step_sizes.append(batches)
        last = self.position
        accumulation = last.accumulation if last and last.width == self._loop.width else 0
        if self._step_sizes:
            ((size, times),) = collections.Counter(self._step_sizes).most_common(1)
            accumulation = size if 2 * times > len(self._step_sizes) else accumulation
        self.position = replace(self._loop, index=self._index + 1, accumulation=accumulation)

    @property
    def _ends_epoch(self) -> bool:
        """Whether the current batch is the epoch's last, so that its step may have fewer."""
        return self._loop is not None and self._index + 1 == self._loop.length

    def _ratios_for(self, accumulation: int) -> Ratios:
        saved, first = self.saved, self._first
        assert saved is not None
        assert first is not None
        former = saved.accumulation or 1
        if first.width == saved.width or not (first.width and saved.width):
            return Ratios(steps=former / accumulation)
        batches = saved.width / first.width
        if saved.batches and first.batches:
            # This is exact even if an epoch's last batch is short.
            batches = first.batches / saved.batches
        has_same_samples = accumulation * first.width == former * saved.width
        return Ratios(batches, 1.0 if has_same_samples else batches * former / accumulation)
