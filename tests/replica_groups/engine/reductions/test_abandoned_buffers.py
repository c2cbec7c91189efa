"""What becomes of the buffers of operations that failed and have not ended: they may write at any time."""

from collections.abc import Callable
from dataclasses import dataclass

import pytest
import torch
from torch import Tensor

from everstep.core.types import Member, MemberId, Quorum, QuorumId
from everstep.errors import StepInterrupted
from everstep.replica_groups.collectives.process_group import ReduceOp, Work, nothing
from everstep.replica_groups.engine.reductions.buckets import Bucket, GradientReduction
from everstep.replica_groups.engine.reductions.reduction_log import TensorReduction
from everstep.replica_groups.gradients.bucket_views import BucketViews
from tests.support.local_group import LocalProcessGroup

GARBAGE = 666.0


@dataclass
class Operation:
    """Ends, or writes, when the test says so."""

    tensor: Tensor
    has_ended: bool = False

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        if not self.has_ended:
            raise StepInterrupted("aborted")

    def is_completed(self) -> bool:
        return self.has_ended

    def write(self) -> None:
        self.tensor.fill_(GARBAGE)


class TransportOfOne(LocalProcessGroup):
    """A group of one whose operations are under way until the test ends them."""

    def __init__(self) -> None:
        super().__init__()
        self.operations: list[Operation] = []

    def allreduce(self, tensor: Tensor, op: ReduceOp = ReduceOp.SUM, what: str | None = "") -> Work:
        self.operations.append(Operation(tensor.detach()))
        return self.operations[-1]


ALONE = Quorum(QuorumId(1, 1), (Member(MemberId("m0", 1)),))


def reduction_of(bucket: Bucket, value: float) -> GradientReduction:
    """Of a backward pass that has put `value` into the gradients."""
    for parameter in bucket.parameters:
        parameter.grad = torch.full_like(parameter, value)
    return GradientReduction(bucket)


@pytest.fixture
def parameter() -> torch.nn.Parameter:
    return torch.nn.Parameter(torch.zeros(3))


def gradient_of(parameter: torch.nn.Parameter) -> list[float]:
    assert parameter.grad is not None
    return [float(number) for number in parameter.grad]


def test_a_bucket_is_reduced_again_out_of_reach_of_an_operation_that_was_abandoned(
    parameter: torch.nn.Parameter,
) -> None:
    reduction, group = reduction_of(Bucket([parameter]), 2.0), TransportOfOne()
    with pytest.raises(StepInterrupted):
        reduction.issue(group, ALONE).wait()
    reduction.issue(group, ALONE)
    abandoned, again = group.operations
    abandoned.write()
    again.has_ended = True
    reduction.hand_over()
    abandoned.write()
    assert gradient_of(parameter) == [2.0] * 3


def test_an_operation_that_is_abandoned_keeps_its_buffer_in_later_steps(
    parameter: torch.nn.Parameter,
) -> None:
    bucket, group = Bucket([parameter]), TransportOfOne()
    aborted = reduction_of(bucket, 2.0)
    aborted.issue(group, ALONE)
    aborted.release()
    committed = reduction_of(bucket, 3.0)
    committed.issue(group, ALONE)
    abandoned, later = group.operations
    later.has_ended = True
    abandoned.write()
    committed.hand_over()
    assert gradient_of(parameter) == [3.0] * 3


def test_a_bucket_keeps_one_buffer_from_pass_to_pass_and_step_to_step(
    parameter: torch.nn.Parameter,
) -> None:
    bucket, group = Bucket([parameter]), TransportOfOne()
    bucket.keeps_memory = True
    for _ in range(3):
        passes = []
        for value in (1.0, 2.0):
            passes.append(reduction_of(bucket, value))
            passes[-1].issue(group, ALONE)  # interrupted, but ended
            group.operations[-1].has_ended = True
            passes[-1].issue(group, ALONE)
            group.operations[-1].has_ended = True
            passes[-1].hand_over()
        for each in passes:
            each.release()
    assert len({operation.tensor.data_ptr() for operation in group.operations}) == 1


def test_a_released_buffer_has_no_memory_unless_another_operation_may_still_read_it(parameter):
    bucket, group = Bucket([parameter]), TransportOfOne()
    for is_shared in (False, True):
        reduction = reduction_of(bucket, 2.0)
        reduction.issue(group, ALONE).has_ended = True
        if is_shared:
            reduction.share_result()
        reduction.release()
        assert bool(group.operations[-1].tensor.untyped_storage().nbytes()) == is_shared


@pytest.mark.parametrize("fate", ["handed over", "reduced again", "aborted"])
def test_a_shared_result_is_final_only_if_that_very_result_was_handed_over(parameter, fate):
    reduction, group = reduction_of(Bucket([parameter]), 2.0), TransportOfOne()
    reduction._may_share_later = True
    reduction.issue(group, ALONE).has_ended = True
    reduction.share_result()
    if fate == "reduced again":
        reduction.issue(group, ALONE)
    if fate != "aborted":
        reduction.hand_over()
    assert reduction.stop_sharing() == (fate == "handed over")


def test_a_second_pass_into_a_view_is_reduced_again_from_what_the_script_has_left(parameter):
    bucket, group = Bucket([parameter]), TransportOfOne()
    parameter.grad = torch.full_like(parameter, 2.0)
    for addend in (0.0, 3.0):
        parameter.grad += addend
        reduction = GradientReduction(bucket, views=BucketViews([], are_asked_for=True))
        abandoned = reduction.issue(group, ALONE)
        abandoned.write()
        reduction.issue(group, ALONE).has_ended = True
        reduction.hand_over()
        reduction.release()
        abandoned.write()
    assert gradient_of(parameter) == [5.0] * 3


def test_a_scripts_tensor_is_reduced_again_out_of_reach_of_an_operation_that_was_abandoned() -> (
    None
):
    tensor, group = torch.tensor([5.0, 7.0]), TransportOfOne()
    reduction = TensorReduction(tensor, ReduceOp.SUM, is_average=False)
    reduction.issue(group, ALONE)
    reduction.issue(group, ALONE)
    abandoned, again = group.operations
    abandoned.write()
    assert tensor.tolist() == [5.0, 7.0]
    again.has_ended = True
    reduction.hand_over()
    abandoned.write()
    assert tensor.tolist() == [5.0, 7.0]
