"""Records this process's heartbeats and sections, from which its agent detects hangs.

They go into the *page*, a block of memory that the worker shares with its agent. Each `with
es.section(name):` has a row in it (page.py). This file allocates the rows, and writes the
heartbeats. A section's start and end are written by its SectionHandle, in sections.py.

A process begins with a private page that nobody reads. Its first heartbeat or section switches to
the agent's page, if there is an agent (`attach`). A forked child, such as a DataLoader worker, goes
back to a private page, so that its activity cannot hide a hang of its parent.

Three operations are frequent: a heartbeat, a section's start, and a section's end. Each writes
its time into the page as one 64-bit word. That write is atomic, and so needs no lock.

The agent learns its timeouts from past intervals. A Track (track.py) writes their count and the
longest recent one into the page. The first few intervals are the *warm-up*, which the agent does
not learn from.
"""

import functools
import logging
import os
import threading
from collections.abc import Callable, Collection
from time import monotonic_ns as clock

from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE, Observed, is_section, merge
from everstep.errors import ConfigError
from everstep.monitor import page
from everstep.monitor.page import (
    NAME_BYTES_MAX,
    NAMES_MAX,
    ROWS_MAX,
    W_BEAT,
    Words,
    row_start,
    show_stacks_on_request,
)
from everstep.monitor.sections import SectionHandle, ThreadState, UnwatchedSection
from everstep.monitor.track import NO_THRESHOLD, Publish, Track
from everstep.settings.worker_environment import monitor_paths

# The page has rows for NAMES_MAX sections. Once those are in use, all further sections of a thread
# share one extra row, which has this name. Such sections have no time limit.
UNWATCHED = "<not watched>"
MAIN_THREAD = 0
# The page has NAMES_MAX rows for named sections, then a few UNWATCHED rows, and finally one dummy
# row for writes that the agent must not see. All rows but the dummy are visible to the agent.
_VISIBLE_ROWS = ROWS_MAX - 1

_log = logging.getLogger("everstep.monitor")
_warned_of: set[str] = set()

# These words of the header describe the process that writes the page, and move with it to a new
# page. The others, such as the agent's words and the locked mutex, must stay as they are.
_CARRIED_WORDS = (
    page.W_ROWS,
    page.W_FLAGS,
    page.W_BEAT,
    page.W_BEAT_COUNT,
    page.W_BEAT_LONGEST,
    page.W_OUTSIDE_COUNT,
    page.W_OUTSIDE_LONGEST,
    page.W_ABORT_TIMEOUT_MS,
    page.W_ABORT_REQUESTED,
    page.W_SAVE,
    page.W_SAVING_UNTIL,
    page.W_PATIENCE_MS,
)


class _AtThreadEnd:
    """Calls a function when a thread ends.

    Store this object in a `threading.local`, and nowhere else. Python deletes a thread's local
    values when the thread ends, which runs `__del__`.
    """

    def __init__(self, call: Callable[[], None]) -> None:
        self._call = call

    def __del__(self) -> None:
        self._call()


