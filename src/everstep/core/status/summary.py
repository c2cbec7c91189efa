"""What a person asks of a job, in that order: does it train, how fast, who is missing, why, and what happens next?

The page, `everstep status`, `top` and `why` show this and nothing else, so that they never disagree.
"""

from collections.abc import Mapping
from typing import Any

from everstep.core.commands import everstep_command
from everstep.core.status.chronicle import WELL, Chronicle, GroupRecord, GroupState
from everstep.core.status.ledger import JobTime
from everstep.core.types import natural_key

INCIDENTS_MAX = 30
TURNS_MAX = 30
STALLED_S = 10.0  # without a step, and STALLED_FACTOR of its usual ones
STALLED_FACTOR = 10.0
DEAD = (GroupState.FAILED, GroupState.RESTARTING)
COUNTS = (("retries", "retries"), ("digest_errors", "digest errors"))

Job = Mapping[str, Any]  # as in /api/v1/status, under `jobs`


def summary(
    job_id: str, job: Job, chronicle: Chronicle, at: float, rows_max: int | None = None
) -> dict[str, object]:
    """Plain JSON values. `at`: the time now, in the chronicle's terms. Shows at most
    `rows_max` groups, those in trouble rather than others."""
    present = {row["replica_id"]: row for row in job["members"] if row["connected"]}
    missed = {row["group"]: row for row in job["missed"]}
    states: dict[str, GroupState | None] = {
        name: GroupState.SILENT
        for name in missed
        # The events may know better how it has failed.
        if name not in chronicle.groups or chronicle.groups[name].state not in DEAD
    }
    states |= {row["group"]: GroupState.WAITING for row in job["strangers"]}
    states |= {name: _state_of(row) for name, row in present.items() if name not in missed}
    chronicle.agree({name: state for name, state in states.items() if state is not None}, at)
    records = sorted(
        chronicle.groups.values(), key=lambda r: (r.state in WELL, natural_key(r.name))
    )
    shown = sorted(records[:rows_max], key=lambda r: natural_key(r.name))
    rows = [_row(record, present.get(record.name), job_id, job) for record in shown]
    for row, record in zip(rows, shown, strict=True):
        if record.name in missed:
            row |= _of_a_missed_group(missed[record.name], record, at)
        elif why_out := present.get(record.name, {}).get("kept_out_for"):
            row |= {"why": why_out, "next": "it waits; the job goes on without it"}
    # RUNNING: no replica group
    uncounted = (GroupState.RUNNING, GroupState.LEFT, GroupState.FINISHED)
    wanted = [record for record in records if record.state not in uncounted]
    training = sum(record.state in (GroupState.TRAINING, GroupState.LEAVING) for record in records)
    word, why = _job_state(job, records, training)
    pace = dict(job["pace"])
    del pace["history"]
    time = JobTime(**pace.pop("time"))
    until = time.until if word in ("training", "finished") else at
    return {
        "job": job_id,
        "at": round(at, 3),
        "state": word,
        "why": why,
        "slow": [{"group": name, "why": why} for name, why in job["slow"].items()],
        "training": training,
        "wanted": max(len(wanted), job["expected_groups"]) if word != "finished" else 0,
        "goodput": round(time.goodput(until), 4) if time.began_at else None,
        "lost": {why: round(part, 4) for why, part in time.lost(until).items()}
        if time.began_at
        else {},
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
            }
            for incident in list(chronicle.incidents)[: -INCIDENTS_MAX - 1 : -1]
        ],
        "incidents_since": chronicle.began_at,
    }


def _of_a_missed_group(missed: Job, record: GroupRecord, at: float) -> dict[str, object]:
    """Return what a group's row says while the job waits for that group."""
    why = "it may hold the job's state, so the job waits for it"
    row: dict[str, object] = {
        "since": round(at - missed["for_s"], 3),
        "why": f"{why} ({record.failure})" if record.failure else why,
    }
    if record.state is not GroupState.RESTARTING:
        row["next"] = missed["next"]
    return row


def _state_of(row: Job) -> GroupState | None:
    """By the machine's word; None where the events know better."""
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
    """One word, and why."""
    if job["ended"] or (records and all(record.state is GroupState.FINISHED for record in records)):
        return "finished", ""
    if job["waits"]:
        return "waiting", job["waits"]
    if job["choice"]:
        return "training", job["choice"]
    if training:
        pace = job["pace"]
        silence_s, usual = pace["step_s_ago"], pace["usual_steps_per_s"]
        if silence_s is not None and silence_s > max(
            STALLED_S, STALLED_FACTOR / usual if usual else 0.0
        ):
            return "stalled", f"no step for {silence_s:.0f} s{_who_holds_up(job)}"
        missing = job["expected_groups"] - len(records)
        return (
            "training",
            f"groups that have not come: {missing} of {job['expected_groups']}"
            if missing > 0
            else "",
        )
    if any(record.state is GroupState.RUNNING for record in records):
        return "running", ""
    if any(
        record.state in (GroupState.STARTING, GroupState.RECOVERING, GroupState.WAITING)
        for record in records
    ):
        return "starting", "no group has begun its first step yet"
    return "not training", "no group is left that trains" if records else "no group has come yet"


