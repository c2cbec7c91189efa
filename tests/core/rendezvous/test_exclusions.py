"""Nodes that are to stay out of a job: what is remembered, and what another life of the lighthouse hears."""

import itertools

from everstep.core.messages import SendToNodes
from everstep.core.rendezvous.exclusions import EXCLUDED_MAX, Exclusions
from everstep.core.rendezvous.node import NodeMachine
from everstep.core.rendezvous.node_messages import (
    ExcludedNode,
    ExcludeNode,
    LeaveRendezvous,
    NodeHello,
    NodeRefused,
    NodeSpec,
    NodeWelcome,
)
from everstep.core.rendezvous.rendezvous import LinkClosed, RendezvousConfig, RendezvousMachine
from everstep.core.rendezvous.rendezvous_events import NodeMessage
from everstep.core.rendezvous.rendezvous_nodes import REASON_CHARS_MAX

SPEC = NodeSpec(node_id="n_77", nonce="n", machine="n")


def refused(machine: RendezvousMachine, link: int, hello: NodeHello, now: float = 0.0) -> bool:
    effects = machine.receive(NodeMessage(link, hello), now)
    return any(isinstance(e, SendToNodes) and isinstance(e.message, NodeRefused) for e in effects)


def test_a_bounded_number_of_nodes_is_remembered_with_reasons_of_bounded_length() -> None:
    exclusions = Exclusions()
    assert all(exclusions.add(f"n{number}", "x" * 1000) for number in range(EXCLUDED_MAX))
    assert not exclusions.add("one more", "")
    assert not exclusions.add("n" * 100_000, "")
    assert {len(node.reason) for node in exclusions.nodes} == {REASON_CHARS_MAX}
    assert exclusions.admit("n0")
    assert exclusions.add("one more", "")


def test_a_machine_is_excluded_from_every_group_of_the_job_whatever_its_node_is_called() -> None:
    shared = Exclusions()
    one = RendezvousMachine(RendezvousConfig(group="one", life="life1"), shared)
    other = RendezvousMachine(RendezvousConfig(group="other", life="life2"), shared)
    assert not refused(one, 1, NodeHello(group="one", node=SPEC))
    one.receive(NodeMessage(1, ExcludeNode("a broken GPU")), 0.0)
    again = NodeSpec(node_id="n_78", nonce="m", machine="n")
    assert refused(other, 2, NodeHello(group="other", node=again, is_joining=True))
    assert not refused(
        other, 3, NodeHello(group="other", node=NodeSpec(node_id="o", nonce="o"), is_joining=True)
    )


def test_what_a_node_knows_counts_for_another_life_of_the_lighthouse_and_not_for_the_one_that_knows_better() -> (
    None
):
    machine = RendezvousMachine(RendezvousConfig(group="", life="now"))
    known = (ExcludedNode("n", "a broken GPU"),)
    other = NodeSpec(node_id="o", nonce="o")
    machine.receive(
        NodeMessage(1, NodeHello(group="", node=other, lighthouse="now", excluded=known)), 0.0
    )
    assert not refused(machine, 2, NodeHello(group="", node=SPEC, is_joining=True))
    machine.receive(
        NodeMessage(1, NodeHello(group="", node=other, lighthouse="before", excluded=known)), 0.0
    )
    assert refused(machine, 3, NodeHello(group="", node=SPEC, is_joining=True))


def test_a_node_asks_to_be_excluded_when_the_lighthouse_is_back() -> None:
    node = NodeMachine("g", SPEC)
    assert node.report(ExcludeNode("a broken GPU")) == []
    node.link_up()
    assert node.receive(NodeWelcome("life", 1.0)) == [ExcludeNode("a broken GPU")]
    assert node.report(ExcludeNode("again")) == [ExcludeNode("again")]


class Machine:
    """One agent after the other, each in two groups of a job; three failures within an hour are too many."""

    def __init__(self) -> None:
        self.excluded = Exclusions()
        self._groups = {
            name: RendezvousMachine(config(name), self.excluded) for name in ("one", "other")
        }
        self._now = 0.0
        self._links = itertools.count(1)
        self._open: dict[str, int] = {}

    def start(self, agent: str) -> bool:
        """Whether it may join."""
        self._now += 60.0
        spec = NodeSpec(node_id=f"n_{agent}", nonce=agent, machine="n", failures_max=3)
        self._open = {name: next(self._links) for name in self._groups}
        hellos = [NodeHello(group=name, node=spec, is_joining=True) for name in self._groups]
        answers = [
            refused(self._groups[one.group], self._open[one.group], one, self._now)
            for one in hellos
        ]
        return not any(answers)

    def leave(self) -> None:
        for name, link in self._open.items():
            self._groups[name].receive(NodeMessage(link, LeaveRendezvous()), self._now)
        self.lose()

    def lose(self, pause_s: float = 60.0) -> None:
        for name, link in self._open.items():
            self._groups[name].receive(LinkClosed(link), self._now)
            self._groups[name].tick(self._now + 1.0)
        self._now += pause_s


def config(group: str) -> RendezvousConfig:
    return RendezvousConfig(group=group, life="life")


def test_a_machine_whose_agents_are_lost_again_and_again_is_excluded_until_it_is_admitted() -> None:
    machine = Machine()
    for agent in "abc":
        assert machine.start(agent)
        machine.lose()
    assert not machine.start("d")
    reason = "3 failures within an hour, the last: its agent was lost, its connection closed"
    assert machine.excluded.nodes == (ExcludedNode("n", reason),)
    assert machine.excluded.admit("n")
    assert machine.start("e")


def test_an_agent_that_leaves_or_comes_back_or_was_lost_long_ago_is_no_failure_of_its_machine() -> (
    None
):
    machine = Machine()
    for agent in ("a", "b", "b", "b"):
        assert machine.start(agent)
        machine.lose()
    assert machine.start("c")
    machine.leave()
    assert machine.start("d")
    machine.lose(pause_s=3600.0)
    assert machine.start("e")
