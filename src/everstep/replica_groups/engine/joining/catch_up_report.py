"""Reports the progress of a catch-up, in which a joiner copies the state while the others train.

A catch-up consists of many fetches (catching_up.py). The figures of all fetches are added up in one
RecoveryReport, so that people see one recovery. The heartbeats carry that report to the lighthouse.
"""

import time

import msgspec

from everstep.core.recovery import RecoveryOutcome, RecoveryReport
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.state.arrival import FetchReport


class CatchUpReport:
    """The report of one catch-up. Each method publishes the new figures."""

    def __init__(self, runtime: MemberRuntime, first: RecoveryReport, began_at: float) -> None:
        """`began_at` is the `time.monotonic()` at which the first fetch, the *entry*, began."""
        self._runtime = runtime
        self._began_at = began_at
        self.latest = first
        # The bytes that the donors have sent in all fetches so far.
        self.sent_bytes = 0

    def show_entry(self, report: RecoveryReport) -> None:
        """Report the entry's progress. DONE follows only when this group is a full member."""
        if report.outcome is RecoveryOutcome.DONE:
            report = msgspec.structs.replace(report, outcome=RecoveryOutcome.FETCHING)
        self.latest = report
        self._runtime.show_recovery(self.latest)

    def add(self, fetch: FetchReport) -> None:
        """Add the figures of a fetch that came after the entry."""
        before = self.latest
        self.sent_bytes += sum(fetch.bytes_from.values())
        seconds = time.monotonic() - self._began_at
        self.latest = msgspec.structs.replace(
            before,
            done_bytes=min(before.total_bytes, before.done_bytes + fetch.done_bytes),
            bytes_per_s=round(self.sent_bytes / seconds),
            seconds=seconds,
            digest_errors=before.digest_errors + fetch.digest_errors,
        )
        self._runtime.show_recovery(self.latest)

    def end(self, outcome: RecoveryOutcome) -> None:
        before = self.latest
        self.latest = msgspec.structs.replace(
            before,
            outcome=outcome,
            done_bytes=before.total_bytes if outcome is RecoveryOutcome.DONE else before.done_bytes,
            seconds=time.monotonic() - self._began_at,
        )
        self._runtime.show_recovery(self.latest)
