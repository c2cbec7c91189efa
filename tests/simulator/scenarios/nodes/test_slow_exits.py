"""The next round waits for nodes whose workers need minutes to exit, but not for one that is stuck."""

import math

import pytest

from everstep.core.rendezvous.barrier import RECONNECT_TIMEOUT_S
from everstep.core.rendezvous.node import NodeStage
from everstep.core.rendezvous.node_messages import NodeSpec
from everstep.core.rendezvous.rendezvous import RendezvousMachine
from tests.simulator.checkers import Violation
from tests.simulator.rendezvous.rendezvous import RendezvousWorld
from tests.simulator.rendezvous.rendezvous_node import SimNode

# For each node, these are the seconds until its workers have exited.
SLOW_EXITS = {
    "one after another": [0, 5, 10, 50, 90, 130],
    "all but the failed node": [0, 150, 155, 160, 170, 180],
}
ONE_IS_STUCK = [0, 5, 10, 15, 20, math.inf]


class SlowNode(SimNode):
    """This node sends its heartbeats, but asks for no round before its workers have exited."""

    exits_at = 0.0

    def _act(self):
        if self.world.clock.now >= self.exits_at:
            super()._act()


class SlowExitWorld(RendezvousWorld):
    """A job that may shrink to one node restarts once."""

    def __init__(self, exits_s, machine_type=RendezvousMachine):
        super().__init__(0, machine_type=machine_type)
        self._exits_s = exits_s

    def spec_of(self, node_id, name):
        return NodeSpec(node_id=node_id, nonce=name, min_nodes=self._min, max_nodes=self._max)

    def _run_schedule(self):
        self._min, self._max = 1, len(self._exits_s)
        self._is_peaceful = True
        self.start_lighthouse()
        for number in range(self._max):
            self.nodes[f"node{number}"] = SlowNode(self, f"node{number}", f"node{number}")
            self.nodes[f"node{number}"].start()
        self._until(5.0)
        for node, exit_s in zip(self.living(), self._exits_s, strict=True):
            node.exits_at = self.clock.now + exit_s
        first, *others = [it for it in self.living() if it.exits_at < math.inf]
        first.send(first.machine.join())
        for node in others:
            self.clock.at(node.exits_at, node._act)
        self._until(others[-1].exits_at + RECONNECT_TIMEOUT_S + 1.0)
        sizes = [it.size for it in self.checker.rounds.values()]
        if sizes != [self._max, 1 + len(others)] or first.machine.stage is not NodeStage.MEMBER:
            raise Violation(f"the rounds had {sizes} nodes")


@pytest.mark.parametrize("name", SLOW_EXITS)
def test_a_job_keeps_its_nodes_while_their_workers_exit(name):
    outcome = SlowExitWorld(SLOW_EXITS[name]).run()
    assert outcome.is_ok, str(outcome)


def test_one_stuck_node_delays_the_job_for_a_minute():
    outcome = SlowExitWorld(ONE_IS_STUCK).run()
    assert outcome.is_ok, str(outcome)


class KeepsItsFirstDeadline(RendezvousMachine):
    def __init__(self, config):
        super().__init__(config)
        barrier = self._rounds.barrier
        barrier._stop_expecting = lambda node_id: barrier.absent.discard(node_id)


class NeverWaitsLonger(RendezvousMachine):
    def __init__(self, config):
        super().__init__(config)
        self._rounds.barrier._are_most_absent = lambda: False


class AlwaysWaitsLonger(RendezvousMachine):
    def __init__(self, config):
        super().__init__(config)
        self._rounds.barrier._are_most_absent = lambda: True


@pytest.mark.parametrize(
    ("sabotaged", "exits_s"),
    [
        (KeepsItsFirstDeadline, ONE_IS_STUCK),
        (NeverWaitsLonger, SLOW_EXITS["all but the failed node"]),
        (AlwaysWaitsLonger, ONE_IS_STUCK),
    ],
)
def test_a_barrier_with_a_broken_rule_is_caught(sabotaged, exits_s):
    assert "the rounds had" in SlowExitWorld(exits_s, sabotaged).run().result
