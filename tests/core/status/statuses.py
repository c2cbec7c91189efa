"""Builds a job's status and events, and the summary that a user would see of them."""

from typing import Any

from everstep.core.events import EventKind, JobEvent
from everstep.core.status.group_tracker import GroupTracker
from everstep.core.status.summary import summary
from everstep.core.status.training_stats import TrainingStats
from everstep.core.types import Cause

TIME = {"began_at": 50.0, "until": 90.0, "training_s": 40.0, "missing_s": 5.0, "disturbed_s": 0.0}
STATS = TrainingStats().status(0.0) | {
    "step": 7,
    "step_s_ago": 0.1,
    "steps_per_s": 4.0,
    "usual_steps_per_s": 4.0,
    "time": TIME,
}


def member(name: str, activity: str = "computing", section: str = "") -> dict[str, Any]:
    row = {
        "replica_id": name,
        "state": "member",
        "connected": True,
        "host": "gpu01",
        "recovery": None,
        "step": 7,
    }
    return row | {"activity": activity, "section": section}


def job(*members: dict[str, Any], **fields: object) -> dict[str, Any]:
    stats = STATS
    base = {
        "members": members,
        "excluded_nodes": {},
        "rendezvous": {},
        "slow": {},
        "missed": [],
        "strangers": [],
        "choice": "",
        "pace": stats,
        "waits": "",
    }
    return {**base, "ended": False, "expected_groups": 2, **fields}


def seen(status: dict[str, Any], *events: JobEvent, rows_max: int | None = None) -> Any:
    tracker = GroupTracker()
    for event in events:
        tracker.record_event(event)
    return summary("night", status, tracker, 100.0, rows_max)


def died(name: str) -> JobEvent:
    return JobEvent(kind=EventKind.MEMBER_FAILED, at=97.0, replica_id=name, cause=Cause.LINK_CLOSED)


def joined(name: str, at: float) -> JobEvent:
    return JobEvent(kind=EventKind.QUORUM_CHANGED, at=at, joined=(f"{name}#1",))
