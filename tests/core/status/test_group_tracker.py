"""What people are told of each group follows from the job's events, and gives way to what the machine knows."""

from everstep.core.events import EventKind, JobEvent
from everstep.core.messages import LEFT_WITHOUT_ERROR
from everstep.core.status.group_tracker import GroupState, GroupTracker
from everstep.core.types import Cause


def told(*events: JobEvent) -> GroupTracker:
    tracker = GroupTracker()
    for event in events:
        tracker.record_event(event)
    return tracker


STARTED = JobEvent(
    kind=EventKind.JOB_FOUNDED,
    at=100.0,
    joined=("0#1", "1#2"),
    members=("0#1", "1#2"),
    member_count=2,
)
FAILED = JobEvent(
    kind=EventKind.MEMBER_FAILED,
    at=200.0,
    replica_id="1",
    cause=Cause.PROCESS_EXITED,
    evidence="ValueError: bad",
)
CONTINUED = JobEvent(
    kind=EventKind.QUORUM_CHANGED,
    at=200.004,
    round="1/1",
    left=("1#2",),
    step=7,
    evidence="others went on after 4 ms, 0 steps lost",
)
AGENT_SAYS = JobEvent(
    kind=EventKind.GROUP_FAILED,
    at=200.5,
    replica_id="1",
    evidence="ValueError: bad, train.py:48, gpu02",
    action="restart 2 of 10",
    is_restarted=True,
    restarts=2,
    restarts_max=10,
    node="gpu02",
)
BACK = JobEvent(kind=EventKind.QUORUM_CHANGED, at=201.1, joined=("1#3",))


def test_a_failure_is_told_in_one_sentence_from_its_cause_to_the_groups_rejoin() -> None:
    tracker = told(STARTED, FAILED, CONTINUED, AGENT_SAYS)
    (incident,) = tracker.incidents
    assert incident.sentence == (
        "group 1 failed: ValueError: bad, train.py:48, gpu02; others went on after 4 ms, 0 steps lost; restart 2 of 10"
    )
    tracker.record_event(BACK)
    assert incident.sentence.endswith("0 steps lost; back after 1.1 s")


def test_a_failed_group_is_said_to_restart_only_once_its_agent_says_so() -> None:
    tracker = told(STARTED, FAILED, CONTINUED)
    group = tracker.groups["1"]
    assert (group.state, group.since, group.step) == (GroupState.FAILED, 200.0, 7)
    tracker.record_event(AGENT_SAYS)
    assert (group.state, group.since, group.host, group.restarts) == (
        GroupState.RESTARTING,
        200.0,
        "gpu02",
        2,
    )
    assert tracker.groups["0"].state is GroupState.TRAINING


def test_an_agent_that_stops_restarting_leaves_the_group_failed() -> None:
    final = JobEvent(
        kind=EventKind.GROUP_FAILED, at=200.5, replica_id="1", action="no restarts (--max-restarts)"
    )
    group = told(STARTED, FAILED, final).groups["1"]
    assert (group.state, group.agent_action) == (GroupState.FAILED, "no restarts (--max-restarts)")


def test_a_silent_group_has_failed_once_the_others_continued_without_it() -> None:
    silent = JobEvent(
        kind=EventKind.MEMBER_FAILED,
        at=200.0,
        replica_id="1",
        cause=Cause.SILENT,
        evidence="nothing heard for 2 s",
    )
    tracker = told(STARTED, silent)
    group = tracker.groups["1"]
    assert group.state is GroupState.SILENT
    tracker.record_event(CONTINUED)
    assert (group.state, group.failure) == (GroupState.FAILED, "nothing heard for 2 s")


def test_a_group_that_leaves_on_purpose_is_no_incident() -> None:
    goodbye = JobEvent(kind=EventKind.MEMBER_FAILED, at=9.0, replica_id="1", cause=Cause.LEFT)
    tracker = told(STARTED, JobEvent(kind=EventKind.MEMBER_LEFT, at=8.0, replica_id="1"), goodbye)
    assert not tracker.incidents
    assert tracker.groups["1"].state is GroupState.LEFT


def test_groups_that_left_at_the_end_of_their_script_have_finished_when_the_job_has() -> None:
    left = [
        JobEvent(kind=EventKind.MEMBER_LEFT, at=8.0, replica_id=n, evidence=why)
        for n, why in (("0", LEFT_WITHOUT_ERROR), ("1", ""))
    ]
    tracker = told(STARTED, *left, JobEvent(kind=EventKind.JOB_ENDED, at=9.0))
    assert [tracker.groups[name].state for name in "01"] == [GroupState.FINISHED, GroupState.LEFT]


def test_what_the_machine_knows_counts_more_than_the_events() -> None:
    tracker = told()
    tracker.reconcile({"0": GroupState.TRAINING}, 300.0)
    tracker.reconcile({"0": GroupState.TRAINING}, 400.0)
    assert (tracker.groups["0"].state, tracker.groups["0"].since) == (
        GroupState.TRAINING,
        300.0,
    )
