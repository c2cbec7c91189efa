"""The reductions of one step, in units, and which of their results are final.

A unit is what the script waits for at once: a whole backward pass, or one reduction of its own. Once any script has a
unit's results, nobody reduces that unit again. After a failure, members with fewer results than others get the missing
ones from them (`level`). All other units are reduced again in the new quorum, from inputs that were kept.
"""

import dataclasses
from typing import Protocol

import torch

from everstep.collectives.process_group import ReconfigurableProcessGroup, ReduceOp, Work
from everstep.core.types import Quorum, QuorumId


class Reduction(Protocol):
    """One reduction of a step. Each backward pass makes new ones."""

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        """Reduce the kept input into a separate buffer. The script sees no change.

        May be called again, in another quorum, until `hand_over`. Raises StepInterrupted.
        """

    def result(self) -> torch.Tensor:
        """Dense and contiguous: the same bytes on every member once the work has ended well, until `release`."""

    def clear(self) -> torch.Tensor:
        """A buffer to put a peer's result in. A new one if an abandoned operation may still write to the old one."""

    def hand_over(self) -> None:
        """The result is final: copy it to where the script sees it, and release the input."""

    def release(self) -> None:
        """No member needs the result any more: its buffer may be used again."""


class TensorReduction:
    """A script's own allreduce: the result replaces the tensor's content; an average divides it by the members."""

    def __init__(
        self,
        tensor: torch.Tensor,
        op: ReduceOp,
        is_average: bool,
        brought: torch.Tensor | None = None,
    ) -> None:
        """`brought` is what this member brings, where that is not the tensor's content."""
        if brought is None:
            brought = tensor.detach().clone(memory_format=torch.contiguous_format)
        self._tensor = tensor
        self._input: torch.Tensor | None = brought
        self._buffer = torch.empty_like(brought)
        self._work: Work | None = None
        self._op = op
        self._is_average = is_average
        self._size = 1

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        assert self._input is not None, "its result is final"
        self.clear().copy_(self._input)
        self._size = len(quorum.members)
        self._work = group.allreduce(self._buffer, self._op)
        return self._work

    def result(self) -> torch.Tensor:
        return self._buffer

    def clear(self) -> torch.Tensor:
        # given up, and the buffer with it
        if self._work is not None and not self._work.is_completed():
            self._buffer = torch.empty_like(self._buffer)
        self._work = None
        return self._buffer

    def hand_over(self) -> None:
        with torch.no_grad():
            self._tensor.copy_(self._buffer)
            if self._is_average:
                self._tensor.div_(self._size)
        self._input = None

    def release(self) -> None:
        """It has its buffer to itself."""


@dataclasses.dataclass
class Unit:
    """`is_awaited`: every member's script waits for it before it issues anything after it."""

    reductions: list[Reduction] = dataclasses.field(default_factory=list)
    works: list[Work] = dataclasses.field(default_factory=list)
    issued_in: QuorumId | None = None  # last; where it completed, once it has
    is_closed: bool = False
    is_awaited: bool = False
    is_released: bool = False

    def release(self) -> None:
        if not self.is_released:
            self.is_released = True
            for reduction in self.reductions:
                reduction.release()


class StepJournal:
    """The reductions of the current step.

    For the training thread. `given` counts the units whose results the script has.
    """

    def __init__(self) -> None:
        self.units: list[Unit] = []
        self.given = 0
        self.issued_in: QuorumId | None = None

    @property
    def is_given(self) -> bool:
        """The script has every result."""
        return self.given == len(self.units)

    @property
    def is_between_units(self) -> bool:
        """The next reduction begins a new unit."""
        return not self.units or self.units[-1].is_closed

    def has_given(self, reduction: Reduction) -> bool:
        """Also when the step was decided meanwhile."""
        return not any(
            each is reduction for unit in self.units[self.given :] for each in unit.reductions
        )

    def append(self, reduction: Reduction) -> None:
        if self.is_between_units:
            self.units.append(Unit())
        self.units[-1].reductions.append(reduction)

    def close(self, *, is_awaited: bool) -> None:
        """End the current unit."""
        if self.units and not self.units[-1].is_closed:
            self.units[-1].is_closed, self.units[-1].is_awaited = True, is_awaited

    def issue_pending(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> None:
        """In a new quorum everything that is not final is reduced again."""
        pending = self.units[self.given :]
        if self.issued_in != quorum.id:
            self.issued_in = quorum.id
            for unit in pending:
                unit.works.clear()
        for unit in pending:
            unit.issued_in = quorum.id
            while len(unit.works) < len(unit.reductions):
                unit.works.append(unit.reductions[len(unit.works)].issue(group, quorum))

    def wait_next(self) -> None:
        """Wait for the next unit's results. Raises StepInterrupted."""
        for work in self.units[self.given].works:
            work.wait()

    def hand_over(self, units: int) -> None:
        """The state machine has counted this many units: their results are final."""
        while self.given < units:
            unit = self.units[self.given]
            for reduction in unit.reductions:
                reduction.hand_over()
            unit.works.clear()
            self._release_before(self.given)
            self.given += 1

    def _release_before(self, position: int) -> None:
        """A unit is complete here: everybody has issued it, having been given all that he waited for before."""
        last = max(
            (i for i, unit in enumerate(self.units[:position]) if unit.is_awaited), default=-1
        )
        for unit in self.units[: last + 1]:
            unit.release()

    def level(self, group: ReconfigurableProcessGroup, own: int, lowest: int, highest: int) -> None:
        """In a new group: give each member the results that it lacks, bit for bit, up to `highest` units.

        `own` is how many this member has. It reduces bytes with MAX; members that lack a result bring zeros. Raises
        StepInterrupted, and then nothing has changed.
        """
        for position in range(lowest, highest):
            for reduction in self.units[position].reductions:
                result = reduction.result()
                content = result.clone() if position < own else torch.zeros_like(result)
                group.allreduce(content.view(-1).view(torch.uint8), ReduceOp.MAX).wait()
                if position >= own:
                    reduction.clear().copy_(content)

    def made_by(self) -> bytes:
        """Where each unit was reduced, and of how many reductions: the same on members that hold the same results."""
        return b"".join(
            number.to_bytes(8, "little")
            for unit in self.units
            if unit.issued_in is not None
            for number in (unit.issued_in.epoch, unit.issued_in.seq, len(unit.reductions))
        )

    def clear(self) -> None:
        """The step is decided."""
        for unit in self.units:
            unit.release()
        self.units.clear()
        self.given, self.issued_in = 0, None
