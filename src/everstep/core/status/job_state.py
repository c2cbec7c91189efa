"""Derives a job's state, in every mode: what it is doing, why, and the headline's word and colour.

The dashboard, the commands and the metrics show the result, and derive nothing of their own. `job`
is the raw status, whose entries summary.py explains.
"""

import enum
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from everstep.core.job_mode import WORLD, JobMode
from everstep.core.status import restarts, stall_descriptions
from everstep.core.status.explanation import exact_span
from everstep.core.status.group_tracker import GroupRecord, GroupState
from everstep.core.status.overall_state import STEPPING_STATES, OverallState

Job = Mapping[str, Any]

_MEMBERS = (GroupState.TRAINING, GroupState.LEAVING)
_ON_THEIR_WAY = (
    GroupState.STARTING,
    GroupState.RECOVERING,
    GroupState.WAITING,
    GroupState.PLANNED_RESTART,
)


class Tone(enum.StrEnum):
    """The colour of a headline. The values are classes of the dashboard's style sheet."""

    GOOD = "good"
    BUSY = "busy"
    BAD = "bad"
    DIM = "dim"


def job_state(
    job: Job, mode: JobMode, records: Sequence[GroupRecord], world: GroupRecord | None, at: float
) -> tuple[OverallState, str]:
    """Return the job's state, and the reason for it.

    `records` are the groups as they are shown. `world` is the tracker's own record of a job without
    replica groups.
    """
    states = {record.state for record in records}
    if job["ended"] or states == {GroupState.FINISHED}:
        return OverallState.FINISHED, ""
    if job["waits"]:
        state, why = OverallState.WAITING, job["waits"]
    elif job["choice"]:
        # The groups train on while the operator decides which of the conflicting states to keep.
        state, why = OverallState.TRAINING, job["choice"]
    elif not states.isdisjoint(_MEMBERS):
        state, why = _of_members(job, records)
    elif world is not None and world.state in (GroupState.RUNNING, GroupState.RESTARTING):
        state, why = _without_manager(job, restarts.why_not_back(job, world, at))
    elif GroupState.RUNNING in states:
        state, why = _without_manager(job, why_not_back="")
    else:
        state, why = _without_workers(mode, states)
    agents = job.get("agents", {})
    if agents.get("is_stopped") and agents["connected"]:
        is_held_up = state is OverallState.STALLED or bool(job["waits"])
        awaited = _awaited_at_stop(job, mode, is_stepping=state in STEPPING_STATES or is_held_up)
        return OverallState.STOPPING, f"{awaited}; {why}" if is_held_up else awaited
    return state, why


def _of_members(job: Job, records: Sequence[GroupRecord]) -> tuple[OverallState, str]:
    if stall := stall_descriptions.of_members(job):
        return OverallState.STALLED, stall
    if restarts.awaits_first_step(job):
        if any(record.state is GroupState.RECOVERING for record in records):
            return OverallState.STARTING, "the groups are copying the initial state"
        return OverallState.STARTING, "the groups have not finished their first step yet"
    missing = job["expected_groups"] - len(records)
    if missing > 0:
        why = f"groups that have not connected: {missing} of {job['expected_groups']}"
        return OverallState.TRAINING, why
    return OverallState.TRAINING, ""


def _without_manager(job: Job, why_not_back: str) -> tuple[OverallState, str]:
    """`why_not_back` says what the workers are doing until their first step, and is otherwise ""."""
    agents = job.get("agents", {})
    pause, is_hang = stall_descriptions.of_agents(job)
    if is_hang:
        return OverallState.STALLED, pause
    if pause and not why_not_back:
        return OverallState.RUNNING, pause
    if agents.get("groups") and not agents["connected"]:
        return OverallState.NOT_TRAINING, "no `everstep run` of this job is connected any more"
    rendezvous = job["rendezvous"].get(WORLD)
    is_forming = rendezvous and rendezvous["stage"] == "forming" and not rendezvous["closed"]
    if agents.get("groups") and is_forming:
        why = f"the workers restart when enough nodes have joined ({rendezvous['here']} so far)"
        if (fails_in_s := rendezvous.get("fails_in_s")) is not None:
            why += f"; without them, the job fails in {exact_span(fails_in_s)}"
        return OverallState.WAITING, why
    if why_not_back:
        # Before the job's first step, the agents also know where the ranks are.
        return OverallState.STARTING, why_not_back if agents.get("pace") else pause or why_not_back
    return OverallState.RUNNING, ""


def _without_workers(mode: JobMode, states: Collection[GroupState]) -> tuple[OverallState, str]:
    if not mode.has_groups and states:
        return OverallState.NOT_TRAINING, "the workers have ended"
    if not mode.has_groups:
        return OverallState.NOT_TRAINING, "the workers start when enough nodes have joined"
    if any(state in _ON_THEIR_WAY for state in states):
        return OverallState.STARTING, "no group has begun its first step yet"
    why = "no group is training any more" if states else "no group has connected yet"
    return OverallState.NOT_TRAINING, why


def _awaited_at_stop(job: Job, mode: JobMode, *, is_stepping: bool) -> str:
    memory = job["agents"]["memory"]
    if is_stepping and mode.has_groups:
        return "waiting for the groups to finish their current step"
    if is_stepping and memory is not None and memory["has_directory"]:
        return "waiting for the workers to finish their current step, and to save a checkpoint"
    return "waiting for the workers to exit"


def have_all_left(states: Collection[GroupState]) -> bool:
    """Return whether groups have left the job, and none has finished its training."""
    return GroupState.LEFT in states and GroupState.FINISHED not in states


def word_and_tone(
    summary: Job, job: Job, states: Collection[GroupState], ending: Mapping[str, str] | None
) -> tuple[str, Tone]:
    """Return the first word of the headline, and its colour if the job has no further problem."""
    state = OverallState(summary["state"])
    if ending is not None:
        tones = {"finished": Tone.GOOD, "stopped": Tone.DIM, "failed": Tone.BAD}
        return ending["outcome"].upper(), tones[ending["outcome"]]
    if state is OverallState.FINISHED:
        # The steps are over. But the agents have yet to say how the job has ended.
        if job.get("agents", {}).get("is_stopped") or have_all_left(states):
            return "STOPPING", Tone.BUSY
        return "FINISHING", Tone.GOOD
    has_begun_before = summary["incident_count"] or restarts.attempts_of(job) is not None
    if state is OverallState.STARTING and has_begun_before:
        return "RESTARTING", Tone.BUSY
    if state in STEPPING_STATES:
        # Workers whose steps are not seen may be anywhere in their script.
        return state.upper(), Tone.GOOD if summary["has_stepped"] else Tone.DIM
    is_bad = state in (OverallState.STALLED, OverallState.NOT_TRAINING)
    return state.upper(), Tone.BAD if is_bad else Tone.BUSY
