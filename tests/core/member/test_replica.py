"""A member's training thread, rule by rule (T1 to T14 of the design); what has no place changes nothing."""

import copy

import pytest

from everstep.core.member.group_messages import FromRank, RankDid, View
from everstep.core.member.leader import Leader
from everstep.core.member.moves import Build, Compare, Recover, Reduce, Vote, VoteCast, Wait
from everstep.core.member.replica import FAILED_AGAIN_S
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.member.replica_events import (
    AskToLeave,
    BarrierEnded,
    CollectiveFailed,
    Compared,
    Difference,
    Leave,
    LinkDown,
    ReadyToJoin,
    ReplicaEvent,
    StateRecovered,
    TrainAlone,
    UnitReduced,
    VoteEnded,
)
from everstep.core.messages import (
    BETWEEN,
    LEFT_WITHOUT_ERROR,
    LOADING,
    MODEL,
    AbortCollectives,
    Activity,
    Adopted,
    Diverged,
    Failed,
    Goodbye,
    Heartbeat,
    Notice,
    Ready,
    Refused,
    Switch,
    Tell,
    ToMember,
    full_list,
)
from everstep.core.recovery import Claim
from everstep.core.types import (
    Action,
    LocalProtocolError,
    Phase,
    QuorumId,
    RefusalCode,
    initial_lineage,
)
from tests.core.member.member import (
    FIRST,
    GROWN,
    LATER,
    NO,
    OK,
    ROUND,
    WITHOUT_A,
    A,
    B,
    Driver,
    grant,
    joined,
    proposal,
    reduced,
    sent,
    settled,
    told,
    voting,
)


def test_it_waits_in_a_collective_in_every_phase_and_while_frozen_for_the_lighthouse() -> None:
    for replica in (settled(), reduced(), voting()):
        since = [replica.waits_since]
        replica.stopwatch.mark(Activity.WAITING, 7.0)
        since.append(replica.waits_since)
        replica.tell(Notice(ROUND))
        since.append(replica.waits_since)
        assert since == [None, 7.0, None]
    assert settled().probe_after_s == 2.0


def test_only_the_wait_for_a_data_loader_is_loading() -> None:
    replica = settled()
    replica.stopwatch.mark(Activity.COMPUTING, 0.0)
    replica.stopwatch.train(0.0)
    replica.stopwatch.step_ended()
    replica.stopwatch.load(4.0, is_over=False)
    replica.stopwatch.load(5.0, is_over=True)
    replica.stopwatch.train(7.0)
    replica.stopwatch.mark(Activity.WAITING, 10.0)
    assert replica.heartbeat(11.0).computed_ms == {BETWEEN: 6000, LOADING: 1000, MODEL: 3000}


def test_t1_with_the_state_it_settles_when_the_barrier_ends() -> None:
    replica = settled()
    assert replica.next_move() == Reduce(FIRST, 0)


def test_t1_without_the_state_it_recovers_from_the_planned_source_first() -> None:
    replica = joined()
    replica.tell(Switch(FIRST.id, full_list(FIRST)))
    assert replica.next_move() == Build(FIRST, Claim(None, 0))
    replica.tell(BarrierEnded(FIRST.id, (Claim(None, 0), Claim(initial_lineage("h"), 2))))
    assert replica.next_move() == Recover(FIRST, 1, initial_lineage("h"), (1,))
    assert replica.report().is_unsettled
    assert not replica.report().has_state
    replica.tell(StateRecovered(FIRST.id))
    assert replica.next_move() == Reduce(FIRST, 2)


def test_t1_who_was_given_fewer_results_has_received_the_missing_ones_when_the_barrier_ends() -> (
    None
):
    replica = reduced()
    replica.tell(Notice(ROUND), grant(Action.CONTINUE, quorum=GROWN))
    assert replica.next_move() == Build(GROWN, Claim(initial_lineage("h"), 0, 1))
    replica.tell(
        BarrierEnded(GROWN.id, tuple(Claim(initial_lineage("h"), 0, units) for units in (1, 2, 0)))
    )
    assert replica.units == 2


