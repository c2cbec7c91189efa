"""Any training loop that works with torch's DDP works with Everstep, and learns the same."""

import pytest
import torch

import everstep as es
from tests.replica_groups.loops.habits import LOOPS, TOLERANCE
from tests.replica_groups.loops.pair import under_ddp, under_everstep
from tests.replica_groups.loops.strategy import EverstepStrategy
from tests.replica_groups.loops.table import ROWS
from tests.support.kit.groups import run_groups

RESTARTED = (  # one of each kind; all of them in the soak
    "the_loop_of_most_tutorials",
    "batch_norm_with_several_passes",
    "a_layer_in_several_reentrant_checkpoints",
    "a_gan",
    "a_critic_that_makes_three_steps_and_clips_its_weights",
    "two_optimizers_after_one_backward_pass",
    "buffers_of_many_dtypes_and_one_that_no_checkpoint_has",
    "a_grad_scaler_with_an_overflow",
    "an_average_of_the_weights",
    "OneCycleLR",
    "ReduceLROnPlateau",
    "nano_gpt",
    "layers_thawed_one_by_one",
    "means_for_the_log",
    "an_optimizer_built_anew",
    "sharpness_aware_minimisation",
    "training_in_eval_mode",
    "pruning",
    "objects_for_the_log",
    "gradients_are_zeroed_before_the_iteration_ends",
)
# Their groups are done at different steps afterwards; the last one's may be done before the other is back.
OUT_OF_STEP = (
    "the_last_batch_of_an_epoch_counts_in_the_next",
    "ppo",
    "truncated_backpropagation_through_time",
    "the_first_process_stops_all",
)
IN_PROCESSES = ("torchs_ddp_inside",)  # of their own: those who die and rejoin here are threads
# before its first reduction nobody knows that some follow a step
LEARNED_AT = {"means_for_the_log": 5}
# `make test` compares these with DDP. The other loops are their variants.
COMPARED = (
    *IN_PROCESSES,
    *("the_loop_of_most_tutorials", "batch_norm_with_several_passes", "a_gan"),
    *("a_grad_scaler_with_an_overflow", "layers_thawed_one_by_one", "an_optimizer_built_anew"),
    *("accumulation_with_no_sync", "unused_parameters", "parameters_of_three_dtypes"),
    *("a_gradient_penalty", "the_step_takes_a_closure", "layers_added_later"),
    *("clip_with_the_features_of_all", "the_first_process_stops_all"),
)


@pytest.mark.parametrize(
    "loop",
    [
        pytest.param(it, marks=() if it in COMPARED else pytest.mark.soak(release=True))
        for it in LOOPS
    ],
)
def test_two_groups_learn_what_torchs_ddp_learns(loop: str) -> None:
    expected = under_ddp(loop)
    one, other = under_everstep(loop)
    tolerance = TOLERANCE.get(loop, 0.0)
    assert one.equal_everywhere
    exactly = {"rtol": 0.0, "atol": 0.0, "equal_nan": True}
    torch.testing.assert_close(other.equal_everywhere, one.equal_everywhere, **exactly)
    # Each group is compared with the rank of the same number, whose buffers it must have.
    torch.testing.assert_close(
        [one, other], expected, rtol=tolerance, atol=tolerance, equal_nan=True
    )


def test_the_manuals_table_names_only_loops_that_are_there():
    assert {name for row in ROWS for name in row.loops.split()} <= LOOPS.keys()


def rejoined(loop: str, dies_at: int) -> None:
    """Group 1 ends at this point of its loop, as by a crash, and is started again; both train on."""
    lives = [0, 0]

    def script(manager: es.Manager, group: int) -> list[torch.Tensor]:
        lives[group] += 1
        strategy = EverstepStrategy(
            group, manager, until=14, dies_at=dies_at if group == 1 and lives[1] == 1 else 0
        )
        LOOPS[loop](strategy)
        return strategy.results()

    # so that the survivor is not done before the other is back
    one, other = run_groups(2, script, min_replicas=2)
    assert lives == [1, 2]
    for of_one, of_other in zip(one, other, strict=True):
        torch.testing.assert_close(of_other, of_one, rtol=0.0, atol=0.0, equal_nan=True)


@pytest.mark.soak
@pytest.mark.parametrize("loop", RESTARTED)
def test_a_group_that_rejoins_trains_on_with_the_same_weights(loop: str) -> None:
    rejoined(loop, dies_at=5)


@pytest.mark.soak
@pytest.mark.parametrize("loop", [loop for loop in LOOPS if loop not in OUT_OF_STEP + IN_PROCESSES])
def test_a_group_that_dies_anywhere_rejoins(loop: str) -> None:
    """`dies_at`: so many forward passes and steps of optimizers it has made."""
    for dies_at in range(LEARNED_AT.get(loop, 1), 10):
        rejoined(loop, dies_at)
