"""How far the job has come in a DistributedSampler's dataset, and how large its next step is.

sampler.py commits each step here, and rank_blocks.py asks what this rank draws next. Every member
commits the same steps, so the progress is equal on all of them.

A *block* is the samples of one batch. A step deals its blocks out to *slots*, usually one for each
rank of the job. Without `global_batch_size` a step has one block for each slot, or several if the
script accumulates gradients.

With `global_batch_size` the number of steps must not depend on failures. Suppose that it makes 16
blocks a step, and one of four groups dies. The step commits with 12 blocks, so 4 blocks are owed.
They are spread evenly over the epoch's end: each of its last four steps takes 17 blocks, of which
one is an extra block.

The owed blocks are only a count, which decides how large steps are. They do not decide which
samples a step draws: the very next step begins with the samples that the dead group had drawn.

Blocks that are missing from an epoch's final step are owed in the next epoch. Nothing can make up
for the job's last step, so the sampler's `objection_to` lets it commit only if no blocks are
missing.

With `exact=True` that holds for every step (exactness.py), so nothing is ever owed.
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

from everstep.core.batches.sample_stream import SampleStream, slots_of
from everstep.replica_groups.data.skipped import SkippedSamples
from everstep.replica_groups.engine.reductions.header import Contribution, Contributions


class Share(NamedTuple):
    """This rank draws share `number` of the `total` shares of its group's samples.

    Usually these are the rank's number and its group's size. Each share has a slot of its own.
    """

    number: int
    total: int


class SamplerProgress:
    """The samples that the job has committed or owes, and the epoch that follows from them."""

    def __init__(
        self, length: int, *, batch_size: int, global_batch_size: int | None, is_exact: bool = False
    ) -> None:
        # The number of samples in the dataset, and so in an epoch.
        self.length = length
        self.batch_size = batch_size
        self.global_batch_size = global_batch_size
        self.is_exact = is_exact

        # A *position* is an index into the job's order of samples, across all epochs. Those before
        # the stream's `cursor` are committed or skipped, with two exceptions. `holes` were dealt to
        # a group that failed, and are drawn next. Those in `aside` are *suspect*: they may have
        # crashed a group, and their retry is postponed.
        self.stream = SampleStream()
        self._owed_samples = 0
        # The members that made the most recent committed step. They keep their slots in the next.
        self.contributors: list[str] = []
        self.skipped: list[SkippedSamples] = []
        # Suspect samples that were set aside may return in a later epoch, which must not take the
        # job back to their own epoch. So the job's position never falls below this.
        self._floor = 0

    def state_dict(self) -> dict[str, object]:
        return {
            "cursor": self.stream.cursor,
            "holes": list(self.stream.holes),
            "contributors": list(self.contributors),
            "owed": self._owed_samples,
            "length": self.length,
            "aside": list(self.stream.aside),
            "floor": self._floor,
            "skipped": [list(each) for each in self.skipped],
        }

    def load_state_dict(self, state: dict[str, Any], *, is_from_checkpoint: bool) -> None:
        self.stream.cursor = state["cursor"]
        self.stream.holes = list(state["holes"])
        self.stream.aside = list(state["aside"])
        self._floor = state["floor"]
        self.skipped = [SkippedSamples(*each) for each in state["skipped"]]
        # Round down to whole blocks, since the state may have been saved with another batch size.
        may_owe = self.global_batch_size is not None and not self.is_exact
        owed_blocks = state["owed"] // self.batch_size if may_owe else 0
        self._owed_samples = owed_blocks * self.batch_size
        # The members that made a checkpoint's last step are gone, and need no slot.
        self.contributors = [] if is_from_checkpoint else list(state["contributors"])

    def groups_in_order(self, members: Sequence[str]) -> list[str]:
        """Return the groups to which the current step deals, in the order of their slots.

        A contributor that has died since keeps its slots, so that the step can commit although the
        members learn of the death at different times. An exact step cannot commit with an empty
        slot, so it deals to the members alone. If they disagree on who those are, it aborts.
        """
        groups = slots_of(self.contributors, members)
        if self.is_exact and len(groups) > len(members):
            present = set(members)
            return [group for group in groups if group in present]
        return groups

    # ---- epochs

    @property
    def epoch(self) -> int:
        """The epoch that the job is in, counted from 0."""
        return self._position // self.length

    @property
    def _position(self) -> int:
        """The position that determines the job's epoch.

        With `global_batch_size` it is the number of committed samples plus the owed ones. So a step
        that lacks a failed member's samples raises it by as much as any other step.
        """
        if self.global_batch_size is None:
            return max(self.stream.first_uncommitted, self._floor)
        committed_samples = self.stream.cursor - len(self.stream.holes)
        return max(committed_samples + self._owed_samples, self._floor)

    def steps_left(self, epoch: int, step_samples: int) -> int:
        """Count the steps of `step_samples` samples to the end of `epoch`, if nothing fails."""
        samples_left = (epoch + 1) * self.length - self._position
        return _divide_up(max(0, samples_left), step_samples)

    def epoch_of_step(self, steps_ahead: int, step_blocks: int) -> int:
        """Return the epoch of the step that comes `steps_ahead` steps after the current step.

        The step's first position decides, so all members agree on where an epoch ends.
        """
        if self.global_batch_size is None:
            first = self.stream.block(steps_ahead * step_blocks, self.batch_size)[0]
        else:
            first = self._position + steps_ahead * self.global_batch_size
        return max(first, self._floor) // self.length

    def may_be_last_step(self, epoch_count: int) -> bool:
        """Return whether a job of `epoch_count` epochs may end with the current step.

        `epoch_count` is 0 if it is unknown, and then any epoch may be the last.

        Without `global_batch_size` the result is always False: if a step lacks samples, the epoch
        continues until they are committed.
        """
        if self.global_batch_size is None:
            return False
        if self.steps_left(self.epoch, self.global_batch_size) > 1:
            return False
        if epoch_count == 0:
            return True
        return self._position + self.global_batch_size >= epoch_count * self.length

    def skip_to(self, epoch: int) -> None:
        """Skip the remaining samples of the epochs before `epoch`."""
        if self.epoch < epoch:
            self._owed_samples = 0
            self.stream.skip_to(epoch * self.length)

    # ---- suspect samples

    def skip(self, positions: set[int], record: SkippedSamples, share: Share) -> None:
        self._owe(-len(positions.difference(self.stream.aside)), share)
        self.stream.skip(positions)
        self.skipped.append(record)

    def set_aside(self, positions: set[int], share: Share) -> None:
        """Postpone exactly these positions. Others that were set aside are drawn again."""
        self._floor = self._position
        self._owe(len(self.stream.aside) - len(positions), share)
        self.stream.set_aside(positions)

    def _owe(self, samples: int, share: Share) -> None:
        """Change the owed samples, as far as that makes whole blocks for all ranks of a group."""
        if self.global_batch_size is not None:
            set_size = self.batch_size * share.total
            self._owed_samples = max(0, self._owed_samples + int(samples / set_size) * set_size)

    # ---- the size of the current step

    def step_blocks(self, slots: int, share: Share) -> int:
        """Return the number of blocks that all slots take together."""
        return self.usual_blocks(slots) + self._extra_blocks(share)

    def usual_blocks(self, slots: int) -> int:
        """Return the number of blocks in a step that takes no extra blocks."""
        if self.global_batch_size is None:
            return slots
        return self.global_batch_size // self.batch_size

    def _extra_blocks(self, share: Share) -> int:
        """Return how many of the owed blocks the current step takes.

        All ranks of a group must draw equally often, so the result is a multiple of `share.total`.
        """
        if not self._owed_samples:
            return 0
        assert self.global_batch_size is not None
        steps_left = self.steps_left(self.epoch, self.global_batch_size)
        # This rounds down, which leaves the remainder to the epoch's last steps.
        extra_per_rank = self.owed_blocks_per_rank(share) // steps_left
        return extra_per_rank * share.total

    def owed_blocks_per_rank(self, share: Share) -> int:
        return self._owed_samples // self.batch_size // share.total

    # ---- what the members have drawn
    #
    # `contributions` has a Contribution from one rank of each group. These fields matter here:
    #
    #     slot    the rank's own slot
    #     slots   the number of slots in the whole step, or 0 if the rank has drawn nothing
    #     draws   the number of blocks that the rank has drawn
    #
    # In the usual step, all slots are filled in order and all members have drawn equally often.
    # Then `contributions.common` returns one contribution that stands for all. In any other step it
    # returns None.

    def blocks_of(self, contributions: Contributions, share: Share) -> Iterable[int]:
        """Return the numbers of all blocks that any rank has trained on in this step.

        All ranks of a group have drawn equally often, which the group has checked before it voted.
        """
        common = contributions.common(share.total)
        if common is not None:
            return range(common.draws * common.slots)
        return [
            block_number(draw, slot, drawn.slots, self.step_blocks(drawn.slots, share))
            for drawn in contributions.values()
            if drawn.slots
            for draw in range(drawn.draws)
            for slot in _slots_of_group(drawn, share)
        ]

    def missing_blocks(self, contributions: Contributions, share: Share) -> int:
        """Count the blocks of this step whose slots nobody has filled."""
        if contributions.common(share.total) is not None:
            return 0
        drawing = [drawn for drawn in contributions.values() if drawn.slots]
        if not drawing:
            return 0
        slot_count = drawing[0].slots
        filled = {slot for drawn in drawing for slot in _slots_of_group(drawn, share)}
        blocks = self.step_blocks(slot_count, share)
        unfilled = (slot for slot in range(slot_count) if slot not in filled)
        return sum(blocks_for_slot(slot, slot_count, blocks) for slot in unfilled)

    def is_whole(self, contributions: Contributions, share: Share) -> bool:
        """Return whether every average of this step has all of the step's blocks.

        If the script has skipped an update, that update's blocks count for this step too.
        """
        assert self.global_batch_size is not None
        numbers = sorted(self.blocks_of(contributions, share))
        steps, rest = divmod(len(numbers), self.global_batch_size // self.batch_size)
        has_all = steps > 0 and rest == 0 and numbers == list(range(len(numbers)))
        return has_all and not contributions.has_lost_members

    def commit(self, numbers: Sequence[int], contributions: Contributions, share: Share) -> None:
        """Move on past a committed step. `numbers` are its blocks, as `blocks_of` returns them."""
        # The owed samples are updated first, because that needs the step's size. Once `stream` has
        # moved on, `_extra_blocks` answers for the next step.
        if numbers and self.global_batch_size is not None:
            # The step owes the blocks that it lacked, and has paid back its extra blocks.
            change = self.missing_blocks(contributions, share) - self._extra_blocks(share)
            self._owed_samples = max(0, self._owed_samples + change * self.batch_size)
        self.stream.commit(numbers, self.batch_size)
        members = [str(member) for member in contributions]
        # Groups may have swapped slots, so that another one retries a suspect batch. A step that
        # draws no batch keeps that order.
        if numbers or set(members) != set(self.contributors):
            self.contributors = members


def blocks_for_slot(slot: int, slots: int, step_blocks: int) -> int:
    """Return how many of a step's blocks this slot gets when they are dealt out in turn."""
    return len(range(slot, step_blocks, slots))


def block_number(draw: int, slot: int, slots: int, step_blocks: int) -> int:
    """Return the number of the block that the rank in `slot` gets in this draw.

    Draws and blocks are both numbered from 0 at the current step. The numbers run on into later
    steps, since a DataLoader fetches ahead.

    Suppose that a step has 8 blocks and 3 slots. Slot 1 gets the blocks 1, 4 and 7 in its draws 0
    to 2. The next step begins at block 8, so the slot's draw 3 gets block 9.
    """
    step, draw_in_step = divmod(draw, blocks_for_slot(slot, slots, step_blocks))
    return step * step_blocks + draw_in_step * slots + slot


def _slots_of_group(drawn: Contribution, share: Share) -> range:
    """Return the slots of all ranks in the group that `drawn` comes from.

    A rank gets contributions only from the ranks that have the same share in their groups. So
    `share` describes both this rank and the sender of `drawn`.

    A group's slots are consecutive: if share 1 of 4 has slot 9, the group has the slots 8 to 11.
    """
    first_slot = drawn.slot - share.number
    return range(first_slot, first_slot + share.total)


def _divide_up(dividend: int, divisor: int) -> int:
    return -(-dividend // divisor)