def test_t4_a_unit_is_given_once_and_in_order() -> None:
    replica = settled()
    assert not told(replica, UnitReduced(FIRST.id, 1))
    for unit in range(2):
        replica.tell(UnitReduced(FIRST.id, unit))
        assert not told(replica, UnitReduced(FIRST.id, unit))
        assert replica.units == unit + 1
        assert replica.next_move() == Reduce(FIRST, 0)
    assert replica.next_move(at_vote=True) == Vote(FIRST)


def test_t4_a_decided_attempt_takes_its_units_with_it() -> None:
    for is_ok in (True, False):
        replica = voting()
        replica.tell(VoteEnded(FIRST.id, is_ok, FIRST.id, FIRST.id))
        assert replica.units == 0


def test_t6_the_lineage_entry_is_fixed_at_the_vote() -> None:
    assert reduced().tag is None
    tag = voting().tag
    assert tag is not None
    assert (tag.step, tag.attempt, tag.quorum_id, tag.contributors) == (1, 0, FIRST.id, 2)


def test_t6_the_vote_carries_the_highest_proposal_or_the_quorum_itself() -> None:
    assert reduced().cast_vote(OK) == VoteCast(FIRST.id, True, FIRST.id)
    replica = reduced()
    replica.tell(proposal(WITHOUT_A), proposal(GROWN))
    assert replica.cast_vote(OK) == VoteCast(FIRST.id, True, WITHOUT_A.id)


def test_t6_a_vote_never_changes() -> None:
    replica = voting()
    replica.tell(
        Notice(ROUND),
        grant(Action.CONTINUE),
        BarrierEnded(LATER.id, (Claim(initial_lineage("h"), 0, 1),)),
    )
    assert replica.cast_vote(NO) == VoteCast(LATER.id, True, LATER.id)


def test_t6_below_min_replicas_it_does_not_vote_ok() -> None:
    replica = reduced(min_replicas=3)
    assert isinstance(replica.next_move(at_vote=True), Wait)
    replica.tell(proposal(GROWN))
    assert replica.next_move(at_vote=True) == Vote(FIRST, must_be_no=True)


def test_t7_a_vote_of_all_commits() -> None:
    replica = voting()
    tag = replica.tag
    assert tag is not None
    replica.tell(VoteEnded(FIRST.id, True, FIRST.id, FIRST.id))
    assert replica.lineage == initial_lineage("h").extended(tag)
    assert (replica.step, replica.attempt, replica.phase, replica.vote) == (
        1,
        0,
        Phase.RUNNING,
        None,
    )


def test_t7_a_no_ends_the_attempt() -> None:
    replica = voting()
    replica.tell(VoteEnded(FIRST.id, False, FIRST.id, FIRST.id))
    assert (replica.step, replica.attempt, replica.phase, replica.tag) == (
        0,
        1,
        Phase.RUNNING,
        None,
    )


@pytest.mark.parametrize("is_ok", [True, False])
def test_t7_a_proposal_that_all_voted_for_is_adopted_whatever_the_vote_says(is_ok: bool) -> None:
    replica = reduced()
    replica.tell(proposal(GROWN))
    replica.cast_vote(OK if is_ok else NO)
    effects = replica.tell(VoteEnded(FIRST.id, is_ok, GROWN.id, GROWN.id))
    assert sent(effects) == [Adopted(GROWN.id, has_joiners=True)]
    assert not any(isinstance(effect, AbortCollectives) for effect in effects), (
        "the old group stays open"
    )
    assert replica.quorum == GROWN
    assert not replica.is_settled


def test_t7_nothing_is_adopted_unless_all_voted_for_the_same() -> None:
    replica = reduced()
    replica.tell(proposal(GROWN))
    replica.cast_vote(OK)
    replica.tell(VoteEnded(FIRST.id, True, FIRST.id, GROWN.id))
    assert replica.quorum == FIRST


