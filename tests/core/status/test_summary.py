"""What a person reads of a job: whether it trains, whom it waits for, and for each group what to do."""

from typing import Any

import msgspec
import pytest

from everstep.commands.status import why
from everstep.core.events import EventKind, JobEvent
from everstep.core.ledger import JobTime
from everstep.core.messages import Activity, Heartbeat
from everstep.core.status.explanation import of_job
from everstep.core.status.group_tracker import GroupTracker
from everstep.core.status.summary import summary
from everstep.core.status.training_stats import TrainingStats
from everstep.link.subscribe import target
from tests.core.status.statuses import STATS, died, job, joined, member, seen


def test_a_group_that_nobody_starts_again_is_missing_and_its_row_says_what_to_do() -> None:
    shown = seen(job(member("0")), died("1"))
    assert (shown["state"], shown["training"], shown["wanted"]) == ("training", 1, 2)
    lost = shown["groups"][1]
    assert (lost["state"], lost["why"], lost["since"]) == ("failed", "link-closed", 97.0)
    assert "repeat the command that started it" in lost["next"]


def test_why_puts_its_own_way_to_the_lighthouse_into_the_command_and_nowhere_else() -> None:
    then = "its script lacks --lighthouse HOST:PORT"
    no_longer_restarted = JobEvent(
        kind=EventKind.GROUP_FAILED, at=98.0, replica_id="1", action=then
    )
    shown = seen(job(member("0")), died("1"), no_longer_restarted)
    command = "`everstep run --lighthouse {} --rdzv-id night --replica-group-id 1 SCRIPT`"
    assert shown["groups"][1]["next"].endswith(command.format("HOST:PORT"))
    said = why(shown, "1", target(lighthouse="127.0.0.1:7"))
    assert then in said
    assert said.endswith(command.format("127.0.0.1:7"))


def test_a_world_whose_workers_have_become_groups_has_no_row() -> None:
    began = JobEvent(kind=EventKind.RENDEZVOUS_COMPLETED, at=90.0)
    closed = JobEvent(kind=EventKind.RENDEZVOUS_CLOSED, at=91.0)
    assert [row["state"] for row in seen(job(), began, closed)["groups"]] == ["finished"]
    shown = seen(job(member("0"), member("1")), began, closed)
    assert [row["name"] for row in shown["groups"]] == ["0", "1"]


def test_a_group_that_never_came_is_missing_as_well() -> None:
    shown = seen(job(member("0"), expected_groups=4))
    assert (shown["wanted"], shown["why"]) == (4, "groups that have not connected: 3 of 4")


def test_the_goodput_falls_while_nobody_trains_and_no_more_once_the_job_has_ended() -> None:
    assert seen(job(member("0")))["goodput"] == 1.0
    assert seen(job(pace=STATS | {"step_s_ago": 10.0}), died("0"))["goodput"] == 0.8
    assert seen(job(ended=True))["goodput"] == 1.0


def test_commands_can_be_pasted_whatever_the_jobs_name() -> None:
    departed = JobEvent(
        kind=EventKind.GROUP_FAILED, at=98.0, replica_id="1", action="no restarts (--max-restarts)"
    )
    tracker = GroupTracker()
    tracker.record_event(died("1"))
    tracker.record_event(departed)
    row: Any = summary("night run", job(member("0")), tracker, 100.0)["groups"]
    assert "--rdzv-id 'night run' --replica-group-id 1" in row[1]["next"]


def test_a_job_without_steps_is_stalled_and_names_whom_the_others_wait_for() -> None:
    stats = STATS | {"step_s_ago": 40.0, "steps_per_s": 0.0}
    shown = seen(job(member("0", "waiting"), member("1", section="checkpoint"), pace=stats))
    assert (shown["state"], shown["why"]) == (
        "stalled",
        "no step for 40 s: the others wait for group 1 (in checkpoint)",
    )


def test_a_job_with_slow_steps_is_not_stalled() -> None:
    stats = STATS | {"step_s_ago": 40.0, "steps_per_s": 0.03, "usual_steps_per_s": 0.03}
    assert seen(job(member("0"), pace=stats))["state"] == "training"


def test_where_not_all_groups_have_room_the_unhealthy_ones_are_shown() -> None:
    shown = seen(job(*(member(str(number)) for number in range(12))), died("12"), rows_max=2)
    assert [group["name"] for group in shown["groups"]] == ["0", "12"]
    assert shown["known"] == 13


def test_a_job_whose_group_was_replaced_under_another_name_is_at_full_strength() -> None:
    shown = seen(job(member("a"), member("c")), died("b"), joined("c", 98.0))
    assert (shown["headline"], shown["training"], shown["wanted"]) == ("TRAINING", 2, 2)
    assert [incident["group"] for incident in shown["incidents"]] == ["b"]


def test_many_replacements_leave_as_many_rows_as_the_job_has_groups() -> None:
    events = []
    for number in range(90):
        kind = EventKind.MEMBER_LEFT if number % 2 else EventKind.MEMBER_FAILED
        events.append(JobEvent(kind=kind, at=number + 0.1, replica_id=str(number)))
        events.append(joined(str(number + 1), number + 0.2))
    shown = seen(job(member("a"), member("90")), *events)
    assert {row["name"] for row in shown["groups"]} == {"a", "90"}


