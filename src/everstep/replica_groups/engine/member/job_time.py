"""Adds up how the whole job has spent its time, in order to compute the goodput.

The *goodput* is the fraction of the job's time that went into training. It excludes failures,
waits, and the steps that a restart has lost. While only 3 of 4 groups train, a second counts as
0.75 s.

The seconds come from this member's Stopwatch. The totals are part of the state that joiners take
over and that checkpoints store, so they survive all restarts of the job.

The wall clock measures only the time from a checkpoint to its resume, and from a donor to its
joiner. So setting it while the job runs changes nothing.
"""

import collections
import time
from collections.abc import Callable

import msgspec

from everstep.core.ledger import JobTime, Spent
from everstep.core.member.stopwatch import Stopwatch

# `steps_per_s` averages over this many steps.
RECENT_STEPS = 50
# The totals follow the wall clock when it is this far from them.
CLOCK_DRIFT_MAX_S = 0.1


class JobTimes:
    """The job's totals of training time and lost time. They outlive each start of the Manager.

    Any thread may call `goodput` and `steps_per_s`. The rest belongs to the training thread.
    """

    def __init__(self, wall_clock: Callable[[], float] = time.time) -> None:
        self._wall_clock = wall_clock
        self._stopwatch: Stopwatch | None = None
        # The totals of the whole job.
        self._time = JobTime()
        # A `Spent` is a reading of this process's stopwatch. This one was taken at the most recent
        # update of `_time`. The next update adds what the stopwatch has counted since.
        self._spent_at_update = Spent()
        # When that update was, on the monotonic clock.
        self._updated_at = 0.0
        # The fraction of the job's groups that made the most recent step.
        self._fraction_of_groups = 1.0
        self._stepped_at: collections.deque[float] = collections.deque(maxlen=RECENT_STEPS + 1)

    def begin(self, stopwatch: Stopwatch) -> None:
        """Read from this stopwatch from now on. Each start of the Manager has a new one."""
        self._stopwatch = stopwatch
        self._spent_at_update = Spent()
        self._publish()

    def step_committed(self, share: float, groups: int = 1) -> None:
        """Add the time up to the end of this step.

        If 3 of the job's 4 groups have made the step, `groups` is 3 and `share` is 0.75.
        """
        self._fraction_of_groups = share
        now = time.monotonic()
        if self._stopwatch is not None:
            took_s = now - self._stepped_at[-1] if self._stepped_at else 0.0
            # `full_speed` is the job's speed with the most groups it has had. If that was 4 groups,
            # `after` ignores a step that only 3 have made.
            self._stopwatch.full_speed = self._stopwatch.full_speed.after(groups, took_s)
        self._stepped_at.append(now)
        # `began_at` is 0 until the job's first step has been added.
        if self._time.began_at and not self._time.is_stopped:
            self._add_new_time()
        else:
            self._add_first_step()
        self._publish()

    def goodput(self) -> float:
        """Return the fraction of the job's time that has gone into steps which count."""
        job_time = self._time
        return job_time.goodput(job_time.until)

    def steps_per_s(self) -> float:
        """Return the rate of the last RECENT_STEPS steps, or 0.0 before the second step."""
        times = self._stepped_at.copy()
        intervals = len(times) - 1
        return intervals / (times[-1] - times[0]) if intervals > 0 else 0.0

    def stop(self) -> None:
        """Count no time until the next step, since the script ends on purpose."""
        self._add_new_time()
        self._time = msgspec.structs.replace(self._time, is_stopped=True)

    def state_dict(self, *, is_stopping: bool = False) -> list[float]:
        """Return the totals. With `is_stopping`, the job is about to end on purpose."""
        self._add_new_time()
        *totals, is_stopped = msgspec.structs.astuple(self._time)
        return [*totals, True] if is_stopped or is_stopping else totals

    def load_state_dict(self, state: object, *, is_from_checkpoint: bool = False) -> None:
        """Replace the job's totals with those from a peer or a checkpoint.

        The time since they were saved counts as lost, to the transfer or to the job's restart,
        unless the job was stopped on purpose.
        """
        spent = self._spent_now()
        loaded = msgspec.convert(state, JobTime)
        at = self._wall_clock()
        self._update(
            loaded.resumed(at) if is_from_checkpoint else loaded.taken_over(spent, at), spent
        )
        # The next heartbeat must carry the loaded time, or the lighthouse would use the old value.
        self._publish()

    def _publish(self) -> None:
        """Have the heartbeats carry the current totals."""
        if self._stopwatch is not None:
            self._stopwatch.job_time = self._time

    def _add_first_step(self) -> None:
        """Add the job's first step, or the first after a stop. The start-up is no lost time."""
        spent = self._spent_now()
        training_ms = max(0, spent.training_ms - self._spent_at_update.training_ms)
        at = self._wall_clock()
        before = self._time.ending_at(at - training_ms / 1e3)
        self._update(before.after(Spent(), Spent(training_ms), share=1.0, at=at), spent)

    def _add_new_time(self) -> None:
        """Add the time since the last update. None counts before the first step or after a stop."""
        if not self._time.began_at or self._time.is_stopped:
            return
        spent = self._spent_now()
        elapsed_s = time.monotonic() - self._updated_at
        added = self._time.after(
            before=self._spent_at_update,
            current=spent,
            share=self._fraction_of_groups,
            at=self._time.until + elapsed_s,
        )
        # If the wall clock was set, move the totals to its new time without changing their length.
        at = self._wall_clock()
        is_clock_set = abs(at - added.until) > CLOCK_DRIFT_MAX_S
        self._time = added.ending_at(at) if is_clock_set else added
        self._spent_at_update = spent
        self._updated_at += elapsed_s

    def _update(self, job_time: JobTime, spent: Spent) -> None:
        """Replace the totals. The next update adds only the time from now on."""
        self._time = job_time
        self._spent_at_update = spent
        self._updated_at = time.monotonic()

    def _spent_now(self) -> Spent:
        if self._stopwatch is None:
            return Spent()
        return self._stopwatch.ledger.spent(time.monotonic())
