"""What scripts ask of their launcher, and what the monitor tells its agent beside core/hangs/hang.py's findings."""

import enum

import msgspec

from everstep.core.hangs.hang import Clock, Finding
from everstep.core.hangs.stacks import main_thread, own_line

REASON_CHARS_MAX = 1000


class WorkloadAction(enum.Enum):
    """Sorted by how much it changes. Names and values are those that users of NVIDIA's launcher know."""

    Continue = 0  # go on as usual
    ExcludeThisNode = 1  # this node leaves the job, and stays out until `everstep nodes admit`
    ShutdownWorkload = 2  # the whole job ends, and nothing is restarted


class WorkloadControlRequest(msgspec.Struct, frozen=True):
    action: WorkloadAction
    description: str = ""


class RankHung(Finding, frozen=True):
    """Past its hard deadline; the termination signal is on its way to its process group.

    `culprit`: the rank that the others wait for, where it can be told; `waiting`: who waits, and where; `stacks`: of
    this rank (and its children) and of others that were looked at.
    """

    clock: Clock
    culprit: int | None
    waiting: tuple[tuple[int, str], ...]
    stacks: dict[int, str]
    signal: int
    names: dict[int, str]

    @property
    def cause(self) -> str:
        at = self._line_of(self.rank)
        return f"hangs at {at}: {self.detail}" if at else f"hangs: {self.detail}"

    def _line_of(self, rank: int) -> str:
        """Where its main thread is: the script's own line, "train.py:48"; "" when it cannot be told."""
        return own_line([(file, line) for file, line, _ in main_thread(self.stacks.get(rank, ""))])

    def report(self) -> str:
        """For the rank's log."""
        name = self.names[self.rank]
        lines = [f"everstep: {name} {self.cause}"]
        if self.culprit == self.rank:
            lines.append(f"everstep: the others wait for {name}")
        elif self.culprit is not None:
            at = self._line_of(self.culprit)
            where = "which is where the trouble is" + (f": at {at}" if at else "")
            lines.append(f"everstep: it waits for {self.names[self.culprit]}, {where}")
        lines += [f"everstep: {self.names[rank]} waits in {where}" for rank, where in self.waiting]
        if not self.stacks.get(self.rank):
            lines.append(
                "everstep: no stacks: its process could not show them (it is not Python, or just begins)"
            )
        lines += [
            f"everstep: stacks of {self.names[rank]}:\n{text.rstrip()}"
            for rank, text in self.stacks.items()
            if text
        ]
        return "\n".join(lines) + "\n"


class ControlRequested(Finding, frozen=True):
    """`detail` is the reason that the script gave."""

    action: WorkloadAction
