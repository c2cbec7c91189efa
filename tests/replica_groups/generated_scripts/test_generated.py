"""Whatever its habits, a script comes through a stop, a loss of power and a kill."""

import itertools
import random
import threading

import pytest

import everstep as es
from tests.replica_groups.generated_scripts.habits import LOOPS, Habits
from tests.replica_groups.generated_scripts.script import EPOCHS, GROUPS, Script
from tests.support.kit.groups import DEADLINE_S, Crash, run_groups
from tests.support.variants import with_quick
from tests.support.waiting import wait_until

pytestmark = pytest.mark.filterwarnings("ignore:.*lr_scheduler.step")


def seeds(quick, soak):
    """Each run of `len(LOOPS)` seeds has every kind of loop. The release check has the first run."""
    later = range(len(LOOPS), soak * len(LOOPS))
    first = with_quick(range(len(LOOPS)), *quick)
    return [*first, *(pytest.param(it, marks=pytest.mark.soak) for it in later)]


def run_alone(habits, folder, strikes_at=None, fault=None):
    """Return the result, or None after the fault, and the number of points that were passed."""
    points = itertools.count(1)

    def point():
        if next(points) == strikes_at:
            fault(manager)

    try:
        with es.Manager() as manager:
            script = Script(manager, habits, 0, point)
            es.Checkpointer(manager, folder, every_steps=5)
            script.train()
            result = script.result()
    except es.GroupDrained, Crash:
        return None, next(points)
    assert habits.loop != "exact" or script.sampler.is_exact
    return result, next(points)


def lose_power(_manager):
    raise Crash


@pytest.mark.parametrize("seed", seeds(quick=[0, 3], soak=70))
def test_a_job_that_is_stopped_and_resumed_ends_as_an_undisturbed_one(seed, tmp_path):
    habits = Habits.of(seed)
    undisturbed, points = run_alone(habits, tmp_path / "undisturbed")
    faults = itertools.cycle((es.Manager.drain, es.Manager.drain, lose_power))
    for point, fault in zip(random.Random(seed).sample(range(1, points), 6), faults, strict=False):
        folder = tmp_path / str(point)
        result, _ = run_alone(habits, folder, point, fault)
        result = result or run_alone(habits, folder)[0]
        if habits.loop in ("sampler", "shards") and habits.optimizers == 2:
            # After a stop between the two optimizers, the second gets the batch that comes next.
            # After the last batch there is none.
            result |= {name: undisturbed[name] for name in ("weights", "job")}
        assert result == undisturbed, (habits, point, fault)


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    "loop",
    [
        pytest.param(it, marks=() if it == "sampler" else pytest.mark.soak(release=True))
        for it in (*LOOPS, "sampler in range")
    ],
)
def test_a_stop_in_the_last_iteration_of_the_data_loses_no_validation(loop, tmp_path):
    registers = loop in ("shards", "sampler in range")
    habits = Habits(loop, registers, validates="within", reduces_loss=True)
    undisturbed, points = run_alone(habits, tmp_path / "undisturbed")
    # The stop comes before the last step or after it, in the last epoch or in an earlier one.
    for point in (points - 5, points - 3, (points - 1) * 2 // 3 - 2):
        result, _ = run_alone(habits, tmp_path / str(point), point, es.Manager.drain)
        assert (result or run_alone(habits, tmp_path / str(point))[0]) == undisturbed, point


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    "loop", ["steps", pytest.param("exact", marks=pytest.mark.soak(release=True))]
)
def test_a_stop_in_the_first_iteration_loses_no_count(loop, tmp_path):
    habits = Habits(loop, reduces_loss=True)
    undisturbed, _ = run_alone(habits, tmp_path / "undisturbed")
    for point in range(2, 6):
        result, _ = run_alone(habits, tmp_path / str(point), point, es.Manager.drain)
        assert (result or run_alone(habits, tmp_path / str(point))[0]) == undisturbed, point


class Rejoin:
    """Group 1 dies at one point, and is ready to join when group 0 is at a later one."""

    def __init__(self, habits, dies_at=None, is_ready_at=None, **options):
        self._habits = habits
        self._dies_at = dies_at
        self._is_ready_at = is_ready_at
        self._has_died = False
        self._may_rejoin = threading.Event()
        self.points = 0
        self.are_exact = set()
        self.has_step_aborted = False
        self.results = run_groups(GROUPS, self._train, **options)

    def _train(self, manager, group):
        points = itertools.count(1)
        replica = manager._engine.participant.session.runtime.replica

        def die():
            if next(points) == self._dies_at and not self._has_died:
                self._has_died = True
                raise Crash

        def await_rejoin():
            self.points = next(points)
            is_due = self._has_died and self.points >= self._is_ready_at
            if is_due and len(replica.quorum.members) == 1 and not self._may_rejoin.is_set():
                self._may_rejoin.set()
                wait_until(lambda: replica.does_proposal_await_boundary, DEADLINE_S)

        if self._has_died:
            assert self._may_rejoin.wait(DEADLINE_S)
        script = Script(manager, self._habits, group, die if group else await_rejoin)
        try:
            script.train()
        finally:
            if group == 0:
                self._may_rejoin.set()
        if self._habits.loop == "exact":
            self.are_exact.add(script.sampler.is_exact)
        if group == 0:
            self.has_step_aborted = script.has_step_aborted
        return script.result()


@pytest.mark.parametrize("seed", seeds(quick=[1, 3], soak=70))
def test_a_group_that_rejoins_has_each_update_once(seed):
    habits = Habits.of(seed)
    choose = random.Random(seed)
    undisturbed = Rejoin(habits)
    dies_at, is_ready_at = sorted(choose.sample(range(1, undisturbed.points * 2 // 3), 2))
    # The second is the default under `everstep run --replica-groups auto`.
    job = Rejoin(habits, dies_at, is_ready_at, join=choose.choice((None, "run_along")))
    survivor, *rejoined = job.results
    assert rejoined in ([survivor], []), (habits, dies_at, is_ready_at)
    expected = undisturbed.results[0]
    if habits.loop in ("sampler", "exact"):
        assert survivor["steps in all epochs"] == survivor["steps"]
    if habits.loop == "exact":
        assert undisturbed.are_exact == {True}
        # The sampler cannot know whether a script breaks by the job's step or by its own count.
        assert job.are_exact == {not (habits.breaks and job.has_step_aborted)}
        names = ("weights", "average", "rate", "steps", "heads", "tails")
        assert all(survivor[name] == pytest.approx(expected[name], abs=1e-12) for name in names)
    elif habits.loop in ("sampler", "shards"):
        # The survivor makes more steps, since it trains on the other group's samples too.
        assert survivor["job"] == survivor["steps"] * habits.optimizers
        assert survivor["heads"] == survivor["tails"] == expected["heads"] in (0, EPOCHS)
    else:
        counted = expected.keys() - {"weights", "average", "best"}
        assert {it: survivor[it] for it in counted} == {it: expected[it] for it in counted}
