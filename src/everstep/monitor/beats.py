"""Heartbeats and sections of this process, written into the page: `heartbeat()` and `section(name)`.

An event is one word, because a word needs no lock. A signal handler runs, in CPython, where a call begins or returns:
each of the fast methods calls only the clock, first, and changes the page and its own fields after that.

Without an agent all goes to a page that nobody reads; in a forked child (a DataLoader worker) too, so that a child's
life is never taken for its parent's.

EVERSTEP_MONITOR names two paths, `page,wake`, under /proc/PID/fd of the agent: files without names, so that nothing is
left behind however either side ends. Anything that is wrong is said once, and the script goes on unwatched.
"""

import functools
import json
import logging
import os
import select
import threading
from collections.abc import Callable, Collection
from time import monotonic_ns as clock

from everstep.core.hangs.limits import ENOUGH, HEARTBEAT, OUTSIDE, WARM_UP, Observed, faded, merge
from everstep.errors import ConfigError
from everstep.monitor import page
from everstep.monitor.page import (
    NAME_BYTES_MAX,
    NAMES_MAX,
    ROW_WORDS,
    ROWS,
    ROWS_MAX,
    W_BEAT,
    Words,
    show_stacks_on_request,
)
from everstep.settings.worker_environment import monitor_paths

WINDOW_NS = 60_000_000_000
# The name of the row that stands for a thread's sections beyond NAMES_MAX.
UNWATCHED = "<not watched>"
UNCOUNTED_ROW = page.WORDS - ROW_WORDS
# So many limits fit into one line for the agent, whatever their names are.
LIMITS_A_LINE = 7

_log = logging.getLogger("everstep.monitor")
_said: set[str] = set()


class Track:
    """One kind of interval, and the longest of late.

    A beat compares with two numbers, a ceiling and an instant, and calls `note` only when one is passed: for a longer
    interval than any of late, and once a minute, since the longest one fades.

    `publish(count, longest_ns, is_warm)` tells the page; warm: it is not only an earlier
    process's."""

    def __init__(self, publish: Callable[[int, int, bool], None]) -> None:
        self._publish = publish
        self._seed = 0
        self._peak_ns = 0  # when it was new
        self._peak_at = 0  # 0: at the next interval
        # the longest of the first ones, which count only while there are no others
        self._first_ns = 0
        self._count = 0
        self._longest_ns = 0

    def note(self, number: int, duration_ns: int, now: int) -> tuple[int, int]:
        """The `number`th interval, from 1. Returns the ceiling and the instant past which to call again."""
        if number <= WARM_UP:
            self._first_ns = max(self._first_ns, duration_ns)
            return -1, 0
        self._count = self._seed + number - WARM_UP
        self._peak_at = self._peak_at or now
        self._longest_ns = int(faded(self._peak_ns / 1e9, (now - self._peak_at) / 1e9) * 1e9)
        if duration_ns >= self._longest_ns:
            self._peak_ns, self._peak_at, self._longest_ns = duration_ns, now, duration_ns
        self._publish(self._count, self._longest_ns, True)
        # -1: again at once
        return self._longest_ns if self._count >= ENOUGH else -1, now + WINDOW_NS

    def seed(self, observed: Observed) -> None:
        """What an earlier process saw."""
        self._seed = max(self._seed, observed.count)
        self._count = max(self._count, self._seed)
        self._peak_ns = self._longest_ns = max(self._longest_ns, round(observed.longest_s * 1e9))
        self._peak_at = 0
        self._publish(self._count, self._longest_ns, False)

    @property
    def observed(self) -> Observed:
        """With a count of 0 the longest of the first ones, if there are any."""
        return Observed(self._count, (self._longest_ns or self._first_ns) / 1e9)


class SectionHandle:
    """`with` it: one name on one thread, and the same object each time."""

    __slots__ = (
        "_at",
        "_beats",
        "_ceiling",
        "_due",
        "_number",
        "is_open",
        "name",
        "opened_at",
        "thread",
        "track",
    )

    def __init__(self, beats: "Beats", name: str, at: int, thread: "_Thread") -> None:
        self._beats = beats
        self._at = at
        self._number = 0
        self._ceiling = -1
        self._due = 0
        self.name = name
        self.thread = thread
        self.is_open = False
        self.opened_at = 0
        self.track = Track(beats.publisher(at + page.R_COUNT, at + page.R_FLAGS))

    def __enter__(self) -> None:
        if self.is_open:
            raise ConfigError(
                f"section {self.name!r} is open already: close it first, or give this one another name"
            )
        now = clock()
        thread = self.thread
        if not thread.depth and (now - thread.closed_at > thread.ceiling or now > thread.due):
            thread.note(now)
        thread.depth += 1
        self.opened_at = now
        self.is_open = True
        self._beats.words[self._at] = now << 1 | 1

    def __exit__(self, *_: object) -> None:
        now = clock()
        if not self.is_open:  # `end_all` has closed it
            return
        self._beats.words[self._at] = now << 1
        self.is_open = False
        self._number += 1
        thread = self.thread
        thread.depth -= 1
        thread.closed_at = now
        lasted = now - self.opened_at
        if lasted > self._ceiling or now > self._due:
            # A call: whatever strikes in it, the section is closed.
            self._ceiling, self._due = self.track.note(self._number, lasted, now)


