"""Buckets of gradients, which are fixed by the order of the parameters and reduced in that order.

torch's DDP rearranges its buckets after the first iteration. If we did that, a joiner in its first
iteration would reduce other buckets than the older members. So the buckets here do not depend on
the order in which gradients arrive. They do change if the script freezes or unfreezes parameters.

A bucket is reduced as one flat tensor, which holds these things:

    gradients     those of all its parameters, one after another
    marks         one number for each parameter, which tells whether the member has a gradient for
                  it; their sums reveal unused parameters without a search of the autograd graph
    flag          only on a GPU: a number that is 0 if all gradients are finite, and else NaN; its
                  sum tells every member whether the average is finite, without a pass over that
    step header   which samples each member has put into the step (header.py); only the first
                  bucket of a backward pass may have one

The flat tensor is then *shown* where possible: each `.grad` becomes a view of it, which saves a copy.
No reduction ever runs in memory that the script can reach, so its input survives a failure.

An average is *final* once no failure can make the members reduce it again. If a group's ranks hold
copies of the model, each reduces a slice, and they all-gather the results. To overlap that with the
backward pass, the all-gather reads an average before it is final (ranks/copied_gradients.py).
"""

import itertools
import zlib
from collections.abc import Mapping, Sequence
from typing import Protocol, TypeGuard

import torch

from everstep.core.types import Quorum
from everstep.replica_groups.collectives.process_group import (
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
)
from everstep.replica_groups.engine.reductions.header import ROW_NUMBERS, StepHeader
from everstep.replica_groups.engine.reductions.upload import upload
from everstep.state.sharded import is_sharded
from everstep.torch_private.tensors import copy_each, users_of_memory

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
    The gradients travel as `reduce_dtype`, or in their own dtype if that is None.
    """

    def __init__(
        self,
        parameters: Sequence[torch.nn.Parameter],
        what: str | None = "gradients",
        reduce_dtype: torch.dtype | None = None,
    ) -> None:
        self.parameters = list(parameters)
        self.what = what
        self.reduce_dtype = reduce_dtype
        self.ids = frozenset(map(id, parameters))
        self.is_sharded = any(map(is_sharded, parameters))
        # Unless this is set, a buffer has memory only while it is in use.
        self.keeps_memory = False
        self._free: list[_Buffer] = []
        # The buffer that the script got last, and of which it may still have views.
        self._shown: _Buffer | None = None

    @property
    def dtype(self) -> torch.dtype:
        return self.reduce_dtype or self.parameters[0].dtype

    @property
    def can_be_shown(self) -> bool:
        """Whether a view of a buffer can serve as a `.grad`."""
        return not self.is_sharded and self.dtype == self.parameters[0].dtype

    def take(self, header_numel: int) -> _Buffer:
        """Return a buffer with room for a step header of `header_numel` elements."""
        self.reclaim_shown()
        while self._free:
            buffer = self._free.pop()
            if buffer.fits(self, header_numel):
                if not self.keeps_memory:
                    buffer.allocate()
                buffer.resize_header(header_numel)
                return buffer
        return _Buffer(self, header_numel)

    def give_back(self, buffer: _Buffer) -> None:
        """Keep this buffer for a later pass. No operation may use it any more."""
        if not self.keeps_memory:
            buffer.free()
        self._free.append(buffer)

    def show(self, buffer: _Buffer) -> _Buffer:
        """Return a buffer for the script, with this one's gradients. No operation may use it.

        If the script has kept its `.grad` since the last average, that stays where it is, as under
        torch. Only then are the gradients copied.
        """
        shown = self._shown
        if shown is not None and any(map(has_view, self.parameters, shown.views, strict=True)):
            shown.gradients.copy_(buffer.gradients)
            return shown
        self._shown = buffer
        return buffer

    def reclaim_shown(self) -> None:
        """Take the buffer back that the script got, if `zero_grad()` has dropped all its views."""
        if self._shown is not None and not self._shown.has_other_users:
            self.give_back(self._shown)
            self._shown = None

    @property
    def is_shown(self) -> bool:
        """Whether the script had a view of an earlier buffer at the last `take`."""
        return self._shown is not None


class _Buffer:
    """One flat tensor: the gradients, the marks, the flag, and room for the step header."""

    def __init__(self, bucket: Bucket, header_numel: int) -> None:
        parts = [local_part(parameter.detach()) for parameter in bucket.parameters]
        *offsets, numel = itertools.accumulate((part.numel() for part in parts), initial=0)
        flag_offset = numel + len(parts)
        self._header_offset = flag_offset if parts[0].is_cpu else flag_offset + 1
        self._flat = torch.zeros(
            self._header_offset + header_numel, dtype=bucket.dtype, device=parts[0].device
        )
        self._end = 0
        self.gradients = self._flat[:numel]
        self.marks = self._flat[numel:flag_offset]
        self.flag = None if parts[0].is_cpu else self._flat[flag_offset]
        self.views = [
            view_like(part, self._flat, offset) for part, offset in zip(parts, offsets, strict=True)
        ]
        self.resize_header(header_numel)
        self._own_users = users_of_memory(self._flat)

    @property
    def has_other_users(self) -> bool:
        """Whether a view from outside this object, such as a `.grad`, shares the memory."""
        return users_of_memory(self._flat) > self._own_users

    def free(self) -> None:
        """Give the memory back. The views remain, and can be used again after `allocate`."""
        self._flat.untyped_storage().resize_(0)

    def allocate(self) -> None:
        allocate_again(self._flat)

    def fits(self, bucket: Bucket, header_numel: int) -> bool:
        """Return False if the module was moved or cast, or the quorum has outgrown this buffer."""
        device = bucket.parameters[0].device
        is_same_kind = self._flat.dtype == bucket.dtype and self._flat.device == device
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


def allocate_again(flat: torch.Tensor) -> None:
    """Give memory to a tensor whose storage was resized to nothing. Its content is undefined."""
    # The storage's own `resize_` keeps the GIL. If the GPU's memory is full, torch frees its cache,
    # and waits for all kernels. One may wait for a dead peer, and aborting that needs the GIL.
    as_bytes = flat.new_empty(0, dtype=torch.uint8).set_(flat.untyped_storage())
    as_bytes.resize_(flat.nbytes)


def view_like(parameter: torch.Tensor, flat: torch.Tensor, offset: int) -> torch.Tensor:
    """Return a piece of `flat` with the strides of the parameter's `.grad`.

    A copy between tensors with different strides takes ten times as long.
    """
    strides = torch.empty_like(parameter, device="meta").stride()
    return flat.as_strided(parameter.shape, strides, offset)


def can_replace_with_view(
    gradient: torch.Tensor | None, view: torch.Tensor
) -> TypeGuard[torch.Tensor]:
    """Return whether the view can replace this `.grad`, and has not done so already."""
    # A gradient from `create_graph=True` must keep its graph.
    if type(gradient) is not torch.Tensor or gradient.is_sparse or gradient.requires_grad:
        return False
    return gradient.dtype == view.dtype and gradient.data_ptr() != view.data_ptr()


def has_view(parameter: torch.Tensor, view: torch.Tensor) -> bool:
    """Return whether the parameter's `.grad` is this view of a buffer."""
    gradient = parameter.grad
    return gradient is not None and not gradient.is_sparse and gradient.is_set_to(view)


