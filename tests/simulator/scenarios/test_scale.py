"""What a job costs its lighthouse and its members grows with the number of groups, and no faster."""

import dataclasses
import sys
from types import FrameType
from typing import Any

import pytest

from everstep import core
from everstep.core.lighthouse.state.job_config import JobConfig
from tests.simulator.__main__ import main
from tests.simulator.scale import ScaleWorld
from tests.simulator.world import World

CORE = core.__file__.removesuffix("__init__.py")


def work_of(groups: int) -> dict[str, int]:
    """Lines of the machines' code that ran in each episode; each iteration of a loop counts."""
    lines = 0

    def count(_: FrameType, what: str, __: Any) -> Any:
        nonlocal lines
        lines += what == "line"
        return count

    work, tracer = dict[str, int](), sys.gettrace()
    episodes = ScaleWorld(groups).run()
    sys.settrace(lambda frame, _, __: count if frame.f_code.co_filename.startswith(CORE) else None)
    try:
        for episode in episodes:
            work[episode.name], lines = lines, 0
    finally:
        sys.settrace(tracer)
    return work


@pytest.mark.parametrize(
    "groups",
    [
        100,
        pytest.param(250, marks=pytest.mark.soak(release=True)),
        pytest.param(2000, marks=pytest.mark.soak),
    ],
)
def test_twice_as_many_groups_are_twice_the_work(groups: int) -> None:
    once, twice = work_of(groups), work_of(2 * groups)
    assert len(once) == 8
    assert {name: work for name, work in twice.items() if work > 2.05 * once[name]} == {}


@pytest.mark.soak
def test_the_command_line_tells_what_a_large_job_costs(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--groups", "1000"]) == 0
    assert "1000 groups, failure: " in capsys.readouterr().out


class LargeQuorums(World):
    """Few groups, and a lighthouse that waits between two proposals as it does with hundreds."""

    def _job_config(self) -> JobConfig:
        return dataclasses.replace(super()._job_config(), proposal_pause_s=0.03)


def test_proposals_that_are_put_off_are_made_in_the_end() -> None:
    for seed in range(15):
        outcome = LargeQuorums(seed, groups=2 + seed % 4, steps=8).run()
        assert outcome.is_ok, str(outcome)


@pytest.mark.soak
def test_what_one_group_causes_costs_each_other_group_a_few_hundred_bytes() -> None:
    """Lists of members travel as differences, but for who comes."""
    of_one = ("failure", "join", "lighthouse restarted", "end")
    episodes = {episode.name: episode for episode in ScaleWorld(1000).run()}
    bytes_a_group = {name: episodes[name].bytes // 1000 for name in of_one}
    # The whole list of members takes 13,000 bytes.
    assert max(bytes_a_group.values()) < 700, bytes_a_group
