"""What DiLoCo sends: a slice for each rank that holds a copy, and 8 bits where that is asked for."""

import pytest
import torch
from torch.distributed.fsdp import fully_shard

import everstep as es
from everstep.replica_groups.diloco_fragment import SLICE_BYTES
from everstep.replica_groups.engine.reductions import eight_bits
from tests.replica_groups.known_changes import KnownChanges, error_max, through_a_kill
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import assert_same_weights
from tests.support.kit.rejoins import with_a_rejoin
from tests.support.traffic import from_outside, received_by_connection

NUMBERS = 200_000


def soak(*values):
    return pytest.param(*values, marks=pytest.mark.soak)


def counts_bytes(manager, group, should_quantize, numbers=NUMBERS):
    known = KnownChanges(manager, group, [torch.zeros(numbers)], should_quantize=should_quantize)
    known.checked_average(error_max(should_quantize))
    received = received_by_connection()
    # No group closes its connections before all have counted.
    manager.should_commit()
    return received, known.weights()


@pytest.mark.parametrize(
    ("groups", "ranks", "should_quantize"), [(2, 2, False), (2, 3, True), soak(12, 1, True)]
)
def test_a_group_receives_the_bytes_of_one_allreduce_or_a_quarter(groups, ranks, should_quantize):
    found = run_groups(groups, counts_bytes, should_quantize, on=Processes(ranks=ranks))
    assert_same_weights([weights for _, weights in found])
    of_allreduce = 2 * (groups - 1) / groups * 4 * NUMBERS
    share = from_outside([received for received, _ in found[-ranks:]]) / of_allreduce
    assert share == pytest.approx(0.25 if should_quantize else 1.0, abs=0.025)


@pytest.mark.soak
@pytest.mark.parametrize("should_quantize", [False, True])
def test_a_weight_may_be_longer_than_what_travels_at_once(should_quantize):
    numbers = SLICE_BYTES // 2 + 1001
    run_groups(1, counts_bytes, should_quantize, numbers, on=Processes(ranks=2))


def odd_weights(manager, group, should_quantize):
    weights = [
        torch.zeros(()),
        torch.zeros(0),
        torch.zeros(5, 7, 3, 3).to(memory_format=torch.channels_last),
        torch.zeros(30, 20)[:, ::2],
        torch.zeros(257, dtype=torch.float64),
        torch.zeros(3, 5, dtype=torch.complex64),
    ]
    known = KnownChanges(manager, group, weights, should_quantize=should_quantize, delay=2)
    for _ in range(2):
        known.checked_average(
            error_max(should_quantize), lambda _: manager.allreduce(torch.ones(9000)).wait()
        )
    return known.weights()


@pytest.mark.parametrize("should_quantize", [False, True])
def test_any_layout_and_dtype_is_averaged_beside_the_scripts_own_reductions(should_quantize):
    assert_same_weights(run_groups(3, odd_weights, should_quantize))


def sharded_and_whole(manager, group, should_quantize):
    """The last layer has one row, so rank 1 holds nothing of the second fragment."""
    found = []
    for name in ("sharded", "whole"):
        torch.manual_seed(0)
        net = torch.nn.Sequential(torch.nn.Linear(4, 5), torch.nn.Linear(5, 1))
        if name == "sharded":
            fully_shard(net)
        sgd = torch.optim.SGD(net.parameters(), lr=0.01)
        options = {"name": name, "ranks": "parts", "should_quantize": should_quantize}
        diloco = es.DiLoCo(manager, net, sgd, sync_every=2, fragments=[*net], **options)
        for _ in range(4):
            sgd.zero_grad()
            net(torch.full((2, 4), 1.0 + group)).sum().backward()
            assert diloco.step()
        found.append([it.full_tensor() if name == "sharded" else it for it in net.parameters()])
    torch.testing.assert_close(*found, rtol=0.0, atol=2e-3 if should_quantize else 1e-6)


@pytest.mark.soak
@pytest.mark.parametrize("should_quantize", [False, True])
def test_shards_learn_what_the_whole_model_learns(should_quantize):
    run_groups(2, sharded_and_whole, should_quantize, on=Processes(ranks=2, has_process_group=True))


@pytest.mark.parametrize("size", [0.0, 1e-30, 1.0, 1e37])
def test_a_block_is_rounded_by_its_own_largest_number(size):
    numbers = torch.linspace(-1.0, 0.5, eight_bits.BLOCK_NUMBERS) * torch.tensor([[size], [1e3]])
    blocks = torch.empty(2, eight_bits.BLOCK_BYTES, dtype=torch.int8)
    eight_bits.encode(numbers.clone(), blocks)
    assert (eight_bits.decode(blocks) - numbers)[0].abs().max() <= size / 253


def test_an_aborted_average_leaves_the_groups_own_weights_alone():
    with es.Manager() as manager:
        known = KnownChanges(manager, 0, [torch.zeros(9)], should_quantize=True)
        seen = []
        manager.report_error(RuntimeError("no"))
        assert not known.average(lambda _: seen.append(known.weights()))
        assert_same_weights(seen)


def test_groups_of_which_only_one_sends_8_bits_are_told_so():
    def script(manager, group):
        KnownChanges(manager, group, [torch.zeros(9000)], should_quantize=group == 2).average()

    with pytest.raises(es.ConfigError, match="weight changes in 8 bits"):
        run_groups(3, script)


@pytest.mark.parametrize(
    ("ranks", "should_quantize", "delay", "dies_after"),
    [
        (1, True, 0, 2),
        soak(2, True, 2, 2),
        soak(2, True, 0, 3),
        soak(2, False, 0, 2),
        soak(1, False, 2, 2),
    ],
)
def test_a_kill_within_an_average_loses_no_step(ranks, should_quantize, delay, dies_after):
    on = Processes(ranks=ranks)
    arguments = (should_quantize, delay, dies_after)
    lives = with_a_rejoin(through_a_kill, *arguments, groups=3, on=on, join=None)
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen for life in lives])
