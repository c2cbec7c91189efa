"""The replica groups of a job that trains with training_worker.py, and what their reports say."""

import contextlib
import dataclasses
import logging
import os
import random
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

from workers.job import Job, Process, Report

WORKER = Path(__file__).parent / "training_worker.py"
STEPS_BETWEEN = 10


@dataclasses.dataclass
class Group:
    """One start of one replica group. Under an agent, `process` is that agent."""

    number: int
    process: Process
    started_at: float
    # Until then the group is a joiner, which may drop out and fetch the state again.
    has_contributed: bool = False
    worker_pid: int | None = None

    @property
    def reports(self) -> list[Report]:
        return self.process.reports

    @property
    def commits(self) -> list[Report]:
        return [it for it in self.reports if it["event"] == "step" and it["committed"]]

    def trains_with(self, participants: int) -> bool:
        commits = self.commits
        return bool(commits) and commits[-1]["participants"] == participants

    def kill_worker(self) -> None:
        assert self.worker_pid is not None
        os.kill(self.worker_pid, signal.SIGKILL)


class Groups:
    """Knows which groups of a job should be training, and counts the steps that they lose."""

    def __init__(
        self,
        job: Job,
        size: int,
        seed: int,
        command_of: Callable[[int], list[str]],
        lighthouse: str,
        has_agents: bool = False,
    ) -> None:
        self.job = job
        self.size = size
        self.rng = random.Random(seed)
        # A victim is not among these until it has been brought back.
        self.members: dict[int, Group] = {}
        self.started: list[Group] = []
        self.lost = 0
        self.why_lost: list[str] = []
        self.moved = 0
        self.lighthouse = lighthouse
        # When the lighthouse has logged which event, if it runs in this process.
        self.lighthouse_events: list[tuple[float, str]] = []
        self._has_agents = has_agents
        self._command_of = command_of

    def start_all(self) -> None:
        for number in range(self.size):
            self._start(number)

    def take_victim(self, number: int | None = None) -> Group:
        """Return this member, or a random one, and no longer expect it to train."""
        victim = self.members.pop(self.rng.randrange(self.size) if number is None else number)
        victim.process.may_end = True
        return victim

    def bring_back(self, victim: Group) -> Group:
        """Start a victim again once it has ended. Under an agent, only expect it again."""
        if not self._has_agents:
            victim.process.wait()
            return self._start(victim.number)
        victim.reports.clear()
        victim.has_contributed = False
        victim.started_at = time.monotonic()
        victim.process.may_end = False
        self.members[victim.number] = victim
        return victim

    def _start(self, number: int) -> Group:
        variables = {
            "EVERSTEP_LIGHTHOUSE": self.lighthouse,
            "NUM_REPLICA_GROUPS": str(self.size),
            "REPLICA_GROUP_ID": str(number),
            "TORCH_CPP_LOG_LEVEL": "ERROR",
        }
        command = self._command_of(number)
        if self._has_agents:
            place = ["--lighthouse", self.lighthouse, "--rdzv-id", "default"]
            options = ["--replica-group-id", str(number), "--max-restarts", "auto", "--no-standby"]
            python, *script = command
            command = [python, "-m", "everstep", "run", *place, *options, *script]
        start = self.job.launch if self._has_agents else self.job.start
        process = start(f"group {number}", command, variables)
        group = self.members[number] = Group(number, process, time.monotonic())
        process.on_report = lambda report: self._count(group, report)
        self.started.append(group)
        return group

    def _count(self, group: Group, report: Report) -> None:
        if report["event"] == "started":
            group.worker_pid = report["pid"]
        is_members_step = report["event"] == "step" and not report.get("ran_along")
        group.has_contributed |= is_members_step
        if is_members_step and not report["committed"]:
            self.lost += 1
            self.why_lost.append(
                f"group {group.number} step {report['step'] + 1}: {report.get('why', '')}"
            )
        if report.get("what") == "took state" and group.has_contributed:
            self.moved += 1

    def clear(self) -> None:
        """Forget what the members and the lighthouse have said."""
        for group in self.members.values():
            group.reports.clear()
        self.lighthouse_events.clear()

    def until_whole(self) -> None:
        """Wait until all groups train together, and have done so for some steps."""
        members = self.members.values()
        self.job.until(lambda: all(it.trains_with(self.size) for it in members), "all train")
        steps = {it.number: it.commits[-1]["step"] + STEPS_BETWEEN for it in members}
        self.job.until(
            lambda: all(it.commits[-1]["step"] >= steps[it.number] for it in members),
            "all have made some steps",
        )

    def until_survivors_continue(self) -> None:
        self.job.until(
            lambda: all(it.trains_with(self.size - 1) for it in self.members.values()),
            "the survivors continue",
        )

    def times_after(self, fault_at: float) -> dict[str, float]:
        """Milliseconds from the fault, each the slowest survivor's: see recovery.py for what they are."""
        times = {}
        for name, what in (
            ("notified", "notice"),
            ("granted", "granted"),
            ("reconfigured", "settled"),
        ):
            times[name] = self._slowest(fault_at, lambda r, what=what: r.get("what") == what)  # type: ignore[misc]
        seen = [
            r["at"]
            for g in self.members.values()
            for r in g.reports
            if r.get("what") == "collective failed"
        ]
        seen += [
            at for at, event in self.lighthouse_events if event in ("member failed", "round opened")
        ]
        times["seen"] = min(at for at in seen if at > fault_at)
        stages = {name: (at - fault_at) * 1e3 for name, at in times.items()}
        return stages | self.commits_after(fault_at)

    def commits_after(self, fault_at: float) -> dict[str, float]:
        """Return the two of `times_after` that need only the reports of steps."""

        def first_commit_ms(groups_max: int) -> float:
            at = self._slowest(
                fault_at, lambda it: it.get("committed") and it["participants"] <= groups_max
            )
            return (at - fault_at) * 1e3

        return {
            "next_commit": first_commit_ms(self.size),
            "without_it": first_commit_ms(self.size - 1),
        }

    def _slowest(self, since: float, fits: Callable[[dict[str, Any]], bool]) -> float:
        return max(
            next(r["at"] for r in g.reports if r["at"] > since and fits(r))
            for g in self.members.values()
        )


def worker(*options: str) -> Callable[[int], list[str]]:
    """Return the `command_of` for groups of training_worker.py."""
    return lambda _number: [sys.executable, str(WORKER), *options]


@contextlib.contextmanager
def training(
    size: int, seed: int = 0, options: Sequence[str] = (), has_agents: bool = False, **settings: Any
) -> Iterator[Groups]:
    """Run groups with the worker's `options`, and in this process a lighthouse with `settings`."""
    events = _Events()
    logger = logging.getLogger("everstep.lighthouse")
    logger.setLevel(logging.INFO)
    logger.propagate = False
    logger.addHandler(events)
    try:
        with Job() as job:
            lighthouse = job.start_lighthouse(state_dir=job.folder / "lighthouse", **settings)
            groups = Groups(job, size, seed, worker(*options), lighthouse, has_agents)
            groups.lighthouse_events = events.events
            groups.start_all()
            yield groups
    finally:
        logger.removeHandler(events)


class _Events(logging.Handler):
    def __init__(self) -> None:
        super().__init__()
        self.events: list[tuple[float, str]] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.events.append((time.monotonic(), getattr(record, "everstep", {}).get("event", "")))
