"""The nodes of a round agree on their workers' seed."""

from everstep.core.rendezvous.node_messages import Seed
from tests.core.rendezvous.rendezvous_stage import RendezvousStage


def test_a_spare_gets_the_kept_seed_and_any_other_is_replaced_in_each_round():
    stage = RendezvousStage()

    def next_round(**proposals):
        for name, seed in proposals.items():
            stage.actors[name].machine.seed = seed
        stage.run(f"join {' '.join(proposals)}")

    def seeds(names):
        return {stage.actors[it].machine.seed for it in names}

    stage.run("nodes 2 2")
    stage.run("start a b")
    next_round(a=Seed(value=7), b=Seed(value=9))
    assert seeds("ab") == {Seed(value=9)}
    next_round(a=Seed(value=5), b=Seed(value=3))
    assert seeds("ab") == {Seed(value=5)}

    for command in ("start spare", "kill a", "wait 0.03"):
        stage.run(command)
    next_round(b=Seed(is_kept=True, value=5))
    assert seeds(["b", "spare"]) == {Seed(is_kept=True, value=5)}
