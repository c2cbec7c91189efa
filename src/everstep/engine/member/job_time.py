"""Adds up how the whole job has spent its time, in order to compute the goodput.

The *goodput* is the fraction of the job's time that went into training. It leaves out failures,
waits, and the steps that a restart has lost. While only 3 of 4 groups train, a second counts as
0.75 s.

The seconds come from this member's Stopwatch. The totals are part of the state that joiners take
over and that checkpoints store, so they survive all restarts of the job.
"""

import collections
import time

import msgspec

from everstep.core.ledger import JobTime, Spent
from everstep.core.member.stopwatch import Stopwatch

# `steps_per_s` averages over this many steps.
RECENT_STEPS = 50


class JobTimes:
    """The job's time as this member knows it. It outlives each start of the Manager.

    Any thread may call `goodput` and `steps_per_s`. The rest belongs to the training thread.
    """

    def __init__(self) -> None:
        self._stopwatch: Stopwatch | None = None
        # The totals of the whole job.
        self._time = JobTime()
        # A `Spent` is a reading of this process's stopwatch. This one was taken at the most recent
        # update of `_time`. The next update adds what the stopwatch has counted since.
        self._spent_at_update = Spent()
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
            # `full_pace` is the job's speed with the most groups it has had. If that was 4 groups,
            # `after` ignores a step that only 3 have made.
            self._stopwatch.full_pace = self._stopwatch.full_pace.after(groups, took_s)
        self._stepped_at.append(now)
        # `began_at` is 0 until the job's first step has been added.
        if self._time.began_at:
            self._add_new_time()
        else:
            self._begin_job()
        self._publish()

    def goodput(self) -> float:
        """Return the fraction of the job's time that has gone into steps which count."""
        return self._time.goodput(time.time())

    def steps_per_s(self) -> float:
        """Return the rate of the last RECENT_STEPS steps, or 0.0 before the second step."""
        times = self._stepped_at.copy()
        intervals = len(times) - 1
        return intervals / (times[-1] - times[0]) if intervals > 0 else 0.0

    def state_dict(self) -> list[float]:
        self._add_new_time()
        return list(msgspec.structs.astuple(self._time))

    def load_state_dict(self, state: object) -> None:
        """Replace the job's totals with those from a peer or a checkpoint."""
        spent = self._spent_now()
        # The next update adds only the time from now on.
        self._spent_at_update = spent
        # Time has passed since the totals were saved, and `taken_over` accounts for that gap.
        self._time = msgspec.convert(state, JobTime).taken_over(spent, at=time.time())
        # The next heartbeat must carry the loaded time, or the lighthouse would use the old value.
        self._publish()

    def _publish(self) -> None:
        """Have the heartbeats carry the job's time as it is now."""
        if self._stopwatch is not None:
            self._stopwatch.job_time = self._time

    def _begin_job(self) -> None:
        """Begin the job's time with its first step. The start-up does not count as lost time."""
        spent = self._spent_now()
        first_step = Spent(training_ms=spent.training_ms - self._spent_at_update.training_ms)
        self._time = JobTime().after(before=Spent(), current=first_step, share=1.0, at=time.time())
        self._spent_at_update = spent

    def _add_new_time(self) -> None:
        if not self._time.began_at:
            return
        spent = self._spent_now()
        self._time = self._time.after(
            before=self._spent_at_update,
            current=spent,
            share=self._fraction_of_groups,
            at=time.time(),
        )
        self._spent_at_update = spent

    def _spent_now(self) -> Spent:
        if self._stopwatch is None:
            return Spent()
        return self._stopwatch.ledger.spent(time.monotonic())
