"""Copies and moves tensors as torch's own optimizers and DDP do, and notices writes to a tensor.

The engine and replica_groups/ddp.py use this for gradients, buffers and the inputs of a forward pass. The
private names are `_foreach_copy_`, `Tensor._version`, `_unsafe_preserve_version_counter`,
`_storage_Use_Count` and `_to_kwargs`.
"""

import contextlib
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.grad_mode import _unsafe_preserve_version_counter
from torch.distributed.utils import _to_kwargs


def copy_each(targets: Sequence[Tensor], sources: Sequence[Tensor]) -> None:
    """Do `target.copy_(source)` for each pair, in one call.

    Copying 300 gradients one by one takes twice as long. torch's optimizers use the same call.
    """
    if targets:
        torch._foreach_copy_(list(targets), list(sources))


def writes_to(tensor: Tensor) -> int:
    """Return a number that grows when something writes to the tensor, except by way of `.data`."""
    # An inference tensor has no version counter, so writes to it go unnoticed.
    return -1 if tensor.is_inference() else tensor._version


@contextlib.contextmanager
def writes_unnoticed(tensors: Sequence[Tensor]) -> Iterator[None]:
    """Let the block write to these tensors, and a backward pass that has saved them still run."""
    with contextlib.ExitStack() as stack:
        for tensor in tensors:
            if not tensor.is_inference():
                stack.enter_context(_unsafe_preserve_version_counter(tensor))
        yield


def users_of_memory(tensor: Tensor) -> int:
    """Return a number that is higher by one for each living view of the tensor's memory."""
    return torch._C._storage_Use_Count(tensor.untyped_storage()._cdata)


def has_memory_to_itself(tensor: Tensor) -> bool:
    """Return whether no other tensor or array shares this tensor's memory."""
    # The second user is the storage's Python object.
    return users_of_memory(tensor) <= 2


def moved_to(
    device: torch.device, args: tuple[Any, ...], kwargs: dict[str, Any]
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Move the tensors in a forward pass's arguments, exactly as torch's DDP does."""
    use_side_stream = False
    # Each result has one entry, for the one device, or none if there are no arguments.
    moved_args, moved_kwargs = _to_kwargs(args, kwargs, device, use_side_stream)
    return (moved_args[0], moved_kwargs[0]) if moved_args else (args, kwargs)
