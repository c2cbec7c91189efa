"""The parts of a summary that tell of the restarts of a job without replica groups.

The job's events show when its workers were launched. Only the agents see when they step again
(attempts.py), and a job that has made steps before is not back until then.

All workers count as one group, named WORLD. `attempts["newest"]` has a row for each of their recent
attempts, oldest first. A row has the attempt's rendezvous `round`, the ages of its launch, first
step, last step and end (None until they happen), and in `cost_s` the seconds that each phase of the
restart before it took.
"""

import collections
from collections.abc import Mapping
from typing import Any

import msgspec

from everstep.core.job_mode import WORLD
from everstep.core.status.attempts import Cost
from everstep.core.status.explanation import exact_span
from everstep.core.status.group_tracker import GroupRecord, GroupState, Incident

PHASE_NAMES = {
    "detection": "detection",
    "shutdown": "stopping the workers",
    "waiting": "waiting for nodes",
    "setup": "the script's setup",
    "restore": "the restore",
    "repeated": "repeated steps",
}
# A shorter phase would be shown as "0 s".
SHOWN_MIN_S = 0.05

# Plain JSON values: one of the `jobs` in /api/v1/status, or a part of one.
Job = Mapping[str, Any]


def attempts_of(job: Job) -> Job | None:
    """Return the result of `Attempts.status`, or None with replica groups or before the first step.

    Agents before release 0.8 report no attempts.
    """
    attempts: Job | None = job.get("agents", {}).get("attempts")
    # A script may step an optimizer before it asks for replica groups.
    return None if job["members"] else attempts


def why_not_back(job: Job, world: GroupRecord) -> str:
    """Say what restarted workers are doing. Return "" once they step, or if none ever has."""
    attempts = attempts_of(job)
    if attempts is None:
        return ""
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


def shown_record(record: GroupRecord, job: Job, at: float) -> GroupRecord:
    """Return the record to show, in which the workers count as running only while they step."""
    attempts = attempts_of(job)
    if attempts is None or record.name != WORLD:
        return record
    shown = msgspec.structs.replace(record, timeline=collections.deque())
    is_forming = job["rendezvous"].get(WORLD, {}).get("stage") == "forming"
    is_down = record.state is GroupState.RESTARTING or (
        record.state is GroupState.RUNNING and (is_forming or bool(why_not_back(job, record)))
    )
    for row in attempts["newest"]:
        changes = {"launched_s_ago": GroupState.STARTING, "first_step_s_ago": GroupState.RUNNING}
        is_over = is_down or row is not attempts["newest"][-1]
        if is_over:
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
