"""Describes where in its script a job or a group has stalled, and whether that may be on purpose.

Members report their current line of the script in heartbeats. For a script without a Manager, the
agents report it (node_registry.py) in a *stall*, a period without optimizer steps. Two of a stall's
flags decide whether it is shown as a hang:

- "is_busy": a rank still computes or does I/O, as in a validation. That is excused for BUSY_S.
- "has_no_limit": no step has been made yet, and no earlier attempt shows how long the first one may
  take. That is never a hang.
"""

from collections.abc import Mapping
from typing import Any

from everstep.core.hangs.learning import WARM_UP
from everstep.core.status.advice import Advice, advice, as_entries
from everstep.core.status.group_tracker import GroupRecord, GroupState
from everstep.core.status.overall_state import OverallState
from everstep.core.status.stall_time import stall_limit_s
from everstep.core.status.usual_speed import expected_steps_per_s
from everstep.core.types import STEPS_ENOUGH

# A group that makes no progress for this long in its first steps is shown as hanging.
FIRST_STEPS_S = 5.0
# If ranks make no step but are busy, the job is stalled only after this time.
BUSY_S = 300.0
# Until the length of a job's steps is known, one may take this long.
FIRST_STEP_MAX_S = 600.0

# This is one of the `jobs` in /api/v1/status.
Job = Mapping[str, Any]
# This is an entry within a Job: a member, an agent's report, or a stall.
Row = Mapping[str, Any]


def of_group(
    record: GroupRecord, member: Row | None, agent_report: Row, restart: Advice | None, at: float
) -> dict[str, object]:
    """Return the entries to override in a group's row if it is stalled, and otherwise {}.

    `restart` is the command that restarts the group, if there is one.
    """
    remedy = advice("`", restart, "` restarts it") if restart else "restart its process"
    stall = agent_report.get("stall")
    if stall is not None and _is_hang(stall):
        return {
            "state": "stalled",
            "since": round(at - stall["for_s"], 3),
            "is_well": False,
            "why": stall["where"],
            **as_entries(advice("unless that is a long validation or upload, ", remedy)),
            "stacks": stall["stacks"],
        }
    if stall is not None and stall["has_no_limit"] and member is None:
        return {"why": _sentence(stall), "stacks": stall["stacks"]}
    # No agent reports a hang. That leaves one case: the group waits to join the others, which it
    # can do only between steps, but its script is still computing.
    is_joining = record.state in (GroupState.WAITING, GroupState.STARTING, GroupState.RECOVERING)
    if member is None or not is_joining or member["activity"] != "computing":
        return {}
    # The group may have been evicted for being stuck, while its process is still alive.
    if record.is_left_behind:
        then = "it catches up if it makes progress again, and is killed at --stuck-kill-timeout otherwise"
        return {"why": record.failure, **as_entries(advice(then, ". If it hangs, ", remedy))}
    # A process needs STEPS_ENOUGH steps before the limit for a stuck member applies to it.
    steps = "its first steps" if member["steps"] < STEPS_ENOUGH else "a step"
    if member["activity_s"] < FIRST_STEPS_S:
        return {"why": f"it is in {steps}", "next": "it joins the others when that is done"}
    where = _place_clause(member, separator=", ")
    return {
        "why": f"it hangs in {steps}{where}, for {member['activity_s']:.0f} s so far",
        **as_entries(
            advice("if it is only compiling there, it joins when that is done. Otherwise ", remedy)
        ),
    }


def of_member(member: Row, job: Job, restart: Advice | None, at: float) -> dict[str, object]:
    """Return the entries to override in the row of a member that stalls the job, or else {}."""
    if not job["pace"]["stalls"]["current_s"] or member["activity"] == "waiting":
        return {}
    remedy = advice("`", restart, "` restarts it") if restart else "restart its process"
    return {
        "state": "stalled",
        "since": round(at - job["pace"]["step_s_ago"], 3),
        "is_well": False,
        "why": f"its step takes far longer than usual{_place_clause(member, separator=', ')}",
        **as_entries(advice("if it does not continue by itself, ", remedy)),
    }


def _may_be_in_long_first_step(job: Job) -> bool:
    """Return whether the members make their first steps, and none waits longer than it computed.

    The first WARM_UP steps of a process may include compilation. The job must have made a step.
    """
    silence_s = job["pace"]["step_s_ago"]
    members = _members(job)
    are_new = bool(members) and all(row.get("steps", WARM_UP) < WARM_UP for row in members)
    if not are_new or silence_s >= FIRST_STEP_MAX_S:
        return False
    # A member computes after the last step, and then waits. If it has waited for more than half of
    # the silence, another member takes over twice as long for the same work, and may hang.
    return all(row["activity"] != "waiting" or row["activity_s"] < silence_s / 2 for row in members)


