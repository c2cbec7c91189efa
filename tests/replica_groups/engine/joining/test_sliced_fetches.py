"""A group whose ranks hold copies rejoins."""

import pytest

from tests.replica_groups.engine.joining.rejoining_copies import (
    has_a_deaf_donor,
    loses_a_donor,
    train,
)
from tests.support.kit.groups import Processes
from tests.support.kit.loop import assert_same_weights
from tests.support.kit.rejoins import with_a_rejoin


@pytest.mark.parametrize("ranks", [2, pytest.param(4, marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    ("join", "states_max"),
    [("wait", 1.1), pytest.param("run_along", 2.5, marks=pytest.mark.soak(release=True))],
)
def test_it_fetches_the_state_as_one_rank_would_and_each_rank_gets_its_own(ranks, join, states_max):
    lives = with_a_rejoin(train, on=Processes(ranks=ranks), join=join)
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen.weights for life in lives])
    assert 1.0 <= sum(life.seen.fetched_states for life in lives[ranks:]) <= states_max
    assert all(life.seen.landed_in_place[0] for life in lives[ranks:])


@pytest.mark.soak
@pytest.mark.parametrize(("join", "fatal_offer"), [("wait", 1), ("run_along", 1), ("run_along", 3)])
def test_it_gets_in_although_a_donor_dies(tmp_path, join, fatal_offer):
    mark = tmp_path / "a donor has died"
    on = Processes(ranks=2)
    lives = with_a_rejoin(loses_a_donor, mark, fatal_offer, groups=3, on=on, join=join)
    assert mark.exists()
    assert len(lives) == 6
    max(lives, key=lambda life: len(life.steps)).assert_lost_no_step()
    assert_same_weights([life.seen.weights for life in lives])


@pytest.mark.soak
@pytest.mark.parametrize("deaf_group", [0, 2])
def test_it_gets_in_although_one_rank_can_never_reach_a_donor(deaf_group):
    on = Processes(ranks=2)
    lives = with_a_rejoin(has_a_deaf_donor, deaf_group, groups=3, on=on, join="wait")
    lives[0].assert_lost_no_step()
    assert_same_weights([life.seen.weights for life in lives])
