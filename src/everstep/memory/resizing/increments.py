"""Finds counters that mean something different after a resize, or with a different batch size.

Suppose that a script counts its batches, and takes four of them in each step on two ranks. On four
ranks it takes two in each step. The counter is equal on all ranks, so a resize copies it. But it
now grows half as fast, and whatever the script derives from it goes wrong.

The counter's value does not show this. Its *increment* does, which is the amount by which it grows
in one step. So each checkpoint records the increments, and they are compared with those of the
first steps after the resume. A scheduler with a different increment is an error. Any other counter
gets a warning, unless it has changed in proportion to the global batch.
"""

from collections.abc import Callable
from typing import Any

from torch.optim.lr_scheduler import ChainedScheduler

from everstep.errors import StateMismatch
from everstep.memory.resizing.per_rank import Rules
from everstep.state.objects import Objects
from everstep.torch_private.schedulers import count_in

# The counters are read after this many steps that follow a start, a resume or a save.
STEPS_MEASURED = 4
# The increment of this counter is the global batch. No value of the script has an empty name.
_SAMPLES = ""

_BATCH = (
    "the global batch has changed from {:,} to {:,} samples, so the result differs from that of an "
    "undisturbed run. To prevent that, derive the batch size or the accumulation from the world size"
)
_COUNTER = (
    "{0} grew by {1:,} in each step, and grows by {2:,} now, so what the script derives from it may be "
    "wrong. Count for the whole job. If it is meant to count for one rank, add "
    'per_rank={{"{0}": "sum"}}'
)
_SCHEDULER = (
    "{} advanced by {:,} in each step, and advances by {:,} on this number of ranks. Keep its number "
    "of steps: derive the batch size from the world size, and not the accumulation"
)


class Increments:
    """Follows the global batch, the schedulers, and the integers of dicts and plain objects."""

    def __init__(
        self,
        objects: Objects,
        found_schedulers: Callable[[], dict[str, Any]],
        rules: Rules,
        warn: Callable[[str], None],
    ) -> None:
        self._objects = objects
        self._rules = rules
        self._warn = warn
        # This returns the schedulers that the script has not passed.
        self._found_schedulers = found_schedulers
        # The increments that were the same in two steps in a row. A checkpoint has these.
        self.steady: dict[str, int] = {}
        # These have yet to be compared with the checkpoint's.
        self._unchecked: set[str] = set()
        self._is_resized = False
        self._values: dict[str, int] = {}
        self._latest: dict[str, int] = {}
        self._steps_left = STEPS_MEASURED
        # The global batch before and after the change.
        self._batches = (1, 1)

    def resume(self, saved: dict[str, int], *, is_resized: bool, has_other_batches: bool) -> None:
        """Call this once the objects are loaded, with the checkpoint's `steady`."""
        self.steady = dict(saved)
        self._is_resized = is_resized
        self._unchecked = set(saved) if is_resized or has_other_batches else set()
        # The step's first batch may have been read already, so the samples count from its end.
        self._values = self._counters() | self._schedulers()

    @property
    def global_batch(self) -> int:
        """The number of samples in a step, or 0 if it is unknown."""
        return self.steady.get(_SAMPLES, 0)

    def note_moved(self, scheduler: object, steps: int) -> None:
        """Note that a resume has changed a scheduler's count by this much."""
        for name in self._names_of(scheduler) & self._values.keys():
            self._values[name] += steps

    def note_converted(self, scheduler: object, former_ranks: int, ranks: int) -> None:
        """Note that a scheduler rightly advances by the number of ranks."""
        for name in self._names_of(scheduler) & self._unchecked:
            self.steady[name] = self.steady[name] * ranks // former_ranks

    def _names_of(self, scheduler: object) -> set[str]:
        """A passed scheduler may also be found, as within an Accelerator."""
        objects = (self._found_schedulers() | self._objects.by_name).items()
        return {name for name, it in objects if getattr(it, "scheduler", it) is scheduler}

    def measure_again(self) -> None:
        self._steps_left = STEPS_MEASURED

    def note_step(self, samples: int) -> None:
        """Raise StateMismatch if a scheduler advances differently. `samples` is a running count."""
        if not self._steps_left:
            self._values = {}
            self._latest = {}
            return
        self._steps_left -= 1
        schedulers = self._schedulers()
        values = {_SAMPLES: samples} | self._counters() | schedulers
        increments = {name: it - self._values.get(name, it) for name, it in values.items()}
        for name, increment in increments.items():
            if increment <= 0:
                continue
            # A wrong schedule must show before a new checkpoint replaces the previous one.
            is_urgent = self._is_resized and name in schedulers and name in self._unchecked
            if is_urgent and increment != self.steady[name]:
                raise StateMismatch(_SCHEDULER.format(name, self.steady[name], increment))
            if is_urgent or increment == self._latest.get(name):
                self._note_steady(name, increment)
        self._values = values
        self._latest = increments

    def _note_steady(self, name: str, increment: int) -> None:
        if name in self._unchecked and increment != (before := self.steady[name]):
            old_batch, new_batch = self._batches
            if name == _SAMPLES:
                self._batches = (before, increment)
                self._warn(_BATCH.format(before, increment))
            elif _SAMPLES in self._unchecked and self._steps_left:
                # A count of the whole job's samples rightly follows the global batch.
                return
            elif increment * old_batch != before * new_batch:
                self._warn(_COUNTER.format(name, before, increment))
        self._unchecked.discard(name)
        self.steady[name] = increment

    def _counters(self) -> dict[str, int]:
        return {
            f"{owner}.{key}": value
            for owner, table in self._objects.scalars().items()
            for key, value in table.items()
            if type(value) is int and value.bit_length() < 63
            if self._rules.applying_to(f"{owner}.{key}") is None
        }

    def _schedulers(self) -> dict[str, int]:
        counts = {}
        for name, it in (self._found_schedulers() | self._objects.by_name).items():
            if hasattr(type(it), "step") and self._rules.applying_to(name) is None:
                # accelerate wraps the scheduler.
                scheduler = getattr(it, "scheduler", it)
                count = getattr(scheduler, "last_epoch", None)
                if isinstance(scheduler, ChainedScheduler):
                    count = count_in(vars(scheduler))
                if type(count) is int:
                    counts[name] = count
        return counts
