"""The parts of a summary that tell of a job's restarts, and of the time before its first step.

With replica groups, `pace["starts"]` has the starts of the whole job (starts.py). The rest of this
text is about jobs without them.

The job's events show when its workers were launched. Only the agents see when they step again
(attempts.py), and a job that has made steps before is not back until then.

All workers count as one group, named WORLD. `attempts["newest"]` has a row for each of their recent
attempts, oldest first. A row has the attempt's rendezvous `round`, the ages of its launch, first
step, last step and end (None until they happen), and in `cost_s` the seconds that each phase of the
restart before it took.
"""

import collections
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from everstep.core.job_mode import WORLD
from everstep.core.status.attempts import Cost
from everstep.core.status.explanation import exact_span
from everstep.core.status.group_tracker import GroupRecord, GroupState
from everstep.core.status.incidents import Incident, Reason

PHASE_NAMES = {
    "detection": "detection",
    "shutdown": "stopping the workers",
    "waiting": "waiting for nodes",
    "setup": "the script's setup",
    "restore": "the restore",
    "loader": "the loader's start",
    "repeated": "repeated steps",
    # With replica groups, all phases before the first step are one.
    "restart": "the restart",
}
# A shorter phase would be shown as "0 s".
SHOWN_MIN_S = 0.05
# A script without any step may be in its setup, or may make steps that Everstep cannot see, as under
# mp.spawn. It counts as starting for this long.
SETUP_MAX_S = 600.0
# A group enters the quorum within this time after its history has begun.
FOUNDING_S = 1.0

# Plain JSON values: one of the `jobs` in /api/v1/status, or a part of one.
Job = Mapping[str, Any]


def attempts_of(job: Job) -> Job | None:
    """Return the result of `Attempts.status`, or None with replica groups or before the first step."""
    attempts: Job | None = job.get("agents", {}).get("attempts")
    # A script may step an optimizer before it asks for replica groups.
    return None if job["members"] else attempts


def why_not_back(job: Job, world: GroupRecord, at: float) -> str:
    """Say what restarted workers are doing. Return "" once they step, or may do so unseen."""
    attempts = attempts_of(job)
    if attempts is None:
        return _why_not_back_without_steps(job, world, at)
    latest = attempts["newest"][-1]
    # If the rounds differ, the latest reported attempt is not the current one.
    if world.state is GroupState.RESTARTING or world.round not in ("", latest["round"]):
        return "the workers are being restarted"
    if latest["first_step_s_ago"] is not None:
        return ""
    doing = "the script is in its setup or its first step"
    if latest["is_restoring"]:
        doing = "the checkpoint is being restored"
    return f"no step since the restart {exact_span(latest['launched_s_ago'])} ago: {doing}"


def _why_not_back_without_steps(job: Job, world: GroupRecord, at: float) -> str:
    if world.state is GroupState.RESTARTING:
        return "the workers are being restarted"
    is_in_setup = _has_no_step_yet(job) and at < world.launched_at + SETUP_MAX_S
    return "no step has been seen yet" if is_in_setup else ""


def _has_no_step_yet(job: Job) -> bool:
    """Return whether agents count the steps of a script without a Manager, and have seen none."""
    agents = job.get("agents", {})
    return bool(agents.get("watches_steps")) and not agents["pace"]


def awaits_first_step(job: Job) -> bool:
    """Return whether the groups' latest history has yet to make a step."""
    starts = job["pace"]["starts"]
    return bool(starts) and starts[-1]["first_step_s_ago"] is None


def nodes_of(job: Job) -> dict[str, int] | None:
    """Return how many nodes run the workers, the most that ever have, and the most that may."""
    agents = job.get("agents", {})
    size = job["rendezvous"].get(WORLD, {}).get("size")
    if not size or not agents.get("max_nodes"):
        return None
    return {"now": size, "most": max(size, agents["most_nodes"]), "max": agents["max_nodes"]}


