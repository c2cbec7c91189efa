"""Tracks one group's running scripts, so that the lighthouse can decide when the job has ended.

The agent polls each worker's *note*, a record in a file that says whether its loop has ended. In a
*rerun*, the workers were started only to repeat the code after the loop.

After the loop no step shows that a script is alive, and a test of the model or an upload may take
hours. So there a script counts as *idle* only if it uses neither CPU time nor I/O.
"""

from collections.abc import Callable, Sequence

from everstep.core.hangs.stalls import Activity
from everstep.core.restarts.restart_events import ScriptsRun, StartWorkers
from everstep.core.restarts.script_note import Rerun
from everstep.launcher.workers.started_worker import StartedWorker
from everstep.monitor.activity import ActivityMeter
from everstep.monitor.steps_file import read_note

POLL_S = 0.2
SAMPLE_S = 5.0
# If the activity has been unknown for this long, that is logged once with the stacks.
REPORT_UNKNOWN_AFTER_S = 20.0

_UNKNOWN = (
    "the script uses no CPU time after its loop, and /proc does not show the I/O of all its "
    "processes. It may be working, so --no-progress-timeout does not stop it"
)


class ScriptWatch:
    """Polls the notes and the activity of one attempt's workers, on the agent loop's thread."""

    def __init__(self, start: StartWorkers, log_with_stacks: Callable[[str], None]) -> None:
        self._log_with_stacks = log_with_stacks
        self._start = start
        # The state that `poll` has last returned.
        self._told = ScriptsRun(start.group, start.attempt_number, ())
        self._poll_at = 0.0
        self._meter = ActivityMeter(SAMPLE_S)
        # The time of the last poll at which the activity was not UNKNOWN.
        self._known_at = 0.0
        self._has_reported_unknown = False

    def poll(self, workers: Sequence[StartedWorker], now: float) -> ScriptsRun | None:
        """Return the state of these running workers, if it has changed.

        `keeps_final_state` is True if the lighthouse decides the job's end, and so may order a
        rerun from that state. It is False without replica groups, and with a lighthouse of release
        0.4. Nobody needs the result then.
        """
        if now < self._poll_at or not workers or not self._start.keeps_final_state:
            return None
        self._poll_at = now + POLL_S
        notes = tuple(read_note(worker.steps_file) for worker in workers)
        if self._start.rerun is not Rerun.NO or any(it.ended_at is not None for it in notes):
            activity = self._meter.measure([worker.process.pid for worker in workers], now)
        else:
            self._meter.reset()
            activity = None
        self._report_if_unknown(activity, now)
        are_idle = activity is Activity.IDLE
        scripts_run = ScriptsRun(self._start.group, self._start.attempt_number, notes, are_idle)
        if scripts_run == self._told:
            return None
        self._told = scripts_run
        return scripts_run

    def _report_if_unknown(self, activity: Activity | None, now: float) -> None:
        if activity is not Activity.UNKNOWN:
            self._known_at = now
        elif now >= self._known_at + REPORT_UNKNOWN_AFTER_S and not self._has_reported_unknown:
            self._has_reported_unknown = True
            self._log_with_stacks(_UNKNOWN)
