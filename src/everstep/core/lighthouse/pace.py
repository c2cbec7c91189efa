"""How fast a job steps, and who holds the others up: from what its members' heartbeats say."""

import bisect
import collections
import itertools
import math
import statistics

import msgspec

from everstep.core.messages import MODEL, Effect, Heartbeat
from everstep.core.status.events import EventKind, of_member
from everstep.core.status.ledger import JobTime
from everstep.core.types import MemberId, Quorum

SAMPLE_S = 1.0
RECENT_S = 15.0  # that "now" looks back
# of the history; beyond it every other one goes, and the next ones are twice as far apart
POINTS_MAX = 240

WINDOW_S = 60.0
STEPS_ENOUGH = 10  # in a window
SHARE = 0.1  # of a step's time that the others wait
PEERS_MAX = 100  # that a slow one's sections are compared with


class Pace:
    """Of one history of a job. O(1) a heartbeat. Times are the lighthouse's monotonic ones."""

    def __init__(self, history: str = "") -> None:
        self.history = history
        self._step = -1
        # The step that was heard first. It is that of a checkpoint, where the history has one.
        self._first_step = -1
        self._stepped_at = 0.0
        self._time = JobTime()
        self._saved_at: float | None = None
        self._loss: tuple[int, float] | None = None
        self._recent: collections.deque[tuple[float, int]] = collections.deque(
            maxlen=round(RECENT_S / SAMPLE_S) + 1
        )
        self._points: list[tuple[float, int, float | None]] = []
        self._interval_s = SAMPLE_S

    def heard(self, beat: Heartbeat, now: float) -> None:
        """Of a member of the quorum."""
        if self._first_step < 0:
            self._first_step = beat.step
        if 0 <= beat.step < self._step == self._first_step:
            # That checkpoint has proved damaged, and the history begins with an older one.
            self._step, self._first_step = -1, beat.step
            self._recent.clear()
            self._points.clear()
        if beat.step > self._step:
            self._step, self._stepped_at = beat.step, now
        if beat.step == self._step:
            self._time = beat.job_time
        if beat.saved_s_ago and (self._saved_at is None or now - beat.saved_s_ago > self._saved_at):
            self._saved_at = now - beat.saved_s_ago
        if beat.loss is not None and (self._loss is None or beat.loss[0] >= self._loss[0]):
            self._loss = beat.loss
        if self._recent and now < self._recent[-1][0] + SAMPLE_S:
            return
        self._recent.append((now, self._step))
        if not self._points or now >= self._points[-1][0] + self._interval_s:
            self._points.append(
                (now, self._step, self._loss[1] if self._loss is not None else None)
            )
            if len(self._points) > POINTS_MAX:
                del self._points[1::2]
                self._interval_s *= 2

    def status(self, now: float) -> dict[str, object]:
        """Plain JSON values. `history`: seconds ago, the steps/s up to then and the loss; oldest first."""
        recent = [point for point in self._recent if now - point[0] <= RECENT_S]
        pairs = zip(self._points, self._points[1:], strict=False)
        history = [(after[0], _rate(before[:2], after[:2]), after[2]) for before, after in pairs]
        usual = (
            sorted(rate for _, rate, _ in history)[len(history) // 2] if len(history) >= 3 else None
        )
        return {
            "step": max(0, self._step),
            "step_s_ago": round(now - self._stepped_at, 1) if self._step >= 0 else None,
            "steps_per_s": round(_rate(recent[0], recent[-1]), 3) if len(recent) > 1 else None,
            "usual_steps_per_s": round(usual, 3) if usual is not None else None,
            "loss": _plain(self._loss[1]) if self._loss is not None else None,
            "saved_s_ago": round(now - self._saved_at, 1) if self._saved_at is not None else None,
            "time": msgspec.structs.asdict(self._time),
            "history": [
                [round(now - at, 1), round(rate, 3), _plain(loss)] for at, rate, loss in history
            ],
        }


def _plain(loss: float | None) -> float | str | None:
    """JSON has no NaN, which is the one that people must see."""
    return loss if loss is None or math.isfinite(loss) else str(loss)


def _rate(before: tuple[float, int], after: tuple[float, int]) -> float:
    return (after[1] - before[1]) / (after[0] - before[0])


class _Row(msgspec.Struct):
    began_at: float
    steps: int
    computed: dict[str, int]
    slowest_rank: int | None
    per_step: dict[str, float] = {}  # ms in the last whole window, by section
    per_step_ms: float | None = None  # in all; None: not enough steps
    why_slow: str = ""


class Stragglers:
    """Which group of a quorum computes longer than the others, so that they wait for it in every step.

    Heartbeats say how long a member's training thread has computed in all, in which sections, and how many steps it has
    committed. Over a minute that is the time that it computes a step; waiting for others is no part of it. O(1) a
    heartbeat, and a search once in WINDOW_S for each member.
    """

    def __init__(self) -> None:
        self._rows: dict[MemberId, _Row] = {}
        self._sorted: list[float] = []  # every row's `per_step_ms` that is known
        self._quorum: Quorum | None = None

    def heard(
        self, member: MemberId, beat: Heartbeat, quorum: Quorum | None, now: float
    ) -> list[Effect]:
        # everybody's windows begin anew: what a change costs is nobody's slowness
        if quorum is not self._quorum:
            self._rows, self._sorted, self._quorum = {}, [], quorum
        row = self._rows.get(member)
        if row is None:
            self._rows[member] = _Row(now, beat.steps, beat.computed_ms, beat.slowest_rank)
            return []
        if now < row.began_at + WINDOW_S:
            return []
        steps = beat.steps - row.steps
        step_ms = (now - row.began_at) * 1e3 / max(steps, 1)
        if row.per_step_ms is not None:
            del self._sorted[bisect.bisect_left(self._sorted, row.per_step_ms)]
        row.per_step_ms = None
        if steps >= STEPS_ENOUGH:
            row.per_step = {
                name: (ms - row.computed.get(name, 0)) / steps
                for name, ms in beat.computed_ms.items()
            }
            row.per_step_ms = sum(row.per_step.values())
            bisect.insort(self._sorted, row.per_step_ms)
        row.began_at, row.steps, row.computed = now, beat.steps, beat.computed_ms
        row.slowest_rank = beat.slowest_rank
        was_slow, row.why_slow = row.why_slow, self._why_slow(row, step_ms)
        if was_slow or not row.why_slow:
            return []
        return [of_member(EventKind.GROUP_SLOW, member, evidence=row.why_slow)]

    def _why_slow(self, row: _Row, step_ms: float) -> str:
        """ "" where it is not, or where that, or what the others do, is not known."""
        if row.per_step_ms is None or len(self._sorted) < 2:
            return ""
        middle = (len(self._sorted) - 1) // 2  # of the others: the median of all without this one
        usual_ms = self._sorted[
            middle + (bisect.bisect_left(self._sorted, row.per_step_ms) <= middle)
        ]
        if row.per_step_ms - usual_ms < SHARE * step_ms:
            return ""
        peers = [
            peer.per_step
            for peer in itertools.islice(self._rows.values(), PEERS_MAX)
            if peer is not row
        ]
        more = {
            n: ms - statistics.median(p.get(n, 0.0) for p in peers or [{}])
            for n, ms in row.per_step.items()
        }
        where = max(more, key=more.__getitem__)
        rank = (
            "" if row.slowest_rank is None or where == MODEL else f" on its rank {row.slowest_rank}"
        )
        return (
            f"it computes for {row.per_step_ms:.0f} ms a step, the others for {usual_ms:.0f} ms, and wait for it; "
            f"the difference is in {where}{rank}"
        )

    def status(self) -> dict[str, str]:
        """Groups that are slow now, and why."""
        return {
            member.replica_id: row.why_slow for member, row in self._rows.items() if row.why_slow
        }
