"""Reads the groups' states from a job's raw status, since the job's events do not tell everything.

The *chronicle* (chronicle.py) derives each group's state from the events. summary.py corrects it
with the states found here. The raw status, called `job`, is the lighthouse's present state. The
header of summary.py explains its entries.
"""

from collections.abc import Mapping
from typing import Any

from everstep.core.restarts.restart_events import CODE_DRAINED, CODE_OK
from everstep.core.status.chronicle import Chronicle, GroupState

DEAD_STATES = (GroupState.FAILED, GroupState.RESTARTING)

# This is one of the `jobs` in /api/v1/status.
Job = Mapping[str, Any]
# This is the part of a Job that is about one group.
Row = Mapping[str, Any]


def known_states(
    job: Job, present: Mapping[str, Row], chronicle: Chronicle
) -> dict[str, GroupState]:
    """Return the groups' states from the raw status, where they should override the events.

    `present` has the rows of the connected groups, by name.
    """
    # The job waits for these groups, because they may hold its state. A missed group can be in
    # `present` too: its process may be stuck or silent while its connection stays open.
    missed = dict.fromkeys(row["group"] for row in job["missed"])
    # These sources set a group's state, and a later source overrides an earlier one:
    #     for a missed group     `missed`, the strangers
    #     for any other group    the agents, the strangers, `present`
    # A group that ends up with None is left out of the result, and keeps its state from the events.
    states: dict[str, GroupState | None] = {}
    for name in missed:
        # If the events show the group as dead, keep that state, which tells more than SILENT.
        if name not in chronicle.groups or chronicle.groups[name].state not in DEAD_STATES:
            states[name] = GroupState.SILENT
    for name, report in job.get("agents", {}).get("groups", {}).items():
        if name in chronicle.groups and name not in missed:
            states[name] = _state_by_agents(report, chronicle.groups[name].state)
    for row in job["strangers"]:
        # `job["choice"]` is "" unless the operator has to choose between rival training states.
        is_rival = job["choice"] and row.get("is_training")
        states[row["group"]] = GroupState.RIVAL if is_rival else GroupState.WAITING
    for name, row in present.items():
        if name not in missed and not job["ended"]:
            states[name] = _state_of(row)
    return {name: state for name, state in states.items() if state is not None}


def _state_by_agents(report: Row, by_events: GroupState) -> GroupState | None:
    """Return a group's state by its agents' reports, or None to keep the state `by_events`."""
    if report["exit_code"] is None:
        # The group has not ended. If its agents see steps while the events say that it is still
        # starting, its script has no Manager.
        lacks_manager = report["step"] is not None and by_events is GroupState.STARTING
        return GroupState.RUNNING if lacks_manager else None
    # The group has ended. Its exit code decides how, unless the events have told that already.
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
