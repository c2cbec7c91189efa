"""Pins the files of a checkpoint, so that GPUs copy to and from them directly and asynchronously.

A file is pinned in *pieces*, since CUDA holds up all threads of a process while it pins memory. No
copy spans two pieces, which CUDA does not allow.

Any thread may pin. But unpinning waits for all running kernels, and holds up new ones meanwhile. In
the middle of a step, that could keep back a collective for which a running kernel's peer is waiting.
So other threads only *retire* a file, and the training thread unpins it between two steps.
"""

import contextlib
import ctypes
import functools
import logging
import threading
from collections.abc import Callable, Iterator
from typing import Any

import torch

from everstep.memory.nodes.pages import address_of

# Pinning a piece holds up the training for a few milliseconds, whatever the size of the state.
PIECE_BYTES = 64 << 20
# With cudaHostRegisterPortable, the memory counts as pinned for all GPUs.
_PORTABLE = 1
_CAPTURE_MODE_RELAXED = 2

log = logging.getLogger("everstep")
# This keeps each pinned mapping alive. Otherwise a new mapping could get its address, and CUDA
# would treat that as pinned.
_pinned: set[PinnedFile] = set()
# This is held while one piece is being pinned, and while a file is being unpinned.
_lock = threading.Lock()


class PinnedFile:
    """A shared mapping that is pinned as needed. If CUDA refuses that, copies are only slower."""

    def __init__(self, mapping: memoryview) -> None:
        self._mapping = mapping
        # This has the offset of each pinned piece, with the GPU that has pinned it.
        self._pieces: dict[int, torch.device] = {}
        self._is_refused = False
        self.is_retired = False

    @property
    def pinned_bytes(self) -> int:
        return sum(len(self._piece_at(start)) for start in list(self._pieces))

    def pin(self, gpu: torch.device, is_wanted: Callable[[], bool] = lambda: True) -> None:
        """Pin all pieces, or those that are reached while `is_wanted` returns True."""
        for start in range(0, len(self._mapping), PIECE_BYTES):
            with _lock:
                if is_wanted():
                    self._pin_piece(start, gpu)

    def pairs(self, start: int, data: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yield the file's bytes from `start` on, each time with as many of a GPU's flat `data`.

        A piece is pinned only when it is reached, so the copy of the previous one runs meanwhile.
        """
        stop = start + len(data)
        for piece in range(start - start % PIECE_BYTES, stop, PIECE_BYTES):
            with _lock:
                self._pin_piece(piece, data.device)
            first, last = max(piece, start), min(piece + PIECE_BYTES, stop)
            in_file = torch.frombuffer(self._mapping[first:last], dtype=torch.uint8)
            yield in_file, data[first - start : last - start]

    def retire(self) -> None:
        """Give the file up. Its memory stays in use until the next `unpin_retired`."""
        self.is_retired = True

    def unpin(self) -> None:
        """Call this only on the training thread, between two steps."""
        with _lock:
            for start, gpu in list(self._pieces.items()):
                # Selecting the GPU raises RuntimeError if that has failed.
                with contextlib.suppress(RuntimeError), torch.cuda.device(gpu):
                    _cudart().cudaHostUnregister(address_of(self._piece_at(start)))
                del self._pieces[start]
            _pinned.discard(self)

    def _piece_at(self, start: int) -> memoryview:
        return self._mapping[start : start + PIECE_BYTES]

    def _pin_piece(self, start: int, gpu: torch.device) -> None:
        if start in self._pieces or self._is_refused:
            return
        piece = self._piece_at(start)
        # Select the GPU, or a new thread would create a CUDA context on GPU 0.
        with _beside_captures(), contextlib.suppress(RuntimeError), torch.cuda.device(gpu):
            if error := int(_cudart().cudaHostRegister(address_of(piece), len(piece), _PORTABLE)):
                # torch would raise the thread's last error after its next kernel.
                _call_runtime("cudaGetLastError")
                self._is_refused = True
                _warn_once(error)
            else:
                self._pieces[start] = gpu
                _pinned.add(self)


def retired_bytes() -> int:
    """Return how much memory `unpin_retired` would release."""
    return sum(it.pinned_bytes for it in _pinned.copy() if it.is_retired)


def unpin_retired() -> None:
    """Call this only on the training thread, between two steps."""
    for file in _pinned.copy():
        if file.is_retired:
            file.unpin()


def unpin_all() -> None:
    """Call this only on the training thread, between two steps. Files in use are pinned again."""
    with _lock:
        files = _pinned.copy()
    for file in files:
        file.unpin()


@contextlib.contextmanager
def _beside_captures() -> Iterator[None]:
    """Keep this thread's calls from invalidating another thread's capture of a CUDA graph."""
    mode = ctypes.c_int(_CAPTURE_MODE_RELAXED)
    _call_runtime("cudaThreadExchangeStreamCaptureMode", ctypes.byref(mode))
    try:
        yield
    finally:
        _call_runtime("cudaThreadExchangeStreamCaptureMode", ctypes.byref(mode))


def _cudart() -> Any:
    return torch.cuda.cudart()  # type: ignore[no-untyped-call]


def _call_runtime(name: str, *arguments: object) -> None:
    """Call a function that `torch.cuda.cudart()` lacks. A build of torch for ROCm has none."""
    if torch.version.cuda:
        getattr(ctypes.CDLL(None), name)(*arguments)


@functools.cache
def _warn_once(error: int) -> None:
    log.warning(
        "in-memory checkpoints pause the training for longer, since their memory cannot be pinned "
        "(CUDA error %d)",
        error,
    )
