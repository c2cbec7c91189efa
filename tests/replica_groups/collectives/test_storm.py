"""The storm, for as long as its faults need to meet the rare instants."""

import pytest

from tests.replica_groups.collectives.storm import CONTINUES_WITHIN_S, storm, storm_of_builds


@pytest.mark.soak
@pytest.mark.parametrize("seed", [0, 21])
@pytest.mark.timed
def test_survivors_of_random_kills_and_aborts_are_in_a_group_again_soon(seed: int) -> None:
    took = storm(120.0, seed)
    assert len(took) > 100
    assert max(took) < CONTINUES_WITHIN_S


@pytest.mark.soak
def test_deaths_while_members_connect_end_no_survivor_and_leak_nothing() -> None:
    for descriptors, threads in storm_of_builds(rounds=80, seed=1):
        assert descriptors <= 0
        assert threads <= 0
