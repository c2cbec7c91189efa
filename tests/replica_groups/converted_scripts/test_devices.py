"""The functions of torch that ask the default group for its devices work in a converted script."""

from tests.replica_groups.converted_scripts.broadcast_load import check_loads_from_rank_0


def test_a_state_is_broadcast_from_rank_0_at_the_start_and_at_a_rejoin(start, tmp_path):
    check_loads_from_rank_0(start, tmp_path, "cpu")
