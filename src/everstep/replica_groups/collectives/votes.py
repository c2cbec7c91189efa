"""The process group that the engine uses. It checks that all members issue the same operations.

It also carries votes. Large reductions go over Gloo or NCCL. Votes, barriers and small CPU tensors
go over direct connections (wires.py), which are much quicker for tiny messages.

Before a reduction the members compare its name, size and dtype (a *comparison*). Without that, a
mismatch would make Gloo hang, add up nonsense, or end the process that receives too many bytes.
A large reduction that comes in the same order as last time skips the comparison (`_PredictedWork`).
"""

import contextlib
import ctypes
import functools
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from everstep.core.types import QuorumId
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import (
    Ended,
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
    nothing,
)
from everstep.replica_groups.collectives.wires import CONTENT_MAX, Wires

# When `_successor_of` has this many entries, it is cleared and the order is learned again.
_SUCCESSORS_MAX = 1000
_COMBINE: dict[ReduceOp, Callable[[Tensor, Tensor], Tensor]] = {
    ReduceOp.SUM: torch.add,
    ReduceOp.MIN: torch.minimum,
    ReduceOp.MAX: torch.maximum,
}


class _PredictedWork:
    """An operation that was issued without a comparison, because all members could predict it.

    Suppose reduction B followed reduction A last time. All members remember that. So after the next
    A, a member that comes to B issues it at once. If another member comes to C, which nobody has
    predicted, that member starts a comparison on the wires. B can then never end, since one member
    is missing from it. So while `wait` waits for B, it polls the wires for such a comparison.
    """

    def __init__(self, work: Work, wires: Wires, what: str) -> None:
        wires.operations += 1
        self.work = work
        self._wires = wires
        self._operation_number = wires.operations
        self._what = what

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        def check_for_deviation() -> None:
            meanwhile()
            if self._wires.has_pending_exchange(self._operation_number):
                # Join the other member's comparison, so that it spreads to all who wait for this
                # operation. The comparison raises OperationsDiffer on every member.
                #
                # Our part in it must carry this operation's number. `exchange` begins by adding 1
                # to the count, so we set the count to one less.
                self._wires.operations = self._operation_number - 1
                self._wires.exchange(self._what, ())

        self.work.wait(check_for_deviation)

    def is_completed(self) -> bool:
        return self.work.is_completed()


def backends_work(work: Work) -> Work:
    """Return the operation of Gloo or NCCL that is behind one of `ProcessGroupWithVotes`."""
    return work.work if isinstance(work, _PredictedWork) else work


