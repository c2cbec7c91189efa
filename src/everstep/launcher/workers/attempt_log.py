"""Times each attempt of the workers of a job without replica groups (core/status/attempts.py).

The agent sends these times to the lighthouse, which computes the job's goodput from them. A *stage*
is the training of one es.MemoryCheckpointer name.

The steps have two sources. A checkpointer knows the script's own step, so its count is used from
the moment that it exists. The optimizer's hook counts the steps of a script without a checkpointer,
and any steps after a checkpointer's loop.
"""

import collections
import threading
import time
from collections.abc import Sequence

import msgspec

from everstep.core.losses import Loss
from everstep.core.memory.history import StagePhase
from everstep.core.node_reports import AttemptReport, NodeReport
from everstep.core.rendezvous.node_messages import RoundInfo
from everstep.launcher.workers.memory_server import MemoryServer
from everstep.monitor.progress_file import RankProgress
from everstep.monitor.step_probe import CountedSteps

# The earlier attempts are sent again at this interval, for a lighthouse that has restarted.
REPEAT_S = 30.0
ATTEMPTS_KEPT_MAX = 50


class AttemptTimer:
    """Times one attempt on this node. Any thread may call the methods."""

    def __init__(self, round_: RoundInfo, memory: MemoryServer) -> None:
        self._memory = memory
        self._launched_at = time.monotonic()
        # The lock guards the remaining fields.
        self._lock = threading.Lock()
        self._report = AttemptReport(round=str(round_.round), nodes=round_.size)
        # One rank's progress in each training stage, by the time at which the stage began.
        self._stages: dict[float, RankProgress] = {}
        # The steps that the hook has seen after each stage's loop.
        self._steps_after_loops: dict[float, int] = {}

    @property
    def report(self) -> AttemptReport:
        return msgspec.structs.replace(self._report, age_s=self._since_launch(time.monotonic()))

    def note_steps(self, ranks: Sequence[CountedSteps]) -> None:
        """Update the report's steps. `ranks` has the optimizer hook's count in each worker."""
        counted = max(ranks, default=CountedSteps())
        with self._lock:
            # After the workers' exit, the MemoryServer may describe those of the next attempt.
            if self._report.exited_s is not None:
                return
            if in_stage := self._memory.progress():
                self._note_progress(in_stage, counted)
            if self._stages:
                self._note_stages(counted)
            elif counted.steps > self._report.steps:
                self._note_count(counted, step=counted.steps)

    def note_end(self, *, have_workers_exited: bool) -> None:
        """Note that the workers are being stopped or, with `have_workers_exited`, are all gone."""
        with self._lock:
            now_s = self._since_launch(time.monotonic())
            if self._report.ended_s is None:
                self._change(ended_s=now_s)
            if self._report.exited_s is None and have_workers_exited:
                self._change(exited_s=now_s)

    def _note_progress(self, ranks: Sequence[RankProgress], counted: CountedSteps) -> None:
        """Take the ranks' progress in the latest stage. The script may train on after its loop."""
        stage = ranks[0].began_at
        self._stages[stage] = ranks[0]
        # The script may report its loss on some ranks only.
        if rank := next((it for it in ranks if it.has_loss), None):
            self._change(
                losses=(Loss(rank.loss_step, rank.loss), Loss(rank.peak_step, rank.peak)),
                nonfinite_since=rank.nonfinite_since if rank.is_loss_nonfinite else None,
                checks_weights=rank.checks_weights,
            )
        if all(rank.has_left_loop for rank in ranks):
            in_loops = max(rank.counted_until_left for rank in ranks)
            self._steps_after_loops[stage] = max(0, counted.steps - in_loops)

    def _note_stages(self, counted: CountedSteps) -> None:
        stages = list(self._stages.values())
        latest = stages[-1]
        stepped = [stage for stage in stages if stage.steps] or [latest]
        last_at = stepped[-1].last_step_at
        if self._steps_after_loops.get(latest.began_at):
            last_at = counted.last_at
        steps = sum(stage.steps for stage in stages) + sum(self._steps_after_loops.values())
        step = latest.step + self._steps_after_loops.get(latest.began_at, 0)
        self._note_count(CountedSteps(steps, stepped[0].first_step_at or last_at, last_at), step)
        self._change(
            has_checkpointer=True,
            is_restoring=latest.phase is StagePhase.RESUMING,
            restore_s=stepped[0].restore_s_until(time.monotonic()),
            loader_s=stepped[0].loader_s,
            repeated=self._memory.log.repeated_steps,
        )

    def _note_count(self, counted: CountedSteps, step: int) -> None:
        self._change(
            steps=counted.steps,
            step=step,
            first_step_s=self._since_launch(counted.first_at),
            last_step_s=self._since_launch(counted.last_at),
        )

    def _since_launch(self, at: float) -> float:
        return max(0.0, at - self._launched_at)

    def _change(self, **fields: object) -> None:
        self._report = msgspec.structs.replace(self._report, **fields)


class AttemptLog:
    """This node's latest attempts. Any thread may call the methods."""

    def __init__(self) -> None:
        self._timers: collections.deque[AttemptTimer] = collections.deque(maxlen=ATTEMPTS_KEPT_MAX)
        self._repeat_at = 0.0

    def begin(self, round_: RoundInfo, memory: MemoryServer) -> AttemptTimer:
        self._timers.append(AttemptTimer(round_, memory))
        self._repeat_at = 0.0
        return self._timers[-1]

    def take_reports(self) -> tuple[AttemptReport, ...]:
        """Return the latest attempt and, once in REPEAT_S, the earlier ones before it."""
        timers = list(self._timers)
        if time.monotonic() < self._repeat_at:
            return (timers[-1].report,)
        self._repeat_at = time.monotonic() + REPEAT_S
        return tuple(timer.report for timer in timers)

    def take_idle_report(self) -> NodeReport | None:
        """Return a report if one is due while the node has no workers, and so no StepWatch."""
        if not self._timers or time.monotonic() < self._repeat_at:
            return None
        latest = self._timers[-1].report
        if latest.exited_s is None:
            return None
        return NodeReport(round=latest.round, attempts=self.take_reports())
