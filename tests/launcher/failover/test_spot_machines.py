"""Machines go for good, and others come with new names, new addresses and empty disks.

`Nodes.finish` checks each job: one model, no step lost, and the weights of a replay. No job here has
checkpoints, so its state lives only in the memory of its nodes.
"""

import re
import signal
import time

import pytest

from tests.launcher.failover.moments import bring_back, lose, others
from tests.launcher.failover.nodes import DEADLINE_S, LOOK_S, RENDEZVOUS, Nodes
from tests.support.namespaces import why_not
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.soak, pytest.mark.skipif(bool(why_not()), reason=why_not())]

BALLAST_MB = 8


def let_pass(seconds):
    """Let a notice or an outage last for its time."""
    until = time.monotonic() + seconds
    wait_until(lambda: time.monotonic() >= until, DEADLINE_S, every_s=LOOK_S)


class Cloud:
    """Takes machines away, and starts the job's one command on new ones."""

    def __init__(self, nodes):
        self.nodes = nodes
        self._next_number = len(nodes.names)
        # For each living machine: how many have held its place before it.
        self.generation = dict.fromkeys(nodes.names, 0)

    def oldest(self, count):
        return sorted(self.generation, key=self.generation.get)[:count]

    def start_in_place_of(self, old):
        new = f"node{self._next_number}"
        self._next_number += 1
        self.generation[new] = self.generation.pop(old) + 1
        self.nodes.start(new)
        return new

    def replace(self, names, notice_s, *, is_successor_early=False):
        """The machines' scripts are still cleaning up when the power goes."""
        nodes = self.nodes
        print(f"replacing {names} after a notice of {notice_s} s")
        workers = {name: nodes.workers(name) for name in others(nodes, *names)}
        for name in names if notice_s else ():
            nodes.halt(name, "cleanup")
            nodes.agents[name].kill(signal.SIGTERM)
        for name in names if is_successor_early else ():
            self.start_in_place_of(name)
        let_pass(notice_s)
        nodes.remove(*names)
        for name in () if is_successor_early else names:
            self.start_in_place_of(name)
        self.until_whole()
        assert {name: nodes.workers(name) for name in workers} == workers

    def until_whole(self):
        self.nodes.until_all_train()
        self.nodes.until_any_may_fail()


def flap_the_leaders_link(cloud):
    nodes = cloud.nodes
    leader = nodes.leader(others(nodes)[0])
    for down_s in (0.3, 1.0, 1.5, 3.0, 0.5, 6.0):
        nodes.hosts.cut_off(leader)
        let_pass(down_s)
        nodes.hosts.heal()
        let_pass(1.0)
    cloud.until_whole()


def kill_a_donor_in_mid_transfer(cloud):
    nodes = cloud.nodes
    (old,) = cloud.oldest(1)
    nodes.remove(old)
    joiner = cloud.start_in_place_of(old)
    nodes.hosts.slow(joiner, bytes_per_s=1 << 20)

    def has_begun():
        return max(nodes.bytes_received(joiner).values(), default=0) > 1 << 19

    wait_until(has_begun, DEADLINE_S, every_s=LOOK_S)
    received = nodes.bytes_received(joiner)
    donor = max(received, key=received.get)
    nodes.remove(donor)
    assert sum(nodes.bytes_received(joiner).values()) < BALLAST_MB << 20
    assert all(commit.groups < len(nodes.names) for commit in nodes.commits(joiner))
    workers = nodes.workers(joiner)
    cloud.start_in_place_of(donor)
    cloud.until_whole()
    assert nodes.workers(joiner) == workers


def lose_the_majority_and_force_the_lead(cloud):
    nodes = cloud.nodes
    lost = cloud.oldest(3)
    nodes.remove(*lost)
    survivor = others(nodes)[-1]
    # The new machines find the job although nobody leads it, and wait with the survivors.
    for new in [cloud.start_in_place_of(name) for name in lost]:
        nodes.until_logged(new, "everstep force-lead")
    (command,) = re.findall(r"`everstep (force-lead [^`]*)`", nodes.ask(survivor, "status")[1])
    assert nodes.ask(survivor, command)[0] == 0
    cloud.until_whole()


def test_every_node_is_replaced_three_times_over_and_no_step_is_lost(spawn, tmp_path):
    options = f"--nnodes 5 --replica-groups auto {RENDEZVOUS} --discovery-dir {tmp_path}/shared"
    script = {"STEP_S": "0.5", "BALLAST_MB": str(BALLAST_MB)}
    with Nodes(spawn, tmp_path, 5, options, spare=20, **script) as nodes:
        cloud = Cloud(nodes)
        nodes.start_all()
        nodes.until_any_may_fail()
        cloud.replace(cloud.oldest(1), notice_s=0)
        cloud.replace(cloud.oldest(2), notice_s=30, is_successor_early=True)
        cloud.replace(cloud.oldest(2), notice_s=0)
        flap_the_leaders_link(cloud)
        # These are most of the voters, so the job lives only if they hand their votes over.
        cloud.replace(cloud.oldest(3), notice_s=10)
        kill_a_donor_in_mid_transfer(cloud)
        cloud.replace(cloud.oldest(1), notice_s=0.2)
        cloud.replace(cloud.oldest(2), notice_s=5, is_successor_early=True)
        while min(cloud.generation.values()) < 3:
            cloud.replace(cloud.oldest(1), notice_s=2)
        lose_the_majority_and_force_the_lead(cloud)
        summary = nodes.status(others(nodes)[0])["summary"]
        assert (summary["training"], summary["wanted"], summary["known"]) == (5, 5, 5)
        nodes.finish()


def test_the_job_calls_a_rebooted_node_that_knows_only_a_name_that_is_gone(spawn, tmp_path):
    with Nodes(spawn, tmp_path, 4, STEP_S="0.5") as nodes:
        nodes.start_all()
        assert "only while it has a node at node0. To lift that limit" in nodes.log("node1")
        nodes.until_any_may_fail()
        nodes.remove("node0")
        nodes.until_any_may_fail()
        lose(nodes, "node3")
        bring_back(nodes, "node3", has_disk=False)
        nodes.finish()


def test_two_nodes_survive_the_loss_of_either_with_a_lighthouse_on_a_third(spawn, tmp_path):
    options = "--nnodes 2 --replica-groups auto --lighthouse node4:29520"
    with Nodes(spawn, tmp_path, 2, options, spare=3, STEP_S="0.5") as nodes:
        lighthouse = nodes.everstep("node4", f"lighthouse --bind 0.0.0.0 --state-dir {tmp_path}/j")
        nodes.start_all()
        for old, new in (("node0", "node2"), ("node1", "node3")):
            lose(nodes, old)
            nodes.start(new)
            nodes.until_all_train()
        nodes.finish()
        lighthouse.kill()
