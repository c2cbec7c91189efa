"""A batch sampler with which each sample is trained on once, even as replica groups join or die.

sample_stream.py numbers the samples of all epochs with *positions*, and cuts those into *blocks* of
one batch each. Each rank that draws samples has a *slot*, which says which blocks of a step it
gets. A DataLoader's workers fetch ahead, so this rank's blocks pass through these places:

    drawn for the loader  ->  `_prefetched`  ->  given to the script  ->  `_used`  ->  committed

When the members change, a prefetched block may now be another rank's. The loader will still
deliver its batch, which is then stale, and is dropped.

With `global_batch_size` the number of steps must not depend on failures. If a step commits without
a failed member's samples, that many samples are *owed*, and later steps take extra blocks. The
section "the number of steps" has the details.
"""

import collections
import contextlib
import itertools
import logging
from collections.abc import Callable, Generator, Iterable, Iterator, Sized
from typing import Any, NamedTuple

import torch
import xxhash

from everstep.engine.engine import Engine
from everstep.engine.header import Contribution, Contributions
from everstep.engine.sample_sources import Samples
from everstep.engine.step_result import StepResult
from everstep.errors import ConfigError
from everstep.settings.config import check_count, check_flag
from everstep.train import formats
from everstep.train.manager import Manager, engine_of
from everstep.train.sample_stream import SampleStream, find_overlap, slots_of

# `next()` returns this when a loader has no more batches.
_END = object()

log = logging.getLogger("everstep")

EPOCHS_MAX = 1 << 40
_DIGEST_MASK = (1 << 63) - 1

_MORE_STEPS_WARNING = (
    "%d of %d replica groups made this step, so the epochs take more steps than len(loader) said "
    "at the start, and a schedule of a fixed length runs out. To end at step N, write "
    "`for step in manager.steps(N):`; or give the sampler a global_batch_size "
    "(`everstep help data`)"
)
_OTHER_LENGTH_WARNING = (
    "the dataset has %d samples here, and had %d in the state that this group has loaded. Counting "
    "the samples trained on so far, the job is in epoch %d of the new dataset, whose samples come "
    "in a different order"
)


class _Share(NamedTuple):
    """This rank draws share `number` of the `total` shares of its group's samples.

    Usually these are the rank's number and its group's size. Each share has a slot of its own.
    """

    number: int
    total: int


