"""A job of tests/gpu/worker.py under `everstep run`, and what must be true of every such job."""

import dataclasses
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.kit.agents import start_agent
from tests.support.processes import Spawner
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
DEADLINE_S = 240.0


@dataclasses.dataclass(frozen=True)
class Report:
    """What one worker says of one step."""

    group: int
    rank: int
    pid: int
    at: float
    step: int
    committed: bool
    is_evicted: bool
    participants: int
    probe: float
    digest: str
    # How many of NCCL's algorithms were connected between `zero_grad()` and the end of `step()`.
    connections: int
    # How many NCCL communicators its process has made so far.
    communicators: int
    # The other workers' GPUs on which this one has a CUDA context.
    foreign_contexts: list[int]
    # How many of its kernels a peer's abort has ended with rubbish.
    spoiled_kernels: int
    waits: list[str]


class Job:
    def __init__(
        self, spawn: Spawner, folder: Path, model: str, groups: int, ranks: int = 1, **environment
    ) -> None:
        self.reports: list[Report] = []
        self._folder = folder
        self._groups = groups
        self._ranks = ranks
        # The processes of the groups that were killed.
        self._victims: set[int] = set()
        # These processes have lost their state, and have lived on.
        self._evicted: set[int] = set()
        options = ["--replica-groups", str(groups), "--nproc-per-node", str(ranks)]
        options += ["--max-restarts", "100", "--no-standby"]
        worker = [str(ROOT / "tests/gpu/worker.py"), str(folder), model]
        self.agent = start_agent(spawn, folder, *options, *worker, as_typed=True, **environment)

    def until(self, is_wanted: Callable[[Report], bool]) -> Report:
        self.agent.expect_line(
            lambda line: self._note(line) and is_wanted(self.reports[-1]), DEADLINE_S
        )
        return self.reports[-1]

    def until_printed(self, text: str) -> None:
        self.agent.expect_line(lambda line: not self._note(line) and text in line, DEADLINE_S)

    def _note(self, line: str) -> bool:
        """Keep the line, and return True, if it is a report."""
        if line.startswith("{"):
            self.reports.append(Report(**json.loads(line)))
        return line.startswith("{")

    def until_whole(self, steps: int = 3) -> None:
        """Read on until every rank of every group has made that many more steps with all others."""
        counts = dict.fromkeys(itertools.product(range(self._groups), range(self._ranks)), 0)

        def is_enough(report: Report) -> bool:
            if report.participants == self._groups and report.pid not in self._victims:
                counts[report.group, report.rank] += 1
            return min(counts.values()) >= steps

        self.until(is_enough)

    def until_logged(self, text: str) -> None:
        wait_until(lambda: text in self.agent.stderr_path.read_text(), DEADLINE_S, every_s=0.1)

    @property
    def was_learner(self) -> bool:
        return "stepped as a learner" in self.agent.stdout_path.read_text()

    def order(self, group: int, rank: int, order: str) -> None:
        draft = self._folder / "order"
        draft.write_text(order)
        draft.rename(self._folder / f"order-{self._pid_of(group, rank)}")

    def kill(self, group: int, rank: int = 0, share_of_step: float = 0.5) -> None:
        self.doom(group, rank, f"die {share_of_step}")

    def doom(self, group: int, rank: int, order: str) -> None:
        """Give an order after which the group's processes must end."""
        self.order(group, rank, order)
        self._victims |= {self._pid_of(group, each) for each in range(self._ranks)}

    def excuse(self, group: int) -> None:
        """Allow that the others continue without this group's present process for a while."""
        self._evicted.add(self._pid_of(group, 0))

    def take_network_down(self, group: int, is_down: bool = True) -> None:
        """Make NCCL fail to connect in this group, also in its later processes."""
        path = self._folder / f"network-down-{group}"
        path.touch() if is_down else path.unlink()

    def why(self) -> str:
        """Return what `everstep why` says."""
        command = [sys.executable, "-m", "everstep.cli", "why"]
        environment = {**os.environ, "TMPDIR": str(self._folder)}
        answer = subprocess.run(command, env=environment, capture_output=True, text=True)
        return answer.stdout + answer.stderr

    def __enter__(self) -> Job:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.agent.kill(signal.SIGTERM)
        self.agent.wait(DEADLINE_S)
        if kind is None:
            self._check_that_only_victims_died()
            self._check_that_no_step_was_lost()
            self._check_that_replicas_are_equal()
            self._check_the_averages()
            assert [report for report in self.reports if report.foreign_contexts] == []

    def _pid_of(self, group: int, rank: int) -> int:
        return next(r.pid for r in reversed(self.reports) if (r.group, r.rank) == (group, rank))

    def _check_that_only_victims_died(self) -> None:
        survivors = {report.pid for report in self.reports} - self._victims
        assert len(survivors) == self._groups * self._ranks, self.agent.output()

    def _check_that_no_step_was_lost(self) -> None:
        for pid in {report.pid for report in self.reports} - self._evicted:
            steps = [r.step for r in self.reports if r.pid == pid and r.committed]
            assert steps == list(range(steps[0], steps[-1] + 1))
        excused = self._victims | self._evicted
        # The others do not wait for a newcomer whose first step is slow (rule G9).
        firsts = {report.pid: report for report in reversed(self.reports)}.values()
        left_behind = [report for report in firsts if report.is_evicted]
        aborted = [r for r in self.reports if not r.committed and r not in left_behind]
        lost = [report for report in aborted if report.pid not in excused]
        assert lost == [], self.agent.output()

    def _check_that_replicas_are_equal(self) -> None:
        digests = {}
        for report in self.reports:
            if report.committed:
                first = digests.setdefault((report.step, report.rank), report.digest)
                assert report.digest == first, report

    def _check_the_averages(self) -> None:
        """The probe's gradient is the mean over all ranks of some of the groups, and no rubbish."""
        means = [
            statistics.mean(10**group + rank for group in some for rank in range(self._ranks))
            for count in range(1, self._groups + 1)
            for some in itertools.combinations(range(self._groups), count)
        ]
        for report in self.reports:
            assert not report.committed or pytest.approx(report.probe, rel=1e-5) in means, report
