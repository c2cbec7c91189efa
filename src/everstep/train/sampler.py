"""A batch sampler that follows the quorum: each sample of a committed step counts once, whoever comes or dies.

Samples stand in one endless line of positions, epoch after epoch. A step takes blocks from the uncommitted ones in
order: draw j of the member in slot s takes block `j * slots + s`. A commit names the blocks that counted; what a dead
member's blocks held is drawn again first. So the line is a function of the seed and of what was committed, alone.

With `global_batch_size` the number of steps must not depend on failures. So the samples that a step
lacked are owed: the last steps of the epoch each take a block more, and the very last one takes
what remains. What that one lacks is owed in the next epoch. The job's last step commits only when
nobody's blocks are missing.
"""

import collections
import contextlib
import itertools
import logging
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence, Sized
from typing import Any

import torch
import xxhash

from everstep.engine.engine import Engine
from everstep.engine.header import Contribution, Contributions
from everstep.engine.stepper import StepResult
from everstep.errors import ConfigError
from everstep.settings.config import check_count, check_flag
from everstep.train import formats
from everstep.train.manager import Manager, engine_of

_END = object()  # of a loader

log = logging.getLogger("everstep")

EPOCHS_MAX = 1 << 40
_DIGEST_MASK = (1 << 63) - 1

_MORE_STEPS = (
    "%d of %d replica groups made this step, so the epochs take more steps than len(loader) said at "
    "the start, and a schedule of a fixed length runs out. To end at step N, write "
    "`for step in manager.steps(N):`; or give the sampler a global_batch_size "
    "(`everstep help data`)"
)
_OTHER_LENGTH = (
    "the dataset has %d samples here, and had %d in the state that this group goes on from. By the "
    "samples trained so far the job is in epoch %d of the new one, which has another order"
)


class SampleStream:
    """Positions before `cursor` are committed, but for `holes` (ascending)."""

    def __init__(self) -> None:
        self.cursor = 0
        self.holes: list[int] = []

    @property
    def first_uncommitted(self) -> int:
        return self.holes[0] if self.holes else self.cursor

    def block(self, number: int, batch_size: int) -> list[int]:
        """The positions in the block of that number, within a step."""
        start, end = number * batch_size, (number + 1) * batch_size
        holes = len(self.holes)
        positions = self.holes[start:end]
        positions += range(self.cursor + max(0, start - holes), self.cursor + max(0, end - holes))
        return positions

    def commit(self, numbers: Iterable[int], batch_size: int) -> None:
        """These blocks of the step counted; those between them did not."""
        wanted = sorted(numbers)
        if not wanted:
            return
        if wanted == list(range(len(wanted))):  # no gap, as in nearly all steps
            size, holes = len(wanted) * batch_size, len(self.holes)
            self.cursor += max(0, size - holes)
            self.holes = self.holes[size:]
            return
        taken: dict[int, None] = {}
        for number in wanted:
            taken.update(dict.fromkeys(self.block(number, batch_size)))
        reached = max(self.cursor, max(taken) + 1)
        candidates = [*self.holes, *range(self.cursor, reached)]
        self.holes = [position for position in candidates if position not in taken]
        self.cursor = reached

    def skip_to(self, position: int) -> None:
        """Give up what is uncommitted before `position`."""
        self.holes = [hole for hole in self.holes if hole >= position]
        self.cursor = max(self.cursor, position)


def slots_of(last_contributors: Sequence[str], members: Sequence[str]) -> list[str]:
    """Who draws in which slot: the last step's contributors in their order, then who is new.

    Members may know of a death or of a joiner at different times; a slot of the last contributors never moves, so what
    they draw never overlaps.
    """
    known = set(last_contributors)
    return [*last_contributors, *(member for member in members if member not in known)]