def test_t7_who_is_not_in_the_adopted_quorum_leaves() -> None:
    replica = reduced()
    replica.tell(proposal(WITHOUT_A))
    replica.cast_vote(OK)
    assert sent(replica.tell(VoteEnded(FIRST.id, True, WITHOUT_A.id, WITHOUT_A.id))) == [
        Adopted(WITHOUT_A.id)
    ]
    assert replica.departure.has_left


def test_t14_a_failed_collective_is_reported_with_its_peer_and_again_if_nothing_happens() -> None:
    replica = reduced()
    assert sent(replica.tell(CollectiveFailed(FIRST.id, 1, "reset"))) == [
        Failed(FIRST.id, B, "reset")
    ]
    assert isinstance(replica.next_move(), Wait)
    assert replica.cast_vote(OK) is None
    again = [m for m in sent(replica.tick(1.0 + FAILED_AGAIN_S)) if isinstance(m, Failed)]
    assert [m.quorum_id for m in again] == [FIRST.id]


def test_t14_a_failure_of_an_older_quorum_or_of_no_peer_of_ours_names_nobody() -> None:
    replica = settled()
    assert not told(replica, CollectiveFailed(QuorumId(1, 0), 1, "late"))
    assert sent(replica.tell(CollectiveFailed(FIRST.id, 7, "reset"))) == [
        Failed(FIRST.id, None, "reset")
    ]


def test_who_has_finished_says_its_last_step_with_its_goodbye() -> None:
    """Its last heartbeat may be half a second old: hundreds of steps."""
    replica = voting()
    replica.tell(VoteEnded(FIRST.id, True, FIRST.id, FIRST.id))
    beat, goodbye = sent(replica.tell(Leave(LEFT_WITHOUT_ERROR)))
    assert isinstance(beat, Heartbeat)
    assert beat.step == 1
    assert goodbye == Goodbye(LEFT_WITHOUT_ERROR, had_state=True)


@pytest.mark.parametrize("how", ["evicted", "out of time"])
def test_who_leaves_from_within_a_collective_lets_go_of_it(how: str) -> None:
    """The barrier of those who serve live state has no deadline, and the others may be out of reach."""
    replica = settled()
    replica.tell(AskToLeave(grace_s=5.0))
    if how == "evicted":
        effects = replica.tell(
            Refused(RefusalCode.EVICTED, "it was disconnected", A, incarnation=7)
        )
    else:
        effects = replica.tick(9.0)
    assert replica.departure.has_left
    assert AbortCollectives(FIRST.id) in effects
    assert not told(replica, CollectiveFailed(FIRST.id, None, "aborted")), "nobody asks it any more"


@pytest.mark.parametrize(
    "event",
    [
        StateRecovered(FIRST.id),
        UnitReduced(LATER.id, 0),
        Compared(LATER.id, Difference.HERE),
        VoteEnded(FIRST.id, True, FIRST.id, FIRST.id),
        BarrierEnded(FIRST.id, (Claim(None, 0), Claim(None, 0))),
        grant(Action.COMMIT),
        Switch(WITHOUT_A.id, full_list(WITHOUT_A)),
        Refused(RefusalCode.EVICTED, "of somebody else", B, incarnation=7),
    ],
    ids=lambda event: type(event).__name__,
)
def test_what_has_no_place_changes_nothing(event: ToMember | ReplicaEvent) -> None:
    replica = settled()
    lists = dict(replica._known_quorums)
    before = {k: v for k, v in copy.deepcopy(vars(replica)).items() if k != "_known_quorums"}
    assert sent(replica.tell(event)) == []
    assert {k: v for k, v in vars(replica).items() if k != "_known_quorums"} == before
    assert lists.items() <= replica._known_quorums.items(), "a list more to know does no harm"


