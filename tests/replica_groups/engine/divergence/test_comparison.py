"""Digests of the weights: what they tell apart, what they don't, and when."""

import copy
from collections.abc import Callable

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import nn

from everstep.replica_groups.engine.divergence.comparison import NOTHING, Comparison
from everstep.replica_groups.engine.divergence.weight_parts import PART_BYTES_MIN
from everstep.replica_groups.engine.state.registry import Registry
from tests.replica_groups.engine.divergence.weights import DTYPES, comparing, flip, model_of

HOSTS = pytest.mark.parametrize("host", ["cpu", "as on a GPU"])


def digests(comparison: Comparison, steps: int, since: int = 0) -> list[int]:
    """Of so many steps; a GPU's come a step late."""
    return [comparison.digest(step) for step in range(since, since + steps + 1)]


@HOSTS
@given(data=st.data())
def test_any_flipped_bit_of_any_parameter_is_found_within_the_steps_that_are_set(
    host: str, data: st.DataObject
) -> None:
    within = data.draw(st.integers(1, 4), "within")
    sizes = data.draw(st.lists(st.integers(1, PART_BYTES_MIN), min_size=1, max_size=4), "sizes")
    model = model_of(*(torch.arange(size).to(torch.uint8) for size in sizes))
    ours, theirs = comparing(model, within, host), comparing(copy.deepcopy(model), within, host)
    since = data.draw(st.integers(0, 1000), "step")
    assert digests(ours, within, since) == digests(theirs, within, since)
    which = data.draw(st.integers(0, len(sizes) - 1), "parameter")
    flip(
        list(model.parameters())[which],
        data.draw(st.integers(0, sizes[which] - 1)),
        data.draw(st.integers(0, 7)),
    )
    since += within + 1
    assert digests(ours, within, since)[-within:] != digests(theirs, within, since)[-within:]


@HOSTS
@pytest.mark.parametrize("dtype", DTYPES, ids=str)
def test_equal_values_of_any_dtype_agree_and_a_flipped_bit_does_not(
    dtype: torch.dtype, host: str
) -> None:
    model = model_of(torch.arange(24).reshape(2, 3, 4).to(dtype))
    twin = copy.deepcopy(model)
    assert digests(comparing(model, host=host), 1) == digests(comparing(twin, host=host), 1)
    flip(next(twin.parameters()), 5)
    assert digests(comparing(model, host=host), 1) != digests(comparing(twin, host=host), 1)


@HOSTS
@pytest.mark.parametrize(
    "view",
    [
        lambda values: values.to(memory_format=torch.channels_last),
        lambda values: values.permute(3, 1, 0, 2),
        lambda values: values[:, ::2],
        lambda values: values[:, :, 1:],
    ],
    ids=["channels_last", "permuted", "every other channel", "a part"],
)
def test_strided_parameters_are_compared_whole(
    view: Callable[[torch.Tensor], torch.Tensor], host: str
) -> None:
    values = torch.arange(2.0 * 4 * 3 * 5).reshape(2, 4, 3, 5)
    ours, theirs = model_of(view(values.clone())), model_of(view(values.clone()))
    assert digests(comparing(ours, host=host), 1) == digests(comparing(theirs, host=host), 1)
    next(theirs.parameters())[-1, -1, -1, -1] += 1
    assert digests(comparing(ours, host=host), 1) != digests(comparing(theirs, host=host), 1)


@HOSTS
def test_swapped_elements_and_swapped_parameters_are_found(host: str) -> None:
    def digest(*parameters: torch.Tensor) -> int:
        return digests(comparing(model_of(*parameters), host=host), 1)[-1]

    a, b = torch.randn(5000), torch.randn(5000)
    swapped = a.clone()
    swapped[[7, 4100]] = a[[4100, 7]]
    assert len({digest(a, b), digest(b, a), digest(swapped, b), digest(a.reshape(50, 100), b)}) == 4


@HOSTS
def test_a_joiner_compares_the_same_part_as_those_who_have_compared_all_along(host: str) -> None:
    model = model_of(torch.randn(100_000), torch.randn(3))
    old, new = comparing(model, host=host), comparing(model, host=host)
    digests(old, 41)
    first, *later = digests(new, 5, since=42)
    ours = digests(old, 5, since=42)
    assert ours[1:] == later
    assert first == (ours[0] if host == "cpu" else NOTHING)
    assert len(set(later)) == len(later)


def test_on_a_device_the_digest_is_of_the_step_before_also_when_a_step_is_made_again() -> None:
    comparison = comparing(model_of(torch.randn(10)), host="as on a GPU")
    assert comparison.digest(5) == NOTHING
    of_5 = comparison.digest(6)
    assert comparison.digest(6) == of_5 != NOTHING
    assert comparison.digest(7) != of_5
    assert comparison.digest(9) == NOTHING


@HOSTS
def test_replaced_added_converted_and_removed_parameters_are_followed(host: str) -> None:
    model = nn.Sequential(nn.Linear(3, 3), nn.Linear(3, 3))
    ours = comparing(model, host=host)  # as registered: a method of the model

    def step(number: int) -> int:
        digest = digests(ours, 1, number)[-1]
        # of who looks for the first time
        assert digest == digests(comparing(model, host=host), 1, number)[-1]
        return digest

    seen = {step(10)}
    model[0].weight.data = torch.randn(3, 3)
    seen.add(step(20))
    model[1].bias = nn.Parameter(torch.randn(3))
    seen.add(step(30))
    model.append(nn.Linear(3, 1))
    seen.add(step(40))
    model.bfloat16()
    seen.add(step(50))
    del model[0]
    seen.add(step(60))
    model[0].weight.data = torch.randn(30, 3)
    seen.add(step(70))
    assert len(seen) == 7


def test_each_parameter_is_compared_once_and_has_a_name_for_people() -> None:
    model = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2, bias=False))
    model[1].weight = model[0].weight
    alone = nn.Parameter(torch.zeros(1))
    optimizer = torch.optim.SGD([*model.parameters(), alone])
    comparison = comparing(model, optimizer=optimizer, scheduler=object(), values=None)
    names = [watched.name for watched in comparison._parameters.rebuild_layout().watched]
    assert names == [
        "0.weight of 'model'",
        "0.bias of 'model'",
        "parameter 2 of group 0 of 'optimizer'",
    ]


def test_parameters_without_values_are_skipped_until_they_have_some() -> None:
    lazy = nn.LazyLinear(2)
    comparison = comparing(
        nn.Sequential(nn.Linear(2, 2, device="meta"), lazy, nn.ParameterList([torch.ones(0)]))
    )
    without = digests(comparison, 1)
    lazy(torch.zeros(1, 4))
    before = digests(comparison, 1)
    flip(lazy.weight, 0)
    assert len({without[-1], before[-1], digests(comparison, 1)[-1]}) == 3


def test_nothing_is_compared_where_it_is_switched_off_and_a_negative_number_is_refused() -> None:
    assert digests(comparing(model_of(torch.ones(3)), within=0), 3) == [NOTHING] * 4
    with pytest.raises(ValueError, match="0 for no comparison"):
        Comparison(Registry(), -1)
