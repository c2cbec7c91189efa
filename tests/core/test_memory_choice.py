"""The choice of an in-memory checkpoint, with a failure at every point of a save and of a resume."""

import itertools
import random

import pytest

from everstep.core.memory import interval
from everstep.core.memory.choice import (
    NONE_LEFT,
    Bounds,
    ResumeAction,
    Situation,
    StageProgress,
    Stored,
    choose,
)
from everstep.core.memory.history import (
    FailureKind,
    ScriptLocation,
    StagePhase,
    WorkerFailure,
    kind_of_exception,
)
from everstep.core.memory.interval import SaveCost
from everstep.core.memory.inventory import Inventory
from everstep.core.memory.messages import (
    BeginGeneration,
    CommitCheckpoint,
    Discard,
    EndAttempt,
    Keep,
    Retain,
    TryOwnResume,
    UseDirectory,
)
from everstep.core.memory.parts import (
    CheckpointId,
    CheckpointKind,
    Contents,
    PartId,
    replicated_node,
    shared_parts,
)

CONTENTS = Contents(1, 0)


class Cluster:
    """The agents' inventories. `save` and `restart` yield after each update of one of them."""

    def __init__(self, ranks_per_node, seed=0, **situation):
        self.situation = {"bounds": Bounds(0, 100)} | situation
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

    def choose(self, stored=None, *, is_new_attempt=True):
        for agent in self.agents if is_new_attempt else ():
            agent.note_workers_exited()
        situation = Situation(world_size=self.world_size, **self.situation)
        return choose(self.holdings(), situation, stored or Stored())

    def restart(self, *, drops_early=False, **how):
        self.choice = choice = self.choose(**how)
        held = {part for it in self.holdings() for part in it.parts}
        own, begins, replicas, retains = [], [], [], []
        for node, ranks in enumerate(self.ranks[: len(self.agents)]):
            begins.append((node, BeginGeneration(choice)))
            if checkpoint := choice.checkpoint:
                parts = [PartId(checkpoint, rank) for rank in ranks] + shared_parts(
                    checkpoint, held
                )
                partner = self.ranks[replicated_node(node, len(self.ranks))]
                copies = [PartId(checkpoint, rank) for rank in partner]
                assert held.issuperset(parts + copies)
                own += [(node, Keep(part, CONTENTS)) for part in parts]
                replicas += [(node, Keep(part, CONTENTS)) for part in copies]
                retains.append((node, Retain(frozenset(parts + copies))))
        yield from self._apply(
            own, begins, *([retains, replicas] if drops_early else [replicas, retains])
        )

    def fail(self, kind, step=12, phase="TRAINING", node=0, is_after_loop=False, **details):
        """Return whether the failure uses up no restart."""
        failure = WorkerFailure(
            FailureKind[kind], ScriptLocation("", StagePhase[phase], step, is_after_loop), **details
        )
        return bool(self.agents[node].note_failure(failure).why_free)

    def apply(self, update):
        for agent in self.agents:
            agent.apply("", update)

    def save(self, step, *, commits_early=False):
        checkpoint = CheckpointId(self.choice.generation, step, "", self.world_size)
        own, replicas, commits = [], [], []
        for node, ranks in enumerate(self.ranks):
            slices = [PartId(checkpoint, index, len(ranks)) for index in range(len(ranks))]
            parts = [*slices, *(PartId(checkpoint, rank) for rank in ranks)]
            own += [(node, Keep(part, CONTENTS)) for part in parts]
            partner = self.ranks[replicated_node(node, len(self.ranks))]
            replicas += [(node, Keep(PartId(checkpoint, rank), CONTENTS)) for rank in partner]
            commits.append((node, CommitCheckpoint(checkpoint)))
        yield from self._apply(
            own, *([commits, replicas] if commits_early else [replicas, commits])
        )

    def _apply(self, *phases):
        for updates in phases:
            for node, update in self.random.sample(updates, len(updates)):
                self.agents[node].apply("", update)
                if isinstance(update, CommitCheckpoint):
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


def lose_a_node_while_replicas_move(**how):
    for point, lost in itertools.product(range(40), range(4)):
        cluster = Cluster([1] * 4, seed=point)
        cluster.agents.append(cluster.agents.pop(0))
        run(cluster.restart(**how), point)
        cluster.agents[lost] = Inventory()
        assert cluster.choose().checkpoint is not None, "the checkpoint is lost"


def test_nodes_that_get_other_ranks_keep_two_copies_of_each_part_throughout():
    lose_a_node_while_replicas_move()
    with pytest.raises(AssertionError, match="the checkpoint is lost"):
        lose_a_node_while_replicas_move(drops_early=True)