class ProcessGroupWithVotes(ReconfigurableProcessGroup):
    """Adds votes and comparisons to `inner`, which does the large reductions and has the wires."""

    def __init__(
        self,
        inner: ReconfigurableProcessGroup,
        waiting: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext,
    ) -> None:
        """`allreduce` is within a block of `waiting()` while it waits for the other members."""
        self._inner = inner
        self._waiting = waiting
        # Maps the name of each large operation to the name that last followed it in this quorum.
        self._successor_of: dict[str, str] = {}
        self._last_operation = ""

    def configure(self, membership: Membership, payload: bytes = b"") -> list[bytes]:
        """Build the group for a quorum, and return what each member has passed as `payload`."""
        # Forget the order of operations: all must predict alike, and a new member knows no order.
        self._successor_of = {}
        self._last_operation = ""
        return self._inner.configure(membership, payload)

    def abort(self, up_to: QuorumId) -> None:
        self._inner.abort(up_to)

    def confirm_results(self) -> None:
        self._inner.confirm_results()

    def warm_up(self) -> None:
        self._inner.warm_up()

    def release_previous(self) -> None:
        self._inner.release_previous()

    def allreduce(
        self, tensor: Tensor, op: ReduceOp = ReduceOp.SUM, what: str | None = "a reduction"
    ) -> Work:
        """Check that all members are about to issue this operation, and then issue it.

        If their operations differ, all members raise OperationsDiffer. Small CPU tensors are sent
        in the comparison's own messages. `what` names the operation. With None, a large tensor is
        reduced without a comparison.

        A large operation also skips the comparison if it comes in the same order as last time. A
        mismatch is then raised by `wait`, and not by this call (see `_PredictedWork`).
        """
        size = self.size
        is_small = 0 < tensor.nbytes * size <= CONTENT_MAX and tensor.device.type == "cpu"
        if size == 1 or (what is None and not is_small):
            return self._inner.allreduce(tensor, op)
        what = f"{what} of {tensor.numel()} numbers ({tensor.dtype}, {op.value})"
        if is_small:
            with self._waiting():
                tensors = self._gather(tensor, what)
            tensor.copy_(functools.reduce(_COMBINE[op], tensors))
            return Ended()
        return self.issue_checked(what, functools.partial(self._inner.allreduce, tensor, op))

    def issue_checked(self, what: str, start: Callable[[], Work]) -> Work:
        """Start a large operation of `inner`, if all members are about to start `what`."""
        previous = self._last_operation
        self._last_operation = what
        is_predicted = self._successor_of.get(previous) == what
        if is_predicted:
            return _PredictedWork(start(), self._inner.wires, what)
        with self._waiting():
            self._inner.wires.exchange(what, ())
        if len(self._successor_of) >= _SUCCESSORS_MAX:
            self._successor_of.clear()
        self._successor_of[previous] = what
        return start()

    def all_to_all(self, received: Tensor, sent: Tensor, what: str | None) -> Work:
        """Compare the operation among the members unless `what` is None, and then issue it."""
        if what is None or self.size == 1:
            return self._inner.all_to_all(received, sent, what)
        with self._waiting():
            self._inner.wires.exchange(f"{what} of {sent.nbytes} bytes (all-to-all)", ())
            # The first all-to-all of a quorum also waits until all members are connected.
            return self._inner.all_to_all(received, sent, what)

    def least(
        self, what: str, numbers: Sequence[int], *, is_patient: bool = False
    ) -> Sequence[int]:
        """Return the minimum over all members of each number. Up to seven numbers of 64 bits fit.

        `what` names the operation. With `is_patient` the wait for the other members has no
        timeout. This raises the same errors as `allreduce`.
        """
        if self.size == 1:
            return numbers
        minima, _ = self._inner.wires.exchange(what, numbers, is_patient=is_patient)
        return minima

    def least_and_each(
        self, what: str, numbers: Sequence[int], byte: int
    ) -> tuple[Sequence[int], list[int]]:
        """Do as `least`, and also return every member's `byte`, by rank."""
        minima, content = self._inner.wires.exchange(what, numbers, bytes([byte]))
        # `content` has this rank's byte first, then that of the rank before it, and so on.
        return minima, [content[(self.rank - rank) % self.size] for rank in range(self.size)]

    def allgather(self, tensor: Tensor) -> Tensor:
        """Return every member's tensor, stacked by rank.

        This goes over the wires, so it also works after OperationsDiffer, when Gloo is still
        blocked in an operation that some members never begin.
        """
        if self.size == 1 or not tensor.numel():
            return tensor.expand(self.size, *tensor.shape)
        content = tensor.cpu().contiguous().view(-1).view(torch.uint8)
        # One exchange carries at most CONTENT_MAX bytes of all members together.
        pieces = torch.split(content, max(1, CONTENT_MAX // self.size))
        rows = [
            torch.stack(self._gather(piece, f"an all-gather of {tensor.numel()} numbers"))
            for piece in pieces
        ]
        return torch.cat(rows, dim=1).view(tensor.dtype).view(self.size, *tensor.shape)

    def _gather(self, tensor: Tensor, what: str) -> list[Tensor]:
        """Return every member's small tensor, by rank.

        With that fixed order, all members that combine the tensors get bit-identical results.
        """
        own_bytes = ctypes.string_at(tensor.data_ptr(), tensor.nbytes)
        _, content = self._inner.wires.exchange(what, (), own_bytes)
        values = torch.frombuffer(bytearray(content), dtype=tensor.dtype)
        # Row 0 is this rank's, row 1 is that of the rank before it, and so on.
        rows = values.view(-1, *tensor.shape).unbind()
        own_rank = self.rank
        size = len(rows)
        return [rows[(own_rank - rank) % size] for rank in range(size)]

    def confirm_gradients(self) -> None:
        """Say that this member holds the averaged gradients, and wait until all have said so."""
        if self.size > 1:
            self._inner.wires.exchange("the confirmation of the gradients", ())

    def wait_at_barrier(self, *, is_patient: bool) -> None:
        """Wait until all members have come to this barrier. `is_patient` disables the timeout."""
        self.least("the barrier", (), is_patient=is_patient)

    @property
    def membership(self) -> Membership | None:
        return self._inner.membership

    def close(self) -> None:
        self._inner.close()
