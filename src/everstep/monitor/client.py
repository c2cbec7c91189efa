"""RankMonitorClient: the method names that users of NVIDIA's resiliency extension know.

Differences, all on purpose: it works without a monitor (it says so once), never blocks and never raises because of one;
every open section counts; limits are learned without a call. Calculating is no collective: the agents compare what the
ranks of a job saw.
"""

import dataclasses
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from everstep import __version__
from everstep.core.hangs.limits import HEARTBEAT, OUTSIDE, LimitPolicy, Observed
from everstep.errors import EverstepError
from everstep.monitor.beats import Beats, attach, here, say, tell
from everstep.monitor.events import REASON_CHARS_MAX, WorkloadControlRequest

STATE_VERSION = 1


class RankMonitorClientError(EverstepError):
    """It was used in a wrong order, or there is no interval to calculate from."""


@dataclasses.dataclass(frozen=True)
class HeartbeatTimeouts:
    """Seconds; None: no limit, or not calculated."""

    initial: float | None = None
    subsequent: float | None = None
    were_calculated: bool = False

    @property
    def are_valid(self) -> bool:
        return self.subsequent is not None


@dataclasses.dataclass(frozen=True)
class SectionTimeouts:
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
    """`safety_factor`: by default that of the agent's settings.

    `maximum` is given this rank's longest intervals when timeouts are calculated, and returns the
    largest of all ranks. `maximum_timeout_s` has no effect: no other rank is waited for.
    """

    def __init__(
        self,
        maximum: Callable[[list[float]], Sequence[float]] | None = None,
        *,
        safety_factor: float | None = None,
        beats: Beats | None = None,
        maximum_timeout_s: float = 60.0,
    ) -> None:
        del maximum_timeout_s
        self._maximum = maximum
        self._factor = safety_factor
        self._beats = here if beats is None else beats
        self._timeouts: dict[str, float | None] = {}
        self.is_initialized = False

    def init_workload_monitoring(self, num_warmup_iters: int | None = None) -> None:
        """`num_warmup_iters` has no effect: the first 3 intervals of each kind are not learned from."""
        del num_warmup_iters
        if self.is_initialized:
            raise RankMonitorClientError("RankMonitorClient is already initialized")
        self.is_initialized = True
        if not attach():
            say(
                "this process has no rank monitor: heartbeats and sections are noted, and nobody looks at them"
            )
        self._beats.say_over(False)
        if self._timeouts:
            tell(timeouts=self._timeouts)

    def shutdown_workload_monitoring(self) -> None:
        """This rank wants to be watched no more; its open sections are closed."""
        if self.is_initialized:
            self._beats.end_all()
            self._beats.say_over(True)
            self.is_initialized = False

    def send_heartbeat(self) -> None:
        self._beats.heartbeat()

    def start_section(self, section: str) -> None:
        """Raises ConfigError when it is open on this thread already."""
        self._beats.start(section)

    def end_section(self, section: str) -> None:
        """Raises ConfigError when it is not open."""
        self._beats.end(section)

    def end_all_sections(self) -> None:
        self._beats.end_all()

    @property
    def hb_timeouts(self) -> HeartbeatTimeouts:
        return HeartbeatTimeouts(None, self._timeouts.get(HEARTBEAT), HEARTBEAT in self._timeouts)

    @property
    def section_timeouts(self) -> SectionTimeouts:
        sections = {key: limit for key, limit in self._timeouts.items() if not key.startswith("<")}
        return SectionTimeouts(
            sections, self._timeouts.get(OUTSIDE), frozenset(sections), OUTSIDE in self._timeouts
        )

    def calculate_and_set_hb_timeouts(self, skip_if_not_ready: bool = False) -> bool:
        """False: not one interval yet, and `skip_if_not_ready`."""
        return self._calculate([HEARTBEAT], skip_if_not_ready)

    def calculate_and_set_section_timeouts(
        self,
        selected_sections: Collection[str] | None = None,
        calc_out_of_section: bool = True,
        skip_if_not_ready: bool = False,
    ) -> bool:
        """As above; by default for every section that this rank has been in."""
        every = [key for key in self._beats.observed() if not key.startswith("<")]
        keys = sorted(every if selected_sections is None else selected_sections)
        return self._calculate([*keys, OUTSIDE] if calc_out_of_section else keys, skip_if_not_ready)

    def _calculate(self, keys: list[str], skip_if_not_ready: bool) -> bool:
        observed = self._beats.observed()
        longest = {key: observed[key].longest_s for key in keys if key in observed}
        if self._maximum is not None:
            of_all = self._maximum([longest.get(key, 0.0) for key in keys])
            longest = {key: found for key, found in zip(keys, of_all, strict=True) if found > 0}
        missing = [key for key in keys if key not in longest]
        if missing or not keys:
            if skip_if_not_ready:
                return False
            raise RankMonitorClientError(
                f"no interval to calculate timeouts from: {', '.join(missing) or 'no section'}"
            )
        factor = self._factor or self._beats.safety_factor or LimitPolicy().safety_factor
        for key in keys:
            limit, before = factor * longest[key], self._timeouts.get(key)
            self._timeouts[key] = limit if before is None else (limit + before) / 2
        tell(timeouts=self._timeouts)
        return True

    def state_dict(self) -> dict[str, Any]:
        """Plain JSON: calculated timeouts, and what was seen so far."""
        observed = {key: one for key, one in self._beats.observed().items() if one.count}
        return {
            "version": STATE_VERSION,
            "timeouts": dict(self._timeouts),
            "observed": {key: dataclasses.asdict(one) for key, one in observed.items()},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """At any time. What it holds counts as if this process had seen it."""
        version = state.get("version")
        if isinstance(version, int) and version > STATE_VERSION:
            raise RankMonitorClientError(
                f"this state has format {version}, so a newer release of Everstep wrote it; "
                f"{__version__} reads formats up to {STATE_VERSION}. Install that release"
            )
        if version != STATE_VERSION:  # NVIDIA's client has saved it, say
            say("these timeouts are of another client, and are calculated anew")
            return
        self._timeouts = dict(state.get("timeouts", {}))
        observed = state.get("observed", {})
        self._beats.seed(
            {key: Observed(one["count"], one["longest_s"]) for key, one in observed.items()}
        )
        if self.is_initialized and self._timeouts:
            tell(timeouts=self._timeouts)

    def send_workload_control_request(self, req: WorkloadControlRequest) -> bool:
        """At once. False where no launcher of ours hears it; said once."""
        is_heard = tell(action=req.action.name, reason=req.description[:REASON_CHARS_MAX])
        if not is_heard:
            say(
                f"nobody hears the request {req.action.name}: this process was not started by `everstep run`"
            )
        return is_heard
