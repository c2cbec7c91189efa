"""Real agents lose their way to a lighthouse that lives on, or lose a node. Timers are default."""

import os
import signal
import time

import pytest

from everstep.lighthouse.app import Lighthouse
from everstep.link.operate import ask, job_status
from everstep.link.subscribe import target
from everstep.settings.config import LighthouseSettings
from tests.support.kit.agents import script, start_agent, stderr_of
from tests.support.relay import Relay
from tests.support.waiting import wait_until

PATIENCE_S = 45.0

WAITS = """
import os, sys, time
os.write(1, f"begins {os.getpid()}\\n".encode())
while not os.path.exists(sys.argv[1]):
    time.sleep(0.02)
"""

TRAINS = """
import os, sys, time, torch
import everstep as es
from tests.support.kit.loop import make_step, wrap

os.write(1, f"begins {os.getpid()}\\n".encode())
with es.Manager() as manager:
    model, optimizer = wrap(manager, torch.nn.Linear(4, 1))
    for step in manager.steps(1_000_000):
        make_step(model, optimizer, torch.randn(2, 4))
        os.write(1, f"step {step} of {manager.num_participants()}\\n".encode())
        time.sleep(0.05)
"""


class Job:
    """Agents that reach their lighthouse through a relay. The test itself asks it directly."""

    def __init__(self, spawn, folder, lighthouse, relay):
        self.relay = relay
        self.end = folder / "end"
        self.address = lighthouse.address
        self._spawn = spawn
        self._folder = folder
        self._target = target(lighthouse=lighthouse.address, job_id="job")

    def start(self, source, *options, address=None):
        where = ("--lighthouse", address or self.relay.address, "--rdzv-id", "job")
        path = script(self._folder, source, f"script{len(source)}.py")
        arguments = ("--no-standby", *where, *options, path, str(self.end))
        # The ranks of a group that trains meet in the agent's store.
        store = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "0"} if source is TRAINS else {}
        return start_agent(self._spawn, self._folder, *arguments, **store)

    def status(self):
        return job_status(self._target)

    def stop(self):
        ask(self._target, "stop")

    def nodes(self):
        return sum(rendezvous["nodes"] for rendezvous in self.status()["rendezvous"].values())

    def rounds(self):
        return {name: one["round"] for name, one in self.status()["rendezvous"].items()}

    def members(self):
        return [(row["replica_id"], row["incarnation"]) for row in self.status()["members"]]

    def wait_for(self, condition):
        wait_until(condition, PATIENCE_S, every_s=0.1)

    def go_through_outage(self, kind, is_over=lambda: True):
        """Cut everybody off until all nodes are taken for lost, and wait until they are back."""
        nodes = self.nodes()
        with getattr(self.relay, kind)():
            self.wait_for(lambda: self.nodes() == 0 and is_over())
        self.wait_for(lambda: self.nodes() == nodes and self.rounds()["0"] is not None)


@pytest.fixture
def job(spawn, tmp_path):
    with (
        Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse,
        Relay(lighthouse.address) as relay,
    ):
        yield Job(spawn, tmp_path, lighthouse, relay)


def starts_of(*agents):
    return sum(agent.stdout_path.read_text().count("begins") for agent in agents)


OUTAGES = ["closed", pytest.param("silent", marks=pytest.mark.soak)]
TWO_NODES = ("--nnodes", "2", "--replica-group-id", "0")


@pytest.mark.parametrize("outage", OUTAGES)
def test_a_group_of_two_nodes_keeps_its_workers_and_its_spare_stays_one(job, outage):
    agents = [job.start(WAITS, *TWO_NODES) for _ in range(2)]
    for agent in agents:
        agent.expect_line("begins", PATIENCE_S)
    agents.append(job.start(WAITS, *TWO_NODES))
    job.wait_for(lambda: job.nodes() == 3)
    rounds = job.rounds()
    job.go_through_outage(outage)
    assert job.rounds() == rounds
    job.end.touch()
    assert [agent.wait(PATIENCE_S) for agent in agents] == [0, 0, 0]
    assert starts_of(*agents) == 2


def test_a_group_keeps_its_workers_when_the_link_of_one_of_its_nodes_closes(job):
    cut_off = job.start(WAITS, *TWO_NODES)
    other = job.start(WAITS, *TWO_NODES, address=job.address)
    for agent in (cut_off, other):
        agent.expect_line("begins", PATIENCE_S)
    with job.relay.closed():
        job.wait_for(lambda: job.nodes() == 1)
    job.wait_for(lambda: job.nodes() == 2)
    job.end.touch()
    assert [agent.wait(PATIENCE_S) for agent in (cut_off, other)] == [0, 0]
    assert starts_of(cut_off, other) == 2


@pytest.mark.soak
def test_workers_that_die_of_the_loss_of_their_other_node_use_up_no_restart(job):
    dies, survives = (job.start(WAITS, *TWO_NODES) for _ in range(2))
    worker = int(survives.expect_line("begins", PATIENCE_S).split()[1])
    dies.kill()
    dies.wait()
    job.wait_for(lambda: "has lost contact" in stderr_of(survives))
    os.kill(worker, signal.SIGKILL)
    repaired = job.start(WAITS, *TWO_NODES)
    survives.expect_line("begins", PATIENCE_S)
    job.end.touch()
    assert [agent.wait(PATIENCE_S) for agent in (survives, repaired)] == [0, 0]


@pytest.mark.soak
@pytest.mark.parametrize("outage", ["closed", "silent"])
def test_automatic_groups_train_through_an_outage_and_none_starts_again(job, outage):
    options = ("--nnodes", "2", "--replica-groups", "auto")
    agents = [job.start(TRAINS, *options) for _ in range(2)]
    for agent in agents:
        agent.expect_line("step 20 of 2", PATIENCE_S)
    spare = job.start(TRAINS, *options)
    job.wait_for(lambda: "this node is a spare" in stderr_of(spare))
    members = job.members()
    # The outage is long enough that the pauses between tries to connect have grown.
    job.go_through_outage(outage, lambda: "step 200 of 2" in agents[0].stdout_path.read_text())
    # These steps take longer than any wait for a node or a member.
    later = agents[0].stdout_path.read_text().count("step") + 250
    for agent in agents:
        agent.expect_line(f"step {later} of 2", PATIENCE_S)
    assert job.members() == members
    assert starts_of(*agents, spare) == 2
    assert "is replica group" not in stderr_of(spare)
    job.stop()
    assert [agent.wait(PATIENCE_S) for agent in (*agents, spare)] == [0, 0, 0]


@pytest.mark.soak
def test_a_node_outwaits_the_repair_of_its_groups_other_node_while_the_job_trains(job):
    trains = job.start(TRAINS, "--replica-group-id", "1", "--nproc-per-node", "2")
    waits = job.start(TRAINS, *TWO_NODES)
    impatient = job.start(
        TRAINS, "--nnodes", "2", "--replica-group-id", "2", "--rdzv-conf", "join_timeout=30"
    )
    until = time.monotonic() + 640
    assert impatient.wait(2 * PATIENCE_S) != 0
    wait_until(lambda: time.monotonic() > until, 700, every_s=1.0)
    assert "group 0 keeps waiting, since the job is running" in stderr_of(waits)
    repaired = job.start(TRAINS, *TWO_NODES)
    waits.expect_line(" of 2", PATIENCE_S)
    job.stop()
    assert [agent.wait(PATIENCE_S) for agent in (trains, waits, repaired)] == [0, 0, 0]
