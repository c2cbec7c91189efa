"""Buckets of gradients, which are fixed by the order of the parameters and reduced in that order.

torch's DDP rearranges its buckets after the first iteration. If we did that, a joiner in its first
iteration would reduce other buckets than the older members. So the buckets here never change.

A bucket is reduced as one flat tensor, which holds three things:

    gradients     those of all its parameters, one after another
    marks         one number for each parameter, which tells whether the member has a gradient for
                  it; their sums reveal unused parameters without a search of the autograd graph
    step header   which samples each member has put into the step (header.py); only the first
                  bucket of a backward pass may have one
"""

import zlib
from collections.abc import Sequence
from typing import Protocol, TypeGuard

import torch

from everstep.collectives.process_group import ReconfigurableProcessGroup, ReduceOp, Work
from everstep.collectives.torch_private.tensors import copy_each
from everstep.core.types import Quorum
from everstep.engine.reductions.header import ROW_NUMBERS, StepHeader
from everstep.engine.reductions.upload import upload
from everstep.recovery.sharded import is_sharded

# The first bucket is small, so that the first reduction starts early.
FIRST_BUCKET_BYTES = 1 << 20
BUCKET_BYTES = 25 << 20
# If the remaining parameters are smaller than this, they go into the current bucket even if it is
# full. One more reduction would cost more time than starting this one early saves.
REMAINDER_MIN_BYTES = 64 << 10
# If a bucket's gradients have at least this many elements on average, each gradient is copied and
# scaled by a call of its own. That is faster than copying them all and then scaling the buffer.
_LARGE_ON_CPU = 1 << 13
_LARGE_ON_GPU = 1 << 17
# A member's mark for a parameter is _DENSE or _SPARSE, like its gradient, or 0 without a gradient.
# The reduction sums the marks. A sum of 0 means that nobody has used the parameter, and 1 or more
# that some gradient was dense. A sum in between means that all gradients were sparse: the sparse
# marks of up to 16,000 members add up to less than 1, in any floating-point dtype.
_DENSE = 1.0
_SPARSE = 2.0**-14


class Bucket:
    """Parameters whose gradients are reduced together, and a pool of flat buffers for that.

    `what` is a label of the reduction. Members compare it to check that all issue the same one.
    Only the first bucket of a backward pass has a label, which covers all buckets of that pass.
    """

    def __init__(
        self, parameters: Sequence[torch.nn.Parameter], what: str | None = "gradients"
    ) -> None:
        self.parameters = list(parameters)
        self.what = what
        self.ids = frozenset(map(id, parameters))
        self.is_sharded = any(map(is_sharded, parameters))
        self._free: list[_Buffer] = []

    def take(self, header_numel: int) -> "_Buffer":
        """Return a buffer with room for a step header of `header_numel` elements."""
        while self._free:
            buffer = self._free.pop()
            if buffer.fits(self.parameters[0], header_numel):
                buffer.resize_header(header_numel)
                return buffer
        return _Buffer(self.parameters, header_numel)

    def give_back(self, buffer: "_Buffer") -> None:
        """Keep this buffer for a later pass. No operation may write to it any more."""
        self._free.append(buffer)


class _Buffer:
    """One flat tensor: the gradients, a mark for each parameter, and room for the step header."""

    def __init__(self, parameters: Sequence[torch.nn.Parameter], header_numel: int) -> None:
        parts = [local_part(parameter.detach()) for parameter in parameters]
        numel = sum(part.numel() for part in parts)
        # The gradients and the marks come before the header.
        self._header_offset = numel + len(parts)
        self._flat = torch.zeros(
            self._header_offset + header_numel, dtype=parts[0].dtype, device=parts[0].device
        )
        self._end = 0
        self.gradients = self._flat[:numel]
        self.marks = self._flat[numel : self._header_offset]
        self.views = views_like(parts, self._flat)
        self.resize_header(header_numel)

    def fits(self, parameter: torch.nn.Parameter, header_numel: int) -> bool:
        """Return False if the module was moved or cast, or the quorum has outgrown this buffer."""
        is_same_kind = self._flat.dtype == parameter.dtype and self._flat.device == parameter.device
        return is_same_kind and self._flat.numel() >= self._header_offset + header_numel

    def resize_header(self, header_numel: int) -> None:
        """Make `header_room` and `reduced`, the part that is sent, fit a header of this size."""
        end = self._header_offset + header_numel
        if end == self._end:
            return
        self._end = end
        self.header_room = self._flat[self._header_offset : end]
        in_use = self._flat[:end]
        self.reduced = torch.view_as_real(in_use) if in_use.is_complex() else in_use


