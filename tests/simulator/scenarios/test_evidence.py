"""What shows a suspect's death is never forgotten, so no job waits for ever for the dead (G3)."""

import dataclasses

import pytest

from everstep.core.lighthouse.failures.failure_rounds import WEAK_EVIDENCE, FailureRounds
from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.membership.history_start import HistoryStart
from everstep.core.member.replica import Replica
from everstep.core.types import Cause
from tests.simulator.failovers import FailoverWorld
from tests.simulator.outages import OutageWorld
from tests.simulator.process import Process
from tests.simulator.sabotage.sabotage import SabotagedLighthouse
from tests.simulator.scenarios.scripted_faults import Story
from tests.simulator.scenarios.slow_first_step import Compiles, Lighthouse

# This seed draws a `min_replicas` of 1.
SEED = 1


class _LetsTheLastEvidenceCount(FailureRounds):
    def _add_evidence(self, suspect, cause, now):
        self._revise_cause(suspect, cause)
        return []

    def _revise_cause(self, suspect, cause):
        self._state.suspicions.suspects[suspect] = cause


class LetsTheLastEvidenceCount(SabotagedLighthouse):
    """A round waits for a dead suspect, which then counts as one that has merely not answered."""

    changes_type = _LetsTheLastEvidenceCount


class _KeepsANewcomerWarmingUp(FailureRounds):
    def _revise_cause(self, suspect, cause):
        if (
            cause is Cause.PROCESS_EXITED
            or self._state.suspicions.suspects[suspect] in WEAK_EVIDENCE
        ):
            self._state.suspicions.suspects[suspect] = cause


class KeepsANewcomerWarmingUp(Lighthouse, SabotagedLighthouse):
    """A member that is suspected for its slow start counts as alive, unless an agent says no."""

    changes_type = _KeepsANewcomerWarmingUp


class _TrustsAnAnswerOfTheDead(FailureRounds):
    def _risks_evicting_last_holder(self, survivors):
        return False


class TrustsAnAnswerOfTheDead(SabotagedLighthouse):
    """A member that has answered counts as a survivor, though its link has closed since."""

    changes_type = _TrustsAnAnswerOfTheDead


def until_logged(story, event, **fields):
    def is_logged():
        logs = story.lighthouse.logs
        return any(log.event == event and fields.items() <= log.fields.items() for log in logs)

    assert story._run_until(is_logged, story.now + 20.0)


def all_fall_silent_and_only_g0_answers(story):
    """The node of g1 has lost power, so its link stays open."""
    story.processes["g0"].stall_link(3.0)
    story.processes["g1"].kill(is_noticed=False)
    until_logged(story, "all members were unresponsive; the others get the same time to reconnect")


def all_members_die_in_a_round(story):
    all_fall_silent_and_only_g0_answers(story)
    story.processes["g0"].kill()
    story.wait(0.1)
    story.restart("g1")
    story.wait(12.0)
    story.restart("g0")


# The result "lost" means that the new processes still wait at the end.
@pytest.mark.parametrize(
    ("lighthouse", "result"), [(LighthouseMachine, "ok"), (LetsTheLastEvidenceCount, "lost")]
)
def test_a_job_begins_anew_when_all_die_after_they_fell_silent_together(lighthouse, result):
    outcome = Story(SEED, all_members_die_in_a_round, groups=2, lighthouse_type=lighthouse).run()
    assert outcome.result == result, outcome


def test_a_group_that_was_evicted_continues_when_all_others_die_after_they_fell_silent():
    def plot(story):
        story.processes["g2"].cut_off(15.0)
        until_logged(story, "member evicted")
        story.wait(1.0)
        all_members_die_in_a_round(story)

    story = Story(SEED, plot, groups=3)
    outcome = story.run()
    assert outcome.result == "ok", outcome
    assert {process.replica.lineage.history for process in story.living()} == {f"h{SEED}-1.1"}
    assert story.operator.did == []


def test_the_job_continues_when_the_last_member_loses_power_after_a_failover():
    """In this schedule the former leader's group is evicted, and then alone holds the state."""
    world = FailoverWorld(1335, groups=3, skew=2.0)
    outcome = world.run()
    assert outcome.result == "ok", outcome
    assert {process.replica.lineage.history for process in world.living()} == {"hg0.1/1-1.1"}


@pytest.mark.parametrize(
    ("lighthouse", "result"), [(LighthouseMachine, "ok"), (TrustsAnAnswerOfTheDead, "I8")]
)
def test_a_late_member_is_not_evicted_for_one_that_has_answered_and_died(lighthouse, result):
    def plot(story):
        # The heartbeats of g1 still arrive, but it gets no Notice.
        story.processes["g1"].stall_link(4.0, up=False)
        story.processes["g2"].kill()
        until_logged(story, "round opened")
        # g0 answers, and its link is seen to close just before the round's deadline.
        story.delays = dataclasses.replace(story.delays, notice_of_death=(0.0, 0.0))
        story.wait(story.climate.heartbeat_timeout_s - story.climate.link_grace_s / 2)
        story.processes["g0"].kill()
        story.wait(4.0)

    outcome = Story(SEED, plot, groups=3, lighthouse_type=lighthouse).run()
    assert result in outcome.result, outcome


def test_a_round_waits_no_longer_for_a_silent_member_that_has_been_replaced():
    def plot(story):
        all_fall_silent_and_only_g0_answers(story)
        story.restart("g1")
        story.wait(1.0)
        assert not story.processes["g0"].replica.is_frozen

    outcome = Story(SEED, plot, groups=2).run()
    assert outcome.result == "ok", outcome


