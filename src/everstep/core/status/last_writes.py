"""Follows the writes to the directory that a job's agents make after its workers have ended.

Each agent announces them with the end of its workers, and reports on them until they are over
(launcher/reports/last_writes.py). All agents wait for the same checkpoint, so one result is enough.
"""

from everstep.core.node_reports import LastWrite

REPORT_INTERVAL_S = 10.0
# If no agent reports for this long, all were probably killed.
SILENT_S = 6 * REPORT_INTERVAL_S
TEXT_CHARS_MAX = 1000

_SILENT = "`everstep run` has gone before the last checkpoint was known to be stored"


class LastWrites:
    """The last writes of one run of a job. Times are on the monotonic clock."""

    def __init__(self) -> None:
        # The rendezvous round whose agents have most recently announced such writes.
        self._round: str | None = None
        # When an agent last reported that it writes. This is None once the result is known.
        self._writing_at: float | None = None
        self._why_failed = ""

    def expect(self, round_: str, now: float) -> None:
        if round_ != self._round:
            self._round = round_
            self._writing_at = now
            self._why_failed = ""

    def is_expected(self, round_: str) -> bool:
        return round_ == self._round

    def record(self, write: LastWrite, now: float) -> None:
        # The agent's announcement comes over its link, and may arrive after this report.
        self.expect(write.round, now)
        self._why_failed = self._why_failed or write.why_failed[:TEXT_CHARS_MAX]
        if self._writing_at is not None:
            self._writing_at = None if write.is_over else now

    def status(self, now: float) -> dict[str, object]:
        """Return whether the agents are still writing, and why the job fails if it does."""
        is_silent = self._writing_at is not None and now > self._writing_at + SILENT_S
        return {
            "is_storing": self._writing_at is not None and not is_silent,
            "why_not_stored": _SILENT if is_silent else self._why_failed,
        }
