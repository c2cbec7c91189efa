"""A training job of real processes for a test: starts them, follows what they report, and leaves none behind."""

import contextlib
import dataclasses
import os
import signal
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection, wait
from multiprocessing.context import ForkServerProcess
from pathlib import Path
from typing import Any

from torch.distributed import TCPStore

import everstep as es
from everstep.core.events import EventKind, JobEvent
from everstep.lighthouse.app import Lighthouse
from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.config import LighthouseSettings
from everstep.settings.hosts import lighthouse_url
from tests.replica_groups.checkers.history import Failure, History, violations
from tests.support.kit.forks import Forked
from tests.support.kit.worker.scripts import Plan, train
from tests.support.namespaces import Hosts, inside

DEADLINE_S = 120.0
BACKLOG_MAX = 10_000
STEPS_TO_END = 20


@dataclasses.dataclass(frozen=True)
class Network:
    """Hosts called "lighthouse" and by the groups' numbers, and the token without which nothing leaves loopback."""

    hosts: Hosts
    token_file: Path


@dataclasses.dataclass
class Running:
    """One start of one replica group, and everything that it reported."""

    plan: Plan
    process: ForkServerProcess
    pipe: Connection
    records: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    steps: list[dict[str, Any]] = dataclasses.field(default_factory=list)
    logs: list[str] = dataclasses.field(default_factory=list)
    # each of the logs, on everybody's monotonic clock
    logged_at: list[float] = dataclasses.field(default_factory=list)
    is_holding: bool = False
    is_done: bool = False
    has_ended: bool = False
    error: str = ""

    @property
    def step(self) -> int:
        return int(self.steps[-1]["step"]) if self.steps else 0

    @property
    def participants(self) -> int:
        return int(self.steps[-1]["participants"]) if self.steps else 0

    @property
    def history(self) -> History:
        return History(self.plan.name or str(self.plan.group), self.plan.number, self.records)

    def granted(self) -> list[str]:
        """Actions of the grants it took, in order."""
        return [
            line.partition("action=")[2].partition(" member=")[0]
            for line in self.logs
            if line.startswith("granted")
        ]


