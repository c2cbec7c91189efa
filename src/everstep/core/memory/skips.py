"""Describes a step's data, and the skips that remove such data from a training.

A skip is a *hole* in each training loader, and not a step number, because loaders read ahead. A
loader's *positions* count the samples of all ranks from the training's start, through all passes.
So a hole holds for any batch size and number of ranks. A loader that does not show its batch size
counts batches instead.
"""

import enum
from collections.abc import Sequence

import msgspec

# A message names this many of one rank's samples.
SAMPLES_SHOWN = 64
# This is the `rank` of a skip that `everstep rollback --skip-steps` has asked for.
NO_RANK = -1


class Hole(msgspec.Struct, frozen=True, order=True, array_like=True):
    """A range of one loader's positions. This is a stored format."""

    loader: str
    first: int
    size: int

    def batches(self, origin: int, width: int) -> range:
        """Return the indices that it touches, in a pass whose batch 0 has the position `origin`."""
        first = self.first - origin
        return range(max(0, first // width), max(0, -(-(first + self.size) // width)))

    def overlaps(self, other: Hole) -> bool:
        is_near = self.first < other.first + other.size and other.first < self.first + self.size
        return is_near and self.loader == other.loader


class Activity(enum.IntEnum):
    """What a rank is doing with a step's data."""

    # The rank is outside its training loop, or the optimizer has stepped.
    NONE = 0
    # A stream cannot be read past an error, so no hole would help.
    READING_STREAM = 1
    # The rank loads the data from a map-style loader, or computes with the data.
    TRAINING = 2
    # A loader's worker has died while it loaded the data.
    WORKER_DIED = 3
    # The step has made the weights NaN or infinite.
    NOT_FINITE = 4


class StepData(msgspec.Struct, frozen=True, order=True, array_like=True):
    """What a rank shows its agent, which reads this if the rank fails."""

    # The loop's own numbers, such as its epoch and its index. Unlike the step, they stay the same
    # if the script resumes by itself. They are empty outside the loop.
    iteration: tuple[int, ...] = ()
    activity: Activity = Activity.NONE
    # The step that has the data. A loader that reads ahead may be loading a later step's.
    step: int = 0
    # These holes would remove the step's data.
    holes: tuple[Hole, ...] = ()
    # The rank's indices into its dataset, as far as they are known.
    samples: tuple[int, ...] = ()


class Skip(msgspec.Struct, frozen=True, order=True, kw_only=True):
    """An entry of `MemoryCheckpointer.skipped`. This is a stored format."""

    # This step was made with the data that follows the holes. Steps count from 1.
    step: int
    # The data of this many steps was skipped.
    steps: int = 1
    # The failure, and the rank that has reported it.
    why: str = ""
    rank: int = NO_RANK
    # The skipped samples of the rank that holds this entry, if its loader has indices.
    indices: tuple[int, ...] = ()
    holes: tuple[Hole, ...] = ()

    def describe(self) -> str:
        """Return the sentence for the log and the status. `indices` must be those of `rank`."""
        if self.rank == NO_RANK:
            steps = "1 step" if self.steps == 1 else f"{self.steps:,} steps"
            return f"skipped at step {self.step:,}: the data of {steps}, by `everstep rollback`"
        data = "the batches of all ranks"
        if self.indices:
            data = f"samples {describe_samples(self.indices)} of rank {self.rank} and the step's other batches"
        return f"skipped at step {self.step:,}: {data}, which failed twice ({self.why})"


def describe_samples(samples: Sequence[int]) -> str:
    more = ", ..." if len(samples) > SAMPLES_SHOWN else ""
    return ", ".join(map(str, samples[:SAMPLES_SHOWN])) + more
