"""Where a group's time goes, and that it adds up."""

import time

import pytest

from everstep.core.ledger import Account, JobTime, Ledger, Spent
from everstep.core.member.replica import Replica
from everstep.core.member.replica_config import ReplicaConfig
from everstep.link.websocket import codec
from everstep.replica_groups.engine.member.job_time import JobTimes
from everstep.replica_groups.engine.member.script_status import ScriptStatus


def test_every_instant_is_on_one_account() -> None:
    ledger = Ledger()
    ledger.begin(10.0)
    ledger.enter(Account.RECOVERING, 11.0)
    ledger.enter(Account.TRAINING, 11.5)
    ledger.enter(Account.TRAINING, 12.0)
    assert ledger.spent(14.0) == Spent(training_ms=2500, recovering_ms=500, waiting_ms=1000)
    assert ledger.spent(14.0).total_ms == 4000


def test_the_wait_that_a_failure_struck_is_counted_as_detecting_after_all() -> None:
    ledger = Ledger()
    ledger.begin(0.0)
    ledger.enter(Account.TRAINING, 1.0)
    ledger.reassign(Account.DETECTING, 5.0, 7.0)
    ledger.enter(Account.RECONFIGURING, 7.0)
    assert ledger.spent(8.0) == Spent(
        training_ms=4000, detecting_ms=2000, reconfiguring_ms=1000, waiting_ms=1000
    )


def test_a_wait_that_began_under_another_account_is_reassigned_from_its_change_only() -> None:
    ledger = Ledger()
    ledger.begin(0.0)
    ledger.enter(Account.TRAINING, 6.0)
    ledger.reassign(Account.DETECTING, 5.0, 7.0)
    assert ledger.spent(7.0) == Spent(detecting_ms=1000, waiting_ms=6000)


def test_what_is_only_for_people_never_makes_a_heartbeat_that_cannot_be_sent() -> None:
    replica = Replica(ReplicaConfig(replica_id="a", nonce="n"))
    # by the training thread, after the link's thread has looked at the clock
    status = ScriptStatus()
    status.note_saved(saved_at=10.5)
    replica.stopwatch.job_time = JobTime().after(
        Spent(training_ms=900), Spent(detecting_ms=900), 1.0, at=100.0
    )
    assert codec.encode(status.added_to(replica.heartbeat(10.0), 10.0))


def test_the_job_s_time_continues_over_restarts_and_all_of_it_has_a_cause() -> None:
    first = JobTime().after(Spent(), Spent(training_ms=6000, waiting_ms=4000), 1.0, at=110.0)
    assert first.began_at == 100.0
    # Half of the groups made the next step. Then all of them died, and began again 20 s later from a checkpoint.
    half = first.after(Spent(training_ms=6000), Spent(training_ms=16_000), 0.5, at=120.0)
    assert half.resumed(at=140.0).wall_s == 40.0
    # from a peer
    assert half.taken_over(Spent(waiting_ms=3000), at=121.0).disturbed_s == half.disturbed_s + 1.0
    after_restart = half.after(Spent(), Spent(training_ms=10_000), 1.0, at=150.0)
    assert after_restart.goodput(150.0) == pytest.approx((6 + 5 + 10) / 50)
    assert after_restart.lost(150.0) == {
        "missing groups": pytest.approx(5 / 50),
        "failures and waits": pytest.approx(4 / 50),
        "restarts of the whole job": pytest.approx(20 / 50),
    }


def test_a_member_that_took_over_the_job_s_time_tells_it_at_once() -> None:
    trained = JobTimes()
    trained.load_state_dict([100.0, 110.0, 8.0, 1.0, 1.0])
    joiner, replica = JobTimes(), Replica(ReplicaConfig(replica_id="a", nonce="n"))
    joiner.begin(replica.stopwatch)
    joiner.load_state_dict(trained.state_dict())
    assert replica.stopwatch.job_time.missing_s == 1.0


def goodput_after(state: list[float], *, is_from_checkpoint: bool) -> float:
    times = JobTimes()
    times.load_state_dict(state, is_from_checkpoint=is_from_checkpoint)
    times.step_committed(1.0)
    return round(times.goodput(), 2)


def trained_until(at: float) -> list[float]:
    return [at - 10_000, at, 10_000.0, 0.0, 0.0]


def test_the_time_after_a_crash_is_lost_and_that_after_a_stop_is_not() -> None:
    state = trained_until(time.time() - 10_000)
    assert goodput_after(state, is_from_checkpoint=True) == 0.5
    assert goodput_after([*state, True], is_from_checkpoint=True) == 1.0


@pytest.mark.parametrize("ahead_s", [-86_400, 86_400])
def test_neither_a_donors_clock_nor_setting_the_own_one_changes_the_goodput(
    ahead_s: int,
) -> None:
    assert goodput_after(trained_until(time.time() + ahead_s), is_from_checkpoint=False) == 1.0
    error_s = ahead_s
    times = JobTimes(wall_clock=lambda: time.time() + error_s)
    times.load_state_dict(trained_until(time.time() + error_s - 10_000), is_from_checkpoint=True)
    error_s = 0
    times.step_committed(1.0)
    assert round(times.goodput(), 2) == 0.5
    assert goodput_after(times.state_dict(), is_from_checkpoint=True) == 0.5
