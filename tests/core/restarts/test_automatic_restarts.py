"""`--max-restarts auto`: a node starts its groups again, and tells the lighthouse how they failed."""

import itertools

import pytest

from everstep.core.error_kinds import ErrorKind
from everstep.core.rendezvous.node_messages import EndDecision, EndOrder
from everstep.core.restarts.budget import AttemptProgress, BudgetPolicy, Exhausted, RestartBudget
from everstep.core.restarts.restart_config import RestartConfig, RestartPolicyName
from everstep.core.restarts.restart_events import (
    DrainRequested,
    EndDecided,
    Exit,
    Joined,
    JoinNext,
    ReportFailure,
    ScriptError,
    WorkerExited,
)
from everstep.core.restarts.restart_policy import RestartMachine
from everstep.core.restarts.script_note import ScriptNote

AUTOMATIC = BudgetPolicy(is_automatic=True)
GIVEN = BudgetPolicy(is_automatic=True, no_progress_cycles=3)


def running(budget=AUTOMATIC):
    config = RestartConfig(groups=("0",), workers=1, policy=RestartPolicyName.GROUP, budget=budget)
    machine = RestartMachine(config)
    machine.start(0.0)
    machine.receive(Joined("0"), 0.0)
    return machine


def exited(attempt=1, **how):
    return WorkerExited(group="0", attempt_number=attempt, local_rank=0, **how)


class FailingAttempts:
    """The attempts of a node's groups, each of which fails."""

    def __init__(self, policy=AUTOMATIC):
        self.budget = RestartBudget(policy)

    def fail(self, ran_s, steps=0, reached=0, epoch=0, group="0"):
        position = (0, epoch, reached) if steps else ()
        return self.budget.ask(group, AttemptProgress(ran_s=ran_s, steps=steps, position=position))

    def fail_until_restarts_stop(self, *attempts):
        for start in itertools.islice(itertools.cycle(attempts), 1000):
            if isinstance(answer := self.fail(**start), Exhausted):
                return answer
        return None


def test_a_group_that_trains_between_its_deaths_comes_back_at_once_a_thousand_times():
    attempts = FailingAttempts()
    assert {attempts.fail(5.0, steps=20, reached=20 * n) for n in range(1, 1001)} == {0.0}


def test_while_others_train_a_group_that_cannot_start_waits_longer_each_time_up_to_half_an_hour():
    attempts = FailingAttempts()
    pauses = []
    for _ in range(20):
        pauses.append(attempts.fail(40.0))
        attempts.budget.note_incident("0", do_others_train=True)
    assert pauses[:5] == [0.0, 1.0, 2.0, 4.0, 8.0]
    assert pauses[-5:] == [1800.0] * 5
    assert attempts.fail(1.0, group="2") == 0.0, "each group has pauses of its own"
    assert attempts.fail(60.0, steps=50, reached=900) == 0.0


def test_a_node_never_stops_trying_by_itself():
    assert FailingAttempts().fail_until_restarts_stop({"ran_s": 20.0}) is None


def test_a_number_of_futile_starts_that_was_given_holds_however_short_they_are():
    attempts = FailingAttempts(GIVEN)
    attempts.fail(60.0, steps=164, reached=164)
    answers = [attempts.fail(3.0) for _ in range(3)]
    assert answers[-1] == Exhausted("3 attempts in a row ended before their first step", 93)


def test_with_that_number_an_attempt_that_fails_while_others_train_does_not_count():
    attempts = FailingAttempts(GIVEN)
    for _ in range(20):
        assert not isinstance(attempts.fail(3.0), Exhausted)
        attempts.budget.note_incident("0", do_others_train=True)


def test_a_job_that_has_gone_back_to_its_checkpoint_makes_progress_from_there():
    attempts = FailingAttempts(GIVEN)
    reached = [5000, 120, 140, 160, 180, 200]
    assert {attempts.fail(3600.0, steps=20, reached=step) for step in reached} == {0.0}


def test_a_later_epoch_is_progress_although_the_resumed_job_counts_fewer_steps():
    attempts = FailingAttempts(GIVEN)
    places = [(12, 1200), (20, 812), (27, 720), (33, 627), (34, 133), (35, 134)]
    assert {attempts.fail(3600.0, 100, step, epoch) for epoch, step in places} == {0.0}


def test_starts_that_end_now_a_little_sooner_and_now_later_are_no_longer_restarted():
    ends = [{"ran_s": 5.0, "steps": 40, "reached": step} for step in (92, 91)]
    assert "without passing step 92" in FailingAttempts(GIVEN).fail_until_restarts_stop(*ends).why


@pytest.mark.parametrize("code", [90, 93])
def test_a_worker_that_asks_not_to_be_started_again_is_not(code):
    assert running().receive(exited(code=code, steps=50, reached=50), 1.0)[-1] == Exit(code)


def test_a_drained_group_is_not_started_again():
    machine = running()
    machine.receive(DrainRequested("SIGTERM"), 1.0)
    assert machine.receive(exited(signal=15, steps=50, reached=50), 2.0)[-1] == Exit(92)


def test_a_pause_ends_with_the_training():
    machine = running()
    assert isinstance(machine.receive(exited(signal=9, steps=0), 1.0)[-1], JoinNext)
    machine.receive(Joined("0", restarts=1), 1.0)
    assert machine.receive(exited(attempt=2, signal=9, steps=0), 2.0)[-1].then == "restart 2 in 1 s"
    assert machine.receive(EndDecided("0", EndOrder(EndDecision.COMPLETE)), 2.1)[-1] == Exit(0)