class Beats:
    """The heartbeats and sections of one process. Scripts use the global instance, `here`."""

    def __init__(self, on_first_use: Callable[[], object] = lambda: None) -> None:
        """The function `on_first_use` is called once, at the first heartbeat or section."""
        self.words: Words = page.blank()
        self._on_first_use: Callable[[], object] | None = on_first_use

        # The lock is held while a row is allocated, and while the page is replaced.
        self._lock = threading.Lock()
        # `_rows[n]` is the section that writes into row n of the page.
        self._rows: list[SectionHandle] = []
        # The flags of each section's row (see `describe`). FLAG_OWN_TIMEOUT keeps the agent from
        # applying a learned timeout to the UNWATCHED rows.
        self._flags_by_name: dict[str, int] = {UNWATCHED: page.FLAG_OWN_TIMEOUT}
        self._has_warned_of_names = False
        # Each thread that uses sections has its ThreadState here, as the attribute `thread`.
        self._local = threading.local()
        self._last_thread_number = 0

        # A Track counts intervals of one kind, and keeps the longest recent one.
        self._between_beats = Track(self.publisher(page.W_BEAT_COUNT))
        self._outside_sections = Track(self.publisher(page.W_OUTSIDE_COUNT))
        self._last_beat_at = 0
        # The number of intervals so far. It starts at -1, since two heartbeats make one interval.
        self._beat_intervals = -1
        # For speed, `heartbeat` reports an interval to `_between_beats` only if the interval is
        # longer than `_threshold_ns`, or ends after the time `_refresh_at` (in ns). The Track
        # answers each report with new values for these two fields.
        self._threshold_ns = NO_THRESHOLD
        self._refresh_at = 0
        os.register_at_fork(after_in_child=self._leave_page_after_fork)

    # ---- what scripts call

    def heartbeat(self) -> None:
        """Report to the rank monitor of `everstep run` that this rank is making progress.

        Call it once in each iteration. The monitor learns the usual interval between calls, and
        kills a rank that stays silent for much longer. Any thread may call it. After the first
        call, it takes less than a microsecond and never blocks. Under another launcher it has no
        effect.
        """
        now = clock()
        # The page is written first, since a signal handler may raise in the call to `_note_beat`.
        self.words[W_BEAT] = now
        self._beat_intervals += 1
        interval = now - self._last_beat_at
        if interval > self._threshold_ns or now > self._refresh_at:
            self._threshold_ns, self._refresh_at = self._note_beat(
                self._beat_intervals, interval, now
            )
        self._last_beat_at = now

    def section(self, name: str) -> SectionHandle:
        """Return a context manager that marks a part of the script: `with es.section("step"):`.

        The rank monitor of `everstep run` learns how long a section of this name usually takes, and
        kills a rank that stays in it for much longer. Enter the section on the thread that created
        it. Sections may nest and overlap, but entering one that is already open on this thread
        raises ConfigError. Use a few fixed names, since only a process's first 500 are monitored.
        """
        try:
            found: SectionHandle = self._local.thread.sections[name]
        except AttributeError, KeyError:
            return self._new_section(name)
        return found

    def start(self, name: str) -> None:
        self.section(name).__enter__()

    def end(self, name: str) -> None:
        """Close the named section. If it is not open on this thread, close another thread's."""
        thread = getattr(self._local, "thread", None)
        section = thread.sections.get(name) if thread is not None else None
        if section is None or not section.is_open:
            section = next((row for row in self.open_rows() if row.name == name), None)
        if section is None:
            raise ConfigError(f"section {name!r} is not open")
        section.__exit__()

    def end_all(self) -> None:
        """Close every open section, of every thread."""
        for row in self.open_rows():
            row.__exit__()

    def describe(
        self,
        name: str,
        *,
        waits: bool = False,
        is_mixed: bool = False,
        has_own_timeout: bool = False,
    ) -> None:
        """Set the flags of a section. Call this before the section's first use.

        - `waits`: the thread waits for other ranks in it.
        - `is_mixed`: any kind of work may happen in it, so its learned limit has a higher minimum.
        - `has_own_timeout`: it is one of Everstep's own waits, which is never a hang.
        """
        flags = {
            page.FLAG_WAITS: waits,
            page.FLAG_MIXED: is_mixed,
            page.FLAG_OWN_TIMEOUT: has_own_timeout,
        }
        self._flags_by_name[name] = sum(flag for flag, is_set in flags.items() if is_set)

    def mark_unused(self, names: Collection[str]) -> None:
        """Make these closed sections look unused to the agent, until they are used again.

        Once a rank has used any section, the agent also limits the time that the rank spends
        outside of all sections. That limit is meant only for scripts that open sections themselves.
        Everstep opens sections too, for example for a checkpoint. It calls this method afterwards,
        so that its own sections do not turn that limit on.
        """
        for number, row in enumerate(list(self._rows)):
            if row.name in names and not row.is_open:
                self.words[row_start(number) + page.R_SECTION] = page.SECTION_UNUSED

    def open_rows(self) -> list[SectionHandle]:
        """Return the open sections of all threads."""
        rows = list(self._rows)
        sections = list(rows)
        # The rows after the first NAMES_MAX are the UNWATCHED rows. Each is shared by several
        # sections of one thread, which are listed in `thread.unwatched`.
        for shared_row in rows[NAMES_MAX:]:
            sections += list(shared_row.thread.unwatched)
        return [section for section in sections if section.is_open]

    @property
    def is_held_up(self) -> bool:
        """Whether some thread is in one of Everstep's own waits. Any thread may ask."""
        flags = (
            self._flags_by_name.get(row.name, 0) for row in self.open_rows() if is_section(row.name)
        )
        return any(flag & page.FLAG_OWN_TIMEOUT for flag in flags)

    # ---- the page

    def rebind(self, words: Words) -> None:
        """Switch to the page `words`, and copy what this process has written so far."""
        with self._lock:
            for index in _CARRIED_WORDS:
                words[index] = self.words[index]
            words[page.HEADER_WORDS :] = self.words[page.HEADER_WORDS :]
            self.words = words

    @property
    def safety_factor(self) -> float | None:
        """The agent's `--ft-safety-factor` (page.py), or None if there is no agent."""
        return self.words[page.W_SAFETY_FACTOR] / page.FACTOR_UNIT or None

    def note_patience(self, seconds: float) -> None:
        """Set a lower bound for the timeouts that the agent learns for this process."""
        self.words[page.W_PATIENCE_MS] = int(seconds * 1e3)

    def turn_monitoring_off(self) -> None:
        """Tell the agent to stop watching this process."""
        self.words[page.W_FLAGS] = page.FLAG_MONITORING_OFF

    def turn_monitoring_on(self) -> None:
        """Tell the agent to watch this process again."""
        self.words[page.W_FLAGS] = 0

    def _leave_page_after_fork(self) -> None:
        """Leave the parent's page after a fork."""
        # Only the forking thread exists in the child. Another thread may have held the old lock.
        self._lock = threading.Lock()
        # Drop the hook, so that the child's first heartbeat or section does not call `attach`.
        self._on_first_use = None
        self.words = page.blank()

    # ---- the intervals that limits are learned from

    def observed(self) -> dict[str, Observed]:
        """Return the intervals seen so far, keyed by a section's name, HEARTBEAT or OUTSIDE.

        OUTSIDE stands for the time outside of all sections. A key without any interval is omitted.
        A key that has only warm-up intervals is included, with a count of 0.
        """
        tracks = [(HEARTBEAT, self._between_beats), (OUTSIDE, self._outside_sections)]
        tracks += [(row.name, row.track) for row in self._rows]
        merged: dict[str, Observed] = {}
        merge(merged, [(key, track.observed) for key, track in tracks if track.observed.longest_s])
        return merged

    def seed(self, observed: dict[str, Observed]) -> None:
        """Load the intervals that an earlier process measured, as if this one had measured them."""
        own_tracks = {HEARTBEAT: self._between_beats, OUTSIDE: self._outside_sections}
        for key, intervals in observed.items():
            track = own_tracks[key] if key in own_tracks else self.section(key).track
            track.seed(intervals)

    def publisher(self, count_word: int, flags_word: int | None = None) -> Publish:
        """Return a function that writes a Track's count and longest interval into the page.

        `count_word` and `flags_word` are indexes into the page. The count goes to `count_word`, and
        the longest interval to `count_word + 1`. If `flags_word` is given, the function sets
        FLAG_WARM there once the Track's warm-up is over.
        """

        def publish(count: int, longest_ns: int, is_warm: bool) -> None:
            words = self.words
            words[count_word] = count
            words[count_word + 1] = longest_ns
            if is_warm and flags_word is not None:
                words[flags_word] |= page.FLAG_WARM

        return publish

    def _note_beat(self, number: int, interval_ns: int, now: int) -> tuple[int, int]:
        """Report an interval between heartbeats. Return the new `_threshold_ns` and `_refresh_at`.

        `number` is how many intervals have ended so far. It is 0 at the first heartbeat.
        """
        if number == 0:
            self._run_first_use_hook()
            # The hook may have switched to the agent's page, so the heartbeat is written again.
            self.words[W_BEAT] = now
            return NO_THRESHOLD, 0
        return self._between_beats.note(number, interval_ns, now)

    def _run_first_use_hook(self) -> None:
        call = self._on_first_use
        self._on_first_use = None
        if call is not None:
            call()

    # ---- allocating rows

    def _new_section(self, name: str) -> SectionHandle:
        """Make this thread's section of that name. It is not monitored if no row is free."""
        self._run_first_use_hook()
        _check_name(name)
        with self._lock:
            if not hasattr(self._local, "thread"):
                self._add_this_thread()
            number = self._find_free_row(name, NAMES_MAX)
            if number is None:
                return self._unwatched_section(name, self._local.thread)
            return self._fill_row(name, number, self._local.thread)

    def _add_this_thread(self) -> None:
        if threading.current_thread() is threading.main_thread():
            number = MAIN_THREAD
        else:
            self._last_thread_number += 1
            number = self._last_thread_number
        thread = ThreadState(number, self._outside_sections)
        self._local.thread = thread
        self._local.at_end = _AtThreadEnd(functools.partial(self._release_rows, thread))

    def _unwatched_section(self, name: str, thread: ThreadState) -> SectionHandle:
        if not self._has_warned_of_names:
            self._has_warned_of_names = True
            warn_once(
                f"section {name!r} and all further new sections are not monitored: a process can "
                f"have at most {NAMES_MAX} section names. If a section repeats, use one fixed "
                "name for it, without the step number"
            )
        if thread.unwatched_row_start is None:
            # This is the thread's first unwatched section, so the thread needs an UNWATCHED row.
            # Begin with the dummy row, which the agent ignores, in case no visible row is free.
            thread.unwatched_row_start = page.DUMMY_ROW_START
            # The last visible row is reserved for the main thread, which trains.
            rows_max = _VISIBLE_ROWS if thread.number == MAIN_THREAD else _VISIBLE_ROWS - 1
            if (number := self._find_free_row(UNWATCHED, rows_max)) is not None:
                self._fill_row(UNWATCHED, number, thread)
                thread.unwatched_row_start = row_start(number)
        return UnwatchedSection(self, name, thread.unwatched_row_start, thread)

    def _find_free_row(self, name: str, rows_max: int) -> int | None:
        """Return the index of a row for this name, or None if `rows_max` rows are in use.

        If an ended thread has left a row with this name, that row is reused.
        """
        for number, row in enumerate(self._rows):
            if row.thread.has_ended and row.name == name:
                return number
        return len(self._rows) if len(self._rows) < rows_max else None

    def _fill_row(self, name: str, number: int, thread: ThreadState) -> SectionHandle:
        words = self.words
        start = row_start(number)
        section = SectionHandle(self, name, start, thread)
        words[start + page.R_SECTION] = page.SECTION_UNUSED
        words[start + page.R_THREAD] = thread.number
        # A row that is reused from an ended thread needs no new warm-up.
        warm_flag = words[start + page.R_FLAGS] & page.FLAG_WARM
        words[start + page.R_FLAGS] = self._flags_by_name.get(name, 0) | warm_flag
        page.write_name(words, number, name)
        if number == len(self._rows):
            self._rows.append(section)
            words[page.W_ROWS] = len(self._rows)
        else:
            self._rows[number] = section
        if name != UNWATCHED:
            thread.sections[name] = section
        return section

    def _release_rows(self, thread: ThreadState) -> None:
        """Close the open sections of a thread that has ended, and free its rows for reuse."""
        for number, row in enumerate(self._rows):
            if row.thread is thread:
                self.words[row_start(number) + page.R_SECTION] = page.SECTION_UNUSED
                row.is_open = False
        # This must come last: from here on, other threads may take the rows.
        thread.has_ended = True


