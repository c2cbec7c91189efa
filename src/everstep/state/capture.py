"""Tells whether the calling thread is capturing a CUDA graph. It must then not wait for the GPU."""

import torch


def is_capturing() -> bool:
    is_initialized: bool = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    return is_initialized and torch.cuda.is_current_stream_capturing()
