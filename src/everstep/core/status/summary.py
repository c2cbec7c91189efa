"""Builds the summary of a job from its raw status and events, to answer an operator's questions.

Does it train, how fast, who is missing, why, and what happens next? The web page and the commands
`everstep status`, `top` and `why` show this summary and nothing else, so they never disagree.

The summary has two sources. The *chronicle* (chronicle.py) has a record for each group, built from
the events. The raw status, called `job` here, is the lighthouse's present state. Its less obvious
entries are:

    members   a row for each process that has connected, whether or not it is in the quorum
    agents    what the agents have reported (node_book.py)
    pace      the job's step, speed, loss and checkpoints (core/lighthouse/pace.py)
    missed    the absent groups that the job waits for, because they may hold its state
    waits     a text that says what the job is waiting for, or ""
    choice    a text that asks the operator which of several rival states to keep, or ""
"""

from collections.abc import Mapping
from typing import Any

import msgspec

from everstep.core.commands import option_words
from everstep.core.restarts.restart_events import CODE_DRAINED, CODE_OK
from everstep.core.status import standstill
from everstep.core.status.advice import Advice, advice, as_entries, restart_command
from everstep.core.status.chronicle import WELL_STATES, Chronicle, GroupRecord, GroupState
from everstep.core.status.condition import condition
from everstep.core.status.ledger import JobTime
from everstep.core.types import natural_key

INCIDENTS_MAX = 30
TIMELINE_MAX = 30
# A job is stalled if the time since its last step exceeds both STALLED_S and STALLED_FACTOR times
# the usual duration of a step.
STALLED_S = 10.0
STALLED_FACTOR = 10.0
DEAD_STATES = (GroupState.FAILED, GroupState.RESTARTING)
# These are the counters of a recovery, each with the words that people see.
RECOVERY_COUNTERS = (("retries", "retries"), ("digest_errors", "digest errors"))

# This is one of the `jobs` in /api/v1/status, or a row of it.
Job = Mapping[str, Any]


def summary(
    job_id: str, job: Job, chronicle: Chronicle, at: float, rows_max: int | None = None
) -> dict[str, object]:
    """Return the summary of a job as plain JSON values.

    `at` is the current Unix time. At most `rows_max` groups are listed, and those in trouble are
    preferred.
    """
    present = {row["replica_id"]: row for row in job["members"] if row["connected"]}
    missed = {row["group"]: row for row in job["missed"]}
    # The events do not tell everything, so correct the chronicle's states from the raw status.
    chronicle.reconcile(_known_states(job, present, chronicle), at)
    # The groups in trouble come first, so that the cut at `rows_max` keeps them.
    records = sorted(
        _groups_of(chronicle), key=lambda r: (r.state in WELL_STATES, natural_key(r.name))
    )
    shown = sorted(records[:rows_max], key=lambda r: natural_key(r.name))
    rows = []
    for record in shown:
        member = present.get(record.name)
        # The overrides replace entries of the default row, mostly its reason and its advice.
        default_row = _row(record, member, job_id, job)
        if record.name in missed:
            overrides = _missed_group_entries(missed[record.name], record, job, at)
        elif member is not None and (why_kept_out := member.get("kept_out_for")):
            next_advice = ("it waits; the job goes on without it",)
            overrides = {"why": why_kept_out, **as_entries(next_advice)}
        else:
            report = _agent_report(job, record.name)
            restart = restart_command(job_id, record.name) if report.get("can_restart") else None
            overrides = standstill.of_group(record, member, report, restart, at)
        rows.append(default_row | overrides)
    # `training` and `wanted` are the numbers in "3 of 4 groups". A group that has left or finished
    # is no longer wanted. A RUNNING group, whose script has no Manager, counts in neither number.
    uncounted = (GroupState.RUNNING, GroupState.LEFT, GroupState.FINISHED)
    wanted = [record for record in records if record.state not in uncounted]
    training = sum(record.state in (GroupState.TRAINING, GroupState.LEAVING) for record in records)
    state, why = _job_state(job, records, training)
    pace = dict(_pace_of(job))
    # The pace's "history" is the points of a graph, which `history()` returns separately.
    del pace["history"]
    job_time = JobTime(**pace.pop("time"))
    # The members have accounted for the time up to `job_time.until`. The time since then counts as
    # lost only while the job stands still.
    until = job_time.until if state in ("training", "finished") else at
    newest_incidents = list(reversed(chronicle.incidents))[:INCIDENTS_MAX]
    entries = {
        "job": job_id,
        "at": round(at, 3),
        "state": state,
        "why": why,
        "slow": [{"group": name, "why": why_slow} for name, why_slow in job["slow"].items()],
        "training": training,
        "wanted": max(len(wanted), job["expected_groups"]) if state != "finished" else 0,
        **_goodput_entries(job_time, until),
        "is_busy": standstill.is_busy(state, job),
        "resumed": msgspec.to_builtins(chronicle.resumed),
        **pace,
        "known": len(records),
        "excluded_nodes": job["excluded_nodes"],
        "groups": rows,
        "incidents": [
            {
                "at": incident.at,
                "group": incident.group,
                "text": incident.sentence,
                "log": incident.log,
                "is_ordered": incident.is_ordered,
            }
            for incident in newest_incidents
        ],
        "incidents_since": chronicle.began_at,
    }
    return entries | condition(entries, job, {record.state for record in records})