class DistributedSampler(torch.utils.data.Sampler[list[int]]):
    """Divides a dataset among the replica groups, and yields this rank's batches of indices.

        sampler = es.DistributedSampler(manager, dataset, batch_size=32)
        loader = DataLoader(dataset, batch_sampler=sampler, num_workers=2)
        for epoch in sampler.epochs(100):
            for inputs, targets in sampler.batches(loader):
                ...

    The batches depend on `seed`, and on which samples the job has trained on. If a step aborts or a
    group dies, the samples that were lost are drawn again. A step may have several batches, for
    gradient accumulation. An epoch ends in all groups after the same step, which is filled up with
    the first samples of the next epoch if needed. A group that joins gets the others' position.

    In a replica group of several ranks, each rank draws different samples. If the wrapped model is
    purely tensor parallel, they all draw the same. To choose yourself, pass `shard=(i, n)`: this
    rank then draws the i-th of n shares of its group's samples. With `(0, 1)` all draw the same.

    `global_batch_size` fixes the number of samples in a step, however many groups there are. Each
    group takes its share in batches of `batch_size`, and the gradients are averaged over all
    samples. If a group dies, that one step is smaller, and afterwards the others take more batches
    each. To make up for the small step, the epoch's last steps are a little larger. So the job has
    `ceil(epochs * len(dataset) / global_batch_size)` steps, whatever fails.

        sampler = es.DistributedSampler(manager, dataset, batch_size=32, global_batch_size=512)
        for batches in sampler.steps(loader):
            optimizer.zero_grad()
            for inputs, targets in batches:
                loss_of(model(inputs), targets).backward()
            optimizer.step()

    A script may have several samplers, and use them in the same step or one after the other. Each
    saves its position under its `name`. By default they are numbered in the order they are made.

    Every group needs the same `batch_size`, `seed` and length of the dataset. Use the sampler on
    the training thread only.
    """

    def __init__(
        self,
        manager: Manager,
        dataset: Sized,
        *,
        batch_size: int,
        global_batch_size: int | None = None,
        seed: int = 0,
        shuffle: bool = True,
        shard: tuple[int, int] | None = None,
        name: str | None = None,
    ) -> None:
        engine = engine_of(manager, "DistributedSampler")
        check_flag("shuffle", shuffle)
        check_count("batch_size", batch_size, 1, 1 << 30)
        check_count("seed", seed, 0, 1 << 62)
        if global_batch_size is not None:
            check_count("global_batch_size", global_batch_size, 1, 1 << 40)
        if len(dataset) == 0:
            raise ConfigError("the dataset is empty")
        if shard is not None:
            if len(shard) != 2:
                raise ConfigError(f"shard={shard!r} must be a pair, such as (0, 2)")
            check_count("the number of shards", shard[1], 1, 1 << 20)
            check_count("shard", shard[0], 0, shard[1] - 1)
        self._engine = engine
        self._length = len(dataset)
        self._batch_size = batch_size
        self._global_batch_size = global_batch_size
        self._seed = seed
        self._shuffle = shuffle
        self._given_share = shard
        # The shuffled order of the indices, for the newest epochs.
        self._orders: dict[int, torch.Tensor] = {}

        # The next three fields are the job's state, and are equal on every member.
        self._stream = SampleStream()
        self._owed_samples = 0
        # The members that made the last committed step. They keep their slots.
        self._contributors: list[str] = []

        # The epoch of the script's loop: `batches()` ends when this epoch does. In contrast,
        # `_job_epoch` is the epoch that the committed samples have reached.
        self._loop_epoch = 0
        # The argument of `epochs()` during that loop, EPOCHS_MAX in an endless loop, and else 0.
        self._epoch_count = 0
        self._is_endless = False
        # True while the loader is read through `batches()` or `steps()`.
        self._is_iterating = False
        self._has_warned_of_steps = False
        self._has_warned_of_validation = False

        # For the step at hand: this rank's slot, the number of slots, and the number of blocks that
        # all slots take together.
        self._slot = 0
        self._slots = 1
        self._step_blocks = 1
        # How many of the step's blocks this rank takes. With fewer blocks than slots it may be 0.
        # The rank then still gets a batch, which does not count.
        self._local_blocks = 1

        # The blocks that the loader has been given, and whose batches it has not delivered yet.
        self._prefetched: collections.deque[list[int]] = collections.deque()
        # How many of the loader's next batches are stale. Their blocks have left `_prefetched`.
        self._stale_batches = 0
        # The blocks whose batches the script has been given, and which are not committed yet.
        self._used: list[list[int]] = []
        # The number of blocks in `_used` whose gradients have been reduced.
        self._reduced_blocks = 0

        self._name = add_source(manager, self, name, "sampler")

    # ---- for the script

    def epochs(self, count: int) -> Iterator[int]:
        """Iterate like `range(count)`, but begin with the epoch that the job is in.

        This joins the job. A group that comes back skips the finished epochs, so it does not repeat
        the script's end-of-epoch code for them. A `break` out of the loop over batches skips the
        rest of that epoch's samples. Every group must then break after the same step.
        """
        check_count("epochs", count, 0, EPOCHS_MAX)
        self._engine.start_step()
        self._update_slot()
        epoch = self._job_epoch
        self._epoch_count = count
        # A script may train in phases, each with its own loop. A restarted group then passes
        # through the loops of the finished phases with nothing to do, which needs no warning.
        if epoch >= count > 0 and not self._may_have_later_phase:
            log.warning("nothing is left to train: the job has done its %d epochs", count)
        try:
            while epoch < count:
                self._loop_epoch = epoch
                yield epoch
                # `_loop_epoch` may have risen, if this group has rejoined (`load_state_dict`).
                epoch = self._loop_epoch + 1
                # After the last epoch no step is begun, since the others may have left the job.
                if epoch < count:
                    # If the script has left the epoch by `break`, its other samples are given up.
                    self._skip_to(epoch)
                    self._engine.start_step()
                    epoch = max(epoch, self._job_epoch)
            self._engine.save_after_epoch()
        finally:
            self._epoch_count = 0

    @property
    def _may_have_later_phase(self) -> bool:
        """Whether the script may have another training loop after this one.

        There are two signs: it has several samplers or loaders, or the job's state has objects that
        this script has not made yet.
        """
        return self._engine.samples.are_several or self._engine.live_state.expects_more_parts

    def batches(self, loader: Any, *, endless: bool = False) -> Iterator[Any]:
        """Iterate over this rank's batches from `loader`, until the epoch ends.

        With `endless` each epoch is followed by the next, for a loop over `manager.steps()`.
        """
        if self._global_batch_size is not None:
            raise ConfigError(
                "with global_batch_size a step has several batches: iterate over "
                "sampler.steps(loader)"
            )
        return self._endless_batches(loader) if endless else self._batches(loader)

    def steps(self, loader: Any, *, endless: bool = False) -> Iterator[Iterator[Any]]:
        """For each step, yield an iterator over this rank's batches, until the epoch ends.

        Call `backward()` once for each batch, and do not divide the loss. The last call averages
        the gradients over the step's batches in all groups. `endless` is as for `batches`.
        """
        self._check_global_batch_size()
        batches = self._endless_batches(loader) if endless else self._batches(loader)
        return in_steps(self._engine, batches, wants_more=lambda taken: taken < self._local_blocks)

    def _check_global_batch_size(self) -> None:
        ranks = self._share.total
        global_size = self._global_batch_size
        if global_size is None or global_size % (self._batch_size * ranks) == 0:
            return
        unit = f"batch_size={self._batch_size}"
        if ranks > 1:
            unit += f" on each of a group's {ranks} ranks"
        raise ConfigError(f"global_batch_size={global_size} must be a multiple of {unit}")

    @property
    def epoch(self) -> int:
        """The number of epochs that the job has completed."""
        return self._job_epoch

    def _endless_batches(self, loader: Any) -> Generator[Any, None, None]:
        """Iterate across epochs without end, and skip no samples between them."""
        # Act as if the loop were in a very late epoch, whose end the job never reaches.
        self._is_endless = True
        self._loop_epoch = EPOCHS_MAX - 1
        self._epoch_count = EPOCHS_MAX
        try:
            yield from self._batches(loader)
        finally:
            self._is_endless = False
            self._loop_epoch = self._job_epoch
            self._epoch_count = 0

    def _batches(self, loader: Any) -> Generator[Any, None, None]:
        if getattr(loader, "batch_sampler", None) is not self:
            raise ConfigError("the sampler takes a DataLoader made with batch_sampler=this sampler")
        check_not_replaced(self._engine, self, self._name)
        self._is_iterating = True
        self._prefetched.clear()
        self._stale_batches = 0
        # The script may have left its previous loop, as by `break`, with a batch that it did not
        # train on. That batch is drawn again.
        if not self._engine.has_begun_batch:
            self._used.clear()
        self._drop_reassigned()
        try:
            with self._engine.loading():
                batches = iter(loader)
            while True:
                with self._engine.loading():
                    batch = next(batches, _END)
                if batch is _END:
                    return
                if self._accept_batch():
                    yield batch
        finally:
            self._is_iterating = False

    def set_epoch(self, epoch: int) -> None:
        """Make the next loop run to the end of `epoch`. The rest of earlier epochs is skipped.

        A loop over `epochs` does not need this.
        """
        check_count("epoch", epoch, 0, EPOCHS_MAX)
        self._loop_epoch = epoch

    def __iter__(self) -> Iterator[list[int]]:
        """Yield batches of indices to the DataLoader, until the epoch's samples are drawn."""
        if not self._is_iterating:
            raise ConfigError(
                "iterate over sampler.batches(loader): the loader itself may fetch for other "
                "members"
            )
        while not self._is_epoch_over():
            self._engine.start_step()
            self._skip_to(self._loop_epoch)
            self._update_slot()
            number = len(self._used) + len(self._prefetched)
            block = self._draw(number)
            is_beyond = self._is_beyond_epoch(number)
            if is_beyond and not self._prefetched:
                return
            # Suppose that this block is beyond the epoch's end, but earlier ones are still with the
            # loader. One of their steps may abort, and the epoch then needs more batches. So this
            # iterator must not end yet. It yields the block, but records `[]` for it, which makes
            # `_accept_batch` drop the batch.
            self._prefetched.append([] if is_beyond else block)
            yield [self._index(position) for position in block]

    def __len__(self) -> int:
        """Return how many batches this rank has left in the epoch, if the quorum stays as it is.

        Before the first step all groups are assumed to be there, since a scheduler that is made
        then needs the length of an undisturbed epoch.
        """
        slot = self._slot
        slots = self._slots
        if not self._engine.has_ever_begun:
            slot = 0
            slots = self._engine.announced_groups * self._share.total
        blocks = self._usual_blocks(slots)
        epoch = self._job_epoch if self._is_endless else self._loop_epoch
        samples_left = (epoch + 1) * self._length - self._epoch_position
        steps = _divide_up(max(0, samples_left), self._batch_size * blocks)
        if steps == 0:
            return 0

        def batches_in_step(extra: int) -> int:
            step_blocks = blocks + extra * self._share.total
            return max(1, _blocks_for_slot(slot, slots, step_blocks))

        # The owed blocks are spread over the steps. If 7 are owed for each rank of a group and 5
        # steps are left, every step takes 1 extra block for each rank, and 2 steps take one more.
        extra, larger_steps = divmod(self._owed_blocks_per_rank, steps)
        smaller_steps = steps - larger_steps
        return smaller_steps * batches_in_step(extra) + larger_steps * batches_in_step(extra + 1)

    def __bool__(self) -> bool:
        """Return True. Scripts test `if sampler:`, and the length is 0 at the end of an epoch."""
        return True

    @property
    def is_at_end(self) -> bool:
        """Whether the epoch's last batch is drawn. The epoch is over once this step commits."""
        return self._is_beyond_epoch(len(self._used))

    @property
    def batches_drawn(self) -> int:
        """How many batches this group has drawn for the step at hand."""
        return len(self._used)

    def state_dict(self) -> dict[str, object]:
        state = {
            "seed": self._seed,
            "cursor": self._stream.cursor,
            "holes": list(self._stream.holes),
            "contributors": list(self._contributors),
            "owed": self._owed_samples,
            "length": self._length,
        }
        return formats.SAMPLER.write(state)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = formats.SAMPLER.read(state)
        if state["seed"] != self._seed:
            raise ConfigError(
                f"this sampler has seed={self._seed}, but the state was made with "
                f"seed={state['seed']}: use the same seed"
            )
        self._stream.cursor = state["cursor"]
        self._stream.holes = list(state["holes"])
        # Round down to whole blocks, since the state may have been saved with another batch size.
        owed_blocks = state["owed"] // self._batch_size if self._global_batch_size else 0
        self._owed_samples = owed_blocks * self._batch_size
        # The members that made a checkpoint's last step are gone, and need no slot.
        is_from_checkpoint = self._engine.live_state.is_from_checkpoint
        self._contributors = [] if is_from_checkpoint else list(state["contributors"])
        if state["length"] not in (None, self._length):
            log.warning(_OTHER_LENGTH_WARNING, self._length, state["length"], self._job_epoch)
        self._drop_prefetched()
        self._drop_reassigned()
        is_in_loop_over_epochs = self._epoch_count > 0
        if not is_in_loop_over_epochs:
            return
        last_epoch = self._epoch_count - 1
        epoch = min(self._job_epoch, last_epoch)
        if epoch > self._loop_epoch:
            # This group has rejoined within its loop over `epochs`, and the job is further on.
            log.warning(
                "this group's loop is in epoch %d, but the other groups are in epoch %d: its "
                "current iteration continues to the end of their epoch",
                self._loop_epoch,
                epoch,
            )
            self._loop_epoch = epoch

    # ---- what the engine calls

    @property
    def has_drawn(self) -> bool:
        return bool(self._used)

    def contribution(self) -> Contribution:
        """Return what this rank has drawn for the step at hand, which the other members are told.

        The engine calls this when it reduces gradients. `draws` says how many of this rank's blocks
        commit with the step. `weight` says how much its gradients count in the average: once for
        each batch that `steps()` has handed out, or once in all with `batches()`. With a weight of
        0 they do not count.
        """
        self._reduced_blocks = len(self._used)
        if not self._used:
            # Nothing was drawn for this step. That is usual for a second optimizer, since the first
            # one's step has committed the batch. The gradients come from that batch, so they count
            # unless this slot had no block.
            return Contribution(weight=min(self._local_blocks, 1))
        if not self._local_blocks:
            # The step has no block for this slot. Its batch is a repeat of another's (`_draw`).
            return Contribution(
                slot=self._slot, slots=self._slots, batch_size=self._batch_size, weight=0
            )
        ids = b"".join(position.to_bytes(8, "little") for block in self._used for position in block)
        return Contribution(
            digest=xxhash.xxh3_64_intdigest(ids) & _DIGEST_MASK,
            slot=self._slot,
            slots=self._slots,
            draws=len(self._used),
            batch_size=self._batch_size,
            weight=max(1, self._engine.step_so_far.batches_handed_out),
        )

    def before_vote(self) -> None:
        pass

    def check(self, contributions: Contributions) -> str:
        """Return why these contributions must not commit together, or ""."""
        # In the usual step, all slots are filled in order and all members have drawn equally often.
        # Then `common` returns one contribution that stands for all, and otherwise None.
        if contributions.common(self._share.total) is not None:
            return ""
        # `slots` is 0 for a member that has drawn nothing from a sampler in this step.
        drawing = [drawn for drawn in contributions.values() if drawn.slots]
        sizes = sorted({drawn.batch_size for drawn in drawing})
        if len(sizes) > 1:
            return (
                f"replica groups draw batches of different sizes {sizes}; give all the same "
                "batch_size"
            )
        overlap = find_overlap(contributions)
        if not overlap and self._may_be_last_step and self._missing_blocks(contributions):
            return "the last step lacks the samples of a group that is gone; it is made again"
        return overlap

    def step_decided(self, decision: StepResult) -> None:
        if decision.committed:
            numbers = list(self._blocks_of(decision.contributions))
            if numbers:
                self._account_for_absent(decision.contributions)
            self._stream.commit(numbers, self._batch_size)
            self._contributors = [str(member) for member in decision.contributions]
        elif self._may_be_last_step:
            # A dead member keeps its slot until a step commits, but `check` refuses a last step
            # that lacks that slot's blocks. The step would abort again and again. So reassign the
            # slots among the remaining members. They all do so here, since they all see the abort.
            self._contributors = []
        if decision.is_left_out:
            self._used.clear()
        else:
            # The reduced blocks have committed, or are drawn again after an abort. What was drawn
            # since the last backward pass stays, and belongs to the next step.
            del self._used[: self._reduced_blocks]
        self._reduced_blocks = 0
        self._drop_reassigned()
        if self._prefetched and not self._is_next_block(self._prefetched[0]):
            self._drop_prefetched()

    def _blocks_of(self, contributions: Contributions) -> Iterable[int]:
        """Return the numbers of all blocks that any rank has trained on in this step.

        `contributions` has one rank of each group. A group's other ranks have drawn the same
        number of batches, which the group has checked before it voted.
        """
        share = self._share
        common = contributions.common(share.total)
        if common is not None:
            return range(common.draws * common.slots)
        return [
            self._block_number(draw, slot, drawn.slots)
            for drawn in contributions.values()
            if drawn.slots
            for draw in range(drawn.draws)
            for slot in _slots_of_group(drawn, share)
        ]

    # ---- the number of steps
    #
    # Suppose that `global_batch_size` makes 16 blocks a step, and one of four groups dies. The step
    # commits with 12 blocks, so 4 blocks are owed. They are spread evenly over the epoch's end:
    # each of its last four steps takes 17 blocks. What is owed is only a number of samples. The
    # dead group's own samples are drawn in the very next step (sample_stream.py).
    #
    # Samples that are missing from an epoch's final step are owed in the next epoch. Nothing can
    # make up for the job's last step, so `check` lets it commit only if no blocks are missing.

    def _account_for_absent(self, contributions: Contributions) -> None:
        """Update the owed samples after a committed step, or warn once that epochs take more steps.

        Call this before the step is committed to `_stream`.
        """
        if self._global_batch_size is not None:
            # The step owes the blocks that it lacked, and has paid back its extra blocks.
            change = self._missing_blocks(contributions) - self._extra_blocks
            self._owed_samples = max(0, self._owed_samples + change * self._batch_size)
        elif len(contributions) < self._engine.announced_groups and not self._has_warned_of_steps:
            self._has_warned_of_steps = True
            first_member = next(iter(contributions))
            is_logging_rank = self._engine.rank_name == f"{first_member.replica_id}/0"
            # A loop with endless epochs, such as a trainer's, counts the steps and gets no warning.
            if is_logging_rank and self._epoch_count < EPOCHS_MAX:
                log.warning(_MORE_STEPS_WARNING, len(contributions), self._engine.announced_groups)

    def _missing_blocks(self, contributions: Contributions) -> int:
        """Count the blocks of this step whose slots nobody has filled."""
        share = self._share
        if contributions.common(share.total) is not None:
            return 0
        drawing = [drawn for drawn in contributions.values() if drawn.slots]
        if not drawing:
            return 0
        slots = drawing[0].slots
        filled = {slot for drawn in drawing for slot in _slots_of_group(drawn, share)}
        blocks = self._blocks_per_step(slots)
        unfilled = (slot for slot in range(slots) if slot not in filled)
        return sum(_blocks_for_slot(slot, slots, blocks) for slot in unfilled)

    @property
    def _steps_left(self) -> int:
        """Count the steps of `global_batch_size` that this epoch has left when nothing fails."""
        assert self._global_batch_size is not None
        samples_left = (self._job_epoch + 1) * self._length - self._epoch_position
        return _divide_up(samples_left, self._global_batch_size)

    @property
    def _may_be_last_step(self) -> bool:
        """Whether the job may end with this step. Outside of `epochs` any epoch may be the last."""
        if self._global_batch_size is None or self._steps_left > 1:
            return False
        if self._epoch_count == 0:
            return True
        return self._epoch_position + self._global_batch_size >= self._epoch_count * self._length

    @property
    def _epoch_position(self) -> int:
        """Return the position that determines the job's epoch.

        With `global_batch_size` it is the number of committed samples plus the owed ones. So a step
        that lacks a failed member's samples raises it by as much as any other step.
        """
        if self._global_batch_size is None:
            return self._stream.first_uncommitted
        # The *holes* are the positions before the cursor that are not committed.
        committed_samples = self._stream.cursor - len(self._stream.holes)
        return committed_samples + self._owed_samples

    @property
    def _extra_blocks(self) -> int:
        """Return how many of the owed blocks the step at hand takes.

        It is a multiple of a group's ranks, since all ranks of a group must draw equally often.
        """
        if not self._owed_samples:
            return 0
        # This rounds down, which leaves the remainder to the epoch's last steps.
        return self._owed_blocks_per_rank // self._steps_left * self._share.total

    @property
    def _owed_blocks_per_rank(self) -> int:
        return self._owed_samples // self._batch_size // self._share.total

    def _skip_to(self, epoch: int) -> None:
        """Skip the remaining samples of the epochs before `epoch`."""
        if self._job_epoch < epoch and not self._is_endless:
            self._owed_samples = 0
            self._stream.skip_to(epoch * self._length)

    # ---- drawing

    def _accept_batch(self) -> bool:
        """Return whether the batch that the loader has just delivered is still this rank's."""
        if not self._engine.samples.have_drawn:
            # The script may have reduced a tensor of its own after the previous step, such as a
            # loss for its log. That has opened a step, which is aborted here.
            self._engine.skip_open_step()
        is_epoch_over = self._is_epoch_over()
        if not is_epoch_over:
            self._engine.start_step()
        if self._stale_batches:
            self._stale_batches -= 1
            return False
        block = self._prefetched.popleft()
        if is_epoch_over or not self._is_next_block(block):
            self._drop_prefetched()
            return False
        self._used.append(block)
        # A second batch without a step, with gradients turned off, suggests a validation loop.
        if len(self._used) == 2 and not torch.is_grad_enabled():
            self._warn_of_validation_loop()
        return True

    def _warn_of_validation_loop(self) -> None:
        """Warn once that this sampler seems to be used for validation."""
        # If the script has no other sampler or loader, this sampler is the one for training.
        if self._engine.samples.are_several and not self._has_warned_of_validation:
            self._has_warned_of_validation = True
            self._engine.advice.validates_with_sampler()

    def _is_epoch_over(self) -> bool:
        """Return whether the loop's epoch is over. It ends only right after a committed step.

        If it is over, the engine postpones a due checkpoint until after the end-of-epoch code.
        """
        if self._used:
            return False
        is_job_in_later_epoch = self._job_epoch > self._loop_epoch
        return self._engine.try_end_epoch(is_job_in_later_epoch)

    def _is_next_block(self, block: list[int]) -> bool:
        """Return whether this is the block that this rank takes next."""
        self._update_slot()
        return not self.is_at_end and block == self._draw(len(self._used))

    def _drop_reassigned(self) -> None:
        """Forget the blocks that the script holds, if they are no longer this rank's."""
        if self._used:
            self._update_slot()
            if self._used[0] != self._draw(0):
                self._used.clear()

    def _draw(self, number: int) -> list[int]:
        """Return the positions of this rank's batch `number`. This changes nothing.

        Batch 0 is its first in the step at hand. Higher numbers reach into the later steps.
        """
        # With fewer blocks than slots, a slot without a block repeats another slot's batch.
        slot = self._slot % self._blocks_per_step(self._slots)
        return self._stream.block(self._block_number(number, slot, self._slots), self._batch_size)

    def _block_number(self, draw: int, slot: int, slots: int) -> int:
        """Return the number of the block that the rank in `slot` gets in this draw.

        With 8 blocks a step and 3 slots, slot 1 gets the blocks 1, 4 and 7 in its draws 0 to 2. Its
        draw 3 is the first of the next step, and gets block 8 + 1.
        """
        blocks = self._blocks_per_step(slots)
        step, draw_in_step = divmod(draw, _blocks_for_slot(slot, slots, blocks))
        return step * blocks + draw_in_step * slots + slot

    def _blocks_per_step(self, slots: int) -> int:
        return self._usual_blocks(slots) + self._extra_blocks

    def _usual_blocks(self, slots: int) -> int:
        """Return the number of blocks in a step that takes no extra blocks."""
        if self._global_batch_size is None:
            return slots
        return self._global_batch_size // self._batch_size

    def _is_beyond_epoch(self, number: int) -> bool:
        """Return whether this rank's batch of that number belongs to the next epoch.

        The first position of the batch's step decides, so all members agree on where an epoch ends.
        """
        steps_ahead = number // max(1, self._local_blocks)
        if self._global_batch_size is None:
            first = self._stream.block(steps_ahead * self._step_blocks, self._batch_size)[0]
        else:
            first = self._epoch_position + steps_ahead * self._global_batch_size
        return first >= (self._loop_epoch + 1) * self._length

    def _update_slot(self) -> None:
        """Work out this rank's slot and number of blocks from the members of the step at hand."""
        members, me = self._engine.members()
        groups = slots_of(self._contributors, members)
        if me not in groups:
            # This group has just been left out of the quorum. What it draws now will not count.
            return
        share, shares = self._share
        slot = groups.index(me) * shares + share
        slots = len(groups) * shares
        have_slots_changed = (slot, slots) != (self._slot, self._slots)
        # When the slots change, blocks that are reduced but not committed are drawn again. Such
        # blocks stay in `_used` if a GradScaler skips a step, since `step_decided` is not called.
        # They would commit with the next step, but a member that has just joined has none.
        if self._reduced_blocks and have_slots_changed:
            self._used.clear()
            self._reduced_blocks = 0
        self._slot = slot
        self._slots = slots
        self._step_blocks = self._blocks_per_step(slots)
        self._local_blocks = _blocks_for_slot(slot, slots, self._step_blocks)

    @property
    def _job_epoch(self) -> int:
        return self._epoch_position // self._length

    @property
    def _share(self) -> _Share:
        if self._given_share is not None:
            return _Share(*self._given_share)
        if self._engine.modules.share_batches:
            return _Share(number=0, total=1)
        return _Share(*self._engine.group_place())

    def _drop_prefetched(self) -> None:
        self._stale_batches += len(self._prefetched)
        self._prefetched.clear()

    def _index(self, position: int) -> int:
        """Return the dataset's index for a position in the sample stream."""
        epoch, offset = divmod(position, self._length)
        if not self._shuffle:
            return offset
        if epoch not in self._orders:
            generator = torch.Generator(device="cpu").manual_seed(self._seed + epoch)
            self._orders = {
                kept: order for kept, order in self._orders.items() if kept >= epoch - 1
            }
            self._orders[epoch] = torch.randperm(self._length, generator=generator, device="cpu")
        return int(self._orders[epoch][offset])


