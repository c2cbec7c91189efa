"""A leader and its followers leave the job at the same point of a step."""

from everstep.core.member.group_messages import FromRank, RankDid, StepKey, View
from everstep.core.member.leader import Leader
from everstep.core.member.moves import Ballot, Build
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.member.replica_events import (
    AskToLeave,
    BarrierEnded,
    CollectiveFailed,
    Compared,
    Difference,
    ReadyToJoin,
    TrainAlone,
    UnitReduced,
    VoteEnded,
)
from everstep.core.messages import Refused, Tell
from everstep.core.types import RefusalCode

NOW = 0.0


def leader_in_its_first_step():
    """Return the leader of two ranks without a lighthouse. SIGTERM makes it leave at once."""
    leader = Leader(ReplicaConfig(replica_id="0", nonce="n"), 2, NOW)
    leader.receive(TrainAlone("alone"), NOW)
    both_report(leader, ReadyToJoin())
    build = leader.next_move()
    assert isinstance(build, Build)
    both_report(leader, BarrierEnded(build.quorum.id, (build.claim,)))
    return leader


def follower_reports(leader, event):
    key = StepKey(leader.quorum.id, leader.step, leader.attempt)
    leader.receive(FromRank(1, RankDid(event, key)), NOW)


def both_report(leader, event):
    follower_reports(leader, event)
    leader.receive(event, NOW)


def test_its_script_gets_no_result_that_the_followers_have_left_without() -> None:
    leader = leader_in_its_first_step()
    reduced = UnitReduced(leader.quorum.id, 0)
    follower_reports(leader, reduced)
    leader.receive(AskToLeave(), NOW)
    leader.receive(reduced, NOW)
    assert leader.units == 0


def test_it_casts_no_vote_on_a_step_that_the_followers_have_left() -> None:
    leader = leader_in_its_first_step()
    both_report(leader, UnitReduced(leader.quorum.id, 0))
    assert leader.units == 1
    ballot = Ballot(reduced_in=leader.quorum.id, contributors=1)
    follower_reports(leader, ballot)
    leader.receive(AskToLeave(), NOW)
    vote, _ = leader.cast_ballot(ballot)
    assert vote is None


def leader_that_has_voted():
    leader = leader_in_its_first_step()
    both_report(leader, UnitReduced(leader.quorum.id, 0))
    ballot = Ballot(reduced_in=leader.quorum.id, contributors=1)
    follower_reports(leader, ballot)
    vote, _ = leader.cast_ballot(ballot)
    assert vote is not None
    return leader


def releases_followers(effects):
    views = [it.message for it in effects if isinstance(it, Tell) and isinstance(it.message, View)]
    return any(view.has_left for view in views)


def end_of_vote(leader, *, are_equal=True):
    quorum_id = leader.quorum.id
    return VoteEnded(quorum_id, True, quorum_id, quorum_id, are_equal=are_equal)


def test_the_followers_stay_for_a_vote_that_is_on_its_way() -> None:
    leader = leader_that_has_voted()
    assert not releases_followers(leader.receive(AskToLeave(), NOW))
    assert releases_followers(leader.receive(end_of_vote(leader), NOW))
    assert leader.step == 1


def test_they_leave_once_that_vote_has_failed_and_it_commits_nothing() -> None:
    leader = leader_that_has_voted()
    leader.receive(AskToLeave(), NOW)
    assert releases_followers(leader.receive(CollectiveFailed(leader.quorum.id, None, "cut"), NOW))
    leader.receive(end_of_vote(leader), NOW)
    assert leader.step == 0


def test_they_leave_if_that_vote_needs_a_comparison_and_it_commits_nothing() -> None:
    leader = leader_that_has_voted()
    leader.receive(AskToLeave(), NOW)
    assert releases_followers(leader.receive(end_of_vote(leader, are_equal=False), NOW))
    both_report(leader, Compared(leader.quorum.id, Difference.NONE, ""))
    assert leader.step == 0


def test_weights_that_the_last_comparison_finds_wrong_are_dropped_even_after_leaving() -> None:
    """Otherwise they would become the job's last checkpoint."""
    leader = leader_that_has_voted()
    leader.receive(end_of_vote(leader, are_equal=False), NOW)
    leader.receive(AskToLeave(), NOW)
    both_report(leader, Compared(leader.quorum.id, Difference.HERE, "they differ"))
    assert leader.lineage is None


def leader_released_while_it_compares(others_stay=False):
    leader = leader_that_has_voted()
    leader.receive(end_of_vote(leader, are_equal=False), NOW)
    release = Refused(RefusalCode.DRAINED, "as requested", leader.member, others_stay=others_stay)
    assert not releases_followers(leader.receive(release, NOW))
    return leader


def test_a_release_by_the_lighthouse_waits_until_the_comparison_has_committed_the_step() -> None:
    leader = leader_released_while_it_compares()
    compared = Compared(leader.quorum.id, Difference.NONE, "")
    follower_reports(leader, compared)
    assert releases_followers(leader.receive(compared, NOW))
    assert leader.step == 1


def test_that_release_takes_effect_when_the_comparison_fails() -> None:
    leader = leader_released_while_it_compares()
    assert releases_followers(leader.receive(CollectiveFailed(leader.quorum.id, None, "cut"), NOW))
    assert leader.step == 0


def test_a_leaver_whose_last_vote_fails_still_learns_that_others_stay() -> None:
    """Otherwise it would write the job's last checkpoint, while the job continues."""
    leader = leader_released_while_it_compares(others_stay=True)
    leader.receive(CollectiveFailed(leader.quorum.id, None, "cut"), NOW)
    assert leader.departure.others_stay