def _goodput_entries(job_time: JobTime, until: float) -> dict[str, object]:
    if not job_time.began_at:
        return {"goodput": None, "lost": {}, "wall_s": 0.0, "lost_s": 0.0}
    wall_s = max(0.0, until - job_time.began_at)
    goodput = job_time.goodput(until)
    return {
        "goodput": round(goodput, 4),
        "lost": {cause: round(part, 4) for cause, part in job_time.lost(until).items()},
        "wall_s": round(wall_s, 1),
        "lost_s": round(wall_s * (1 - goodput), 1),
    }


def _pace_of(job: Job) -> Job:
    """Return the pace that members report or, for a script without a Manager, that agents see."""
    seen_by_agents: Job | None = job.get("agents", {}).get("pace")
    members_report_it = job["pace"]["step_s_ago"] is not None
    return job["pace"] if members_report_it or seen_by_agents is None else seen_by_agents


def history(job: Job) -> object:
    """Return the points of the graph of the job's speed and loss."""
    return _pace_of(job)["history"]


def _agent_report(job: Job, name: str) -> Job:
    """Return what the group's agents have reported (node_book.py), which may be nothing."""
    report: Job = job.get("agents", {}).get("groups", {}).get(name, {})
    return report


def _groups_of(chronicle: Chronicle) -> list[GroupRecord]:
    """Return the groups' records.

    The group "" stands for a job without replica groups. If its nodes have since become replica
    groups, it remains as a FINISHED record beside theirs, and is left out here.
    """
    records = list(chronicle.groups.values())
    if len(records) == 1:
        return records
    return [record for record in records if record.name or record.state is not GroupState.FINISHED]


def _known_states(job: Job, present: Job, chronicle: Chronicle) -> dict[str, GroupState]:
    """Return the groups' states from the raw status, where they should override the events.

    `present` has the rows of the connected groups, by name.
    """
    missed = dict.fromkeys(row["group"] for row in job["missed"])
    # Each loop overrides the loops before it. A group that ends up with None is left out of the
    # result, and so keeps its state from the events.
    states: dict[str, GroupState | None] = {}
    for name in missed:
        # If the events show the group as dead, keep that state, which tells more than SILENT.
        if name not in chronicle.groups or chronicle.groups[name].state not in DEAD_STATES:
            states[name] = GroupState.SILENT
    for name, report in job.get("agents", {}).get("groups", {}).items():
        if name in chronicle.groups and name not in missed:
            states[name] = _state_by_agents(report, chronicle.groups[name].state)
    for row in job["strangers"]:
        is_rival = job["choice"] and row.get("is_training")
        states[row["group"]] = GroupState.RIVAL if is_rival else GroupState.WAITING
    for name, row in present.items():
        if name not in missed and not job["ended"]:
            states[name] = _state_of(row)
    return {name: state for name, state in states.items() if state is not None}


def _state_by_agents(report: Job, by_events: GroupState) -> GroupState | None:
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


def _missed_group_entries(
    missed: Job, record: GroupRecord, job: Job, at: float
) -> dict[str, object]:
    """Return what a group's row says while the job waits for that group."""
    why = "it may hold the job's state, so the job waits for it"
    row: dict[str, object] = {
        "since": round(at - missed["for_s"], 3),
        "why": f"{why} ({record.failure})" if record.failure else why,
    }
    # If the lighthouse itself has only just begun, a group's silence proves nothing yet.
    if job.get("has_just_begun") and record.state is GroupState.SILENT:
        row |= {"state": "expected", "why": "it has not reached the new lighthouse yet"}
    if record.state is not GroupState.RESTARTING:
        row |= as_entries((missed["next"],))
    return row


