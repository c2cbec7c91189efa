"""Where the script is in a loop whose places are explicit, such as one over `manager.epochs()`.

Such a *range loop* counts as `range` does. Its count is part of the job's state, and groups enter
only at its top. So nothing about the loop has to be guessed. engine/range_loop.py runs it.
"""

import dataclasses
import enum


class Stage(enum.Enum):
    # The script has no range loop, so the gate finds its iterations by itself.
    UNUSED = enum.auto()
    # The script has called `es.init_process_group()`. No step begins before its loop does.
    BEFORE = enum.auto()
    AT_TOP = enum.auto()
    WITHIN = enum.auto()
    AFTER = enum.auto()


@dataclasses.dataclass
class RangePlace:
    """One script's place. Only the training thread changes it."""

    stage: Stage = Stage.UNUSED
    # A script may have several range loops, one after the other. The job is in this one of them,
    # counted from 1, and at this number of its range.
    loop: int = 0
    number: int = 0
    # How many steps have committed since the top. A checkpoint may be written after any of them.
    steps: int = 0
    # `LiveState.loads` when this group entered the job, or None before that.
    loads_at_entry: int | None = None

    @property
    def is_used(self) -> bool:
        return self.stage is not Stage.UNUSED

    def state(self) -> list[int]:
        return [self.loop, self.number, self.steps]

    def load_state(self, state: list[int] | None) -> None:
        """Take the job's place over. The state of a script without a range loop changes nothing."""
        loop, number, steps = state or (0, 0, 0)
        if loop:
            self.loop = loop
            self.number = number
            self.steps = steps
