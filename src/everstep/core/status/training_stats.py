"""Measures a job's speed, loss and checkpoints from the members' heartbeats, for its status."""

import collections
import itertools
import statistics
from collections.abc import Hashable
from typing import NamedTuple

import msgspec

from everstep.core.full_speed import FullSpeed
from everstep.core.ledger import JobTime
from everstep.core.losses import Loss
from everstep.core.messages import Heartbeat, LoopProgress
from everstep.core.status.job_anomalies import JobAnomalies
from everstep.core.status.loop_position import loop_entries
from everstep.core.status.loss_curve import LossCurve
from everstep.core.status.saves import Saves
from everstep.core.status.stall_time import STALLED_S, StallTime
from everstep.core.status.starts import Starts
from everstep.core.status.usual_speed import UsualSpeed
from everstep.core.types import BoundedDict

# The job's step is sampled this often.
SAMPLE_S = 1.0
# The current speed is the average over this long.
RECENT_S = 15.0
# The job's status includes a *graph* of the speed over time, with at most this many points. When
# the graph is full, every other point is dropped, and the next ones are twice as far apart.
POINTS_MAX = 240
# A median over the graph needs at least this many points.
POINTS_MIN = 3
# If steps take longer than this, too few fit into RECENT_S, so the speed comes from their
# durations.
SLOW_STEP_S = 2.0
# The current speed is then the average over this many steps.
RECENT_SLOW_STEPS = 3
DURATIONS_MAX = 200
# The usual speeds of this many stages and sizes are kept.
USUAL_SPEEDS_MAX = 100
# No heartbeat has reported a step yet.
_NO_STEP = -1


class _Sample(NamedTuple):
    at: float
    step: int


class _Point(NamedTuple):
    """A point of the graph."""

    at: float
    step: int
    # The number of groups that trained at that time.
    groups: int