def _state_of(row: Job) -> GroupState | None:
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


def _job_state(job: Job, records: list[GroupRecord], training: int) -> tuple[str, str]:
    """Return the job's state in a word, and the reason for it."""
    if job["ended"] or (records and all(record.state is GroupState.FINISHED for record in records)):
        return "finished", ""
    if job["waits"]:
        return "waiting", job["waits"]
    if job["choice"]:
        return "training", job["choice"]
    if training:
        if stall := stall_of_members(job):
            return "stalled", stall
        missing = job["expected_groups"] - len(records)
        if missing > 0:
            return "training", f"groups that have not come: {missing} of {job['expected_groups']}"
        return "training", ""
    if any(record.state is GroupState.RUNNING for record in records):
        return standstill.of_plain_job(job)
    on_their_way = (GroupState.STARTING, GroupState.RECOVERING, GroupState.WAITING)
    if any(record.state in on_their_way for record in records):
        return "starting", "no group has begun its first step yet"
    return "not training", "no group is training any more" if records else "no group has come yet"


def stall_of_members(job: Job) -> str:
    """Say for how long and where the members stand still, or return "" if they step as usual."""
    silence_s = job["pace"]["step_s_ago"]
    usual_steps_per_s = job["pace"]["usual_steps_per_s"]
    learned_limit_s = STALLED_FACTOR / usual_steps_per_s if usual_steps_per_s else 0.0
    if silence_s is None or silence_s <= max(STALLED_S, learned_limit_s):
        return ""
    return f"no step for {silence_s:.0f} s{standstill.who_holds_up(job)}"


def _has_agent(record: GroupRecord, job: Job) -> bool:
    rendezvous = job["rendezvous"].get(record.name)
    return rendezvous is not None and rendezvous["nodes"] > 0 and not rendezvous["closed"]


def _row(record: GroupRecord, member: Job | None, job_id: str, job: Job) -> dict[str, object]:
    """Return a group's row. `member` is its row in the raw status, if it is connected."""
    rendezvous = job["rendezvous"].get(record.name, {})
    host = _host(record, member, rendezvous.get("machines", []))
    doing = ""
    if member is not None:
        doing = member["section"] or member["activity"]
    report = _agent_report(job, record.name)
    step = report.get("step") or record.step
    next_advice = _how_to_start(record, job_id, job) or (_what_next(record, member, job),)
    return {
        "name": record.name,
        "state": record.state.value,
        "is_well": record.state in WELL_STATES,
        "since": round(record.since, 3),
        "host": host,
        # Show the job's step for all groups that train. They are at the same step, but their own
        # heartbeats are up to half a second old, and would differ.
        "step": job["pace"]["step"] if record.state is GroupState.TRAINING else step,
        "doing": doing,
        "restarts": record.restarts,
        "restarts_max": record.restarts_max or rendezvous.get("restarts_max", 0),
        "failure": record.failure,
        "failed_at": round(record.failed_at, 3),
        "log": record.log,
        "has_last_words": bool(record.last_words),
        "has_agent": _has_agent(record, job),
        "can_restart": bool(report.get("can_restart")),
        "is_given_up": record.state is GroupState.FAILED and report.get("exit_code") is not None,
        "why": _why(record, job),
        **as_entries(next_advice),
        "turns": [
            [round(at, 1), state.value] for at, state in list(record.timeline)[-TIMELINE_MAX:]
        ],
    }


def _host(record: GroupRecord, member: Job | None, machines: list[str]) -> str:
    """Return where a group runs. `gpu01 +3` means on gpu01 and on three more machines."""
    if len(machines) > 1:
        return f"{machines[0]} +{len(machines) - 1}"
    if machines:
        return machines[0]
    if record.host or member is None:
        return record.host
    return str(member["host"])


