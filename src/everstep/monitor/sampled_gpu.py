"""Tells the sampler whether a worker's GPU is idle, and times the GPU's work under DDP.

Only the default stream is used, which no CUDA graph can capture. CUDA may block any call, so all
calls go through ctypes, which releases the GIL.
"""

import collections
import ctypes
import os
from typing import Any, NamedTuple

# This many steps can wait for their times. Their events are reused after twice as many steps.
PENDING_STEPS_MAX = 16
# This covers a window of fast steps, in which each sample collects PENDING_STEPS_MAX times.
TIMES_MAX = 10_000
_CAPTURE_MODE_RELAXED = 2
_DEFAULT_STREAM = None


class CannotSample(Exception):
    """The text completes "N ranks could not be sampled: "."""


class _Events(NamedTuple):
    begin: ctypes.c_void_p
    gradient: ctypes.c_void_p


class SampledGpu:
    """The sampler's thread calls `adopt_thread` and `poll`, and the training thread the rest.

    Two CUDA events time each step up to the first parameter's gradient, which is computed last. DDP
    waits for other ranks only after that. FSDP waits in every layer, so it is not timed.
    """

    def __init__(self, torch: Any) -> None:
        self._torch = torch
        self._cuda: Any = None
        self._device = 0
        self._hook: Any = None
        self._events: list[_Events] = []
        # The step after which the current pair of events began, or None if none has.
        self._step: int | None = None
        self._has_gradient = False
        # The steps whose events are recorded, and may not have happened yet.
        self._pending: collections.deque[int] = collections.deque(maxlen=PENDING_STEPS_MAX)
        # Each timed step with its seconds. This belongs to the sampler's thread.
        self.times: collections.deque[tuple[int, float]] = collections.deque(maxlen=TIMES_MAX)

    def open(self, first: Any) -> None:
        """Find the GPU of the optimizer's `first` parameter. Raises CannotSample."""
        torch = self._torch
        major = (torch.version.cuda or "").partition(".")[0]
        try:
            self._cuda = ctypes.CDLL(f"libcudart.so.{major}", mode=os.RTLD_NOLOAD)
        except OSError as error:
            raise CannotSample("their torch has not loaded NVIDIA's CUDA runtime") from error
        self._device = first.device.index if first.is_cuda else torch.cuda.current_device()
        if not self._is_on_default_stream():
            raise CannotSample("they train on a CUDA stream other than the default one")
        is_on_current_device = first.is_cuda and self._device == torch.cuda.current_device()
        # The parameters of FSDP are of other classes.
        if is_on_current_device and type(first) is torch.nn.Parameter and first.requires_grad:
            self._hook = first.register_post_accumulate_grad_hook(self._after_gradient)
            self._events = [
                _Events(self._new_event(), self._new_event()) for _ in range(2 * PENDING_STEPS_MAX)
            ]

    def close(self) -> None:
        """Remove the hook and the events. The sampler's thread must have ended."""
        if self._hook is not None:
            self._hook.remove()
        while self._events:
            for event in self._events.pop():
                self._cuda.cudaEventDestroy(event)

    def _new_event(self) -> ctypes.c_void_p:
        event = ctypes.c_void_p()
        self._cuda.cudaEventCreate(ctypes.byref(event))
        return event

    def _is_on_default_stream(self) -> bool:
        """Return False in a graph's capture too, which always has a stream of its own."""
        return not self._torch.cuda.current_stream(self._device).cuda_stream

    def _events_of(self, step: int) -> _Events:
        return self._events[step % len(self._events)]

    def begin_step(self, step: int) -> None:
        """Note that the optimizer step `step` has just ended."""
        if self._step is not None and self._has_gradient:
            self._pending.append(self._step)
        self._step = None
        self._has_gradient = False
        is_here = self._device == self._torch.cuda.current_device()
        if self._events and is_here and self._is_on_default_stream():
            self._step = step
            self._cuda.cudaEventRecord(self._events_of(step).begin, _DEFAULT_STREAM)

    def _after_gradient(self, _parameter: object) -> None:
        if self._step is not None and self._is_on_default_stream():
            self._cuda.cudaEventRecord(self._events_of(self._step).gradient, _DEFAULT_STREAM)
            self._has_gradient = True

    def adopt_thread(self) -> None:
        """Make no context on GPU 0, and break no other thread's capture of a CUDA graph."""
        self._cuda.cudaSetDevice(self._device)
        mode = ctypes.c_int(_CAPTURE_MODE_RELAXED)
        self._cuda.cudaThreadExchangeStreamCaptureMode(ctypes.byref(mode))

    def poll(self) -> bool:
        """Collect the times of the steps that the GPU has finished, and return whether it is idle."""
        ms = ctypes.c_float()
        while self._pending:
            step = self._pending[0]
            is_unfinished = self._cuda.cudaEventElapsedTime(
                ctypes.byref(ms), *self._events_of(step)
            )
            if is_unfinished:
                break
            # The training thread may have pushed the step out meanwhile, and reused its events.
            if self._pending.popleft() == step:
                self.times.append((step, max(0.0, ms.value / 1e3)))
        return not self._cuda.cudaStreamQuery(_DEFAULT_STREAM)
