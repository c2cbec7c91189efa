"""Works out whether a job is degraded, when it will be done, or how it has ended.

summary.py adds the results to the job's summary. A job is *degraded* if it has an open condition
(conditions.py), or if it makes steps but is slow, or lacks groups or nodes. The summary's `state`
does not show that, because programs rely on its values. Only its `headline` does, such as
"DEGRADED: 3 of 4 groups".
"""

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from everstep.core.job_mode import WORLD
from everstep.core.restarts.restart_events import CODE_DRAINED, CODE_OK
from everstep.core.status.conditions import KINDS, Condition, ConditionKind
from everstep.core.status.group_tracker import GroupState
from everstep.core.status.job_anomalies import about_divergence
from everstep.core.status.job_state import Tone, have_all_left, word_and_tone
from everstep.core.status.overall_state import STEPPING_STATES, OverallState
from everstep.core.status.speed_conditions import speed_conditions
from everstep.core.status.usual_speed import DEGRADED_SHARE
from everstep.core.stragglers import wording
from everstep.core.stragglers.measurement import Result

# A job that lacks groups or nodes is degraded anyway.
# Its headline adds the speed if it is below this share.
MENTIONED_SHARE = 0.9
# `last_step` is the step after which the script's loop will end. A value this high is ignored: it
# is a placeholder in a script that stops by epochs or by time.
LAST_STEP_MAX = 10**9

# Plain JSON values: an unfinished summary, one of the `jobs` in /api/v1/status, or a part of one.
Job = Mapping[str, Any]


def headline_entries(summary: Job, job: Job, states: Collection[GroupState]) -> dict[str, object]:
    """Return the entries to add to the summary. `states` are those of the job's groups."""
    # The last step may be an estimate, which a process that is gone no longer corrects.
    members = [row for row in job["members"] if row["connected"]] or job["members"]
    last_step = max((row.get("last_step", 0) for row in members), default=0)
    agents = job.get("agents", {})
    ending = _ending(summary, job, states)
    is_stepping = summary["state"] in STEPPING_STATES and ending is None
    speed_share = None
    if is_stepping and summary["steps_per_s"] is not None and summary["usual_steps_per_s"]:
        speed_share = round(summary["steps_per_s"] / summary["usual_steps_per_s"], 3)
    watched: Result | None = msgspec.convert(agents.get("stragglers"), Result | None)
    conditions = open_conditions(summary, job, watched, has_ended=ending is not None)
    problems = [KINDS[it.kind].phrase for it in conditions]
    # Before the first step, groups are missing only because they are still starting.
    if is_stepping and summary["step"]:
        problems = _shortfalls(summary, speed_share) + problems
    word, tone = word_and_tone(summary, job, states, ending)
    if conditions:
        tone = Tone.BAD
    elif problems:
        tone = Tone.BUSY
    headline = word
    if problems:
        headline = f"{'DEGRADED' if is_stepping else word}: {', '.join(problems)}"
    nodes = summary["nodes"]
    if is_stepping and nodes and nodes["most"] <= nodes["now"] < nodes["max"]:
        # The job has never had more nodes, and its range may be wider than the cluster.
        sizes = f"{nodes['now']:,} of {nodes['max']:,} nodes"
        headline += f"; on {sizes}" if problems else f" on {sizes}"
    has_last_step = 0 < last_step < LAST_STEP_MAX and summary["step"] <= last_step
    done_in_s = None
    if has_last_step and is_stepping and summary["steps_per_s"]:
        done_in_s = round((last_step - summary["step"]) / summary["steps_per_s"])
    return {
        "script": agents.get("script", ""),
        "started_at": agents.get("started_at") or job["pace"]["time"]["began_at"] or None,
        "headline": headline,
        "tone": tone.value,
        "is_degraded": bool(problems),
        "conditions": [
            {"kind": it.kind.value, "phrase": KINDS[it.kind].phrase, "text": it.text}
            for it in conditions
        ],
        "stragglers": None
        if watched is None
        else {**agents["stragglers"], "limits": wording.limits(watched)},
        "speed_share": speed_share,
        "last_step": last_step if has_last_step else None,
        # Programs that follow the manual of release 0.10 read this name for "step".
        "script_step": summary["step"],
        "done_in_s": done_in_s,
        "ending": ending,
    }


