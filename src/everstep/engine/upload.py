"""Copies a few numbers from the host to a tensor's device without waiting for that device."""

import torch


def upload(target: torch.Tensor, values: torch.Tensor) -> None:
    """Copy `values`, which lie on the CPU, into `target`.

    A copy from ordinary memory makes the host wait until the GPU has done all that is queued. One
    from pinned memory is queued behind that work, and torch keeps the memory until it is read.
    """
    if target.is_cuda:
        target.copy_(values.to(target.dtype).pin_memory(), non_blocking=True)
    else:
        target.copy_(values)
