"""Keeps the latest report on a member's fetch of the state, for as long as heartbeats carry it.

A restarted group reports the progress of its recovery to the lighthouse, for the job's status.
"""

import dataclasses

from everstep.core.recovery import REPORT_REPEAT_S, RecoveryReport


@dataclasses.dataclass
class FetchReports:
    """The latest RecoveryReport of this process, and until when heartbeats repeat it."""

    _latest: RecoveryReport | None = None
    _repeat_until: float = 0.0

    def store(self, report: RecoveryReport) -> bool:
        """Keep the report. Return whether a fetch begins or ends with it."""
        before = self._latest
        self._latest = report
        if before is None:
            return True
        return before.quorum_id != report.quorum_id or before.outcome != report.outcome

    def for_heartbeat(self, now: float, *, holds_state: bool) -> RecoveryReport | None:
        """Return the report that a heartbeat carries now, if any.

        The final report is repeated for about REPORT_REPEAT_S after the group has got the state,
        even if other ranks of the group fetch for longer than this rank. Call this for every
        heartbeat, since each call without the state extends that period.
        """
        if not holds_state:
            self._repeat_until = now + REPORT_REPEAT_S
        return self._latest if now < self._repeat_until else None