def _why(record: GroupRecord, job: Job) -> str:
    """Return why the group is not training, or "" if there is nothing to explain."""
    match record.state:
        case GroupState.FAILED | GroupState.RESTARTING | GroupState.SILENT:
            return record.failure or record.why
        case GroupState.WAITING:
            return job["choice"] or job["waits"] or "it is ready"
        case GroupState.RIVAL:
            return f"it trains apart from the others: {job['choice']}"
        case GroupState.STARTING:
            failed = f"it failed ({record.failure}), and " if record.failure else ""
            return f"{failed}its processes are loading; its first step has not begun"
        case GroupState.RECOVERING:
            return "it copies the model's state from the groups that train"
        case GroupState.LEAVING | GroupState.LEFT:
            return _agent_report(job, record.name).get("why") or "it was asked to leave"
    return ""


def _how_to_start(record: GroupRecord, job_id: str, job: Job) -> Advice | None:
    """Return advice on how to start a failed group, if it is given up or its agent is gone."""
    report = _agent_report(job, record.name)
    if record.state is not GroupState.FAILED:
        return None
    if record.agent_action:
        # The agent has decided, and the group is FAILED instead of RESTARTING. So it was given up.
        return _how_to_start_given_up(record, job_id, report)
    if _has_agent(record, job):
        # The agent may still restart the group.
        return None
    if not report:
        # Only an agent's report tells the command that starts the group.
        return None
    gone = "no `everstep run` looks after it: if nothing else starts it again, run this"
    return advice(gone, " on its node or on another: `", report["command"], "`")


def _how_to_start_given_up(record: GroupRecord, job_id: str, report: Job) -> Advice:
    """Return advice on how to start a group that its agent has given up. It reads like this:

    `everstep run` does not start it again (REASON). Fix the cause. Then run `everstep restart ...`.
    Or, at least a minute after the failure, run this on its node or on another: `everstep run ...`
    """
    options = option_words(rdzv_id=job_id, replica_group_id=record.name)
    # The command is cut in two where `--lighthouse` is inserted when it is shown (advice.py).
    command = report.get("command") or ("everstep run ", f" {options} SCRIPT")
    then: Advice = ("Then",)
    if report.get("can_restart"):
        then = advice("Then run `", restart_command(job_id, record.name), "`. Or")
    # The group's rendezvous stays closed for a minute (`closed_kept_s` in rendezvous_nodes.py), so
    # the advice says to wait that long.
    return advice(
        f"`everstep run` does not start it again ({record.agent_action}). Fix the cause. ",
        then,
        ", at least a minute after the failure, run this on its node or on another: `",
        command,
        "`",
    )


def _what_next(record: GroupRecord, member: Job | None, job: Job) -> str:
    """Return what happens next to the group by itself, or what the operator should do."""
    match record.state:
        case GroupState.FAILED if _has_agent(record, job):
            return "`everstep run` is cleaning up, and will then say whether it restarts the group"
        case GroupState.FAILED:
            return (
                "no `everstep run` looks after it: if nothing else starts it again, repeat the "
                "command that started it, on its node or on another"
            )
        case GroupState.RESTARTING:
            return f"`everstep run` starts it again: {record.agent_action}"
        case GroupState.SILENT:
            return "if it does not answer, the others go on without it"
        case GroupState.STARTING:
            return "it joins the others when its script begins the first step"
        case GroupState.WAITING if not job["waits"] and not job["choice"]:
            return "it enters at the next step boundary"
        case GroupState.RECOVERING if member is not None and member["recovery"]:
            return progress(member["recovery"])
        case GroupState.LEFT:
            return "nothing; start it again if you want it back"
    return ""


def progress(recovery: Mapping[str, Any]) -> str:
    """Describe a member's recovery in one phrase, whether or not it has ended.

    An example is `512 of 1074 MB, 431 MB/s, from 0#1, 1#2`. It ends with the members that send the
    state, each as its group's name and incarnation.
    """
    done_mb = recovery["done_bytes"] / 1e6
    total_mb = recovery["total_bytes"] / 1e6
    mb_per_s = recovery["bytes_per_s"] / 1e6
    donors = ", ".join(recovery["donors"]) or "nobody"
    if not total_mb:
        return f"asking {donors} for the state"
    digits = 0 if total_mb >= 100 else 2
    words = [
        f"{done_mb:.{digits}f} of {total_mb:.{digits}f} MB",
        f"{mb_per_s:.0f} MB/s",
        f"from {donors}",
    ]
    words += [f"{label} {recovery[name]}" for name, label in RECOVERY_COUNTERS if recovery[name]]
    return ", ".join(words)
