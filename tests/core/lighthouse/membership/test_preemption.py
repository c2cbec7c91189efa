"""A member whose script handles SIGTERM may reduce only once all members know of its notice."""

import msgspec
import pytest

from everstep.core.messages import Preempted
from tests.core.stage import Stage, played

THREE_GROUPS = "groups 3\nlighthouse start\nstart a b c\nbuild a b c\nrecover b c\nstep a b c"


def report_notice(stage, name):
    actor = stage.actors[name]
    beat = actor.replica.heartbeat(stage.now)
    actor.up.append(msgspec.structs.replace(beat, is_preempted=True))
    stage.run("wait 0")


def may_reduce(stage, name):
    return stage.actors[name].replica.departure.is_preemption_known_to_all


def check_with_a_slow_member(stage, slow, notified):
    played(f"{THREE_GROUPS}\nhold {slow}", stage)
    for name in notified:
        report_notice(stage, name)
    assert not any(may_reduce(stage, name) for name in notified), f"{slow} does not know yet"
    stage.run(f"release {slow}")
    assert all(may_reduce(stage, name) for name in notified)
    first = stage.actors[notified[0]].replica.member
    assert {actor.replica.departure.preempted for actor in stage.actors.values()} == {first}


@pytest.mark.parametrize(("slow", "notified"), [("a", "c"), ("c", "a"), ("a", "bc")])
def test_a_member_with_a_notice_waits_for_the_slowest_one(slow, notified):
    check_with_a_slow_member(Stage(), slow, notified)


class HastyStage(Stage):
    """Sabotage: the lighthouse says at once that all members know."""

    def _tell(self, actor, event):
        if isinstance(event, Preempted):
            event = Preempted(event.member, is_known_to_all=True)
        super()._tell(actor, event)


def test_a_lighthouse_that_waits_for_no_answer_is_caught():
    with pytest.raises(AssertionError, match="does not know yet"):
        check_with_a_slow_member(HastyStage(), "a", "c")


def test_a_member_that_dies_before_it_answers_is_not_waited_for_in_the_next_quorum():
    stage, _ = played(f"{THREE_GROUPS}\nhold a")
    report_notice(stage, "c")
    played("kill a\nwait 3\nbuild b c", stage)
    report_notice(stage, "c")
    assert may_reduce(stage, "c")
