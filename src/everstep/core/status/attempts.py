"""Works out what each restart has cost a job without replica groups.

An *attempt* is one run of all workers. The time between the last step of one attempt and the
start of the first step of the next is lost, and so are the steps that are repeated:

    last step    failure noticed    workers gone    workers launched          first step
        |-- detection --|-- shutdown --|-- waiting --|-- setup, restore --|------|

Every node reports each attempt (launcher/workers/attempt_log.py), so a new lighthouse learns of the
earlier ones too. The reports hold only durations, and the nodes' clocks need not agree.
"""

import collections
import statistics
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

import msgspec

from everstep.core.node_reports import AttemptReport

ATTEMPTS_MAX = 1000
ATTEMPTS_SHOWN_MAX = 30
# The times of this many of an attempt's latest reported steps are kept. Others are interpolated.
POINTS_MAX = 400
# The usual length of a step comes from this many reports after an attempt's first step.
FIRST_POINTS = 10


class Cost(NamedTuple):
    """The seconds that were lost in each phase of a restart."""

    detection: float = 0.0
    shutdown: float = 0.0
    waiting: float = 0.0
    # This includes the time by which the first step exceeds a usual one, as for compiling.
    setup: float = 0.0
    restore: float = 0.0
    loader: float = 0.0
    repeated: float = 0.0

    def plus(self, other: Cost) -> Cost:
        return Cost(*map(sum, zip(self, other, strict=True)))

    def as_json(self) -> dict[str, float]:
        return {phase: round(seconds, 3) for phase, seconds in self._asdict().items()}


class _Point(NamedTuple):
    steps: int
    at: float


class _Attempt:
    """What all nodes have reported of one attempt. Times are on the lighthouse's clock."""

    def __init__(self, report: AttemptReport, now: float) -> None:
        self.launched_at = now - report.age_s
        # This is the report of the node that has come furthest.
        self.report = report
        self.first_step_at = self.launched_at
        self.last_step_at = self.launched_at
        # The usual length of a step, or 0 until two reported steps can be compared.
        self.step_s = 0.0
        self.ended_at: float | None = None
        self.exited_at: float | None = None
        self._points: collections.deque[_Point] = collections.deque(maxlen=POINTS_MAX)

    def note(self, report: AttemptReport, now: float) -> None:
        launched_at = now - report.age_s
        if report.ended_s is None and report.steps > self.report.steps:
            # The workers have outlived a broken connection, or a node that they do not need.
            self.ended_at = None
            self.exited_at = None
        if report.ended_s is not None:
            self.ended_at = max(self.ended_at or launched_at, launched_at + report.ended_s)
        if report.exited_s is not None:
            self.exited_at = max(self.exited_at or launched_at, launched_at + report.exited_s)
        if (report.has_checkpointer, report.steps) < (
            self.report.has_checkpointer,
            self.report.steps,
        ):
            return
        if report.has_checkpointer and not self.report.has_checkpointer:
            # Any steps so far were part of the script's setup.
            self._points.clear()
            self.last_step_at = self.launched_at
        # The ranks wait for the one whose restore takes longest.
        restore_s = max(report.restore_s, self.report.restore_s)
        loader_s = max(report.loader_s, self.report.loader_s)
        self.report = msgspec.structs.replace(report, restore_s=restore_s, loader_s=loader_s)
        if report.steps and not self._points:
            self._add_point(1, launched_at + report.first_step_s)
            self.first_step_at = self.last_step_at
        if report.steps and report.steps > self._points[-1].steps:
            self._add_point(report.steps, launched_at + report.last_step_s)

    def _add_point(self, steps: int, at: float) -> None:
        self.last_step_at = max(self.last_step_at, at)
        self._points.append(_Point(steps, self.last_step_at))
        if 1 < len(self._points) <= FIRST_POINTS:
            self.step_s = statistics.median_low(map(_seconds_per_step, pairwise(self._points)))

    def time_after(self, steps: int) -> float:
        """Return when this many steps were complete. For 0, that is when the first one began."""
        if steps == 0:
            restored_at = min(self.launched_at + self.report.restore_s, self.first_step_at)
            return max(restored_at, self.first_step_at - self.step_s)
        for after, before in pairwise([*reversed(self._points), _Point(1, self.first_step_at)]):
            if before.steps < steps:
                return after.at - (after.steps - steps) * _seconds_per_step((before, after))
        return self.first_step_at

    def noticed_at(self, until: float) -> float:
        """Return when the attempt's failure was noticed, or `until` if no node has said so."""
        return max(self.last_step_at, until if self.ended_at is None else min(self.ended_at, until))

    def cost_of_start(self, until: float) -> Cost:
        """Return the time from the launch to the first step's start, or else to the failure."""
        ready_at = self.time_after(0) if self.report.steps else self.noticed_at(until)
        restore_s = min(self.report.restore_s, ready_at - self.launched_at)
        loader_s = min(self.report.loader_s, restore_s)
        setup_s = ready_at - self.launched_at - restore_s
        return Cost(setup=setup_s, restore=restore_s - loader_s, loader=loader_s)

    def cost_of_end(self, until: float) -> Cost:
        """Return the time from the last step to `until`, when the next attempt is launched."""
        noticed_at = self.noticed_at(until)
        exited_at = max(noticed_at, until if self.exited_at is None else min(self.exited_at, until))
        silence_s = noticed_at - self.last_step_at if self.report.steps else 0.0
        # The failure has interrupted a step.
        unfinished_s = min(silence_s, self.step_s)
        return Cost(
            detection=silence_s - unfinished_s,
            shutdown=exited_at - noticed_at,
            waiting=max(0.0, until - exited_at),
            repeated=unfinished_s,
        )


