"""`manager.rank` and `manager.world_size` cover the job, and are known before the first step."""

import contextlib
import os

import pytest
import torch

import everstep as es
from tests.support.kit.groups import Processes, run_groups
from tests.support.kit.loop import make_step, wrap


@pytest.fixture
def join_timeout_s():
    return 1.0


@pytest.fixture
def start(join_timeout_s):
    """Return a function that starts a group of that name in one job."""
    settings = es.LighthouseSettings(port=0, join_timeout_s=join_timeout_s)
    with es.Lighthouse.in_thread(settings) as lighthouse, contextlib.ExitStack() as stack:

        def start_group(name, **options):
            manager = es.Manager(lighthouse=lighthouse.address, replica_group_id=name, **options)
            return stack.enter_context(manager)

        yield start_group


def numbers(manager):
    return manager.rank, manager.world_size, bool(manager.is_main)


def test_a_script_that_trains_alone_is_rank_0_of_1():
    with es.Manager() as manager:
        assert numbers(manager) == (0, 1, True)


def numbers_around_a_step(manager, group):
    os.environ.update(RANK="7", WORLD_SIZE="9")
    before = numbers(manager)
    make_step(*wrap(manager, torch.nn.Linear(4, 1)), torch.ones(2, 4))
    assert numbers(manager) == before
    return before


def test_the_ranks_of_all_groups_are_counted_as_under_torchrun_whatever_the_environment_becomes():
    found = run_groups(2, numbers_around_a_step, on=Processes(ranks=2))
    assert found == [(0, 4, True), (1, 4, False), (2, 4, False), (3, 4, False)]


# All expected groups come, however slowly, so this timeout is never reached.
@pytest.mark.parametrize("join_timeout_s", [120.0])
def test_groups_named_after_hosts_have_one_main_rank_and_a_new_host_replaces_one(start):
    groups = [start(name, replica_groups=3) for name in ("gpu10", "gpu9", "gpu11")]
    assert list(map(numbers, groups)) == [(1, 3, False), (0, 3, True), (2, 3, False)]
    groups[0].shutdown()
    assert numbers(start("gpu2")) == numbers(groups[0]) == (1, 3, False)


def test_a_job_that_may_grow_has_its_largest_size(start, monkeypatch):
    monkeypatch.setenv("EVERSTEP_MAX_REPLICA_GROUPS", "5")
    assert numbers(start("a", replica_groups=1)) == (0, 5, True)
    assert numbers(start("b", replica_groups=1)) == (1, 5, False)


def test_without_a_size_there_are_ranks_and_world_size_names_the_remedy(start):
    groups = [start("a"), start("b")]
    assert [(it.rank, bool(it.is_main)) for it in groups] == [(0, True), (1, False)]
    with pytest.raises(es.ConfigError, match="NUM_REPLICA_GROUPS"):
        numbers(groups[0])


def test_a_group_beyond_the_size_is_not_main_and_its_rank_names_the_remedy(start):
    assert start("0", replica_groups=1).is_main
    extra = start("1", replica_groups=1, connect_timeout_s=3.0)
    assert not extra.is_main
    with pytest.raises(es.ConfigError, match="EVERSTEP_MAX_REPLICA_GROUPS"):
        numbers(extra)


def test_a_rank_that_two_groups_hold_and_sizes_that_differ_are_logged(start, caplog):
    first = start("a", replica_groups=1)
    assert numbers(first) == (0, 1, True)
    first.shutdown()
    assert numbers(start("b", replica_groups=2)) == (0, 2, True)
    with first:
        make_step(*wrap(first, torch.nn.Linear(4, 1)), torch.ones(2, 4))
        assert first.rank == 0
    assert "a and b have the same manager.rank" in caplog.text
    assert "counts 1 replica groups here, but 2" in caplog.text


def test_num_participants_before_the_first_step_points_to_world_size_once(start, caplog):
    manager = start("0", replica_groups=2)
    assert manager.num_participants() == manager.num_participants() == 0
    assert caplog.text.count("use manager.world_size") == 1
