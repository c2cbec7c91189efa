"""Shows the rank monitor what the training thread does, so scripts need no heartbeats of their own.

The monitor runs in the agent's process, and reads this worker's heartbeats and sections from a
*page* of shared memory (monitor/beats.py). The Manager writes a heartbeat for each step. While it
waits, reduces, votes or recovers, it keeps a section open.

`here` is the object that writes this process's page. Only timekeeper.py, which tracks where a
Manager's time goes, calls this module.
"""

import contextlib
from collections.abc import Iterator

from everstep.core.messages import Activity
from everstep.errors import ConfigError
from everstep.monitor.beats import here

# The Manager's own sections. In WAITING, REDUCTION and VOTE, the thread waits for other ranks.
WAITING = "everstep:waiting"
REDUCTION = "everstep:reduction"
VOTE = "everstep:vote"
RECOVERY = "everstep:recovery"
EVALUATION = "everstep:evaluation"
NO_SECTION = ""

_SECTION_OF = {Activity.WAITING: WAITING, Activity.RECOVERING: RECOVERY}


class Phases:
    """The Manager's sections. At most one is open, and none while the script computes.

    Any thread may call `evaluate`. The rest belongs to the training thread.
    """

    def __init__(self) -> None:
        self._open_section = NO_SECTION
        # With `has_own_timeout`, the monitor times neither the section nor the script around it.
        # The lighthouse finds a group that keeps the others waiting, and a fetch drops a donor
        # that sends nothing.
        for name in (WAITING, REDUCTION, VOTE):
            here.describe(name, waits=True, has_own_timeout=True)
        here.describe(RECOVERY, has_own_timeout=True)

    def mark(self, activity: Activity) -> None:
        """Enter the section that stands for this activity, if there is one."""
        self.enter(_SECTION_OF.get(activity, NO_SECTION))

    def enter(self, name: str) -> None:
        """Close the open section, and open this one unless it is NO_SECTION."""
        if name == self._open_section:
            return
        if self._open_section:
            here.end(self._open_section)
        self._open_section = NO_SECTION
        if name:
            # `start` raises ConfigError if another Manager in this thread has the section open.
            with contextlib.suppress(ConfigError):
                here.start(name)
                self._open_section = name

    def evaluate(self) -> None:
        """Note a forward pass in eval mode, so that a long validation is not taken for a hang.

        The monitor also has a timer for the time outside all sections. This brief section resets
        that timer.
        """
        with here.section(EVALUATION):
            here.heartbeat()

    def step_ended(self) -> None:
        here.heartbeat()

    @contextlib.contextmanager
    def section(self, name: str) -> Iterator[None]:
        """Keep the script's own section `name` open during the block.

        Any name is accepted, even that of a section which is open already.
        """
        here.describe(name, is_mixed=True)
        has_opened = False
        with contextlib.suppress(ConfigError):
            here.start(name)
            has_opened = True
        try:
            yield
        finally:
            if has_opened:
                here.end(name)

    def end(self) -> None:
        """Hide the Manager's sections from the monitor, since the Manager has ended."""
        with contextlib.suppress(ConfigError):
            self.enter(NO_SECTION)
        here.mark_unused((WAITING, REDUCTION, VOTE, RECOVERY, EVALUATION))
