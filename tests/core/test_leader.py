"""Once its followers have heard that the group has left, a leader does not go on without them."""

from everstep.core.member.leader import Leader
from everstep.core.member.replica_events import (
    AskToLeave,
    Ballot,
    BarrierEnded,
    Build,
    FromRank,
    RankDid,
    ReadyToJoin,
    ReplicaConfig,
    StepKey,
    TrainAlone,
    UnitReduced,
)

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
