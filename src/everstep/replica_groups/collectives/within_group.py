"""Collectives among the ranks of one replica group, over Gloo and NCCL.

They serve, for example, to average the gradients when each rank of a group has the whole model.
These ranks start and fail together. So their process group is built once, not for each quorum.

On a GPU an operation is ordered with the current stream, as torch's own are, and the host does not
wait for it. Suppose a rank dies and we abort the NCCL communicator. The aborted kernels would leave
garbage in their output, and the next reduction on the stream would send it to the other groups. So
the communicator is not aborted until `close`, which must come after the abort of the communicator
between the groups.
"""

import dataclasses
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor

from everstep.replica_groups.collectives.gloo import GlooProcessGroup
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.nccl import WARM_UP_BYTES, NcclProcessGroup
from everstep.replica_groups.collectives.nccl_gpu import is_reached, new_stream
from everstep.replica_groups.collectives.nccl_group import NcclWork
from everstep.replica_groups.collectives.process_group import Ended, ReduceOp, Work, nothing
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes, backends_work
from everstep.replica_groups.collectives.wires import CONTENT_MAX
from everstep.torch_private.backends import (
    allreduce_options,
    averaging_scatter_options,
    broadcast_options,
)
from everstep.torch_private.streams import OnStream, current_stream

# An *early gather* is the all-gather of a bucket's averaged gradients while the backward pass still
# runs. Early gathers wait for other groups, so they have an NCCL communicator of their own, by this
# name. On the usual one they would hold up the reduce-scatters, and with those the backward pass. A
# GPU that waits for a straggler would then look slow itself.
_EARLY = "early gathers"