def _who_holds_up(job: Job) -> str:
    """Return a clause that names the group which holds up a stalled job, or "" if none is known.

    The culprit is the first member that is not waiting for others. An example of the clause is
    ": the others wait for group 2 at train.py:17".
    """
    members = _members(job)
    not_waiting = [row for row in members if row["activity"] != "waiting"]
    if not not_waiting:
        return ""
    culprit = not_waiting[0]
    name = culprit["replica_id"]
    where = _place_clause(culprit, separator=" ")
    if culprit["section"]:
        where += f" (in {culprit['section']})"
    if len(not_waiting) < len(members):
        return f": the others wait for group {name}{where}"
    # No member waits, so none is to blame. Say only where the first one is.
    return f": group {name} is{where}" if culprit.get("place") else ""


def of_members(job: Job) -> str:
    """Say for how long and where the members are stalled, or return "" if they step as usual."""
    silence_s = job["pace"]["step_s_ago"]
    usual_steps_per_s = expected_steps_per_s(job["pace"])
    if silence_s is None or silence_s <= stall_limit_s(usual_steps_per_s):
        return ""
    if not usual_steps_per_s and _may_be_in_long_first_step(job):
        return ""
    return f"no step for {silence_s:.0f} s{_who_holds_up(job)}"


def of_agents(job: Job) -> tuple[str, bool]:
    """Describe a stall that agents report or return "", and say whether it is a hang."""
    stalls = _stalls(job)
    if hangs := [stall for stall in stalls if _is_hang(stall)]:
        return _sentence(hangs[0]), True
    return _sentence(stalls[0]) if stalls else "", False


def is_busy(state: OverallState, job: Job) -> bool:
    """Return whether the job may be without steps on purpose: it starts, validates or saves.

    `state` is the job's state in its summary. alarms.py waits longer before it reports a busy job.
    """
    if state is OverallState.STARTING:
        return True
    if state is OverallState.STOPPING:
        return not job["waits"]
    if state is OverallState.WAITING:
        members_report_steps = job["pace"]["step_s_ago"] is not None
        agents_report_steps = bool(job.get("agents", {}).get("pace"))
        has_begun = members_report_steps or agents_report_steps
        # A wait before the first step is part of the start, unless the job waits for absent groups
        # that may hold its state. "missed" lists those.
        return not has_begun and not job["missed"]
    if state is OverallState.NOT_TRAINING:
        # The job is busy only if no agent or member has come yet, so that it is still starting.
        return not job.get("agents", {}).get("groups") and job["pace"]["step_s_ago"] is None
    if any(stall["is_busy"] for stall in _stalls(job)):
        return True
    return any(map(_may_take_long, _members(job)))


def _may_take_long(member: Row) -> bool:
    """Return whether the member does something that may take longer than a usual step.

    That is one of its first steps, a section that the script has named, or an activity other than
    computing and waiting, such as evaluating.
    """
    if member["activity"] == "waiting":
        return False
    is_warming_up = member.get("steps", STEPS_ENOUGH) < STEPS_ENOUGH
    return is_warming_up or bool(member["section"]) or member["activity"] != "computing"


def _stalls(job: Job) -> list[Row]:
    """Return the stalls that agents report, at most one for each group."""
    reports = job.get("agents", {}).get("groups", {}).values()
    return [report["stall"] for report in reports if report["stall"]]


def _members(job: Job) -> list[Row]:
    return [
        row for row in job["members"] if row["connected"] and row["state"] in ("member", "leaving")
    ]


def _place_clause(member: Row, separator: str) -> str:
    return f"{separator}at {member['place']}" if member.get("place") else ""


def _is_hang(stall: Row) -> bool:
    if stall["has_no_limit"]:
        return False
    return not stall["is_busy"] or bool(stall["for_s"] >= BUSY_S)


def before_first_step(for_s: float, where: str) -> str:
    """Say where the ranks are while nobody knows how long their first step may take."""
    return (
        f"no optimizer step seen in the first {for_s:.0f} s: {where}. "
        "Steps in child processes, as under mp.spawn, are not counted"
    )


def _sentence(stall: Row) -> str:
    if stall["has_no_limit"]:
        return before_first_step(stall["for_s"], stall["where"])
    return f"no step for {stall['for_s']:.0f} s: {stall['where']}"
