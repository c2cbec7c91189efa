"""Notices, drains and checks for stuck members that come at an unlucky moment."""

import msgspec

from everstep.core.messages import Heartbeat
from tests.core.stage import Stage, played


def steps(stage: Stage, names: str, count: int) -> None:
    for _ in range(count):
        stage.run(f"step {names}")


STUCK = """
groups 3
lighthouse start
start a b c
build a b c
recover b c
"""


def stuck_c() -> Stage:
    stage, _ = played(STUCK)
    steps(stage, "a b c", 12)
    played("doing a waiting\ndoing b waiting\ndoing c computing", stage)
    return stage


def test_a_stuck_member_whose_link_comes_back_in_the_round_does_not_hold_it_up() -> None:
    stage = stuck_c()
    played("wait 7.9\nhold b\nwait 0.5", stage)
    played("disconnect c\nconnect c\nrelease b\nwait 3", stage)
    assert stage.actors["a"].replica.is_frozen is False
    played("build a b\nstep a b", stage)


def test_a_stuck_member_that_moves_on_while_no_other_holder_is_left_is_taken_back() -> None:
    stage = stuck_c()
    played("wait 7.9\nhold a b\nwait 0.5\nkill a\nkill b\nwait 3", stage)
    c = stage.actors["c"].replica
    assert c.is_frozen
    played("doing c waiting\nwait 1", stage)
    played("build c\nstep c", stage)
    assert c.step == 13


def test_a_history_is_abandoned_though_its_last_holder_was_stuck_before_it_was_killed() -> None:
    stage = stuck_c()
    played(
        "wait 7.9\nhold a b\nwait 0.5\nkill a\nkill b\nwait 3\nkill c\nwait 1\nrelease a b", stage
    )
    _, told = played("start a' b' c'", stage)
    assert "publishes history-lost" in told
    assert "publishes job-founded" in told


def test_a_group_that_leaves_at_the_end_of_its_script_is_no_failure() -> None:
    stage, _ = played(STUCK)
    _, told = played("leave c\nwait 0.5", stage)
    assert "publishes member-left c#" in told
    assert "publishes member-failed" not in told


def test_asking_to_leave_again_does_not_put_the_leaving_off() -> None:
    from everstep.core.member.replica_events import AskToLeave

    stage, _ = played("groups 1\nlighthouse start\nstart a\nbuild a")
    a = stage.actors["a"].replica
    a.receive(AskToLeave(20.0), 100.0)
    a.receive(AskToLeave(20.0), 110.0)
    a.tick(120.0)
    assert a.departure.has_left


def test_a_group_drained_by_the_operator_does_not_come_back_when_its_link_breaks_at_that_moment() -> (
    None
):
    stage, _ = played(STUCK)
    _, told = played(
        "drain_group c\nreduce a b c\nvote a ok b ok c ok\ndisconnect c\nvoted a b c\nconnect c",
        stage,
    )
    assert stage.actors["c"].replica.departure.has_left
    assert "publishes member-waiting" not in told


def test_a_pause_of_the_whole_machine_makes_nobody_stuck() -> None:
    stage = stuck_c()
    c = stage.actors["c"].replica
    played("wait 1", stage)
    stage.now += 30.0  # nothing ran: neither the lighthouse nor a member
    beat = next(e.message for e in c.tick(stage.now))  # type: ignore[union-attr]
    assert isinstance(beat, Heartbeat)
    assert beat.activity_s < 2.0


def test_a_member_whose_report_cannot_be_is_evicted_and_the_others_continue() -> None:
    stage, _ = played(
        "groups 3\nlighthouse start\nstart a b c\nbuild a b c\nrecover b c\nstep a b c"
    )
    c = stage.actors["c"].replica
    assert c.lineage is not None
    c.lineage = msgspec.structs.replace(c.lineage, step=10**9)
    _, told = played("fail a 2", stage)
    assert "publishes member-failed c#3" in told
    played("build a b\nstep a b", stage)
    assert [stage.actors[name].replica.step for name in "ab"] == [2, 2]
    assert stage.actors["c"].replica.evictions == 1


def test_a_job_that_does_not_know_how_many_groups_it_has_says_why_it_waits() -> None:
    stage, _ = played("groups 0\nlighthouse start\nstart a b c")
    assert stage.lighthouse is not None
    waits = stage.lighthouse.status(stage.now)["waits"]
    assert str(waits).startswith(
        "3 replica groups are connected; more may join, because --num-replica-groups is not set"
    )
