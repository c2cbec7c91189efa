"""Pins the memory of a checkpoint's file, so that a GPU writes to it directly and asynchronously."""

import contextlib
import functools
import logging
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import torch

from everstep.memory.nodes.pages import address_of

# With cudaHostRegisterPortable, the memory counts as pinned for all GPUs.
_PORTABLE = 1

log = logging.getLogger("everstep")
# This keeps each pinned mapping alive. Otherwise a new mapping could get its address, and CUDA
# would treat that as pinned.
_pinned: dict[int, tuple[memoryview, torch.device]] = {}


def pin(memory: memoryview, gpu: torch.device) -> None:
    """Pin the memory until `unpin`, or warn. Copies into it work either way."""
    address = address_of(memory)

    def register() -> int:
        torch.cuda.set_device(gpu)
        return int(_runtime().cudaHostRegister(address, len(memory), _PORTABLE))

    # CUDA remembers a thread's last error, and torch would raise it after the script's next kernel.
    with ThreadPoolExecutor(1, "everstep-pin") as thread:
        error = thread.submit(register).result()
    if error:
        _warn_once(error)
    else:
        _pinned[address] = (memory, gpu)


def unpin(memory: memoryview) -> None:
    if memory and (address := address_of(memory)) in _pinned:
        _, gpu = _pinned.pop(address)
        # Select the GPU that pinned the memory, or this thread would create a CUDA context on
        # another. That raises RuntimeError if the GPU has failed.
        with contextlib.suppress(RuntimeError), torch.cuda.device(gpu):
            _runtime().cudaHostUnregister(address)


def _runtime() -> Any:
    return torch.cuda.cudart()  # type: ignore[no-untyped-call]


@functools.cache
def _warn_once(error: int) -> None:
    log.warning(
        "in-memory checkpoints pause the training for longer, since their memory cannot be pinned "
        "(CUDA error %d)",
        error,
    )