class _UnwatchedSection(SectionHandle):
    """A section for whose name the page has no room.

    It has no limit. But the agent must not take the time in it for time outside of all sections,
    which has one. So the thread's row UNWATCHED is open for as long as any such section is. A
    script may make up a name for every step, so the thread knows this one only while it is open.
    """

    __slots__ = ("_row",)

    def __init__(self, beats: "Beats", name: str, row: int, thread: "_Thread") -> None:
        super().__init__(beats, name, UNCOUNTED_ROW, thread)
        self._row = row

    def __enter__(self) -> None:
        super().__enter__()
        self.thread.sections[self.name] = self
        self.thread.unwatched.add(self)
        self._beats.words[self._row] = self.opened_at << 1 | 1

    def __exit__(self, *_: object) -> None:
        super().__exit__()
        self.thread.sections.pop(self.name, None)
        self.thread.unwatched.discard(self)
        if not self.thread.unwatched:
            self._beats.words[self._row] = self.thread.closed_at << 1


class _Thread:
    """What the sections of one thread share: whether one is open, and since when none is."""

    def __init__(self, number: int, track: Track) -> None:
        self.number = number
        self.has_ended = False
        self.sections: dict[str, SectionHandle] = {}
        # Its open sections beyond NAMES_MAX, and the first word of the row that stands for them.
        self.unwatched: set[SectionHandle] = set()
        self.unwatched_row: int | None = None
        self.depth = 0
        self.closed_at = 0
        self.ceiling = -1
        self.due = 0
        self._track = track
        self._noted = -1

    def note(self, now: int) -> None:
        """The thread was in no section until now."""
        self._noted += 1
        if self.closed_at:
            self.ceiling, self.due = self._track.note(self._noted, now - self.closed_at, now)


class _Alive:
    """Held by a thread's locals alone: when the thread ends, its rows are given back."""

    def __init__(self, release: Callable[[], None]) -> None:
        self._release = release

    def __del__(self) -> None:
        self._release()