def _slots_of_group(drawn: Contribution, share: _Share) -> range:
    """Return the slots of all ranks in the group that `drawn` comes from.

    `share` is this rank's, and the rank that has sent `drawn` has the same share in its own group.
    A group's slots are consecutive: if share 1 of 4 has slot 9, the group has the slots 8 to 11.
    """
    first_slot = drawn.slot - share.number
    return range(first_slot, first_slot + share.total)


def _blocks_for_slot(slot: int, slots: int, step_blocks: int) -> int:
    """Return how many of a step's blocks this slot gets when they are dealt out in turn."""
    return len(range(slot, step_blocks, slots))


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)


def add_source(manager: Manager, source: Any, name: str | None, kind: str) -> str:
    """Make this sampler or loader a part of the job's state, and return the name that it has there.

    The default name is `kind`, such as "sampler". Later sources of that kind also get a number.
    """
    # A script may pass any type. Without `object`, mypy would call the `raise` unreachable.
    given: object = name
    if not isinstance(given, str | None):
        raise ConfigError(f"name={name!r} must be a string, such as 'unlabelled'")
    engine = engine_of(manager)
    name = name or engine.samples.name_for(kind)
    engine.register(name, source.state_dict, source.load_state_dict)
    engine.samples.add(name, source)
    return name


