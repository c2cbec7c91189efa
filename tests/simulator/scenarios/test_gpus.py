"""What is different on GPUs.

One member's abort may end the others' reductions normally, with rubbish (rule T5). And the weights
are compared in full before the members change.
"""

import pytest

from everstep.core.member.leader import Leader
from tests.simulator.budgets import Faults
from tests.simulator.process import Process
from tests.simulator.sabotage.sabotaged_ranks import LeavesDuringAComparison
from tests.simulator.schedules import FAILS_AS_IT_REDUCES, IS_DRAINED, SLOW_RESULTS
from tests.simulator.world import World


class TrustsItsOwnKernel(Process):
    """A result counts if this member has not aborted it, as up to release 0.3."""

    def _confirms(self, kind):
        return False


class TrustsResultsThatItIsSent(Process):
    """Reductions are confirmed, but not the copies of results that a member lacks after a failure."""

    def _confirms(self, kind):
        return kind != "results"


@pytest.mark.parametrize(
    ("ranks", "allows_catch_up"),
    [
        pytest.param(1, False, marks=pytest.mark.soak(release=True)),
        pytest.param(1, True, marks=pytest.mark.soak(release=True)),
        pytest.param(2, False, marks=pytest.mark.soak(release=True)),
        (2, True),
    ],
)
@pytest.mark.parametrize("seeds", [8, pytest.param(16, marks=pytest.mark.soak)])
def test_no_script_is_given_what_an_aborted_kernel_has_left(ranks, allows_catch_up, seeds):
    for seed in range(seeds // ranks):
        world = World(
            seed,
            groups=2 + seed % 4,
            steps=10,
            ranks=ranks,
            allows_catch_up=allows_catch_up,
            has_gpus=True,
        )
        outcome = world.run()
        assert outcome.is_ok, str(outcome)


@pytest.mark.parametrize(
    ("process", "first_seed"), [(TrustsItsOwnKernel, 0), (TrustsResultsThatItIsSent, 157)]
)
def test_a_member_that_does_not_wait_for_the_confirmation_is_caught(process, first_seed):
    def run(seed, process_type):
        return World(
            seed,
            groups=4,
            steps=8,
            climate=SLOW_RESULTS,
            faults=Faults(kill=2, error=6),
            triggers=FAILS_AS_IT_REDUCES,
            process_type=process_type,
            has_gpus=True,
            has_relays=False,
        ).run()

    outcomes = (run(seed, process) for seed in range(first_seed, 1000))
    caught = next(outcome for outcome in outcomes if not outcome.is_ok)
    assert "F4" in caught.result
    assert run(caught.seed, Process).is_ok


@pytest.mark.parametrize(("leader", "is_sound"), [(Leader, True), (LeavesDuringAComparison, False)])
def test_a_group_that_is_released_while_it_compares_commits_its_last_step(leader, is_sound):
    def leaves_with_the_step(seed):
        world = World(
            seed,
            groups=3,
            steps=6,
            ranks=3,
            climate=SLOW_RESULTS,
            faults=Faults(),
            triggers=IS_DRAINED,
            leader_type=leader,
            has_gpus=True,
        )
        outcome = world.run()
        assert outcome.is_ok, str(outcome)
        (leaver,) = world.leavers
        return leaver.replica.vote is None

    assert all(map(leaves_with_the_step, range(8))) == is_sound
