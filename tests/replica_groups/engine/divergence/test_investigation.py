"""What members find out together when their weights are not equal, over real process groups."""

import copy
from collections.abc import Sequence
from pathlib import Path

import pytest
import torch
from torch import nn

from everstep.errors import PeerLost, StepInterrupted
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes
from everstep.replica_groups.engine.divergence.comparison import NOTHING, Comparison
from everstep.replica_groups.engine.divergence.findings import Conclusion, Finding
from everstep.state.inspection.parameter_bytes import values_in_memory
from tests.replica_groups.engine.divergence.rounded import STEPS, trained
from tests.replica_groups.engine.divergence.together import together
from tests.replica_groups.engine.divergence.weights import DTYPES, comparing, flip, frozen, model_of
from tests.replica_groups.recovery.meshes import mesh, spread  # noqa: F401 - a fixture
from tests.support.processes import Spawner

NAMES = ("a", "b", "c")
HOSTS = pytest.mark.parametrize("host", ["cpu", "as on a GPU"])


def investigated(comparisons: Sequence[Comparison], step: int) -> Finding:
    """What all of them find, which is the same."""

    def investigate(group: ProcessGroupWithVotes) -> Finding:
        return comparisons[group.rank].investigate(group, step, NAMES[: group.size])

    first, *others = together(len(comparisons), investigate)
    assert others == [first] * len(others)
    return first


def members(
    model: nn.Module, count: int, host: str = "cpu"
) -> tuple[list[nn.Module], list[Comparison]]:
    """So many copies of a model."""
    models = [copy.deepcopy(model) for _ in range(count)]
    return models, [comparing(each, host=host) for each in models]


def compare(comparisons: Sequence[Comparison], steps: range) -> bool:
    """Whether all agree in each of these steps, as a vote finds it."""
    for step in steps:
        digests = [comparison.digest(step) for comparison in comparisons]
        if min(digests) + min(NOTHING if digest == NOTHING else -digest for digest in digests) < 0:
            return False
    return True


@HOSTS
def test_members_that_are_equal_after_all_find_nothing(host: str) -> None:
    _, comparisons = members(nn.Linear(3, 3), 2, host)
    assert investigated(comparisons, 7) == Finding(Conclusion.EQUAL)


@HOSTS
def test_of_three_members_the_one_that_differs_is_named_with_the_steps_and_the_parameter(
    host: str,
) -> None:
    models, comparisons = members(nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3)), 3, host)
    assert compare(comparisons, range(100, 110))
    flip(list(models[1].parameters())[2], 3, 6)
    assert not compare(comparisons, range(110, 112))
    finding = investigated(comparisons, 111)
    assert (finding.conclusion, finding.differing) == (Conclusion.SOME_DIFFER, (1,))
    assert (
        "replica group b has different weights than the majority: 1.weight of 'model' differs"
        in finding.text
    )
    assert f"between {110 if host == 'cpu' else 109} and 111" in finding.text


def test_of_two_members_that_differ_nobody_is_right() -> None:
    models, comparisons = members(nn.Linear(3, 3), 2)
    flip(list(models[0].parameters())[1], 3, 6)
    finding = investigated(comparisons, 1)
    assert (finding.conclusion, finding.differing) == (Conclusion.NO_MAJORITY, ())
    assert (
        "the replica groups a and b train different models: bias of 'model' differs, at step 1"
        in finding.text
    )


def test_who_has_joined_late_learns_from_the_others_when_all_were_equal() -> None:
    models, comparisons = members(model_of(torch.ones(100_000)), 2)
    compare(comparisons[:1], range(50))
    compare(comparisons, range(50, 52))
    flip(next(models[0].parameters()), 0, 6)
    assert "between 49 and 56" in investigated(comparisons, 56).text  # it has 7 parts


@pytest.mark.parametrize(
    ("ours", "theirs", "what"),
    [
        (
            nn.Linear(2, 3),
            nn.Linear(2, 4),
            "a has weight of 'model', float32 [3, 2] on cpu where b has weight of",
        ),
        (
            nn.Linear(2, 3),
            nn.Linear(2, 3, bias=False),
            "a has bias of 'model', float32 [3] on cpu where b has nothing",
        ),
        (nn.ReLU(), nn.Linear(1, 1), "a has nothing where b has weight of 'model'"),
    ],
    ids=["shape", "number", "none"],
)
def test_members_with_other_parameters_say_which(
    ours: nn.Module, theirs: nn.Module, what: str
) -> None:
    finding = investigated([comparing(ours), comparing(theirs)], 1)
    assert finding.conclusion is Conclusion.NO_MAJORITY
    assert what in finding.text