def _copy_scaled(
    flat: torch.Tensor,
    views: Sequence[torch.Tensor],
    gradients: list[torch.Tensor | None],
    factor: float,
) -> None:
    """Write each gradient times `factor` into its view of `flat`, and zeros for a missing one."""
    if _are_all_dense(gradients):
        dense = gradients
    else:
        dense = [
            view.zero_() if gradient is None else gradient.to_dense()
            for view, gradient in zip(views, gradients, strict=True)
        ]
    # For large gradients, one `mul` each is faster: it copies and scales in a single pass over
    # the memory. For small ones, it is faster to make only two calls in all.
    large_numel = _LARGE_ON_CPU if flat.is_cpu else _LARGE_ON_GPU
    # `mul` would round to the gradient's dtype, even for a wider view.
    is_widened = flat.dtype.itemsize > dense[0].dtype.itemsize
    if flat.numel() >= large_numel * len(views) and not is_widened:
        for view, gradient in zip(views, dense, strict=True):
            torch.mul(gradient, factor, out=view)
    else:
        copy_each(views, dense)
        flat.mul_(factor)


class GradientWatch(Protocol):
    """Inspects a bucket's flat gradients before and after averaging (suspects/probes.py)."""

    def note_sent(self, gradients: torch.Tensor) -> torch.Tensor:
        """Return a number that, on a GPU, is finite only if all gradients are."""

    def note_average(self, gradients: torch.Tensor) -> None: ...


class Views(Protocol):
    """Decides which gradients become views of their bucket (gradients/bucket_views.py)."""

    def are_given(self, bucket: Bucket) -> bool: ...

    def put(self, parameter: torch.Tensor, view: torch.Tensor) -> None: ...


