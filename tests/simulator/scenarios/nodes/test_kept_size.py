"""A job with a range of nodes keeps its size once a node has reported that it must."""

import pytest

from everstep.core.rendezvous.node import NodeStage
from everstep.core.rendezvous.rendezvous import RendezvousMachine
from tests.simulator.checkers import Violation
from tests.simulator.rendezvous.rendezvous import HEAL_LIMIT_S, RendezvousWorld

SIZE = 3


class KeptSizeWorld(RendezvousWorld):
    """Three nodes of a job for one to six. Then nodes come and go, and the lighthouse restarts."""

    def _run_schedule(self):
        self._min, self._max = 1, 2 * SIZE
        self._is_peaceful = True
        self.start_lighthouse()
        for number in range(SIZE):
            self.start_node(f"node{number}")
        self._until(self.clock.now + 5.0)
        for _ in range(self._faults):
            # As an agent does, a node reports this when its workers have begun.
            for node in self._members():
                node.send(node.machine.keep_size())
            self._until(self.clock.now + 0.1)
            self._change()
            self._until(self.clock.now + self.rng.uniform(0.0, 3.0))
            while len(self.living()) < SIZE:
                self.start_node(f"late{self._starts}")
            self._until(self.clock.now + HEAL_LIMIT_S / 2)
            sizes = {it.size for it in self.checker.rounds.values()}
            if sizes != {SIZE} or len(self._members()) != SIZE:
                raise Violation(f"the rounds had {sizes} nodes, and {len(self._members())} train")

    def _members(self):
        return [it for it in self.living() if it.machine.stage is NodeStage.MEMBER]

    def _change(self):
        change = self.rng.choice(("newcomer", "kill", "lighthouse"))
        self.done.append(change)
        if change == "newcomer":
            self.start_node(f"new{self._starts}")
            return
        self.rng.choice(self._members()).kill()
        if change == "lighthouse":
            self.kill_lighthouse()
            self.clock.after(self.rng.uniform(0.05, 2.0), self._lighthouse_again)


def test_each_round_has_the_same_size_while_nodes_come_and_go():
    for seed in range(20):
        outcome = KeptSizeWorld(seed).run()
        assert outcome.is_ok, str(outcome)


class IgnoresTheReport(RendezvousMachine):
    def __init__(self, config):
        super().__init__(config)
        self._roster.note_kept_size = lambda spec, size: None


class ForgetsItAtARestart(RendezvousMachine):
    def _welcome(self, link, hello, now):
        before = self._roster.kept_size
        effects = super()._welcome(link, hello, now)
        self._roster.kept_size = before
        return effects


@pytest.mark.parametrize("sabotaged", [IgnoresTheReport, ForgetsItAtARestart])
def test_a_lighthouse_that_changes_the_size_is_caught(sabotaged):
    results = (KeptSizeWorld(seed, machine_type=sabotaged).run().result for seed in range(20))
    assert any("the rounds had" in it for it in results)