def test_without_restarts_the_line_about_a_death_names_the_option():
    told = running(BudgetPolicy()).receive(exited(signal=9, steps=50), 1.0)[0]
    assert isinstance(told, ReportFailure)
    assert "--max-restarts auto" in told.then


IN_LOOP = ScriptNote(has_joined=True, raised_in_step=50)
IN_STEP = ScriptNote(has_joined=True, raised_in_step=50, was_within_step=True)
WITH_BATCH = ScriptNote(has_joined=True, raised_in_step=50, had_batch=True)


def told_of(kind, steps, note, budget=AUTOMATIC):
    error = ScriptError(kind=kind, type_and_line="Error, train.py:9", note=note)
    failed = exited(code=1, steps=steps, reached=50, error=error, note=note)
    return running(budget).receive(failed, 1.0)[0].attempt


@pytest.mark.parametrize(
    ("kind", "steps", "note", "is_certain", "is_mistake"),
    [
        (ErrorKind.PROGRAMMING, 50, IN_LOOP, True, True),
        (ErrorKind.PROGRAMMING, 0, IN_STEP, True, True),
        (ErrorKind.CANNOT_START, 0, ScriptNote(), True, True),
        (ErrorKind.WRONG_VALUE, 50, IN_LOOP, True, True),
        (ErrorKind.OUT_OF_GPU_MEMORY, 50, IN_STEP, True, False),
        # A bad sample may have caused these.
        (ErrorKind.PROGRAMMING, 50, WITH_BATCH, True, False),
        (ErrorKind.WRONG_VALUE, 50, IN_STEP, True, False),
        # A storage that is down causes these.
        (ErrorKind.WRONG_VALUE, 0, IN_LOOP, False, False),
        (ErrorKind.BAD_DATA, 50, IN_LOOP, False, False),
        (ErrorKind.TRANSIENT, 50, IN_LOOP, False, False),
    ],
)
def test_what_a_node_tells_the_lighthouse_of_an_exception(
    kind, steps, note, is_certain, is_mistake
):
    attempt = told_of(kind, steps, note)
    assert (attempt.is_certain, attempt.is_mistake) == (is_certain, is_mistake)


@pytest.mark.parametrize(
    ("note", "steps", "is_of_main"),
    [
        (ScriptNote(is_main=True), 5, True),
        (ScriptNote(is_main=True), 0, False),
    ],
    ids=["the first group", "group 0 before its first step"],
)
def test_a_group_counts_as_main_only_if_no_other_does_its_work(note, steps, is_of_main):
    assert told_of(ErrorKind.PROGRAMMING, steps, note).is_of_main == is_of_main


def test_a_number_of_cycles_that_was_given_replaces_the_no_progress_check():
    assert told_of(ErrorKind.PROGRAMMING, 50, IN_LOOP, GIVEN) is None


def plain_script(budget):
    config = RestartConfig(
        groups=("",), workers=1, policy=RestartPolicyName.ANY_FAILED, budget=budget
    )
    machine = RestartMachine(config)
    machine.receive(Joined(""), 0.0)
    return machine


def plain_failure(kind):
    error = ScriptError(kind=kind, type_and_line="Error, train.py:9")
    return WorkerExited(group="", attempt_number=1, local_rank=0, code=1, error=error)


def test_a_plain_script_with_a_number_of_restarts_gets_them_all_as_under_torchrun():
    machine = plain_script(BudgetPolicy(max_restarts=5))
    told = machine.receive(plain_failure(ErrorKind.PROGRAMMING), 1.0)[0]
    assert (told.is_restarted, told.attempt) == (True, None)


@pytest.mark.parametrize(("ran_s", "is_progress"), [(3599.0, False), (3600.0, True)])
def test_an_hour_of_a_plain_script_counts_as_progress(ran_s, is_progress):
    told = plain_script(AUTOMATIC).receive(plain_failure(ErrorKind.TRANSIENT), ran_s)[0]
    assert told.attempt.is_progress == is_progress


def test_a_plain_scripts_count_is_compared_at_the_first_failure_of_each_attempt():
    config = RestartConfig(
        groups=("",), workers=2, policy=RestartPolicyName.ANY_FAILED, budget=AUTOMATIC
    )
    machine = RestartMachine(config)
    found = []
    for number, steps in enumerate([10, 10, 7, 30], 1):
        now = 100.0 * number
        machine.tick(now)
        machine.receive(Joined(""), now)
        how = {"group": "", "attempt_number": number, "code": 1}
        told = machine.receive(WorkerExited(local_rank=1, counted_steps=steps, **how), now)[0]
        machine.receive(WorkerExited(local_rank=0, counted_steps=steps + 1, **how), now)
        found.append((told.attempt.is_progress, told.attempt.has_passed_error))
    assert found == [(True, True), (False, False), (True, False), (True, True)]


def test_a_plain_script_that_may_have_trained_is_not_said_to_fail_again():
    late = plain_failure(ErrorKind.CANNOT_START)
    told, *_, end = plain_script(BudgetPolicy()).receive(late, 3600.0)
    assert "fail again" not in told.then
    assert end == Exit(1)