GPU_FAULT = kind_of_exception("RuntimeError: CUDA error: unspecified launch failure").name
EVENTS = {
    "restart": lambda it: run(it.restart()),
    "wrong": lambda it: it.agents[1].apply("", TryOwnResume("the loops differ")),
    "save": lambda it: run(it.save(20)),
    "second-use": lambda it: run(it.restart(is_new_attempt=False)),
    "call-again": lambda it: (it.apply(EndAttempt()), run(it.restart(is_new_attempt=False))),
    "later-stage": lambda it: [agent.stages[""].complete() for agent in it.agents],
    "discard": lambda it: it.agents[1].apply("", Discard()),
    "lost": lambda it: it.agents.__setitem__(1, Inventory()),
    "kill": lambda it: it.fail("KILLED"),
    "kill-later": lambda it: it.fail("KILLED", 13),
    "kill-other": lambda it: it.fail("KILLED", node=1, rank=2),
    "kill-in-setup": lambda it: it.fail("KILLED", phase="SETUP"),
    "timeout": lambda it: it.fail("COMMUNICATION", node=1),
    "raise": lambda it: it.fail("RAISED"),
    "raise-in-load": lambda it: it.fail("RAISED", phase="RESUMING"),
    "outage-in-setup": lambda it: it.fail("RAISED", phase="SETUP"),
    "bug-in-setup": lambda it: it.fail("RAISED", phase="SETUP", is_permanent=True),
    "upload": lambda it: it.fail("RAISED", 100, is_after_loop=True, error="RuntimeError, a.py:9"),
    "lost-variable": lambda it: it.fail("RAISED", 100, is_after_loop=True, error="NameError"),
    "outage": lambda it: it.fail("RAISED", is_outage=True),
    "outage-after-loop": lambda it: it.fail("RAISED", 100, is_after_loop=True, is_outage=True),
    "kill-after-loop": lambda it: it.fail("KILLED", 100, is_after_loop=True),
    "gpu-fault": lambda it: it.fail(GPU_FAULT),
    "oom": lambda it: it.agents[0].note_kill(100, is_confirmed=True) and it.agents[0].disable(),
    "sigkill": lambda it: (
        it.agents[0].note_kill(100, is_confirmed=False) and it.agents[0].disable()
    ),
    "sigkill-when-full": lambda it: (
        it.agents[0].note_kill(1, is_confirmed=False) and it.agents[0].disable()
    ),
    "no-loop": lambda it: it.choose(),
    "next-job": lambda it: setattr(it, "agents", [Inventory(), Inventory()]),
}


def thrice(events):
    return " restart ".join([events] * 3)


OLD, NEW = (CheckpointId(1, step, "", 4) for step in (3, 6))
FINAL = CheckpointId(1, 100, "", 4, CheckpointKind.FINAL)
FINISHED = StageProgress(generation=1, stop=100, has_job_finished=True)
LEFT = StageProgress(generation=1, stop=100, is_complete=False, step=7, left_with=())
UNSAVED = StageProgress(generation=1, is_complete=False, step=50, has_stopped_saving=True)
# The checkpoint of step 6 is in epoch 2.
IN_EPOCH_2 = {"progress": UNSAVED, "loop_numbers": ((NEW, 2),)}
OTHER = {"arguments": ("--lr=2",)}
EMPTY = {"bounds": Bounds(100, 100)}
# The script calls restore(), so only its loop will show whether it has resumed by itself.
ASKS = {"bounds": None}


def stored(*checkpoints, **fields):
    found = Stored(checkpoints=(checkpoints or (OLD, NEW))[::-1], generation=1, **fields)
    return {"directory": "/shared", "stored": found}