class GradientReduction:
    """The reduction of one bucket in one backward pass. It is a Reduction of reduction_log.py.

    The input stays in the parameters' `.grad`, so it can be reduced again after a failure. The
    average comes into `.grad` when it is final. A parameter that no member has used keeps
    `.grad = None`. If a parameter's gradients were sparse on all members, its average is sparse.
    """

    # Whether `share_result` may follow `hand_over`. Its caller then has to call `release`.
    _may_share_later = False

    def __init__(
        self, bucket: Bucket, watch: GradientWatch | None = None, views: Views | None = None
    ) -> None:
        """With `views`, `.grad` becomes a view of the result where possible."""
        self.bucket = bucket
        self._watch = watch
        self._views = views
        # The header of this backward pass. It says how many batches each member has contributed.
        # Every bucket of the pass reads the header, but at most one *carries* (sends) it.
        self.header: StepHeader | None = None
        self._carries_header = False
        self._buffer: _Buffer | None = None
        self._work: Work | None = None
        # Whether an operation of somebody else's reads the buffer (see `share_result`).
        self._is_shared = False
        self._is_handed_over = False
        # `hand_over` sets this factor. It turns the average over the members into one over all
        # their batches.
        self.scale = 1.0

    def carry(self, header: StepHeader) -> bool:
        """Send the step header at the end of this bucket. Return False if that is not possible.

        16-bit floats cannot hold the header's numbers. The caller then reduces the header first.
        """
        self.header = header
        self._carries_header = self.bucket.dtype in (torch.float32, torch.float64)
        return self._carries_header

    def issue(self, group: ReconfigurableProcessGroup, quorum: Quorum) -> Work:
        self.release()
        # The header has one row for each member.
        header_numel = len(quorum.members) * ROW_NUMBERS if self._carries_header else 0
        self._buffer = self.bucket.take(header_numel)
        # If this member has put no batch into the step, its gradients must not count.
        if self.header is not None and self.header.is_weightless:
            self._drop_gradients()
        with torch.no_grad():
            self._fill(self._buffer, 1.0 / len(quorum.members))
            if self._watch is not None:
                probe = self._watch.note_sent(self._buffer.gradients)
                if self._buffer.flag is not None:
                    torch.mul(probe, 0, out=self._buffer.flag)
            if self._carries_header and self.header is not None:
                self.header.write(self._buffer.header_room, quorum, group.rank)
        self._work = group.allreduce(self._buffer.reduced, ReduceOp.SUM, self.bucket.what)
        return self._work

    def _drop_gradients(self) -> None:
        for parameter in self.bucket.parameters:
            parameter.grad = None

    def _fill(self, buffer: _Buffer, share: float) -> None:
        """Write the gradients times `share` into the buffer, and mark those that exist."""
        gradients = self._gradients()
        _copy_scaled(buffer.gradients, buffer.views, gradients, share)
        if _are_all_dense(gradients):
            buffer.marks.fill_(_DENSE)
        else:
            upload(buffer.marks, torch.tensor(list(map(_mark_of, gradients)), device="cpu"))

    @property
    def flag(self) -> torch.Tensor | None:
        """The sum of the members' flags, if the bucket has one. Read it before `hand_over`."""
        return None if self._buffer is None or self._watch is None else self._buffer.flag

    @property
    def has_ended(self) -> bool:
        """Whether the operation has ended, with or without an error."""
        return self._work is not None and self._work.is_completed()

    def share_result(self) -> tuple[torch.Tensor, Work] | None:
        """Return the tensor that will hold the average, and its operation, if one is issued.

        That average is not final, and lacks the factor `scale`. It may be read until
        `stop_sharing`.
        """
        if self._buffer is None or self._work is None:
            return None
        self._is_shared = True
        return self._buffer.gradients, self._work

    def stop_sharing(self) -> bool:
        """Return whether the average that was shared has become the final one."""
        # Whatever replaces the result calls `release` first, which ends the sharing.
        is_final = self._is_shared and self._is_handed_over
        self._is_shared = False
        return is_final

    def hand_over(self) -> None:
        """Put the final average into the parameters' `.grad`. No other member needs the buffer."""
        buffer = self._buffer
        assert buffer is not None
        if self._carries_header and self.header is not None:
            self.header.read(buffer.header_room)
        if self.header is not None:
            self.scale = self.header.contributions.scale
        self._is_handed_over = True
        with torch.no_grad():
            if self._watch is not None:
                self._watch.note_average(buffer.gradients)
            if self._views is not None and self._views.are_given(self.bucket):
                self._give_views(buffer, self._views)
            else:
                self._copy_results(buffer)
            if self.scale != 1.0:
                for gradient in self._gradients():
                    if gradient is not None:
                        gradient.mul_(self.scale)
        if not self._may_share_later:
            self.release()

    def _give_views(self, buffer: _Buffer, views: Views) -> None:
        shown = self.bucket.show(buffer)
        if shown is buffer:
            # It is the script's now, and `release` must not put it into the pool.
            self._buffer = None
        marks = _summed_marks(buffer, self._gradients())
        for parameter, view, mark in zip(self.bucket.parameters, shown.views, marks, strict=True):
            if mark < _DENSE:
                _put_sparse_average(parameter, view, mark)
            else:
                views.put(parameter, view)

    def _copy_results(self, buffer: _Buffer) -> None:
        """Copy the averages into `.grad`, also for parameters that only other members have used."""
        gradients = self._gradients()
        if _are_all_dense(gradients):
            copy_each(gradients, buffer.views)
            return
        marks = _summed_marks(buffer, gradients)
        for parameter, view, mark in zip(self.bucket.parameters, buffer.views, marks, strict=True):
            if mark < _DENSE:
                _put_sparse_average(parameter, view, mark)
            else:
                if parameter.grad is None or parameter.grad.is_sparse:
                    parameter.grad = torch.empty_like(parameter)
                local_part(parameter.grad).copy_(view)

    def release(self) -> None:
        """Return the buffer to the pool, unless it is shared or an aborted operation may use it."""
        if self._buffer is not None and self.has_ended and not self._is_shared:
            self.bucket.give_back(self._buffer)
        self._buffer = None
        self._work = None
        self._is_shared = False

    def _gradients(self) -> list[torch.Tensor | None]:
        gradients = [parameter.grad for parameter in self.bucket.parameters]
        if self.bucket.is_sharded:
            return [None if gradient is None else local_part(gradient) for gradient in gradients]
        return gradients


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's part of a DTensor, or a plain tensor as it is.

    The same rank of every group holds the same part.
    """
    if type(tensor) is torch.Tensor:
        return tensor
    return tensor.to_local() if hasattr(tensor, "to_local") else tensor


def _summed_marks(buffer: _Buffer, own_gradients: list[torch.Tensor | None]) -> list[float]:
    """Return each parameter's sum of marks, or a lower bound that says as much."""
    if _are_all_dense(own_gradients):
        # Reading the sums would make the host wait for a GPU.
        return [_DENSE] * len(own_gradients)
    # `abs` makes the marks real if the bucket's dtype is complex.
    return buffer.marks.abs().tolist()


