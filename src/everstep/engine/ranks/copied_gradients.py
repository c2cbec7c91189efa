"""Averages the gradients of a module of which every rank of a replica group holds a copy.

A bucket's gradients are laid out in one row per rank of the group. Averaging them has three parts:

1. Reduce-scatter within the group: rank r gets the group's average of row r.
2. Rank r averages that row with rank r of the other groups. The row is reduced as if it were one
   parameter's gradient, so this part survives the death of a group like any other reduction.
3. All-gather within the group: every rank gets all rows, and so the same bits.

Each byte crosses the network between the groups once per group, not per rank. Parts 1 and 3 are
run even if the step aborts, so that the ranks of a group always issue the same operations.
"""

from collections.abc import Callable, Sequence

import torch

from everstep.collectives.process_group import Work
from everstep.collectives.torch_private.tensors import copy_each
from everstep.engine.member.siblings import Siblings
from everstep.engine.reductions.buckets import Bucket, views_like
from everstep.engine.reductions.upload import upload

# Indices into `_Rows._marks`, which says which parameters have a dense or a sparse gradient.
_DENSE = 0
_SPARSE = 1


class CopiedGradients:
    """Takes the buckets of a backward pass through the three parts.

    `siblings` connects the ranks of this group. `reduce` begins part 2. It is called with a Bucket
    whose only parameter has this rank's row as its gradient.
    """

    def __init__(
        self,
        siblings: Siblings,
        reduce: Callable[[Bucket], None],
        note_own: Callable[[torch.Tensor], None] | None = None,
    ) -> None:
        """`note_own` is shown this rank's own gradients of each bucket."""
        self._note_own = note_own
        self._siblings = siblings
        self._reduce = reduce
        self._rows_of: dict[Bucket, _Rows] = {}
        # The bucket that was added last, while its reduce-scatter overlaps with the backward pass.
        self._scattering: tuple[_Rows, Work] | None = None
        # The buckets for which part 2 has begun.
        self._between_groups: list[_Rows] = []

    def add(self, bucket: Bucket) -> None:
        """Begin part 1 for a bucket whose gradients are complete, and part 2 for the one before.

        Part 2 needs the result of part 1. It lags by one bucket, so that the backward pass can go
        on while the reduce-scatter runs.
        """
        rows = self._rows_of.get(bucket)
        if rows is None or not rows.is_up_to_date():
            rows = self._rows_of[bucket] = _Rows(bucket, self._siblings.rank, self._siblings.size)
        rows.fill()
        if self._note_own is not None:
            self._note_own(rows.as_real)
        with self._siblings.collectives(is_on_gpu=rows.as_real.is_cuda) as group:
            # `what` labels the reduction. Only the first bucket of a pass has a label of its own.
            work = group.reduce_scatter(rows.as_real, what=bucket.what or "more gradients")
        self.flush_last_bucket()
        self._scattering = rows, work

    def flush_last_bucket(self) -> None:
        """Begin part 2 for the bucket that was added last."""
        if self._scattering is None:
            return
        (rows, work), self._scattering = self._scattering, None
        self._siblings.wait(work)
        self._between_groups.append(rows)
        self._reduce(rows.own_bucket)

    def gather(self) -> None:
        """Run part 3, and put the averages into `.grad`. Part 2 must have ended for all buckets."""
        buckets, self._between_groups = self._between_groups, []
        works = []
        with self._siblings.collectives() as group:
            for rows in buckets:
                rows.store_own_average()
                works.append(group.all_gather(rows.as_real))
        for rows, work in zip(buckets, works, strict=True):
            self._siblings.wait(work)
            rows.copy_to_grads()


