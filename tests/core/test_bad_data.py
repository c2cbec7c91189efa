"""Which failures make a job with in-memory checkpoints skip data, and which use up a restart."""

import pytest

from everstep.core.memory.choice import Bounds, Situation, Stored, choose
from everstep.core.memory.history import FailureKind, ScriptLocation, StagePhase, WorkerFailure
from everstep.core.memory.inventory import Inventory
from everstep.core.memory.messages import BeginGeneration, EnterLoop, WeightsBroken
from everstep.core.memory.parts import CheckpointId
from everstep.core.memory.skips import Activity, Hole, StepData
from everstep.core.restarts.budget import AttemptProgress, BudgetPolicy, Exhausted, RestartBudget

RAISED, KILLED = FailureKind.RAISED, FailureKind.KILLED


def failure(step, kind=RAISED, activity=Activity.TRAINING, *, batch=None, done=None, **details):
    """Return a failure in this step, whose data is the batch of the same number by default."""
    holes = (Hole("loop", batch or step, 1),)
    place = ScriptLocation("", StagePhase.TRAINING, step - 1 if done is None else done)
    data = StepData((0, 0, batch or step), activity, step, holes, (7,))
    return WorkerFailure(kind, place, data=data, **{"error": "ValueError"} | details)


def nan(step, **details):
    return failure(step, activity=Activity.NOT_FINITE, **details)


class Job:
    """The agents of two nodes. The second one's rank fails, and the first sees a collective fail."""

    def __init__(self, *, may_skip=True, start=0):
        self.agents = [Inventory(), Inventory()]
        self.may_skip = may_skip
        self.bounds = Bounds(start, 100)
        self.restart()

    def restart(self):
        for agent in self.agents:
            agent.note_workers_exited()
        holdings = [agent.holdings("", reached=0) for agent in self.agents]
        choice = choose(holdings, Situation(world_size=2, bounds=self.bounds), Stored())
        self.known = choice.history.bad_data
        for agent in self.agents:
            agent.apply("", BeginGeneration(choice))
            agent.apply("", EnterLoop(self.bounds, self.known, self.may_skip))

    def fail(self, own):
        """Return whether any node counts the restart."""
        of_peer = WorkerFailure(FailureKind.COMMUNICATION, own.place)
        # Each worker's exit reports the node's first failure again.
        for _ in range(2):
            self.reviews = [self.agents[0].note_failure(of_peer), self.agents[1].note_failure(own)]
        self.line = self.agents[1].data_line
        self.restart()
        return not all(it.why_free for it in self.reviews)

    def find_nan_at_save(self, step):
        for agent in self.agents:
            agent.apply("", WeightsBroken(CheckpointId(1, step), False, is_not_finite=True))
        return self.fail(failure(step, activity=Activity.NONE, done=step))

    @property
    def skipped(self):
        return [it.data.step for it in self.known.proven]


@pytest.mark.parametrize(
    ("failures", "skipped"),
    [
        ([failure(5)], []),
        ([failure(5), failure(5, rank=1)], [5]),
        (2 * [failure(5, KILLED)], [5]),
        (2 * [failure(5, KILLED, Activity.WORKER_DIED, has_child_died=True)], [5]),
        # Two bad samples are loading at once.
        ([failure(5, done=2), failure(4, done=2), failure(5, done=2)], [5]),
        ([failure(5), failure(5, error="KeyError")], []),
        ([failure(5), failure(5, batch=6)], []),
        (2 * [failure(5, is_outage=True)], []),
        (2 * [failure(5, KILLED, may_be_innocent=True)], []),
        (2 * [failure(5, KILLED, has_child_died=True)], []),
        (2 * [failure(5, FailureKind.COMMUNICATION)], []),
        (2 * [failure(5, FailureKind.EXTERNAL)], []),
        (2 * [failure(5, activity=Activity.NONE)], []),
        (2 * [failure(5, activity=Activity.READING_STREAM)], []),
        # The step has succeeded before, or in between.
        ([failure(9, KILLED, may_be_innocent=True), failure(5), failure(5)], []),
        ([nan(5), nan(7), nan(5)], []),
        # The step fails with the next batch too.
        ([failure(5), failure(5), failure(5, batch=6)], []),
        ([failure(5), failure(5), failure(5, batch=6), failure(5), failure(5)], []),
    ],
)
def test_data_is_skipped_only_with_proof(failures, skipped):
    job = Job()
    for it in failures:
        job.fail(it)

    assert job.skipped == skipped


def test_an_operator_who_kills_the_workers_twice_in_one_step_skips_nothing():
    job = Job()
    for _ in range(2):
        job.agents[1].note_failure(WorkerFailure(FailureKind.EXTERNAL))
        job.fail(failure(5, KILLED))

    assert job.skipped == []


def test_only_the_first_failure_uses_a_restart_on_any_node_and_a_spare_learns_the_skip():
    job = Job()
    assert [job.fail(failure(5)), job.fail(failure(5))] == [True, False]
    job.agents[1] = Inventory()
    job.restart()

    assert job.skipped == [5]
    assert job.fail(failure(8))
    assert [it.refunds for it in job.reviews] == [1, 1]


def test_nan_is_located_and_repeated_for_one_restart_and_with_other_data_ends_the_job():
    job = Job()
    assert job.find_nan_at_save(20)
    assert job.known.checked_until == 20
    assert [job.fail(nan(14)), job.skipped, job.fail(nan(14)), job.skipped] == [
        False,
        [],
        False,
        [14],
    ]

    assert not job.fail(nan(14, batch=15))
    assert (job.skipped, job.known.has_diverged) == ([], True)


def test_failed_collectives_during_a_test_of_data_cannot_restart_the_job_without_end():
    job = Job()
    job.fail(failure(5))

    assert [job.fail(failure(5, FailureKind.COMMUNICATION)) for _ in range(3)] == [
        False,
        True,
        True,
    ]


def test_without_the_argument_each_failure_counts_and_the_second_gives_advice():
    job = Job(may_skip=False)
    assert (job.fail(failure(5)), job.line) == (True, None)
    assert job.fail(failure(5))

    assert job.skipped == []
    assert "step 5 has failed twice" in job.line.text
    assert "max_skips" in job.line.text


def test_an_older_checkpoint_voids_what_is_known_of_later_steps():
    job = Job()
    job.fail(failure(5))
    job.fail(failure(5))
    saved = job.known.resumed_at(8, {job.known.proven[0].data.holes}, generation=10)

    assert (saved.proven, saved.succeeded) == ((), 4)
    assert saved.resumed_at(2, set(), generation=12).succeeded == 0


def test_only_a_failure_in_the_same_iteration_keeps_an_hour_from_refilling_the_budget():
    from_zero = Job(may_skip=False)
    from_zero.fail(failure(50))
    from_zero.fail(failure(50))
    assert not from_zero.reviews[1].is_at_same_place

    job = Job(may_skip=False, start=40)
    places = []
    # After the script's own resume, the same batch comes at another step.
    for it in (failure(50), failure(10, batch=50), failure(11, batch=51)):
        job.fail(it)
        places.append(job.reviews[1].is_at_same_place)
    assert places == [False, True, False]

    budget = RestartBudget(BudgetPolicy(max_restarts=1))
    answers = [
        budget.ask("", AttemptProgress(ran_s=4000, steps=None, is_stuck=it))
        for it in (False, False, True)
    ]
    assert [isinstance(it, Exhausted) for it in answers] == [False, False, True]
