"""A rendezvous whose lighthouse has been paused gives its nodes time to be heard."""

from everstep.core.messages import SendToNodes
from everstep.core.rendezvous.node_messages import (
    CloseRendezvous,
    GroupRequest,
    JoinRound,
    LeaveRendezvous,
    NodeHeartbeat,
    NodeHello,
    NodeRefused,
    NodeSpec,
    RendezvousClosed,
    StoreHosted,
)
from everstep.core.rendezvous.rendezvous import RendezvousConfig, RendezvousMachine
from everstep.core.rendezvous.rendezvous_events import NodeMessage
from everstep.core.types import RendezvousRound

# This is longer than the join timeout.
PAUSE_S = 1000.0
FIRST = RendezvousRound(1, "a")


class Nodes:
    """A rendezvous for `count` nodes. Each node has the number of its link."""

    def __init__(self, count):
        self.machine = RendezvousMachine(RendezvousConfig(group="0", life="a"))
        self.machine.start(0.0)
        self.now = 0.0
        # The types of the messages that the nodes were sent.
        self.told = set()
        self._count = count

    def say(self, node, message):
        self._note(self.machine.receive(NodeMessage(node, message), self.now))

    def hello(self, node, **fields):
        name = f"n{node}"
        spec = NodeSpec(node_id=name, nonce=name, min_nodes=self._count, max_nodes=self._count)
        self.say(node, NodeHello(group="0", node=spec, **fields))

    def form_round(self):
        for node in range(1, self._count + 1):
            self.hello(node, is_joining=True)
        self.say(1, StoreHosted(FIRST, "a:1"))

    def tick_after(self, seconds):
        self.now += seconds
        self._note(self.machine.tick(self.now))

    def _note(self, effects):
        self.told |= {type(e.message) for e in effects if isinstance(e, SendToNodes)}
        self.machine.next_deadline()


def test_the_join_timeout_does_not_pass_while_a_nodes_request_waits_to_be_read():
    nodes = Nodes(2)
    nodes.form_round()
    nodes.say(1, JoinRound(FIRST, 0))
    nodes.tick_after(PAUSE_S)
    assert NodeRefused not in nodes.told


def test_the_join_timeout_does_not_pass_while_a_wish_for_a_group_waits_to_be_read():
    nodes = Nodes(2)
    nodes.hello(1, group_request=GroupRequest())
    nodes.tick_after(PAUSE_S)
    assert NodeRefused not in nodes.told


def test_a_spare_does_not_displace_a_survivor_whose_request_waits_to_be_read():
    nodes = Nodes(2)
    nodes.form_round()
    nodes.hello(3, is_joining=True)
    nodes.say(1, JoinRound(FIRST, 0))
    nodes.tick_after(PAUSE_S)
    nodes.say(2, JoinRound(FIRST, 0))
    assert list(nodes.machine._round.ranks) == ["n1", "n2"]


def test_a_latecomer_that_has_waited_through_the_pause_does_not_begin_a_finished_job_again():
    nodes = Nodes(1)
    nodes.form_round()
    nodes.say(1, CloseRendezvous("finished"))
    nodes.say(1, LeaveRendezvous(""))
    nodes.told.clear()
    nodes.tick_after(PAUSE_S)
    nodes.hello(2, is_joining=True)
    assert RendezvousClosed in nodes.told


def test_nodes_that_nobody_listened_to_are_not_taken_for_dead_and_one_that_stays_silent_is() -> (
    None
):
    config = RendezvousConfig(group="0", life="a")
    machine = RendezvousMachine(config)
    for link, name in enumerate("ab", 1):
        spec = NodeSpec(node_id=name, nonce=name, min_nodes=3, max_nodes=3)
        machine.receive(NodeMessage(link, NodeHello(group="0", node=spec, is_joining=True)), 0.0)
    assert machine.next_deadline() is not None
    machine.tick(PAUSE_S)
    assert machine.status()["here"] == 2
    machine.receive(NodeMessage(1, NodeHeartbeat()), PAUSE_S)
    for _ in range(100):
        deadline = machine.next_deadline()
        assert deadline is not None
        machine.tick(deadline)
        if machine.status()["here"] != 2:
            break
    assert machine.status()["here"] != 2


def test_a_node_gets_its_time_to_open_the_store_though_the_lighthouse_was_stopped_meanwhile() -> (
    None
):
    machine = RendezvousMachine(RendezvousConfig(group="0", life="a"))
    for link, name in enumerate("ab", 1):
        spec = NodeSpec(node_id=name, nonce=name, min_nodes=2, max_nodes=2)
        machine.receive(NodeMessage(link, NodeHello(group="0", node=spec, is_joining=True)), 0.0)
    assert machine.next_deadline() is not None
    machine.tick(PAUSE_S)
    machine.receive(NodeMessage(1, StoreHosted(RendezvousRound(1, "a"), "a:1")), PAUSE_S)
    assert machine.status()["stage"] == "complete"