def test_members_that_compare_other_parts_say_so() -> None:
    model = nn.Linear(2, 2)
    finding = investigated(
        [comparing(model, within=100), comparing(model, within=50), comparing(model, within=100)], 1
    )
    assert (finding.conclusion, finding.differing) == (Conclusion.SOME_DIFFER, (1,))
    assert "a has within=100 where b has within=50" in finding.text


def test_members_without_parameters_are_equal() -> None:
    _, comparisons = members(nn.ReLU(), 2)
    assert compare(comparisons, range(3))
    assert investigated(comparisons, 3).conclusion is Conclusion.EQUAL


# ---- rounding


@pytest.mark.soak
def test_cpus_that_round_differently_are_recognised_told_once_and_levelled_now_and_then(
    spawn: Spawner,
) -> None:
    dtypes = (torch.float32, torch.bfloat16)
    other_cpu = spawn(
        [str(Path(__file__).with_name("rounded.py"))], env={"ATEN_CPU_CAPABILITY": "default"}
    )
    models = [
        nn.ParameterList([*map(trained, dtypes), frozen(trained(dtypes[0]).detach())])
        for _ in range(2)
    ]
    for parameter in list(models[1].parameters())[:2]:
        values_in_memory(parameter).copy_(torch.tensor(list(bytes.fromhex(other_cpu.read_line()))))
    models[1][2].data.copy_(models[1][0])  # a moving average is not trained, and is rounded, too
    assert other_cpu.wait() == 0
    if all(map(torch.equal, *(model.parameters() for model in models), strict=True)):
        pytest.skip("this CPU has no vector instructions that round differently")
    comparisons = [comparing(model) for model in models]
    for comparison in comparisons:
        comparison.digest(0)
    finding = investigated(comparisons, STEPS)
    assert finding.conclusion is Conclusion.ROUNDING
    assert "differ by rounding: 0 of 'model'" in finding.text
    joiner = comparing(models[0])
    joiner.load_state_dict(comparisons[1].state_dict())
    comparisons[0] = joiner
    assert {comparison.digest(step) for comparison in comparisons for step in range(101, 200)} == {
        NOTHING
    }
    assert not compare(comparisons, range(200, 201))
    assert investigated(comparisons, 200).text == ""
    together(2, lambda group: comparisons[group.rank].level(group))
    assert all(map(torch.equal, *(model.parameters() for model in models), strict=True))


def test_a_flipped_bit_that_looks_like_rounding_is_levelled_and_comparing_continues_as_before() -> (
    None
):
    models, comparisons = members(nn.Linear(3, 3), 2)
    flip(next(models[0].parameters()), 0)
    assert investigated(comparisons, 10).conclusion is Conclusion.ROUNDING
    together(2, lambda group: comparisons[group.rank].level(group))
    assert compare(comparisons, range(11, 110))
    assert not compare(comparisons, range(110, 111))
    assert investigated(comparisons, 110).conclusion is Conclusion.EQUAL
    assert compare(comparisons, range(111, 120))
    flip(next(models[0].parameters()), 3, 6)
    assert not compare(comparisons, range(120, 121))
    assert "between 119 and 120" in investigated(comparisons, 120).text


@pytest.mark.parametrize(
    ("step", "conclusion"), [(2, Conclusion.NO_MAJORITY), (50, Conclusion.ROUNDING)]
)
def test_rounding_adds_up_over_the_steps_until_a_part_is_compared_for_the_first_time(
    step: int, conclusion: Conclusion
) -> None:
    models, comparisons = members(nn.Linear(1000, 2000), 2)  # in 100 parts
    assert compare(comparisons, range(1))
    next(models[0].parameters()).data *= 1 + 10 * torch.finfo(torch.float32).eps
    finding = investigated(comparisons, step)
    assert finding.conclusion is conclusion
    assert "when it was first compared" in finding.text


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_a_parameter_that_is_not_averaged_is_not_taken_for_rounding_however_small_the_learning_rate(
    dtype: torch.dtype,
) -> None:
    parameters = [nn.Parameter(torch.full((1000,), 0.05, dtype=dtype)) for _ in range(2)]
    comparisons = [comparing(nn.ParameterList([parameter])) for parameter in parameters]
    optimizers = [
        torch.optim.AdamW([parameter], lr=1e-6, weight_decay=0) for parameter in parameters
    ]
    compare(comparisons, range(1))
    for _ in range(100):
        for parameter, optimizer in zip(parameters, optimizers, strict=True):
            parameter.grad = torch.randn_like(parameter)  # each group's own
            optimizer.step()
    flip(parameters[0], 0)  # bfloat16 may not have moved at all
    assert investigated(comparisons, 100).conclusion is Conclusion.NO_MAJORITY


