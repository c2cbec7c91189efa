"""A lighthouse whose job loses one group after the other, for a long time, stays small."""

import asyncio
import itertools
import json

import msgspec
import pytest

from everstep.core.lighthouse.lighthouse import DISCONNECTED_KEPT_S
from everstep.core.lighthouse.state.ending import REPLACED_KEPT_MIN
from everstep.core.messages import Adopted, Drain
from everstep.core.node_reports import Launched
from everstep.core.rendezvous.node_messages import LeaveRendezvous, NodeHello, NodeSpec
from everstep.core.types import QuorumId
from everstep.lighthouse.jobs import Jobs
from everstep.link.websocket.server import LinkServer
from everstep.settings.config import LighthouseSettings
from tests.core.stage import Stage
from tests.link.parties import beat, hello


def kill_and_replace(stage, old, new, pause_s):
    lines = f"kill {old}; wait {pause_s}; build a; start {new}; step a; build a {new}"
    for line in f"{lines}; recover {new}; step a {new}".split("; "):
        stage.run(line)


@pytest.fixture
def stage():
    made = Stage()
    for line in ("groups 2", "lighthouse start", "start a b", "build a b", "recover b", "step a b"):
        made.run(line)
    return made


def test_the_dead_processes_of_a_group_that_keeps_its_name_leave_the_status(stage):
    for _ in range(5):
        kill_and_replace(stage, "b", "b", DISCONNECTED_KEPT_S + 1)
    rows = stage.lighthouse.status(stage.now)["members"]
    assert [(row["replica_id"], row["state"]) for row in rows] == [("a", "member"), ("b", "member")]


def test_the_journal_keeps_only_the_latest_names_of_replaced_groups(stage):
    names = ["b", *(f"host{number}" for number in range(2 * REPLACED_KEPT_MIN))]
    for old, new in itertools.pairwise(names):
        kill_and_replace(stage, old, new, 0.1)
    assert list(stage._disk.failed) == names[-REPLACED_KEPT_MIN - 1 : -1]


def come(jobs, number):
    """A group and its agent connect. The agent's link has the negative of the group's number."""
    name = f"host{number}"
    launched = Launched(script="train.py", command=("everstep run train.py",), started_at=1.0)
    node = NodeSpec(node_id=name, nonce=name, launched=launched)
    jobs.rendezvous.on_opened(-number, "job")
    jobs.rendezvous.on_message(-number, NodeHello(group=name, node=node))
    jobs.on_opened(number, "job")
    jobs.on_message(number, msgspec.structs.replace(hello(name), expected_replicas=2))


def adopt_proposal(jobs):
    epoch, seq = jobs.status()["job"]["proposal"].split(".")
    jobs.on_message(1, Adopted(QuorumId(int(epoch), int(seq))))


def drain_and_replace(jobs, number):
    jobs.on_message(1, beat(number))
    jobs.on_message(number, beat(number))
    jobs.on_message(number, Drain())
    adopt_proposal(jobs)
    jobs.on_closed(number, "")
    jobs.rendezvous.on_message(-number, LeaveRendezvous())
    jobs.rendezvous.on_closed(-number, "")
    come(jobs, number + 1)
    adopt_proposal(jobs)


def test_no_part_of_the_status_names_a_group_that_another_has_replaced():
    async def status_after_replacements():
        jobs = Jobs(LighthouseSettings(heartbeat_timeout_s=600.0), None)
        server = LinkServer(jobs, None)
        jobs.attach(server)
        try:
            jobs.admit("job")
            come(jobs, 1)
            come(jobs, 2)
            for number in range(2, 9):
                drain_and_replace(jobs, number)
            jobs.status()
            return json.dumps(jobs.status())
        finally:
            await jobs.close()
            server.close()

    status = asyncio.run(status_after_replacements())
    assert [number for number in range(10) if f"host{number}" in status] == [1, 9]
