"""Which batches of a DistributedSampler are this rank's, from the DataLoader to their commit.

A *block* is the samples of one batch, given by their *positions* in the stream of all epochs. Each
rank that draws samples has a *slot*, which says which blocks of a step it gets (sample_stream.py).
A DataLoader's workers fetch ahead, so this rank's blocks pass through these places:

    drawn for the loader  ->  `_prefetched`  ->  given to the script  ->  `used`  ->  committed

When the members change, a prefetched block may now be another rank's. The loader will still
deliver its batch, which is then *stale*, and is dropped.

Only sampler.py calls this. An argument `epoch` is the epoch that the script's loop is in.
"""

import collections

import xxhash

from everstep.engine.engine import Engine
from everstep.engine.header import Contribution
from everstep.train.sample_stream import slots_of
from everstep.train.sampler_progress import SamplerProgress, Share, block_number, blocks_for_slot

_DIGEST_MASK = (1 << 63) - 1


class RankBlocks:
    """This rank's slot, and the blocks that it has drawn and that are not committed yet."""

    def __init__(
        self, engine: Engine, progress: SamplerProgress, given_share: tuple[int, int] | None
    ) -> None:
        self._engine = engine
        # The job's committed samples. This class only reads them.
        self._progress = progress
        # The sampler's argument `shard`.
        self._given_share = given_share

        # For the step at hand: this rank's slot, the number of slots, and the number of blocks that
        # all slots take together.
        self._slot = 0
        self._slots = 1
        self._step_blocks = 1
        # How many of the step's blocks this rank takes. With fewer blocks than slots it may be 0.
        # The rank then still gets a batch, which does not count.
        self.local_blocks = 1

        # The blocks that the loader has been given, and whose batches it has not delivered yet.
        self._prefetched: collections.deque[list[int]] = collections.deque()
        # How many of the loader's next batches are stale. Their blocks have left `_prefetched`.
        self._stale_batches = 0
        # The blocks whose batches the script has been given, and which are not committed yet.
        self.used: list[list[int]] = []
        # The number of blocks in `used` whose gradients have been reduced.
        self._reduced_blocks = 0

    # ---- this rank's part of a step

    @property
    def share(self) -> Share:
        """This rank's share of its group's samples. Tensor parallel ranks all draw the same."""
        if self._given_share is not None:
            return Share(*self._given_share)
        if self._engine.modules.share_batches:
            return Share(number=0, total=1)
        return Share(*self._engine.group_place())

    def update_slot(self) -> None:
        """Work out this rank's slot and number of blocks from the members of the step at hand."""
        members, me = self._engine.members()
        groups = slots_of(self._progress.contributors, members)
        if me not in groups:
            # This group has just been left out of the quorum. What it draws now will not count.
            return
        share = self.share
        slot = groups.index(me) * share.total + share.number
        slots = len(groups) * share.total
        have_slots_changed = (slot, slots) != (self._slot, self._slots)
        # When a GradScaler skips a step, `step_decided` is not called, so that step's reduced
        # blocks are left over in `used`.
        # - With the same slots, these blocks commit with the next step.
        # - With changed slots they are drawn again. Otherwise this rank would be ahead of a member
        #   that has just joined.
        if self._reduced_blocks and have_slots_changed:
            self.used.clear()
            self._reduced_blocks = 0
        self._slot = slot
        self._slots = slots
        self._step_blocks = self._progress.step_blocks(slots, share)
        self.local_blocks = blocks_for_slot(slot, slots, self._step_blocks)

    def _draw(self, number: int) -> list[int]:
        """Return the positions of this rank's batch `number`. This changes nothing.

        Batch 0 is its first in the step at hand. Higher numbers reach into the later steps.
        """
        step_blocks = self._progress.step_blocks(self._slots, self.share)
        # With fewer blocks than slots, a slot without a block repeats another slot's batch.
        slot = self._slot % step_blocks
        number_in_stream = block_number(number, slot, self._slots, step_blocks)
        return self._progress.stream.block(number_in_stream, self._progress.batch_size)

    def _is_beyond(self, number: int, epoch: int) -> bool:
        """Return whether this rank's batch of that number belongs to an epoch after `epoch`."""
        steps_ahead = number // max(1, self.local_blocks)
        return self._progress.epoch_of_step(steps_ahead, self._step_blocks) > epoch

    def is_at_end(self, epoch: int) -> bool:
        """Return whether the script has been given this rank's last batch of the epoch."""
        return self._is_beyond(len(self.used), epoch)

    def _is_next_block(self, block: list[int], epoch: int) -> bool:
        """Return whether this is the block that this rank takes next."""
        self.update_slot()
        return not self.is_at_end(epoch) and block == self._draw(len(self.used))

    def batches_left(self, epoch: int) -> int:
        """Return how many batches this rank has left in the epoch, if the quorum stays as it is."""
        slot = self._slot
        slots = self._slots
        if not self._engine.has_ever_begun:
            # Before the first step all groups are assumed to be there.
            slot = 0
            slots = self._engine.announced_groups * self.share.total
        blocks = self._progress.usual_blocks(slots)
        steps = self._progress.steps_left(epoch, self._progress.batch_size * blocks)
        if steps == 0:
            return 0

        def batches_in_step(extra: int) -> int:
            step_blocks = blocks + extra * self.share.total
            return max(1, blocks_for_slot(slot, slots, step_blocks))

        # With `global_batch_size`, the blocks that a step lacked after a failure are *owed*, and
        # the remaining steps make up for them. If 7 are owed for each rank of a group and 5 steps
        # are left, every step takes 1 extra block for each rank, and 2 steps take one more.
        extra, larger_steps = divmod(self._progress.owed_blocks_per_rank(self.share), steps)
        smaller_steps = steps - larger_steps
        return smaller_steps * batches_in_step(extra) + larger_steps * batches_in_step(extra + 1)

    # ---- from the loader to the script

    def begin_loop(self) -> None:
        """Prepare for a new iterator of the loader, which has fetched nothing yet."""
        self._prefetched.clear()
        self._stale_batches = 0
        # The script may have left its previous loop, as by `break`, with a batch that it did not
        # train on. That batch is drawn again.
        if not self._engine.has_begun_batch:
            self.used.clear()
        self._drop_reassigned()

    def prefetch(self, epoch: int) -> list[int] | None:
        """Return the next block for the loader to fetch, or None if the epoch needs no more."""
        self.update_slot()
        number = len(self.used) + len(self._prefetched)
        block = self._draw(number)
        is_beyond = self._is_beyond(number, epoch)
        if is_beyond and not self._prefetched:
            return None
        # Suppose that this block is beyond the epoch's end, but earlier ones are still with the
        # loader. One of their steps may abort, and the epoch then needs more batches. So the
        # loader's iterator must not end yet. It gets the block, but `[]` is recorded for it, which
        # makes `accept` drop the batch.
        self._prefetched.append([] if is_beyond else block)
        return block

    def accept(self, epoch: int, *, is_epoch_over: bool) -> bool:
        """Return whether the batch that the loader has just delivered is still this rank's.

        If it is, its block moves to `used`.
        """
        if self._stale_batches:
            self._stale_batches -= 1
            return False
        block = self._prefetched.popleft()
        if is_epoch_over or not self._is_next_block(block, epoch):
            self._drop_prefetched()
            return False
        self.used.append(block)
        return True

    # ---- from the script to the commit

    def contribution(self) -> Contribution:
        """Return what this rank has drawn for the step at hand, which the other members are told.

        The engine calls this when it reduces gradients. `draws` says how many of this rank's blocks
        commit with the step.

        `weight` says how many times this rank's gradients count in the average. If the script loops
        over `sampler.steps()`, a step may have several batches, and the weight is their number. In
        a loop over `sampler.batches()` the weight is 1. If the step has no block for this rank's
        slot, the weight is 0, and the gradients do not count.
        """
        self._reduced_blocks = len(self.used)
        if not self.used:
            # Nothing was drawn for this step. That is usual for a second optimizer, since the first
            # one's step has committed the batch. The gradients come from that batch, so they count
            # unless this slot had no block.
            return Contribution(weight=min(self.local_blocks, 1))
        if not self.local_blocks:
            # The step has no block for this slot. Its batch is a repeat of another's (`_draw`).
            return Contribution(
                slot=self._slot, slots=self._slots, batch_size=self._progress.batch_size, weight=0
            )
        ids = b"".join(position.to_bytes(8, "little") for block in self.used for position in block)
        return Contribution(
            digest=xxhash.xxh3_64_intdigest(ids) & _DIGEST_MASK,
            slot=self._slot,
            slots=self._slots,
            draws=len(self.used),
            batch_size=self._progress.batch_size,
            weight=max(1, self._engine.step_so_far.batches_handed_out),
        )

    def step_decided(self, epoch: int, *, is_left_out: bool) -> None:
        """Drop the blocks that the step has settled. The job's progress must be updated first.

        `is_left_out` is True if this group has been left out of the quorum.
        """
        if is_left_out:
            self.used.clear()
        else:
            # The reduced blocks have committed, or are drawn again after an abort. What was drawn
            # since the last backward pass stays, and belongs to the next step.
            del self.used[: self._reduced_blocks]
        self._reduced_blocks = 0
        self._drop_reassigned()
        if self._prefetched and not self._is_next_block(self._prefetched[0], epoch):
            self._drop_prefetched()

    def progress_replaced(self) -> None:
        """Drop the blocks that may not fit the job's progress, which has just been loaded."""
        self._drop_prefetched()
        self._drop_reassigned()

    def _drop_reassigned(self) -> None:
        """Forget the blocks that the script holds, if they are no longer this rank's."""
        if self.used:
            self.update_slot()
            if self.used[0] != self._draw(0):
                self.used.clear()

    def _drop_prefetched(self) -> None:
        self._stale_batches += len(self._prefetched)
        self._prefetched.clear()