def check_not_replaced(engine: Engine, source: Samples, name: str) -> None:
    if source not in engine.samples:
        raise ConfigError(
            f"a later sampler or loader has taken the name {name!r} from this one: give each a "
            "name of its own, or none"
        )


def in_steps(
    engine: Engine, batches: Generator[Any, None, None], wants_more: Callable[[int], bool]
) -> Iterator[Iterator[Any]]:
    """Yield an iterator over the batches of each step.

    `wants_more(number)` returns whether a step that has `number` batches takes another.
    """
    # Close `batches` as soon as the script leaves its loop, even if it keeps a step's iterator.
    with contextlib.closing(batches):
        for first in batches:
            yield _one_step(engine, itertools.chain([first], batches), wants_more)
            # The step is still open if a GradScaler has skipped the update.
            engine.skip_open_step()


def _one_step(
    engine: Engine, batches: Iterator[Any], wants_more: Callable[[int], bool]
) -> Iterator[Any]:
    for number, batch in enumerate(batches, start=1):
        engine.step_so_far.batches_handed_out = number
        # While this is True, `backward()` only accumulates gradients, as within `no_sync()`.
        engine.step_so_far.has_more_batches = wants_more(number)
        yield batch
        if not engine.step_so_far.has_more_batches:
            engine.end_batches()
            return
