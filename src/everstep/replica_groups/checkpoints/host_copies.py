"""Copies the tensors of a checkpoint into host memory, while the training waits.

A GPU writes at full speed, and without a wait for each tensor, only into pinned memory. To pin
memory is slow, so torch keeps it for the next save. But torch rounds each allocation up to a power
of two, which could nearly double the memory. The tensors are therefore laid end to end into blocks
of such a size, and each is put together again only when it is written.
"""

import dataclasses
import functools
import logging
from collections import deque
from collections.abc import Callable, Mapping

import torch

from everstep.state.checksums import bytes_of
from everstep.state.layout import as_bytes

BLOCK_BYTES = 32 << 20

# This returns a contiguous tensor on the host that has a storage of its own, as `torch.save` needs.
HostValues = Callable[[], torch.Tensor]

log = logging.getLogger("everstep")


def copy_later(tensors: Mapping[str, torch.Tensor]) -> dict[str, HostValues]:
    """Have each tensor copied when its values are asked for. It must not change any more."""
    # Another thread will copy the tensors, so the GPU must have finished computing them.
    for device in {tensor.device for tensor in tensors.values() if tensor.is_cuda}:
        torch.cuda.synchronize(device)
    return {path: functools.partial(_on_host, tensor) for path, tensor in tensors.items()}


def copy_now(tensors: Mapping[str, torch.Tensor], *, may_pin: bool) -> dict[str, HostValues]:
    """Copy the tensors. They may change as soon as this returns.

    With `may_pin`, tensors on a GPU are copied into pinned memory, if that can be allocated.
    """
    on_gpus = {path: tensor for path, tensor in tensors.items() if tensor.is_cuda}
    blocks = _allocate(sum(tensor.nbytes for tensor in on_gpus.values()), may_pin=may_pin)
    copies: dict[str, HostValues] = {
        path: _begin_copy(tensor, blocks).joined for path, tensor in on_gpus.items()
    }
    # The host copies its own tensors while the GPUs work.
    copies |= {path: _on_host(it).detach for path, it in tensors.items() if not it.is_cuda}
    for device in {tensor.device for tensor in on_gpus.values()}:
        torch.cuda.current_stream(device).synchronize()
    return copies


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor)


def _allocate(size: int, *, may_pin: bool) -> deque[torch.Tensor]:
    """Return blocks of `size` bytes in all."""
    blocks: deque[torch.Tensor] = deque()
    while size:
        length = min(size, BLOCK_BYTES)
        try:
            blocks.append(torch.empty(length, dtype=torch.uint8, device="cpu", pin_memory=may_pin))
            size -= length
        except RuntimeError as error:
            if not may_pin:
                raise
            may_pin = False
            log.warning("copying a checkpoint is slower, since no memory can be pinned: %s", error)
    return blocks


@dataclasses.dataclass(frozen=True)
class _Pieces:
    """The bytes of one tensor, as they lie in the blocks."""

    shape: torch.Size
    dtype: torch.dtype
    pieces: list[torch.Tensor]

    def joined(self) -> torch.Tensor:
        tensor = torch.empty(self.shape, dtype=self.dtype, device="cpu")
        if self.pieces:
            torch.cat(self.pieces, out=as_bytes(tensor))
        return tensor


def _begin_copy(tensor: torch.Tensor, blocks: deque[torch.Tensor]) -> _Pieces:
    """Queue the copy of a GPU's tensor, and take the room for it from the front of `blocks`."""
    pieces = []
    rest = bytes_of(tensor)
    while len(rest):
        block = blocks.popleft()
        length = min(len(block), len(rest))
        pieces.append(block[:length].copy_(rest[:length], non_blocking=True))
        rest = rest[length:]
        if length < len(block):
            blocks.appendleft(block[length:])
    return _Pieces(tensor.shape, tensor.dtype, pieces)
