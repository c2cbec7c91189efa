"""Keeps when each history of a job with replica groups began, and when it made its first step.

The groups are members of the quorum in between, but may still be loading a checkpoint or compiling.
"""

import collections
import dataclasses

STARTS_MAX = 30


@dataclasses.dataclass
class _Start:
    began_at: float
    # The history continues from this step.
    step: int
    # The previous history had come to this step, and had needed this long for each.
    reached: int
    step_s: float
    first_step_at: float | None = None


class Starts:
    """The latest starts of a job. Times are on the monotonic clock."""

    def __init__(self) -> None:
        self._starts: collections.deque[_Start] = collections.deque(maxlen=STARTS_MAX)

    def begin(self, now: float, step: int, reached: int, steps_per_s: float | None) -> None:
        """Note a new history. `reached` and `steps_per_s` are those of the previous one."""
        self._starts.append(_Start(now, step, reached, 1 / steps_per_s if steps_per_s else 0.0))

    def note_step(self, step: int, *, has_stepped: bool, now: float) -> None:
        """Note a member's step, and whether the current history has made one."""
        if self._starts and (start := self._starts[-1]).first_step_at is None:
            # If a checkpoint proves damaged, the job resumes from an older one.
            start.step = min(start.step, step)
            start.first_step_at = now if has_stepped else None

    def status(self, now: float) -> list[dict[str, object]]:
        """Return a row of plain JSON values for each start, the oldest first."""
        return [
            {
                "began_s_ago": now - it.began_at,
                "first_step_s_ago": None if it.first_step_at is None else now - it.first_step_at,
                "step": it.step,
                "repeated_s": max(0, it.reached - it.step) * it.step_s,
            }
            for it in self._starts
        ]