class WithinGroup:
    """The ranks of one replica group. All issue the same operations in the same order.

    Tensors are dense and contiguous, and every operation works in place. An operation on the CPU
    raises StepInterrupted when a rank is gone, and a reduction there raises OperationsDiffer when
    the ranks issue different ones. An operation on a GPU detects neither. Only `abort` may be
    called from another thread.
    """

    def __init__(self, membership: Membership, host: str, environ: Mapping[str, str]) -> None:
        """`membership` describes the ranks of this group. Its quorum id never changes.

        `host` is where the other ranks reach this one. `environ` is the environment, in which
        nccl.py checks the settings for NCCL.
        """
        self._membership = membership
        self._environ = environ
        self._gloo = GlooProcessGroup(bind_host=host, needs_full_mesh=True)
        self._nccl_by_name: dict[str, NcclProcessGroup] = {}
        self._early_stream: torch.cuda.Stream | None = None
        # A reduce-scatter on the CPU receives into these bytes. They are None while one uses them.
        self._scratch: Tensor | None = None
        # This wrapper checks that the ranks issue the same reductions. It sends small tensors over
        # direct connections, which are quicker for them than Gloo.
        self.on_cpu = ProcessGroupWithVotes(self._gloo)

    def connect(self) -> None:
        """Connect all ranks over Gloo. NCCL connects in `connect_gpu`, or at its first use."""
        self.on_cpu.configure(self._membership)

    def allreduce(self, tensor: Tensor, op: ReduceOp, what: str) -> Work:
        """Combine the ranks' tensors. On the CPU they also compare `what`, the operation's name."""
        if tensor.is_cuda:
            options = allreduce_options(op.name)
            return GpuWork(self._nccl_group(tensor.device).allreduce([tensor], options))
        return self.on_cpu.allreduce(tensor, op, what)

    def reduce_scatter(self, rows: Tensor, what: str) -> Work:
        """Average `rows` over all ranks. Rank r gets row r. Its other rows are undefined."""
        if rows.is_cuda:
            nccl = self._nccl_group(rows.device)
            own_row = rows[self._membership.rank]
            return GpuWork(
                nccl.reduce_scatter_single(
                    own_row.view(-1), rows.view(-1), averaging_scatter_options()
                )
            )
        if rows.nbytes * len(rows) <= CONTENT_MAX:
            return self.on_cpu.allreduce(rows.mul_(1 / len(rows)), ReduceOp.SUM, what)
        what = f"{what} of {rows.numel()} numbers ({rows.dtype})"
        return self.on_cpu.issue_checked(what, lambda: self._reduce_scatter_on_cpu(rows))

    def _reduce_scatter_on_cpu(self, rows: Tensor) -> Work:
        """Send each rank its row. Gloo's reduce-scatter is an allreduce, with twice the bytes."""
        rank = self._membership.rank
        others = rows[1:]
        scratch, self._scratch = self._scratch, None
        if scratch is None or len(scratch) < others.nbytes:
            scratch = rows.new_empty(others.nbytes, dtype=torch.uint8)
        received = scratch[: others.nbytes].view(rows.dtype).view_as(others).unbind()

        def add_up() -> None:
            # Each term is divided first, since their sum could overflow in float16.
            share = 1 / len(rows)
            own_row = rows[rank]
            first, *rest = received
            # This is `mul_` and `add_`, in one pass over the memory.
            own_row.view(1, -1).addr_(rows.new_ones(1), first.view(-1), beta=share, alpha=share)
            for row in rest:
                own_row.add_(row, alpha=share)
            self._scratch = scratch

        works = [
            self._gloo.shift(distance, rows[(rank + distance) % len(rows)], row)
            for distance, row in enumerate(received, start=1)
        ]
        return _CombinedWork(works, then=add_up)

    def all_gather(self, rows: Tensor) -> Work:
        """Fill `rows` on all ranks. Rank r contributes row r."""
        own_row = rows[self._membership.rank]
        if rows.is_cuda:
            nccl = self._nccl_group(rows.device)
            return GpuWork(_start_all_gather(nccl, rows, self._membership.rank))
        # Small rows fit into one exchange over the direct connections. That call blocks, so the
        # returned Work has already ended.
        if rows.nbytes <= CONTENT_MAX:
            rows.copy_(self.on_cpu.allgather(own_row))
            return Ended()
        return _CombinedWork([self._gloo.broadcast(row, rank) for rank, row in enumerate(rows)])

    def connect_gpu(self, device: torch.device) -> None:
        """Make both communicators, and let them take their buffers by a warm-up.

        Call this before a pass has let torch's cache take all memory.
        """
        if device.type != "cuda" or self._early_stream is not None:
            return
        self._nccl_group(device)
        early = self._nccl_group(device, _EARLY)
        self._early_stream = new_stream(device)
        size = self._membership.size
        for length in WARM_UP_BYTES:
            rows = torch.zeros(
                size, max(1, length // 4 // size), dtype=torch.float32, device=device
            )
            self.reduce_scatter(rows, "a warm-up").wait()
            self.all_gather(rows).wait()
            _start_all_gather(early, rows, self._membership.rank).wait()

    def gather_early(self, rows: Tensor, own: Tensor, after: Work | None) -> Work:
        """Send `own` as this rank's row, and fill the other rows. The own row stays as it is.

        `after` is the reduction between the groups that writes `own`. On the CPU it must have
        ended. On a GPU the gather waits for it, and the current stream continues.
        """
        if not rows.is_cuda:
            parts = self._with_own(rows, own)
            return _CombinedWork([self._gloo.broadcast(it, rank) for rank, it in enumerate(parts)])
        stream = self._early_stream
        assert stream is not None
        stream.wait_stream(current_stream(rows.device))
        if after is not None and isinstance(kernel := backends_work(after), NcclWork):
            kernel.precede(stream)
        nccl = self._nccl_group(rows.device, _EARLY)
        rank = self._membership.rank
        with OnStream(stream):
            # The own row is needed again after a failure, so the gather goes into other memory.
            # That is freed in the order of this stream, and serves the next bucket.
            gathered = torch.empty_like(rows)
            gathered[rank].copy_(torch.view_as_real(own) if own.is_complex() else own)
            _start_all_gather(nccl, gathered, rank).wait()
            rows[:rank].copy_(gathered[:rank])
            rows[rank + 1 :].copy_(gathered[rank + 1 :])
            return _StreamWork(stream.record_event(), reads=own)

    def _with_own(self, rows: Tensor, own: Tensor) -> list[Tensor]:
        parts = list(rows.unbind())
        as_real = torch.view_as_real(own) if own.is_complex() else own
        parts[self._membership.rank] = as_real.to(rows.dtype)
        return parts

    def broadcast(self, tensor: Tensor) -> Work:
        """Give every rank the tensor of rank 0."""
        if tensor.is_cuda:
            return GpuWork(
                self._nccl_group(tensor.device).broadcast([tensor], broadcast_options(0))
            )
        return self._gloo.broadcast(tensor, 0)

    def abort(self) -> None:
        """Abort the operations on CPU tensors, so that their waits raise. This never blocks."""
        self.on_cpu.abort(self._membership.quorum_id)

    def close(self) -> None:
        self.on_cpu.close()
        # NCCL's abort may wait for the kernels of the other communicator, so both begin at once.
        for nccl in self._nccl_by_name.values():
            nccl.abort(self._membership.quorum_id)
        for nccl in self._nccl_by_name.values():
            nccl.close()

    def _nccl_group(self, device: torch.device, name: str = "") -> Any:
        """Return an NCCL group of torch's that spans these ranks."""
        if name not in self._nccl_by_name:
            nccl = self._nccl_by_name[name] = NcclProcessGroup(device, environ=self._environ)
            nccl.configure(dataclasses.replace(self._membership, prefix=name))
        return self._nccl_by_name[name].torch_group


def _start_all_gather(nccl: Any, rows: Tensor, rank: int) -> torch.distributed.Work:
    work: torch.distributed.Work = nccl.all_gather_single(rows.view(-1), rows[rank].view(-1))
    return work


class GpuWork:
    """An operation on a GPU. `wait` makes the current stream wait for it, and returns at once."""

    def __init__(self, work: torch.distributed.Work) -> None:
        self._work = work

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:  # noqa: ARG002
        self._work.wait()

    def is_completed(self) -> bool:
        return self._work.is_completed()


class _StreamWork:
    """The work of another stream up to `end`. It waits as GpuWork does."""

    def __init__(self, end: torch.cuda.Event, reads: Tensor) -> None:
        """`reads` is a tensor whose memory must not be freed before `wait`."""
        self._end = end
        self._reads = reads

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:  # noqa: ARG002
        current_stream(self._reads.device).wait_event(self._end)

    def is_completed(self) -> bool:
        return is_reached(self._end)


class _CombinedWork:
    """Several operations as one. The first `wait` that succeeds ends with a call of `then`."""

    def __init__(self, works: list[Work], then: Callable[[], None] = nothing) -> None:
        self._works = works
        self._then = then

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        for work in self._works:
            work.wait(meanwhile)
        self._then()
        self._then = nothing

    def is_completed(self) -> bool:
        return all(work.is_completed() for work in self._works)
