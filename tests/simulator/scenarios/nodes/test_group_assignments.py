"""Nodes that are replica groups get numbers, keep them while they live, and hand them on.

The real machines of the rendezvous and of the nodes run through deaths, rejoins, broken links,
partitions and restarts of the lighthouse, from a seed.
"""

import dataclasses
import itertools
import random

import msgspec
import pytest

from everstep.core.messages import Close, SendToNodes
from everstep.core.rendezvous.group_assignments import GroupAssignments
from everstep.core.rendezvous.node import NodeMachine
from everstep.core.rendezvous.node_messages import (
    GroupAssignment,
    GroupRequest,
    NodeHeartbeat,
    NodeRefusal,
    NodeSpec,
)
from everstep.core.rendezvous.rendezvous import LinkClosed, RendezvousConfig, RendezvousMachine
from everstep.core.rendezvous.rendezvous_events import NodeMessage, StopAssigning

TICK_S = 0.25
RECONNECT_S = 2.0


@dataclasses.dataclass
class Node:
    machine: NodeMachine
    link: int = 0
    connects_at: float = 0.0
    # It was disconnected for so long that the lighthouse may have given its group to another.
    was_declared_dead: bool = False
    first_assignment: GroupAssignment | None = None

    @property
    def assignment(self):
        return self.machine.group_request.assignment if self.machine.group_request else None


class World:
    def __init__(self, least, most, lighthouse=RendezvousMachine, seed=0):
        self.random = random.Random(seed)
        self.now = 0.0
        self.nodes = []
        self._spec = NodeSpec(
            node_id="", nonce="", min_nodes=least, max_nodes=most, is_of_replica_group=True
        )
        self._kind = lighthouse
        self._numbers = itertools.count(1)
        self.restart_lighthouse()

    def start(self, *, as_world=False, preferred=None):
        """A node without the option asks for a round of the world first."""
        name = f"node{next(self._numbers)}"
        machine = NodeMachine("", msgspec.structs.replace(self._spec, node_id=name, nonce=name))
        if as_world:
            machine.join()
        else:
            machine.group_request = GroupRequest(preferred)
        self.nodes.append(Node(machine, connects_at=self.now))
        return self.nodes[-1]

    def kill(self, node):
        self.cut(node, 0.0)
        self.nodes.remove(node)

    def cut(self, node, for_s):
        link, node.link, node.connects_at = node.link, 0, self.now + for_s
        node.was_declared_dead = True
        node.machine.link_down()
        if link:
            self._perform(self._lighthouse.receive(LinkClosed(link), self.now))

    def restart_lighthouse(self):
        config = RendezvousConfig(group="", life=f"life{next(self._numbers)}")
        self._lighthouse = self._kind(config)
        self._lighthouse.start(self.now)
        for node in self.nodes:
            node.link = 0
            node.machine.link_down()
            soonest = self.now + self.random.uniform(0.0, RECONNECT_S)
            node.connects_at = max(node.connects_at, soonest)

    def stop(self):
        self._perform(self._lighthouse.receive(StopAssigning("stopped"), self.now))

    def leave(self, node):
        self.say(node, node.machine.leave(""))
        self.nodes.remove(node)

    def wait(self, seconds):
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            for node in list(self.nodes):
                self._act(node)
            self._perform(self._lighthouse.tick(self.now))
            self._check()

    def say(self, node, messages):
        for message in messages:
            if node.link:
                event = NodeMessage(node.link, message)
                self._perform(self._lighthouse.receive(event, self.now))

    def _act(self, node):
        machine = node.machine
        if machine.closed is not None and machine.closed.restarts_as_groups:
            self.say(node, machine.leave(""))
            node.machine, node.link = NodeMachine("", machine.spec), 0
            node.machine.group_request = GroupRequest()
        if not node.link and self.now >= node.connects_at:
            node.link = next(self._numbers)
            self.say(node, node.machine.link_up())
        self.say(node, [NodeHeartbeat()])

    def _perform(self, effects):
        for effect in effects:
            for node in list(self.nodes):
                if isinstance(effect, SendToNodes) and node.link in effect.links:
                    self.say(node, node.machine.receive(effect.message))
                elif isinstance(effect, Close) and node.link == effect.link:
                    self.cut(node, TICK_S)

    def _check(self):
        sure = [node for node in self.nodes if node.assignment and not node.was_declared_dead]
        numbers = [node.assignment.number for node in sure]
        assert len(set(numbers)) == len(numbers), "two living nodes are one group"
        for node in sure:
            node.first_assignment = node.first_assignment or node.assignment
            assert node.assignment == node.first_assignment, "a living node has lost its group"

    def assigned(self):
        return sorted({node.assignment.number for node in self.nodes if node.assignment})


