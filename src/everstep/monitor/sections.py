"""Implements `with es.section(name):`, which tells the agent when a block begins and ends.

Entering and leaving each write one 64-bit word into the *page*, the memory that the worker shares
with its agent (page.py). In the page, each section has a row of words for each thread that uses it.

`__enter__` and `__exit__` run in every step, so they are kept short, and take no lock. beats.py
creates the SectionHandles.

A signal handler may raise in the middle of SectionHandle's `__enter__` or `__exit__`. Python and
the page must then still agree on whether the section is open. CPython runs signal handlers only at
calls and in loops. So never put a call or a loop between the assignments in those two methods.
"""

from time import monotonic_ns as clock
from typing import Protocol

from everstep.errors import ConfigError
from everstep.monitor import page
from everstep.monitor.track import NO_THRESHOLD, Publish, Track


class PageWriter(Protocol):
    """What a section needs of its process's Beats (beats.py)."""

    # The page may be replaced at any time, so a section looks it up for each write.
    words: page.Words

    def publisher(self, count_word: int, flags_word: int | None = None) -> Publish: ...


class SectionHandle:
    """The context manager for one section name on one thread. It is reused for every entry.

    Its word in the page is `at << 1 | is_open`. `at` is when it was last opened or closed, in ns.
    """

    __slots__ = (
        "_beats",
        "_refresh_at",
        "_row_start",
        "_threshold_ns",
        "_times_closed",
        "is_open",
        "name",
        "opened_at",
        "thread",
        "track",
    )

    def __init__(self, beats: PageWriter, name: str, row_start: int, thread: ThreadState) -> None:
        """`row_start` is the index of the first word of the section's row in the page."""
        self._beats = beats
        self._row_start = row_start
        self.name = name
        self.thread = thread
        self.is_open = False
        self.opened_at = 0
        # A Track (track.py) writes into the row how often the section has run, and its longest
        # recent duration. The agent derives its hang timeouts from these two numbers.
        # The section's first few runs are a warm-up. After them, the Track sets a flag in the row.
        publish = beats.publisher(row_start + page.R_COUNT, flags_word=row_start + page.R_FLAGS)
        self.track = Track(publish)
        self._times_closed = 0
        # For speed, the Track is told of a duration only if it exceeds `_threshold_ns`, or ends
        # after the time `_refresh_at` (in ns). `Track.note` returns the next values of both.
        self._threshold_ns = NO_THRESHOLD
        self._refresh_at = 0

    def __enter__(self) -> None:
        if self.is_open:
            raise ConfigError(
                f"section {self.name!r} is already open: close it first, or give this one another "
                "name"
            )
        now = clock()
        thread = self.thread
        # If no other section is open, a gap outside of all sections ends now.
        if thread.open_count == 0:
            outside_ns = now - thread.last_closed_at
            if outside_ns > thread.threshold_ns or now > thread.refresh_at:
                thread.note_time_outside(now)
        thread.open_count += 1
        self.opened_at = now
        self.is_open = True
        self._beats.words[self._row_start] = now << 1 | 1

    def __exit__(self, *_: object) -> None:
        now = clock()
        if not self.is_open:
            # `Beats.end` or `Beats.end_all` has closed the section already.
            return
        self._beats.words[self._row_start] = now << 1
        self.is_open = False
        self._times_closed += 1
        thread = self.thread
        thread.open_count -= 1
        thread.last_closed_at = now
        duration_ns = now - self.opened_at
        if duration_ns > self._threshold_ns or now > self._refresh_at:
            # A signal handler may raise during this call, so the section is closed before it.
            self._threshold_ns, self._refresh_at = self.track.note(
                self._times_closed, duration_ns, now
            )


class UnwatchedSection(SectionHandle):
    """A section that has no row of its own, because the page is full.

    Such a section has no time limit. But the agent must not count the time in it as time outside of
    all sections, which does have a limit. So all of a thread's unwatched sections share one row,
    which shows as open while any of them is open.

    A script may make up a new name for every step, so the thread keeps a reference to this object
    only while the section is open.
    """

    __slots__ = ("_shared_row_start",)

    def __init__(
        self, beats: PageWriter, name: str, shared_row_start: int, thread: ThreadState
    ) -> None:
        # The base class needs a row to write to, so it gets the dummy, which the agent ignores.
        super().__init__(beats, name, page.DUMMY_ROW_START, thread)
        self._shared_row_start = shared_row_start

    def __enter__(self) -> None:
        super().__enter__()
        self.thread.sections[self.name] = self
        self.thread.unwatched.add(self)
        self._beats.words[self._shared_row_start] = self.opened_at << 1 | 1

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        self.thread.sections.pop(self.name, None)
        self.thread.unwatched.discard(self)
        if not self.thread.unwatched:
            self._beats.words[self._shared_row_start] = self.thread.last_closed_at << 1


class ThreadState:
    """The state that one thread's sections share: how many are open, and when one last closed."""

    def __init__(self, number: int, outside: Track) -> None:
        """The main thread has the number 0. `outside` measures the time outside of sections."""
        self.number = number
        self.has_ended = False
        self.sections: dict[str, SectionHandle] = {}
        # The open sections that have no row of their own, and the start of the row that they share.
        self.unwatched: set[SectionHandle] = set()
        self.unwatched_row_start: int | None = None
        self.open_count = 0
        self.last_closed_at = 0
        # For speed, the Track `outside` is told of a gap between sections only if it exceeds
        # `threshold_ns`, or ends after the time `refresh_at`.
        self.threshold_ns = NO_THRESHOLD
        self.refresh_at = 0
        self._outside = outside
        # This starts at -1, since the time before the first section does not count as a gap.
        self._times_noted = -1

    def note_time_outside(self, now: int) -> None:
        """Record the gap from the end of the thread's last section until `now`."""
        self._times_noted += 1
        if self.last_closed_at:
            duration_ns = now - self.last_closed_at
            self.threshold_ns, self.refresh_at = self._outside.note(
                self._times_noted, duration_ns, now
            )