def views_like(parameters: Sequence[torch.Tensor], flat: torch.Tensor) -> list[torch.Tensor]:
    """Return a piece of `flat` for each parameter, with the strides of its `.grad`.

    A copy between tensors with different strides takes ten times as long.
    """
    views = []
    offset = 0
    for parameter in parameters:
        strides = torch.empty_like(parameter, device="meta").stride()
        views.append(flat.as_strided(parameter.shape, strides, offset))
        offset += parameter.numel()
    return views


class GradientWatch(Protocol):
    """Is shown a bucket's gradients as one flat tensor (suspects/probes.py)."""

    def note_sent(self, gradients: torch.Tensor) -> None: ...

    def note_average(self, gradients: torch.Tensor) -> None: ...


class GradientReduction:
    """The reduction of one bucket in one backward pass. It is a Reduction of reduction_log.py.

    The input stays in the parameters' `.grad`, so it can be reduced again after a failure. The
    average is copied to `.grad` when it is final. A parameter that no member has used keeps
    `.grad = None`. If a parameter's gradients were sparse on all members, its average is sparse.
    """

    def __init__(self, bucket: Bucket, watch: GradientWatch | None = None) -> None:
        self._bucket = bucket
        self._watch = watch
        # The header of this backward pass. It says how many batches each member has contributed.
        # Every bucket of the pass reads the header, but at most one *carries* (sends) it.
        self.header: StepHeader | None = None
        self._carries_header = False
        self._header_numel = 0
        self._buffer: _Buffer | None = None
        self._work: Work | None = None

    def carry(self, header: StepHeader) -> bool:
        """Send the step header at the end of this bucket. Return False if that is not possible.

        16-bit floats cannot hold the header's numbers. The caller then reduces the header first.
        """
        self.header = header
        self._carries_header = self._bucket.parameters[0].dtype in (torch.float32, torch.float64)
        return self._carries_header

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        self.release()
        # The header has one row for each member.
        self._header_numel = len(quorum.members) * ROW_NUMBERS if self._carries_header else 0
        self._buffer = self._bucket.take(self._header_numel)
        # If this member has put no batch into the step, its gradients must not count.
        if self.header is not None and self.header.is_weightless:
            for parameter in self._bucket.parameters:
                parameter.grad = None
        with torch.no_grad():
            self._fill(self._buffer, 1.0 / len(quorum.members))
            if self._watch is not None:
                self._watch.note_sent(self._buffer.gradients)
            if self._carries_header and self.header is not None:
                self.header.write(self._buffer.header_room, quorum, group.rank)
        self._work = group.allreduce(self.result(), ReduceOp.SUM, self._bucket.what)
        return self._work

    def _fill(self, buffer: _Buffer, share: float) -> None:
        """Write the gradients times `share` into the buffer, and mark those that exist."""
        local = self._gradients()
        views = buffer.views
        if _are_all_dense(local):
            gradients = local
            buffer.marks.fill_(_DENSE)
        else:
            gradients = [g.to_dense() if g.is_sparse else g for g in local if g is not None]
            views = [view for view, g in zip(views, local, strict=True) if g is not None]
            buffer.gradients.zero_()
            marks = [_mark_of(gradient) for gradient in local]
            upload(buffer.marks, torch.tensor(marks, device="cpu"))
        # For large gradients, one `mul` each is faster: it copies and scales in a single pass over
        # the memory. For small ones, it is faster to make only two calls in all.
        large_numel = _LARGE_ON_CPU if buffer.gradients.is_cpu else _LARGE_ON_GPU
        if buffer.gradients.numel() >= large_numel * len(buffer.views):
            for view, gradient in zip(views, gradients, strict=True):
                torch.mul(gradient, share, out=view)
        else:
            copy_each(views, gradients)
            buffer.gradients.mul_(share)

    def result(self) -> torch.Tensor:
        assert self._buffer is not None
        return self._buffer.reduced

    def buffer_to_overwrite(self) -> torch.Tensor:
        """Return a buffer of zeros, to receive the result from other members after a failure.

        This object has no Work for that transfer, and cannot tell when its writes have ended. So
        the buffer is a new one, which `release` never puts into the pool.
        """
        self.release()
        self._buffer = _Buffer(self._bucket.parameters, self._header_numel)
        return self.result()

    def hand_over(self) -> None:
        """Copy the final average into the parameters' `.grad`."""
        assert self._buffer is not None
        if self._carries_header and self.header is not None:
            self.header.read(self._buffer.header_room)
        # This factor turns the average over the members into one over all their batches.
        scale = self.header.contributions.scale if self.header is not None else 1.0
        with torch.no_grad():
            if self._watch is not None:
                self._watch.note_average(self._buffer.gradients)
            self._copy_results(self._buffer)
            # Scale `.grad` and not the buffer, which another member may still need after a failure.
            if scale != 1.0:
                for gradient in self._gradients():
                    if gradient is not None:
                        gradient.mul_(scale)

    def _copy_results(self, buffer: _Buffer) -> None:
        gradients = self._gradients()
        if _are_all_dense(gradients):
            # This member's own marks make every sum at least _DENSE, so the sums need not be read.
            copy_each(gradients, buffer.views)
            return
        # `abs` makes the marks real if the bucket's dtype is complex.
        summed_marks = buffer.marks.abs().tolist()
        for parameter, view, mark in zip(
            self._bucket.parameters, buffer.views, summed_marks, strict=True
        ):
            if 0.0 < mark < _DENSE:
                # All gradients were sparse. The average is sparse by rows, like an embedding's.
                parameter.grad = view.to_sparse(1)
            elif mark:
                if parameter.grad is None or parameter.grad.is_sparse:
                    parameter.grad = torch.empty_like(parameter)
                local_part(parameter.grad).copy_(view)

    def release(self) -> None:
        """Return the buffer to the pool, unless an aborted operation may still write to it."""
        if self._buffer is not None and self._work is not None and self._work.is_completed():
            self._bucket.give_back(self._buffer)
        self._buffer = None
        self._work = None

    def _gradients(self) -> list[torch.Tensor | None]:
        gradients = [parameter.grad for parameter in self._bucket.parameters]
        if self._bucket.is_sharded:
            return [None if gradient is None else local_part(gradient) for gradient in gradients]
        return gradients


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's part of a DTensor, or a plain tensor as it is.

    The same rank of every group holds the same part.
    """
    if type(tensor) is torch.Tensor:
        return tensor
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def _mark_of(gradient: torch.Tensor | None) -> float:
    if gradient is None:
        return 0.0
    return _SPARSE if gradient.is_sparse else _DENSE


def _are_all_dense(gradients: list[torch.Tensor | None]) -> TypeGuard[list[torch.Tensor]]:
    return not [gradient for gradient in gradients if gradient is None or gradient.is_sparse]


def make_buckets(
    parameters: Sequence[torch.nn.Parameter], is_trained: Sequence[bool] = ()
) -> list[Bucket]:
    """Return the buckets of these parameters, each of one dtype and one device.

    The last parameters come first, since the backward pass computes their gradients first.

    Before they reduce, members compare the sizes of `parameters`, and also `is_trained`. That
    argument reveals members that have frozen different parameters of a module. It holds the
    `requires_grad` flag of each of the module's parameters, including the frozen ones.
    """
    buckets: list[list[torch.nn.Parameter]] = []
    # For each dtype and device, the index of the bucket that is being filled.
    open_bucket: dict[tuple[torch.dtype, torch.device], int] = {}
    sizes: list[int] = []
    bytes_left = sum(local_part(parameter.detach()).nbytes for parameter in parameters)
    for parameter in reversed(list(parameters)):
        key = (parameter.dtype, parameter.device)
        has_second_bucket = len(buckets) >= 2
        limit = BUCKET_BYTES if has_second_bucket else FIRST_BUCKET_BYTES
        index = open_bucket.get(key)
        if index is None or (sizes[index] >= limit and bytes_left >= REMAINDER_MIN_BYTES):
            index = len(buckets)
            open_bucket[key] = index
            buckets.append([])
            sizes.append(0)
        buckets[index].append(parameter)
        size = local_part(parameter.detach()).nbytes
        sizes[index] += size
        bytes_left -= size
    # The label holds a checksum of the sizes and the flags. Only the first bucket gets the label.
    numels = [[parameter.numel() for parameter in bucket] for bucket in buckets]
    checksum = zlib.crc32(repr((numels, *is_trained)).encode())
    label = f"gradients {checksum:08x}"
    return [Bucket(bucket, label if index == 0 else None) for index, bucket in enumerate(buckets)]