def run(seed, lighthouse=RendezvousMachine):
    most = 3 + seed % 4
    world = World(most, most, lighthouse, seed)
    for _ in range(most + seed % 2):
        world.start()
    world.wait(1.0)
    for _ in range(12):
        victim = world.random.choice(world.nodes)
        fault = world.random.choice(["dies", "dies with the lighthouse", "cut", "lighthouse"])
        if "dies" in fault:
            world.kill(victim)
        if "lighthouse" in fault:
            world.restart_lighthouse()
        if "dies" in fault:
            world.start(as_world=world.random.random() < 0.5)
        if fault == "cut":
            world.cut(victim, world.random.choice([TICK_S, 10.0]))
        world.wait(12.0)
        assert world.assigned() == list(range(most)), "a group has no node, and a node waits"
        if victim.was_declared_dead:
            victim.was_declared_dead, victim.first_assignment = False, None


def test_through_any_faults_each_group_has_one_node_and_the_living_keep_theirs():
    for seed in range(40):
        run(seed)


class ForgetsWhatNodesHold(GroupAssignments):
    def add_node(self, spec, group_request):
        return super().add_node(spec, GroupRequest(group_request.preferred))


class NeverFreesAGroup(GroupAssignments):
    def remove_node(self, node_id):
        self._barrier.remove(node_id)


class ForgetsAtARestart(RendezvousMachine):
    def _make_assignments(self):
        return ForgetsWhatNodesHold(self._roster)


class KeepsTheGroupsOfTheDead(RendezvousMachine):
    def _make_assignments(self):
        return NeverFreesAGroup(self._roster)


class DoesNotWaitForTheLiving(RendezvousMachine):
    def tick(self, now):
        self._reconnect_window.deadline = None
        return super().tick(now)


@pytest.mark.parametrize(
    ("sabotaged", "found"),
    [
        (ForgetsAtARestart, "has lost its group|are one group"),
        (KeepsTheGroupsOfTheDead, "a group has no node"),
        (DoesNotWaitForTheLiving, "has lost its group|are one group"),
    ],
)
def test_a_sabotaged_lighthouse_is_caught(sabotaged, found):
    with pytest.raises(AssertionError, match=found):
        [run(seed, sabotaged) for seed in range(40)]


def run_through_outages(seed, lighthouse=RendezvousMachine):
    world = World(3, 3, lighthouse, seed)
    for _ in range(4):
        world.start()
    world.wait(1.0)
    assignments = [node.assignment for node in world.nodes]
    for length_s in (1.0, 5.0, 30.0):
        for node in world.random.sample(world.nodes, 4):
            world.cut(node, length_s + world.random.uniform(0.0, RECONNECT_S))
            world.wait(TICK_S)
        world.wait(length_s + 12.0)
        assert [node.assignment for node in world.nodes] == assignments, (
            "a living node has lost its group"
        )


def test_a_spare_takes_no_group_when_all_nodes_were_cut_off():
    for seed in range(10):
        run_through_outages(seed)


def test_a_lighthouse_that_gives_groups_away_in_an_outage_is_caught():
    with pytest.raises(AssertionError, match="has lost its group"):
        [run_through_outages(seed, DoesNotWaitForTheLiving) for seed in range(10)]