# Each job has saved step 10 at first. The result is the action, with a step or a part of the reason.
RULES = [
    ("kill", {}, "RESUME", 10),
    ("second-use", {}, "DISABLE", "same name"),
    ("second-use lost restart", {}, "DISABLE", "same name"),
    ("call-again", {}, "RESUME", 10),
    ("later-stage", EMPTY, "SKIP", "a later training stage"),
    ("later-stage", {}, "RESUME", 10),
    ("kill", EMPTY, "RESUME", 10),
    ("discard", {}, "START", "discarded"),
    ("discard restart save", {}, "RESUME", 20),
    ("", {"has_discarded": True}, "START", "discarded"),
    ("kill restart kill", ASKS, "RESUME", 10),
    (thrice("kill"), {}, "RESUME", 10),
    (thrice("kill"), ASKS, "START", "at the same place"),
    (thrice("kill"), {"bounds": Bounds(8, 100)}, "START", "at the same place"),
    (thrice("timeout"), ASKS, "START", "at the same place"),
    (thrice("kill") + " restart outage-in-setup", ASKS, "RESUME", 10),
    (thrice("kill") + " restart discard", ASKS, "START", "discarded"),
    (thrice("kill") + " restart save kill", ASKS, "RESUME", 20),
    (thrice("kill restart kill-later"), ASKS, "RESUME", 10),
    ("kill restart kill-other restart kill", ASKS, "START", "at the same place"),
    ("kill-later restart " + thrice("kill"), ASKS, "START", "at the same place"),
    ("kill-later restart kill restart kill-other restart kill", ASKS, "RESUME", 10),
    ("kill-later restart " + thrice("kill restart kill-other"), ASKS, "START", "at the same place"),
    (thrice("kill lost"), ASKS, "RESUME", 10),
    (thrice("kill-in-setup"), ASKS, "RESUME", 10),
    ("kill restart kill-in-setup restart " * 2 + "kill", ASKS, "START", "at the same place"),
    (thrice("gpu-fault timeout"), ASKS, "RESUME", 10),
    ("raise", ASKS, "RESUME", 10),
    ("restart raise timeout", ASKS, "RESUME", 10),
    ("restart wrong raise-in-load", ASKS, "START", "the loops differ"),
    ("restart " + thrice("bug-in-setup"), ASKS, "START", "at the same place"),
    (thrice("outage-in-setup"), ASKS, "RESUME", 10),
    ("restart raise kill-other", ASKS, "RESUME", 10),
    ("restart raise lost", ASKS, "RESUME", 10),
    ("restart save raise", ASKS, "RESUME", 20),
    (thrice("upload restart upload"), ASKS, "RESUME", 10),
    (thrice("kill-after-loop"), ASKS, "RESUME", 10),
    ("upload restart kill restart upload", ASKS, "RESUME", 10),
    ("upload" + " restart lost-variable" * 2, ASKS, "START", "at the same place"),
    ("kill restart save upload restart upload", ASKS, "RESUME", 20),
    ("kill restart " + thrice("outage-after-loop"), ASKS, "RESUME", 10),
    ("outage restart outage", ASKS, "RESUME", 10),
    ("oom no-loop oom", {}, "DISABLE", "host memory"),
    ("oom oom", {}, "RESUME", 10),
    ("oom restart save oom", {}, "RESUME", 20),
    (thrice("sigkill"), {}, "RESUME", 10),
    (thrice("sigkill-when-full"), {}, "DISABLE", "host memory"),
    ("", {"damage": "its checksum is wrong"}, "START", "checksum"),
    # The remaining jobs have a directory.
    ("kill", stored(), "RESUME", 10),
    ("", stored() | {"damage": "its checksum is wrong"}, "LOAD", 6),
    ("next-job", stored(), "LOAD", 6),
    ("next-job", stored(damaged=((NEW, "b.bin"),)), "LOAD", 3),
    ("next-job", stored(damaged=((NEW, "b.bin"), (OLD, "a.bin"))), "REFUSE", "b.bin; a.bin"),
    ("next-job", stored(CheckpointId(1, 6, "", 8)), "REFUSE", "changed from 8 to 4"),
    ("next-job", stored(NEW, FINAL), "LOAD", 6),
    ("next-job", stored(NEW, FINAL, progress=FINISHED), "REFUSE", "has finished"),
    ("next-job", stored(NEW, FINAL, progress=FINISHED) | {"bounds": Bounds(0, 101)}, "LOAD", 100),
    ("next-job", stored(FINAL, CheckpointId(3, 105, "", 4), progress=FINISHED), "LOAD", 105),
    ("next-job", stored(progress=StageProgress(generation=1)) | EMPTY, "SKIP", "later"),
    ("next-job", stored(NEW, FINAL, progress=FINISHED) | {"allows_finished": True}, "LOAD", 100),
    ("next-job", stored(progress=LEFT), "LOAD", 6),
    ("next-job", stored(progress=LEFT) | EMPTY, "LOAD", 6),
    ("next-job", stored(NEW, FINAL, progress=LEFT), "LOAD", 100),
    ("next-job", stored(progress=LEFT) | OTHER, "REFUSE", "other arguments"),
    ("next-job", stored(progress=LEFT) | OTHER | {"allows_finished": True}, "LOAD", 6),
    ("next-job", stored(progress=LEFT) | OTHER | {"bounds": Bounds(0, 101)}, "LOAD", 6),
    ("next-job", stored(**IN_EPOCH_2) | {"bounds": Bounds(2, 9)}, "LOAD", 6),
    ("next-job", stored(**IN_EPOCH_2) | {"bounds": Bounds(3, 9)}, "START", "on to step 50"),
    ("next-job", stored(**IN_EPOCH_2) | {"bounds": None}, "START", "on to step 50"),
    (
        "next-job",
        stored(CheckpointId(1, 51, "", 4), progress=UNSAVED) | {"bounds": None},
        "LOAD",
        51,
    ),
    ("discard", stored(), "START", "discarded"),
    ("restart raise", stored() | {"bounds": None}, "RESUME", 10),
    (thrice("kill"), stored(), "RESUME", 10),
    (thrice("kill"), stored() | {"bounds": None}, "START", "at the same place"),
    (thrice("kill"), stored() | {"bounds": Bounds(8, 100)}, "START", "at the same place"),
    ("oom no-loop oom", stored(), "RESUME", 10),
]