class Beats:
    """Of one process. `on_first_use` is called once, before the first beat or section counts."""

    def __init__(self, on_first_use: Callable[[], object] = lambda: None) -> None:
        self.words: Words = page.blank()
        self._on_first_use: Callable[[], object] | None = on_first_use
        self._lock = threading.Lock()
        self._rows: list[SectionHandle] = []
        self._flags: dict[str, int] = {UNWATCHED: page.FLAG_JUDGED}
        self._threads = 0
        self._here = threading.local()
        self._is_full = False
        self._beats = Track(self.publisher(page.W_BEAT_COUNT))
        self._outside = Track(self.publisher(page.W_OUT_COUNT))
        self._last = 0
        self._number = -1
        self._ceiling = -1
        self._due = 0
        os.register_at_fork(after_in_child=self._in_child)

    # ---- what scripts call

    def heartbeat(self) -> None:
        """This rank is alive. Any thread; below 1 us, no system call, never blocks."""
        now = clock()
        self.words[W_BEAT] = now
        self._number += 1
        interval = now - self._last
        if interval > self._ceiling or now > self._due:
            self._ceiling, self._due = self._note_beat(self._number, interval, now)
        self._last = now

    def section(self, name: str) -> SectionHandle:
        """`with section("step"):`, on the thread that calls this."""
        try:
            found: SectionHandle = self._here.thread.sections[name]
        except (AttributeError, KeyError):
            return self._new(name)
        return found

    def start(self, name: str) -> None:
        self.section(name).__enter__()

    def end(self, name: str) -> None:
        """The one that this thread opened, else that of another thread."""
        thread = getattr(self._here, "thread", None)
        section = thread.sections.get(name) if thread is not None else None
        if section is None or not section.is_open:
            section = next((row for row in self.open_rows() if row.name == name), None)
        if section is None:
            raise ConfigError(f"section {name!r} is not open")
        section.__exit__()

    def end_all(self) -> None:
        """Every open section, of every thread."""
        for row in self.open_rows():
            row.__exit__()

    def describe(
        self, name: str, *, waits: bool = False, is_mixed: bool = False, is_judged: bool = False
    ) -> None:
        """Before its first use: the section is one of waiting for other ranks; anything may happen in it; somebody else
        finds out whether it lasts too long."""
        flags = {page.FLAG_WAITS: waits, page.FLAG_MIXED: is_mixed, page.FLAG_JUDGED: is_judged}
        self._flags[name] = sum(flag for flag, is_set in flags.items() if is_set)

    def put_away(self, names: Collection[str]) -> None:
        """As if these sections had never been used, until they are used again: the time outside runs without them."""
        for number, row in enumerate(list(self._rows)):
            if row.name in names and not row.is_open:
                self.words[ROWS + number * ROW_WORDS + page.R_SECTION] = 0

    def open_rows(self) -> list[SectionHandle]:
        rows = list(self._rows)
        unwatched = [one for row in rows[NAMES_MAX:] for one in list(row.thread.unwatched)]
        return [row for row in (*rows, *unwatched) if row.is_open]

    # ---- the page

    def rebind(self, words: Words) -> None:
        """From now on this page; it takes over what stands in the last one."""
        with self._lock:
            factor = words[page.W_FACTOR]
            words[page.W_PID + 1 :] = self.words[page.W_PID + 1 :]
            words[page.W_FACTOR] = factor
            self.words = words

    @property
    def safety_factor(self) -> float | None:
        """Of the agent's settings; None without an agent."""
        return self.words[page.W_FACTOR] / page.FACTOR_UNIT or None

    def say_over(self, is_over: bool) -> None:
        self.words[page.W_FLAGS] = page.FLAG_OVER if is_over else 0

    def _in_child(self) -> None:
        """Only the forking thread lives on, so nobody holds the lock; a copy of it might look held."""
        self._lock = threading.Lock()
        self._on_first_use = None
        self.words = page.blank()

    # ---- learned

    def observed(self) -> dict[str, Observed]:
        """Intervals of this process, by key; where the count is 0 there are only the first ones yet."""
        tracks = [
            (HEARTBEAT, self._beats),
            (OUTSIDE, self._outside),
            *((row.name, row.track) for row in self._rows),
        ]
        every: dict[str, Observed] = {}
        merge(every, [(key, track.observed) for key, track in tracks if track.observed.longest_s])
        return every

    def seed(self, observed: dict[str, Observed]) -> None:
        """What an earlier process saw counts as if this one had."""
        own = {HEARTBEAT: self._beats, OUTSIDE: self._outside}
        for key, one in observed.items():
            (own[key] if key in own else self.section(key).track).seed(one)

    # ---- slow paths

    def publisher(self, word: int, flags: int | None = None) -> Callable[[int, int, bool], None]:
        """Writes what a Track has seen into the page, from this word on."""

        def publish(count: int, longest_ns: int, is_warm: bool) -> None:
            words = self.words
            words[word], words[word + 1] = max(count, 0), longest_ns
            if is_warm and flags is not None:
                words[flags] |= page.FLAG_WARM

        return publish

    def _note_beat(self, number: int, interval_ns: int, now: int) -> tuple[int, int]:
        if number == 0:  # the first beat ends no interval
            self._begin()
            self.words[W_BEAT] = now
            return -1, 0
        return self._beats.note(number, interval_ns, now)

    def _begin(self) -> None:
        call, self._on_first_use = self._on_first_use, None
        if call is not None:
            call()

    def _new(self, name: str) -> SectionHandle:
        self._begin()
        _check_name(name)
        with self._lock:
            if not hasattr(self._here, "thread"):
                is_main = threading.current_thread() is threading.main_thread()
                self._threads += not is_main
                thread = self._here.thread = _Thread(0 if is_main else self._threads, self._outside)
                self._here.alive = _Alive(functools.partial(self._release, thread))
            number = self._free_row(name, NAMES_MAX)
            if number is None:
                return self._unwatched(name, self._here.thread)
            return self._make(name, number, self._here.thread)

    def _unwatched(self, name: str, thread: _Thread) -> SectionHandle:
        if not self._is_full:
            self._is_full = True
            say(
                f"section {name!r} and new ones after it are not watched: a process has at most "
                f"{NAMES_MAX} names. Give what repeats one name, without the number of the step"
            )
        if thread.unwatched_row is None:
            thread.unwatched_row = UNCOUNTED_ROW
            # Other threads leave the last counted row to the main one, which trains.
            rows_max = ROWS_MAX - 1 if thread.number == 0 else ROWS_MAX - 2
            if (number := self._free_row(UNWATCHED, rows_max)) is not None:
                self._make(UNWATCHED, number, thread)
                thread.unwatched_row = ROWS + number * ROW_WORDS
        return _UnwatchedSection(self, name, thread.unwatched_row, thread)

    def _make(self, name: str, number: int, thread: _Thread) -> SectionHandle:
        words, at = self.words, ROWS + number * ROW_WORDS
        section = SectionHandle(self, name, at, thread)
        words[at + page.R_SECTION] = 0
        words[at + page.R_THREAD] = thread.number
        words[at + page.R_FLAGS] = (
            self._flags.get(name, 0) | words[at + page.R_FLAGS] & page.FLAG_WARM
        )
        page.write_name(words, number, name)
        if number == len(self._rows):
            self._rows.append(section)
            words[page.W_ROWS] = len(self._rows)
        else:
            self._rows[number] = section
        if name != UNWATCHED:
            thread.sections[name] = section
        return section

    def _free_row(self, name: str, rows_max: int) -> int | None:
        """Return the row that an ended thread had for this name, else a new one, else None."""
        for number, row in enumerate(self._rows):
            if row.thread.has_ended and row.name == name:
                return number
        return len(self._rows) if len(self._rows) < rows_max else None

    def _release(self, thread: _Thread) -> None:
        """It has ended: what it left open is closed."""
        for number, row in enumerate(self._rows):
            if row.thread is thread:
                self.words[ROWS + number * ROW_WORDS + page.R_SECTION] = 0
                row.is_open = False
        thread.has_ended = True  # last: from here on others may have its rows


