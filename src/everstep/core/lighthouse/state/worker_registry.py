"""Records which agent runs which worker, which workers have ended, and which must be killed.

A worker is known by its name (`worker_name` in core/types.py), and an agent by the number of its
link. agents.py writes the agents' reports into the registry, and kill_orders.py the orders to kill.
admission.py consults it when a process says Hello.
"""

from collections.abc import Iterable, Sequence

from everstep.core.lighthouse.state.late_restarts import LateRestarts
from everstep.core.rendezvous.node_messages import WorkersFailed
from everstep.core.types import BoundedDict, MemberId

# The maximum size of each table of past workers.
KEPT_MAX = 10_000


class WorkerRegistry:
    """The workers and agents of one job. Its size is bounded."""

    def __init__(self) -> None:
        # For each worker, this is the link of the agent that runs it.
        self.agent_of: dict[str, int] = {}
        # For each agent's link, these are the workers that it runs.
        self.workers_of: dict[int, tuple[str, ...]] = {}
        # For each agent's link, the replica group that it has said to run.
        self.group_of: dict[int, str] = {}
        # The workers that have ended, each with the cause. This includes workers that no Hello has
        # named, because their Hello may still be on the way.
        self._ended: dict[str, str] = BoundedDict(KEPT_MAX)
        # For each worker that must be killed, the id of the history in which it was evicted.
        self._to_kill: dict[str, str] = BoundedDict(KEPT_MAX)
        # The workers of stuck members, each with the time at which it must be killed.
        self._kill_at: dict[str, float] = BoundedDict(KEPT_MAX)
        # After a failover: the members with a worker that no agent has reported yet (successor.py).
        self.with_silent_agent: set[MemberId] = set()
        self.late_restarts = LateRestarts()
        # A step has committed in this run, which lasts as long as any agent is connected.
        self.has_run_trained = False
        # The groups that their agents have stopped restarting in this run, each with the agent's
        # last report.
        self.no_longer_restarted: dict[str, WorkersFailed] = BoundedDict(KEPT_MAX)

    def runs(self, link: int, workers: tuple[str, ...]) -> None:
        """Note that the agent on this link runs exactly these workers."""
        if not self.workers_of:
            self.has_run_trained = False
            self.no_longer_restarted.clear()
        self.late_restarts.note_agent(link, connected=self.workers_of.keys())
        self._forget_workers_of(link)
        self.workers_of[link] = workers
        self.agent_of.update(dict.fromkeys(workers, link))

    def on_agent_disconnected(self, link: int) -> None:
        self.group_of.pop(link, None)
        self._forget_workers_of(link)

    def _forget_workers_of(self, link: int) -> None:
        for worker in self.workers_of.pop(link, ()):
            # The agent may be back on another link already, and then that entry stays.
            if self.agent_of.get(worker) == link:
                del self.agent_of[worker]

    def record_exit(self, worker: str, detail: str) -> bool:
        """Note that the worker has ended. Returns False if that was known."""
        self._to_kill.pop(worker, None)
        self._kill_at.pop(worker, None)
        self.agent_of.pop(worker, None)
        if worker in self._ended or not worker:
            return False
        self._ended[worker] = detail or "cause unknown"
        return True

    def why_ended(self, workers: Sequence[str]) -> str:
        """Return the cause for the lowest rank that has ended, or "" while all `workers` live."""
        for rank, worker in enumerate(workers):
            if worker in self._ended:
                why = self._ended[worker]
                return why if len(workers) == 1 else f"rank {rank}: {why}"
        return ""

    def mark_to_kill(self, workers: Iterable[str], history: str) -> list[str]:
        """Mark these workers to be killed, and return those that still live.

        An agent that is disconnected gets the order when it reconnects.
        """
        living = [worker for worker in workers if worker not in self._ended]
        for worker in living:
            self._to_kill[worker] = history
        return living

    def cancel_kill(self, workers: Iterable[str]) -> None:
        """Cancel the order to kill these workers, because they have said Hello.

        The reply to that Hello tells them if they were evicted. They then start over by themselves.
        """
        for worker in workers:
            self._to_kill.pop(worker, None)
            self._kill_at.pop(worker, None)

    def kill_later(self, workers: Iterable[str], until: float) -> None:
        """Note that these workers must be killed later, unless `cancel_kill` comes first."""
        for worker in workers:
            self._kill_at[worker] = until

    def next_deadline(self) -> float | None:
        return min(self._kill_at.values(), default=None)

    def extend_deadlines(self, seconds: float) -> None:
        for worker in list(self._kill_at):
            self._kill_at[worker] += seconds

    def take_overdue(self, now: float) -> list[str]:
        """Return the workers whose time is up, each once."""
        overdue = [worker for worker, until in self._kill_at.items() if now >= until]
        for worker in overdue:
            del self._kill_at[worker]
        return overdue

    def marked_to_kill(self, workers: Iterable[str], history: str) -> list[str]:
        """Return those of `workers` that `mark_to_kill` has marked to be killed in this history."""
        return [worker for worker in workers if self._to_kill.get(worker) == history]

    def job_ended(self, finishers: Iterable[str], now: float) -> None:
        """Note the job's end, with the groups that have finished and the agents that are here."""
        self.late_restarts.job_ended(finishers, self.workers_of.keys(), now)

    def is_too_late(self, group: str, nonce: str, workers: Sequence[str], now: float) -> bool:
        """Return whether this process is a late restart within a run that has already finished."""
        # A process without an agent has the worker name "".
        has_agent = any(workers)
        agents = [self.agent_of.get(worker) for worker in workers] if has_agent else []
        return self.late_restarts.is_too_late(group, nonce, agents, now)