def test_a_node_of_a_converted_job_is_refused_by_name():
    world = World(1, 2)
    node = world.start()
    node.machine.group_request = GroupRequest(is_size_fixed=True)
    world.wait(1.0)
    assert node.assignment is None
    assert node.machine.refusal.code is NodeRefusal.BAD_CONFIG
    assert "--job-ranks" in node.machine.refusal.detail


def run_and_stop(seed, lighthouse=RendezvousMachine):
    """Stop a job that has too few nodes, enough, or spares. Then run it again."""
    world = World(3, 3, lighthouse, seed)
    for _ in range(2 + seed % 4):
        world.start()
    world.wait(1.0)
    world.cut(world.random.choice(world.nodes), world.random.choice([TICK_S, 1.0]))
    world.stop()
    world.start(as_world=world.random.random() < 0.5)
    unassigned = [node for node in world.nodes if not node.assignment]
    world.wait(2.0)
    while world.nodes:
        assert not any(node.assignment for node in unassigned), "a stopped job assigns a group"
        told = [node.machine.closed for node in world.nodes]
        assert all(closed and closed.is_stopped for closed in told), "a node is not told"
        world.leave(world.random.choice(world.nodes))
        world.wait(1.0)
    for _ in range(3):
        world.start()
    world.wait(1.0)
    assert world.assigned() == [0, 1, 2], "the stop holds for the next run"


def test_a_stop_reaches_every_node_and_no_group_is_assigned_until_all_have_gone():
    for seed in range(24):
        run_and_stop(seed)


class ForgetsTheEnd(GroupAssignments):
    def end(self, why, *, is_stopped=False):
        out = super().end(why, is_stopped=is_stopped)
        self._end = None
        return out


class StopsOnlyWhoIsConnected(RendezvousMachine):
    def _make_assignments(self):
        return ForgetsTheEnd(self._roster)


def test_a_lighthouse_that_forgets_a_stop_is_caught():
    with pytest.raises(AssertionError, match=r"assigns a group|is not told"):
        [run_and_stop(seed, StopsOnlyWhoIsConnected) for seed in range(24)]


def test_no_node_begins_before_as_many_are_here_as_torchrun_would_wait_for():
    world = World(3, 3)
    world.start(preferred=2)
    world.start(preferred=0)
    world.wait(60.0)
    assert world.assigned() == []
    world.start(preferred=1)
    world.wait(TICK_S)
    assert [node.assignment for node in world.nodes] == [
        GroupAssignment(2, 3),
        GroupAssignment(0, 3),
        GroupAssignment(1, 3),
    ]


def test_nodes_that_stay_too_few_are_told_so():
    world = World(2, 2)
    lonely = world.start()
    world.wait(601.0)
    assert lonely.machine.refusal.code is NodeRefusal.TIMEOUT


def test_an_elastic_job_takes_later_nodes_up_to_its_most_and_keeps_the_rest_as_spares():
    world = World(2, 3)
    world.start()
    world.start()
    world.wait(6.0)
    third, spare = world.start(), world.start()
    world.wait(1.0)
    assert (third.assignment, spare.assignment) == (GroupAssignment(2, 2), None)
    world.say(third, third.machine.close("the training is complete"))
    assert spare.machine.closed.was_spare


def test_a_stray_node_does_not_break_up_a_world_that_runs():
    world = World(1, 1)
    member = world.start(as_world=True)
    world.wait(TICK_S)
    world.say(member, member.machine.record_store_address(member.machine.round_to_host, "host:1"))
    stray = world.start()
    world.wait(TICK_S)
    assert "same --replica-groups" in stray.machine.refusal.detail
    assert member.machine.closed is None


def test_the_next_job_of_the_same_name_may_be_one_world_again():
    world = World(1, 1)
    node = world.start()
    world.wait(TICK_S)
    world.say(node, node.machine.leave(""))
    world.nodes.remove(node)
    sharded = world.start(as_world=True)
    world.wait(TICK_S)
    assert sharded.machine.round_to_host is not None
