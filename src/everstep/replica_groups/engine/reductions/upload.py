"""Copies a few numbers from the host to a tensor's device without waiting for that device."""

import torch


def upload(target: torch.Tensor, values: torch.Tensor) -> None:
    """Copy `values`, which lie on the CPU, into `target`.

    A copy from pageable memory makes the host wait for all work that is queued on the GPU. A copy
    from pinned memory is asynchronous, and torch keeps that memory alive until the GPU has read it.
    """
    if target.is_cuda:
        target.copy_(values.to(target.dtype).pin_memory(), non_blocking=True)
    else:
        target.copy_(values)