class Job:
    """`with Job(groups) as job`: a lighthouse in this process, workers in their own.

    A group of one rank begins with `start`, and its latest start is `running[group]`. A group of
    several `ranks` begins with `start_team`, and is `team[group]`. `all` has every process so far.
    """

    def __init__(
        self,
        groups: int,
        *,
        ranks: int = 1,
        network: Network | None = None,
        token_file: Path | None = None,
        **lighthouse: Any,
    ) -> None:
        """With a `network` the lighthouse and each group live on hosts of their own."""
        self.groups = groups
        self.ranks = ranks
        self._network = network
        self._token_file = network.token_file if network is not None else token_file
        if network is not None:
            lighthouse.update(bind=network.hosts.address("lighthouse"))
        if self._token_file is not None:
            lighthouse.update(token=self._token_file.read_bytes())
        self._settings = LighthouseSettings(port=0, **lighthouse)
        self._stack = contextlib.ExitStack()
        self.running: dict[int, Running] = {}
        self.team: dict[int, list[Running]] = {}
        # Each group of several ranks has a store on its host, as under torchrun.
        self._stores: dict[int, TCPStore] = {}
        self.all: list[Running] = []
        self.address = ""

    def __enter__(self) -> Job:
        # for the children: torch's own warnings
        os.environ.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
        self.address = self.open_lighthouse()
        return self

    def __exit__(self, *_: object) -> None:
        for running in self.all:
            if running.process.is_alive():
                running.process.kill()
            running.process.join(10)
            running.pipe.close()
        self._stack.close()

    def open_lighthouse(self) -> str:
        """Start the lighthouse, and return its address. A subclass may make it a process."""
        with self._at("lighthouse"):
            return self._stack.enter_context(Lighthouse.in_thread(self._settings)).address

    def start(self, group: int, **plan: Any) -> Running:
        if self._network is not None:
            plan["namespace"] = self._network.hosts.file(str(group))
        if self._token_file is not None:
            plan["options"] = {"token_file": str(self._token_file), **plan.get("options", {})}
        place: dict[str, Any] = {
            "group": group,
            "groups": len({*range(self.groups), *self.running, group}),
            "lighthouse": self.address,
            "number": len(self.all),
        }
        made = Plan(**(place | plan))
        forked = Forked(train, made)
        running = self.running[group] = Running(made, forked.process, forked.pipe)
        self.all.append(running)
        return running

    def start_all(self, plans: dict[int, dict[str, Any]] | None = None) -> None:
        for group in range(self.groups):
            self.start(group, **(plans or {}).get(group, {}))

    def living(self) -> list[Running]:
        return [member for member in self.running.values() if not member.has_ended]

    def kill(self, member: Running) -> None:
        assert member.process.pid is not None
        os.kill(member.process.pid, signal.SIGKILL)

    def kill_group(self, group: int) -> None:
        self.kill(self.running[group])
        self.until_exited(self.running[group])

    def until(
        self, is_reached: Callable[[], bool], what: str, deadline_s: float = DEADLINE_S
    ) -> None:
        deadline = time.monotonic() + deadline_s
        while not is_reached():
            left = deadline - time.monotonic()
            if left <= 0 or all(r.has_ended for r in self.all):
                raise AssertionError(f"{what}: not within {deadline_s:g} s\n{self.describe()}")
            self.read_reports(left)

    def read_reports(self, timeout_s: float) -> None:
        """Take what has been reported; wait for the first of it."""
        open_pipes = {r.pipe: r for r in self.all if not r.has_ended}
        for pipe in wait(list(open_pipes), timeout_s):
            self._take(open_pipes[pipe])  # type: ignore[index]

    def _take(self, running: Running) -> None:
        try:
            report = running.pipe.recv()
        except EOFError, ConnectionResetError:
            running.has_ended = True
            return
        if not running.plan.history:
            running.records.append(report)
        match report["event"]:
            case "step":
                running.steps.append(report)
            case "log":
                running.logs.append(report["text"])
                running.logged_at.append(report["at"])
            case "holding":
                running.is_holding = True
            case "error":
                running.error = f"{report['kind']}: {report['text']}"
            case "done":
                running.is_done = True

    def until_steps(self, members: list[Running], step: int) -> None:
        self.until(
            lambda: all(m.step >= step for m in members), f"all of {len(members)} reach step {step}"
        )

    def until_exited(self, running: Running) -> None:
        self.until(lambda: running.has_ended, f"group {running.plan.group} dies")

    def stop(self, members: list[Running] | None = None) -> None:
        """Let these (all that live) end after the same step, some steps from here."""
        members = members if members is not None else self.living()
        # and so do the others: who hears of the step last is not beyond it
        with _paused(members[0]):
            # on a busy machine they are further by now than what was heard of them
            for _ in range(BACKLOG_MAX):
                if not any(member.pipe.poll() for member in members if not member.has_ended):
                    break
                self.read_reports(0.0)
            step = max(member.step for member in members) + STEPS_TO_END
            for member in members:
                member.pipe.send(step)
        self.until(lambda: all(member.has_ended for member in members), "all end")
        for member in members:
            member.process.join(10)
            assert member.is_done, self.describe()
            assert member.process.exitcode == 0

    def events(self) -> list[JobEvent]:
        """Everything that the lighthouse published so far."""
        with (
            self._at("lighthouse"),
            es.subscribe_events(
                lighthouse=self.address, token_file=self._token_file, after="oldest", follow=False
            ) as events,
        ):
            return list(events)

    def status(self) -> dict[str, Any]:
        token = self._token_file.read_bytes() if self._token_file is not None else None
        where = LinkTarget(
            url=lighthouse_url(self.address), credentials=Credentials(job_id="default", token=token)
        )
        with self._at("lighthouse"):
            return job_status(where)

    def _at(self, host: str) -> contextlib.AbstractContextManager[None]:
        return (
            contextlib.nullcontext()
            if self._network is None
            else inside(self._network.hosts.file(host))
        )

    def failures(self) -> list[Failure]:
        """What the lighthouse told of failures so far."""
        failed = [event for event in self.events() if event.kind is EventKind.MEMBER_FAILED]
        return [
            Failure(member=e.member, cause=e.cause.value if e.cause else "", evidence=e.evidence)
            for e in failed
        ]

    def violations(self) -> list[str]:
        """Of the invariants, by everything that was reported."""
        return violations([running.history for running in self.all], self.failures())

    def describe(self) -> str:
        lines = []
        for r in self.all:
            state = f"exit {r.process.exitcode}" if r.has_ended else "runs"
            lines.append(f"group {r.plan.group} {state} step {r.step} " + " | ".join(r.logs[-6:]))
        return "\n".join(lines)

    # ---- groups of several ranks

    def start_team(
        self, group: int, plans: dict[int, dict[str, Any]] | None = None, **plan: Any
    ) -> list[Running]:
        """`plans` are by rank; `plan` is everybody's."""
        if group not in self._stores:
            with self._at(str(group)):
                self._stores[group] = TCPStore(
                    "127.0.0.1", 0, is_master=True, wait_for_workers=False
                )
        place = {"ranks": self.ranks, "store_port": self._stores[group].port, **plan}
        self.team[group] = [
            self.start(group, rank=rank, **(place | (plans or {}).get(rank, {})))
            for rank in range(self.ranks)
        ]
        self.running.pop(group)
        return self.team[group]

    def start_teams(
        self, plans: dict[tuple[int, int], dict[str, Any]] | None = None, **plan: Any
    ) -> None:
        for group in range(self.groups):
            self.start_team(
                group, {r: p for (g, r), p in (plans or {}).items() if g == group}, **plan
            )

    def everyone(self, *but: int) -> list[Running]:
        return [member for group, team in self.team.items() if group not in but for member in team]

    def until_all_recover(self, team: list[Running]) -> None:
        size = self.groups
        self.until(
            lambda: all(m.step > 0 and m.participants == size for m in team),
            "the team trains with the others",
        )
        for member in team:
            assert any(line.startswith("recovered step=") for line in member.logs), member.logs

    def until_team_fails(self, group: int) -> None:
        """One of its ranks is killed, which may first have to come to that point; then the others end soon."""
        self.until(
            lambda: any(m.has_ended for m in self.team[group]), f"a rank of group {group} ends"
        )
        self.until(
            lambda: all(m.has_ended for m in self.team[group]), f"group {group} ends", deadline_s=15
        )
        for member in self.team[group]:
            member.process.join(10)
            assert member.process.exitcode not in (0, None), self.describe()