def all_die_while_a_newcomer_is_evicted(story):
    # The members first learn their step time.
    story.wait(8.0)
    story.die_and_rejoin("g1")
    until_logged(story, "member failed", cause=Cause.WARMING_UP)
    story.process_type = Process
    for group in ("g0", "g1"):
        story.die_and_rejoin(group)


@pytest.mark.parametrize(
    ("lighthouse", "result"), [(Lighthouse, "ok"), (KeepsANewcomerWarmingUp, "lost")]
)
def test_a_job_begins_anew_when_all_die_while_a_newcomer_is_evicted(lighthouse, result):
    plot = all_die_while_a_newcomer_is_evicted
    outcome = Story(SEED, plot, groups=2, process_type=Compiles, lighthouse_type=lighthouse).run()
    assert outcome.result == result, outcome


def test_the_operator_is_told_of_a_group_whose_new_process_has_fallen_silent_too():
    def plot(story):
        for process in story.living():
            process.kill(is_noticed=False)
        story.wait(3.0)
        story.restart("g0")
        story.wait(1.0)
        story.processes["g0"].kill(is_noticed=False)
        story.wait(3.0)
        story.restart("g1")

    story = Story(SEED, plot, groups=2)
    outcome = story.run()
    assert outcome.result == "ok", outcome
    assert story.operator.did == ["drain"]


def test_a_joiners_answer_does_not_use_up_the_time_that_silent_members_get_to_come_back():
    def plot(story):
        story.processes["g0"].stall_link(6.0)
        story.processes["g1"].stall_link(6.5)
        story.start_process("g2")
        story.wait(1.0)
        # The joiner gets its Notice only when both members are suspects.
        story.processes["g2"].stall_link(1.5, up=False)
        story.wait(8.0)

    story = Story(SEED, plot, groups=2)
    outcome = story.run()
    assert outcome.result == "ok", outcome
    assert [process.replica.evictions for process in story.living()] == [0, 0, 0]


class _LeavesLinksOpen(HistoryStart):
    def _close_links_of_the_dead(self):
        return []


class LeavesLinksOpen(SabotagedLighthouse):
    """A member that was declared dead hears nothing when its history is dropped."""

    history_start_type = _LeavesLinksOpen


@pytest.mark.parametrize(
    ("lighthouse", "result"), [(LighthouseMachine, "ok"), (LeavesLinksOpen, "STUCK")]
)
def test_a_silent_group_that_the_operator_declared_dead_does_not_wait_without_end(
    lighthouse, result
):
    def plot(story):
        story.processes["g0"].stall_link(10.0)
        story.wait(4.0)
        story.start_process("g1")
        story.wait(1.0)
        story.lighthouse.drain("g0")
        story.wait(6.0)

    outcome = Story(SEED, plot, groups=1, lighthouse_type=lighthouse).run()
    assert outcome.result.startswith(result), outcome


class _ForgetsTheStrangerWithTheMember(FailureRounds):
    def _note_death(self, member):
        self._state.holders.mark_stateless(member.replica_id)


class ForgetsTheStrangerWithTheMember(SabotagedLighthouse):
    """The death of a member counts for every process of its name."""

    changes_type = _ForgetsTheStrangerWithTheMember


@pytest.mark.parametrize(
    ("lighthouse", "result"), [(LighthouseMachine, "ok"), (ForgetsTheStrangerWithTheMember, "I9")]
)
def test_declaring_a_member_dead_keeps_the_state_of_a_stranger_of_its_name(lighthouse, result):
    outcome = OutageWorld(2157, groups=3, lighthouse_type=lighthouse).run()
    assert result in outcome.result, outcome


class WaitsOnAfterTheEnd(Replica):
    """It notes that its state was discarded, but stays in its collective."""

    def _on_job_ended(self, message):
        self.departure.refusal = message
        return []


@pytest.mark.parametrize(
    ("replica", "result"),
    [
        (Replica, "ok"),
        pytest.param(WaitsOnAfterTheEnd, "STUCK", marks=pytest.mark.soak(release=True)),
    ],
)
def test_a_new_history_ends_the_members_that_wait_for_one_that_has_ended(replica, result):
    outcome = OutageWorld(1754, groups=4, has_relays=False, replica_type=replica).run()
    assert outcome.result.startswith(result), outcome


class _ContinuesWithTheFirstBack(FailureRounds):
    def await_others_after_outage(self, member, now, *, has_new_link):
        return []


class ContinuesWithTheFirstBack(SabotagedLighthouse):
    changes_type = _ContinuesWithTheFirstBack


@pytest.mark.parametrize(
    ("lighthouse", "keeps_all"), [(LighthouseMachine, True), (ContinuesWithTheFirstBack, False)]
)
@pytest.mark.parametrize("agents", [False, True], ids=["alone", "with agents"])
def test_nobody_is_evicted_when_all_links_close_and_open_again_seconds_apart(
    lighthouse, keeps_all, agents
):
    members = []

    def plot(story):
        members.append({process.replica.member for process in story.living()})
        for number, process in enumerate(story.living()):
            process.cut_off(20.0 + 3.0 * number)
        story.wait(35.0)
        members.append({process.replica.member for process in story.living()})

    outcome = Story(SEED, plot, groups=3, lighthouse_type=lighthouse, agents=agents).run()
    assert outcome.result == "ok", outcome
    assert (members[0] == members[1]) == keeps_all
