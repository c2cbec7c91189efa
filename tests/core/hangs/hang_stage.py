"""A stage for recorded transcripts of hangs: the ranks of one node, the detector, and a prompter. See ../stage.py.

> limits KEY=SECONDS|none …          given limits: initial heartbeat outside stopped kernel, and sections by name
> learning [floor=S] [mixed=S]       limits are learned, too
> spawn N … | exited N …             a new process of rank N; its end
> beat N … | open N SECTION[/THREAD] … | close N SECTION[/THREAD] …
> sections wait|mixed|cold|imposed NAME …     what they are
> state N R|S|D|T | cpu N            as /proc says; it used CPU time
> steps N COUNT SECONDS SECTION      it opens and closes the section COUNT times, SECONDS long
> over N                             it wants to be watched no more
> timeouts N KEY=SECONDS …           its client worked these out
> excuse N …                         their stacks say that they waited for the one that was found
> asleep SECONDS                     nobody runs: the monitor comes back late
> wait SECONDS                       looks are taken when they come due
"""

import dataclasses

from everstep.core.hangs.clocks import Clock, HangPolicy
from everstep.core.hangs.findings import Cleared, Finding, Hung, Suspected
from everstep.core.hangs.hang import HangDetector
from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE, LimitPolicy, Observed
from everstep.core.hangs.rank_view import Section, View

KEYS = {"heartbeat": HEARTBEAT, "outside": OUTSIDE}


@dataclasses.dataclass
class Page:
    """What a rank's process has written."""

    heartbeat_at: float | None = None
    open: dict[tuple[str, int], float] = dataclasses.field(default_factory=dict)
    closed: dict[tuple[str, int], float] = dataclasses.field(default_factory=dict)
    observed: dict[str, Observed] = dataclasses.field(default_factory=dict)
    state: str = "S"
    cpu_s: float = 0.0
    is_monitoring_off: bool = False