def test_a_group_that_was_added_before_a_failure_or_that_rejoins_replaces_nobody() -> None:
    status = job(member("a"), member("c"))
    assert seen(status, joined("c", 96.0), died("b"))["wanted"] == 3
    assert seen(status, died("b"), died("c"), joined("c", 98.0))["wanted"] == 3


def test_an_announced_group_that_comes_late_replaces_nobody() -> None:
    shown = seen(job(member("a"), member("c"), expected_groups=3), died("b"), joined("c", 98.0))
    assert [row["name"] for row in shown["groups"]] == ["a", "b", "c"]


def test_a_machine_that_dies_before_its_first_step_is_forgotten_with_the_one_it_came_for() -> None:
    started = JobEvent(kind=EventKind.RENDEZVOUS_COMPLETED, at=97.5, group="c")
    shown = seen(job(member("a"), member("d")), died("b"), started, joined("d", 98.0))
    assert (shown["headline"], shown["known"]) == ("TRAINING", 2)


def test_a_group_that_restarts_is_replaced_only_once_its_node_is_gone() -> None:
    restarts = JobEvent(kind=EventKind.GROUP_FAILED, at=97.1, replica_id="b", is_restarted=True)
    tracker = GroupTracker()
    for event in (died("b"), restarts, joined("c", 98.0)):
        tracker.record_event(event)
    for nodes, wanted in ((1, 3), (0, 2)):
        status = job(member("a"), member("c"), rendezvous={"b": {"nodes": nodes}})
        assert summary("night", status, tracker, 100.0, rows_max=0)["wanted"] == wanted


def test_a_starting_group_has_failed_for_as_long_as_its_node_is_gone() -> None:
    tracker = GroupTracker()
    tracker.record_event(JobEvent(kind=EventKind.RENDEZVOUS_COMPLETED, at=50.0, group="1"))
    tracker.record_event(JobEvent(kind=EventKind.RENDEZVOUS_DISSOLVED, at=55.0, group="1"))

    def row_with(nodes: int) -> Any:
        status = job(member("0"), rendezvous={"1": {"nodes": nodes, "closed": None}})
        shown: Any = summary("night", status, tracker, 100.0)
        return shown["groups"][1]

    lost = row_with(nodes=0)
    assert (lost["state"], lost["since"]) == ("failed", 55.0)
    assert lost["why"] == "its node cannot be reached"
    assert "repeat the command that started it" in lost["next"]
    assert row_with(nodes=1)["state"] == "starting"


def test_a_job_is_starting_while_its_groups_copy_the_initial_state() -> None:
    sizes = {"done_bytes": 0, "total_bytes": 0, "bytes_per_s": 0}
    copying = member("1", "waiting") | {
        "recovery": {"outcome": "fetching", "donors": ["0#2"], **sizes}
    }
    start = {"began_s_ago": 1.0, "first_step_s_ago": None}
    shown = seen(job(member("0"), copying, pace=STATS | {"step": 0, "starts": [start]}))
    assert shown["headline"] == "STARTING"
    assert shown["groups"][1]["next"] == "asking group 0 for the state"
    assert seen(job(member("0"), copying))["headline"] == "DEGRADED: 1 of 2 groups"


@pytest.mark.parametrize(
    ("doing", "stall_s"),
    [({}, 49), ({"activity": Activity.EVALUATING}, 0), ({"section": "upload"}, 0)],
)
def test_a_group_that_sleeps_in_a_step_costs_a_stall_for_good_and_a_validation_does_not(
    doing, stall_s
):
    stats = TrainingStats()

    def shown_after(seconds, step=None, **fields):
        """Steps take a second. The members count all time up to their last step as training."""
        for now in seconds:
            until = 30 if step == 30 else now
            totals = JobTime(began_at=1.0, until=1.0 + until, training_s=until)
            beat = Heartbeat(step=step or now - 49 * (now > 30), job_time=totals)
            beat = msgspec.structs.replace(beat, **{"activity": Activity.COMPUTING} | fields)
            stats.record_heartbeat(beat, now)
        members = member("0", "waiting"), member("1") | {"place": "train.py:9"}
        return seen(job(*members, pace=stats.status(seconds[-1])))

    shown_after(range(1, 31))
    during = shown_after(range(31, 80), step=30, **doing)
    after = shown_after(range(80, 101))
    assert [row["is_well"] for row in during["groups"]] == [True, not stall_s]
    for shown, lost_s in ((during, max(0, stall_s - 1)), (after, stall_s)):
        assert shown["lost_s"] == lost_s
        assert [why for why, part in shown["lost"].items() if part] == ["stalls"] * bool(lost_s)


def test_a_group_that_was_down_at_a_stop_has_not_finished():
    restarted = JobEvent(kind=EventKind.RENDEZVOUS_COMPLETED, at=98.0, group="1")
    ended = JobEvent(kind=EventKind.JOB_ENDED, at=99.0)
    status = job(ended=True, agents={"is_stopped": True})
    shown = seen(status, joined("0", 50.0), joined("1", 50.0), died("1"), restarted, ended)
    assert [row["state"] for row in shown["groups"]] == ["left", "failed"]


def test_a_list_of_incidents_that_is_cut_says_so():
    shown = seen(job(member("0")), *(died(str(number)) for number in range(1, 41)))
    assert (len(shown["incidents"]), shown["incident_count"]) == (30, 40)
    assert of_job(shown, "").endswith("\nand 37 earlier")
