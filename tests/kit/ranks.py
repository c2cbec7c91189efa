"""A training job whose replica groups have several ranks, each a process of its own."""

import os
import signal
from typing import Any

from torch.distributed import TCPStore  # type: ignore[attr-defined]

from tests.kit.job import Job, Running, assert_same_bits


class RankedJob(Job):
    """`team[group]` are the ranks of its latest start; `started` every rank of every start."""

    def __init__(self, groups: int, ranks: int = 2, **lighthouse: Any) -> None:
        super().__init__(groups, **lighthouse)
        self.ranks = ranks
        self.team: dict[int, list[Running]] = {}
        self.started: list[Running] = []
        self._stores: dict[int, TCPStore] = {}  # by group, on its host, as torchrun has

    def __enter__(self) -> "RankedJob":
        super().__enter__()
        return self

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
        self.started += self.team[group]
        return self.team[group]

    def start_teams(
        self, plans: dict[tuple[int, int], dict[str, Any]] | None = None, **plan: Any
    ) -> None:
        for group in range(self.groups):
            self.start_team(
                group, {r: p for (g, r), p in (plans or {}).items() if g == group}, **plan
            )

    def kill(self, member: Running) -> None:
        assert member.process.pid is not None
        os.kill(member.process.pid, signal.SIGKILL)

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


def assert_ranks_agree(job: RankedJob) -> None:
    """Rank r of every group holds the same bits at the same lineage; the ranks of a group ended each step alike."""
    for rank in range(job.ranks):
        assert_same_bits([member for member in job.started if member.plan.rank == rank])
    for team in (job.started[i : i + job.ranks] for i in range(0, len(job.started), job.ranks)):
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
