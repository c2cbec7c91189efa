"""Hang detection with the API of the RankMonitorClient in NVIDIA's resiliency extension.

The script sends heartbeats, and marks named sections of its code. The agent ends a rank that
exceeds a timeout. Timeouts come from the intervals seen so far. The agent learns timeouts from them
by itself. With this client a script can also calculate timeouts, and send them to the agent.
core/hangs/limits.py says which timeout then applies.

This client differs from NVIDIA's on purpose:

- It works without an agent, and warns of that once. The agent never makes it block or raise.
- The timeout of every open section applies, not only that of the section opened last.
- Timeouts are learned even if the script never asks to calculate them.
- Calculating timeouts is not a collective. The agent takes the longest timeout that any rank of its
  node has calculated.
"""

import dataclasses
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from everstep import __version__
from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE, LimitPolicy, Observed, is_section
from everstep.errors import EverstepError
from everstep.monitor.agent_pipe import send_request, send_timeouts
from everstep.monitor.beats import Beats, attach, here, warn_once
from everstep.monitor.debugger import pause_timeouts_in_pdb
from everstep.monitor.events import WorkloadControlRequest
from everstep.settings.checks import one_or_several

STATE_VERSION = 1


class RankMonitorClientError(EverstepError):
    """A call to a RankMonitorClient has failed.

    The client was initialized twice, or has no interval to calculate a timeout from, or was given a
    state that a newer release wrote.
    """


@dataclasses.dataclass(frozen=True)
class HeartbeatTimeouts:
    """The timeouts of heartbeats, in seconds. None means no timeout, or not calculated yet."""

    # The limit until the first heartbeat. This client never calculates it.
    initial: float | None = None
    # The limit between two heartbeats.
    subsequent: float | None = None
    were_calculated: bool = False

    @property
    def are_valid(self) -> bool:
        return self.subsequent is not None


@dataclasses.dataclass(frozen=True)
class SectionTimeouts:
    """The calculated timeouts of each section and of the time outside of them, in seconds."""

    section: Mapping[str, float | None] = dataclasses.field(default_factory=dict)
    out_of_section: float | None = None
    calculated_sections: frozenset[str] = frozenset()
    is_out_of_section_calculated: bool = False

    @property
    def are_valid(self) -> bool:
        return None not in (self.out_of_section, *self.section.values())

    @property
    def were_calculated(self) -> bool:
        return (
            self.calculated_sections == frozenset(self.section)
            and self.is_out_of_section_calculated
        )


