"""Samples where a worker spends its own time (core/stragglers/), while its agent asks for that.

A thread looks at the training thread ten times a second. That time is the rank's own if the GPU has
nothing to do, and the training thread is in no collective or backward pass. A rank that waits in
NCCL has a busy GPU, wherever its Python is. sampler_probe.py is the agent's side.
"""

import collections
import contextlib
import gc
import random
import signal
import sys
import threading
import time
import zlib
from typing import Any

import msgspec

from everstep.core.stragglers.comparison import SAMPLE_MS
from everstep.core.stragglers.messages import TEXT_CHARS_MAX, Cause, Place, RankWindow, Window
from everstep.core.stragglers.windows import SampledStep, summarize
from everstep.monitor import page
from everstep.monitor.sampled_gpu import CannotSample, SampledGpu
from everstep.monitor.sampled_thread import SampledThread

# A delay above this is more than the usual wait for the GIL or for a core.
DELAY_S = 0.02
# There is at most one for each sample, so these cover several minutes of fast steps.
SAMPLED_STEPS_MAX = 4000

_GARBAGE_COLLECTION = Place(Cause.GARBAGE_COLLECTION)


class Sampler:
    """Samples the calling thread until the time in W_SAMPLE_UNTIL, and writes reports to `path`.

    The training thread calls the methods, each from the hook that follows an optimizer step.
    """

    def __init__(self, words: page.Words, path: str, interval_s: float = SAMPLE_MS / 1e3) -> None:
        self._words = words
        self._path = path
        self._interval_s = interval_s
        self._thread = threading.Thread(target=self._run, name="everstep-sampler", daemon=True)
        self._training = SampledThread()
        self._gpu: SampledGpu | None = None
        self._shapes = 0
        self._why_unsampled = ""
        # After `start`, this belongs to the sampler's thread.
        self._samples: collections.deque[SampledStep] = collections.deque(maxlen=SAMPLED_STEPS_MAX)

    def start(self, optimizer: Any) -> None:
        """Begin to sample. A rank that cannot be sampled reports why, and trains on."""
        try:
            self._inspect(optimizer)
        except CannotSample as error:
            self._why_unsampled = str(error)
        except Exception as error:
            # The optimizer may be of any class, and a measurement must not end the training.
            self._why_unsampled = f"{type(error).__name__}: {error}"
        self._note_step()
        # Without a thread, the lighthouse says that this rank has not reported.
        with contextlib.suppress(RuntimeError):
            self._thread.start()

    def _inspect(self, optimizer: Any) -> None:
        parameters = [it for group in optimizer.param_groups for it in group["params"]]
        self._shapes = zlib.crc32(repr([it.shape for it in parameters]).encode())
        first = next((it for it in parameters if it.requires_grad), parameters[0])
        if not (first.is_cuda or first.is_cpu):
            raise CannotSample(f"their parameters are on a device of type {first.device.type}")
        self._training.note_callers_of_step()
        torch = sys.modules["torch"]
        if torch.cuda.is_initialized():
            gpu = SampledGpu(torch)
            gpu.open(first)
            self._gpu = gpu

    def after_step(self, step: int) -> bool:
        """Note that the next step begins. Return False, and clean up, if the sampling has ended."""
        is_running = self._thread.is_alive()
        if self._gpu is not None and is_running:
            self._gpu.begin_step(step)
        elif self._gpu is not None:
            self._gpu.close()
        return is_running

    # ---- the sampler's thread

    def _run(self) -> None:
        # A signal that the script blocks, in order to wait for it, must not arrive here instead.
        signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        # Uneven pauses keep the samples out of step with the steps. The script's seed is not used.
        uniform = random.Random().uniform
        if self._gpu is not None:
            self._gpu.adopt_thread()
        words = self._words
        # W_STEP_AT is 0 once the script has ended.
        while words[page.W_STEP_AT] and time.monotonic_ns() < words[page.W_SAMPLE_UNTIL]:
            self._sample(pause_s=uniform(0.5, 1.5) * self._interval_s)
            end = words[page.W_WINDOW_END]
            if words[page.W_REPORTED_END] < end <= self._samples[-1].step:
                self._report(Window(words[page.W_WINDOW_BEGIN], end))
                # The next Sampler tries again, since the script may have left a stream of its own.
                if self._why_unsampled:
                    return

    def _sample(self, pause_s: float) -> None:
        began_at = time.monotonic()
        collections_before = _full_collections()
        time.sleep(pause_s)
        now = time.monotonic()
        # A query that was blocked may have ended just as the GPU's work did, and proves nothing.
        is_idle = self._gpu is None or (self._gpu.poll() and time.monotonic() < now + DELAY_S)
        place = self._training.own_place() if is_idle else None
        self._note_step()
        # A garbage collection holds the GIL, and so delays this thread. `gc.callbacks` would be
        # exact, but Python drops what a signal handler raises in one, such as SystemExit.
        if is_idle and now > began_at + pause_s + DELAY_S:
            # A finalizer may have let this thread in before the collection's end.
            time.sleep(DELAY_S)
            now = time.monotonic()
            if _full_collections() != collections_before:
                place = _GARBAGE_COLLECTION
        if place is not None:
            own_s = self._samples[-1].own_s
            own_s[place] = own_s.get(place, 0.0) + now - began_at

    def _note_step(self) -> None:
        step = self._words[page.W_STEPS]
        if not self._samples or step != self._samples[-1].step:
            self._samples.append(SampledStep(step, self._words[page.W_STEP_AT] / 1e9, {}))

    def _report(self, window: Window) -> None:
        if self._why_unsampled:
            report = RankWindow(window=window, why_unsampled=self._why_unsampled[:TEXT_CHARS_MAX])
        else:
            gpu_times = None if self._gpu is None else self._gpu.times
            report = summarize(window, list(self._samples), self._shapes, gpu_times)
        # If the agent has closed the file, nobody waits for the report.
        with contextlib.suppress(OSError), open(self._path, "wb") as file:
            file.write(msgspec.json.encode(report))
        self._words[page.W_REPORTED_END] = window.end


def _full_collections() -> int:
    count: int = gc.get_stats()[-1]["collections"]
    return count