def find_overlap(contributions: Contributions) -> str:
    """Why these contributions must not count together, or ""."""
    drawing = [c for c in contributions.values() if c.slots]
    if len({c.slots for c in drawing}) > 1 or len({c.slot for c in drawing}) < len(drawing):
        return "members drew overlapping samples while the quorum changed; they draw again"
    return ""


class DistributedSampler(torch.utils.data.Sampler[list[int]]):
    """Batches of dataset indices for this member, a function of `seed` and the samples committed so far.

        sampler = es.DistributedSampler(manager, dataset, batch_size=32)
        loader = DataLoader(dataset, batch_sampler=sampler, num_workers=2)
        for epoch in sampler.epochs(100):
            for inputs, targets in sampler.batches(loader):
                ...

    An aborted step's samples are drawn again, and so are those of a member that died. Several batches a step (gradient
    accumulation) are fine. An epoch ends on every member after the same step; samples beyond its end that the last
    step took are the first of the next epoch. Joiners take the position over from a peer.

    In a replica group of several ranks each rank draws samples of its own, or all the same ones where the wrapped model
    is tensor parallel and nothing else. `shard=(i, n)` says otherwise: this rank draws the i-th of n shares of its
    group's; `(0, 1)` on every rank: all draw the same.

    With `global_batch_size` each step has so many samples, however many groups there are: each takes its share, in
    batches of `batch_size`, and the gradients are averaged over all samples. When a group dies the others do its part
    from the next step on. The samples that its last step lacked make the epoch's last steps larger, so
    the job has `ceil(epochs * len(dataset) / global_batch_size)` steps whatever fails.

        sampler = es.DistributedSampler(manager, dataset, batch_size=32, global_batch_size=512)
        for batches in sampler.steps(loader):
            optimizer.zero_grad()
            for inputs, targets in batches:
                loss_of(model(inputs), targets).backward()
            optimizer.step()

    `batches` drops what the loader's workers fetched ahead for another membership. All of it belongs to the training
    thread. Every group needs the same `batch_size`, `seed` and dataset length.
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
            check_count("the number of shards", shard[1], 1, 1 << 20)
            check_count("shard", shard[0], 0, shard[1] - 1)
        self._engine = engine
        self._length = len(dataset)
        self._batch_size = batch_size
        self._global_batch_size = global_batch_size
        self._seed = seed
        self._shuffle = shuffle
        self._given_shard = shard
        self._stream = SampleStream()
        # So many samples were missing in steps of `global_batch_size`.
        self._owed = 0
        self._has_said_longer = False
        self._contributors: list[str] = []  # of the last committed step
        self._epoch = 0
        self._epochs = 0  # that the loop over `epochs` makes; 0 outside of one
        self._slot = 0
        self._slots = 1
        # batches a step; 0: there are fewer than groups, and what this one draws counts nothing
        self._share = 1
        self._blocks = 1  # a step, of all members
        self._used: list[list[int]] = []  # given to the script in the step under way
        self._reduced = 0  # how many of them had come to a backward pass of all members
        # drawn for the loader, not yet given
        self._ahead: collections.deque[list[int]] = collections.deque()
        self._stale = 0  # and so many before them, for a step that came otherwise
        self._orders: dict[int, torch.Tensor] = {}
        self._is_wrapped = False
        self._is_endless = False
        engine.set_samples(self)
        manager.register_state_dict_fn("sampler", self.load_state_dict, self.state_dict)

    # ---- for the script

    def epochs(self, count: int) -> Iterator[int]:
        """Of epochs 0 to `count - 1` those that the job has still to train: joins it, then begins where the others are.

        So a group that comes back repeats nothing that the script does after an epoch. One that leaves an epoch early
        (`break`) gives up the rest of its samples; every group must do so after the same step.
        """
        check_count("epochs", count, 0, EPOCHS_MAX)
        self._engine.start_step()
        self._find_slot()
        epoch, self._epochs = self._job_epoch, count
        if epoch >= count > 0:
            log.warning("nothing is left to train: the job has done its %d epochs", count)
        try:
            while epoch < count:
                self._epoch = epoch
                yield epoch
                epoch = self._epoch + 1
                if epoch < count:  # else the others may have left the job
                    self._skip_to(epoch)
                    self._engine.start_step()
                    epoch = max(epoch, self._job_epoch)
        finally:
            self._epochs = 0

    def batches(self, loader: Any, *, endless: bool = False) -> Iterator[Any]:
        """The loader's batches that are this member's to train on, until the epoch ends.

        `endless`: each epoch is followed by the next, for a loop over `manager.steps()`.
        """
        if self._global_batch_size is not None:
            raise ConfigError(
                "with global_batch_size a step has several batches: iterate over sampler.steps(loader)"
            )
        return self._endless_batches(loader) if endless else self._batches(loader)

    def steps(self, loader: Any, *, endless: bool = False) -> Iterator[Iterator[Any]]:
        """For each step until the epoch ends, an iterator over this member's batches: call `backward()` once for each.

        The last one's averages the gradients over all batches of the step, whoever had them: do not divide the loss.
        `endless` is as for `batches`.
        """
        ranks = self._shard[1]
        if self._global_batch_size is not None and self._global_batch_size % (
            self._batch_size * ranks
        ):
            each = f"batch_size={self._batch_size}" + (
                f" on each of a group's {ranks} ranks" if ranks > 1 else ""
            )
            raise ConfigError(
                f"global_batch_size={self._global_batch_size} must be a multiple of {each}"
            )
        batches = self._endless_batches(loader) if endless else self._batches(loader)
        return in_steps(self._engine, batches, lambda number: number < self._share)

    @property
    def epoch(self) -> int:
        """The number of epochs that the job has completed."""
        return self._job_epoch

    def _endless_batches(self, loader: Any) -> Generator[Any, None, None]:
        """Iterate until the end of an epoch that never comes, and skip nothing on the way there."""
        self._is_endless = True
        self._epoch, self._epochs = EPOCHS_MAX - 1, EPOCHS_MAX
        try:
            yield from self._batches(loader)
        finally:
            self._is_endless = False
            self._epoch, self._epochs = self._job_epoch, 0

    def _batches(self, loader: Any) -> Generator[Any, None, None]:
        if getattr(loader, "batch_sampler", None) is not self:
            raise ConfigError("the sampler takes a DataLoader made with batch_sampler=this sampler")
        self._is_wrapped = True
        self._ahead.clear()
        self._stale = 0
        # the script has left the last loop with one that it did not train on
        if not self._engine.has_begun_batch:
            self._used.clear()
        self._forget_moved()
        try:
            with self._engine.loading():
                batches = iter(loader)
            while True:
                with self._engine.loading():
                    batch = next(batches, _END)
                if batch is _END:
                    return
                if self._accept():
                    yield batch
        finally:
            self._is_wrapped = False

    def set_epoch(self, epoch: int) -> None:
        """Iterate until the end of this epoch; one that lies ahead is skipped to. `epochs` does it by itself."""
        check_count("epoch", epoch, 0, 1 << 40)
        self._epoch = epoch

    def __iter__(self) -> Iterator[list[int]]:
        """For the DataLoader: ends when the epoch's samples are drawn."""
        if not self._is_wrapped:
            raise ConfigError(
                "iterate over sampler.batches(loader): the loader itself may fetch for other members"
            )
        while not self._ends_here():
            self._engine.start_step()
            self._skip_to(self._epoch)
            self._find_slot()
            number = len(self._used) + len(self._ahead)
            block = self._draw(number)
            is_beyond = self._is_beyond_epoch(number)
            if is_beyond and not self._ahead:
                return
            # The workers are ahead of the last steps: whether the epoch ends here shows when those are decided.
            self._ahead.append([] if is_beyond else block)
            yield [self._index(position) for position in block]

    def __len__(self) -> int:
        """Batches left in the epoch for this member, if the quorum stays as it is.

        Before the first step: when all groups are there, as a scheduler that is made then needs it.
        """
        slot, slots = self._slot, self._slots
        if not self._engine.has_begun:
            slot, slots = 0, self._engine.announced_groups * self._shard[1]
        blocks = self._usual_blocks(slots)
        epoch = self._job_epoch if self._is_endless else self._epoch
        left = (epoch + 1) * self._length - self._reached
        steps = -(-max(0, left) // (self._batch_size * blocks))
        if steps == 0:
            return 0

        def share(extra: int) -> int:
            return max(1, len(range(slot, blocks + extra, slots)))

        extra, larger_steps = divmod(self._owed // self._batch_size, steps)
        return (steps - larger_steps) * share(extra) + larger_steps * share(extra + 1)

    @property
    def is_at_end(self) -> bool:
        """No batch of this epoch is left for the step at hand. It is over when that step has committed."""
        return self._is_beyond_epoch(len(self._used))

    @property
    def batches_drawn(self) -> int:
        """For the step at hand, by this group."""
        return len(self._used)

    def state_dict(self) -> dict[str, object]:
        state = {
            "seed": self._seed,
            "cursor": self._stream.cursor,
            "holes": list(self._stream.holes),
            "contributors": list(self._contributors),
            "owed": self._owed,
            "length": self._length,
        }
        return formats.SAMPLER.write(state)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = formats.SAMPLER.read(state)
        if state["seed"] != self._seed:
            raise ConfigError(
                f"this sampler has seed={self._seed}, the state was made with seed={state['seed']}"
            )
        self._stream.cursor = state["cursor"]
        self._stream.holes = list(state["holes"])
        owed_blocks = state["owed"] // self._batch_size if self._global_batch_size else 0
        self._owed = owed_blocks * self._batch_size
        # Those who made a checkpoint's last step are gone, and need no slot.
        is_from_checkpoint = self._engine.live_state.is_from_checkpoint
        self._contributors = [] if is_from_checkpoint else list(state["contributors"])
        if state["length"] not in (None, self._length):
            log.warning(_OTHER_LENGTH, self._length, state["length"], self._job_epoch)
        self._forget_ahead()
        self._forget_moved()
        epoch = min(self._job_epoch, self._epochs - 1)
        if epoch > self._epoch:  # within `epochs`: this group was away
            log.warning(
                "epoch %d ends here as epoch %d, in which the other groups are", self._epoch, epoch
            )
            self._epoch = epoch

    # ---- what the engine calls

    def contribution(self) -> Contribution:
        self._reduced = len(self._used)
        if not self._used:  # a second optimizer's step, on the last batch
            return Contribution(weight=min(self._share, 1))
        if not self._share:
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
            weight=max(1, self._engine.step_so_far.accumulated),
        )

    def before_vote(self) -> None:
        pass

    def check(self, contributions: Contributions) -> str:
        """Why these contributions must not count together, or ""."""
        if contributions.common(self._shard[1]) is not None:
            return ""
        drawing = [c for c in contributions.values() if c.slots]
        if len({c.batch_size for c in drawing}) > 1:
            sizes = sorted({c.batch_size for c in drawing})
            return f"replica groups draw batches of different sizes {sizes}; give all the same batch_size"
        overlap = find_overlap(contributions)
        if not overlap and self._may_be_last_step and self._missing_blocks(contributions):
            return "the last step lacks the samples of a group that is gone; it is made again"
        return overlap

    def step_decided(self, decision: StepResult) -> None:
        if decision.committed:
            numbers = list(self._blocks_of(decision.contributions))
            if numbers:
                self._count_absent(decision.contributions)
            self._stream.commit(numbers, self._batch_size)
            self._contributors = [str(member) for member in decision.contributions]
        elif self._may_be_last_step:
            # Those who are left share out the slots anew. All know that this step was aborted.
            self._contributors = []
        # What was drawn since the last backward pass belongs to the next step.
        del self._used[: len(self._used) if decision.is_left_out else self._reduced]
        self._reduced = 0
        self._forget_moved()
        if self._ahead and not self._is_current(self._ahead[0]):
            self._forget_ahead()

    def _blocks_of(self, contributions: Contributions) -> Iterable[int]:
        """The other ranks of each group drew as often as this one: the group has checked that before it voted."""
        shard, shards = self._shard
        common = contributions.common(shards)
        if common is not None:
            return range(common.draws * common.slots)
        return [
            self._number(draw, c.slot - shard + other, c.slots)
            for c in contributions.values()
            if c.slots
            for draw in range(c.draws)
            for other in range(shards)
        ]

    # ---- the number of steps

    def _count_absent(self, contributions: Contributions) -> None:
        """Note what a committed step lacked, before the stream moves on."""
        if self._global_batch_size is not None:
            change = self._missing_blocks(contributions) - self._extra_blocks
            self._owed = max(0, self._owed + change * self._batch_size)
        elif len(contributions) < self._engine.announced_groups and not self._has_said_longer:
            self._has_said_longer = True
            is_first = self._engine.rank_name == f"{next(iter(contributions)).replica_id}/0"
            # A trainer asks for endless epochs, and counts the steps itself.
            if is_first and self._epochs < EPOCHS_MAX:
                log.warning(_MORE_STEPS, len(contributions), self._engine.announced_groups)

    def _missing_blocks(self, contributions: Contributions) -> int:
        """Count the blocks of this step whose slots nobody has filled."""
        shard, shards = self._shard
        if contributions.common(shards) is not None:
            return 0
        drawing = [c for c in contributions.values() if c.slots]
        if not drawing:
            return 0
        slots = drawing[0].slots
        filled = {c.slot - shard + other for c in drawing for other in range(shards)}
        blocks = self._blocks_a_step(slots)
        return sum(len(range(slot, blocks, slots)) for slot in range(slots) if slot not in filled)

    @property
    def _steps_left(self) -> int:
        """Count the steps of `global_batch_size` that this epoch has left when nothing fails."""
        assert self._global_batch_size is not None
        left = (self._job_epoch + 1) * self._length - self._reached
        return -(-left // self._global_batch_size)

    @property
    def _may_be_last_step(self) -> bool:
        """Outside of `epochs` the job may end with any epoch."""
        if self._global_batch_size is None or self._steps_left > 1:
            return False
        return self._reached + self._global_batch_size >= self._epochs * self._length

    @property
    def _reached(self) -> int:
        """Return the position that says in which epoch the job is. Owed samples count as done."""
        if self._global_batch_size is None:
            return self._stream.first_uncommitted
        return self._stream.cursor - len(self._stream.holes) + self._owed

    @property
    def _extra_blocks(self) -> int:
        """Return how many of the owed blocks the step at hand takes."""
        return self._owed // self._batch_size // self._steps_left if self._owed else 0

    def _skip_to(self, epoch: int) -> None:
        """Give up what is left of the epochs before this one."""
        if self._job_epoch < epoch and not self._is_endless:
            self._owed = 0
            self._stream.skip_to(epoch * self._length)

    # ---- drawing

    def _accept(self) -> bool:
        """The loader hands out the oldest block: is it still the one that this member takes now?"""
        if not self._used:
            self._engine.skip_open_step()  # reductions of the script's own, after the last one
        ends_here = self._ends_here()
        if not ends_here:
            self._engine.start_step()
        if self._stale:
            self._stale -= 1
            return False
        block = self._ahead.popleft()
        if ends_here or not self._is_current(block):
            self._forget_ahead()
            return False
        self._used.append(block)
        return True

    def _ends_here(self) -> bool:
        """The epoch, between two steps."""
        return not self._used and self._engine.ends_loop(self._job_epoch > self._epoch)

    def _is_current(self, block: list[int]) -> bool:
        self._find_slot()
        return not self.is_at_end and block == self._draw(len(self._used))

    def _forget_moved(self) -> None:
        """What the script still has to train on counts only if it is this member's all the same."""
        if self._used:
            self._find_slot()
            if self._used[0] != self._draw(0):
                self._used.clear()

    def _draw(self, number: int) -> list[int]:
        """What this member draws as its batch of that number, from the first of the step at hand."""
        slot = self._slot % self._blocks_a_step(self._slots)
        return self._stream.block(self._number(number, slot, self._slots), self._batch_size)

    def _number(self, draw: int, slot: int, slots: int) -> int:
        """Of the block that a member draws so."""
        blocks = self._blocks_a_step(slots)
        step, draw = divmod(draw, len(range(slot, blocks, slots)))
        return step * blocks + draw * slots + slot

    def _blocks_a_step(self, slots: int) -> int:
        return self._usual_blocks(slots) + self._extra_blocks

    def _usual_blocks(self, slots: int) -> int:
        if self._global_batch_size is None:
            return slots
        return self._global_batch_size // self._batch_size

    def _is_beyond_epoch(self, number: int) -> bool:
        """By the first position that all members' batches of that number take: they agree on where the epoch ends."""
        steps_ahead = number // max(1, self._share)
        if self._global_batch_size is None:
            first = self._stream.block(steps_ahead * self._blocks, self._batch_size)[0]
        else:
            first = self._reached + steps_ahead * self._global_batch_size
        return first >= (self._epoch + 1) * self._length

    def _find_slot(self) -> None:
        members, me = self._engine.members()
        slots = slots_of(self._contributors, members)
        shard, shards = self._shard
        # else it was left out a moment ago: what it draws now belongs to a step that it has no part in
        if me in slots:
            place = slots.index(me) * shards + shard, len(slots) * shards
            # a joiner has not had what a GradScaler skipped
            if self._reduced and place != (self._slot, self._slots):
                self._used.clear()
                self._reduced = 0
            self._slot, self._slots = place
            self._blocks = self._blocks_a_step(self._slots)
            self._share = len(range(self._slot, self._blocks, self._slots))

    @property
    def _job_epoch(self) -> int:
        return self._reached // self._length

    @property
    def _shard(self) -> tuple[int, int]:
        if self._given_shard is not None:
            return self._given_shard
        return (0, 1) if self._engine.modules.share_batches else self._engine.group_place()

    def _forget_ahead(self) -> None:
        self._stale += len(self._ahead)
        self._ahead.clear()

    def _index(self, position: int) -> int:
        epoch, offset = divmod(position, self._length)
        if not self._shuffle:
            return offset
        if epoch not in self._orders:
            generator = torch.Generator().manual_seed(self._seed + epoch)
            self._orders = {e: order for e, order in self._orders.items() if e >= epoch - 1}
            self._orders[epoch] = torch.randperm(self._length, generator=generator)
        return int(self._orders[epoch][offset])


def in_steps(
    engine: Engine, batches: Generator[Any, None, None], wants_more: Callable[[int], bool]
) -> Iterator[Iterator[Any]]:
    """For each step its batches. `wants_more(number)`: does another one belong to the step after so many?"""
    # at once when the script leaves the loop: it may still hold a step of it
    with contextlib.closing(batches):
        for first in batches:
            yield _one_step(engine, itertools.chain([first], batches), wants_more)
            engine.skip_open_step()  # a GradScaler has skipped its update


def _one_step(
    engine: Engine, batches: Iterator[Any], wants_more: Callable[[int], bool]
) -> Iterator[Any]:
    for number, batch in enumerate(batches, start=1):
        engine.step_so_far.accumulated, engine.step_so_far.accumulates = number, wants_more(number)
        yield batch
        if not engine.step_so_far.accumulates:
            engine.end_batches()
            return
