"""A record never beats a living group that knows more. Members and lighthouse are real machines."""

from typing import Any

import msgspec
import pytest

from everstep.core.lighthouse.lighthouse import (
    DrainGroup,
    KeepState,
    LinkMessage,
)
from everstep.core.member.replica_events import AskToLeave, ReadyToJoin
from everstep.core.member.replica_state import LISTS_KEPT_MAX
from everstep.core.messages import Hello, JournalRecord, Refused, Send
from everstep.core.rendezvous.node_messages import WorkerEnded
from everstep.core.types import Lineage, RefusalCode
from tests.core.lighthouse.split_brain.staged_job import (
    DAMAGED,
    DELETED,
    WHOLE,
    Job,
    evicted_and_the_record_is_lost,
)


def after_a_rejoin() -> tuple[Job, JournalRecord]:
    """Return a job of a and b', and the record in which the rejoin of b is only proposed."""
    job = Job("a", "b")
    job.do("kill b", "wait 1", "start b'")
    proposed = job.record
    job.train("a")
    job.train("a", "b'", steps=5)
    return job, proposed


def assert_takes_over(job: Job, taker: str, holder: str, trained: Lineage | None) -> None:
    job.ask(holder, taker)
    job.do("wait 3")
    assert job.held(holder) == trained
    assert job.held(taker) is None
    job.train(holder)
    job.train(holder, taker)
    assert job.held(taker) == job.held(holder)
    assert (job.held(taker).history, job.held(taker).step) == (trained.history, trained.step + 2)


# ---- a record never beats a living group that knows more


def test_a_quorum_that_grew_is_written_as_real() -> None:
    job, proposed = after_a_rejoin()
    assert job.record.current == proposed.proposals[-1]
    assert job.record.proposals == ()


@pytest.mark.parametrize("journal", ["whole", "only proposed", "from the first day", "damaged"])
def test_the_only_holder_is_waited_for_however_late_it_is_heard(journal: str) -> None:
    first_day = Job("a", "b").record
    job, proposed = after_a_rejoin()
    trained = job.held("b'")
    records = {"only proposed": proposed, "from the first day": first_day}
    job.blackout(records.get(journal, journal), dead="a")
    job.do("start a'", "wait 600")
    assert not job.is_let_in("a'")
    assert_takes_over(job, "a'", "b'", trained)


def test_a_restart_makes_an_old_record_no_newer() -> None:
    job = Job("a", "b", "c")
    old = job.record
    job.do("disconnect c", "wait 1")
    job.train("a", "b", steps=5)
    trained = job.held("a")
    job.blackout(old)
    job.do("connect c", "wait 11")
    job.train("c", steps=9)
    job.blackout()
    job.ask("c", "a", "b")
    assert job.record.newest > job.actors["a"].replica.quorum.id
    assert job.held("a") == job.held("b") == trained
    assert [state["groups"] for state in job.status["rivals"]] == [["c"], ["a", "b"]]


@pytest.mark.parametrize("end", [("leave a", "wait 1"), ("new_history",)], ids=lambda end: end[0])
def test_the_record_of_an_earlier_jobs_end_does_not_end_a_healthy_job(end: tuple[str, ...]) -> None:
    job = Job("a")
    job.do(*end, "kill a")
    restored = job.record
    assert restored.ended or restored.is_state_discarded
    job.do("groups 2", "start a' b")
    job.train("a'", "b", steps=3)
    job.blackout(restored)
    job.ask("a'", "b")
    assert [job.actors[name].replica.departure.refusal for name in ("a'", "b")] == [None, None]
    assert job.status["history"] == job.held("b").history
    assert not job.status["ended"]


@pytest.mark.parametrize("journal", [WHOLE, DELETED])
def test_a_group_that_was_cut_off_while_the_others_trained_on_gives_way(journal: str) -> None:
    job = Job("a", "b")
    job.do("disconnect b", "wait 1")
    job.train("a", steps=5)
    job.blackout(journal)
    job.ask("b")
    assert job.held("b") is not None, "not before a is heard"
    assert_takes_over(job, "b", "a", job.held("a"))


