"""Replaces gradients by views of their bucket, which saves copying the averages back.

With `gradient_as_bucket_view`, any `.grad` may be replaced. Otherwise only one that the script cannot
know: autograd has made it since the last average, and nothing else refers to its memory.
"""

import weakref
from collections.abc import Sequence

import torch

from everstep.replica_groups.engine.reductions.buckets import (
    Bucket,
    can_replace_with_view,
    has_view,
)
from everstep.torch_private.tensors import has_memory_to_itself, writes_to

# Replacing a gradient takes about as long as copying this many bytes on the CPU.
_WORTH_A_VIEW_BYTES = 128 << 10
# torch aligns each new tensor so. A kernel may round differently on less aligned memory.
_ALIGNMENT_BYTES = 64
# glibc takes smaller blocks from its heap, and maps each larger one by itself.
_HEAP_BLOCK_MAX_BYTES = 32 << 20


class BucketViews:
    """Decides that for one module. It is the `Views` of buckets.py."""

    def __init__(self, parameters: Sequence[torch.Tensor], *, are_asked_for: bool = False) -> None:
        self._parameters = parameters
        # `gradient_as_bucket_view`
        self.are_asked_for = are_asked_for
        # The ids of the parameters whose `.grad` the next average may replace. This is None until
        # the first gradient after an average.
        self.viewable_ids: set[int] | None = None
        # Whether each bucket gives views without being asked.
        self._gives_views: weakref.WeakKeyDictionary[Bucket, bool] = weakref.WeakKeyDictionary()
        # Replacing the gradients frees them all at once. glibc would return that memory to the
        # kernel, and the next pass would pay a page fault for each 4 KiB. It returns only the end
        # of its heap, so the gradient with the highest address is kept until the next average.
        self._highest: torch.Tensor | None = None
        self._earlier_highest: torch.Tensor | None = None

    def note_first_gradient(self, parameter: torch.Tensor) -> set[int]:
        """Set and return `viewable_ids`. The parameter has the first gradient since an average."""
        viewable = [it for it in self._parameters if self.are_asked_for or it.grad is None]
        # Adding to a gradient that was there would have counted as a write.
        if parameter.grad is not None and writes_to(parameter.grad) == 0:
            viewable.append(parameter)
        self.viewable_ids = set(map(id, viewable))
        return self.viewable_ids

    def are_given(self, bucket: Bucket) -> bool:
        if self.are_asked_for or not bucket.can_be_shown:
            return bucket.can_be_shown
        if not bucket.ids <= (self.viewable_ids or set()):
            return False
        if bucket.is_shown:
            # The script keeps gradients past `zero_grad()`, and each view would keep a whole buffer.
            self._gives_views[bucket] = False
        elif bucket not in self._gives_views:
            self._gives_views[bucket] = _gains_from_views(bucket)
        return self._gives_views[bucket]

    def put(self, parameter: torch.Tensor, view: torch.Tensor) -> None:
        """Give the parameter the average that this view of a bucket holds."""
        if parameter.grad is not None and not parameter.grad.is_sparse:
            if not can_replace_with_view(parameter.grad, view):
                if not has_view(parameter, view):
                    parameter.grad.copy_(view)
                return
            replaced = parameter.grad.detach()
            parameter.grad = None
            if not self.are_asked_for and not has_memory_to_itself(replaced):
                parameter.grad = replaced.copy_(view)
                return
            self._keep_if_highest(replaced)
        # `.data` is a new tensor each time, so `users_of_memory` counts it while it lives.
        parameter.grad = view.data

    def _keep_if_highest(self, gradient: torch.Tensor) -> None:
        is_on_heap = gradient.is_cpu and gradient.nbytes < _HEAP_BLOCK_MAX_BYTES
        if is_on_heap and (self._highest is None or gradient.data_ptr() > self._highest.data_ptr()):
            self._highest = gradient

    def average_ended(self) -> None:
        self.viewable_ids = None
        self._earlier_highest, self._highest = self._highest, None


def _gains_from_views(bucket: Bucket) -> bool:
    """Return whether views are faster than a copy, and give the same results."""
    sizes = [it.nbytes for it in bucket.parameters]
    is_large = sum(sizes) >= _WORTH_A_VIEW_BYTES * len(sizes)
    are_aligned = not any(size % _ALIGNMENT_BYTES for size in sizes[:-1])
    # A GPU copies a whole bucket with one call, while the host continues.
    return bucket.parameters[0].is_cpu and is_large and are_aligned
