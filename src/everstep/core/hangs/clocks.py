"""Which timeouts are running for a rank, given what a poll of it has shown (rank_view.py).

A *clock* is one running timeout. The agent's rank monitor (hang.py) asks `running_clocks`, and
decides what follows when a clock runs out.

These are the rules. hang.py has the others, R5 to R7 and R9.

R1  The initial limit runs from the start of the process to its first heartbeat or section. It
    covers imports, joining and loading.
R2  Heartbeats, sections and the time outside of sections are timed independently, each from the
    rank's first use of it. A learned heartbeat limit is suspended during a section, and restarts
    after it. Otherwise the script's first long validation without heartbeats would count as a hang,
    even within a section.
R3  Every open section of every thread counts, nested or not. "Outside" means that the training
    thread is in no section.
R4  A stopped process (state T) has a limit of its own. So has an uninterruptible one (state D)
    that uses no CPU time.
R8  A wait that Everstep imposes is never a hang: the repair of other nodes may take hours. While a
    rank is *held up* in such a wait, its script's clocks do not run, and afterwards they begin
    again. R4 still applies, and so does a limit that the user has given for that very section.
    While a rank saves or fetches its state, all ranks of the node count as held up. They may be
    waiting for it in a collective of the script's own.
"""

import dataclasses
import enum

import msgspec

from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE, LimitPolicy, Limits
from everstep.core.hangs.rank_view import STATE_STOPPED, STATE_UNINTERRUPTIBLE, View


@dataclasses.dataclass(frozen=True, kw_only=True)
class HangPolicy:
    """The limits of a node's ranks, in seconds. None means that there is no limit."""

    initial_s: float | None = None
    # These are the limits of heartbeats and sections.
    limits: LimitPolicy = dataclasses.field(default_factory=LimitPolicy)
    stopped_s: float | None = 30.0
    uninterruptible_s: float | None = 600.0
    # A rank becomes suspect after this fraction of a limit.
    soft_share: float = 0.5


class Mechanism(enum.Enum):
    """The kinds of limits that can run out."""

    # The rank has given no sign of life since its process was started.
    INITIAL = "initial"
    # The next heartbeat does not come.
    HEARTBEAT = "heartbeat"
    # A section is open for too long.
    SECTION = "section"
    # The training thread is in no section for too long.
    OUTSIDE = "out-of-section"
    # A signal has stopped the process.
    STOPPED = "stopped"
    # The process waits in the kernel, for a disk, a network file system or a driver.
    UNINTERRUPTIBLE = "uninterruptible"


class Clock(msgspec.Struct, frozen=True):
    """An activity with a limit, and when it began."""

    mechanism: Mechanism
    since: float
    limit_s: float
    section: str = ""

    def describe(self, now: float) -> str:
        """Describe this activity, its age and its limit, for a log line."""
        age = now - self.since
        what = {
            Mechanism.INITIAL: f"no heartbeat and no section in the {age:.1f} s since its start",
            Mechanism.HEARTBEAT: f"no heartbeat for {age:.1f} s",
            Mechanism.SECTION: f"section {self.section!r} open for {age:.1f} s",
            Mechanism.OUTSIDE: f"outside any section for {age:.1f} s",
            Mechanism.STOPPED: f"stopped by a signal for {age:.1f} s",
            Mechanism.UNINTERRUPTIBLE: f"in uninterruptible sleep in the kernel for {age:.1f} s",
        }[self.mechanism]
        return f"{what} (timeout {self.limit_s:.1f} s)"


def running_clocks(
    view: View,
    policy: HangPolicy,
    limits: Limits,
    *,
    spawned_at: float,
    state_since: float,
    is_excused: bool,
) -> list[Clock]:
    """Return all activities of a rank that have a limit now.

    The rank's process began at `spawned_at`, and has been in `view.state` since `state_since`.
    In state D, the caller resets `state_since` whenever the process has used CPU time (R4).
    `is_excused` says that R8 applies to the rank.
    """
    clocks: list[Clock] = []

    def add(mechanism: Mechanism, since: float, limit_s: float | None, section: str = "") -> None:
        if limit_s is not None:
            clocks.append(Clock(mechanism, since, limit_s, section))

    def limit_of(key: str, is_hard_to_predict: bool = False) -> float | None:
        limit_s = limits.limit(key, is_hard_to_predict)
        if limit_s is not None and limits.is_left_to_learning(key):
            # A learned limit is never shorter than the script's own timeout.
            return max(limit_s, view.patience_s)
        return limit_s

    if view.state == STATE_STOPPED:
        add(Mechanism.STOPPED, state_since, policy.stopped_s)
    if view.state == STATE_UNINTERRUPTIBLE:
        add(Mechanism.UNINTERRUPTIBLE, state_since, policy.uninterruptible_s)
    if view.is_monitoring_off:
        return clocks
    if is_excused:
        for section in view.sections:
            # An imposed section is one of Everstep's own waits or transfers.
            if section.is_imposed:
                limit_s = policy.limits.given.get(section.name)
                add(Mechanism.SECTION, section.since, limit_s, section.name)
        return clocks
    if not view.has_shown_life:
        add(Mechanism.INITIAL, spawned_at, policy.initial_s)
    if (heartbeat_since := _heartbeat_since(view, limits)) is not None:
        add(Mechanism.HEARTBEAT, heartbeat_since, limit_of(HEARTBEAT))
    for section in view.sections:
        # Everstep's own waits were handled above. So this can only be the placeholder for sections
        # that did not fit into the rank's shared memory.
        if section.has_own_timeout:
            continue
        # A *cold* section is still warming up: the process has opened it only a few times. A
        # *mixed* one may hold any kind of work. Both get a higher minimum for a learned limit.
        is_hard_to_predict = section.is_mixed or section.is_cold
        limit_s = limit_of(section.name, is_hard_to_predict=is_hard_to_predict)
        add(Mechanism.SECTION, section.since, limit_s, section.name)
    if view.outside_since is not None:
        add(Mechanism.OUTSIDE, view.outside_since, limit_of(OUTSIDE))
    return clocks


def _heartbeat_since(view: View, limits: Limits) -> float | None:
    """Return the start of the heartbeat timeout, or None if it is not running (R2)."""
    if view.heartbeat_at is None:
        return None
    if not limits.is_left_to_learning(HEARTBEAT):
        return view.heartbeat_at
    # A learned limit is suspended during a section, and restarts after it.
    if view.sections:
        return None
    return max(view.heartbeat_at, view.outside_since or 0.0)