def test_a_group_that_was_cut_off_while_the_others_finished_is_told_so() -> None:
    job = Job("a", "b")
    job.do("disconnect b", "wait 1")
    job.train("a")
    job.do("leave a", "wait 1")
    job.blackout(dead="a")
    job.do("connect b")
    assert job.actors["b"].replica.departure.refusal.code is RefusalCode.JOB_ENDED


def evicted_and_the_other_dies() -> Job:
    job = Job("a", "b")
    job.train("a", "b", steps=4)
    job.do("disconnect b", "fail b", "wait 1")
    job.train("a", steps=5)
    job.blackout(dead="a")
    job.ask("b")
    return job


def test_a_group_that_was_evicted_provides_the_state_when_all_that_continued_are_dead() -> None:
    job = evicted_and_the_other_dies()
    trained = job.held("b")
    job.do("start a'")
    assert_takes_over(job, "a'", "b", trained)


@pytest.mark.parametrize("restarts", [False, True])
def test_without_a_record_a_group_that_nobody_names_has_time_to_connect(restarts: bool) -> None:
    job = evicted_and_the_record_is_lost()
    trained = job.held("c")
    if restarts:
        job.blackout()
        job.ask("a'", "b")
    job.do("wait 9")
    job.ask("b")
    assert job.record.current is None
    job.ask("c")
    job.do("wait 1")
    job.ask("c", "b")
    assert (job.held("c"), job.held("b"), job.status["rivals"]) == (trained, None, [])


def test_without_a_record_the_wait_for_groups_that_nobody_names_ends() -> None:
    job = evicted_and_the_record_is_lost()
    job.do("wait 10")
    assert_takes_over(job, "a'", "b", job.held("b"))


def test_without_a_record_a_quorum_whose_members_all_live_is_taken_over_at_once() -> None:
    job = Job("a", "b")
    job.blackout(DAMAGED)
    job.ask("a", "b")
    assert job.status["history"] == job.held("a").history


def test_a_checkpoint_with_more_steps_wins_over_a_group_that_was_evicted() -> None:
    job = evicted_and_the_other_dies()
    job.do("hold b")
    job.do_start("a'")
    job.actors["a'"].up.clear()
    job._tell(job.actors["a'"], ReadyToJoin(start_step=8))
    job.do("connect a'", "release b")
    job.ask("b")
    job.train("a'", "b")
    assert job.held("b").step == 9


def test_a_member_that_has_answered_a_round_of_a_later_epoch_is_not_deaf_to_the_next() -> None:
    job = Job("a", "b")
    old = job.record
    job.blackout()
    job.do("connect a", "fail a")
    # The next lighthouse has an old record, and a clock that is behind.
    job._clock = -100
    job.blackout(old, dead="b")
    job.do("start b'", "connect a")
    assert_takes_over(job, "b'", "a", job.held("a"))


# ---- nothing begins anew while somebody may hold the state


def test_a_group_that_a_living_member_has_named_is_waited_for_over_a_restart() -> None:
    job = Job("a", "b")
    trained = job.held("b")
    job.blackout(DELETED)
    job.do("connect a")
    job.blackout(dead="a")
    job.do("start a'", "wait 600")
    assert not job.is_let_in("a'")
    assert_takes_over(job, "a'", "b", trained)


def test_a_process_without_state_names_the_groups_that_it_was_to_get_it_from() -> None:
    job = Job("a")
    job.do("start b")
    job.train("a")
    job.blackout(DELETED)
    job.do("connect b", "wait 600")
    assert not job.is_let_in("b")
    assert [missed["group"] for missed in job.status["missed"]] == ["a"]


def test_a_death_that_an_agent_reports_ends_the_wait() -> None:
    job = Job("a", "b")
    job.blackout(dead="a b")
    job.do("start a'", "wait 60")
    assert not job.is_let_in("a'")
    job._feed_lighthouse(LinkMessage(999, WorkerEnded("b/2", "SIGKILL")))
    job.do("wait 6")
    assert job.is_let_in("a'")


