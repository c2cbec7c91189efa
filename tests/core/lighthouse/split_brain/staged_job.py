"""A job of real state machines whose lighthouse can lose its journal."""

import dataclasses
from typing import Any

from everstep.core.lighthouse.lighthouse import DrainGroup, KeepState, LighthouseMachine
from everstep.core.messages import JournalRecord
from everstep.core.types import Lineage
from tests.core.stage import Stage

WHOLE, DELETED, DAMAGED = "whole", "gone", "damaged"


class Job(Stage):
    """A job whose groups have made their first step together."""

    def __init__(self, *names: str) -> None:
        super().__init__()
        self._config = dataclasses.replace(self._config, address="host:1", unix_time_at_zero=3600.0)
        self._clock = 0
        self.do(f"groups {len(names)}", "lighthouse start", f"start {' '.join(names)}")
        self.train(*names)

    def do(self, *lines: str) -> None:
        for line in lines:
            self.run(line)

    def train(self, *names: str, steps: int = 1) -> None:
        """These settle in their quorum if they have not, and commit so many steps."""
        everyone = " ".join(names)
        for _ in range(steps):
            unsettled = [name for name in names if not self.actors[name].replica.is_settled]
            self.do(f"build {' '.join(unsettled)}", f"recover {everyone}", f"step {everyone}")

    def join(self, newcomer: str, *members: str) -> None:
        self.do(f"start {newcomer}")
        self.train(*members)
        self.train(*members, newcomer)

    def blackout(self, journal: JournalRecord | str | None = WHOLE, dead: str = "") -> None:
        """The lighthouse dies with these groups, and starts again a while later."""
        self.do("lighthouse crash", *(f"kill {name}" for name in dead.split()))
        for name in dead.split():
            del self.actors[name]
        self._clock += 100
        self._config = dataclasses.replace(self._config, ids_above=self._clock)
        if journal in (DELETED, DAMAGED):
            name = f"another{self._clock}"
            self._config = dataclasses.replace(self._config, record_id=name, history=name)
            self._disk = None
        elif journal != WHOLE:
            self._disk = journal
        self.lighthouse = LighthouseMachine(
            self._config, self._disk, is_journal_damaged=journal == DAMAGED
        )
        self._lighthouse_did(self.lighthouse.start(self.now))

    def ask(self, *names: str) -> None:
        """These connect again and again while they are refused, as their links would."""
        for _ in range(4):
            self.do(*(f"connect {name}" for name in names if not self.actors[name].link))

    def operator(self, request: DrainGroup | KeepState) -> None:
        self._feed_lighthouse(request)
        self._deliver()

    def _workers_of(self, process: str) -> tuple[str, ...]:
        return (process,)

    def held(self, name: str) -> Lineage | None:
        return self.actors[name].replica.lineage

    def is_let_in(self, name: str) -> bool:
        return self.actors[name].replica.quorum is not None

    @property
    def record(self) -> JournalRecord:
        return self._disk

    @property
    def status(self) -> Any:
        return self.lighthouse.status(self.now)


def evicted_and_the_record_is_lost() -> Job:
    """Group b was evicted before c joined, so it cannot name c, which has the newest state."""
    job = Job("a", "b")
    job.do("disconnect b", "fail b", "wait 1")
    job.train("a", steps=5)
    job.join("c", "a")
    job.blackout(DAMAGED, dead="a")
    job.do("start a'")
    job.ask("b")
    return job