def with_reasons(memory: Job | None, incidents: Iterable[Incident]) -> Job | None:
    """Return the agents' entry "memory", in which each resume has the reason of its incident."""
    if memory is None:
        return None
    reasons = {it.next_round: it.reason.value for it in incidents}
    resumes = []
    for resume in memory["resumes"]:
        reason = resume["reason"]
        # Only the workers know these two, which may also follow a failure.
        if reason not in (Reason.ROLLBACK, Reason.NEXT_JOB):
            reason = reasons.get(resume["round"], reason)
        resumes.append({**resume, "reason": reason, "follows_failure": reason == Reason.FAILURE})
    return {**memory, "resumes": resumes}


def shown_record(
    record: GroupRecord, job: Job, incidents: Iterable[Incident], at: float
) -> GroupRecord:
    """Return the record to show, in which the workers count as running only while they step."""
    attempts = attempts_of(job)
    if record.name != WORLD:
        return _with_starts(record, job["pace"]["starts"], at)
    if attempts is None:
        return _before_any_step(record, job, at)
    # The rounds that have ended without a failure. No incident tells of a growth until it is over.
    planned = {it.ended_round for it in incidents if it.is_planned}
    if record.state is GroupState.RUNNING:
        planned.add(record.round)
    shown = msgspec.structs.replace(record, timeline=collections.deque())
    is_forming = job["rendezvous"].get(WORLD, {}).get("stage") == "forming"
    is_down = record.state is GroupState.RESTARTING or (
        record.state is GroupState.RUNNING and (is_forming or bool(why_not_back(job, record, at)))
    )
    for row in attempts["newest"]:
        changes = {"launched_s_ago": GroupState.STARTING, "first_step_s_ago": GroupState.RUNNING}
        is_over = is_down or row is not attempts["newest"][-1]
        if is_over and row["round"] in planned:
            changes |= {"ended_s_ago": GroupState.PLANNED_RESTART}
        elif is_over:
            changes |= {"last_step_s_ago": GroupState.SILENT, "ended_s_ago": GroupState.RESTARTING}
        for key, state in changes.items():
            if row[key] is not None:
                shown.enter(state, at - row[key], record.why)
    if is_down:
        shown.state = GroupState.RESTARTING
        shown.since = at - attempts["step_s_ago"]
    else:
        shown.enter(record.state, record.since, record.why)
    return shown


def _before_any_step(world: GroupRecord, job: Job, at: float) -> GroupRecord:
    if not _has_no_step_yet(job):
        return world
    shown = msgspec.structs.replace(world, timeline=collections.deque())
    shown.timeline.extend(
        (since, GroupState.STARTING if state is GroupState.RUNNING else state)
        for since, state in world.timeline
    )
    if world.state is GroupState.RUNNING and why_not_back(job, world, at):
        shown.state = GroupState.RESTARTING if world.failure else GroupState.STARTING
    return shown


def _with_starts(record: GroupRecord, starts: Sequence[Job], at: float) -> GroupRecord:
    """Return a group's record with a timeline in which each history trains from its first step."""
    timeline: collections.deque[tuple[float, GroupState]] = collections.deque()
    ends = [*(since for since, _ in list(record.timeline)[1:]), math.inf]
    for (since, state), until in zip(record.timeline, ends, strict=False):
        trains_from = since
        if state is GroupState.TRAINING:
            trains_from = max(since, _first_step_at(starts, since, at))
        if trains_from > since:
            timeline.append((since, GroupState.STARTING))
        if trains_from == since or trains_from < until:
            timeline.append((trains_from, state))
    return msgspec.structs.replace(record, timeline=timeline)


def _first_step_at(starts: Sequence[Job], moment: float, at: float) -> float:
    """Return when the history of this moment has made its first step. That may be never."""
    for start in reversed(starts):
        if at - start["began_s_ago"] <= moment + FOUNDING_S:
            age_s: float | None = start["first_step_s_ago"]
            return math.inf if age_s is None else at - age_s
    return moment