def test_the_operator_declares_a_missed_group_dead_by_drain_and_not_by_stop() -> None:
    job = Job("a", "b")
    job.blackout(dead="a b")
    job.do("start a'", "wait 60")
    job.operator(DrainGroup("b", is_stop=True))
    job.do("wait 60")
    assert not job.is_let_in("a'")
    job.operator(DrainGroup("b"))
    job.do("wait 6")
    assert job.is_let_in("a'")


def test_after_a_damaged_journal_a_history_begins_only_when_all_groups_have_started_anew() -> None:
    job = Job("a", "b")
    job.blackout(DAMAGED, dead="a b")
    job.do("start a'", "wait 600")
    assert not job.is_let_in("a'")
    assert "`everstep new-history --job job --lighthouse host:1`" in job.status["waits"]
    job.do("start b'")
    assert job.is_let_in("a'")


def test_people_are_told_who_is_missed_since_when_and_the_command_that_declares_it_dead() -> None:
    job = Job("a", "b")
    job.do("wait 65")
    job.blackout(dead="a")
    job.do("start a'", "wait 30")
    told = job.actors["a'"].replica.waiting_for
    assert told == job.status["waits"]
    assert "group b may hold the job's state, and has been unreachable since 01:01:05 UTC" in told
    assert "`everstep drain b --job job --lighthouse host:1`" in told
    assert [(missed["group"], missed["for_s"]) for missed in job.status["missed"]] == [("b", 30.0)]


def test_a_joiner_is_not_advised_to_discard_state_while_groups_may_still_connect() -> None:
    job = Job("a", "b")
    job.blackout(DAMAGED, dead="a")
    job.do("start a'", "wait 9")
    assert "`everstep" not in job.actors["a'"].replica.waiting_for
    job.do("wait 1.5")
    assert "`everstep new-history" in job.actors["a'"].replica.waiting_for


def test_a_stranger_is_not_advised_to_abandon_peers_that_may_still_connect() -> None:
    job = Job("a", "b")
    job.blackout(DELETED)
    job.ask("a")
    assert "has just started or moved" in job.actors["a"].replica._link.stranger_because
    job.do("wait 10")
    job.ask("a")
    assert "`everstep drain b" in job.actors["a"].replica._link.stranger_because


def test_a_member_without_state_is_advised_only_once_the_holder_has_had_its_time() -> None:
    job = Job("a")
    job.do("start b")
    job.train("a")
    job.blackout()
    # A successor stops waiting for a member this soon, unless its agent reports it as running.
    job.lighthouse._state.expect_back(job.actors["a"].replica.member, job.now + 3)
    job.do("connect b", "wait 9")
    assert "`everstep" not in job.actors["b"].replica.waiting_for
    job.do("wait 1.5")
    assert "`everstep drain a" in job.actors["b"].replica.waiting_for


# ---- conflicting states


def a_new_history_beside_trained_state() -> Job:
    """The lighthouse knew of nobody, so a' has begun anew before b was heard."""
    job = Job("a", "b")
    job.train("a", "b", steps=9)
    job.blackout(DELETED, dead="a")
    job.do("start a'", "wait 6")
    job.train("a'", steps=2)
    job.do("wait 1", "fail b")
    job.ask("b")
    return job


def a_fork() -> Job:
    """An old record has let a' continue alone, although b had done so."""
    job = Job("a'", "b")
    old = job.record
    job.do("disconnect a'", "wait 1")
    job.train("b", steps=9)
    job.blackout(old)
    job.do("connect a'", "wait 11")
    job.train("a'", steps=2)
    job.do("wait 1")
    job.ask("b")
    return job


SPLIT_BRAINS = pytest.mark.parametrize("split_brain", [a_new_history_beside_trained_state, a_fork])


@SPLIT_BRAINS
def test_conflicting_states_are_both_named_and_neither_is_overwritten(split_brain: Any) -> None:
    job = split_brain()
    held = job.held("a'"), job.held("b")
    assert job.status["rivals"] == [
        {"groups": ["a"], "step": held[0].step},
        {"groups": ["b"], "step": 10},
    ]
    for group in "ab":
        assert f"`everstep keep {group} --job job --lighthouse host:1`" in job.status["choice"]
    for journal in (WHOLE, DELETED):
        job.blackout(journal)
        job.ask("a'", "b")
        job.do("wait 3")
        assert (job.held("a'"), job.held("b")) == held


