"""A Grant may still be on its way when a group leaves the job."""

import pytest

from everstep.core.member.group_messages import FromRank, RankDid, StepKey
from everstep.core.member.leader import Leader
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.member.replica_events import BarrierEnded, Leave, LinkUp, ReadyToJoin
from everstep.core.messages import Notice, Switch, full_list
from everstep.core.recovery import Claim
from everstep.core.types import Action, initial_lineage
from tests.core.member.member import FIRST, LATER, ROUND, A, grant, voting, welcome

NOW = 1.0


@pytest.mark.parametrize(("has_left", "step"), [(False, 1), (True, 0)])
def test_it_commits_the_step_only_if_the_script_is_still_there_to_make_it(has_left, step):
    replica = voting()
    replica.tell(Notice(ROUND))
    if has_left:
        replica.tell(Leave())
    replica.tell(grant(Action.COMMIT))
    assert replica.step == step


def both_ranks_report(leader, event):
    quorum_id = leader.quorum and leader.quorum.id
    key = StepKey(quorum_id, leader.step, leader.attempt)
    leader.receive(FromRank(1, RankDid(event, key)), NOW)
    leader.receive(event, NOW)


@pytest.mark.parametrize(("have_left", "quorum"), [(False, LATER), (True, FIRST)])
def test_a_leader_enters_its_quorum_only_while_the_followers_still_listen(have_left, quorum):
    """The last quorum decides who writes the last checkpoint, so all ranks must agree on it."""
    leader = Leader(ReplicaConfig(replica_id="a", nonce="n"), 2, NOW)
    both_ranks_report(leader, ReadyToJoin())
    for event in (LinkUp(), welcome(), Switch(FIRST.id, full_list(FIRST), initial_lineage("h"), A)):
        leader.receive(event, NOW)
    both_ranks_report(
        leader, BarrierEnded(FIRST.id, (Claim(initial_lineage("h"), 0), Claim(None, 0)))
    )
    leader.receive(Notice(ROUND), NOW)
    if have_left:
        both_ranks_report(leader, Leave())
    leader.receive(grant(Action.CONTINUE), NOW)
    assert leader.quorum.id == quorum.id
