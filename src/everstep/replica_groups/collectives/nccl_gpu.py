"""This process's GPU as an NCCL communicator uses it: its streams, and the tensors that it accepts.

nccl_group.py makes its communicator and its stream through a `Gpu`, and learns from it when an
operation has ended. So its logic can be tested on a machine without a GPU.
"""

import ctypes
import functools
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass

import torch
from torch import Tensor

from everstep.errors import ConfigError
from everstep.torch_private import backends
from everstep.torch_private.backends import Store, TorchNccl, TorchWork
from everstep.torch_private.streams import OnStream

_DTYPES = frozenset(
    {
        torch.bool,
        torch.uint8,
        torch.int8,
        torch.int32,
        torch.int64,
        torch.float16,
        torch.bfloat16,
        torch.float32,
        torch.float64,
        torch.complex32,
        torch.complex64,
        torch.complex128,
        torch.float8_e4m3fn,
        torch.float8_e5m2,
    }
)
# torch hands out streams round-robin from a pool of 32 for each priority. Scripts use priority 0
# and FSDP uses -1, so with -2 we share no stream with them.
_STREAM_PRIORITY = -2
# These are cudaSuccess and cudaErrorNotReady.
_SUCCESS = 0
_NOT_READY = 600
_SHORTEST_PAUSE_S = 30e-6
_LONGEST_PAUSE_S = 500e-6


def pause_after(waited_s: float) -> float:
    """Return how long to pause before the next poll of the GPU, after a wait of that length.

    We poll because nothing could interrupt a wait that blocks in CUDA.
    """
    return min(max(waited_s / 10, _SHORTEST_PAUSE_S), _LONGEST_PAUSE_S)


def new_stream(device: torch.device) -> torch.cuda.Stream:
    return torch.cuda.Stream(device, _STREAM_PRIORITY)  # type: ignore[no-untyped-call]


def select(device: torch.device) -> AbstractContextManager[object]:
    """Make `device` this thread's current GPU during a block."""
    return torch.cuda.device(device)


def end_on_gpu(work: TorchWork, stream: torch.cuda.Stream) -> Callable[[], bool]:
    """Return a function that says whether the GPU has finished `work`.

    torch's `is_completed` cannot tell: after an error it is true while the kernel still runs. So we
    make `stream` wait for the work, and record a CUDA event behind it. The returned function
    queries that event. The script does not use `stream`, so the wait holds up none of its work.
    """
    # A helper thread begins on GPU 0. The stream's block alone would make a CUDA context there.
    with OnStream(stream):
        work.wait()  # blocks that stream, not this thread
        end: torch.cuda.Event = stream.record_event()
    return functools.partial(is_reached, end)


def is_reached(event: torch.cuda.Event) -> bool:
    """Return `event.query()`, but without the GIL.

    CUDA may block the query while another thread is within `cudaFree`. That call waits for all
    kernels, also for one whose peer has died, and aborting that kernel needs the GIL.
    """
    runtime = _cuda_runtime()
    if runtime is not None:
        status = runtime.cudaEventQuery(ctypes.c_void_p(event.cuda_event))
        if status == _SUCCESS:
            return True
        if status == _NOT_READY:
            # CUDA keeps this status as the thread's last error, which torch would raise later.
            runtime.cudaGetLastError()
            return False
    # torch turns any other status into its exception.
    return bool(event.query())  # type: ignore[no-untyped-call]


@functools.cache
def _cuda_runtime() -> ctypes.CDLL | None:
    """Return the library of CUDA's runtime that torch has loaded, or None if it has none."""
    major = (torch.version.cuda or "").partition(".")[0]
    try:
        return ctypes.CDLL(f"libcudart.so.{major}", mode=os.RTLD_NOLOAD)
    except OSError:
        return None


def free_cache(device: torch.device) -> None:
    """Give the driver the memory that torch's allocator holds and does not use."""
    with torch.cuda.device(device):
        torch.cuda.empty_cache()


@dataclass(frozen=True, kw_only=True)
class Gpu:
    """This process's own GPU, and the functions that use it.

    With `uses_nccl_when_alone`, a single member gets a communicator too. Tests without a GPU pass
    stand-ins for the functions.
    """

    device: torch.device
    uses_nccl_when_alone: bool = False
    new_nccl: Callable[[int, int, float], tuple[TorchNccl, Store]] = backends.new_nccl
    new_stream: Callable[[torch.device], torch.cuda.Stream] = new_stream
    # A helper thread begins on GPU 0, where a call of CUDA would make a context.
    select: Callable[[torch.device], AbstractContextManager[object]] = select
    end_of: Callable[[TorchWork, torch.cuda.Stream], Callable[[], bool]] = end_on_gpu
    free_cache: Callable[[torch.device], None] = free_cache


def check_tensor(tensor: Tensor, device: torch.device) -> None:
    """Raise ConfigError for what NCCL cannot reduce.

    This cannot be left to torch, whose errors would be mistaken for the loss of a peer. And for a
    tensor on another GPU, some releases of torch build a second communicator, and hang in doing so.
    """
    if tensor.device != device:
        raise ConfigError(
            f"this tensor is on {tensor.device}, and the replica groups reduce on {device}: call "
            "torch.cuda.set_device() before the Manager starts, and keep the model on that GPU"
        )
    if tensor.dtype not in _DTYPES:
        raise ConfigError(
            f"NCCL cannot reduce {tensor.dtype}: "
            "convert the tensor, to int32 or float32 for example"
        )
    if tensor.layout is not torch.strided or not tensor.is_contiguous():
        raise ConfigError(
            "NCCL reduces only dense, contiguous tensors: "
            "convert this one with .to_dense() or .contiguous()"
        )
