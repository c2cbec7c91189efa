"""DiLoCo's average on emulated GPUs."""

import pytest

from tests.gpu import EMULATED
from tests.kit.groups import Processes
from tests.kit.loop import assert_same_weights
from tests.kit.returns import with_a_return
from tests.train.known_changes import through_a_kill

pytestmark = EMULATED


@pytest.mark.parametrize("should_quantize", [False, True])
def test_two_ranks_a_group_lose_no_step_to_a_kill_within_an_average(should_quantize):
    arguments = (should_quantize, 0, 2, "cuda")
    on = Processes(ranks=2)
    lives = with_a_return(through_a_kill, *arguments, on=on, join=None, backend="nccl")
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen for life in lives])