class _Rows:
    """The gradients of one bucket in one flat tensor, which is cut into a row for each rank.

    After the gradients come two marks for each parameter: whether any rank has a dense gradient for
    it, and whether any has a sparse one. A mark that one rank sets stays above zero in the average.
    """

    def __init__(self, bucket: Bucket, rank: int, group_size: int) -> None:
        self._parameters = bucket.parameters
        self._group_size = group_size
        first = self._parameters[0]
        numel = sum(parameter.numel() for parameter in self._parameters)
        marks = 2 * len(self._parameters)
        row_length = (numel + marks + group_size - 1) // group_size  # rounded up
        flat = torch.zeros(group_size * row_length, dtype=first.dtype, device=first.device)
        self._flat = flat
        self._gradients = flat[:numel]
        self._marks = flat[numel : numel + marks].view(2, -1)
        self._views = views_like(self._parameters, flat)
        rows = flat.view(group_size, row_length)
        # The collectives get this view of the rows, in which a complex number is two real ones.
        self.as_real = torch.view_as_real(rows) if rows.is_complex() else rows
        self._own_row = rows[rank]
        # A dummy parameter whose gradient is this rank's row. Part 2 reduces it like a real one.
        self._row_parameter = torch.nn.Parameter(self._own_row, requires_grad=False)
        self.own_bucket = Bucket([self._row_parameter], bucket.what)
        # Whether every average is known to be dense. If so, `copy_to_grads` skips the marks.
        self._are_all_dense = False

    def is_up_to_date(self) -> bool:
        """Return whether the module was neither moved nor cast since these rows were made."""
        first = self._parameters[0]
        return self._flat.dtype == first.dtype and self._flat.device == first.device

    @torch.no_grad()
    def fill(self) -> None:
        """Copy the parameters' `.grad` into the rows, divided by the number of ranks."""
        gradients = [parameter.grad for parameter in self._parameters]
        dense = [grad for grad in gradients if grad is not None and not grad.is_sparse]
        self._are_all_dense = len(dense) == len(gradients)
        if self._are_all_dense:
            copy_each(self._views, dense)
            self._marks[_DENSE].fill_(1)
            self._marks[_SPARSE].zero_()
        else:
            self._fill_with_gaps(gradients)
        self._gradients.mul_(1 / self._group_size)
        self._row_parameter.grad = self._own_row

    def _fill_with_gaps(self, gradients: Sequence[torch.Tensor | None]) -> None:
        self._gradients.zero_()
        for view, gradient in zip(self._views, gradients, strict=True):
            if gradient is not None:
                view.copy_(gradient.to_dense())
        is_dense = [grad is not None and not grad.is_sparse for grad in gradients]
        is_sparse = [grad is not None and grad.is_sparse for grad in gradients]
        upload(self._marks, torch.tensor([is_dense, is_sparse], device="cpu"))

    def store_own_average(self) -> None:
        """Put the average over all groups into this rank's row, unless it is in the row already.

        Part 2 normally writes the average into the row, which is the dummy parameter's `.grad`. But
        if this group's batch does not count, part 2 drops that `.grad`, and the average arrives in
        a new tensor. This group's own gradients then do not tell which parameters were used, so
        `copy_to_grads` must read the marks.
        """
        average = self._row_parameter.grad
        if average is self._own_row:
            return
        self._are_all_dense = False
        if average is None:
            self._own_row.zero_()
        else:
            self._own_row.copy_(average)

    @torch.no_grad()
    def copy_to_grads(self) -> None:
        """Copy the averages into `.grad`. A parameter that nobody has used keeps None."""
        if self._are_all_dense:
            # The marks are not needed here, and reading them would make the host wait for the GPU.
            # Every parameter has a `.grad` here. The test for None is for the type checker.
            gradients = [weight.grad for weight in self._parameters if weight.grad is not None]
            copy_each(gradients, self._views)
            return
        dense, sparse = self._marks.ne(0).tolist()
        for parameter, view, is_dense, is_sparse in zip(
            self._parameters, self._views, dense, sparse, strict=True
        ):
            if is_dense:
                if parameter.grad is None or parameter.grad.is_sparse:
                    parameter.grad = torch.empty_like(parameter)
                parameter.grad.copy_(view)
            else:
                # Only the first dimension is sparse, as in the gradient of an embedding.
                parameter.grad = view.to_sparse(1) if is_sparse else None