def _check_name(name: object) -> None:
    if isinstance(name, str) and name[:1] != "<" and 0 < len(name.encode()) <= NAME_BYTES_MAX:
        return
    raise ConfigError(
        f"a section's name is a text of 1 to {NAME_BYTES_MAX} bytes, with no < first; "
        f"not {name!r:.100}"
    )


# ---- this process and its agent


def tell(**what: object) -> bool:
    """Tell the agent at once. False where nobody hears it."""
    wake_path = attach()
    if not wake_path:
        return False
    lines = _lines(what)
    try:
        fd = os.open(wake_path, os.O_WRONLY | os.O_NONBLOCK | os.O_CLOEXEC)
        with open(fd, "wb", buffering=0) as pipe:
            return all(
                len(line) <= select.PIPE_BUF and pipe.write(line) == len(line) for line in lines
            )
    except OSError as error:
        say(f"the agent does not answer ({error}); nothing watches this process")
        return False


def _lines(what: dict[str, object]) -> list[bytes]:
    """Return the lines that say it. A pipe takes PIPE_BUF bytes in one piece, or not at all."""

    def line(said: dict[str, object]) -> bytes:
        text = json.dumps({"pid": os.getpid(), **said}, ensure_ascii=False)
        return f"{text}\n".encode(errors="replace")

    timeouts = what.get("timeouts")
    if len(line(what)) <= select.PIPE_BUF or not isinstance(timeouts, dict):
        return [line(what)]
    limits = list(timeouts.items())
    return [
        line({"timeouts": dict(limits[first : first + LIMITS_A_LINE]), "adds": first > 0})
        for first in range(0, len(limits), LIMITS_A_LINE)
    ]


def attach() -> str:
    """Idempotent; before the first beat it is called for you. "": nothing watches this process."""
    return _attach(os.getpid())


def say(what: str) -> None:
    """A warning, once a process."""
    if what.partition("(")[0] not in _said:
        _said.add(what.partition("(")[0])
        _log.warning("%s", what)


@functools.lru_cache(maxsize=1)  # a forked child tries for itself
def _attach(pid: int) -> str:
    paths = monitor_paths()
    if paths is None:
        _log.info("no rank monitor: this process was not started by `everstep run`")
        return ""
    page_path, wake_path = paths
    try:
        words = page.open_page(page_path)
    except (OSError, ValueError) as error:
        say(f"no rank monitor at EVERSTEP_MONITOR ({error}); nothing watches this process")
        return ""
    if words[page.W_PID] not in (0, pid) and os.path.exists(f"/proc/{words[page.W_PID]}"):
        return ""  # a child of the rank's process: its life says nothing about that one's
    here.rebind(words)
    words[page.W_PID] = pid
    show_stacks_on_request()
    return wake_path


here = Beats(attach)
heartbeat = here.heartbeat
section = here.section
