"""A group that is drained has not finished: its ranks know that, and its agent closes nothing."""

import pytest

from everstep.core.restarts.budget import BudgetPolicy
from everstep.core.restarts.restart_config import RestartConfig, RestartPolicyName
from everstep.core.restarts.restart_events import CloseGroup, Exit, Joined, WorkerExited
from everstep.core.restarts.restart_policy import RestartMachine
from everstep.monitor.steps_file import Progress, StepsFile, read_progress
from tests.core.group_stage import GroupStage

TWO_GROUPS_TRAIN = (
    "ranks 2",
    "groups 2",
    "lighthouse start",
    "start a b",
    "build a a/1 b b/1",
    "recover b/1 b",
    "step a b",
)


@pytest.mark.parametrize(
    ("commands", "is_departing"),
    [(("drain_group a", "step a b"), True), (("drain a/1",), True), (("leave a",), False)],
)
def test_every_rank_tells_a_drain_from_the_end_of_its_leaders_script(commands, is_departing):
    stage = GroupStage()
    for command in (*TWO_GROUPS_TRAIN, *commands):
        stage.run(command)
    assert stage.actors["a"].replica.is_departing is is_departing
    assert stage.followers["a/1"].replica.is_departing is is_departing
    assert not stage.followers["b/1"].replica.is_departing


def test_the_agent_reads_that_a_worker_has_departed(tmp_path):
    path = tmp_path / "steps"
    path.touch()
    file = StepsFile(str(path))
    file.open()
    file.count(7)
    assert read_progress(path) == Progress(1, 7, is_done=False, has_departed=False)
    file.depart()
    file.close()
    assert read_progress(path) == Progress(1, 7, is_done=False, has_departed=True)


@pytest.mark.parametrize("has_departed", [False, True])
def test_the_only_node_of_a_group_closes_its_rendezvous_unless_it_was_drained(has_departed):
    policy = RestartPolicyName.GROUP
    config = RestartConfig(groups=("1",), workers=1, policy=policy, budget=BudgetPolicy())
    machine = RestartMachine(config)
    machine.start(0.0)
    machine.receive(Joined("1"), 0.0)
    exited = WorkerExited(
        group="1", attempt_number=1, local_rank=0, code=0, has_departed=has_departed
    )
    actions = machine.receive(exited, 1.0)
    assert any(isinstance(action, CloseGroup) for action in actions) is not has_departed
    assert actions[-1] == Exit(0)