def open_conditions(
    summary: Job, job: Job, watched: Result | None, *, has_ended: bool
) -> list[Condition]:
    """Return the conditions that the agents report, and those that the lighthouse finds."""
    texts = dict(summary["memory"]["conditions"]) if summary["memory"] else {}
    if summary["diverged"]:
        texts[ConditionKind.DIVERGED.value] = about_divergence(summary["diverged"])
    if count := summary["aborts_in_a_row"]:
        abort = summary["last_abort"]
        texts[ConditionKind.STEPS_ABORT.value] = (
            f"{count} attempts at step {abort['step']:,} have aborted in a row: {abort['why']}"
        )
    if summary["loss_nonfinite_since"] is not None:
        is_checked = (
            job.get("agents", {}).get("checks_weights") and ConditionKind.DIVERGED not in texts
        )
        texts[ConditionKind.LOSS_NOT_FINITE.value] = _about_loss(summary, is_checked=is_checked)
    # No heartbeat reports whether the final save of a finished job has succeeded.
    if summary["save_failure"] and summary["state"] != OverallState.FINISHED:
        why = f"the latest checkpoint was not written: {summary['save_failure']}"
        texts[ConditionKind.WRITES_FAIL.value] = why
    # The speed of a job that has ended is no problem any more.
    if not has_ended and summary["state"] != OverallState.FINISHED:
        for kind, text in speed_conditions(summary["slowdown"], watched, summary["job"]).items():
            texts[kind.value] = text
    return [Condition(kind, texts[kind.value]) for kind in ConditionKind if kind.value in texts]


def _about_loss(summary: Job, *, is_checked: bool) -> str:
    """Describe a loss that stays NaN. If saves are checked, a later one shows the weights' state."""
    since = summary["loss_nonfinite_since"]
    text = f"the loss has been NaN or infinite since step {since:,}"
    saved_step = (summary["memory"] or {}).get("step") or 0
    if is_checked and saved_step > since:
        return (
            f"{text}, but the weights were finite at step {saved_step:,}, so the job continues. "
            "The script may report a running mean that one overflow has spoiled"
        )
    return f"{text} (`everstep help diverged`)"


def _shortfalls(summary: Job, speed_share: float | None) -> list[str]:
    """Return a phrase each for missing groups, missing nodes and a low speed."""
    shortfalls = []
    if summary["state"] == OverallState.TRAINING and summary["training"] < summary["wanted"]:
        shortfalls.append(f"{summary['training']} of {summary['wanted']} groups")
    if (nodes := summary["nodes"]) and nodes["now"] < nodes["most"]:
        shortfalls.append(f"{nodes['now']:,} of {nodes['most']:,} nodes")
    slow_below = MENTIONED_SHARE if shortfalls else DEGRADED_SHARE
    if speed_share is not None and speed_share < slow_below:
        shortfalls.append(f"{100 * speed_share:.0f} % of the usual speed")
    return shortfalls


def _ending(summary: Job, job: Job, states: Collection[GroupState]) -> dict[str, str] | None:
    """Return how the job has ended, or None while a group or an agent of it may continue."""
    ending = _ending_of_workers(summary, job, states)
    agents = job.get("agents", {})
    if ending is None or ending["outcome"] == "failed":
        return ending
    if agents.get("why_not_stored"):
        return {"outcome": "failed", "why": agents["why_not_stored"]}
    # A stop is reported at once, since the scheduler may kill the lighthouse during the write.
    return None if ending["outcome"] == "finished" and summary["is_storing"] else ending


def _ending_of_workers(
    summary: Job, job: Job, states: Collection[GroupState]
) -> dict[str, str] | None:
    agents = job.get("agents", {})
    if agents.get("connected") or summary["training"]:
        return None
    # If the job was hanging when it was stopped, the reason says where.
    stall = f"; before that, {agents['last_stall']}" if agents.get("last_stall") else ""
    if agents.get("is_stopped"):
        return {"outcome": "stopped", "why": f"an operator has stopped it{stall}"}
    # The name of the group whose agent ended last.
    last_group = agents.get("ended_last")
    if last_group is None:
        # The job had no agents, or the last one went without a report. So only the members' reports
        # can show an end.
        is_finished = summary["state"] == OverallState.FINISHED
        return {"outcome": "finished", "why": ""} if is_finished else None
    # The job's outcome is that of this group.
    last = agents["groups"][last_group]
    if last["exit_code"] == CODE_DRAINED:
        return {"outcome": "stopped", "why": last["why"] + stall}
    if last["exit_code"] == CODE_OK:
        # A script also exits with 0 when its group is drained.
        if have_all_left(states):
            why = "its workers have left" if last_group == WORLD else "its last group has left"
            return {"outcome": "stopped", "why": why}
        return {"outcome": "finished", "why": ""}
    why = last["why"] if last_group == WORLD else f"group {last_group}: {last['why']}"
    has_quorum_left_on_purpose = job["ended"]
    if has_quorum_left_on_purpose:
        why = f"the other groups had left intentionally; {why}"
    return {"outcome": "failed", "why": why}
