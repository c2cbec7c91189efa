"""Lighthouses that share their memory in a real etcd: one leads, and whoever dies, the groups train on."""

import json
import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from everstep.core.restarts.restart_events import CODE_DRAINED
from tests.support.etcd import EtcdCluster, free_ports
from tests.support.kit.agents import script, start_agent
from tests.support.kit.doomed import POINTS
from tests.support.kit.job import Job, Running, assert_nothing_lost, assert_same_bits
from tests.support.processes import Spawned, Spawner

pytestmark = pytest.mark.extra

TAKEOVER_S = 15.0  # on a busy machine


TRAINS = """
import os
import torch
import everstep as es
from tests.support.kit.loop import make_step, sgd, wrap

torch.set_num_threads(1)
net = torch.nn.Linear(4, 1)
with es.Manager() as manager:
    model, optimizer = wrap(manager, net, sgd(net, lr=0.01))
    together = 0
    while True:
        participants = make_step(model, optimizer, torch.ones(8, 4)).participants
        if participants != together:
            together = participants
            print(f"pid {os.getpid()} trains with {together}", flush=True)
"""


def start_lighthouse(spawn: Spawner, port: int, state: str) -> Spawned:
    return spawn(
        ["-m", "tests.support.kit.doomed", json.dumps({"port": port, "state": state})],
        until_teardown=True,
    )


class SharedJob(Job):
    """Two lighthouses: `leader`, and `other`, which stands by."""

    def __init__(self, spawn: Spawner, groups: int, state: str) -> None:
        super().__init__(groups)
        self._spawn = spawn
        self._state = state
        self._ports = free_ports(2)

    def __enter__(self) -> SharedJob:
        super().__enter__()
        self.start_all()
        self.until_steps(self.living(), 5)
        return self

    def open_lighthouse(self) -> str:
        self.leader = self.start_lighthouse(self._ports[0])
        self.leader.expect_line("listening on")
        self.other = self.start_lighthouse(self._ports[1])
        self.other.expect_line("on standby")
        return ",".join(f"127.0.0.1:{port}" for port in self._ports)

    def start_lighthouse(self, port: int) -> Spawned:
        return start_lighthouse(self._spawn, port, self._state)

    def until_they_are(self, count: int) -> float:
        """How long it took until all that live train together."""
        since = time.monotonic()
        self.until(
            lambda: all(m.participants == count for m in self.living()),
            f"{count} groups train together",
        )
        return time.monotonic() - since

    def end(self, survivors: list[Running]) -> None:
        self.stop()
        assert_nothing_lost(survivors)
        assert_same_bits(self.all)
        assert not self.violations()


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    folder = tmp_path_factory.mktemp("etcd")
    with Spawner(folder) as spawn:
        yield EtcdCluster(spawn, folder)


@pytest.mark.parametrize("point", POINTS)
def test_the_leader_dies_at_any_point_of_a_round_and_the_next_one_ends_it(
    spawn: Spawner, etcd: EtcdCluster, point: str
) -> None:
    with SharedJob(spawn, 3, etcd.state(point.replace(" ", "-"))) as job:
        job.leader.send(point)
        job.leader.expect_line("dies at")
        job.kill_group(1)
        survivors = job.living()
        assert job.leader.wait() == -signal.SIGKILL
        took_s = job.until_they_are(2)
        print(f"{point}: the survivors continue after {took_s:.1f} s")
        assert took_s < TAKEOVER_S
        job.start(1)
        job.until_they_are(3)
        job.end(survivors)


def test_a_leader_that_was_stopped_in_a_round_wakes_up_and_decides_nothing(
    spawn: Spawner, etcd: EtcdCluster
) -> None:
    with SharedJob(spawn, 3, etcd.state("stopped")) as job:
        job.leader.kill(signal.SIGSTOP)
        job.kill_group(1)
        survivors = job.living()
        assert job.until_they_are(2) < TAKEOVER_S
        log_lengths = [len(member.logs) for member in survivors]
        job.leader.kill(signal.SIGCONT)
        job.leader.expect_line("deposed:")
        job.start(1)
        job.until_they_are(3)
        later = [
            line
            for member, count in zip(survivors, log_lengths, strict=True)
            for line in member.logs[count:]
        ]
        assert not [line for line in later if line.startswith(("notice", "granted", "evicted"))]
        job.end(survivors)


def test_the_leader_of_etcd_dies_and_nobody_notices(spawn: Spawner, etcd: EtcdCluster) -> None:
    with SharedJob(spawn, 3, etcd.state("etcd-leader")) as job:
        number = etcd.leader
        assert number is not None
        etcd.members[number].kill()
        try:
            job.kill_group(1)
            survivors = job.living()
            assert job.until_they_are(2) < TAKEOVER_S
        finally:
            etcd.restart(number)
        job.start(1)
        job.until_they_are(3)
        job.end(survivors)


def test_without_a_quorum_of_etcd_nothing_is_decided_and_with_it_the_round_ends(
    spawn: Spawner, etcd: EtcdCluster
) -> None:
    with SharedJob(spawn, 3, etcd.state("quorum")) as job:
        for member in etcd.members[:2]:
            member.kill(signal.SIGSTOP)
        job.kill_group(1)
        survivors = job.living()
        job.leader.expect_line("deposed:")
        assert not any(member.participants == 2 for member in survivors)
        for member in etcd.members[:2]:
            member.kill(signal.SIGCONT)
        assert job.until_they_are(2) < TAKEOVER_S
        job.start(1)
        job.until_they_are(3)
        job.end(survivors)


def test_a_worker_that_dies_after_the_leader_is_started_again_by_its_agent_through_the_next_one(
    spawn: Spawner, etcd: EtcdCluster, tmp_path: Path
) -> None:
    ports, state = free_ports(2), etcd.state("agents")
    leader = start_lighthouse(spawn, ports[0], state)
    leader.expect_line("listening on")
    other = start_lighthouse(spawn, ports[1], state)
    other.expect_line("on standby")
    where = ("--lighthouse", ",".join(f"127.0.0.1:{port}" for port in ports), "--rdzv-id", "job")
    options = (
        *where,
        "--no-standby",
        "--num-replica-groups",
        "2",
        "--max-restarts",
        "1",
        "--replica-group-id",
    )
    agents = [
        start_agent(spawn, tmp_path, *options, group, script(tmp_path, TRAINS)) for group in "01"
    ]
    victim, survivor = (int(agent.expect_line("trains with 2").split()[1]) for agent in agents)
    leader.kill()
    os.kill(victim, signal.SIGKILL)
    assert agents[1].expect_line("trains with 1") == f"pid {survivor} trains with 1"
    assert agents[0].expect_line("trains with 2").split()[1] != str(victim)
    assert agents[1].expect_line("trains with 2") == f"pid {survivor} trains with 2"
    for agent in agents:
        agent.kill(signal.SIGTERM)
    assert [agent.wait() for agent in agents] == [CODE_DRAINED] * 2
