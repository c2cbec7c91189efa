"""The parts of a summary that tell of the restarts of a job without replica groups.

The job's events show when its workers were launched. Only the agents see when they step again
(attempts.py), and a job that has made steps before is not back until then.

All workers count as one group, named WORLD. `attempts["newest"]` has a row for each of their recent
attempts, oldest first. A row has the attempt's rendezvous `round`, the ages of its launch, first
step, last step and end (None until they happen), and in `cost_s` the seconds that each phase of the
restart before it took.
"""

import collections
from collections.abc import Iterable, Mapping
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
}
# A shorter phase would be shown as "0 s".
SHOWN_MIN_S = 0.05
# A script that has failed before any step was seen may fail in its setup again, or may make steps
# that Everstep cannot see. It counts as running once it has outlived its last attempt by this
# factor and these seconds. After an attempt of over SETUP_MAX_S, it does so at once.
OUTLIVED_FACTOR = 1.5
OUTLIVED_S = 3.0
SETUP_MAX_S = 600.0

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
    failed_after_s = world.failed_after_s
    if failed_after_s is None or failed_after_s > SETUP_MAX_S or job.get("agents", {}).get("pace"):
        return ""
    if at > world.launched_at + OUTLIVED_FACTOR * failed_after_s + OUTLIVED_S:
        return ""
    return (
        f"no step has been seen yet, and the last attempt failed after {exact_span(failed_after_s)}"
    )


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
        return record
    if attempts is None:
        if record.state is GroupState.RUNNING and why_not_back(job, record, at):
            return msgspec.structs.replace(record, state=GroupState.RESTARTING)
        return record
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


def incident_entries(incident: Incident, job: Job, at: float) -> dict[str, object]:
    """Return the entries of an incident that say how it has ended, and what it has cost."""
    resumes = (job.get("agents", {}).get("memory") or {}).get("resumes", ())
    steps = (it["step"] for it in resumes if it["round"] == incident.next_round)
    incident = msgspec.structs.replace(incident, resumed_at=next(steps, None))
    rows = (attempts_of(job) or {}).get("newest", [])
    row = next((it for it in rows if it["round"] == incident.next_round and it["cost_s"]), None)
    if row is None:
        return {"text": incident.sentence, "back_after_s": incident.back_after_s, "cost_s": None}
    if row["first_step_s_ago"] is not None:
        back_after_s = round(at - row["first_step_s_ago"] - incident.at, 1)
        incident = msgspec.structs.replace(incident, back_after_s=back_after_s)
    cost = row["cost_s"]
    phases = [f"{exact_span(s)} to {PHASE_NAMES[it]}" for it, s in cost.items() if s >= SHOWN_MIN_S]
    is_open = row is rows[-1] and incident.back_after_s is None and row["ended_s_ago"] is None
    total = exact_span(sum(cost.values())) + (" so far" if is_open else "")
    lost = f"; lost {total} ({', '.join(phases)})" if phases else ""
    return {"text": incident.sentence + lost, "back_after_s": incident.back_after_s, "cost_s": cost}


def goodput_entries(attempts: Job, *, is_down: bool, has_failed: bool) -> dict[str, object]:
    """Return the goodput and the lost time. If the job `is_down`, that time is still growing."""
    # `at_stake_s` is the further time that is lost if the latest attempt never steps again.
    at_stake = Cost(**attempts["at_stake_s"]) if is_down or has_failed else Cost()
    lost = Cost(**attempts["lost_s"]).plus(at_stake)
    wall_s = max(attempts["wall_s"] + sum(at_stake), sum(lost), 1e-3)
    return {
        "goodput": round(1 - sum(lost) / wall_s, 4),
        # Nobody knows how many steps the script's own resume has lost, or will lose.
        "is_goodput_upper_bound": has_failed or not attempts["are_repeats_known"],
        "lost": {PHASE_NAMES[it]: round(s / wall_s, 6) for it, s in lost.as_json().items()},
        "cost_s": lost.as_json(),
        "wall_s": round(wall_s, 1),
        "lost_s": round(sum(lost), 1),
    }
