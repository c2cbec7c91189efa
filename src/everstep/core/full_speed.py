"""How fast a job has stepped with all its groups, as one member has seen it.

Suppose that one node runs both the lighthouse and a group, and dies. The new lighthouse sees the
job only without that group, and would take the present speed for the usual one. So the members
remember the usual speed, and their heartbeats carry it.
"""

import msgspec

from everstep.core.types import Seconds

# Fewer steps or seconds than these say too little about the speed.
STEPS_MIN = 3
SECONDS_MIN = 3.0


class FullSpeed(msgspec.Struct, frozen=True, array_like=True):
    """The job's full speed: its steps with the most groups so far, and the time they took."""

    groups: int = 0
    steps: int = 0
    seconds: Seconds = 0.0

    def after(self, groups: int, took_s: float) -> FullSpeed:
        """Return the totals after one more step, which `groups` groups have made in `took_s`."""
        if groups > self.groups:
            # The job has more groups than ever, so begin again from zero. This step is not counted,
            # since its time includes the job's start or a group's join.
            return FullSpeed(groups)
        if groups < self.groups:
            return self
        return FullSpeed(groups, self.steps + 1, self.seconds + took_s)

    @property
    def steps_per_s(self) -> float | None:
        """The average speed, or None if too little was seen."""
        is_enough = self.steps >= STEPS_MIN and self.seconds >= SECONDS_MIN
        return self.steps / self.seconds if is_enough else None
