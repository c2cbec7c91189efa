"""Lets the agent switch a worker's sampler on, and read its reports. sampler.py is the other side."""

import os

import msgspec

from everstep.core.stragglers.messages import RankWindow, Window
from everstep.monitor import page
from everstep.monitor.processes import TEXT_BYTES_MAX
from everstep.net.memory_file import memory_file


class SamplerProbe:
    """The agent's view of one worker's sampler. Use it on one thread."""

    def __init__(self, rank: int, words: page.Words) -> None:
        self._rank = rank
        self._words = words
        self._fd: int | None = None
        self._taken_end = 0

    def request(self, until: float, window: Window | None) -> None:
        """Have the worker sample up to this monotonic time, and report `window`. Raises OSError."""
        if self._fd is None:
            self._fd = self._words[page.W_SAMPLER_FILE] = memory_file("everstep-samples")
        if window is not None:
            # The worker reads the end first.
            self._words[page.W_WINDOW_BEGIN] = window.begin
            self._words[page.W_WINDOW_END] = window.end
        self._words[page.W_SAMPLE_UNTIL] = int(until * 1e9)

    def take_report(self) -> RankWindow | None:
        """Return the worker's latest report, once."""
        end = self._words[page.W_REPORTED_END]
        if self._fd is None or end == self._taken_end:
            return None
        self._taken_end = end
        try:
            report = msgspec.json.decode(os.pread(self._fd, TEXT_BYTES_MAX, 0), type=RankWindow)
        except msgspec.DecodeError:
            # The worker could not write the file. The lighthouse says that a rank has not reported.
            return None
        return msgspec.structs.replace(report, rank=self._rank)

    def close(self) -> None:
        self._words[page.W_SAMPLE_UNTIL] = 0
        if self._fd is not None:
            os.close(self._fd)