def incident_entries(incident: Incident, job: Job, at: float) -> dict[str, object]:
    """Return the entries of an incident that say how it has ended, and what it has cost."""
    if incident.is_planned and incident.group == WORLD and job["pace"]["starts"]:
        return _of_restarted_groups(incident, job["pace"]["starts"], at)
    resumes = (job.get("agents", {}).get("memory") or {}).get("resumes", ())
    steps = (it["step"] for it in resumes if it["round"] == incident.next_round)
    incident = msgspec.structs.replace(incident, resumed_at=next(steps, None))
    rows = (attempts_of(job) or {}).get("newest", [])
    row = next((it for it in rows if it["round"] == incident.next_round and it["cost_s"]), None)
    if row is None:
        return _entries(incident, None)
    if row["first_step_s_ago"] is not None:
        incident.back_after_s = round(at - row["first_step_s_ago"] - incident.at, 1)
    is_open = row is rows[-1] and incident.back_after_s is None and row["ended_s_ago"] is None
    return _entries(incident, row["cost_s"], is_open=is_open)


def _of_restarted_groups(incident: Incident, starts: Sequence[Job], at: float) -> dict[str, object]:
    """Return the entries of a rollback of all replica groups."""
    if at - starts[0]["began_s_ago"] > incident.at:
        # The start before the rollback is forgotten, so the one after it may be too.
        return _entries(incident, None)
    start = next((it for it in starts if at - it["began_s_ago"] > incident.at), None)
    if start is None:
        return _entries(incident, None)
    incident = msgspec.structs.replace(incident, resumed_at=start["step"])
    cost = {"repeated": round(start["repeated_s"], 3)}
    if start["first_step_s_ago"] is None:
        return _entries(incident, cost, is_open=start is starts[-1])
    incident.back_after_s = round(at - start["first_step_s_ago"] - incident.at, 1)
    return _entries(incident, {"restart": incident.back_after_s} | cost)


def _entries(
    incident: Incident, cost: Mapping[str, float] | None, *, is_open: bool = False
) -> dict[str, object]:
    shown = {phase: seconds for phase, seconds in (cost or {}).items() if seconds >= SHOWN_MIN_S}
    phases = ", ".join(
        f"{exact_span(seconds)} to {PHASE_NAMES[it]}" for it, seconds in shown.items()
    )
    total = exact_span(sum((cost or {}).values())) + (" so far" if is_open else "")
    lost = f"; lost {total} ({phases})" if phases else ""
    return {"text": incident.sentence + lost, "back_after_s": incident.back_after_s, "cost_s": cost}


def goodput_entries(
    attempts: Job,
    stalled_s: float = 0.0,
    *,
    is_down: bool,
    has_failed: bool,
    is_stalled: bool = False,
) -> dict[str, object]:
    """Return the goodput and the lost time. If the job `is_down`, that time is still growing.

    `stalled_s` was lost to the stalls that are over.
    """
    # `at_stake_s` is the further time that is lost if the latest attempt never steps again.
    at_stake = Cost(**attempts["at_stake_s"]) if is_down or has_failed else Cost()
    lost = Cost(**attempts["lost_s"])
    if is_stalled:
        stalled_s += sum(at_stake)
    else:
        lost = lost.plus(at_stake)
    lost_s = sum(lost) + stalled_s
    wall_s = max(attempts["wall_s"] + sum(at_stake), lost_s, 1e-3)
    by_cause = {PHASE_NAMES[it]: seconds for it, seconds in lost.as_json().items()}
    if stalled_s:
        by_cause["stalls"] = stalled_s
    return {
        "goodput": round(1 - lost_s / wall_s, 4),
        # Nobody knows how many steps the script's own resume has lost, or will lose.
        "is_goodput_upper_bound": has_failed or not attempts["are_repeats_known"],
        "lost": {cause: round(seconds / wall_s, 6) for cause, seconds in by_cause.items()},
        "cost_s": lost.as_json(),
        "wall_s": round(wall_s, 1),
        "lost_s": round(lost_s, 1),
    }
