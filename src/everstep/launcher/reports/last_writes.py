"""Tells the lighthouse how an exiting agent's last writes to the directory go.

The agent closes its link as soon as its workers have ended, so that the other nodes need not wait
for it. But it may then write for minutes, and the job has finished only if that succeeds.
"""

import dataclasses
import logging
import time

import msgspec

from everstep.core.node_reports import LastWrite
from everstep.core.status.last_writes import REPORT_INTERVAL_S
from everstep.errors import EverstepError
from everstep.launcher.workers.memory_log import MemoryLog
from everstep.link.operate import report_last_write
from everstep.link.websocket.dial import LinkTarget

REQUEST_TIMEOUT_S = 2.0

log = logging.getLogger("everstep.launcher")


class LastWrites:
    """Sends the reports of one agent. A lighthouse that does not answer changes nothing else."""

    def __init__(self, target: LinkTarget, node_id: str, memory_log: MemoryLog) -> None:
        self._target = dataclasses.replace(target, connect_timeout_s=REQUEST_TIMEOUT_S)
        self._node_id = node_id
        self._memory_log = memory_log
        self._due_at = time.monotonic() + REPORT_INTERVAL_S

    def report_if_due(self) -> None:
        """Show that this agent is still writing."""
        if time.monotonic() >= self._due_at:
            self._send(is_over=False, why_failed="")
            self._due_at = time.monotonic() + REPORT_INTERVAL_S

    def report_end(self, *, has_failed: bool) -> None:
        why = self._memory_log.last_warning or "the last checkpoint is not stored"
        self._send(is_over=True, why_failed=why if has_failed else "")

    def _send(self, *, is_over: bool, why_failed: str) -> None:
        report = self._memory_log.report()
        write = LastWrite(
            node_id=self._node_id,
            round=self._memory_log.round,
            # The size of a request is limited, so it has only the latest warning.
            memory=report and msgspec.structs.replace(report, warnings=report.warnings[-1:]),
            is_over=is_over,
            why_failed=why_failed,
        )
        try:
            report_last_write(self._target, write)
        except EverstepError as error:
            log.debug("the lighthouse was not told of the last write: %s", error)
