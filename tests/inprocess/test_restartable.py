"""Restartable functions through exceptions, hangs and killed ranks."""

import re
from pathlib import Path

import pytest

from everstep.inprocess.leftovers import OBJECTS_MAX
from everstep.lighthouse.app import Lighthouse
from everstep.settings.config import LighthouseSettings
from tests.inprocess import functions
from tests.inprocess.world import World, one_world, replica_groups
from tests.support.ports import reserved_port

DOCUMENT = Path(__file__).parents[2] / "docs/guides/restart-in-process.md"


def test_four_ranks_go_through_exceptions_hangs_and_a_killed_rank_in_the_same_processes() -> None:
    faults = [(1, "raises"), (2, "spins"), (2, "raises early"), (3, "receives"), (0, "dies")]
    with World(one_world(4), functions.go_through, faults=faults, hang_timeout_s=3.0) as world:
        world.until_all_end(60.0)
        dead, *others = world.ranks
        assert dead.result is None
        assert [rank.result for rank in others] == [(5, 0, 3), (5, 1, 3), (5, 2, 3)], (
            world.describe()
        )
        warnings = "\n".join(
            line for rank in world.ranks for line in rank.logs if line.startswith("restart")
        )
        for cause in [
            r"restart 1 .* rank 1: ValueError: bad record at functions.py:",
            r"restart 2 .* rank 2: it hangs at functions.py:",
            r"restart 3 .* rank 2: ValueError: bad record",
            r"restart 4 .* it hangs at functions.py:",  # all ranks wait in torch.distributed
            r"restart 5 .* rank 0: its process ended",
        ]:
            assert re.search(cause, warnings), world.describe()


@pytest.mark.soak
def test_a_script_of_one_process_is_restarted_out_of_whatever_it_waits_for() -> None:
    faults = [(0, "raises"), (0, "sleeps"), (0, "locks"), (0, "spins")]
    with World(one_world(1), functions.go_through, faults=faults, hang_timeout_s=1.0) as world:
        world.until_all_end()
        assert world.ranks[0].result == (4, 0, 0), world.describe()


@pytest.mark.soak
def test_a_replica_group_that_raises_or_hangs_joins_the_others_anew_in_its_process() -> None:
    settings = LighthouseSettings(port=0, stuck_timeout_s=2.0, stuck_kill_timeout_s=3.0)
    with (
        Lighthouse.in_thread(settings) as lighthouse,
        World(replica_groups(2, lighthouse.address), functions.train_as_group, steps=600) as world,
    ):
        world.until_all_end(60.0)
        steady, restarted = world.ranks
        assert steady.said == [("call", 0, 1)], world.describe()
        ((_, attempt_number, begun_at),) = restarted.said
        assert attempt_number == 2
        assert begun_at > 40
        assert restarted.result == steady.result


@pytest.mark.soak
def test_a_wait_for_another_group_is_no_hang() -> None:
    with (
        Lighthouse.in_thread(LighthouseSettings(port=0)) as lighthouse,
        World(replica_groups(2, lighthouse.address), functions.wait_for_a_late_group) as world,
    ):
        world.until_all_end(60.0)
        assert [rank.result for rank in world.ranks] == [0, 0], world.describe()


@pytest.mark.soak
def test_two_hundred_restarts_leave_nothing_behind() -> None:
    times = 200
    with World(one_world(4), functions.restart_often, times=times) as world:
        world.until_all_end(600.0)
        for rank in world.ranks:
            assert rank.result == times, world.describe()
            (
                (_, threads, descriptors, kilobytes),
                (_, threads_now, descriptors_now, kilobytes_now),
            ) = rank.said
            assert threads_now <= threads
            assert descriptors_now <= descriptors
            assert kilobytes_now - kilobytes < 30_000, (
                "a model is 1 MB, and the allocator keeps some"
            )


def test_the_gradients_of_a_kept_model_do_not_make_each_restart_look_through_all_objects() -> None:
    with World(one_world(1), functions.train_a_kept_model) as world:
        world.until_all_end()
        assert world.ranks[0].result < OBJECTS_MAX, world.describe()


def test_ranks_find_each_other_in_a_store_that_still_has_the_last_attempts_addresses() -> None:
    with reserved_port() as port, World(one_world(2), functions.keep_its_store, port=port) as world:
        world.until_all_end()
        assert [rank.result for rank in world.ranks] == [1, 1], world.describe()


