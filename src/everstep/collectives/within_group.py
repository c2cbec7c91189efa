"""Collectives among the ranks of one replica group, over Gloo and NCCL.

These ranks start and fail together. So their process group is built once, not for each quorum.

On a GPU an operation is ordered with the current stream, as torch's own are, and the host does not
wait for it. Suppose a rank dies and we abort the NCCL communicator. The aborted kernels would leave
garbage in their output, and the next reduction on the stream would send it to the other groups. So
the communicator is not aborted until `close`, which must come after the abort of the communicator
between the groups.
"""

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from everstep.collectives.gloo import GlooProcessGroup
from everstep.collectives.membership import Membership
from everstep.collectives.nccl import NcclProcessGroup
from everstep.collectives.process_group import Ended, ReduceOp, Work, nothing
from everstep.collectives.torch_private.backends import allreduce_options, broadcast_options
from everstep.collectives.votes import ProcessGroupWithVotes
from everstep.collectives.wires import CONTENT_MAX


class WithinGroup:
    """The ranks of one replica group. All issue the same operations in the same order.

    Tensors are dense and contiguous, and every operation works in place. An operation raises
    StepInterrupted when a rank is gone, and OperationsDiffer when the ranks do different things.
    Only `abort` may be called from another thread.
    """

    def __init__(self, membership: Membership, host: str, environ: Mapping[str, str]) -> None:
        """`membership` describes the ranks of this group. Its quorum id never changes.

        `host` is where the other ranks reach this one. `environ` is the environment, in which
        nccl.py checks the settings for NCCL.
        """
        self._membership = membership
        self._environ = environ
        self._gloo = GlooProcessGroup(bind_host=host)
        self._nccl: NcclProcessGroup | None = None
        # This wrapper checks that the ranks issue the same reductions. It sends small tensors over
        # direct connections, which are quicker for them than Gloo.
        self.on_cpu = ProcessGroupWithVotes(self._gloo)

    def connect(self) -> None:
        """Connect all ranks over Gloo. NCCL connects later, at the first operation on a GPU."""
        self.on_cpu.configure(self._membership)

    def allreduce(self, tensor: Tensor, op: ReduceOp, what: str) -> Work:
        """Combine the ranks' tensors. On the CPU they also compare `what`, the operation's name."""
        if tensor.is_cuda:
            return GpuWork(self._nccl_group(tensor).allreduce([tensor], allreduce_options(op)))
        return self.on_cpu.allreduce(tensor, op, what)

    def reduce_scatter(self, rows: Tensor, what: str) -> Work:
        """Sum `rows` over all ranks. Rank r gets row r of the sum. Its other rows are undefined."""
        if rows.is_cuda:
            nccl = self._nccl_group(rows)
            # torch before 2.13 has only the second name. The same holds in `all_gather`.
            start = getattr(nccl, "reduce_scatter_single", None) or nccl._reduce_scatter_base
            return GpuWork(start(rows[self._membership.rank].view(-1), rows.view(-1)))
        # Gloo's own reduce-scatter would be no cheaper: it does an allreduce on a copy.
        return self.on_cpu.allreduce(rows, ReduceOp.SUM, what)

    def all_gather(self, rows: Tensor) -> Work:
        """Fill `rows` on all ranks. Rank r contributes row r."""
        own_row = rows[self._membership.rank]
        if rows.is_cuda:
            nccl = self._nccl_group(rows)
            start = getattr(nccl, "all_gather_single", None) or nccl._allgather_base
            return GpuWork(start(rows.view(-1), own_row.view(-1)))
        # Small rows fit into one exchange over the direct connections. That call blocks, so the
        # returned Work has already ended.
        if rows.nbytes <= CONTENT_MAX:
            rows.copy_(self.on_cpu.allgather(own_row))
            return Ended()
        return _CombinedWork([self._gloo.broadcast(row, rank) for rank, row in enumerate(rows)])

    def broadcast(self, tensor: Tensor) -> Work:
        """Give every rank the tensor of rank 0."""
        if tensor.is_cuda:
            return GpuWork(self._nccl_group(tensor).broadcast([tensor], broadcast_options(0)))
        return self._gloo.broadcast(tensor, 0)

    def abort(self) -> None:
        """Abort the operations on CPU tensors, so that their waits raise. This never blocks."""
        self.on_cpu.abort(self._membership.quorum_id)

    def close(self) -> None:
        self.on_cpu.close()
        if self._nccl is not None:
            self._nccl.close()

    def _nccl_group(self, tensor: Tensor) -> Any:
        """Return torch's NCCL group of these ranks."""
        if self._nccl is None:
            self._nccl = NcclProcessGroup(tensor.device, environ=self._environ)
            self._nccl.configure(self._membership)
        return self._nccl.torch_group


class GpuWork:
    """An operation on a GPU. `wait` makes the current stream wait for it, and returns at once."""

    def __init__(self, work: torch.distributed.Work) -> None:
        self._work = work

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:  # noqa: ARG002
        self._work.wait()

    def is_completed(self) -> bool:
        return self._work.is_completed()


class _CombinedWork:
    """Several operations as one."""

    def __init__(self, works: list[Work]) -> None:
        self._works = works

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        for work in self._works:
            work.wait(meanwhile)

    def is_completed(self) -> bool:
        return all(work.is_completed() for work in self._works)
