"""Defines a script's requests to its agent, and the events that the rank monitor reports.

A *finding* is an event about one rank, which the monitor reports to the agent. The findings
Suspected and Cleared are in core/hangs/findings.py. A rank's number here is the monitor's id for
its process (reader.py), not its rank in torch.
"""

import enum

import msgspec

from everstep.core.hangs.clocks import Clock
from everstep.core.hangs.findings import Finding
from everstep.core.hangs.stacks import main_thread, own_line

# The reason of a script's request is cut to this length.
REASON_CHARS_MAX = 1000


class WorkloadAction(enum.Enum):
    """An action that a script can request. The names and values match NVIDIA's launcher.

    - `Continue`: do nothing.
    - `ExcludeThisNode`: remove this node from the job until `everstep nodes admit`.
    - `ShutdownWorkload`: stop the whole job without restarting it.
    """

    # Everything continues as usual.
    Continue = 0
    # This node leaves the job, and stays out until `everstep nodes admit`.
    ExcludeThisNode = 1
    # The whole job ends, and nothing is restarted.
    ShutdownWorkload = 2


class WorkloadControlRequest(msgspec.Struct, frozen=True):
    """A request to the launcher: a WorkloadAction, and a `description` for the log."""

    action: WorkloadAction
    description: str = ""


class ControlRequested(Finding, frozen=True):
    """The rank's script has sent a request. `detail` is the reason that it gave."""

    action: WorkloadAction


class NoteLeft(Finding, frozen=True):
    """The rank has written a request into its agent's folder, and wants it read at once.

    For example, it waits to be restarted in a replica group (agent_notes.py).
    """


class RankHung(Finding, frozen=True):
    """The rank has exceeded a time limit, and is being ended."""

    # The activity that has exceeded its time limit, with that limit and its start time.
    clock: Clock
    # The rank that is to blame, or None if that is unknown. It is another rank if the hung one has
    # run out of time while it waited for that rank.
    culprit: int | None
    # The waiting ranks, as (rank, where it waits), such as (1, "a collective").
    waiting: tuple[tuple[int, str], ...]
    # Stack dumps by rank: of the hung rank with its child processes, and of some other ranks.
    stacks: dict[int, str]
    # The signal that is sent to the rank's process group.
    signal: int
    # The ranks' names for messages, such as "rank 1 of group 0".
    names: dict[int, str]

    @property
    def cause(self) -> str:
        """Why the rank was ended, as a text for people."""
        line = self._line_of(self.rank)
        return f"hangs at {line}: {self.detail}" if line else f"hangs: {self.detail}"

    def report(self) -> list[str]:
        """Return the lines for the rank's log: the cause, who waits for whom, and the stacks."""
        name = self.names[self.rank]
        parts = [f"{name} {self.cause}"]
        if self.culprit == self.rank:
            parts.append(f"the others wait for {name}")
        elif self.culprit is not None:
            blame = f"it is waiting for {self.names[self.culprit]}, which is the cause"
            line = self._line_of(self.culprit)
            parts.append(f"{blame}: at {line}" if line else blame)
        for rank, where in self.waiting:
            parts.append(f"{self.names[rank]} waits in {where}")
        if not self.stacks.get(self.rank):
            parts.append(
                "no stacks: its process could not show them "
                "(it is not Python, or has only just started)"
            )
        for rank, text in self.stacks.items():
            if text:
                parts.append(f"stacks of {self.names[rank]}:\n{text.rstrip()}")
        return parts

    def _line_of(self, rank: int) -> str:
        """Return where a rank's main thread is in the script, such as "train.py:48", if known."""
        frames = main_thread(self.stacks.get(rank, ""))
        return own_line([(file, line) for file, line, _ in frames])
