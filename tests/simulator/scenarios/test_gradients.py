"""A script may write to the buffer of its averaged gradients, so no member gets them from another.

They count only once every member has confirmed that it holds them (rule T5).
"""

import pytest

from tests.simulator.budgets import Faults
from tests.simulator.process import Process
from tests.simulator.schedules import FAILS_AS_IT_REDUCES, SLOW_RESULTS
from tests.simulator.world import World


class DoesNotConfirm(Process):
    """Gradients count as soon as this member's own reduction has ended."""

    def _confirms(self, kind):
        return False


class CopiesGradientsFromPeers(DoesNotConfirm):
    """The rules of release 0.5, with a script that has the buffer."""

    def _is_copied(self, unit):
        return True


def run(seed, **options):
    return World(
        seed,
        groups=4,
        steps=8,
        climate=SLOW_RESULTS,
        faults=Faults(kill=2, error=6),
        triggers=FAILS_AS_IT_REDUCES,
        has_gradients=True,
        **options,
    ).run()


@pytest.mark.parametrize("has_gpus", [False, True])
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.soak(release=True))])
def test_a_member_that_lacks_final_gradients_finds_them_in_its_own_buffer(ranks, has_gpus):
    for seed in range(8 // ranks):
        outcome = run(seed, ranks=ranks, has_gpus=has_gpus)
        assert outcome.is_ok, str(outcome)


@pytest.mark.parametrize(
    ("process", "violation"), [(DoesNotConfirm, "F1"), (CopiesGradientsFromPeers, "F5")]
)
def test_a_member_that_takes_unconfirmed_gradients_is_caught(process, violation):
    outcomes = (run(seed, process_type=process) for seed in range(1000))
    caught = next(outcome for outcome in outcomes if not outcome.is_ok)
    assert violation in caught.result
    assert run(caught.seed).is_ok
