"""The choice of an in-memory checkpoint, with a failure at every point of a save and of a resume."""

import itertools
import random

import pytest

from everstep.core.memory.choice import NONE_LEFT, choose, needed_parts, replicated_node
from everstep.core.memory.inventory import Inventory
from everstep.core.memory.messages import (
    Begin,
    CheckpointId,
    Commit,
    Contents,
    FailureKind,
    Keep,
    Part,
)

CONTENTS = Contents(1, 0)


class Cluster:
    """The agents' inventories. `save` and `restart` yield after each update of one of them."""

    def __init__(self, ranks_per_node, seed=0):
        ranks = itertools.count()
        self.ranks = [list(itertools.islice(ranks, count)) for count in ranks_per_node]
        self.agents = [Inventory() for _ in ranks_per_node]
        self.world_size = sum(ranks_per_node)
        self.random = random.Random(seed)
        # The newest step that any agent has seen committed.
        self.committed = 0
        run(self.restart())
        run(self.save(10))

    def holdings(self, name=""):
        return [agent.holdings(name, reached=25) for agent in self.agents]

    def choose(self):
        return choose(self.holdings(), self.world_size)

    def restart(self):
        holdings = self.holdings()
        self.choice = choice = self.choose()
        fetches, begins = [], []
        for node, agent in enumerate(self.agents):
            agent.note_new_workers()
            parts = []
            if choice.checkpoint:
                parts = needed_parts(choice.checkpoint, node, self.ranks, holdings)
                assert all(any(part in it.parts for it in holdings) for part in parts)
            fetches += [(node, Keep(part, CONTENTS)) for part in parts]
            begins.append((node, Begin(choice, frozenset(parts))))
        yield from self._apply(fetches, begins)

    def save(self, step, *, commits_early=False):
        checkpoint = CheckpointId(self.choice.generation, step, "", self.world_size)
        own, replicas, commits = [], [], []
        for node, ranks in enumerate(self.ranks):
            slices = [Part(checkpoint, index, len(ranks)) for index in range(len(ranks))]
            parts = [*slices, *(Part(checkpoint, rank) for rank in ranks)]
            own += [(node, Keep(part, CONTENTS)) for part in parts]
            partner = self.ranks[replicated_node(node, len(self.ranks))]
            replicas += [(node, Keep(Part(checkpoint, rank), CONTENTS)) for rank in partner]
            commits.append((node, Commit(checkpoint)))
        yield from self._apply(
            own, *([commits, replicas] if commits_early else [replicas, commits])
        )

    def _apply(self, *phases):
        for updates in phases:
            for node, update in self.random.sample(updates, len(updates)):
                self.agents[node].apply("", update)
                if isinstance(update, Commit):
                    self.committed = update.checkpoint.step
                yield


def run(updates, count=None):
    return len(list(itertools.islice(updates, count)))


def fail_at_every_point(shape, **how):
    points = run(Cluster(shape).save(20))
    for point, lost, seed in itertools.product(range(points + 1), range(len(shape)), range(3)):
        cluster = Cluster(shape, seed=f"{point} {seed}")
        run(cluster.save(20, **how), point)
        assert cluster.choose().checkpoint.step >= cluster.committed
        cluster.agents[lost] = Inventory()
        # Nodes may get other ranks, and a worker may be killed during the resume.
        cluster.random.shuffle(cluster.agents)
        run(cluster.restart(), cluster.random.randrange(points))
        run(cluster.restart())
        chosen = cluster.choice.checkpoint
        assert chosen is not None, "the checkpoint is lost"
        assert chosen.step >= cluster.committed, "the checkpoint is lost"
        assert {part.checkpoint for it in cluster.holdings() for part in it.parts} == {chosen}
        cluster.agents[cluster.random.randrange(len(shape))] = Inventory()
        assert cluster.choose().checkpoint == chosen


@pytest.mark.parametrize("shape", [(2, 2), (1, 3, 2), (2, 2, 2, 2)])
def test_a_committed_step_survives_the_loss_of_any_node_at_any_point_and_then_of_another(shape):
    fail_at_every_point(shape)


def test_a_commit_before_the_replicas_is_caught():
    with pytest.raises(AssertionError, match="the checkpoint is lost"):
        fail_at_every_point((2, 2), commits_early=True)


def test_neighbors_may_be_lost_together_but_not_a_node_and_its_replica():
    cluster = Cluster([2] * 8)
    cluster.agents[:4] = [Inventory() for _ in range(4)]
    assert cluster.choose().checkpoint.step == 10
    cluster.agents[4] = Inventory()
    assert (cluster.choose().checkpoint, cluster.choose().reason) == (None, NONE_LEFT)


def test_another_world_size_drops_the_checkpoint_even_if_a_node_brings_it_back():
    cluster = Cluster((2, 2))
    absent = cluster.agents.pop()
    cluster.world_size = 2
    run(cluster.restart())
    assert cluster.choice.reason == "the world size has changed from 4 to 2"
    cluster.agents.append(absent)
    cluster.world_size = 4
    assert cluster.choose().checkpoint is None


@pytest.mark.parametrize(
    ("first", "second", "is_dropped"),
    [
        ("RAISED", "COMMUNICATION", True),
        ("RAISED", "NONE", True),
        ("RAISED", "KILLED", False),
        ("RAISED", "lost", False),
        ("COMMUNICATION", "NONE", False),
    ],
)
def test_only_the_scripts_own_exception_after_a_resume_drops_it(first, second, is_dropped):
    cluster = Cluster((2, 2))
    assert not cluster.agents[0].note_failure(FailureKind.RAISED, "before any resume")
    run(cluster.restart())
    assert cluster.agents[0].note_failure(FailureKind[first], "why")
    if second == "lost":
        cluster.agents[1] = Inventory()
    else:
        is_free = cluster.agents[1].note_failure(FailureKind[second], "why")
        assert is_free == (second == "COMMUNICATION")
    assert (cluster.choose().checkpoint is None) == is_dropped


def test_a_newer_checkpoint_clears_the_resume():
    cluster = Cluster((2, 2))
    run(cluster.restart())
    run(cluster.save(20))
    assert not cluster.agents[0].note_failure(FailureKind.RAISED, "why")
    assert cluster.choose().checkpoint.step == 20


@pytest.mark.parametrize("kind", [FailureKind.RAISED, FailureKind.COMMUNICATION])
def test_a_failure_that_comes_back_at_each_attempt_is_free_only_once(kind):
    cluster = Cluster((2, 2))
    free = []
    for _ in range(4):
        run(cluster.restart())
        free.append(cluster.agents[0].note_failure(kind, "why"))
    assert free == [True, False, False, False]


def test_a_second_stage_does_not_make_that_failure_free_again():
    cluster = Cluster((2, 2))
    free = []
    for _ in range(3):
        run(cluster.restart())
        second = Begin(cluster.choose(), frozenset())
        for agent in cluster.agents:
            agent.apply("finetune", second)
        free.append(cluster.agents[0].note_failure(FailureKind.COMMUNICATION, "why"))
    assert free == [True, False, False]