@pytest.mark.soak
def test_a_rank_that_waits_in_a_store_from_outside_the_function_is_ended_and_can_use_it_again() -> (
    None
):
    with (
        reserved_port() as port,
        World(one_world(2), functions.use_a_store_from_outside, port=port) as world,
    ):
        world.until_all_end()
        assert [rank.result for rank in world.ranks] == [2, 2], world.describe()


def test_a_function_is_ended_after_an_import_since_half_a_module_would_fail_each_attempt() -> None:
    with World(one_world(1), functions.end_within_import) as world:
        world.until_all_end()
        assert world.ranks[0].result == 1, world.describe()


@pytest.mark.soak
def test_a_function_that_is_told_to_end_may_clean_up() -> None:
    with World(one_world(2), functions.clean_up_late) as world:
        world.until_all_end()
        assert [rank.result for rank in world.ranks] == ["done", "done"], world.describe()
        assert world.ranks[1].said == [("cleaned up",)]


def test_ctrl_c_ends_a_rank_whose_function_was_just_ended_by_that_of_another() -> None:
    with World(one_world(2), functions.stop_all) as world:
        world.until_all_end()
        assert all("KeyboardInterrupt" in rank.error for rank in world.ranks), world.describe()
        assert not any("restart" in line for rank in world.ranks for line in rank.logs), (
            world.describe()
        )


def test_a_process_that_cannot_leave_its_function_ends_and_the_others_continue() -> None:
    with World(one_world(2), functions.never_end) as world:
        world.until_all_end()
        assert world.ranks[0].result == "done on 1", world.describe()
        assert world.ranks[1].process.exitcode == 1


def test_hooks_see_each_attempt_and_a_spare_stands_in_for_a_rank_that_is_ill() -> None:
    with World(one_world(3), functions.hook) as world:
        world.until_all_end()
        ill, second, spare = world.ranks
        assert "this GPU is ill" in ill.error
        assert second.result == (0, 1), world.describe()
        assert spare.result == (1, 1), world.describe()
        assert ill.said == [
            ("initialize", 0, 0, "NoneType"),
            ("abort", 0, 0, "NoneType"),
            ("finalize", 0, 0, "ValueError"),
        ]
        assert spare.said[-2:] == [
            ("initialize", 1, 1, "NoneType"),
            ("completion", 1, 1, "NoneType"),
        ]


def test_when_no_restart_is_left_the_culprit_raises_its_error_and_the_others_say_why() -> None:
    with World(one_world(2), functions.fail_always) as world:
        world.until_all_end()
        assert "ValueError: bad record 1" in world.ranks[1].error, world.describe()
        assert (
            "NotRestarted: the restart limit of 1 is reached; rank 1: ValueError: bad record 1"
            in world.ranks[0].error
        )


@pytest.mark.soak
def test_ranks_do_not_wait_for_a_store_that_has_gone() -> None:
    with World(one_world(3), functions.leave_at_once) as world:
        world.until_all_end()
        assert [rank.result for rank in world.ranks] == [None, 2, 2], world.describe()


def test_the_documented_script_resumes_where_its_checkpoint_is(tmp_path: Path) -> None:
    _, source = re.findall(r"```python\n(.*?)```", DOCUMENT.read_text(), flags=re.DOTALL)
    source = source.replace("checkpoint.pt", str(tmp_path / "checkpoint.pt"))
    with World(one_world(2), functions.run_source, source=source) as world:
        world.until_all_end()
        assert [rank.said for rank in world.ranks] == [[("done at step", 100)]] * 2, (
            world.describe()
        )
        assert re.search(
            r"restart 1 of 10 after \d+ ms, on 2 of 2 ranks; rank 1: ValueError: bad",
            world.describe(),
        )


@pytest.mark.soak
@pytest.mark.parametrize("has_own_store", [False, True])
def test_a_rank_that_was_ended_while_it_made_its_process_group_finds_the_others_in_the_next_attempt(
    has_own_store: bool,
) -> None:
    with reserved_port() as port:
        with World(
            one_world(3), functions.end_within_init, own_store=port if has_own_store else 0
        ) as world:
            world.until_all_end()
            assert [rank.result for rank in world.ranks] == [3, 3, 3], world.describe()
