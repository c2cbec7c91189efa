"""Lets the agent read a worker's count of optimizer steps, and request the worker's stacks.

That is how it notices and reports a stall in a script that sends no heartbeats. step_hook.py is the
worker's side. The two share the page, a file in memory (page.py). It begins with 64-bit words,
whose indexes are the constants `page.W_*`. The stack dumps follow.
"""

import contextlib
import os
import time
from collections.abc import Mapping
from typing import NamedTuple

from everstep.core.hangs.stalls import LastStep, RankSample
from everstep.monitor import debugger, page, saves
from everstep.monitor.page import STACKS_OFFSET, Words
from everstep.monitor.page_reader import PageReader
from everstep.monitor.processes import StackSource, dump_all, process, read_stacks

# The worker has a thread, "everstep-stacks", that dumps the stacks on request. It has this long to
# get the GIL and do so. After that, a signal handler dumps them without the GIL.
THREAD_DUMP_TIMEOUT_S = 1.0
SIGNAL_DUMP_TIMEOUT_S = 0.2
POLL_INTERVAL_S = 0.005
# In /proc, these are the states of a process that a signal or a debugger has stopped.
_STOPPED_STATES = ("T", "t")


class CountedSteps(NamedTuple):
    """A worker's optimizer steps since its launch. Times are on the monotonic clock."""

    steps: int = 0
    first_at: float = 0.0
    last_at: float = 0.0


class StepProbe:
    """The agent's view of one worker's steps. Call `open` before the worker starts."""

    def __init__(self, page_fd: int, words: Words) -> None:
        self._words = words
        self._reader = PageReader(words)
        self._page_fd = page_fd
        self._pipe = (-1, -1)
        self._dumps_at_last_request = 0
        self._reread_since = 0.0

    def open(self) -> None:
        """Tell the worker to count its steps. Raises OSError if no descriptors are left."""
        self._pipe = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        # Keep a duplicate, since reader.py closes the page's descriptor when the worker ends.
        try:
            self._page_fd = os.dup(self._page_fd)
        except OSError:
            for fd in self._pipe:
                os.close(fd)
            raise
        # The worker opens this end of the pipe through /proc, and reads requests for stacks there.
        # It counts its steps only if this word is set.
        read_end, _ = self._pipe
        self._words[page.W_STEP_PIPE] = read_end

    def close(self) -> None:
        for fd in (*self._pipe, self._page_fd):
            os.close(fd)

    @property
    def requests_fd(self) -> int:
        _, write_end = self._pipe
        return write_end

    @property
    def pid(self) -> int:
        """The process that counts the steps, or 0. It may be a child of the worker's command."""
        return self._words[page.W_STEP_PID]

    def read_last_step(self) -> LastStep:
        return LastStep(self._words[page.W_STEPS], self._words[page.W_STEP_AT] / 1e9)

    def counted(self) -> CountedSteps:
        """Return the steps. Unlike `read_last_step`, this has their times after an exit too."""
        steps, last_at = self.read_last_step()
        last_at = last_at or self._words[page.W_FINAL_STEP_AT] / 1e9
        return CountedSteps(steps, self._words[page.W_FIRST_STEP_AT] / 1e9 or last_at, last_at)

    @property
    def is_in_debugger(self) -> bool:
        return any(it.name == debugger.AGENTS_SECTION for it in self._reader.read().sections)

    def has_reread_further(self) -> bool:
        """Return whether a resume that reads its data again has advanced since the last call."""
        before = self._reread_since
        for section in self._reader.read().sections:
            if section.name == saves.REREAD_SECTION:
                self._reread_since = section.since
        return self._reread_since != before

    def request_stacks(self) -> None:
        """Request a stack dump. Earlier dumps are discarded, or a long hang would pile them up."""
        self._dumps_at_last_request = self._words[page.W_STEP_DUMPS]
        with contextlib.suppress(OSError):
            os.ftruncate(self._page_fd, STACKS_OFFSET)
            os.write(self.requests_fd, page.ASK_STACKS)

    @property
    def has_answered(self) -> bool:
        return self._words[page.W_STEP_DUMPS] != self._dumps_at_last_request

    def sample(self) -> RankSample:
        """Return the worker's stacks.

        Call `request_stacks` first, and give the worker time to answer, as `samples_of` does.
        """
        if self.has_answered:
            return RankSample(read_stacks(self._page_fd, STACKS_OFFSET))
        return RankSample(self._stacks_by_signal())

    def _stacks_by_signal(self) -> str:
        """Take the stacks of a worker in which a C call holds the GIL, so that no Python runs."""
        # This is 0 if the worker has no thread for dumps. /proc takes a thread's id like a pid.
        thread_id = self._words[page.W_STEP_THREAD]
        # Somebody may have stopped the process on purpose, and `dump_all` would continue it.
        if not thread_id or process(thread_id).state in _STOPPED_STATES:
            return ""
        # Given a thread's id in place of the pid, Linux prefers that thread for the signal. So the
        # handler runs on "everstep-stacks", and does not interrupt the C call on another thread.
        (stacks,) = dump_all(
            [StackSource(thread_id, self._page_fd)], time.monotonic() + SIGNAL_DUMP_TIMEOUT_S
        )
        return stacks


def samples_of(probes: Mapping[str, StepProbe]) -> dict[str, RankSample]:
    """Get the stacks of all these workers at once. This may take a second."""
    for probe in probes.values():
        probe.request_stacks()
    deadline = time.monotonic() + THREAD_DUMP_TIMEOUT_S
    while time.monotonic() < deadline and not all(it.has_answered for it in probes.values()):
        time.sleep(POLL_INTERVAL_S)
    return {name: probe.sample() for name, probe in probes.items()}