@SPLIT_BRAINS
@pytest.mark.parametrize(("kept", "other"), [("a'", "b"), ("b", "a'")])
def test_the_state_that_the_operator_keeps_is_taken_over_by_the_others(
    split_brain: Any, kept: str, other: str
) -> None:
    job = split_brain()
    trained = job.held(kept)
    job.operator(KeepState(kept.rstrip("'")))
    job.blackout()
    assert_takes_over(job, other, kept, trained)


@SPLIT_BRAINS
def test_a_conflicting_state_provides_the_state_when_the_served_state_dies(
    split_brain: Any,
) -> None:
    job = split_brain()
    job.do("kill a'", "wait 1", "start a''")
    assert_takes_over(job, "a''", "b", job.held("b"))


@SPLIT_BRAINS
def test_new_history_wins_over_both(split_brain: Any) -> None:
    job = split_brain()
    job.do("new_history")
    job.blackout()
    job.ask("b")
    for name in ("a'", "b"):
        assert job.actors[name].replica.departure.refusal.code is RefusalCode.JOB_ENDED


@pytest.mark.parametrize("journal", [WHOLE, DAMAGED])
def test_new_history_wins_over_a_group_that_is_heard_only_later(journal: str) -> None:
    job = Job("a", "b")
    job.blackout(journal, dead="a")
    job.do("start a'", "wait 30", "new_history", "wait 6")
    job.train("a'")
    assert_takes_over(job, "b", "a'", job.held("a'"))


def hello_from_elsewhere(name: str) -> Hello:
    """Return the Hello of a group that has trained under a lighthouse of its own."""
    elsewhere = Job(name)
    elsewhere.blackout(DELETED, dead=name)
    elsewhere.do(f"start {name}'")
    elsewhere.train(f"{name}'", steps=9)
    return elsewhere.actors[f"{name}'"].replica.hello()


def refusal_of(job: Job, hello: Hello) -> RefusalCode | None:
    effects = job.lighthouse.receive(LinkMessage(999, hello), job.now)
    sent = (effect.message for effect in effects if isinstance(effect, Send))
    return next((message.code for message in sent if isinstance(message, Refused)), None)


def after_a_new_history(journal: str) -> Job:
    """The operator has discarded whatever b holds, and a' trains."""
    job = Job("a", "b")
    job._clock = 1000
    job.blackout(journal, dead="a b")
    if journal == WHOLE:
        # The record is out of date, so the lighthouse misses b outside of any quorum.
        job.blackout(msgspec.structs.replace(job.record, current=None, forgotten=("b",)))
    job.do("start a'", "wait 30", "new_history", "wait 6")
    job.train("a'")
    return job


@pytest.mark.parametrize("journal", [WHOLE, DAMAGED])
def test_new_history_does_not_reach_a_group_that_has_started_anew_since(journal: str) -> None:
    job = after_a_new_history(journal)
    job.join("b'", "a'")
    job.do("kill b'", "wait 1")
    job.train("a'")
    assert refusal_of(job, hello_from_elsewhere("b")) is RefusalCode.STRANGER


@pytest.mark.parametrize("journal", [WHOLE, DAMAGED])
def test_new_history_does_not_reach_beyond_the_end_of_the_job(journal: str) -> None:
    job = after_a_new_history(journal)
    job.do("leave a'", "wait 1")
    hello = hello_from_elsewhere("b")
    refusal_of(job, hello)
    assert not job.status["ended"]


def test_new_history_reaches_only_the_groups_that_were_missed() -> None:
    job = after_a_new_history(WHOLE)
    assert refusal_of(job, hello_from_elsewhere("c")) is RefusalCode.STRANGER
    assert refusal_of(job, hello_from_elsewhere("b")) is RefusalCode.EVICTED


def test_an_epoch_that_no_vote_could_carry_closes_the_link_and_changes_nothing() -> None:
    job = Job("a")
    hello = job.actors["a"].replica.hello()
    beyond = msgspec.structs.replace(hello.round, epoch=1 << 40)
    job._feed_lighthouse(LinkMessage(999, msgspec.structs.replace(hello, round=beyond)))
    assert job.status["epoch"] == 1


