"""`--max-restarts auto`: a group starts again as long as the job makes progress."""

import itertools

import pytest

from everstep.core.rendezvous.node_messages import EndOrder, Verdict
from everstep.core.restarts.budget import BudgetPolicy, Exhausted, FailedStart, RestartBudget
from everstep.core.restarts.restart_config import RestartConfig, RestartPolicyName
from everstep.core.restarts.restart_events import (
    DrainRequested,
    EndJudged,
    Exit,
    Fault,
    JobNews,
    Joined,
    JoinNext,
    ReportFailure,
    WorkerGone,
)
from everstep.core.restarts.restart_policy import RestartMachine
from everstep.core.restarts.script_note import ScriptNote

AUTOMATIC = BudgetPolicy(is_automatic=True, no_progress_max=3)
GIVEN = BudgetPolicy(is_automatic=True, no_progress_max=3, is_no_progress_max_given=True)


def running(budget=AUTOMATIC):
    config = RestartConfig(groups=("0",), workers=1, policy=RestartPolicyName.GROUP, budget=budget)
    machine = RestartMachine(config)
    machine.start(0.0)
    machine.receive(Joined("0"), 0.0)
    return machine


def gone(attempt=1, **how):
    return WorkerGone(group="0", start_number=attempt, local_rank=0, **how)


class Starts:
    """The starts of a node's groups, each of which fails. The clock includes the pauses."""

    def __init__(self, policy=AUTOMATIC):
        self.budget = RestartBudget(policy)
        self.now = 0.0

    def fail(self, ran_s, steps=0, reached=0, epoch=0, group="0", **how):
        self.now += ran_s
        start = FailedStart(ran_s=ran_s, steps=steps, position=(0, epoch, reached), **how)
        answer = self.budget.ask(group, start, self.now)
        if not isinstance(answer, Exhausted):
            self.now += answer
        return answer

    def fail_until_given_up(self, *starts):
        for start in itertools.islice(itertools.cycle(starts), 1000):
            if isinstance(answer := self.fail(**start), Exhausted):
                return answer
        return None


def test_a_group_that_trains_between_its_deaths_comes_back_at_once_a_thousand_times():
    starts = Starts()
    assert {starts.fail(5.0, steps=20, reached=20 * n) for n in range(1, 1001)} == {0.0}


def test_while_others_train_a_group_that_cannot_start_waits_longer_each_time_up_to_half_an_hour():
    starts = Starts()
    pauses = []
    for _ in range(20):
        pauses.append(starts.fail(40.0))
        starts.budget.note_news(JobNews(group="0", others_train=True, has_job_advanced=True))
    assert pauses[:5] == [0.0, 1.0, 2.0, 4.0, 8.0]
    assert pauses[-5:] == [1800.0] * 5
    assert starts.fail(1.0, group="2") == 0.0, "each group has pauses of its own"
    assert starts.fail(60.0, steps=50, reached=900) == 0.0


@pytest.mark.parametrize(
    ("how", "code"),
    [
        ({}, 93),
        ({"has_raised": True, "fault": Fault.SUSPECT}, 93),
        ({"has_raised": True, "fault": Fault.PASSING}, 1),
    ],
)
def test_a_job_that_never_begins_fails_fast_and_a_scheduler_may_retry_an_outage(how, code):
    starts = Starts()
    *pauses, last = [starts.fail(3.0, **how) for _ in range(3)]
    assert pauses == [0.0, 1.0]
    assert last == Exhausted("3 attempts in a row ended before the first step", code)


@pytest.mark.parametrize("policy", [AUTOMATIC, BudgetPolicy(max_restarts=999, no_progress_max=3)])
def test_an_outage_is_retried_for_half_an_hour_and_then_left_to_the_scheduler(policy):
    starts = Starts(policy)
    starts.fail(7200.0, steps=120, reached=120, has_raised=True)
    answer = starts.fail_until_given_up({"ran_s": 20.0, "has_raised": True})
    assert 1800.0 <= starts.now - 7200.0 < 1900.0
    assert answer.code == 1
    assert "--no-progress-timeout" in answer.why


def test_an_outage_is_retried_for_ever_without_a_timeout():
    starts = Starts(BudgetPolicy(is_automatic=True, no_progress_max=3, no_progress_s=None))
    starts.fail(60.0, steps=1, reached=1)
    assert starts.fail_until_given_up({"ran_s": 20.0}) is None


def test_one_start_that_loads_for_an_hour_and_fails_is_not_the_last():
    starts = Starts()
    starts.fail(7200.0, steps=120, reached=120)
    assert [type(starts.fail(3600.0)) for _ in range(3)] == [float, float, Exhausted]


