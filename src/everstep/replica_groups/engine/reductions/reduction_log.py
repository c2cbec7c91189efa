"""Records the reductions of the current step, so that the step can be completed after a failure.

A *unit* is the reductions whose results the script gets together, as after one `backward()`. Once
any member's script has a unit's results, they are *final*, and nobody reduces that unit again.
After a failure, the other units are reduced again in the new quorum, from their saved inputs.

A member may learn only after a failure that a unit is final. It gets the results in two ways:

- Gradients are in its own buffers, since no script gets them until every member has confirmed that
  it holds them (rule T5 in docs/internals/protocol.md). So a script may have the buffer itself.
- Any other result it copies from the members that have it. Most of these are a few numbers, which
  a confirmation would make twice as slow. And one script may wait for them while another does not.
"""

import dataclasses
from collections.abc import Callable
from typing import Protocol

import torch

from everstep.core.types import Quorum, QuorumId
from everstep.replica_groups.collectives.process_group import (
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.replica_groups.engine.reductions.buckets import GradientReduction


class CopiedReduction(Protocol):
    """A reduction whose result one member can copy from another after a failure."""

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        """Start to reduce the saved input into a separate buffer. The script sees no change yet.

        Until `hand_over`, this may be called again in another quorum. Raises StepInterrupted.
        """

    def result(self) -> torch.Tensor:
        """Return the result, as a dense and contiguous tensor.

        It has the same bytes on every member, from the work's success until `release`.
        """

    def buffer_to_overwrite(self) -> torch.Tensor:
        """Return the result's buffer, for the caller to overwrite, e.g. with a peer's result.

        Its content is undefined. If a collective that a failure has interrupted may still write to
        the buffer, a new buffer replaces it, and is returned.
        """

    def hand_over(self) -> None:
        """Copy the final result to where the script sees it, and drop the saved input."""

    def release(self) -> None:
        """Free the result's buffer for another use, since no member needs the result any more."""


# One reduction of a step. Each backward pass makes new ones.
type Reduction = CopiedReduction | GradientReduction


class TensorReduction:
    """A script's own allreduce, whose result replaces the tensor's content.

    For an average, the result is divided by the number of members.
    """

    def __init__(
        self,
        tensor: torch.Tensor,
        op: ReduceOp,
        is_average: bool,
        contribution: torch.Tensor | None = None,
    ) -> None:
        """This member contributes `contribution`, or the content of `tensor` if that is None."""
        if contribution is None:
            contribution = tensor.detach().clone(memory_format=torch.contiguous_format)
        self._tensor = tensor
        self._input: torch.Tensor | None = contribution
        self._buffer = torch.empty_like(contribution)
        self._work: Work | None = None
        self._op = op
        self._is_average = is_average
        self._member_count = 1

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        assert self._input is not None, "its result is final"
        self.buffer_to_overwrite().copy_(self._input)
        self._member_count = len(quorum.members)
        self._work = group.allreduce(self._buffer, self._op)
        return self._work

    def result(self) -> torch.Tensor:
        return self._buffer

    def buffer_to_overwrite(self) -> torch.Tensor:
        # An operation that was abandoned may still write to its buffer.
        if self._work is not None and not self._work.is_completed():
            self._buffer = torch.empty_like(self._buffer)
        self._work = None
        return self._buffer

    def hand_over(self) -> None:
        with torch.no_grad():
            self._tensor.copy_(self._buffer)
            if self._is_average:
                self._tensor.div_(self._member_count)
        self._input = None

    def release(self) -> None:
        """Do nothing, since this reduction shares its buffer with no other."""


@dataclasses.dataclass
class Unit:
    """The reductions whose results the script gets at once."""

    reductions: list[Reduction] = dataclasses.field(default_factory=list)
    # The handle of each reduction that has been issued in the current quorum, in the same order.
    works: list[Work] = dataclasses.field(default_factory=list)
    # The last quorum in which the unit was issued. If it has results, they come from that quorum.
    issued_in: QuorumId | None = None
    # Once this is set, further reductions go into a new unit.
    is_closed: bool = False
    # If this is set, every member's script waits for this unit before it issues a later one.
    is_awaited: bool = False
    is_released: bool = False
    # The step can commit without this unit, and the lineage ignores it. The broadcast of a module's
    # buffers before a forward pass is such a unit (shared_buffers.py).
    is_optional: bool = False
    # Whether the unit has gradients on the CPU, and so ends with a confirmation. On GPUs, the
    # process group confirms each operation (collectives/confirmation.py).
    needs_confirmation: bool = False
    # Whether the flags of the unit's buckets prove that their averages are finite (buckets.py).
    # This is None if the unit has no gradients, or has not been handed over.
    is_proven_finite: bool | None = None

    def read_flags(self) -> None:
        """Set `is_proven_finite`. Call this right after the wait, while the GPU is still idle."""
        buckets = [it for it in self.reductions if isinstance(it, GradientReduction)]
        flags = [it.flag for it in buckets if it.flag is not None]
        if buckets:
            has_all_flags = len(flags) == len(buckets)
            self.is_proven_finite = has_all_flags and not any(torch.stack(flags).tolist())

    def release(self) -> None:
        if not self.is_released:
            self.is_released = True
            for reduction in self.reductions:
                reduction.release()


class ReductionLog:
    """The reductions of the current step. Only the training thread uses it."""

    def __init__(self, on_issued: Callable[[Work], None] | None = None) -> None:
        self._on_issued = on_issued
        self.units: list[Unit] = []
        # The number of units, from the first on, whose results were handed to the script.
        self.given = 0
        # The quorum in which reductions of this step were issued last.
        self.issued_in: QuorumId | None = None

    @property
    def is_given(self) -> bool:
        """Whether the script has every result."""
        return self.given == len(self.units)

    @property
    def is_between_units(self) -> bool:
        """Whether the next reduction begins a new unit."""
        return not self.units or self.units[-1].is_closed

    def has_given(self, reduction: Reduction) -> bool:
        """Return whether the script need not wait for this reduction any longer.

        That is so if the script has the result, or if the reduction's step is over.
        """
        # Once a step has committed or aborted, `clear` drops its units, so none of them is pending.
        pending = self.units[self.given :]
        return not any(each is reduction for unit in pending for each in unit.reductions)

    def append(self, reduction: Reduction) -> None:
        if self.is_between_units:
            self.units.append(Unit())
        unit = self.units[-1]
        unit.reductions.append(reduction)
        if isinstance(reduction, GradientReduction) and reduction.bucket.parameters[0].is_cpu:
            unit.needs_confirmation = True

    @property
    def awaits_confirmation(self) -> bool:
        """Whether the last unit is unconfirmed. No later unit may be issued while it is."""
        return not self.is_given and self.units[-1].needs_confirmation

    def append_optional(self, reduction: Reduction) -> None:
        """Add the reduction as an awaited unit of its own, which `withdraw_optional` may drop."""
        self.units.append(Unit([reduction], is_closed=True, is_awaited=True, is_optional=True))

    @property
    def awaits_optional(self) -> bool:
        return not self.is_given and self.units[-1].is_optional

    @property
    def is_next_for_hosts(self) -> bool:
        """Whether the next unit is an optional CPU all-reduce, which need not wait for a GPU."""
        if self.is_given or not self.units[self.given].is_optional:
            return False
        (reduction,) = self.units[self.given].reductions
        return isinstance(reduction, TensorReduction) and reduction.result().is_cpu

    def withdraw_optional(self) -> None:
        """Forget the optional unit that the script waits for, if there is one."""
        if self.awaits_optional:
            self.units.pop().release()

    @property
    def needed_units(self) -> list[Unit]:
        return [unit for unit in self.units if not unit.is_optional]

    @property
    def are_averages_proven_finite(self) -> bool:
        """Whether the step has averaged gradients, and their flags show that all are finite."""
        proofs = {unit.is_proven_finite for unit in self.units}
        return True in proofs and False not in proofs

    def close(self, *, is_awaited: bool) -> None:
        """End the current unit. `Unit.is_awaited` explains the argument."""
        if self.units and not self.units[-1].is_closed:
            self.units[-1].is_closed = True
            self.units[-1].is_awaited = is_awaited

    def issue_pending(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> None:
        """Issue the reductions that are not final, and that have not been issued in this quorum."""
        pending = self.units[self.given :]
        if self.issued_in != quorum.id:
            # The quorum is new. Drop the old quorum's handles, so that all is issued again below.
            self.issued_in = quorum.id
            for unit in pending:
                unit.works.clear()
        for unit in pending:
            unit.issued_in = quorum.id
            while len(unit.works) < len(unit.reductions):
                reduction = unit.reductions[len(unit.works)]
                unit.works.append(reduction.issue(group, quorum))
                if self._on_issued is not None:
                    self._on_issued(unit.works[-1])

    def wait_next(self, confirm: Callable[[], object]) -> None:
        """Wait for the next unit's results. Raises StepInterrupted.

        `confirm` must return only when every member has called it.
        """
        unit = self.units[self.given]
        for work in unit.works:
            work.wait()
        if unit.needs_confirmation:
            confirm()

    def hand_over(self, unit_count: int) -> None:
        """Give the script the results of the first `unit_count` units.

        The member's state machine must have counted these units as complete.
        """
        while self.given < unit_count:
            unit = self.units[self.given]
            unit.read_flags()
            for reduction in unit.reductions:
                reduction.hand_over()
            unit.works.clear()
            self._release_before(self.given)
            self.given += 1

    def _release_before(self, position: int) -> None:
        """Release the units whose results every member's script is known to have.

        A result is kept after `hand_over`, since a member that lacks it may need a copy after a
        failure. Now suppose that unit 0 is awaited, and that unit 1, at `position`, is complete.
        Then every member has issued unit 1, which it did only after its script had unit 0. So
        nobody needs unit 0 any more. In general that holds for the last awaited unit before
        `position`, and for all earlier units.
        """
        given_everywhere = 0
        for count, unit in enumerate(self.units[:position], start=1):
            if unit.is_awaited:
                given_everywhere = count
        for unit in self.units[:given_everywhere]:
            unit.release()

    def share_missing_results(
        self, group: ReconfigurableProcessGroup, own_units: int, fewest: int, most: int
    ) -> None:
        """Give each member of a new quorum the results that it lacks, bit for bit.

        Gradients are skipped, since every member has confirmed that it holds them.

        This member has the results of the first `own_units` units. `fewest` and `most` are the
        lowest and the highest such count among all members.

        A result is broadcast by reducing its bytes with MAX. The members that have it contribute
        equal bytes, and the others contribute zeros. The script's tensors are not touched. Raises
        StepInterrupted if a collective fails.
        """
        for position in range(fewest, most):
            for reduction in self.units[position].reductions:
                if isinstance(reduction, GradientReduction):
                    continue
                result = reduction.result()
                content = result.clone() if position < own_units else torch.zeros_like(result)
                group.allreduce(content.view(-1).view(torch.uint8), ReduceOp.MAX).wait()
                if position >= own_units:
                    reduction.buffer_to_overwrite().copy_(content)

    def made_by(self) -> bytes:
        """Return bytes that say how the step's results came about, for the lineage.

        For each unit that is not optional, they hold the id of the quorum that reduced it, and its
        number of reductions. The bytes are the same on members that hold the same results.
        """
        return b"".join(
            number.to_bytes(8, "little")
            for unit in self.needed_units
            if unit.issued_in is not None
            for number in (unit.issued_in.epoch, unit.issued_in.seq, len(unit.reductions))
        )

    def clear(self) -> None:
        """Forget all units. Call this once the step has committed or aborted."""
        for unit in self.units:
            unit.release()
        self.units.clear()
        self.given = 0
        self.issued_in = None
