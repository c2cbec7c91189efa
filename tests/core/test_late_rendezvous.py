"""A lighthouse that was stopped itself (Ctrl-Z, a paused machine) gives its nodes time to be heard."""

from everstep.core.rendezvous.node_messages import NodeHeartbeat, NodeHello, NodeSpec, StoreHosted
from everstep.core.rendezvous.rendezvous import RendezvousConfig, RendezvousMachine
from everstep.core.rendezvous.rendezvous_events import NodeMessage
from everstep.core.types import RendezvousRound

PAUSE_S = 100.0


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