class TrainingStats:
    """Tracks a job's steps, loss and checkpoints since it began at step 0 or from a checkpoint.

    A heartbeat costs O(1). Times are on the lighthouse's monotonic clock.
    """

    def __init__(self, history: str = "") -> None:
        # The id of the job's history that is measured.
        self.history = history
        self._step = _NO_STEP
        # The first step that a heartbeat reported. After a resume, it is the checkpoint's step.
        self._first_step = _NO_STEP
        self._stepped_at = 0.0
        # The seconds since the job's first step, split by what they were spent on.
        self._job_time = JobTime()
        # Each member reports how fast it has seen the job step with all its groups. This is the
        # best of those reports: the one with the most groups, and among those the one that was
        # measured over the most steps.
        self._full_speed = FullSpeed()
        self.saves = Saves()
        self.anomalies = JobAnomalies()
        # The position that the members at the job's newest step have reported.
        self._loop: LoopProgress | None = None
        self.losses = LossCurve()
        self.stalls = StallTime()
        self._starts = Starts()
        # The job has ended on purpose, so a next history is another training.
        self.has_ended = False
        # The graph of the earlier histories: each point's time, and the steps a second before it.
        self._earlier_graph: list[tuple[float, float]] = []
        # These are the samples of the last RECENT_S.
        self._recent: collections.deque[_Sample] = collections.deque(
            maxlen=round(RECENT_S / SAMPLE_S) + 1
        )
        self._points: list[_Point] = []
        self._point_interval_s = SAMPLE_S
        # The durations of the latest steps in seconds, as estimated from heartbeats.
        self._durations: collections.deque[float] = collections.deque(maxlen=DURATIONS_MAX)
        # The current stage, as given to `note_stage`, and the number of groups that train.
        self._stage: Hashable = None
        self._groups = 1
        # Each stage and number of groups has its own usual speed, which applies again when the job
        # returns to it.
        self._usual_speeds: dict[tuple[Hashable, int], UsualSpeed] = BoundedDict(USUAL_SPEEDS_MAX)
        self._usual_speed = self._usual_speeds[self._stage, self._groups] = UsualSpeed()

    def for_next_history(self, history: str, now: float, step: int = 0) -> TrainingStats:
        """Return the stats of the history that follows from this step. The curves continue."""
        stats = TrainingStats(history)
        stats.saves.inherit(self.saves, now)
        graph = self._graph()
        if not self.has_ended:
            stats.losses = self.losses
            stats.losses.note_new_history()
            stats.stalls.listed = self.stalls.listed
            stats._starts = self._starts
            stats._earlier_graph = self._earlier_graph + [(it.at, rate) for it, rate in graph]
            if len(stats._earlier_graph) > POINTS_MAX:
                del stats._earlier_graph[1::2]
        stats._starts.begin(now, step, self._step, self._usual_rate(graph))
        return stats

    def record_heartbeat(self, beat: Heartbeat, now: float, groups: int = 1) -> None:
        """Note the heartbeat of a member of the quorum. `groups` is the quorum's size."""
        self._select_usual_speed(self._stage, groups)
        self._note_step(beat, now)
        self.stalls.record_heartbeat(beat, now)
        self.saves.record_heartbeat(beat, now)
        self._note_full_speed(beat.full_speed)
        self._note_loss(beat, now)
        if not self._recent or now >= self._recent[-1].at + SAMPLE_S:
            self._sample(groups, now)

    def note_stage(self, stage: Hashable) -> None:
        """Note what the job's speed depends on, such as its training stage and its nodes."""
        self._select_usual_speed(stage, self._groups)

    def _select_usual_speed(self, stage: Hashable, groups: int) -> None:
        if (stage, groups) == (self._stage, self._groups):
            return
        self._stage = stage
        self._groups = groups
        self._usual_speed.note_break()
        self._usual_speed = self._usual_speeds.pop((stage, groups), UsualSpeed())
        self._usual_speeds[stage, groups] = self._usual_speed

    def note_restart(self) -> None:
        """Keep the time until the next step out of the current speed, since all workers restart."""
        self._recent.clear()
        self._first_step = self._step
        self._usual_speed.note_break()
        self.losses.note_restart()

    def record_leaver_heartbeat(self, beat: Heartbeat, now: float) -> None:
        """Note the heartbeat of a group that left the quorum. It may have made the last step."""
        self._note_step(beat, now)
        self.saves.record_heartbeat(beat, now)
        self._note_loss(beat, now)

    def _note_step(self, beat: Heartbeat, now: float) -> None:
        # `_first_step` is negative before the first heartbeat. It stays negative if a faulty member
        # reports a negative step, and the next heartbeat then sets it again.
        if self._first_step < 0:
            self._first_step = beat.step
        is_still_at_start = self._step == self._first_step
        if is_still_at_start and 0 <= beat.step < self._first_step:
            # The job was to resume from the checkpoint of `_first_step`. That checkpoint has proved
            # damaged, and the job resumes from an older one. So start measuring again, with this
            # heartbeat as the first one.
            self._step = _NO_STEP
            self._first_step = beat.step
            self._recent.clear()
            self._points.clear()
            self._loop = None
        # A group that has just rejoined may not know its position yet.
        if beat.step > self._step or (beat.step == self._step and beat.loop is not None):
            self._loop = beat.loop
        if beat.step > self._step:
            lost_s = self._current_stall_s(now) if now > self._stepped_at + STALLED_S else 0.0
            self.stalls.note_step(lost_s, self._job_time, now)
            # If `_first_step` is 100, the time until step 101 includes the job's start. So the
            # durations are recorded only from step 101 on.
            if self._step > self._first_step:
                self._durations.append((now - self._stepped_at) / (beat.step - self._step))
            if beat.step > self._first_step:
                self._usual_speed.note_step(beat.step, now)
            self._step = beat.step
            self._stepped_at = now
        has_stepped = beat.steps > 0 or self._step > self._first_step
        self._starts.note_step(beat.step, has_stepped=has_stepped, now=now)
        if beat.step == self._step:
            # The members' clocks may differ, or be set. The job's beginning must not move.
            began_at = self._job_time.began_at or beat.job_time.began_at
            if beat.job_time.began_at:
                until = began_at + beat.job_time.wall_s
                self._job_time = msgspec.structs.replace(
                    beat.job_time, began_at=began_at, until=until
                )
                self.stalls.note_totals(self._job_time)

    def _current_stall_s(self, now: float) -> float:
        if self._step == self._first_step or self._step == _NO_STEP:
            return 0.0
        if self._usual_speed.slow_since is None:
            expected = self._usual_rate(self._graph())
        else:
            expected = self._usual_speed.recent_steps_per_s
        return self.stalls.current_s(self._stepped_at, expected, now)

    def _graph(self) -> list[tuple[_Point, float]]:
        """Pair each point with the steps a second since the previous point."""
        return [(after, _rate(before, after)) for before, after in itertools.pairwise(self._points)]

    def _note_full_speed(self, reported: FullSpeed) -> None:
        best = self._full_speed
        if reported.steps_per_s and (reported.groups, reported.steps) > (best.groups, best.steps):
            self._full_speed = reported

    def _note_loss(self, beat: Heartbeat, now: float) -> None:
        if beat.loss is not None:
            peak = beat.peak_loss and Loss(*beat.peak_loss)
            self.losses.record(Loss(*beat.loss), peak, now, beat.nonfinite_since)

    def _sample(self, groups: int, now: float) -> None:
        """Record the step for the current speed, and add a point to the graph if one is due."""
        self._recent.append(_Sample(now, self._step))
        if not self._points or now >= self._points[-1].at + self._point_interval_s:
            self._points.append(_Point(now, self._step, groups))
            if len(self._points) > POINTS_MAX:
                del self._points[1::2]
                self._point_interval_s *= 2

    def status(self, now: float) -> dict[str, object]:
        """Return the entry "pace" of the job's status, as plain JSON values.

        "steps_per_s" is the speed of the last moments. "usual_steps_per_s" is the usual speed with
        all groups, for comparison. The key "history" has the graph, oldest first. Each point has
        its age in seconds, and the steps per second since the previous point.
        """
        graph = self._graph()
        speeds = self._earlier_graph + [(point.at, rate) for point, rate in graph]
        saved_at = self.saves.saved_at
        return {
            "step": max(0, self._step),
            "step_s_ago": round(now - self._stepped_at, 1) if self._step > _NO_STEP else None,
            "steps_per_s": _rounded(self._current_rate(now)),
            "usual_steps_per_s": _rounded(self._usual_rate(graph)),
            "former_steps_per_s": _rounded(self._usual_speed.former_steps_per_s),
            "slowdown": self.slowdown(now),
            **self.losses.status(now),
            "saved_s_ago": round(now - saved_at, 1) if saved_at is not None else None,
            "saves_to": self.saves.folder,
            "save_failure": self.saves.failure(now),
            **self.anomalies.status(self._step),
            **loop_entries(self._loop),
            "time": msgspec.structs.asdict(self._job_time),
            "stalls": self.stalls.status(now) | {"current_s": self._current_stall_s(now)},
            "starts": self._starts.status(now),
            "history": [[round(now - at, 1), round(rate, 3)] for at, rate in speeds],
        }

    @property
    def learned_steps_per_s(self) -> float | None:
        """The usual speed of the current stage and size, once enough steps have shown it."""
        return self._usual_speed.steps_per_s

    def slowdown(self, now: float) -> dict[str, float | None] | None:
        """Return the figures of a lasting slowdown, or None if there is none."""
        speed = self._usual_speed
        if speed.slow_since is None:
            return None
        return {
            "steps_per_s": _rounded(speed.recent_steps_per_s),
            "usual_steps_per_s": _rounded(speed.steps_per_s),
            "found_s_ago": round(now - speed.slow_since, 1),
        }

    @property
    def _has_slow_steps(self) -> bool:
        return bool(self._durations) and statistics.median(self._durations) > SLOW_STEP_S

    def _current_rate(self, now: float) -> float | None:
        """Return the steps a second of the last moments, or None if too little is known."""
        if not self._has_slow_steps:
            recent = [sample for sample in self._recent if now - sample.at <= RECENT_S]
            return _rate(recent[0], recent[-1]) if len(recent) > 1 else None
        latest = list(self._durations)[-RECENT_SLOW_STEPS:]
        # If the step under way has taken longer than the last complete one, it replaces that one.
        # So the speed falls while the job is stalled.
        latest[-1] = max(latest[-1], now - self._stepped_at)
        return 1 / statistics.mean(latest)

    def _usual_rate(self, graph: list[tuple[_Point, float]]) -> float | None:
        """Return the job's usual steps a second, or None if too little is known.

        `graph` pairs each point with the steps a second since the previous point. The answer comes
        from the first of these sources that applies:

        1. The speed that the members report, if this lighthouse has hardly seen the job step with
           all its groups. It may have started only after a group had failed.
        2. The UsualSpeed of the current stage with all groups.
        3. Nothing, if an earlier stage has one, since the remaining sources describe that stage.
        4. The median duration of a step, if steps take longer than SLOW_STEP_S.
        5. The median speed in the graph.
        """
        most_groups_ever = self._full_speed.groups
        points_with_all_groups = [
            point for point, rate in graph if rate > 0 and point.groups >= most_groups_ever
        ]
        has_hardly_seen_all_groups = len(points_with_all_groups) < POINTS_MIN
        reported_by_members = self._full_speed.steps_per_s
        if has_hardly_seen_all_groups and reported_by_members:
            return reported_by_members
        stepping = [(point.groups, rate) for point, rate in graph if rate > 0]
        # This is the largest number of groups that at least POINTS_MIN points have reached. If the
        # points have 2, 4, 4, 4 and 5 groups, it is 4. So a long shortage sets no usual speed.
        all_groups = self._groups
        if len(stepping) >= POINTS_MIN:
            all_groups = sorted(groups for groups, _ in stepping)[-POINTS_MIN]
        learned = {key: it.steps_per_s for key, it in self._usual_speeds.items() if it.steps_per_s}
        if (self._stage, all_groups) in learned:
            return learned[self._stage, all_groups]
        if any(stage != self._stage for stage, _ in learned):
            return None
        if self._has_slow_steps:
            return 1 / statistics.median(self._durations)
        if len(stepping) < POINTS_MIN:
            return None
        return statistics.median_high(rate for groups, rate in stepping if groups >= all_groups)


def _rounded(steps_per_s: float | None) -> float | None:
    """Round a speed. A low one keeps more decimals, so that very slow steps do not give 0."""
    if steps_per_s is None:
        return None
    return round(steps_per_s, 3 if steps_per_s >= 0.1 else 6)


def _rate(before: _Sample | _Point, after: _Sample | _Point) -> float:
    """Return the steps a second between the two."""
    return (after.step - before.step) / (after.at - before.at)