def test_joiners_get_in_though_many_were_proposed_before_a_members_link_blinked():
    job = Job("a", "b")
    job.do(*(f"start early{number}" for number in range(LISTS_KEPT_MAX)))
    job.do("disconnect a", "connect a", "start late")
    job.train("a", "b")
    assert job.is_let_in("late")


def test_a_member_that_adopts_a_proposal_which_the_journal_has_lost_is_not_left_to_wait():
    job = Job("a")
    without_proposal = job.record
    job.do("start b", "reduce a", "vote a ok")
    job.blackout(without_proposal, dead="b")
    job.ask("a")
    job.do("wait 5.5")
    job.ask("a")
    assert job.record.current == without_proposal.current
    job.do("voted a")
    member = job.actors["a"].replica
    assert member.quorum == job.record.current
    job.train("a")
    assert member.step == 3


def test_a_leaver_that_adopts_a_lost_proposal_does_not_cost_the_other_group_its_state():
    job = Job("a", "b")
    without_proposal = job.record
    job.do("drain_group a", "reduce a b", "vote a ok b ok")
    job.blackout(without_proposal)
    job.ask("a", "b")
    job.do("wait 5.5")
    job.ask("a", "b")
    assert job.record.current == without_proposal.current
    job.do("hold b", "voted a b")
    job.train("b")
    trained = job.held("b")
    job.do("release b", "leave a", "kill a", "wait 3")
    assert job.held("b") == trained
    assert job.record.current == job.actors["b"].replica.quorum


def test_a_group_that_was_declared_dead_while_its_link_stayed_open_is_heard_when_it_wakes():
    job = Job("a")
    trained = job.held("a")
    job.do("hold a", "wait 3", "start b")
    job.operator(DrainGroup("a"))
    job.do("wait 6", "release a")
    job.ask("a")
    assert job.held("a") == trained
    assert [state["groups"] for state in job.status["rivals"]] == [["b"], ["a"]]


def test_a_group_that_was_declared_dead_learns_when_it_wakes_that_the_job_has_ended():
    job = Job("a", "b")
    job.do("hold a", "leave b", "kill b", "wait 3")
    job.operator(DrainGroup("a"))
    assert job.record.ended
    job.do("release a")
    job.ask("a")
    assert job.actors["a"].replica.departure.refusal.code is RefusalCode.JOB_ENDED


def test_the_job_ends_when_its_last_member_adopts_a_lost_proposal_without_members():
    job = Job("a")
    without_proposal = job.record
    job.do("drain a", "reduce a", "vote a ok")
    job.blackout(without_proposal)
    job.ask("a")
    job.do("wait 5.5")
    job.ask("a")
    job.do("voted a", "leave a", "kill a", "wait 3")
    assert job.record.ended


def test_a_hung_member_that_the_operator_declared_dead_does_not_block_the_restart():
    job = Job("a", "b")
    job.do("doing a computing", "doing b waiting", "wait 19")
    # b gets no Notice, and dies in the round that a's hang has opened.
    job.do("hold b", "wait 1.2")
    assert job.lighthouse._state.suspicions.stuck
    job.do("kill b", "wait 3", "start b'")
    job.operator(DrainGroup("a"))
    job.ask("a")
    job.do("wait 6")
    assert job.is_let_in("b'")


def test_a_leaver_commits_its_last_step_though_it_hears_of_the_end_before_its_vote_returns():
    job = Job("a", "b")
    job.do("drain a", "drain b", "reduce a b", "vote a ok b ok", "disconnect a", "voted b")
    job.ask("a")
    job.do("voted a")
    assert job.held("a") == job.held("b")


def test_a_leaver_whose_last_vote_never_returns_ends_with_its_grace_period():
    job = Job("a", "b")
    leaver = job.actors["a"].replica
    leaver.receive(AskToLeave(grace_s=20.0), job.now)
    job.do("drain a", "reduce a b", "vote a ok", "vanish b", "new_history", "wait 19")
    assert leaver.departure.has_left
    assert not leaver.is_frozen
    job.do("wait 2")
    assert leaver.is_frozen
