"""Where the job's time goes, for people, over all its restarts: joiners and checkpoints take it with the state."""

import collections
import time

import msgspec

from everstep.core.member.replica_state import ReplicaState
from everstep.core.status.ledger import JobTime, Spent

RECENT_STEPS = 50


class JobTimes:
    """This member's account of it. Training thread, but for `goodput` and `steps_per_s`."""

    def __init__(self) -> None:
        self._replica: ReplicaState | None = None
        self._time, self._spent = JobTime(), Spent()  # added up until then
        self._share = 1.0  # of the job's groups, that made the last step
        self._stepped_at: collections.deque[float] = collections.deque(maxlen=RECENT_STEPS + 1)

    def begin(self, replica: ReplicaState) -> None:
        """A process joins the job; what it has spent is its replica's ledger."""
        self._replica, self._spent = replica, Spent()
        replica.job_time = self._time

    def step_committed(self, share: float) -> None:
        self._share = share
        self._stepped_at.append(time.monotonic())
        self._add_up()
        self._tell()

    def goodput(self) -> float:
        return self._time.goodput(time.time())

    def steps_per_s(self) -> float:
        """Over the last RECENT_STEPS; 0.0 before the second one."""
        at = self._stepped_at.copy()
        return (len(at) - 1) / (at[-1] - at[0]) if len(at) > 1 else 0.0

    def state_dict(self) -> list[float]:
        self._add_up()
        return list(msgspec.structs.astuple(self._time))

    def load_state_dict(self, state: object) -> None:
        self._spent = self._spent_now()
        self._time = msgspec.convert(state, JobTime).taken_over(self._spent, time.time())
        # with the next heartbeat: the lighthouse would believe what this member knew before
        self._tell()

    def _tell(self) -> None:
        if self._replica is not None:
            self._replica.job_time = self._time

    def _add_up(self) -> None:
        before, self._spent = self._spent, self._spent_now()
        self._time = self._time.after(before, self._spent, self._share, time.time())

    def _spent_now(self) -> Spent:
        return (
            self._replica.ledger.spent(time.monotonic()) if self._replica is not None else Spent()
        )
