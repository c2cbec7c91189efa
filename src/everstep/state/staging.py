"""Moves the chunks of a state to and from the GPU, through a few buffers of pinned host memory.

A joining rank receives its state this way. A network writes to host memory only, and a GPU reads
ordinary host memory several times slower than pinned memory. So each chunk gets a pinned buffer,
which is uploaded while the next ones arrive.
"""

import threading
from collections import deque
from collections.abc import Sequence

import torch

from everstep.torch_private.streams import OnStream

# The maximum number of uploads in flight. The next one waits, which bounds the pinned memory.
UPLOADS_MAX = 4


class Staging:
    """Moves flat uint8 tensors, the parts of a chunk, between a GPU and the host.

    A chunk has several parts if it spans several tensors of the state.

    Make this object on the training thread; any thread may use it. The copies are queued on the
    training thread's CUDA stream, so they come after its earlier work and before its later work.
    """

    def __init__(self, device: torch.device) -> None:
        self.device = device
        self._stream = torch.cuda.current_stream(device)
        self._uploads: deque[torch.cuda.Event] = deque()
        self._lock = threading.Lock()

    def allocate(self, size: int) -> torch.Tensor | None:
        """Return `size` bytes of GPU memory, or None if the GPU is out of memory."""
        try:
            with OnStream(self._stream):
                return torch.empty(size, dtype=torch.uint8, device=self.device)
        except torch.OutOfMemoryError:
            return None

    def buffers_for(self, parts: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return a host buffer for each part. A part that is already on the host is returned as is.

        torch reuses a pinned buffer once nothing refers to it and its transfer has finished.
        """
        sizes = [part.numel() if part.is_cuda else 0 for part in parts]
        pinned = torch.empty(sum(sizes), dtype=torch.uint8, device="cpu", pin_memory=True)
        return [
            buffer if part.is_cuda else part
            for buffer, part in zip(torch.split(pinned, sizes), parts, strict=True)
        ]

    def upload(self, parts: Sequence[torch.Tensor], buffers: Sequence[torch.Tensor]) -> None:
        """Begin to copy the buffers into the parts. Do not write to the buffers afterwards."""
        done = self._copy(parts, buffers)
        with self._lock:
            self._uploads.append(done)
            oldest = self._uploads.popleft() if len(self._uploads) > UPLOADS_MAX else None
        if oldest is not None:
            oldest.synchronize()

    def download(self, parts: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the parts' bytes in host memory."""
        buffers = self.buffers_for(parts)
        self._copy(buffers, parts).synchronize()
        return buffers

    def _copy(
        self, targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]
    ) -> torch.cuda.Event:
        with OnStream(self._stream):
            for target, source in zip(targets, sources, strict=True):
                if target is not source:
                    target.copy_(source, non_blocking=True)
        done: torch.cuda.Event = self._stream.record_event()
        return done
