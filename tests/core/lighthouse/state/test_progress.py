"""Who is held to be stuck, by what the members' heartbeats say."""

from typing import Any

import msgspec
import pytest

from everstep.core.hangs.grace_period import kill_limit_s
from everstep.core.lighthouse.state.progress import FACTOR, LAGGARDS_MAX, StuckMemberDetector
from everstep.core.messages import Activity, Heartbeat, Refused
from everstep.core.recovery import RecoveryReport
from everstep.core.types import STEPS_ENOUGH, Cause, Member, MemberId, Quorum, QuorumId, RefusalCode

A, B, C, D = (MemberId(name, 1) for name in "abcd")
ALL = Quorum(QuorumId(1, 1), (Member(A), Member(B), Member(C)))
FOUR = Quorum(QuorumId(1, 2), (Member(A), Member(B), Member(C), Member(D)))


def computing(
    seconds: float, *, steps: int = 100, longest_s: float = 0.1, section: str = ""
) -> Heartbeat:
    return Heartbeat(
        activity=Activity.COMPUTING,
        activity_s=seconds,
        steps=steps,
        longest_s=longest_s,
        section=section,
    )


def waiting(*, steps: int = 100, longest_s: float = 0.1) -> Heartbeat:
    return Heartbeat(activity=Activity.WAITING, steps=steps, longest_s=longest_s)


def detector(**policy: float) -> StuckMemberDetector:
    made = StuckMemberDetector(**policy)
    made.keep_only(ALL)
    return made


def test_one_that_all_others_wait_for_is_asked_at_its_limit_and_its_answer_decides() -> None:
    progress = detector(floor_s=10.0)
    progress.beat(B, waiting(), 3.0)
    progress.beat(C, waiting(), 3.5)
    progress.beat(A, computing(2.0), 5.0)
    assert progress.next_deadline() == 13.5, (
        "counted from when the last of the others began to wait"
    )
    assert progress.ask(13.4) == []
    assert progress.ask(13.5) == [A]
    assert progress.next_deadline() is None
    assert progress.check_member(A, 13.5) is None, "its last word is old"
    progress.beat(A, computing(10.51), 13.51)
    stuck = progress.check_member(A, 13.51)
    assert stuck is not None
    assert stuck.detail.startswith("no progress for 10.5 s (timeout 10.0 s) while others wait")


def test_what_all_do_for_long_convicts_nobody_when_the_first_is_done() -> None:
    """A checkpoint on every group, outside of a section: c is through with it first."""
    progress = detector(floor_s=10.0)
    progress.beat(A, computing(10.5), 10.5)
    progress.beat(B, computing(10.5), 10.5)
    progress.beat(C, waiting(), 10.5)
    assert progress.next_deadline() is None, "a majority is not what holds the others up"
    progress.beat(B, waiting(), 12.0)
    assert progress.next_deadline() == 22.0
    progress.beat(A, computing(12.0), 12.0)
    assert progress.check_member(A, 12.0) is None


def test_one_that_has_moved_on_meanwhile_is_not_stuck() -> None:
    progress = detector()
    progress.beat(B, waiting(), 0.0)
    progress.beat(A, computing(0.0), 0.0)
    progress.ask(10.0)
    progress.beat(A, computing(0.5), 10.0)
    assert progress.check_member(A, 10.0) is None
    assert progress.next_deadline() == 19.5


def test_while_somebody_else_computes_within_its_limit_nobody_is_stuck() -> None:
    progress = detector()
    progress.keep_only(FOUR)
    progress.beat(C, waiting(), 0.0)
    progress.beat(D, waiting(), 0.0)
    progress.beat(A, computing(9.0), 0.0)
    progress.beat(B, computing(0.0), 1.0)
    assert progress.next_deadline() == 11.0, "b's limit"
    progress.ask(11.0)
    progress.beat(A, computing(20.0), 11.0)
    assert progress.check_member(A, 11.0) is None
    progress.beat(B, computing(10.0), 11.0)
    assert progress.check_member(B, 11.0) is not None
    assert progress.check_member(A, 11.0) is not None


def test_nobody_is_stuck_while_nobody_waits() -> None:
    progress = detector()
    for member in (A, B, C):
        progress.beat(member, computing(1e6), 0.0)
    assert progress.next_deadline() is None


@pytest.mark.parametrize("activity", [Activity.RECOVERING, Activity.STARTING])
def test_recovery_and_start_are_never_stuck(activity: Activity) -> None:
    progress = detector()
    progress.beat(B, waiting(), 0.0)
    progress.beat(A, Heartbeat(activity=activity, activity_s=1e6), 0.0)
    assert progress.next_deadline() is None
    assert progress.ask(1e9) == []


def test_an_open_section_stops_the_check() -> None:
    progress = detector()
    progress.beat(B, waiting(), 0.0)
    progress.beat(A, computing(1e6, section="validation"), 0.0)
    assert progress.next_deadline() is None
    assert progress.check_member(A, 1e9) is None


def test_the_limit_is_learned_from_the_slowest_member_and_has_a_floor() -> None:
    progress = detector(floor_s=10.0)
    progress.beat(B, waiting(longest_s=3.0), 0.0)
    assert progress.limit_of(computing(0.0)) == FACTOR * 3.0
    progress.beat(B, waiting(longest_s=0.2), 1.0)
    assert progress.limit_of(computing(0.0)) == 10.0