def _check_name(name: object) -> None:
    if isinstance(name, str) and is_section(name) and 0 < len(name.encode()) <= NAME_BYTES_MAX:
        return
    raise ConfigError(
        f"a section's name must be a string of 1 to {NAME_BYTES_MAX} bytes that does not begin "
        f"with '<'; got {name!r:.100}"
    )


# ---- this process and its agent


def warn_once(text: str, *, topic: str = "") -> None:
    """Log a warning once in each process. Texts that differ only in details share a `topic`."""
    topic = topic or text
    if topic not in _warned_of:
        _warned_of.add(topic)
        _log.warning("%s", text)


def attach() -> str:
    """Begin to write into the agent's page. Return the path of the pipe to the agent.

    The path is "" if nothing watches this process. The first heartbeat or section calls this, and
    further calls only return the path.

    EVERSTEP_MONITOR names the page and the pipe, as two paths under the agent's /proc/PID/fd. Both
    files are anonymous, so nothing is left behind, even after a crash. If the page cannot be
    opened, one warning is logged, and the script continues unwatched.
    """
    return _attach(os.getpid())


# The cache is keyed by the pid, so that a forked child does not inherit its parent's result.
@functools.lru_cache(maxsize=1)
def _attach(pid: int) -> str:
    paths = monitor_paths()
    if paths is None:
        _log.info("no rank monitor: this process was not started by `everstep run`")
        return ""
    page_path, pipe_path = paths
    try:
        words = page.open_page(page_path)
    except (OSError, ValueError) as error:
        text = f"no rank monitor at EVERSTEP_MONITOR ({error}); this process is not monitored"
        warn_once(text, topic="no page")
        return ""
    owner = words[page.W_PID]
    has_other_owner = owner not in (0, pid) and os.path.exists(f"/proc/{owner}")
    if has_other_owner:
        # Another living process writes the page. Our process is its child, and has only inherited
        # EVERSTEP_MONITOR. A child's heartbeats do not show that the rank makes progress.
        return ""
    here.rebind(words)
    words[page.W_PID] = pid
    show_stacks_on_request()
    return pipe_path


here = Beats(attach)
heartbeat = here.heartbeat
section = here.section