class Attempts:
    """The attempts of one run of a job. Times are on the monotonic clock."""

    def __init__(self) -> None:
        self._by_round: dict[str, _Attempt] = {}
        self._latest: _Attempt | None = None

    def record_report(self, report: AttemptReport, now: float) -> None:
        attempt = self._by_round.get(report.round)
        if attempt is None:
            attempt = self._by_round[report.round] = _Attempt(report, now)
            ordered = sorted(self._by_round.values(), key=lambda it: it.launched_at)
            self._by_round = {it.report.round: it for it in ordered[-ATTEMPTS_MAX:]}
            self._latest = ordered[-1]
        attempt.note(report, now)

    @property
    def latest(self) -> AttemptReport | None:
        return None if self._latest is None else self._latest.report

    @property
    def step_s(self) -> float:
        """The usual length of a step in the latest attempt, or 0 if that is not known."""
        return 0.0 if self._latest is None else self._latest.step_s

    def note_all_exited(self, now: float) -> None:
        """Note that no node of the latest attempt is connected, so none can report its end."""
        if self._latest is not None and self._latest.exited_at is None:
            self._latest.ended_at = self._latest.ended_at or now
            self._latest.exited_at = now

    def status(self, now: float, until: float) -> dict[str, object] | None:
        """Return plain JSON values, or None before the first step. Time is lost up to `until`."""
        everything = list(self._by_round.values())
        stepped = [attempt for attempt in everything if attempt.report.steps]
        if not stepped:
            return None
        attempts = everything[everything.index(stepped[0]) :]
        latest = attempts[-1]
        costs = _costs(attempts, until)
        lost = Cost(*map(sum, zip(*costs, strict=True)))
        counted_until = latest.last_step_at if latest.report.steps else latest.noticed_at(until)
        rows = [
            {
                "round": attempt.report.round,
                "launched_s_ago": now - attempt.launched_at,
                "first_step_s_ago": now - attempt.first_step_at if attempt.report.steps else None,
                "last_step_s_ago": now - attempt.last_step_at if attempt.report.steps else None,
                "ended_s_ago": None if attempt.ended_at is None else now - attempt.ended_at,
                "is_restoring": attempt.report.is_restoring,
                "cost_s": None if attempt is attempts[0] else cost.as_json(),
            }
            for attempt, cost in list(zip(attempts, costs, strict=True))[-ATTEMPTS_SHOWN_MAX:]
        ]
        report = stepped[-1].report
        return {
            "step": report.step,
            "step_s_ago": round(now - stepped[-1].last_step_at, 1),
            "has_checkpointer": any(attempt.report.has_checkpointer for attempt in attempts),
            "are_repeats_known": all(it.report.repeated is not None for it in stepped[1:]),
            "counts_from_restart": len(stepped) > 1
            and report.repeated is None
            and report.step == report.steps,
            "wall_s": counted_until - attempts[0].time_after(0),
            "lost_s": lost.as_json(),
            # This much more is lost if the latest attempt makes no further step.
            "at_stake_s": latest.cost_of_end(until).as_json(),
            "newest": rows,
        }


def _costs(attempts: Sequence[_Attempt], until: float) -> list[Cost]:
    """Return the cost of the restart that has led to each attempt. The first has none."""
    costs = [Cost()]
    # The earlier attempts, each with the number of its steps that no restart has lost. A resume
    # repeats the newest steps, which may be from several attempts.
    kept: list[tuple[_Attempt, int]] = []
    ends = [*(attempt.launched_at for attempt in attempts[2:]), until]
    for (before, attempt), end in zip(pairwise(attempts), ends, strict=False):
        if before.report.steps:
            kept.append((before, before.report.steps))
        # After an attempt without a step, the next one reports the same repeated steps again.
        repeated = (attempt.report.repeated or 0) if attempt.report.steps else 0
        repeated_s = 0.0
        while repeated and kept:
            earlier, steps = kept.pop()
            remaining = max(0, steps - repeated)
            repeated -= steps - remaining
            repeated_s += earlier.time_after(steps) - earlier.time_after(remaining)
            if remaining:
                kept.append((earlier, remaining))
        cost = before.cost_of_end(attempt.launched_at).plus(attempt.cost_of_start(end))
        costs.append(cost.plus(Cost(repeated=repeated_s)))
    return costs


def _seconds_per_step(pair: tuple[_Point, _Point]) -> float:
    before, after = pair
    return (after.at - before.at) / (after.steps - before.steps)
