"""Lets the agent ask a worker how far it has come in its collectives.

The answers come from torch's flight recorder, and show which rank a hung collective waits for. A
request is one byte in the pipe of step_probe.py. The worker (flight_recorder.py) writes its answer
into a file in memory, and then increments a counter in `words`, the memory that it shares with the
agent. Only one request is outstanding at a time.
"""

import contextlib
import logging
import os

import msgspec

from everstep.core.hangs.collectives import Presence, RankState
from everstep.monitor import page
from everstep.monitor.page import Words
from everstep.net.memory_file import memory_file

# A worker counts as silent if its thread does not get the GIL within this time.
SILENT_AFTER_S = 2.0
# A worker's state is read once a collective has been pending for this share of its timeout.
READ_AT_TIMEOUT_SHARE = 1 / 8

log = logging.getLogger("everstep.monitor")


class Answer(msgspec.Struct, frozen=True):
    """A worker's answer to one request."""

    # For each process group, the numbers of its last enqueued and last completed collective.
    counters: tuple[tuple[int, int], ...] = ()
    state: RankState | None = None
    # The shortest timeout among the entries that the worker has read.
    timeout_s: float = 0.0
    error: str = ""


class CollectiveProbe:
    """The agent's view of one worker's collectives. Call `open` before the worker starts."""

    def __init__(self, rank: int, words: Words) -> None:
        self._rank = rank
        self._words = words
        self._requests_fd = -1
        self._answers_fd = -1
        self._requests = 0
        self._requested_at = 0.0
        self._counters: tuple[tuple[int, int], ...] = ()
        self._counters_since = 0.0
        # The shortest timeout seen so far. A new process group makes it unknown again.
        self._timeout_s: float | None = None

    def open(self, requests_fd: int) -> None:
        """Make the file for the answers, and duplicate the pipe for requests. Raises OSError."""
        self._answers_fd = memory_file("everstep-collectives")
        try:
            self._requests_fd = os.dup(requests_fd)
        except OSError:
            os.close(self._answers_fd)
            raise
        self._words[page.W_RECORDER_FILE] = self._answers_fd

    def close(self) -> None:
        os.close(self._requests_fd)
        os.close(self._answers_fd)

    @property
    def steps(self) -> int:
        return self._words[page.W_STEPS]

    @property
    def has_answered(self) -> bool:
        return self._words[page.W_RECORDER_ANSWERS] >= self._requests

    def may_be_stuck(self, after_s: float) -> bool:
        """Return whether a collective is pending, and none has begun or ended for a while.

        That is `after_s`, or less if the script's timeout is short or unknown.
        """
        is_pending = any(enqueued != completed for enqueued, completed in self._counters)
        after_s = min(after_s, READ_AT_TIMEOUT_SHARE * (self._timeout_s or 0.0))
        return is_pending and self._requested_at > self._counters_since + after_s

    def request(self, now: float, *, with_state: bool) -> None:
        """Send a request, unless one is outstanding or the worker has no thread to answer it.

        `with_state` asks for a RankState besides the counters, which may cost the worker a full
        dump of its flight recorder.
        """
        if not self._words[page.W_STEP_THREAD] or not self.has_answered:
            return
        with contextlib.suppress(OSError):
            os.write(self._requests_fd, page.ASK_STATE if with_state else page.ASK_COUNTERS)
            self._requests += 1
            self._requested_at = now

    def read(self, now: float) -> RankState | None:
        """Return the rank's state, or None if that was not requested or cannot be known."""
        if not self.has_answered:
            is_silent = now >= self._requested_at + SILENT_AFTER_S
            return RankState(rank=self._rank, presence=Presence.SILENT) if is_silent else None
        content = os.pread(self._answers_fd, os.fstat(self._answers_fd).st_size, 0)
        try:
            answer = msgspec.json.decode(content or b"{}", type=Answer)
        except msgspec.DecodeError as error:
            answer = Answer(error=str(error))
        if answer.error:
            log.debug("the flight recorder of rank %d cannot be read: %s", self._rank, answer.error)
        if len(answer.counters) != len(self._counters):
            self._timeout_s = None
        if answer.counters != self._counters:
            self._counters = answer.counters
            self._counters_since = now
        if answer.state is not None:
            self._timeout_s = answer.timeout_s
        # A script may number its ranks by itself. The agents then cannot tell where a rank runs.
        if answer.state is None or answer.state.rank != self._rank:
            return None
        return answer.state
