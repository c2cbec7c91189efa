"""Lets the agent read a rank's heartbeats from the memory that the two share, the *page*.

The result is a View, from which core/hangs/hang.py detects hangs.

The page is an array of 64-bit words (page.py): a header, and then one row for each `es.section`
name and thread. The W_* constants are indexes into the header, and the R_* constants into a row.
"""

from typing import NamedTuple

from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE, Observed, merge
from everstep.core.hangs.rank_view import Section, View
from everstep.monitor import page
from everstep.monitor.page import ROW_WORDS, ROWS_MAX, Words, row_start


class _Intervals(NamedTuple):
    """How many intervals of one kind the rank has measured, and the longest recent one."""

    # A section's name for the time within that section, HEARTBEAT for the time between heartbeats,
    # or OUTSIDE for the time outside of all sections.
    key: str
    how_many: int
    longest_ns: int


class PageReader:
    """The agent's side of one page."""

    def __init__(self, words: Words) -> None:
        self._words = words
        # A row's name is read only once, and again if the page gets a new *owner*: the process that
        # writes it. That happens if the rank is a shell script that runs one Python after another.
        self._names: list[str] = []
        self._owner_pid = 0
        self._has_requested_abort = False

    @property
    def restarts_itself(self) -> bool:
        """Whether the rank runs an `es.restartable` function, and so restarts in-process.

        Such a process exits by itself when the function cannot be called again.
        """
        return self._words[page.W_ABORT_TIMEOUT_MS] > 0

    def request_abort(self) -> float | None:
        """Ask the rank to abort the call of its restartable function.

        Return how many seconds that may take, or None if the rank runs no such function.
        """
        timeout_ms = self._words[page.W_ABORT_TIMEOUT_MS]
        self._has_requested_abort = timeout_ms > 0
        self._words[page.W_ABORT_REQUESTED] = self._has_requested_abort
        return timeout_ms / 1e3 if timeout_ms else None

    @property
    def has_aborted_function(self) -> bool:
        """Whether the rank has aborted its restartable function, as it was asked to."""
        # The rank clears the request once it has done so.
        return self._has_requested_abort and self._words[page.W_ABORT_REQUESTED] == 0

    def note_signalled(self) -> None:
        """Tell the rank that the next signal is its agent's."""
        self._words[page.W_SIGNALLED] = 1

    @property
    def offers_to_save(self) -> bool:
        """Whether the rank has a Checkpointer, which would save the job's state in an emergency."""
        return self._words[page.W_SAVE] == page.SAVE_OFFERED

    def request_save(self) -> bool:
        """Ask the rank to save its state, if it offers that. Return whether it does."""
        has_offered = self.offers_to_save
        if has_offered:
            self._words[page.W_SAVE] = page.SAVE_ASKED
        return has_offered

    @property
    def has_answered_save_request(self) -> bool:
        return self._words[page.W_SAVE] != page.SAVE_ASKED

    def is_saving(self, now: float) -> bool:
        """Return whether the rank writes a checkpoint, and asks not to be killed yet."""
        return now < self._words[page.W_SAVING_UNTIL] / 1e9

    def read(self, state: str = "", cpu_s: float = 0.0) -> View:
        """Return the page's contents as a View, together with the `state` and `cpu_s` from /proc.

        The caller must take `now` before this call, and check the view against that time. With a
        later `now`, an open section could look overdue although it has since closed within its
        limit.
        """
        words = self._words
        rows = self._read_rows()
        beat_ns = words[page.W_BEAT]
        intervals = [
            _Intervals(HEARTBEAT, words[page.W_BEAT_COUNT], words[page.W_BEAT_LONGEST]),
            _Intervals(OUTSIDE, words[page.W_OUTSIDE_COUNT], words[page.W_OUTSIDE_LONGEST]),
        ]
        sections: list[Section] = []
        # For each thread that has used a section: when it last closed one, or 0 if it never has.
        last_closed_ns: dict[int, int] = {}
        # When the rank last left a section in which it waits for other ranks.
        wait_ended_ns = 0
        for name, row in zip(self._names, rows, strict=True):
            intervals.append(_Intervals(name, row[page.R_COUNT], row[page.R_LONGEST]))
            if row[page.R_SECTION] == page.SECTION_UNUSED:
                continue
            # The lowest bit says whether the section is open, and the others since when.
            since_ns, is_open = divmod(row[page.R_SECTION], 2)
            thread = row[page.R_THREAD]
            flags = row[page.R_FLAGS]
            last_closed_ns.setdefault(thread, 0)
            if is_open:
                sections.append(_open_section(name, since_ns, thread, flags))
                continue
            last_closed_ns[thread] = max(last_closed_ns[thread], since_ns)
            if flags & page.FLAG_WAITS:
                wait_ended_ns = max(wait_ended_ns, since_ns)
        return View(
            heartbeat_at=beat_ns / 1e9 if beat_ns else None,
            sections=tuple(sections),
            outside_since=_outside_since(sections, last_closed_ns),
            wait_ended_at=wait_ended_ns / 1e9 if wait_ended_ns else None,
            observed=_observed(intervals),
            state=state,
            cpu_s=cpu_s,
            patience_s=words[page.W_PATIENCE_MS] / 1e3,
            is_monitoring_off=bool(words[page.W_FLAGS] & page.FLAG_MONITORING_OFF),
        )

    def _read_rows(self) -> list[list[int]]:
        """Return the words of each row that is in use, and learn the names of new rows."""
        count = min(self._words[page.W_ROWS], ROWS_MAX)
        owner_pid = self._words[page.W_PID]
        # A new owner overwrites the rows and their count before it writes its pid. So a smaller
        # count also shows a new owner.
        if owner_pid != self._owner_pid or count < len(self._names):
            self._owner_pid = owner_pid
            self._names = []
        while len(self._names) < count:
            self._names.append(page.read_name(self._words, len(self._names)))
        # Copy all rows at once, so that they show nearly the same instant.
        words = self._words[row_start(0) : row_start(count)].tolist()
        return [words[start : start + ROW_WORDS] for start in range(0, len(words), ROW_WORDS)]


def _open_section(name: str, since_ns: int, thread: int, flags: int) -> Section:
    return Section(
        name,
        since_ns / 1e9,
        thread,
        waits=bool(flags & page.FLAG_WAITS),
        is_mixed=bool(flags & page.FLAG_MIXED),
        is_cold=not flags & page.FLAG_WARM,
        has_own_timeout=bool(flags & page.FLAG_OWN_TIMEOUT),
    )


def _observed(intervals: list[_Intervals]) -> dict[str, Observed]:
    """Combine the counts and longest intervals by key. Several threads may use the same name."""
    observed: dict[str, Observed] = {}
    counted = [
        (it.key, Observed(it.how_many, it.longest_ns / 1e9)) for it in intervals if it.how_many
    ]
    merge(observed, counted)
    return observed


def _outside_since(open_sections: list[Section], last_closed_ns: dict[int, int]) -> float | None:
    """Return the time at which the training thread left its last section, or None if it is in one.

    The main thread counts as the training thread if it uses sections. Otherwise the first thread
    that used a section does. The result is also None if no thread has used one.
    """
    if not last_closed_ns:
        return None
    # The main thread has the number 0. The others are numbered in the order of their first use.
    training_thread = min(last_closed_ns)
    if any(section.thread == training_thread for section in open_sections):
        return None
    return last_closed_ns[training_thread] / 1e9