class RankMonitorClient:
    """Sends a rank's heartbeats and sections to its agent, and calculates timeouts for them.

    A calculated timeout is `safety_factor` times the longest interval. By default the agent's
    safety factor is used.

    A rank calculates its timeouts from its own intervals, unless you pass the callback `maximum`.
    It receives this rank's longest intervals, and must return their element-wise maximum over all
    ranks, for example by an all-reduce. `beats` is for internal use.
    """

    def __init__(
        self,
        maximum: Callable[[list[float]], Sequence[float]] | None = None,
        *,
        safety_factor: float | None = None,
        beats: Beats | None = None,
    ) -> None:
        self._maximum = maximum
        self._safety_factor = safety_factor
        # `_beats` records heartbeats and sections for the agent. `here` is this process's recorder.
        self._beats = here if beats is None else beats
        # The calculated limits. A key is a section's name, HEARTBEAT, or OUTSIDE for the time
        # outside of all sections.
        self._timeouts: dict[str, float | None] = {}
        self.is_initialized = False

    def init_workload_monitoring(self, num_warmup_iters: int | None = None) -> None:
        """Start monitoring this rank. Raises RankMonitorClientError if already initialized.

        `num_warmup_iters` has no effect. The warm-up is always the first 3 intervals of each kind,
        which do not affect the learned timeouts.
        """
        del num_warmup_iters
        if self.is_initialized:
            raise RankMonitorClientError("RankMonitorClient is already initialized")
        self.is_initialized = True
        pause_timeouts_in_pdb()
        if not attach():
            warn_once(
                "this process has no rank monitor: heartbeats and sections are recorded, but not "
                "checked for hangs"
            )
        # This undoes an earlier `shutdown_workload_monitoring`.
        self._beats.turn_monitoring_on()
        if self._timeouts:
            send_timeouts(self._timeouts)

    def shutdown_workload_monitoring(self) -> None:
        """Close all open sections, and stop monitoring this rank."""
        if self.is_initialized:
            self._beats.end_all()
            self._beats.turn_monitoring_off()
            self.is_initialized = False

    def send_heartbeat(self) -> None:
        """Report progress, like `es.heartbeat()`."""
        self._beats.heartbeat()

    def start_section(self, section: str) -> None:
        """Open a section. Raises ConfigError if it is open on this thread already."""
        self._beats.start(section)

    def end_section(self, section: str) -> None:
        """Close a section. Raises ConfigError if it is not open."""
        self._beats.end(section)

    def end_all_sections(self) -> None:
        """Close all open sections."""
        self._beats.end_all()

    @property
    def hb_timeouts(self) -> HeartbeatTimeouts:
        """The calculated heartbeat timeout: `subsequent` is in seconds, or None."""
        return HeartbeatTimeouts(
            initial=None,
            subsequent=self._timeouts.get(HEARTBEAT),
            were_calculated=HEARTBEAT in self._timeouts,
        )

    @property
    def section_timeouts(self) -> SectionTimeouts:
        """The calculated timeouts in seconds: the mapping `section`, and `out_of_section`."""
        sections = {key: limit for key, limit in self._timeouts.items() if is_section(key)}
        return SectionTimeouts(
            section=sections,
            out_of_section=self._timeouts.get(OUTSIDE),
            calculated_sections=frozenset(sections),
            is_out_of_section_calculated=OUTSIDE in self._timeouts,
        )

    def calculate_and_set_hb_timeouts(self, skip_if_not_ready: bool = False) -> bool:
        """Calculate the timeout between heartbeats from the intervals so far, and tell the agent.

        If there is no interval yet, this raises RankMonitorClientError. With `skip_if_not_ready`
        it returns False instead.
        """
        return self._calculate([HEARTBEAT], skip_if_not_ready)

    def calculate_and_set_section_timeouts(
        self,
        selected_sections: Collection[str] | None = None,
        calc_out_of_section: bool = True,
        skip_if_not_ready: bool = False,
    ) -> bool:
        """Calculate the timeouts of `selected_sections`, or of all that this rank has used.

        `skip_if_not_ready` and the result are as in `calculate_and_set_hb_timeouts`.
        """
        used = [key for key in self._beats.observed() if is_section(key)]
        keys = sorted(used if selected_sections is None else one_or_several(selected_sections))
        if calc_out_of_section:
            keys.append(OUTSIDE)
        return self._calculate(keys, skip_if_not_ready)

    def _calculate(self, keys: list[str], skip_if_not_ready: bool) -> bool:
        observed = self._beats.observed()
        longest = {key: observed[key].longest_s for key in keys if key in observed}
        if self._maximum is not None:
            # 0 stands for "no interval yet", both in the argument and in the result.
            maxima = self._maximum([longest.get(key, 0.0) for key in keys])
            longest = {key: value for key, value in zip(keys, maxima, strict=True) if value > 0}
        missing = [key for key in keys if key not in longest]
        if missing or not keys:
            if skip_if_not_ready:
                return False
            raise RankMonitorClientError(
                f"no interval to calculate timeouts from: {', '.join(missing) or 'no section'}"
            )
        factor = self._safety_factor or self._beats.safety_factor or LimitPolicy().safety_factor
        for key in keys:
            limit = factor * longest[key]
            # If a limit was calculated before, use the average of the old and the new one.
            before = self._timeouts.get(key)
            self._timeouts[key] = limit if before is None else (limit + before) / 2
        send_timeouts(self._timeouts)
        return True

    def state_dict(self) -> dict[str, Any]:
        """Return the calculated timeouts and the intervals seen so far, as plain JSON values."""
        # `count` is the number of intervals after the warm-up (track.py). An entry with none has
        # only slow warm-up intervals, so it is not saved.
        observed = {key: seen for key, seen in self._beats.observed().items() if seen.count}
        return {
            "version": STATE_VERSION,
            "timeouts": dict(self._timeouts),
            "observed": {key: dataclasses.asdict(seen) for key, seen in observed.items()},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load a state, at any time. Its intervals count as if this process had seen them."""
        version = state.get("version")
        if isinstance(version, int) and version > STATE_VERSION:
            raise RankMonitorClientError(
                f"this state has format {version}, so a newer release of Everstep wrote it; "
                f"{__version__} reads formats up to {STATE_VERSION}. Install that release"
            )
        if version != STATE_VERSION:
            # Another implementation, such as NVIDIA's client, has saved this state.
            warn_once("the saved timeouts come from another client, so they are recalculated")
            return
        self._timeouts = dict(state.get("timeouts", {}))
        observed = state.get("observed", {})
        self._beats.seed(
            {key: Observed(seen["count"], seen["longest_s"]) for key, seen in observed.items()}
        )
        if self.is_initialized and self._timeouts:
            send_timeouts(self._timeouts)

    def send_workload_control_request(self, req: WorkloadControlRequest) -> bool:
        """Send a request to the agent at once. If that fails, warn once and return False."""
        is_sent = send_request(req)
        if not is_sent:
            warn_once(
                f"the request {req.action.name} was not delivered: this process was not started by "
                "`everstep run`, or cannot reach its agent"
            )
        return is_sent