@pytest.mark.parametrize(("events", "situation", "action", "detail"), RULES)
def test_when_a_checkpoint_is_used(events, situation, action, detail):
    cluster = Cluster((2, 2), **{key: it for key, it in situation.items() if key != "stored"})
    for event in events.split():
        EVENTS[event](cluster)
    choice = cluster.choose(situation.get("stored"))

    assert choice.action is ResumeAction[action]
    assert choice.checkpoint.step == detail if isinstance(detail, int) else detail in choice.reason


@pytest.mark.parametrize(
    ("kind", "steps", "expected"),
    [
        ("RAISED", [12] * 5, [False, True, True, False, False]),
        ("KILLED", [12] * 5, [False, True, True, False, False]),
        ("KILLED", [12, 13] * 2, [False] * 4),
        ("COMMUNICATION", [12, 13] * 2, [False] * 4),
    ],
)
def test_only_the_failures_that_lead_to_the_scripts_own_resume_use_no_restart(
    kind, steps, expected
):
    cluster = Cluster((2, 2), **ASKS)
    free = []
    for step in steps:
        free.append(cluster.fail(kind, step))
        run(cluster.restart())
        if cluster.choice.needs_own_resume:
            cluster.apply(Discard())
    assert free == expected


def test_each_repetition_of_an_error_after_the_loop_uses_a_restart():
    cluster = Cluster((2, 2))
    for _ in range(4):
        assert not EVENTS["upload"](cluster)
        run(cluster.restart())


def test_a_script_without_a_resume_of_its_own_pays_for_each_failure():
    cluster = Cluster((2, 2))
    for _ in range(4):
        assert not cluster.fail("RAISED")
        run(cluster.restart())


@pytest.mark.parametrize(
    ("events", "start", "is_kept"),
    [(thrice("kill"), 0, True), (thrice("kill"), 8, False)],
)
def test_a_stage_with_a_directory_decides_for_itself_when_the_first_rejects_its_checkpoints(
    events, start, is_kept
):
    cluster = Cluster((2, 2), **ASKS)
    for agent in cluster.agents:
        agent.apply("main", UseDirectory(path="/shared", job="a", every_s=1.0, holds_claim=False))
    for event in [*events.split(), "restart"]:
        EVENTS[event](cluster)
    situation = Situation(world_size=4, bounds=Bounds(start, 100), directory="/shared")

    assert cluster.choice.action is ResumeAction.START
    assert (
        choose(cluster.holdings("main"), situation, stored()["stored"]).checkpoint == NEW
    ) == is_kept


@pytest.mark.parametrize(
    ("costs", "expected_s", "report"),
    [
        ([SaveCost(0.4)], 50, ""),
        ([SaveCost(0.4), SaveCost(60)], 50, ""),
        ([SaveCost(2.8)], 300, ""),
        ([SaveCost(9, step_s=60)], 240, "every 5 minutes, which takes 3.0 %"),
        ([SaveCost(30)], 600, "every 10 minutes, which takes 5.0 %"),
        ([SaveCost(0.1, transfer_s=8)], 80, ""),
        ([SaveCost(0.1, transfer_s=600)], 1200, "600.0 s to replicate"),
    ],
)
def test_the_default_interval_bounds_both_the_lost_time_and_the_cost(costs, expected_s, report):
    typical = interval.typical(costs)
    assert interval.interval_s(typical) == pytest.approx(expected_s)
    assert report in interval.about_high_cost(typical)
    assert bool(report) == bool(interval.about_high_cost(typical))
