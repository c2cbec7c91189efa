"""What one poll of a rank shows: its heartbeats, its open sections, and its process's state.

Each rank records its heartbeats and its open sections in a page of shared memory (monitor/page.py).
The agent polls that page and /proc, and makes a View of them (monitor/page_reader.py). hang.py
checks the views.
"""

from collections.abc import Mapping

import msgspec

from everstep.core.hangs.limits import Observed, is_section

# These are values of `View.state`.
STATE_STOPPED = "T"
STATE_UNINTERRUPTIBLE = "D"


class Section(msgspec.Struct, frozen=True):
    """An open section of a thread."""

    name: str
    since: float
    thread: int = 0
    # The thread waits for other ranks in this section.
    waits: bool = False
    # The section may contain any kind of work, so its duration is hard to predict. Its learned
    # limit is therefore at least `LimitPolicy.mixed_floor_s` (limits.py).
    is_mixed: bool = False
    # This is one of the first sections of its name in the process, which may be much slower than
    # later ones. Its learned limit is therefore at least `mixed_floor_s`, too.
    is_cold: bool = False
    # Another component finds hangs in this section, as the lighthouse does for a Manager's
    # reductions. So no learned limit applies to it.
    has_own_timeout: bool = False

    @property
    def is_imposed(self) -> bool:
        """Whether this is one of Everstep's own waits or transfers, and no code of the script."""
        # The placeholder for sections that did not fit into the page sets `has_own_timeout` too.
        return self.has_own_timeout and is_section(self.name)


class View(msgspec.Struct, frozen=True, kw_only=True):
    """What a poll of a rank has shown."""

    heartbeat_at: float | None = None
    sections: tuple[Section, ...] = ()
    # When the training thread left its last section. None while it is in one, or has used none.
    outside_since: float | None = None
    # When the rank last finished waiting for other ranks.
    wait_ended_at: float | None = None
    # For each kind of activity, its count and its longest recent duration. Limits are learned from
    # these.
    observed: Mapping[str, Observed] = {}
    # The state of the process in /proc, such as R, S, D or T.
    state: str = ""
    cpu_s: float = 0.0
    # The script has turned the monitoring of this rank off.
    is_monitoring_off: bool = False
    # The script's own timeout, or 0. No learned limit of this rank is shorter.
    patience_s: float = 0.0

    @property
    def waits_since(self) -> float | None:
        """When the rank began to wait for others, or None if it does not wait."""
        return min((section.since for section in self.sections if section.waits), default=None)

    @property
    def is_held_up(self) -> bool:
        """Whether Everstep keeps the rank's script waiting."""
        return any(section.is_imposed for section in self.sections)

    @property
    def moves_state(self) -> bool:
        """Whether Everstep saves, loads or copies the rank's state."""
        return any(section.is_imposed and not section.waits for section in self.sections)

    @property
    def has_shown_life(self) -> bool:
        """Whether the rank has sent a heartbeat or used a section."""
        return (
            self.heartbeat_at is not None or bool(self.sections) or self.outside_since is not None
        )