@pytest.mark.parametrize(
    ("gradients", "conclusion"),
    [
        ((1.0, 1.0), Conclusion.ROUNDING),
        ((1.0, 1.000001), Conclusion.ROUNDING),  # clipped
        (
            (float("inf"), float("inf")),
            Conclusion.ROUNDING,
        ),  # a GradScaler is going to skip this step
        ((1.0, float("inf")), Conclusion.NO_MAJORITY),
        ((1.0, 1.01), Conclusion.NO_MAJORITY),
        ((1.0, None), Conclusion.NO_MAJORITY),
        ((None, None), Conclusion.ROUNDING),
    ],
)
def test_a_tiny_difference_is_rounding_where_the_gradients_agree(
    gradients: tuple[float | None, ...], conclusion: Conclusion
) -> None:
    models, comparisons = members(nn.ParameterList([torch.ones(5)]), 2)
    for model, gradient in zip(models, gradients, strict=True):
        next(model.parameters()).grad = None if gradient is None else torch.full((5,), gradient)
    flip(next(models[0].parameters()), 0)
    assert investigated(comparisons, 1).conclusion is conclusion


@pytest.mark.parametrize("value", [float("nan"), float("inf")])
def test_what_is_not_finite_is_no_rounding(value: float) -> None:
    models, comparisons = members(model_of(torch.ones(10)).requires_grad_(), 2)
    next(models[0].parameters()).data[3] = value
    assert investigated(comparisons, 1).conclusion is Conclusion.NO_MAJORITY


def test_an_infinity_that_all_have_excuses_no_difference_beside_it() -> None:
    models, comparisons = members(model_of(torch.ones(10)).requires_grad_(), 2)
    for model in models:
        next(model.parameters()).data[3] = -float("inf")
    next(models[0].parameters()).data[4] = 2.0
    assert investigated(comparisons, 1).conclusion is Conclusion.NO_MAJORITY


# ---- handing out


def test_all_take_over_the_first_members_weights_bit_for_bit() -> None:
    parameters = [torch.arange(33).to(dtype) for dtype in DTYPES]
    parameters += [
        torch.randn(2, 3, 4, 5).to(memory_format=torch.channels_last),
        torch.randn(6, 6)[:, ::2],
    ]
    parameters += [torch.tensor([float("nan"), -0.0]), torch.ones(0)]
    models, comparisons = members(model_of(*parameters), 2)
    for parameter in models[1].parameters():
        parameter.data.zero_()
    together(2, lambda group: comparisons[group.rank].level(group, piece_bytes=100))
    for ours, theirs in zip(*(model.parameters() for model in models), strict=True):
        assert values_in_memory(ours).tolist() == values_in_memory(theirs).tolist()


def test_a_death_while_weights_are_handed_out_leaves_each_parameter_whole_and_it_can_be_done_again() -> (
    None
):
    models, comparisons = members(model_of(*(torch.zeros(20) for _ in range(5))), 2)
    for parameter in models[0].parameters():
        parameter.data.fill_(1.0)

    def level_until_rank_0_dies(group: ProcessGroupWithVotes) -> None:
        if group.rank == 1:
            with pytest.raises((StepInterrupted, PeerLost)):
                comparisons[1].level(group, piece_bytes=100)
            return
        for parameter in list(models[0].parameters())[:2]:  # as `level` does
            group.allreduce(parameter.detach().clone().view(torch.int64)).wait()
        group.close()

    together(2, level_until_rank_0_dies)
    held = [sorted(set(parameter.tolist())) for parameter in models[1].parameters()]
    assert held in ([[1.0], [1.0], [0.0], [0.0], [0.0]], [[1.0], [0.0], [0.0], [0.0], [0.0]])
    together(2, lambda group: comparisons[group.rank].level(group))
    assert compare(comparisons, range(3))
    assert all(torch.equal(parameter, torch.ones(20)) for parameter in models[1].parameters())


def test_of_a_parameter_that_is_spread_over_a_groups_ranks_the_local_part_is_compared_and_handed_out(
    request: pytest.FixtureRequest,
) -> None:
    ranks = request.getfixturevalue("mesh")
    locals_ = [torch.full((2, 4), float(rank + 1)) for rank in range(2)]
    comparisons = [comparing(model_of(spread(local, ranks))) for local in locals_]
    assert not compare(comparisons, range(1))
    finding = investigated(comparisons, 1)
    assert finding.conclusion is Conclusion.NO_MAJORITY
    assert "0 of 'model' differs" in finding.text
    together(2, lambda group: comparisons[group.rank].level(group))
    assert torch.equal(*locals_)
    assert compare(comparisons, range(1, 3))
