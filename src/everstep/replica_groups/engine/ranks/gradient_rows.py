"""Lays the gradients of one bucket out in a flat tensor, with a row for each rank of the group.

This is for a replica group whose ranks each hold the whole model. copied_gradients.py
reduce-scatters the rows within the group, has rank r average row r with the other groups, and
all-gathers the rows. So each gradient crosses the network once per group, not once per rank. Where
the script cannot tell the difference, `.grad` becomes a view of the rows, so that the gradients
exist only once.
"""

from collections.abc import Container

import torch

from everstep.replica_groups.engine.reductions.buckets import (
    Bucket,
    allocate_again,
    can_replace_with_view,
    has_view,
    view_like,
)
from everstep.replica_groups.engine.reductions.upload import upload
from everstep.torch_private.streams import current_stream
from everstep.torch_private.tensors import copy_each, users_of_memory, writes_to

# Views and rows begin at multiples of this, as tensors of their own do. At other addresses torch
# takes other kernels, and a gradient's norm could have other bits than in a group without views.
ALIGNMENT_BYTES = 64
# Indices into `Rows._marks`, which says which parameters have a dense or a sparse gradient.
_DENSE = 0
_SPARSE = 1


class Rows:
    """The flat tensor of one bucket. A pass calls `fill`, `swap_in_views` and `hand_over`.

    After the gradients come two marks for each parameter: whether any rank has a dense gradient for
    it, and whether any has a sparse one. A mark that one rank sets stays above zero in the average.
    """

    def __init__(self, bucket: Bucket, rank: int, group_size: int) -> None:
        self._parameters = bucket.parameters
        self._rank = rank
        first = self._parameters[0]
        alignment = ALIGNMENT_BYTES // first.element_size()
        offsets = [0]
        for parameter in self._parameters:
            offsets.append(offsets[-1] + _rounded_up(parameter.numel(), alignment))
        marks_begin = offsets.pop()
        marks_end = marks_begin + 2 * len(self._parameters)
        numel = _rounded_up(marks_end, group_size * alignment)

        self._flat = torch.zeros(numel, dtype=first.dtype, device=first.device)
        self._marks = self._flat[marks_begin:marks_end].view(2, -1)
        self._views = [
            view_like(parameter, self._flat, offset)
            for parameter, offset in zip(self._parameters, offsets, strict=True)
        ]
        self._rows = self._flat.view(group_size, -1)
        # The collectives get this view of the rows, in which a complex number is two real ones.
        self.as_real = torch.view_as_real(self._rows) if first.is_complex() else self._rows
        self.own_row = self._rows[rank]
        # A dummy parameter whose gradient is this rank's row. The groups reduce it like a real one.
        dummy = torch.nn.Parameter(self.own_row, requires_grad=False)
        dummy.grad = self.own_row
        self.own_bucket = Bucket([dummy], bucket.what, bucket.reduce_dtype)
        self.own_bucket.keeps_memory = bucket.keeps_memory
        # How many tensors use the memory while the script has no view of it.
        self._own_users = users_of_memory(self._flat)
        # Whether every average is known to be dense. If so, `hand_over` skips the marks.
        self._are_all_dense = False

    def can_be_filled(self) -> bool:
        """Return False if the module was moved or cast, or the script has kept an old gradient."""
        first = self._parameters[0]
        if self._flat.dtype != first.dtype or self._flat.device != first.device:
            return False
        scripts_views = users_of_memory(self._flat) - self._own_users
        if not scripts_views:
            return True
        current = sum(map(has_view, self._parameters, self._views, strict=True))
        return current in (scripts_views, len(self._parameters))

    def free_if_unused(self) -> None:
        """Give the memory back until the next `fill`, unless the script has a view of it."""
        # `keeps_memory` is set on the CPU, where allocating again is expensive.
        if not self.own_bucket.keeps_memory and users_of_memory(self._flat) == self._own_users:
            self._flat.untyped_storage().resize_(0)

    @torch.no_grad()
    def fill(self) -> None:
        """Copy the parameters' `.grad` into the rows, unless it is a view of them."""
        if not self._flat.untyped_storage().nbytes():
            allocate_again(self._flat)
            # The gaps between the views are summed too, and must not look like a NaN.
            self._flat.zero_()
        gradients = [parameter.grad for parameter in self._parameters]
        is_dense = [gradient is not None and not gradient.is_sparse for gradient in gradients]
        self._are_all_dense = all(is_dense)
        if self._are_all_dense:
            self._marks[_DENSE].fill_(1)
            self._marks[_SPARSE].zero_()
        else:
            is_sparse = [gradient is not None and gradient.is_sparse for gradient in gradients]
            upload(self._marks, torch.tensor([is_dense, is_sparse], device="cpu"))
        targets = []
        sources = []
        for view, gradient in zip(self._views, gradients, strict=True):
            if gradient is None:
                view.zero_()
            elif gradient.is_sparse:
                view.copy_(gradient.to_dense())
            elif gradient.data_ptr() != view.data_ptr():
                targets.append(view)
                sources.append(gradient)
                if gradient.is_cuda:
                    # It may be freed before the copy has run, and another stream may have made it.
                    gradient.record_stream(current_stream(gradient.device))
        copy_each(targets, sources)

    def take_in(self, index: int) -> None:
        """Do for one parameter what `fill` and `swap_in_views` do."""
        parameter = self._parameters[index]
        view = self._views[index]
        if can_replace_with_view(parameter.grad, view):
            parameter.grad = view.copy_(parameter.grad).data

    def swap_in_views(self, parameter_ids: Container[int]) -> None:
        """Free the gradients of these parameters, by replacing each with its view of the rows."""
        for parameter, view in zip(self._parameters, self._views, strict=True):
            if id(parameter) in parameter_ids and can_replace_with_view(parameter.grad, view):
                # `.data` is a new tensor each time, so `users_of_memory` counts it while it lives.
                parameter.grad = view.data

    def scripts_writes(self) -> int:
        """Return a number that grows when the script writes to one of these gradients."""
        return sum(writes_to(it.grad) for it in self._parameters if it.grad is not None)

    def drop_own_row(self) -> None:
        """Contribute nothing. Only the marks then tell which parameters were used."""
        self.own_row.zero_()
        self._are_all_dense = False

    def scale_other_rows(self, factor: float) -> None:
        self._rows[: self._rank].mul_(factor)
        self._rows[self._rank + 1 :].mul_(factor)

    @torch.no_grad()
    def hand_over(self) -> None:
        """Make `.grad` hold the averages. A parameter that nobody has used keeps None."""
        if self._are_all_dense:
            # Reading the marks would make the host wait for the GPU.
            dense = [True] * len(self._views)
            sparse = [False] * len(self._views)
        else:
            dense, sparse = self._marks.ne(0).tolist()
        targets = []
        sources = []
        for parameter, view, is_dense, is_sparse in zip(
            self._parameters, self._views, dense, sparse, strict=True
        ):
            gradient = parameter.grad
            if not is_dense:
                # Only the first dimension is sparse, as in the gradient of an embedding.
                parameter.grad = view.to_sparse(1) if is_sparse else None
            elif gradient is None or gradient.is_sparse:
                parameter.grad = view.data
            elif gradient.data_ptr() != view.data_ptr():
                targets.append(gradient)
                sources.append(view)
        copy_each(targets, sources)


def _rounded_up(number: int, multiple: int) -> int:
    return number + -number % multiple