def _put_sparse_average(parameter: torch.Tensor, average: torch.Tensor, mark: float) -> None:
    """Set the `.grad` of a parameter for which no member has a dense gradient, if one has any."""
    if mark:
        # The average is sparse by rows, like an embedding's.
        parameter.grad = average.to_sparse(1).to(parameter.dtype)


def _mark_of(gradient: torch.Tensor | None) -> float:
    if gradient is None:
        return 0.0
    return _SPARSE if gradient.is_sparse else _DENSE


def _are_all_dense(gradients: list[torch.Tensor | None]) -> TypeGuard[list[torch.Tensor]]:
    return not [gradient for gradient in gradients if gradient is None or gradient.is_sparse]


def make_buckets(
    parameters: Sequence[torch.nn.Parameter],
    is_trained: Sequence[bool] = (),
    reduce_dtypes: Mapping[int, torch.dtype] | None = None,
    bucket_bytes: int = BUCKET_BYTES,
) -> list[Bucket]:
    """Return the buckets of these parameters, each of one dtype and one device.

    The last parameters come first, since the backward pass computes their gradients first.

    Before they reduce, members compare the sizes of `parameters`, and also `is_trained`. That
    argument reveals members that have frozen different parameters of a module. It holds the
    `requires_grad` flag of each of the module's parameters, including the frozen ones.

    `reduce_dtypes` maps the id of a parameter to the dtype in which its gradient is to travel.
    """
    reduce_dtypes = reduce_dtypes or {}
    buckets: list[list[torch.nn.Parameter]] = []
    # For each kind of gradient, the index of the bucket that is being filled.
    open_bucket: dict[tuple[torch.dtype, torch.dtype | None, torch.device], int] = {}
    sizes: list[int] = []
    bytes_left = sum(local_part(parameter.detach()).nbytes for parameter in parameters)
    for parameter in reversed(list(parameters)):
        key = (parameter.dtype, reduce_dtypes.get(id(parameter)), parameter.device)
        has_second_bucket = len(buckets) >= 2
        limit = bucket_bytes if has_second_bucket else min(bucket_bytes, FIRST_BUCKET_BYTES)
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
    # The label holds a checksum of what members compare. Only the first bucket gets the label.
    numels = [[parameter.numel() for parameter in bucket] for bucket in buckets]
    dtypes = [reduce_dtypes.get(id(bucket[0])) for bucket in buckets]
    checksum = zlib.crc32(repr((numels, *is_trained, *filter(None, dtypes))).encode())
    label = f"gradients {checksum:08x}"
    return [
        Bucket(bucket, label if index == 0 else None, dtypes[index])
        for index, bucket in enumerate(buckets)
    ]
