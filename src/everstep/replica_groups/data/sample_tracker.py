"""Lets the engine retry, postpone or skip a suspect batch of an `es.DistributedSampler`.

After a crash or NaN gradients, the engine asks which samples each group held. It then reorders the
groups so that another one retries the batch, sets the samples aside for later, or skips them. A
sample's `number` is its position in the order of all epochs, not its index in the dataset.

A *block* is one batch of such numbers. A step *deals* its blocks in turn to *slots*, one for each
rank that draws its own samples. `exactness` is None unless the sampler has `exact=True`, which
forbids setting samples aside. The protocol `Tracker` in engine/suspects/sources.py describes the
methods.
"""

from collections.abc import Collection, Sequence

from everstep.replica_groups.data.exactness import Exactness
from everstep.replica_groups.data.rank_blocks import RankBlocks
from everstep.replica_groups.data.sample_order import SampleOrder
from everstep.replica_groups.data.sampler_progress import SamplerProgress
from everstep.replica_groups.data.skipped import SkippedSamples


class SampleTracker:
    """The engine's interface to the uncommitted samples of one DistributedSampler."""

    # Samples that are set aside never block the loop: a later epoch makes up for them.
    is_blocked = False

    def __init__(
        self,
        progress: SamplerProgress,
        blocks: RankBlocks,
        order: SampleOrder,
        exactness: Exactness | None,
    ) -> None:
        self._exactness = exactness
        self.keeps_order = exactness is not None
        self._progress = progress
        self._blocks = blocks
        self._order = order

    def held(self, *, only_reduced: bool) -> list[list[int]]:
        """Return the script's uncommitted batches, or only those whose gradients were reduced."""
        return self._blocks.reduced if only_reduced else self._blocks.used

    def unreadable(self) -> list[int] | None:
        return self._blocks.unreadable

    def dealt_to_others(self, present: Collection[str]) -> dict[str, list[int]]:
        return self._blocks.dealt_to_others(present)

    def is_pending(self, number: int) -> bool:
        return self._progress.stream.is_pending(number)

    def describe(self, numbers: Sequence[int]) -> str:
        indices = ", ".join(map(str, self.indices_of(numbers)))
        return f"samples {indices}" if len(numbers) > 1 else f"sample {indices}"

    def indices_of(self, positions: Sequence[int]) -> list[int]:
        return sorted(self._order.indices(positions))

    def skip(self, numbers: Sequence[int], step: int, why: str, *, is_fatal: bool) -> None:  # noqa: ARG002
        record = SkippedSamples(step, self.indices_of(numbers), why)
        self._progress.skip(set(numbers), record, self._blocks.share)
        self._blocks.deal_again()
        if self._exactness is not None:
            # Which samples are blamed depends on what else the groups held.
            self._exactness.lose(f"step {step} has skipped a bad batch")

    def set_aside(self, numbers: Sequence[int]) -> None:
        if numbers != self._progress.stream.aside:
            self._progress.set_aside(set(numbers), self._blocks.share)
            self._blocks.deal_again()

    def order(self, members: Sequence[str]) -> list[str]:
        return self._progress.groups_in_order(members)

    def place_of(self, number: int, groups: int) -> int | None:
        """Return the index in `order` of the group that will draw the sample, if any will.

        Each group has `share.total` consecutive slots. With 3 groups of 2 ranks, blocks 0 and 1 of
        a step go to the first group, and blocks 4 and 5 to the last.
        """
        # This many samples will be drawn before it.
        before = self._progress.stream.place_of(number)
        if before is None:
            return None
        share = self._blocks.share
        slots = groups * share.total
        block = before // self._progress.batch_size
        return block % self._progress.step_blocks(slots, share) % slots // share.total

    def reorder(self, order: list[str]) -> None:
        self._progress.contributors = order
        self._blocks.deal_again()
