"""Trains three groups while the lighthouse's machine fails again and again.

    python -m tests.replica_groups.faults.blackouts FOLDER --seconds 3600 --seed 1

The first fault is always a group that dies and rejoins. After that the seed draws them. In a
blackout the lighthouse dies with some groups, others are heard only later, and the journal is
whole, touched, old, gone or damaged. An operator chooses when the job names conflicting states.

After each fault all groups must train together again, and one process must have committed every
step since before the fault without ever taking over another's state. Then no weight was lost.
"""

import argparse
import collections
import os
import random
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

from everstep.link.operate import ask
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.hosts import lighthouse_url
from tests.support.kit.job import Running, assert_same_bits
from tests.support.kit.outage import OutageJob
from tests.support.processes import Spawner

GROUPS = 3
FORWARD_S = 0.25
JOURNALS = ("whole", "whole", "touched", "old", "old", "gone", "gone", "damaged")
# Shorter and longer than the ten seconds after which the lighthouse begins to decide.
DOWN_S = (1.0, 5.0, 18.0, 25.0)
LOOK_S = 0.5
HEAL_S = 300.0


class Blackouts:
    """Strikes one job. `counts` says what has happened to it."""

    def __init__(self, job: OutageJob, seed: int, say: Callable[[str], None]) -> None:
        self._job = job
        self._rng = random.Random(seed)
        self._say = say
        self._journal = job.state_dir / "job-default.journal"
        self._copies: list[bytes] = []
        self.counts: collections.Counter[str] = collections.Counter()

    def run(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        for group in range(GROUPS):
            self._start(group)
        self._heal(holders=[])
        fault = self._rejoin
        while time.monotonic() < until:
            self._copies.append(self._journal.read_bytes())
            self._survive(fault)
            fault = self._rng.choice([self._blackout] * 4 + [self._rejoin, self._stop])
        self._job.stop()
        assert_same_bits(self._job.all)

    def _survive(self, fault: Callable[[], str]) -> None:
        before = {member.plan.number: (len(member.logs), member.step) for member in self._members}
        holders, began_at = self._members, time.monotonic()
        what = fault()
        self._heal(holders)
        unbroken = [m for m in holders if _has_trained_on(m, *before[m.plan.number])]
        assert unbroken, f"trained weights are lost after: {what}\n{self._job.describe()}"
        self.counts["faults"] += 1
        took_s = time.monotonic() - began_at
        self._say(f"{what}: all train again after {took_s:.0f} s, at step {unbroken[0].step}")

    # ---- faults

    def _rejoin(self) -> str:
        group = self._rng.randrange(GROUPS)
        self._job.kill_group(group)
        self._start(group)
        self.counts["rejoins"] += 1
        return f"group {group} dies"

    def _stop(self) -> str:
        member, down_s = self._rng.choice(self._members), self._rng.choice(DOWN_S[:2])
        _signal([member], signal.SIGSTOP)
        self._pass(down_s)
        _signal([member], signal.SIGCONT)
        self.counts["stops"] += 1
        return f"group {member.plan.group} pauses for {down_s:g} s"

    def _blackout(self) -> str:
        job, rng = self._job, self._rng
        dead = sorted(rng.sample(range(GROUPS), rng.choice((0, 1, 1, 2, 2))))
        living = [member for member in self._members if member.plan.group not in dead]
        late = rng.sample(living, rng.choice((len(living), rng.randint(0, len(living)))))
        journal, down_s = rng.choice(JOURNALS), rng.choice(DOWN_S)
        job.kill_lighthouse()
        _signal(late, signal.SIGSTOP)
        for group in dead:
            job.kill_group(group)
        self._harm(journal)
        job.start_lighthouse()
        for group in dead:
            self._start(group)
        self._pass(down_s if late else 0.0)
        _signal(late, signal.SIGCONT)
        self.counts["blackouts"] += 1
        self.counts[f"{journal} journals"] += 1
        names = sorted(member.plan.group for member in late)
        return f"blackout with groups {dead}, {journal} journal, {names} heard after {down_s:g} s"

    def _harm(self, how: str) -> None:
        if how == "touched":
            self._journal.chmod(0o660)
        elif how == "old":
            self._journal.write_bytes(self._rng.choice(self._copies))
        elif how == "gone":
            self._journal.unlink()
        elif how == "damaged":
            self._journal.write_bytes(self._journal.read_bytes()[:-7])

    # ---- between them

    @property
    def _members(self) -> list[Running]:
        return list(self._job.running.values())

    def _start(self, group: int) -> None:
        """Each process begins with other random weights."""
        self._job.start(group, seed=len(self._job.all), forward_s=FORWARD_S)

    def _pass(self, seconds: float) -> None:
        until = time.monotonic() + seconds
        while (left_s := until - time.monotonic()) > 0:
            self._job.read_reports(left_s)

    def _heal(self, holders: list[Running]) -> None:
        """Wait until all have made some steps together. Keep the holders' state if asked to."""
        until = time.monotonic() + HEAL_S
        seen = [len(member.steps) for member in self._members]
        while not (
            all(map(_trains_with_all, self._members, seen, strict=True)) and self._are_all_served()
        ):
            assert time.monotonic() < until, f"{self._job.status()}\n{self._job.describe()}"
            assert not any(member.has_ended for member in self._members), self._job.describe()
            self._pass(LOOK_S)
            if states := self._job.status().get("rivals"):
                self._choose(states, holders)

    def _are_all_served(self) -> bool:
        """Groups train without a lighthouse, too, so their steps do not show that it has them."""
        rows = self._job.status().get("members", [])
        return sum(row["connected"] and row["state"] == "member" for row in rows) == GROUPS

    def _choose(self, states: list[dict], holders: list[Running]) -> None:
        names = {str(member.plan.group) for member in holders if not member.has_ended}
        trained = [state for state in states if names & set(state["groups"])]
        group = max(trained, key=lambda state: state["step"])["groups"][0]
        url = lighthouse_url(self._job.address)
        # A stranger's member list comes with its second Hello.
        self._pass(2.0)
        said = ask(
            LinkTarget(url=url, credentials=Credentials(job_id="default")), "keep", group=group
        )
        self._say(f"  conflicting states {states}: {said}")
        self.counts["choices"] += 1


def _signal(members: list[Running], number: int) -> None:
    for member in members:
        os.kill(member.process.pid, number)


def _trains_with_all(member: Running, steps_seen: int) -> bool:
    """Its last steps were made with everybody. Two of them may be from before the fault."""
    new = member.steps[steps_seen + 2 :][-4:]
    return len(new) == 4 and all(step["participants"] == GROUPS for step in new)


def _has_trained_on(member: Running, logs_seen: int, step: int) -> bool:
    if member.has_ended or member.step <= step:
        return False
    return not any(line.startswith(("evicted", "recovered")) for line in member.logs[logs_seen:])


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m tests.replica_groups.faults.blackouts", description=__doc__
    )
    parser.add_argument("folder", type=Path, help="for the journal and the lighthouse's logs")
    parser.add_argument("--seconds", type=float, default=3600.0)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    args.folder.mkdir(parents=True)

    def say(line: str) -> None:
        sys.stdout.write(f"{time.strftime('%H:%M:%S')} {line}\n")
        sys.stdout.flush()

    with Spawner(args.folder) as spawn, OutageJob(spawn, GROUPS, args.folder / "state") as job:
        blackouts = Blackouts(job, args.seed, say)
        blackouts.run(args.seconds)
        say(f"no trained weight was lost in {job.running[0].step} steps: {dict(blackouts.counts)}")


if __name__ == "__main__":
    main()
