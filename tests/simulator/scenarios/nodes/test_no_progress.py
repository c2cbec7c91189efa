"""A job that can train is never ended, and one that cannot ends with a code that says why (G30)."""

import dataclasses

import pytest

from everstep.core.error_kinds import ErrorKind
from everstep.core.lighthouse.no_progress import NoProgressCheck
from tests.simulator.checkers import Violation
from tests.simulator.rendezvous.failing_jobs import BUDGET, TIMEOUT_S, FailingJob, Story
from tests.simulator.sabotage.sabotage import SabotagedLighthouse

SEEDS = [range(1), pytest.param(range(1, 60), marks=pytest.mark.soak)]
TYPO, OUTAGE = ErrorKind.PROGRAMMING, ErrorKind.TRANSIENT
OTHERS = ("g0", "g1")
WITH_LONG_TIMEOUT = dataclasses.replace(BUDGET, no_progress_s=10 * TIMEOUT_S)


def always(kind):
    return lambda _: kind


def at_step(step, kind):
    return lambda moment: kind if moment.step == step else None


def after_own_steps(steps, kind):
    return lambda moment: kind if moment.steps >= steps else None


def outage(kind, lasts_s):
    """It begins at step 10, and then keeps every script from setting itself up."""

    def raises(moment):
        is_on = moment.since_first_s < lasts_s if moment.since_first_s else moment.step == 10
        return kind if is_on else None

    return raises


BROKEN_NODES = {
    "it cannot start": Story(raises=always(ErrorKind.CANNOT_START), sound=OTHERS),
    "it cannot start, while the others load and validate for long": Story(
        raises=always(TYPO), sound=OTHERS, slow_s=3 * TIMEOUT_S
    ),
    "the same, in a job that has been requeued": Story(
        raises=always(TYPO), sound=OTHERS, slow_s=3 * TIMEOUT_S, has_earlier_run=True
    ),
    "it raises after each step": Story(raises=after_own_steps(1, TYPO), sound=OTHERS),
    "only one group is sound": Story(raises=after_own_steps(2, TYPO), sound=("g2",)),
    "just enough groups are sound": Story(raises=always(OUTAGE), sound=OTHERS, min_replicas=2),
}


@pytest.mark.parametrize("story", BROKEN_NODES)
@pytest.mark.parametrize("seeds", SEEDS)
def test_a_job_that_can_train_is_never_ended(story, seeds):
    for seed in seeds:
        job = FailingJob(seed, BROKEN_NODES[story])
        if seed % 3:
            job.after(job.rng.uniform(0.1, 2.0), job.nodes["g0"].link_lost)
        if seed % 3 == 2:
            down_at = job.rng.uniform(0.1, 2.0)
            job.after(down_at, job.lighthouse.crash)
            job.after(down_at + 0.1, job.lighthouse.start)
        assert job.play() == {0}, seed


# Each story has the exit code, and whether that comes before the timeout.
ENDS = {
    "a typo at one step": (Story(raises=at_step(15, TYPO)), 93, True),
    "no GPU memory at one step": (Story(raises=at_step(15, ErrorKind.OUT_OF_GPU_MEMORY)), 93, True),
    "a wrong value at one step": (Story(raises=at_step(15, ErrorKind.WRONG_VALUE)), 93, True),
    "a transient error at one step": (Story(raises=at_step(15, OUTAGE)), 1, False),
    "a short outage": (Story(raises=outage(OUTAGE, TIMEOUT_S / 2)), 0, None),
    "a mount is gone for a while": (
        Story(raises=outage(ErrorKind.BAD_DATA, TIMEOUT_S / 2)),
        0,
        None,
    ),
    "a long outage": (Story(raises=outage(OUTAGE, 10 * TIMEOUT_S)), 1, False),
    "no first step": (Story(raises=always(OUTAGE)), 93, True),
    "no memory for the first step": (
        Story(raises=at_step(0, ErrorKind.OUT_OF_GPU_MEMORY)),
        93,
        True,
    ),
    "no first step with min_replicas": (
        Story(raises=always(OUTAGE), sound=OTHERS, min_replicas=3),
        93,
        True,
    ),
    "a requeued job lacks a mount": (
        Story(raises=always(ErrorKind.BAD_DATA), has_earlier_run=True),
        1,
        False,
    ),
    "a requeued job finds an empty mount": (
        Story(raises=always(ErrorKind.WRONG_VALUE), has_earlier_run=True),
        1,
        False,
    ),
    "a requeued job has a typo": (Story(raises=always(TYPO), has_earlier_run=True), 93, True),
    "whoever reads the checkpoint fails": (
        Story(raises=always(OUTAGE), has_earlier_run=True, is_of_checkpoint=True),
        1,
        False,
    ),
    "min_replicas needs a group with a typo": (
        Story(raises=outage(TYPO, 10 * TIMEOUT_S), sound=OTHERS, min_replicas=3),
        1,
        False,
    ),
    "the main rank has a typo": (
        Story(raises=after_own_steps(1, TYPO), sound=("g1", "g2"), main="g0", slow_s=TIMEOUT_S),
        93,
        True,
    ),
}


@pytest.mark.parametrize("name", ENDS)
@pytest.mark.parametrize("seeds", SEEDS)
def test_all_nodes_end_with_the_code_that_the_failure_deserves(name, seeds):
    story, code, is_at_once = ENDS[name]
    if is_at_once:
        # Each group needs three attempts of its own, which with bad luck take longer than TIMEOUT_S.
        story = dataclasses.replace(story, budget=WITH_LONG_TIMEOUT)
    for seed in seeds:
        job = FailingJob(seed, story)
        assert job.play() == {code}, seed
        lasted_s = job.now - job.first_raised_at
        if is_at_once is not None:
            assert is_at_once or lasted_s >= TIMEOUT_S, seed
            assert lasted_s < 2 * TIMEOUT_S, seed


def test_a_main_rank_whose_error_is_transient_ends_no_job():
    story = ENDS["the main rank has a typo"][0]
    story = dataclasses.replace(story, raises=after_own_steps(1, OUTAGE))
    assert FailingJob(0, story).play() == {0}


class _TakesOneGroupForProof(NoProgressCheck):
    def _groups_besides(self, failing):
        return set()


class _TakesEveryGroupForMain(NoProgressCheck):
    def note_failure(self, failed, now):
        self._of_main.add(failed, failed.attempt, now)
        return super().note_failure(failed, now)


@pytest.mark.parametrize(
    ("sabotage", "story"),
    [
        (_TakesOneGroupForProof, "it cannot start, while the others load and validate for long"),
        (_TakesOneGroupForProof, "the same, in a job that has been requeued"),
        (_TakesEveryGroupForMain, "it cannot start"),
    ],
)
def test_a_no_progress_check_that_ends_a_job_for_one_broken_node_is_caught(sabotage, story):
    class Lighthouse(SabotagedLighthouse):
        no_progress_type = sabotage

    with pytest.raises(Violation, match="could train"):
        FailingJob(0, BROKEN_NODES[story], lighthouse_type=Lighthouse).play()
