"""A stop, a stall, a rollback and a loss that stays NaN show in the headline of either mode."""

import math

import pytest

from everstep.core.batches.anomalies import Anomalies
from everstep.core.events import EventKind, JobEvent
from everstep.core.losses import Loss, RecentLosses
from everstep.core.messages import Heartbeat
from everstep.core.node_reports import AttemptReport, NodeReport, Stall
from everstep.core.status.explanation import of_job
from everstep.core.status.group_tracker import GroupTracker
from everstep.core.status.incidents import Reason
from everstep.core.status.summary import graphs, summary
from everstep.core.status.training_stats import TrainingStats
from everstep.core.types import MemberId
from everstep.errors import CannotTrain, ReplicasDiffer
from tests.core.status.statuses import STATS, died, job, joined, member, seen
from tests.core.status.world import World


def test_only_a_loss_that_stays_nan_counts():
    losses = RecentLosses()
    since = []
    for step, value in enumerate([math.nan, math.nan, 1, math.inf, math.nan, math.nan, 1]):
        losses.note(Loss(step, value), 0.0)
        since.append(losses.nonfinite_since)
    assert since == [None] * 5 + [3, None]


@pytest.mark.parametrize("checks_weights", [True, False])
def test_a_later_save_that_was_checked_shows_that_only_the_loss_is_nan(checks_weights):
    world = World()
    world.launch(4)
    world.train()
    nan = Loss(10, math.nan)
    world.report(losses=(nan, nan), nonfinite_since=8, checks_weights=checks_weights)
    assert world.shown["headline"] == "DEGRADED: the loss is not finite"
    assert "weights were finite" not in of_job(world.shown, "")
    world.report_memory(0, step=11)
    assert ("weights were finite at step 11" in of_job(world.shown, "")) == checks_weights
    world.report(losses=(Loss(20, 1.0), Loss(20, 1.0)))
    assert world.shown["headline"] == "RUNNING"


@pytest.mark.parametrize("is_validating", [False, True])
def test_a_stall_without_groups_stays_in_the_goodput_and_a_validation_does_not(is_validating):
    world = World()
    world.launch(4)
    world.train()
    for seconds in range(1, 41):
        world.now += 1
        waits = Stall(for_s=seconds, where="rank 0 waits")
        hangs = Stall(for_s=seconds, where="rank 1 hangs", line="a.py:3", is_busy=is_validating)
        for link, stall in enumerate([waits, hangs] if seconds > 10 else []):
            report = NodeReport(round="1", steps=10, stall=stall)
            world.registry.record_report(link, report, world.now)
    # The rank moves again before it finishes its step.
    busy = Stall(for_s=40, where="rank 1 is busy", line="a.py:4", is_busy=True)
    world.registry.record_report(1, NodeReport(round="1", steps=10, stall=busy), world.now)
    world.now += 1
    attempt = AttemptReport(round="1", age_s=51, steps=11, step=11, first_step_s=1, last_step_s=51)
    for link in (0, 1):
        report = NodeReport(round="1", steps=11, attempts=(attempt,))
        world.registry.record_report(link, report, world.now)
    text = of_job(world.shown, "")
    assert ("(lost 40 s to stalls)" in text) != is_validating
    assert ("the job stalled for 40 s (rank 1 hangs), and continued" in text) != is_validating


def test_a_stopped_job_says_at_once_what_it_waits_for():
    world = World()
    world.launch(4, has_directory=True)
    world.train()
    world.registry.is_stopped = True
    shown = world.shown
    assert (shown["headline"], shown["tone"], shown["is_busy"]) == ("STOPPING", "busy", True)
    assert shown["why"].endswith("and to save a checkpoint")


@pytest.mark.parametrize("rounds", [("1", "2"), ("", "")])
def test_a_second_failure_before_the_rejoin_has_its_own_entry(rounds):
    def report(at, round_, error):
        fields = {"round": round_, "evidence": error, "stacks": error, "is_restarted": True}
        return JobEvent(kind=EventKind.GROUP_FAILED, at=at, replica_id="1", **fields)

    relaunch = JobEvent(kind=EventKind.RENDEZVOUS_COMPLETED, at=98.0, group="1")
    # Two nodes of the group report the second failure.
    second = report(99.0, rounds[1], "second")
    shown = seen(
        job(member("0")), died("1"), report(97.5, rounds[0], "root"), relaunch, second, second
    )
    texts = [incident["text"] for incident in shown["incidents"]]
    assert texts == ["group 1 failed: second", "group 1 failed: root"]
    assert shown["groups"][1]["state"] == "restarting"


def test_steps_that_keep_aborting_degrade_the_job_until_one_commits():
    stats = TrainingStats()
    aborts = Anomalies(last_abort=(8, "NaN"), aborts_in_a_row=5)
    stats.anomalies.record(MemberId("0", 1), aborts)
    for step, headline in ((7, "DEGRADED: every step aborts"), (8, "TRAINING")):
        pace = STATS | stats.anomalies.status(step)
        assert seen(job(member("0"), member("1"), pace=pace))["headline"] == headline


@pytest.mark.parametrize("error", [CannotTrain, ReplicasDiffer])
def test_groups_that_leave_because_they_cannot_train_have_failed(error):
    left = JobEvent(kind=EventKind.MEMBER_LEFT, at=98.0, replica_id="0", evidence=error.__name__)
    ended = JobEvent(kind=EventKind.JOB_ENDED, at=99.0)
    shown = seen(job(ended=True), joined("0", 50.0), left, ended)
    assert (shown["headline"], shown["tone"], shown["failures"]) == ("NOT TRAINING", "bad", 1)


def test_a_rollback_of_groups_restarts_until_the_first_step_and_keeps_the_curves():
    tracker = GroupTracker()
    stats = TrainingStats().for_next_history("first", 0.0)
    tracker.record_event(joined("0", 0.0))
    for step in range(1, 31):
        stats.record_heartbeat(Heartbeat(step=step, steps=step, loss=(step, 1.0)), step)
    tracker.note_restart("", 30.5, Reason.ROLLBACK)
    tracker.record_event(JobEvent(kind=EventKind.HISTORY_LOST, at=30.5))

    def shown(now, *members):
        status = job(*members, pace=stats.status(now), expected_groups=1)
        return summary("night", status, tracker, now) | graphs(status)

    assert (shown(31.0)["headline"], shown(31.0)["training"]) == ("RESTARTING", 0)
    stats = stats.for_next_history("second", 35.0, step=10)
    tracker.record_event(joined("0", 35.0))
    stats.record_heartbeat(Heartbeat(step=10), 36.0)
    assert shown(36.0, member("0"))["headline"] == "RESTARTING"
    stats.record_heartbeat(Heartbeat(step=11, steps=1, loss=(11, 1.0)), 38.5)

    after = shown(39.0, member("0"))
    assert after["headline"] == "TRAINING"
    assert after["incidents"][0]["text"] == (
        "an operator rolled the job back to step 10; "
        "lost 28 s (8 s to the restart, 20 s to repeated steps)"
    )
    assert (len(after["history"]), len(after["losses"])) == (30, 31)
    assert after["groups"][0]["turns"] == [
        *([0.0, "starting"], [1.0, "training"], [30.5, "planned restart"]),
        *([35.0, "starting"], [38.5, "training"]),
    ]
