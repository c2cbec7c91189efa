"""DiLoCo's average on emulated GPUs."""

import pytest
import torch

import everstep as es
from tests.gpu import EMULATED
from tests.replica_groups.known_changes import through_a_kill
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import assert_same_weights
from tests.support.kit.rejoins import with_a_rejoin

pytestmark = EMULATED


@pytest.mark.parametrize("should_quantize", [False, True])
def test_two_ranks_a_group_lose_no_step_to_a_kill_within_an_average(should_quantize):
    arguments = (should_quantize, 0, 2, "cuda")
    on = Processes(ranks=2)
    lives = with_a_rejoin(through_a_kill, *arguments, on=on, join=None, backend="nccl")
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen for life in lives])


def peak_in_models(manager, group):
    net = torch.nn.ParameterList(torch.zeros(1 << 20, device="cuda") for _ in range(10))
    adamw = torch.optim.AdamW(net.parameters(), fused=True)
    diloco = es.DiLoCo(manager, net, adamw, sync_every=1)
    for _ in range(2):
        torch.cuda.reset_peak_memory_stats()
        adamw.zero_grad()
        for weight in net:
            weight.grad = torch.ones_like(weight)
        diloco.step()
    return torch.cuda.max_memory_allocated() / sum(weight.nbytes for weight in net)


@pytest.mark.parametrize("ranks", [1, 2])
def test_a_rank_needs_at_most_seven_times_its_weights(ranks):
    # The comparison's scratch memory does not grow with the model, but is as large as this one.
    options = {"backend": "nccl", "compare_within": 0}
    peaks = run_groups(2, peak_in_models, on=Processes(ranks=ranks), **options)
    assert max(peaks) <= 7.02
