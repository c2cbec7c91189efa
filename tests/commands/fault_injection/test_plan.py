"""The schedule of a campaign, and what it refuses before it begins."""

import dataclasses
from pathlib import Path

import pytest

from everstep.commands.fault_injection.plan import Plan
from everstep.commands.fault_injection.schedule import KINDS, NAN_KINDS
from everstep.errors import ConfigError


@pytest.fixture
def plan(tmp_path):
    return Plan(script=(__file__,), results=tmp_path / "results", checkpoints=tmp_path / "saved")


def test_the_seed_fixes_the_schedule_and_a_shorter_one_is_its_beginning(plan):
    assert dataclasses.replace(plan, failures=100).schedule[:20] == plan.schedule
    assert dataclasses.replace(plan, seed=1).schedule != plan.schedule


def test_any_ten_failures_from_the_start_have_all_kinds_but_those_with_nan(plan):
    kinds = [planned.kind for planned in plan.schedule]
    assert set(kinds[:10]) == set(kinds[10:]) == set(KINDS) - set(NAN_KINDS)
    assert plan.machines == ["node0", "node1", "node2", "node3", "node4"]


def test_a_seed_gives_the_schedule_that_it_gave_in_release_0_3(plan):
    first = [(planned.kind, planned.node) for planned in plan.schedule[:4]]
    assert first == [("partition", 0), ("everything", 1), ("process", 2), ("first-node", 0)]


def test_all_kinds_are_those_that_are_possible(plan):
    plan = dataclasses.replace(plan, kinds=("all",), checkpoints=None)
    plan.check()
    assert set(KINDS) - {planned.kind for planned in plan.schedule} == {"storage", "damage"}


def test_without_a_folder_nothing_happens_to_checkpoints(plan):
    kinds = {planned.kind for planned in dataclasses.replace(plan, checkpoints=None).schedule}
    assert set(KINDS) - kinds == {"storage", "damage", *NAN_KINDS}


@pytest.mark.parametrize(
    ("change", "said"),
    [
        ({"script": ()}, "specify the script"),
        ({"script": ("trian.py",)}, "there is no file trian.py"),
        ({"replay": Path("plian.py")}, "there is no file plian.py"),
        ({"nodes": 2}, "3 or more"),
        ({"kinds": ("fire",)}, "choose from process, node"),
        ({"kinds": ("damage",), "checkpoints": None}, "needs --checkpoints"),
        ({"failures": 3000}, "fewer --failures"),
        ({"results": Path(__file__).parent}, "is not empty"),
        ({"checkpoints": Path()}, "a directory of their own"),
    ],
)
def test_a_plan_that_cannot_work_is_refused_with_the_remedy(plan, change, said):
    plan.check()
    with pytest.raises(ConfigError, match=said):
        dataclasses.replace(plan, **change).check()