@contextlib.contextmanager
def _paused(member: Running) -> Iterator[None]:
    pid = member.process.pid
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def digests(members: list[Running]) -> Iterator[tuple[str, set[str]]]:
    """For each lineage that more than one of them reported: the digests of their parameters."""
    found: dict[str, set[str]] = {}
    for member in members:
        for report in member.steps:
            # The weights of a group that is catching up may be some steps old.
            if report["committed"] and not report.get("ran_along"):
                found.setdefault(report["lineage"], set()).add(report["digest"])
    yield from found.items()


def assert_same_bits(members: list[Running]) -> None:
    for lineage, found in digests(members):
        assert len(found) == 1, f"{len(found)} different states at {lineage}"


def assert_nothing_lost(survivors: list[Running]) -> None:
    """No computed step lost, none repeated, no state moved between survivors."""
    for survivor in survivors:
        lost = [report for report in survivor.steps if not report["committed"]]
        assert not lost, lost
        steps = [report["step"] for report in survivor.steps]
        assert steps == list(range(steps[0], steps[0] + len(steps)))


def assert_ranks_agree(job: Job) -> None:
    """Rank r of every group holds the same bits at the same lineage; the ranks of a group ended each step alike."""
    for rank in range(job.ranks):
        assert_same_bits([member for member in job.all if member.plan.rank == rank])
    for team in (job.all[i : i + job.ranks] for i in range(0, len(job.all), job.ranks)):
        outcomes = [
            [(s["step"], s["committed"], s["participants"], s["why"]) for s in m.steps]
            for m in team
        ]
        for each in outcomes[1:]:
            both = min(len(each), len(outcomes[0]))
            assert each[:both] == outcomes[0][:both]


def samples_by_step(members: list[Running]) -> dict[int, list[int]]:
    """The sample ids of each committed step, over all of these."""
    found: dict[int, list[int]] = {}
    for member in members:
        for report in member.steps:
            if report["committed"]:
                found.setdefault(report["step"], []).extend(report["ids"])
    return found