def _who_holds_up(job: Job) -> str:
    """Whom the others wait for, where they wait."""
    members = [
        row for row in job["members"] if row["connected"] and row["state"] in ("member", "leaving")
    ]
    busy = [row for row in members if row["activity"] != "waiting"]
    if not busy or len(busy) == len(members):
        return ""
    doing = f" (in {busy[0]['section']})" if busy[0]["section"] else ""
    return f": the others wait for group {busy[0]['replica_id']}{doing}"


def _has_agent(record: GroupRecord, job: Job) -> bool:
    found = job["rendezvous"].get(record.name)
    return found is not None and found["nodes"] > 0 and not found["closed"]


def _row(record: GroupRecord, member: Job | None, job_id: str, job: Job) -> dict[str, object]:
    nodes = job["rendezvous"].get(record.name, {})
    machines = nodes.get("machines", [])
    more = f" +{len(machines) - 1}" if len(machines) > 1 else ""
    host = (
        machines[0] + more
        if machines
        else record.host or (member["host"] if member is not None else "")
    )
    return {
        "name": record.name,
        "state": record.state.value,
        "is_well": record.state in WELL,
        "since": round(record.since, 3),
        "host": host,
        # All that train are at one step; their heartbeats are up to half a second old.
        "step": job["pace"]["step"] if record.state is GroupState.TRAINING else record.step,
        "doing": member["section"] or member["activity"] if member is not None else "",
        "restarts": record.restarts,
        "restarts_max": record.restarts_max or nodes.get("restarts_max", 0),
        "failure": record.failure,
        "failed_at": round(record.failed_at, 3),
        "log": record.log,
        "has_last_words": bool(record.last_words),
        "has_agent": _has_agent(record, job),
        "why": _why(record, job),
        "next": _next(record, member, job_id, job),
        "turns": [[round(at, 1), state.value] for at, state in list(record.turns)[-TURNS_MAX:]],
    }


def _why(record: GroupRecord, job: Job) -> str:
    """It is not training."""
    match record.state:
        case GroupState.FAILED | GroupState.RESTARTING | GroupState.SILENT:
            return record.failure or record.why
        case GroupState.WAITING:
            return job["choice"] or job["waits"] or "it is ready"
        case GroupState.STARTING:
            failed = f"it failed ({record.failure}), and " if record.failure else ""
            return f"{failed}its processes load; its first step has not begun"
        case GroupState.RECOVERING:
            return "it copies the model's state from the groups that train"
        case GroupState.LEAVING | GroupState.LEFT:
            return "it was asked to leave"
    return ""


def _next(record: GroupRecord, member: Job | None, job_id: str, job: Job) -> str:
    """What happens by itself, or what to do."""
    # The page and the command line put the address that they use in the place of HOST:PORT.
    again = everstep_command(
        "run", "SCRIPT", lighthouse="HOST:PORT", rdzv_id=job_id, replica_group_id=record.name
    )
    match record.state:
        case GroupState.FAILED if record.then:
            mend = f"Fix the cause. Then, a minute after the failure or later, run there: `{again}`"
            return f"`everstep run` does not start it again ({record.then}). {mend}"
        case GroupState.FAILED if _has_agent(record, job):
            return "`everstep run` cleans up, and says then whether it starts it again"
        case GroupState.FAILED:
            return "no `everstep run` looks after it: if nothing else starts it again, start its script again"
        case GroupState.RESTARTING:
            return f"`everstep run` starts it again: {record.then}"
        case GroupState.SILENT:
            return "if it does not answer, the others go on without it"
        case GroupState.STARTING:
            return "it joins the others when its script begins the first step"
        case GroupState.WAITING if not job["waits"] and not job["choice"]:
            return "it enters at the next step boundary"
        case GroupState.RECOVERING if member is not None and member["recovery"]:
            return progress(member["recovery"])
        case GroupState.LEFT:
            return "nothing; start it again if it is to come back"
    return ""


def progress(recovery: Mapping[str, Any]) -> str:
    """A member's `recovery`, or one that has ended, as one phrase: `512 of 1074 MB, 431 MB/s, from 0#1, 1#1`."""
    done, total, rate = (
        recovery[name] / 1e6 for name in ("done_bytes", "total_bytes", "bytes_per_s")
    )
    if not total:
        return f"asking {', '.join(recovery['donors']) or 'nobody'} for the state"
    digits = 0 if total >= 100 else 2
    words = [f"{done:.{digits}f} of {total:.{digits}f} MB", f"{rate:.0f} MB/s"]
    words.append(f"from {', '.join(recovery['donors']) or 'nobody'}")
    words += [f"{said} {recovery[name]}" for name, said in COUNTS if recovery[name]]
    return ", ".join(words)