class HangStage:
    """`run` performs one command and returns what was written down."""

    def __init__(self) -> None:
        self.now = 0.0
        self.looks = 0
        self.found: list[tuple[float, Finding]] = []
        self._policy = HangPolicy(
            stopped_s=None, uninterruptible_s=None, limits=LimitPolicy(learns=False)
        )
        self._detector: HangDetector | None = None
        self._pages: dict[int, Page] = {}
        self._waits: set[str] = set()
        self._mixed: set[str] = set()
        self._cold: set[str] = set()
        self._imposed: set[str] = set()
        self._lines: list[str] = []

    @property
    def detector(self) -> HangDetector:
        if self._detector is None:
            self._detector = HangDetector(self._policy)
        return self._detector

    def run(self, command: str) -> str:
        verb, *words = command.split()
        getattr(self, f"_{verb}")(*words)
        lines, self._lines = self._lines, []
        return "\n".join(lines)

    # ---- commands

    def _limits(self, *words: str) -> None:
        given = _limits(words)
        policy = self._policy
        self._policy = dataclasses.replace(
            policy,
            initial_s=given.pop("initial", None),
            stopped_s=given.pop("stopped", None),
            uninterruptible_s=given.pop("kernel", None),
            limits=dataclasses.replace(policy.limits, given=given),
        )

    def _learning(self, *words: str) -> None:
        floors = _limits(words)
        limits = dataclasses.replace(
            self._policy.limits,
            learns=True,
            floor_s=floors.get("floor") or 0.0,
            mixed_floor_s=floors.get("mixed") or 0.0,
        )
        self._policy = dataclasses.replace(self._policy, limits=limits)

    def _spawn(self, *ranks: str) -> None:
        for rank in map(int, ranks):
            self._pages[rank] = Page()
            self.detector.watch(rank, self.now, self.now)

    def _exited(self, *ranks: str) -> None:
        for rank in map(int, ranks):
            del self._pages[rank]
            self.detector.forget(rank)

    def _beat(self, *ranks: str) -> None:
        for rank in map(int, ranks):
            self._pages[rank].heartbeat_at = self.now

    def _open(self, rank: str, *sections: str) -> None:
        for section in sections:
            self._pages[int(rank)].open[_place(section)] = self.now

    def _close(self, rank: str, *sections: str) -> None:
        page = self._pages[int(rank)]
        for section in sections:
            del page.open[_place(section)]
            page.closed[_place(section)] = self.now

    def _sections(self, what: str, *sections: str) -> None:
        kinds = {"wait": self._waits, "mixed": self._mixed, "cold": self._cold}
        (kinds | {"imposed": self._imposed})[what].update(sections)

    def _state(self, rank: str, state: str) -> None:
        self._pages[int(rank)].state = state

    def _cpu(self, rank: str) -> None:
        self._pages[int(rank)].cpu_s += 1.0

    def _steps(self, rank: str, count: str, seconds: str, section: str) -> None:
        page = self._pages[int(rank)]
        before = page.observed.get(section, Observed(0, 0.0))
        longest = max(before.longest_s, float(seconds))
        page.observed[section] = Observed(before.count + int(count), longest)
        page.closed[_place(section)] = self.now

    def _over(self, rank: str) -> None:
        self._pages[int(rank)].is_monitoring_off = True

    def _timeouts(self, rank: str, *words: str) -> None:
        self.detector.set_timeouts(int(rank), _limits(words), self.now)

    def _excuse(self, *ranks: str) -> None:
        self.detector.excuse(map(int, ranks), self.now)

    def _spare(self, seconds: str, *ranks: str) -> None:
        for rank in ranks:
            self.detector.suspend_learned_timeouts(int(rank), float(seconds), self.now)

    def _asleep(self, seconds: str) -> None:
        self.detector.next_deadline()  # it has gone to sleep until then
        self.now += float(seconds)
        self._look()

    def _wait(self, seconds: str) -> None:
        self.advance(float(seconds))

    # ---- the shell's part

    def advance(self, seconds: float) -> None:
        until = self.now + seconds
        while (deadline := self.detector.next_deadline()) is not None and deadline <= until:
            assert deadline > self.now or self.looks == 0, "after a look the next one is later"
            self.now = max(self.now, deadline)
            self._look()
        self.now = until

    def view(self, rank: int) -> View:
        page = self._pages[rank]
        sections = tuple(
            Section(
                name,
                since,
                thread,
                waits=name in self._waits,
                is_mixed=name in self._mixed,
                is_cold=name in self._cold,
                has_own_timeout=name in self._imposed,
            )
            for (name, thread), since in page.open.items()
        )
        threads = {thread for _, thread in (*page.open, *page.closed)}
        first = min(threads, default=0)
        ends = [at for (_, thread), at in page.closed.items() if thread == first]
        is_inside = any(thread == first for _, thread in page.open)
        return View(
            heartbeat_at=page.heartbeat_at,
            sections=sections,
            outside_since=None if is_inside or not ends else max(ends),
            wait_ended_at=max(
                (at for (name, _), at in page.closed.items() if name in self._waits), default=None
            ),
            observed=dict(page.observed),
            state=page.state,
            cpu_s=page.cpu_s,
            is_monitoring_off=page.is_monitoring_off,
        )

    def _look(self) -> None:
        self.looks += 1
        due = self.detector.due(self.now)
        for finding in self.detector.receive({rank: self.view(rank) for rank in due}, self.now):
            self.found.append((self.now, finding))
            self._lines.append(f"{self.now:g} {_told(finding)}")


def _told(finding: Finding) -> str:
    match finding:
        case Hung(rank, _, clock, waiting):
            return f"{rank} hangs: {_ran_out(clock)}" + "".join(
                f"; {other} waits in {where}" for other, where in waiting
            )
        case Suspected(rank, _, clock):
            return f"{rank} is suspect: {_ran_out(clock)}"
        case Cleared(rank):
            return f"{rank} is cleared"
        case _:
            return f"{finding.rank} has no limit"


def _ran_out(clock: Clock) -> str:
    return " ".join(
        filter(None, [clock.mechanism.value, clock.section, f"(timeout {clock.limit_s:.1f} s)"])
    )


def _limits(words: tuple[str, ...]) -> dict[str, float | None]:
    pairs = [word.split("=") for word in words]
    return {KEYS.get(key, key): None if value == "none" else float(value) for key, value in pairs}


def _place(section: str) -> tuple[str, int]:
    name, _, thread = section.partition("/")
    return name, int(thread or 0)