def test_a_process_that_has_made_few_steps_gets_the_long_limit() -> None:
    progress = detector(timeout_s=1.0)
    assert progress.limit_of(computing(0.0, steps=STEPS_ENOUGH - 1)) == 300.0
    assert progress.limit_of(computing(0.0, steps=STEPS_ENOUGH)) == 1.0


def test_one_that_evaluates_has_the_long_limit_from_each_forward_pass_on() -> None:
    progress = detector()
    progress.beat(B, waiting(), 0.0)
    progress.beat(A, msgspec.structs.replace(computing(1.0), activity=Activity.EVALUATING), 1000.0)
    assert progress.next_deadline() == 999.0 + 300.0
    assert progress.ask(1299.0) == [A]
    progress.beat(
        A, msgspec.structs.replace(computing(300.0), activity=Activity.EVALUATING), 1299.0
    )
    assert progress.check_member(A, 1299.0) is not None, "a hang in an evaluation is ended, too"


def test_who_left_the_quorum_holds_no_check_up() -> None:
    progress = detector()
    progress.beat(C, Heartbeat(activity=Activity.RECOVERING), 0.0)
    progress.beat(B, waiting(), 0.0)
    progress.beat(A, computing(0.0), 0.0)
    assert progress.next_deadline() is None
    progress.keep_only(Quorum(QuorumId(1, 2), (Member(A), Member(B))))
    assert progress.next_deadline() == 10.0


def test_a_large_job_at_work_costs_no_check() -> None:
    progress = detector()
    progress.beat(B, waiting(), 0.0)
    for i in range(LAGGARDS_MAX + 1):
        progress.beat(MemberId(str(i), 1), computing(1e6), 0.0)
    assert progress.next_deadline() is None


def newcomer(seconds: float, **more: Any) -> Heartbeat:
    return computing(seconds, steps=0, longest_s=0.0, **more)


def test_the_others_wait_for_a_newcomer_as_long_as_its_recovery_took_and_twice_as_long_each_time() -> (
    None
):
    progress = detector()
    recovered = Heartbeat(
        activity=Activity.RECOVERING, recovery=RecoveryReport(quorum_id=ALL.id, step=9, seconds=4.0)
    )
    for times, limit in enumerate((4.0, 8.0, 16.0)):
        at = 100.0 * times
        progress.beat(B, waiting(), at)
        progress.beat(C, waiting(), at)
        progress.beat(A, recovered, at)
        progress.beat(A, newcomer(2.0), at + 2.0)
        assert progress.check_newcomer(A, at + limit - 0.1, lambda: True) is None
        assert progress.check_newcomer(A, at + limit, lambda: False) is None, (
            "they are too few without it"
        )
        stuck = progress.check_newcomer(A, at + limit, lambda: True)
        assert stuck is not None
        assert stuck.cause is Cause.WARMING_UP
        progress.forget(A)


def test_the_recovery_of_one_that_left_the_quorum_is_forgotten() -> None:
    progress = detector()
    report = RecoveryReport(quorum_id=ALL.id, step=9, seconds=400.0)
    progress.beat(A, Heartbeat(activity=Activity.RECOVERING, recovery=report), 0.0)
    progress.keep_only(None)
    progress.keep_only(ALL)
    progress.beat(B, waiting(), 0.0)
    progress.beat(C, waiting(), 0.0)
    progress.beat(A, newcomer(2.0), 2.0)
    assert progress.check_newcomer(A, 4.0, lambda: True) is not None


def test_nobody_continues_without_others_while_all_begin_or_one_of_the_old_computes() -> None:
    progress = detector()
    progress.beat(B, waiting(steps=3), 0.0)
    progress.beat(A, newcomer(50.0), 50.0)
    assert progress.check_newcomer(A, 50.0, lambda: True) is None, "a new job: each compiles"
    progress.beat(B, waiting(), 50.0)
    progress.beat(C, computing(50.0), 50.0)
    assert progress.check_newcomer(A, 100.0, lambda: True) is None, "c computes as well"
    progress.beat(C, waiting(), 100.0)
    progress.beat(A, newcomer(100.0, section="validation"), 100.0)
    assert progress.check_newcomer(A, 200.0, lambda: True) is None, (
        "its script has said that this takes time"
    )


def test_one_that_only_groups_with_a_count_of_their_own_wait_for_may_save_the_model() -> None:
    progress = detector(floor_s=10.0, initial_s=300.0)
    may_overrun = msgspec.structs.replace(waiting(), may_overrun=True)
    progress.beat(B, may_overrun, 3.0)
    progress.beat(C, may_overrun, 3.0)
    progress.beat(A, computing(2.0), 5.0)
    assert progress.next_deadline() == 303.0
    progress.beat(C, waiting(), 6.0)
    assert progress.next_deadline() == 13.0


def test_the_limit_of_a_jobs_first_step_grows_with_what_the_others_took():
    progress = detector()
    progress.beat(B, waiting(steps=0), 300.0)
    progress.beat(A, computing(300.0, steps=0), 300.0)
    assert progress.next_deadline() == 300.0 + 900.0


def test_a_wait_that_begins_anew_after_a_timeout_does_not_put_the_limit_off():
    progress = detector()
    for now in (0.0, 300.0, 600.0):
        progress.beat(B, waiting(longest_s=300.0), now)
        progress.beat(A, computing(now), now)
    assert progress.next_deadline() == 3000.0


def test_a_kill_timeout_that_means_never_fits_into_a_message():
    refusal = Refused(RefusalCode.EVICTED, "", grace_s=kill_limit_s(10.0, 1e18))
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(refusal), type=Refused) == refusal
