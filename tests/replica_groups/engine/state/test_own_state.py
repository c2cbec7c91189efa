"""What belongs to one replica group stays its own when it takes over the state of another."""

import random

import pytest
import torch
from torch.utils.data import DataLoader

import everstep as es
from everstep.errors import ConfigError


def drawn() -> tuple[float, float]:
    return random.random(), torch.rand(1).item()


def test_a_group_that_takes_over_anothers_random_numbers_draws_its_own_and_the_same_each_time() -> (
    None
):
    torch.manual_seed(0)
    random.seed(0)
    with es.Manager(replica_group_id="a") as manager:
        state = es.RngState(manager).state_dict()
    firsts = [drawn()]
    for name in ("a", "b", "b", "c"):
        with es.Manager(replica_group_id=name) as manager:
            es.RngState(manager).load_state_dict(state)
            firsts.append(drawn())
    donor, same, b, b_again, c = firsts
    assert donor == same
    assert b == b_again
    assert len({value for first in (donor, b, c) for value in first}) == 6


def test_the_position_of_one_groups_loader_is_not_for_others() -> None:
    manager = es.Manager()
    with pytest.raises(ConfigError, match=r"read it through es\.ShardedLoader"):
        manager.register("loader", DataLoader([1]))  # type: ignore[arg-type]


def test_generators_without_a_manager_continue_with_the_numbers_of_any_group() -> None:
    state = es.RngState(es.Manager(replica_group_id="other")).state_dict()
    expected = torch.rand(3)
    es.RngState().load_state_dict(state)
    assert torch.equal(torch.rand(3), expected)
