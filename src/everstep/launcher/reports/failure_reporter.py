"""Builds the report of a failure of this node's workers, and logs each failure of the job once.

The agent (agent.py) reports a failure to the lighthouse. The lighthouse announces it to every node
as an incident, and each node logs that, this one included. If the lighthouse is unreachable, the
agent logs its own failure directly.
"""

import collections
import logging
import socket

from everstep.core.rendezvous.node_messages import Incident, WorkersFailed
from everstep.core.restarts.restart_events import ReportFailure, Tally
from everstep.launcher.config.settings import JobSettings
from everstep.launcher.workers.report import Failure, last_words
from everstep.settings.redaction import redacted

# The number of recent incidents that are remembered, so that each is logged only once.
INCIDENTS_MAX = 1024

log = logging.getLogger("everstep.launcher")


class FailureReporter:
    """Remembers what has been reported and logged, so that nothing is said twice."""

    def __init__(self, settings: JobSettings) -> None:
        self._settings = settings
        # Exceptions that ended workers before their first step, and were reported in full already.
        self._reported_causes: set[str] = set()
        self._logged_incidents: collections.deque[Incident] = collections.deque(
            maxlen=INCIDENTS_MAX
        )
        # The text of the latest failure that `log_directly` has logged. That failure is not logged
        # again when the lighthouse sends it back as an incident.
        self._logged_failure = ""

    def make_report(
        self, failure: ReportFailure, first: Failure | None, tally: Tally
    ) -> WorkersFailed:
        """Return the message for the lighthouse.

        `failure` says what the restart policy has decided. `first` is the worker that failed first.
        """
        who = f"group {failure.group}" if failure.group else "a worker"
        what = f"{who} died ({self._cause_to_report(failure, first)})"
        return WorkersFailed(
            group=failure.group,
            what=redacted(what),
            then=redacted(failure.then),
            exit_code=failure.exit_code,
            is_after_loop=failure.is_after_loop,
            groups=self._settings.replica_groups_total,
            cause=redacted(failure.why),
            host=self._settings.options.node_name or socket.gethostname(),
            is_restarted=failure.is_restarted,
            restarts=tally.restarts,
            restarts_max=tally.restarts_max,
            step=tally.step,
            log=first.files.log if first is not None else "",
            last_words=redacted(last_words(first)) if first is not None else "",
        )

    def _cause_to_report(self, failure: ReportFailure, first: Failure | None) -> str:
        """Return the CAUSE in the line "group 1 died (CAUSE)". Usually that is `failure.why`.

        With `--max-restarts auto`, a script that raises before its first step may do so at every
        start. Such an exception is spelled out only the first time. When it is raised again, the
        line reads "group 1 died (of the same exception)".
        """
        if not self._settings.has_automatic_restarts or not failure.is_before_first_step:
            return failure.why
        if first is None or first.raised is None:
            return failure.why
        is_new = first.cause not in self._reported_causes
        self._reported_causes.add(first.cause)
        return failure.why if is_new else "of the same exception"

    def log_directly(self, report: WorkersFailed) -> None:
        """Log a failure of this node whose report cannot reach the lighthouse now."""
        self._logged_failure = f"{report.what}; {report.then}"
        log.warning("%s", self._logged_failure)

    def log_incident(self, incident: Incident) -> bool:
        """Log an incident, and return whether it is new.

        Each group on this node has its own link to the lighthouse, and each link delivers a copy of
        the incident. Only the first copy counts as new.
        """
        if incident in self._logged_incidents:
            return False
        self._logged_incidents.append(incident)
        # `ends_with` is the exit code if the incident ends the job. An exception before the first
        # step has been spelled out already, and the agent's final report follows at once.
        is_left_to_final_report = bool(incident.ends_with and self._reported_causes)
        if incident.text != self._logged_failure and not is_left_to_final_report:
            # `is_follow_up` means that the line adds to an earlier one, and has no new failure.
            is_warning = incident.is_warning or not incident.is_follow_up
            log.log(logging.WARNING if is_warning else logging.INFO, "%s", incident.text)
        return True
