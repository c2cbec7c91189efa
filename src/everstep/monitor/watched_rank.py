"""The monitor's record of one watched rank: its process, its page of shared memory and its log."""

import dataclasses
from collections.abc import Callable
from typing import Protocol

from everstep.core.hangs.findings import Finding
from everstep.core.hangs.rank_view import View
from everstep.monitor.page_reader import PageReader
from everstep.monitor.processes import StackSource
from everstep.monitor.processes import process as read_from_proc


class Watched(Protocol):
    """A rank's process. WatchedProcess in launcher/workers/death_watch.py implements this."""

    # Before the monitor ends the process, it stores the reason here.
    why_ended: str
    has_hung: bool

    @property
    def pid(self) -> int: ...

    @property
    def started_at(self) -> float: ...

    def signal_group(self, number: int) -> None: ...


@dataclasses.dataclass
class WatchedRank:
    """One rank, from `Monitor.add_rank` to `Monitor.remove_rank`."""

    process: Watched
    # The descriptor of the file that holds the rank's page. The rank appends its stacks there.
    page_fd: int
    reader: PageReader
    # If the rank hangs, the report with its stacks is written here.
    log_fd: int | None
    # The rank's name in reports, such as "rank 1 of group 0".
    name: str
    # The callback that reports an event about the rank, such as a hang, to the agent.
    on_finding: Callable[[Finding], None]
    # The timeouts that the script has sent (agent_pipe.py). They may come in several messages.
    timeouts: dict[str, float | None] = dataclasses.field(default_factory=dict)

    @property
    def stack_source(self) -> StackSource:
        return StackSource(self.process.pid, self.page_fd)

    def view(self) -> View:
        """Read the rank's current state from /proc and from its page."""
        seen = read_from_proc(self.process.pid)
        return self.reader.read(seen.state, seen.cpu_s)
