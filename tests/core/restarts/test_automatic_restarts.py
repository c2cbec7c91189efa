"""`--max-restarts auto`: a group starts again as long as the job makes progress."""

import pytest

from everstep.core.restarts.budget import AutomaticBudget, BudgetPolicy, Exhausted, RestartBudget
from everstep.core.restarts.restart_config import RestartConfig, RestartPolicyName
from everstep.core.restarts.restart_events import (
    DrainRequested,
    Exit,
    JobFinished,
    Joined,
    JoinNext,
    ReportFailure,
    WorkerGone,
)
from everstep.core.restarts.restart_policy import RestartMachine

AUTOMATIC = BudgetPolicy(is_automatic=True, no_progress_max=3)


def running(budget=AUTOMATIC):
    config = RestartConfig(groups=("0",), workers=1, policy=RestartPolicyName.GROUP, budget=budget)
    machine = RestartMachine(config)
    machine.start(0.0)
    machine.receive(Joined("0"), 0.0)
    return machine


def gone(attempt=1, **how):
    return WorkerGone(group="0", start_number=attempt, local_rank=0, **how)


def test_a_group_that_trains_between_its_deaths_comes_back_at_once_a_thousand_times():
    budget = AutomaticBudget(AUTOMATIC)
    pauses = {budget.ask("0", ran_s=5.0, steps=20, reached=20 * n) for n in range(1, 1001)}
    assert pauses == {0.0}


def test_while_others_train_a_group_that_cannot_start_waits_longer_each_time_up_to_half_an_hour():
    budget = AutomaticBudget(AUTOMATIC)
    pauses = []
    for _ in range(20):
        pauses.append(budget.ask("1", ran_s=40.0, steps=0))
        budget.job_goes_on()
    assert pauses[:5] == [0.0, 1.0, 2.0, 4.0, 8.0]
    assert pauses[-5:] == [1800.0] * 5
    assert budget.ask("2", ran_s=1.0, steps=0) == 0.0, "each group has pauses of its own"
    assert budget.ask("1", ran_s=60.0, steps=50, reached=900) == 0.0


def test_a_job_that_never_begins_is_given_up():
    budget = AutomaticBudget(AUTOMATIC)
    *pauses, last = [budget.ask("0", ran_s=3.0, steps=0) for _ in range(3)]
    assert pauses == [0.0, 1.0]
    assert last == Exhausted(
        "3 attempts in a row ended before the first step", were_restarts_allowed=True
    )


@pytest.mark.parametrize("kind", [AutomaticBudget, RestartBudget])
def test_starts_that_make_no_step_are_not_said_to_fail_at_an_old_one(kind):
    budget = kind(BudgetPolicy(max_restarts=9, no_progress_max=3))
    budget.ask("0", ran_s=60.0, steps=164, reached=164)
    answers = [budget.ask("0", ran_s=3.0, steps=0) for _ in range(3)]
    assert answers[-1].why == "3 attempts in a row ended before their first step"


def test_a_job_that_dies_at_the_same_step_again_and_again_is_given_up():
    budget = AutomaticBudget(AUTOMATIC)
    answers = []
    for _ in range(4):
        answers.append(budget.ask("0", ran_s=7200.0, steps=77, reached=177))
        budget.job_goes_on()  # the others reach the bad batch a moment later
    assert answers[:3] == [0.0] * 3
    assert "without passing step 177" in answers[3].why


def test_a_job_that_has_gone_back_to_its_checkpoint_makes_progress_from_there():
    budget = AutomaticBudget(AUTOMATIC)
    reached = [5000, 120, 140, 160, 180, 200]
    assert {budget.ask("0", ran_s=5.0, steps=20, reached=step) for step in reached} == {0.0}


def test_starts_that_end_now_a_little_sooner_and_now_later_are_given_up():
    budget = AutomaticBudget(AUTOMATIC)
    answers = [budget.ask("0", ran_s=5.0, steps=40, reached=step) for step in [92, 91] * 5]
    assert "without passing step 92" in answers[-1].why


@pytest.mark.parametrize("code", [90, 93])
def test_a_worker_that_asks_not_to_be_started_again_is_not(code):
    assert running().receive(gone(code=code, steps=50, reached=50), 1.0)[-1] == Exit(code)


def test_a_drained_group_is_not_started_again():
    machine = running()
    machine.receive(DrainRequested("SIGTERM"), 1.0)
    assert machine.receive(gone(signal=15, steps=50, reached=50), 2.0)[-1] == Exit(92)


def test_a_pause_ends_with_the_training():
    machine = running()
    assert isinstance(machine.receive(gone(signal=9, steps=0), 1.0)[-1], JoinNext)
    machine.receive(Joined("0", restarts=1), 1.0)
    assert machine.receive(gone(attempt=2, signal=9, steps=0), 2.0)[-1].then == "restart 2 in 1 s"
    assert machine.receive(JobFinished(), 2.1)[-1] == Exit(0)


def test_without_restarts_the_line_about_a_death_names_the_option():
    told = running(BudgetPolicy()).receive(gone(signal=9, steps=50), 1.0)[0]
    assert isinstance(told, ReportFailure)
    assert "--max-restarts auto" in told.then


@pytest.mark.parametrize(
    ("budget", "how", "steps", "suspected"),
    [
        (AUTOMATIC, {"is_typo": True}, [0, 0], [False, True]),
        (AUTOMATIC, {"is_typo": True}, [50, 50], [False, True]),
        (AUTOMATIC, {"is_typo": True}, [50, 60, 0], [False] * 3),
        (AUTOMATIC, {}, [50, 50], [False] * 2),
        (BudgetPolicy(max_restarts=5), {"is_typo": True}, [50, 50], [False] * 2),
        (
            BudgetPolicy(is_automatic=True, is_no_progress_max_given=True),
            {"is_typo": True},
            [0, 0],
            [False] * 2,
        ),
    ],
)
def test_a_mistake_is_a_typo_that_recurs_at_the_same_step(budget, how, steps, suspected):
    machine = running(budget)
    how = {"code": 1, "raised": "Error"} | how
    for start, step in enumerate(steps, 1):
        told = machine.receive(gone(start, steps=step, reached=step, **how), start)[0]
        assert told.is_restarted
        assert bool(told.mistake) == suspected[start - 1]
        machine.receive(Joined("0", restarts=start), start)


def test_a_plain_script_that_may_have_trained_is_not_said_to_fail_again():
    config = RestartConfig(
        groups=("",), workers=1, policy=RestartPolicyName.ANY_FAILED, budget=BudgetPolicy()
    )
    machine = RestartMachine(config)
    machine.receive(Joined(""), 0.0)
    late = WorkerGone(group="", start_number=1, local_rank=0, code=1, would_fail_again=True)
    told, *_, end = machine.receive(late, 3600.0)
    assert "fail again" not in told.then
    assert end == Exit(1)