def test_a_number_of_futile_starts_that_was_given_holds_however_short_they_are():
    starts = Starts(GIVEN)
    starts.fail(60.0, steps=164, reached=164)
    answers = [starts.fail(3.0) for _ in range(3)]
    assert answers[-1] == Exhausted("3 attempts in a row ended before their first step", 93)


def test_a_job_that_dies_at_the_same_step_again_and_again_is_given_up():
    starts = Starts()
    answers = []
    for _ in range(4):
        answers.append(starts.fail(7200.0, steps=77, reached=177))
        # The others reach the bad batch a moment later.
        starts.budget.note_news(JobNews(group="0", others_train=True))
    assert answers[:3] == [0.0] * 3
    assert "no progress in 21600 s" in answers[3].why


@pytest.mark.parametrize("policy", [AUTOMATIC, GIVEN])
def test_a_job_that_has_gone_back_to_its_checkpoint_makes_progress_from_there(policy):
    starts = Starts(policy)
    reached = [5000, 120, 140, 160, 180, 200]
    assert {starts.fail(3600.0, steps=20, reached=step) for step in reached} == {0.0}


@pytest.mark.parametrize("policy", [AUTOMATIC, GIVEN])
def test_a_later_epoch_is_progress_although_the_resumed_job_counts_fewer_steps(policy):
    starts = Starts(policy)
    places = [(12, 1200), (20, 812), (27, 720), (33, 627), (34, 133), (35, 134)]
    assert {starts.fail(3600.0, 100, step, epoch) for epoch, step in places} == {0.0}


def test_starts_that_end_now_a_little_sooner_and_now_later_are_given_up():
    ends = [{"ran_s": 5.0, "steps": 40, "reached": step} for step in (92, 91)]
    assert "without passing step 92" in Starts(GIVEN).fail_until_given_up(*ends).why
    assert (
        "no progress in 180"
        in Starts().fail_until_given_up(*[it | {"ran_s": 9.0} for it in ends]).why
    )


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
    assert machine.receive(EndJudged("0", EndOrder(Verdict.COMPLETE)), 2.1)[-1] == Exit(0)


def test_without_restarts_the_line_about_a_death_names_the_option():
    told = running(BudgetPolicy()).receive(gone(signal=9, steps=50), 1.0)[0]
    assert isinstance(told, ReportFailure)
    assert "--max-restarts auto" in told.then


IN_LOOP = ScriptNote(has_joined=True, raised_in_step=50)
IN_STEP = ScriptNote(has_joined=True, raised_in_step=50, was_within_step=True)
WITH_BATCH = ScriptNote(has_joined=True, raised_in_step=50, had_batch=True)
RANK_0 = ScriptNote(is_main=True, needs_group_zero=True)


@pytest.mark.parametrize(
    ("budget", "fault", "steps", "note", "mistake"),
    [
        (AUTOMATIC, Fault.TYPO, 50, IN_LOOP, "Error, train.py:9"),
        (AUTOMATIC, Fault.TYPO, 0, IN_STEP, "Error, train.py:9"),
        (AUTOMATIC, Fault.SUSPECT, 50, IN_LOOP, "Error, train.py:9"),
        (BudgetPolicy(max_restarts=5), Fault.TYPO, 50, IN_LOOP, "Error, train.py:9"),
        # The next start may have skipped the sample, and then fails at another step if at all.
        (AUTOMATIC, Fault.TYPO, 50, WITH_BATCH, "Error, train.py:9 at step 50"),
        (AUTOMATIC, Fault.SUSPECT, 50, IN_STEP, "Error, train.py:9 at step 50"),
        # A file is missing while the storage is down.
        (AUTOMATIC, Fault.SUSPECT, 0, IN_LOOP, ""),
        (AUTOMATIC, Fault.PASSING, 50, IN_LOOP, ""),
        (AUTOMATIC, Fault.UNKNOWN, 50, IN_LOOP, ""),
        # The others have passed these lines, unless they are rank 0's.
        (AUTOMATIC, Fault.TYPO, 0, ScriptNote(), ""),
        (AUTOMATIC, Fault.TYPO, 0, RANK_0, "Error, train.py:9"),
        (GIVEN, Fault.TYPO, 50, IN_LOOP, ""),
    ],
)
def test_what_a_node_of_a_training_job_takes_for_a_mistake(budget, fault, steps, note, mistake):
    machine = running(budget)
    machine.receive(JobNews(group="1", has_job_trained=True), 0.5)
    how = {"code": 1, "raised_at": "Error, train.py:9", "fault": fault, "note": note}
    told = machine.receive(gone(steps=steps, reached=50, **how), 1.0)[0]
    assert told.is_restarted
    assert told.mistake == mistake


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
