"""Looks up and switches the current CUDA stream, cheaply enough for a hook on every gradient.

torch's own functions parse their device argument, and make a new Stream object, at each call. That
would be a third of the hooks' time. `_cuda_getCurrentStream` returns just the stream's three ids.
"""

import functools

import torch


def current_stream(device: torch.device) -> torch.cuda.Stream:
    index: int | None = device.index
    if index is None:
        index = torch.cuda.current_device()
    return _stream(*torch._C._cuda_getCurrentStream(index))


@functools.lru_cache(maxsize=256)
def _stream(stream_id: int, device_index: int, device_type: int) -> torch.cuda.Stream:
    return torch.cuda.Stream(  # type: ignore[no-untyped-call]
        stream_id=stream_id, device_index=device_index, device_type=device_type
    )


class OnStream:
    """Queues the work of a `with` block on this stream. Any thread may use this.

    A new thread is on GPU 0. `torch.cuda.stream` would return there, and so make a CUDA context of
    some hundred MB on another worker's GPU.
    """

    def __init__(self, stream: torch.cuda.Stream) -> None:
        self._stream = stream
        self._on_device = torch.cuda.device(stream.device_index)

    def __enter__(self) -> None:
        self._on_device.__enter__()  # type: ignore[no-untyped-call]
        self._before = current_stream(self._stream.device)
        torch.cuda.set_stream(self._stream)

    def __exit__(self, *_: object) -> None:
        torch.cuda.set_stream(self._before)
        self._on_device.__exit__(None, None, None)
