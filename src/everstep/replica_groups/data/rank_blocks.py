"""Follows this rank's batches of a DistributedSampler, from the DataLoader to their commit.

A *block* lists one batch's samples, by their positions in the order of all epochs. A DataLoader's
workers fetch ahead, so this rank's blocks pass through these places:

    drawn for the loader  ->  `_prefetched`  ->  given to the script  ->  `used`  ->  committed

A group's samples are split into *shares*, usually one per rank. A step deals its blocks out in turn
to the shares of all groups, and a share's index in that order is its *slot*: 3 groups of 4 ranks
have 12 slots. When the members change, so do the slots, and a prefetched block may now be another
rank's. The loader will still deliver its batch, which is then *stale*, and is dropped.

sampler.py moves the blocks along. sample_tracker.py also inspects and drops them, to retry or skip
a suspect batch. An argument `epoch` is the epoch that the script's loop is in.
"""

import collections
import itertools
import struct
from collections.abc import Callable, Collection

import xxhash

from everstep.replica_groups.data.sampler_progress import (
    SamplerProgress,
    Share,
    block_number,
    blocks_for_slot,
)
from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.reductions.header import Contribution

_DIGEST_MASK = (1 << 63) - 1

_SHARES_BATCHES = (
    "the model has DTensors and no FSDP2, so it is assumed to be tensor parallel, and all %d "
    "ranks of a replica group read the same batches. If each needs its own, pass shard=(rank, "
    "ranks) to es.DistributedSampler. To silence this warning, pass shard=(0, 1)"
)


