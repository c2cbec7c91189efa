"""Every loop goes through a kill and a rejoin, with the default names. The group catches up."""

import pytest
import torch

from tests.replica_groups.loops.habits import LOOPS
from tests.replica_groups.loops.rejoins import STEPS_ALONE, kill_and_rejoin

FOR_RELEASE = ("a_gan", "each_process_validates_and_lowers_the_learning_rate_by_its_own_loss")
# A group that rejoins begins an iteration of several steps while the other is within one.
OUT_OF_STEP = (
    "the_last_batch_of_an_epoch_counts_in_the_next",
    "ppo",
    "truncated_backpropagation_through_time",
)
STOP_EARLY = ("the_first_process_stops_all",)
# This is the reason of a step that is none: torch makes an optimizer's state with it.
NO_STEP = "this step changed no weight"
# An all-to-all cannot do without the part of a group that dies in it, so that one step aborts.
ALL_TO_ALL = "samples_are_exchanged_between_all_processes"
PART_IS_MISSING = "which was supposed to send its part, has failed"


def assert_same(one, other):
    torch.testing.assert_close(one, other, rtol=0.0, atol=0.0, equal_nan=True)


def check_rejoin(loop, dies_at, folder):
    stayed, rejoined = kill_and_rejoin(loop, dies_at, folder / str(dies_at))
    aborts = [why for why in stayed.aborts if not why.startswith(NO_STEP)]
    if loop == ALL_TO_ALL and aborts:
        assert aborts.pop().endswith(PART_IS_MISSING)
    assert aborts == []
    if loop in STOP_EARLY:
        # The killed group may come too late. Then it must not train at all.
        assert rejoined.weights.keys() <= stayed.weights.keys()
        return
    together = sorted(stayed.weights.keys() & rejoined.weights.keys())
    assert len(together) > 1
    assert together[0] > STEPS_ALONE
    for step in together:
        assert_same(rejoined.weights[step], stayed.weights[step])
    if loop not in OUT_OF_STEP:
        assert rejoined.last_step == stayed.last_step
        # A loop may keep something in each iteration, of which the rejoined group has fewer.
        assert_same(rejoined.results[-1], stayed.results[-1])
        if len(rejoined.results) == len(stayed.results):
            assert_same(rejoined.results, stayed.results)


@pytest.mark.soak(release=True)
@pytest.mark.parametrize(
    "loop",
    [
        pytest.param(
            loop, marks=() if loop == "pruning" else pytest.mark.soak(release=loop in FOR_RELEASE)
        )
        for loop in LOOPS
    ],
)
def test_a_killed_group_rejoins_with_the_same_weights_and_costs_no_step(loop, tmp_path):
    check_rejoin(loop, 7, tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("loop", LOOPS)
def test_it_may_be_killed_anywhere_in_its_first_steps(loop, tmp_path):
    for dies_at in range(1, 7):
        check_rejoin(loop, dies_at, tmp_path)
