"""Follows where the running scripts of one group are, for the lighthouse's verdict on the job's end.

After the loop no step shows that a script is alive, and a test of the model or an upload may take
hours. So there a script counts as *idle* only if its processes leave the processors alone.
"""

from collections.abc import Sequence

from everstep.core.restarts.restart_events import ScriptsRun, StartWorkers
from everstep.core.restarts.script_note import Rerun
from everstep.launcher.workers.started_worker import StartedWorker
from everstep.monitor import processes
from everstep.monitor.steps_file import read_note

POLL_S = 0.2
SAMPLE_S = 5.0
# A worker that only waits takes less than this share of one processor, with our own threads.
IDLE_SHARE = 0.05


class ScriptWatch:
    """Belongs to one start of the workers, and to the agent's main thread."""

    def __init__(self, start: StartWorkers) -> None:
        self._start = start
        self._told = ScriptsRun(start.group, start.start_number, ())
        self._poll_at = 0.0
        # The time of the latest sample, and the processor time of each process then.
        self._sampled_at: float | None = None
        self._cpu_s: dict[int, float] = {}
        self._are_idle = False

    def poll(self, workers: Sequence[StartedWorker], now: float) -> ScriptsRun | None:
        """Return the news of these running workers, if there is any."""
        if now < self._poll_at or not workers or not self._start.keeps_final_state:
            return None
        self._poll_at = now + POLL_S
        notes = tuple(read_note(worker.steps_file) for worker in workers)
        if self._start.rerun is not Rerun.NO or any(it.ended_at is not None for it in notes):
            self._sample(workers, now)
        else:
            self._sampled_at = None
            self._are_idle = False
        news = ScriptsRun(self._start.group, self._start.start_number, notes, self._are_idle)
        if news == self._told:
            return None
        self._told = news
        return news

    def _sample(self, workers: Sequence[StartedWorker], now: float) -> None:
        if self._sampled_at is not None and now < self._sampled_at + SAMPLE_S:
            return
        groups = {worker.process.pid for worker in workers}
        cpu_s = {it.pid: it.cpu_s for it in processes.all_processes() if it.group in groups}
        if self._sampled_at is not None:
            most_s = max((it - self._cpu_s.get(pid, 0.0) for pid, it in cpu_s.items()), default=0.0)
            self._are_idle = most_s < IDLE_SHARE * (now - self._sampled_at)
        self._sampled_at = now
        self._cpu_s = cpu_s