def test_who_differs_from_most_others_drops_its_state_and_the_others_only_say_so() -> None:
    differing = VoteEnded(FIRST.id, True, FIRST.id, FIRST.id, are_equal=False)
    replica = voting()
    replica.tell(differing)
    assert replica.step == 0, "the vote's result counts when they know whose weights differ"
    assert replica.next_move() == Compare(FIRST)
    assert sent(replica.tell(Compared(FIRST.id, detail="layer 3"))) == [
        Diverged(FIRST.id, "layer 3")
    ]
    assert replica.step == 1
    replica = voting()
    replica.tell(differing)
    effects = replica.tell(Compared(FIRST.id, Difference.HERE, "layer 3"))
    assert sent(effects) == [Diverged(FIRST.id, "layer 3", is_odd=True)]
    assert AbortCollectives(FIRST.id) in effects
    assert not replica.report().has_state
    assert (replica.member, replica.evictions) == (A, 1)
    assert not told(replica, VoteEnded(FIRST.id, True, FIRST.id, FIRST.id))


def test_a_vote_for_a_proposal_it_never_had_is_a_bug() -> None:
    replica = voting()
    with pytest.raises(LocalProtocolError, match="never had"):
        replica.tell(VoteEnded(FIRST.id, True, GROWN.id, GROWN.id))


def test_heartbeats_continue_at_the_interval_of_the_welcome() -> None:
    replica = settled()
    assert replica.next_deadline() == 1.5
    (beat,) = sent(replica.tick(1.5))
    assert isinstance(beat, Heartbeat)
    deadline = replica.next_deadline()
    assert deadline is not None
    assert deadline > 1.5
    replica.tell(LinkDown())
    assert replica.next_deadline() is None


def test_alone_it_needs_no_lighthouse() -> None:
    replica = Driver()
    replica.tell(TrainAlone("h"))
    quorum = replica.quorum
    assert quorum is not None
    replica.tell(BarrierEnded(quorum.id, (Claim(replica.lineage, 0),)))
    replica.tell(UnitReduced(quorum.id, 0))
    assert replica.cast_vote(OK) is not None
    replica.tell(VoteEnded(quorum.id, True, quorum.id, quorum.id))
    assert replica.step == 1


def test_alone_the_followers_hear_of_no_history_before_the_step_that_it_begins_at_is_known() -> (
    None
):
    leader = Leader(ReplicaConfig(replica_id="a", nonce="n"), 2, 0.0)
    early = leader.receive(TrainAlone("h"), 0.0)
    early += leader.receive(FromRank(1, RankDid(ReadyToJoin())), 0.0)
    views = [
        effect.message
        for effect in early
        if isinstance(effect, Tell) and isinstance(effect.message, View)
    ]
    assert [(view.quorum, view.lineage) for view in views] == [(None, None)] * len(views)
    (told,) = (
        effect.message for effect in leader.receive(ReadyToJoin(4), 0.0) if isinstance(effect, Tell)
    )
    assert isinstance(told, View)
    assert told.quorum == leader.quorum
    assert told.lineage == initial_lineage("h", 4)


def test_what_a_try_was_given_is_known_when_it_has_gone_with_the_state() -> None:
    replica = reduced()
    attempt = replica.attempt_id
    assert replica.given_in(attempt) == 1
    replica.tell(Refused(RefusalCode.EVICTED, "it was disconnected", A, incarnation=7))
    assert (replica.units, replica.given_in(attempt), replica.given_in(replica.attempt_id)) == (
        0,
        1,
        0,
    )


def test_where_a_notice_aborts_nothing_it_is_answered_as_ever() -> None:
    replica = joined(proactive_recovery=False)
    replica.tell(Switch(FIRST.id, full_list(FIRST), initial_lineage("h"), A))
    replica.tell(BarrierEnded(FIRST.id, (Claim(initial_lineage("h"), 0), Claim(None, 0))))
    effects = replica.tell(Notice(ROUND))
    assert isinstance(sent(effects)[-1], Ready)
    assert not [effect for effect in effects if isinstance(effect, AbortCollectives)]
    replica.tell(UnitReduced(FIRST.id, 0))  # its collective continues, and comes to nothing
    assert replica.units == 0
