"""What the lighthouse does with a group of another release, and with a drained last group."""

import msgspec
import pytest

from everstep.core.ledger import Spent
from everstep.core.lighthouse.lighthouse import DrainGroup, LighthouseMachine, LinkMessage
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.lighthouse.state.releases import STALE_CHECKPOINT
from everstep.core.messages import (
    Drain,
    Effect,
    Heartbeat,
    LinkClosed,
    Persist,
    Proposal,
    Send,
    Switch,
    Waiting,
)
from everstep.core.status.group_ledgers import GroupLedgers
from tests.link.parties import hello

OLD, NEW = "0.10.0", "0.11.0"
WAITS_S = 60.0
CONFIG = JobConfig(job_id="job", record_id="lh", history="h", heartbeat_timeout_s=1000.0)


class Job:
    """The lighthouse's machine on a clock of its own. Each process has the next link."""

    def __init__(self, groups: int = 1) -> None:
        self.machine = LighthouseMachine(CONFIG)
        self.now = 0.0
        self._groups = groups
        self._links = 0
        self.effects: list[Effect] = self.machine.start(self.now)

    def receive(self, event: object) -> None:
        self.effects += self.machine.receive(event, self.now)

    def come(self, name: str, *releases: str) -> int:
        self._links += 1
        fields = {"nonce": str(self._links), "releases": releases, "drain_grace_s": 20.0}
        said = msgspec.structs.replace(
            hello(name), expected_replicas=self._groups, store="host:1", **fields
        )
        self.receive(LinkMessage(self._links, said))
        return self._links

    def wait(self, seconds: float) -> None:
        """Tick at the machine's own deadlines only, as its shell does."""
        until = self.now + seconds
        while (deadline := self.machine.next_deadline()) is not None and deadline <= until:
            self.now = max(self.now, deadline)
            self.effects += self.machine.tick(self.now)
        self.now = until

    def sent(self, link: int, kind: type) -> list:
        sends = [it for it in self.effects if isinstance(it, Send) and link in it.links]
        return [send.message for send in sends if isinstance(send.message, kind)]

    def row(self, name: str) -> dict:
        return next(
            it for it in self.machine.status(self.now)["members"] if it["replica_id"] == name
        )


def test_a_group_of_another_release_waits_and_is_told_both() -> None:
    job = Job()
    member, other = job.come("a", OLD), job.come("b", NEW)
    job.wait(100.0)
    assert job.sent(member, Proposal) == []
    why = job.sent(other, Waiting)[-1].reason
    assert f"runs Everstep {NEW}, and the job's workers run {OLD}" in why
    assert job.row("b")["kept_out_for"] == why
    job.come("c", OLD)
    assert [added.id.replica_id for added in job.sent(member, Proposal)[0].members.added] == ["c"]


def test_a_group_whose_ranks_run_two_releases_begins_nothing() -> None:
    job = Job()
    mixed = job.come("a", OLD, NEW)
    job.wait(100.0)
    assert job.sent(mixed, Switch) == []
    assert f"{OLD} and {NEW}: install the same release" in job.row("a")["kept_out_for"]


def test_a_job_begins_with_the_release_that_most_groups_run() -> None:
    job = Job(groups=3)
    odd, *others = job.come("a", OLD), job.come("b", NEW), job.come("c", NEW)
    assert [len(job.sent(link, Switch)) for link in (odd, *others)] == [0, 1, 1]
    assert f"the job's workers run {NEW}" in job.sent(odd, Waiting)[-1].reason


def test_a_newcomer_is_not_proposed_before_a_member_has_told_a_new_lighthouse_its_release() -> None:
    job = Job()
    job.come("a", OLD)
    record = [effect.record for effect in job.effects if isinstance(effect, Persist)][-1]
    job.machine = LighthouseMachine(CONFIG, record)
    job.effects = job.machine.start(job.now)
    job.come("b", NEW)
    assert job.machine.status(job.now)["proposal"] is None


def test_a_group_that_has_waited_does_not_begin_anew_from_its_old_checkpoint() -> None:
    job = Job()
    member, waiter = job.come("a", OLD), job.come("b", NEW)
    job.receive(LinkClosed(member))
    job.wait(1.0)
    fresh = job.come("a", NEW)
    job.wait(100.0)
    assert job.sent(waiter, type(STALE_CHECKPOINT)) == [STALE_CHECKPOINT]
    assert [added.id.replica_id for added in job.sent(fresh, Switch)[0].members.added] == ["a"]


# ---- the last group


def leaves(job: Job, link: int) -> bool:
    """Say whether the member was proposed the empty quorum, which ends the job."""
    return any(not it.members.added for it in job.sent(link, Proposal))


def test_the_last_group_that_an_operator_drains_waits_for_a_successor_but_not_for_ever() -> None:
    job = Job()
    last = job.come("a", OLD)
    job.receive(DrainGroup("a"))
    job.wait(WAITS_S - 1)
    assert not leaves(job, last)
    job.wait(2.0)
    assert leaves(job, last)


def test_a_successor_enters_beside_the_group_that_was_drained() -> None:
    job = Job()
    last = job.come("a", OLD)
    job.receive(DrainGroup("a"))
    job.wait(WAITS_S / 2)
    job.come("b", OLD)
    job.wait(WAITS_S)
    (proposal,) = job.sent(last, Proposal)
    assert (proposal.members.removed, len(proposal.members.added)) == ((), 1)


@pytest.mark.parametrize("was_drained", [False, True])
@pytest.mark.parametrize("event", [DrainGroup("a", is_stop=True), LinkMessage(1, Drain())])
def test_a_stop_or_a_signal_waits_for_nobody_not_even_for_another_release(
    event: object, was_drained: bool
) -> None:
    job = Job()
    last = job.come("a", OLD)
    job.come("b", NEW)
    if was_drained:
        job.receive(DrainGroup("a"))
    job.receive(event)
    assert leaves(job, last)


# ---- the ledger


def test_the_ledger_adds_up_a_groups_processes_and_the_time_between_them() -> None:
    ledgers = GroupLedgers()
    ledgers.record_time_spent("a", "first", Spent(training_ms=1000), now=11.0)
    ledgers.record_time_spent("a", "first", Spent(training_ms=3000, waiting_ms=1000), now=14.0)
    ledgers.record_time_spent("a", "second", Spent(training_ms=500, recovering_ms=1500), now=20.0)
    spent = {"training_s": 3.5, "waiting_s": 1.0, "recovering_s": 1.5}
    unused = {"detecting_s": 0.0, "reconfiguring_s": 0.0}
    assert ledgers.status() == {"a": spent | unused | {"absent_s": 4.0, "wall_s": 10.0}}


def test_heartbeats_fill_the_ledger_of_the_status() -> None:
    job = Job()
    job.receive(LinkMessage(job.come("a", OLD), Heartbeat(spent=Spent(training_ms=250))))
    assert job.machine.status(job.now)["ledger"]["a"]["training_s"] == 0.25
