"""What an agent makes of an operator's orders to restart and to end a group."""

from everstep.core.restarts.group_state import GroupStage
from everstep.core.restarts.restart_config import RestartConfig, RestartPolicyName
from everstep.core.restarts.restart_events import (
    CODE_FAILED,
    EndRequested,
    GroupEnded,
    Joined,
    JoinNext,
    RestartRequested,
    ReviveGroup,
    Stop,
    StopWorkers,
    WorkerExited,
)
from everstep.core.restarts.restart_policy import BudgetPolicy, RestartMachine


def running(max_restarts=1):
    config = RestartConfig(
        groups=("0", "1"),
        workers=1,
        policy=RestartPolicyName.GROUP,
        budget=BudgetPolicy(max_restarts=max_restarts),
        drain_timeout_s=600.0,
    )
    machine = RestartMachine(config)
    machine.start(0.0)
    for group in config.groups:
        machine.receive(Joined(group), 0.0)
    return machine


def ends(machine, attempt_number, code=1):
    exited = WorkerExited(group="1", attempt_number=attempt_number, local_rank=0, code=code)
    return machine.receive(exited, 100.0)


def test_a_group_that_was_no_longer_restarted_starts_again_with_its_restarts():
    machine = running()
    ends(machine, 1)
    machine.receive(Joined("1", 1), 100.0)
    ends(machine, 2)
    assert machine.stage("1") is GroupStage.ENDED
    assert machine.receive(RestartRequested("1", "asked"), 100.0)[1:] == [
        ReviveGroup("1"),
        JoinNext("1", 1),
    ]
    machine.receive(Joined("1", 1), 100.0)
    assert JoinNext("1", 2) in ends(machine, 3)


def test_a_restart_uses_up_none():
    machine = running(max_restarts=0)
    assert StopWorkers("1", 1, Stop.ASK) in machine.receive(RestartRequested("1", "asked"), 1.0)
    assert ends(machine, 1) == [JoinNext("1", 0)]


def test_a_group_that_hangs_is_killed_after_its_short_time_whatever_the_term_timeout():
    machine = running()
    machine.receive(EndRequested("1", "stopped", within_s=16.0), 0.0)
    assert machine.tick(16.0) == [StopWorkers("1", 1, Stop.KILL)]
    assert ends(machine, 1) == [GroupEnded("1", 0, "stopped")]


def test_a_member_of_a_stopped_job_has_any_time_for_its_checkpoint_and_never_starts_again():
    machine = running()
    assert machine.receive(EndRequested("1", "stopped", workers_leave_unsignalled=True), 0.0) == []
    assert machine.next_deadline() is None
    assert ends(machine, 1)[-1].code == CODE_FAILED