class RankBlocks:
    """This rank's slot, and the blocks that it has drawn and that are not committed yet."""

    def __init__(
        self, engine: EngineApi, progress: SamplerProgress, given_share: tuple[int, int] | None
    ) -> None:
        self._engine = engine
        # Which samples the job has committed. This class only reads `_progress`.
        self._progress = progress
        # The sampler's argument `shard=(i, n)`, with which a script chooses this rank's `share`.
        self._given_share = given_share

        # For the current step: this rank's slot, the number of slots, and the number of blocks that
        # all slots take together. A step deals its blocks out to the slots in turn.
        self._slot = 0
        self._slots = 1
        self._step_blocks = 1
        # The groups to which the current step deals, in the order of their slots.
        self._groups: list[str] = []
        # How many of the step's blocks this rank takes. With the sampler's `global_batch_size`, a
        # step may have only 2 blocks for 3 slots. The rank in the third slot then takes 0 blocks.
        # That rank still gets a batch, but its gradients do not count.
        self.local_blocks = 1

        # The blocks that the loader has been given, and whose batches it has not delivered yet.
        self._prefetched: collections.deque[list[int]] = collections.deque()
        # How many of the loader's next batches are stale. Their blocks have left `_prefetched`.
        self._stale_batches = 0
        # After a read has raised an exception, and until the script begins another loop, these are
        # the positions to blame. The list is empty if the block was not the cause.
        self.unreadable: list[int] | None = None
        # The blocks whose batches the script has been given, and which are not committed yet.
        self.used: list[list[int]] = []
        # How many blocks at the start of `used` have had their gradients reduced. `step_decided`
        # resets this count after each step. Exception: if a GradScaler skips the update,
        # `step_decided` is not called, and the count carries over into the next step.
        self._reduced_blocks = 0

    # ---- this rank's part of a step

    @property
    def share(self) -> Share:
        """Which share of its group's samples this rank draws.

        Usually each rank has its own share: rank 1 of 4 draws `Share(number=1, total=4)`.
        """
        if self._given_share is not None:
            return Share(*self._given_share)
        if self._engine.modules.share_batches:
            # All ranks of the group need the same samples, as with tensor parallelism.
            return Share(number=0, total=1)
        return Share(*self._engine.group_place())

    def update_slot(self) -> None:
        """Work out this rank's slot and number of blocks from the members of the current step."""
        members, me = self._engine.members()
        groups = self._progress.groups_in_order(members)
        if me not in groups:
            # Slots go to the members, and to the contributors of the last committed step. This
            # group is evicted and is neither, so what it draws now will not count.
            return
        share = self.share
        slot = groups.index(me) * share.total + share.number
        slots = len(groups) * share.total
        have_slots_changed = (slot, slots) != (self._slot, self._slots)
        # A rare case:
        # 1. A step's gradients are reduced, and then a GradScaler skips the update.
        # 2. The step's blocks stay in `used`, so that they can commit with the next step.
        # 3. Before the next step a group joins, which changes the slots.
        # A commit works out from a rank's current slot which blocks the rank has trained on. The
        # blocks in `used` were drawn for the old slots, so the wrong samples would be marked as
        # trained. To prevent that, drop the blocks. They will be drawn again.
        has_reduced_blocks = self._reduced_blocks > 0
        if has_reduced_blocks and have_slots_changed:
            self._drop_used()
        self._slot = slot
        self._slots = slots
        self._groups = groups
        self._step_blocks = self._progress.step_blocks(slots, share)
        self.local_blocks = blocks_for_slot(slot, slots, self._step_blocks)

    def _draw(self, number: int) -> list[int]:
        """Return the block of this rank's batch `number`, without marking the block as drawn.

        The numbers begin at the current step. If this rank takes two batches in each step, then
        batches 0 and 1 belong to the current step, and batches 2 and 3 to the next step.
        Call `update_slot` first.
        """
        # If the step has no block for this rank's slot, the rank repeats another slot's batch. With
        # 2 blocks and 3 slots, slot 2 repeats the batch of slot 0.
        slot = self._slot % self._step_blocks
        number_in_stream = block_number(number, slot, self._slots, self._step_blocks)
        return self._progress.stream.block(number_in_stream, self._progress.batch_size)

    def _is_beyond(self, number: int, epoch: int) -> bool:
        """Return whether batch `number`, as in `_draw`, belongs to an epoch after `epoch`."""
        batches_per_step = max(1, self.local_blocks)
        steps_ahead = number // batches_per_step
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
        if not self._engine.has_joined:
            # The quorum is unknown before the first step. Assume that all groups will be in it.
            slot = 0
            slots = self._engine.settings().announced_groups * self.share.total
        usual_blocks = self._progress.usual_blocks(slots)
        steps = self._progress.steps_left(epoch, self._progress.batch_size * usual_blocks)
        if steps == 0:
            return 0

        # With `global_batch_size`, every step is meant to commit `usual_blocks` blocks. A step in
        # which a group has died commits fewer, and the missing blocks are owed. The epoch's
        # remaining steps make up for the owed blocks, by taking extra blocks.
        #
        # All ranks of a group must draw equally often, so a step takes its extra blocks in *sets*.
        # A set gives one more block to each share of one group. With 4 shares, a set has 4 blocks.
        def batches_in_step(extra_sets: int) -> int:
            step_blocks = usual_blocks + extra_sets * self.share.total
            return max(1, blocks_for_slot(slot, slots, step_blocks))

        # This is the job's owed blocks divided by the size of a set: 28 blocks are 7 sets of 4.
        owed_sets = self._progress.owed_blocks_per_rank(self.share)
        # Spread the owed sets evenly. With 7 sets and 5 steps, 3 smaller steps take one set each,
        # and 2 larger steps take two sets each.
        sets, larger_steps = divmod(owed_sets, steps)
        smaller_steps = steps - larger_steps
        return smaller_steps * batches_in_step(sets) + larger_steps * batches_in_step(sets + 1)

    # ---- from the loader to the script

    def forget_loader(self) -> None:
        """Prepare for a new iterator of the loader, which has fetched nothing yet.

        This also warns, once, if the ranks of a group are assumed to need the same batches.
        """
        ranks = self._engine.settings().group.size
        if self._given_share is None and self._engine.modules.share_batches and ranks > 1:
            self._engine.warn_once(_SHARES_BATCHES, ranks)
        self._prefetched.clear()
        self._stale_batches = 0
        self.unreadable = None

    def begin_loop(self) -> None:
        self.forget_loader()
        # The script may have left its previous loop by `break`, and still hold a batch. If training
        # on that batch has not begun, forget the batch, so that it is drawn again.
        if not self._engine.iteration.has_begun_batch:
            self._drop_used()
        self._drop_reassigned()

    def prefetch(self, epoch: int) -> list[int] | None:
        """Return the next block for the loader to fetch, or None if the epoch needs no more."""
        self.update_slot()
        number = len(self.used) + len(self._prefetched)
        block = self._draw(number)
        is_beyond = self._is_beyond(number, epoch)
        if is_beyond and not self._prefetched:
            return None
        # Suppose that the block is beyond the epoch's end, but the loader still has earlier batches
        # to deliver. A step with one of those batches may abort, and the epoch then needs more
        # batches. So it is too soon to return None, which would end the loader's iterator. The
        # loader gets the block as a filler instead. `_prefetched` records a filler as `[]`, which
        # makes `accept` drop its batch.
        self._prefetched.append([] if is_beyond else block)
        return block

    def accept(self, epoch: int, *, is_epoch_over: bool) -> bool:
        """Return whether the batch that the loader has just delivered is still this rank's.

        If it is, its block moves to `used`. If `is_epoch_over`, no batch is accepted.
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

    @property
    def has_asked_loader(self) -> bool:
        """Whether the loader has been given a block whose batch it has not delivered."""
        return bool(self._stale_batches or self._prefetched)

    def note_unreadable(self, is_at_fault: Callable[[list[int]], bool]) -> None:
        """Take back the block that `accept` has just accepted, since its reading has failed."""
        block = self.used.pop()
        self.unreadable = block if is_at_fault(block) else []

    # ---- from the script to the commit

    @property
    def reduced(self) -> list[list[int]]:
        """The blocks in `used` whose gradients have been reduced."""
        return self.used[: self._reduced_blocks]

    def dealt_to_others(self, present: Collection[str]) -> dict[str, list[int]]:
        """Return the positions that the current step has dealt to each group outside `present`.

        A group may die without telling which batch it held. The survivors then work that out with
        this (engine/suspects/diagnosis.py).
        """
        dealt: dict[str, list[int]] = {}
        is_constant = self._progress.global_batch_size is not None
        # Without a constant batch, the others have drawn as often as this rank.
        blocks = self._step_blocks if is_constant else self._reduced_blocks * self._slots
        # If this rank has drawn nothing for the step, the others have not either.
        for number in range(blocks if self.used and self._groups else 0):
            group = self._groups[number % self._slots // self.share.total]
            if group not in present:
                block = self._progress.stream.block(number, self._progress.batch_size)
                dealt.setdefault(group, []).extend(block)
        return dealt

    def contribution(self) -> Contribution:
        """Return what this rank has drawn for the current step, which the other members are told.

        The engine calls this when it reduces gradients. In the result, `draws` says how many of
        this rank's blocks commit with the step. `weight` is this rank's weight in the average:

        - If the script loops over `sampler.batches()`, the weight is 1.
        - If the script loops over `sampler.steps()`, the weight is the number of batches that this
          rank has in the step.
        - Exception: in either loop the weight is 0 if the step has no block for this rank's slot.
        """
        self._reduced_blocks = len(self.used)
        if not self.used:
            # Nothing was drawn for this step. That is usual if two optimizers step after one batch:
            # the first optimizer's step commits the batch, and the second's finds `used` empty. The
            # second's gradients still come from that batch. So the weight is 1, or 0 if the step
            # has no block for this slot.
            return Contribution(weight=min(self.local_blocks, 1))
        if not self.local_blocks:
            # The step has no block for this slot. Its batch is a repeat of another's (`_draw`).
            return Contribution(
                slot=self._slot, slots=self._slots, batch_size=self._progress.batch_size, weight=0
            )
        positions = list(itertools.chain.from_iterable(self.used))
        ids = struct.pack(f"<{len(positions)}Q", *positions)
        return Contribution(
            digest=xxhash.xxh3_64_intdigest(ids) & _DIGEST_MASK,
            slot=self._slot,
            slots=self._slots,
            draws=len(self.used),
            batch_size=self._progress.batch_size,
            # `sampler.steps()` sets `batches_handed_out`. In `sampler.batches()` it stays 0.
            weight=max(1, self._engine.step_so_far.batches_handed_out),
        )

    def step_decided(self, epoch: int, *, was_apart: bool) -> None:
        """Drop the blocks that the step has settled. The job's progress must be updated first.

        `was_apart` is True if this group was evicted, or if its script made the step alone, as in a
        replay. None of the blocks that it holds has counted then, so all are dropped.
        """
        if was_apart:
            self.used.clear()
        else:
            # The step consisted of the reduced blocks. They leave `used` whether it has committed
            # or aborted; after an abort they are drawn again. Any further blocks in `used` were
            # drawn after the step's backward pass, and are meant for the next step.
            del self.used[: self._reduced_blocks]
        self._reduced_blocks = 0
        self._drop_reassigned()
        if self._prefetched and not self._is_next_block(self._prefetched[0], epoch):
            self._drop_prefetched()

    def progress_replaced(self) -> None:
        """Drop the blocks that may not fit the job's progress, which has just been loaded."""
        self._drop_prefetched()
        self._drop_reassigned()

    def deal_again(self) -> None:
        """Drop all uncommitted blocks, because the assignment of samples to ranks has changed."""
        self._drop_prefetched()
        self._drop_used()

    def _drop_reassigned(self) -> None:
        """Empty `used` if its blocks are no longer the ones that this rank has to train on.

        To find out, compare the first block of `used` with the first block that this rank would
        draw for the step now.
        """
        if self.used:
            self.update_slot()
            if self.used and self.used[0] != self._draw(0):
                self._drop_used()

    def _drop_used(self) -> None:
        self.used.clear()
        self._reduced_blocks = 0

    def _drop_prefetched(self) -> None:
        self._stale_batches += len(self._prefetched)
        self._prefetched.clear()
