"""Reads the groups' states from a job's raw status, since the job's events do not tell everything.

The GroupTracker (group_tracker.py) derives each group's state from the events. summary.py corrects
the tracker with the states found here. The raw status, called `job`, is what the lighthouse knows
of the job right now.

Members of a quorum are TRAINING. A script without a Manager is only known to be RUNNING. A job
without replica groups appears as one group with an empty name.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from everstep.core.restarts.restart_events import CODE_DRAINED, CODE_OK
from everstep.core.status.group_tracker import GroupRecord, GroupState, GroupTracker
from everstep.core.status.restarts import attempts_of

DEAD_STATES = (GroupState.FAILED, GroupState.RESTARTING)
_UP_STATES = (GroupState.TRAINING, GroupState.RUNNING, GroupState.LEAVING, GroupState.LEFT)

# This is one of the `jobs` in /api/v1/status.
Job = Mapping[str, Any]
# This is the part of a Job that is about one group.
Row = Mapping[str, Any]


def known_states(
    job: Job, present: Mapping[str, Row], tracker: GroupTracker
) -> dict[str, GroupState]:
    """Return the groups' states from the raw status, where they should override the events.

    `present` has the rows of the connected groups, by name.
    """
    missed = dict.fromkeys(row["group"] for row in job["missed"])
    # Five loops fill `states`, and a later loop overwrites what an earlier one has set. A group
    # that ends up with None is omitted from the result, and keeps its state from the events.
    states: dict[str, GroupState | None] = {}
    for name, record in tracker.groups.items():
        # A group that was evicted as stuck (`is_left_behind`) is WAITING to rejoin. If it then
        # exits and has no agent to report that, only its missing connection shows it.
        if record.is_left_behind and record.state is GroupState.WAITING and name not in present:
            states[name] = GroupState.FAILED
    for name in missed:
        # The job waits for this absent group, which may hold the job's weights. It is SILENT,
        # unless the events show it as dead, which tells people more.
        is_dead = name in tracker.groups and tracker.groups[name].state in DEAD_STATES
        if not is_dead:
            states[name] = GroupState.SILENT
    for name, report in job.get("agents", {}).get("groups", {}).items():
        if name in tracker.groups and name not in missed:
            states[name] = _state_by_agents(report, tracker.groups[name].state)
        elif (report["step"] is not None or attempts_of(job)) and name not in missed:
            # The agents report steps or attempts, so workers have started. That was under an
            # earlier lighthouse, since no event has told of them.
            states[name] = GroupState.RUNNING
    for row in job["strangers"]:
        # `job["choice"]` is a text that asks the operator which of the conflicting states to keep.
        # It is "" if there is nothing to choose.
        is_split_brain = job["choice"] and row.get("is_training")
        states[row["group"]] = GroupState.SPLIT_BRAIN if is_split_brain else GroupState.WAITING
    for name, row in present.items():
        # Skip a missed group even though it is connected: its process may be stuck or silent.
        if name not in missed and not job["ended"]:
            states[name] = _state_of(row)
    return {name: state for name, state in states.items() if state is not None}


def failed_if_without_nodes(record: GroupRecord, job: Job) -> GroupRecord:
    """Return the record to show. A group that loses all its nodes while it starts has failed.

    Such a group is not a member, so no event reports a failure. The tracker's own record stays as
    it is, because a node that has only lost its link continues to start the group.
    """
    is_starting = record.state in (GroupState.STARTING, GroupState.RESTARTING)
    rendezvous = job["rendezvous"].get(record.name)
    if not is_starting or rendezvous is None or rendezvous["nodes"]:
        return record
    # Losing a node dissolves the group's rendezvous round.
    lost_at = max(record.since, record.dissolved_at)
    return msgspec.structs.replace(
        record,
        state=GroupState.FAILED,
        since=lost_at,
        failure="its node cannot be reached" if record.name else record.failure,
        failed_at=lost_at,
        agent_action="",
    )


def unfinished_if_stopped(record: GroupRecord, job: Job) -> GroupRecord:
    """Return the record to show. The events call each group finished that is there at a stop."""
    if record.state is not GroupState.FINISHED or not job.get("agents", {}).get("is_stopped"):
        return record
    earlier = list(record.timeline)[:-1]
    was_down = bool(earlier) and earlier[-1][1] not in _UP_STATES
    state = GroupState.FAILED if was_down and record.failure else GroupState.LEFT
    return msgspec.structs.replace(record, state=state)


def _state_by_agents(report: Row, by_events: GroupState) -> GroupState | None:
    """Return the state that a group's agents report, or None to keep the state from the events.

    `by_events` is the group's state according to the events.
    """
    if report["exit_code"] is None:
        # The group has not ended. A script without a Manager never joins the job, so the events
        # keep showing its group as STARTING. Its agents see its optimizer steps all the same.
        lacks_manager = report["step"] is not None and by_events is GroupState.STARTING
        return GroupState.RUNNING if lacks_manager else None
    # The group has ended. If the events already say how, keep that. Otherwise go by the exit code.
    if by_events in (GroupState.FINISHED, GroupState.LEFT, GroupState.FAILED):
        return None
    return GroupState.LEFT if report["exit_code"] in (CODE_OK, CODE_DRAINED) else GroupState.FAILED


def _state_of(row: Row) -> GroupState | None:
    """Return a connected group's state by its raw row, or None to keep the state from events."""
    match row["state"]:
        case "member":
            is_fetching = row["recovery"] is not None and row["recovery"]["outcome"] == "fetching"
            return GroupState.RECOVERING if is_fetching else GroupState.TRAINING
        case "leaving":
            return GroupState.LEAVING
        case "joiner":
            return GroupState.WAITING
    return None
