"""Builds one group's row in a job's summary: its state, the reason, and what happens next.

summary.py calls `group_row` for each group that it lists. The functions here share these arguments:

    record   what the events have told of the group (group_tracker.py)
    job      the job's raw status, whose entries the header of summary.py explains
    member   the group's row in the raw status, or None if it is not connected
    report   what the group's agents have reported (node_registry.py)

The text about what happens next is an `Advice` (advice.py): a tuple of text pieces. It is cut
wherever a command in it needs options such as `--lighthouse`, which are inserted when it is shown:

    pieces   ("run `everstep restart 3 ", "` now")
    shown    run `everstep restart 3 --lighthouse node0:29400` now

A text without such a gap is a tuple of one piece. `advice(...)` concatenates strings and Advice.
`as_entries` turns an Advice into the row's entries "next" and "next_around_lighthouse".

In a job without replica groups, all workers count as one group, whose name is WORLD.
"""

from collections.abc import Mapping
from typing import Any

from everstep.core.commands import option_words
from everstep.core.job_mode import WORLD
from everstep.core.status import stall_descriptions
from everstep.core.status.advice import (
    Advice,
    advice,
    as_entries,
    how_to_start_again,
    quoted,
    restart_command,
)
from everstep.core.status.event_sentences import name_groups
from everstep.core.status.group_tracker import WELL_STATES, GroupRecord, GroupState
from everstep.core.status.restarts import attempts_of

TIMELINE_MAX = 30
# These are the counters of a recovery, each with the words that people see.
RECOVERY_COUNTERS = (("retries", "retries"), ("digest_errors", "checksum errors"))

# This is one of the `jobs` in /api/v1/status.
Job = Mapping[str, Any]
# This is the part of a Job that is about one group.
Row = Mapping[str, Any]


def group_row(
    record: GroupRecord, job_id: str, job: Job, at: float, *, member: Row | None, missed: Row | None
) -> dict[str, object]:
    """Return a group's row. `missed` is its entry in `job["missed"]`, if the job waits for it.

    `at` is the current Unix time.
    """
    default_row = _default_row(record, member, job_id, job)
    # The overrides replace entries of the default row, mostly its reason and its advice.
    if missed is not None:
        overrides = _missed_group_entries(missed, record, job, at)
    elif member is not None and (why_kept_out := member.get("kept_out_for")):
        next_advice = ("it is waiting; the job continues without it",)
        overrides = {"why": why_kept_out, **as_entries(next_advice)}
    else:
        overrides = _overrides_if_stalled(record, member, job_id, job, at)
    row = default_row | overrides
    pieces = row["next_around_lighthouse"]
    if isinstance(pieces, tuple) and job.get("lighthouse_options"):
        row["next"] = job["lighthouse_options"].join(pieces)
    return row


def after_the_end(row: Row, job: Job) -> dict[str, object]:
    """Return a group's row for a job that has ended. Its advice needs no running lighthouse."""
    if row["is_well"]:
        return dict(row)
    command = _agent_report(job, row["name"]).get("node_command")
    return {**row, **as_entries((how_to_start_again(command),))}


def _default_row(
    record: GroupRecord, member: Row | None, job_id: str, job: Job
) -> dict[str, object]:
    """Return every entry of a group's row, as it is if nothing special holds the group up."""
    rendezvous = job["rendezvous"].get(record.name, {})
    host = _host(record, member, rendezvous.get("machines", []))
    doing = ""
    if member is not None:
        doing = member["section"] or member["activity"]
    report = _agent_report(job, record.name)
    # The nodes of the group's rendezvous also know of restarts from before this lighthouse began.
    restarts = max(record.restarts, rendezvous.get("restarts", 0))
    next_advice = _how_to_start(record, job_id, job) or (_what_next(record, member, job),)
    return {
        "name": record.name,
        "state": record.state.value,
        "is_well": record.state in WELL_STATES,
        "since": round(record.since, 3),
        "host": host,
        "step": _step(record, job),
        "doing": doing,
        "restarts": restarts,
        "restarts_max": record.restarts_max if restarts else rendezvous.get("restarts_max", 0),
        "failure": record.failure,
        "failed_at": round(record.failed_at, 3),
        "failures_in_a_row": record.failures_in_a_row,
        "failing_since": round(record.failing_since, 3),
        "log": record.log,
        "has_last_words": bool(record.last_words),
        "has_agent": _has_agent(record, job),
        "can_restart": bool(report.get("can_restart")),
        # This key says that the group is no longer restarted.
        "is_given_up": record.state is GroupState.FAILED and report.get("exit_code") is not None,
        # The commands of release 0.10 read this key.
        "cannot_rejoin": False,
        "why": _why(record, job),
        **as_entries(next_advice),
        # The group's timeline: when it entered each state.
        "turns": [
            [round(at, 1), state.value] for at, state in list(record.timeline)[-TIMELINE_MAX:]
        ],
    }


def _step(record: GroupRecord, job: Job) -> int | None:
    """Return the step at which a group is, or at which it has stopped."""
    # Groups that train are at the job's step. Their own heartbeats are up to half a second old, and
    # would differ.
    if record.state in (GroupState.TRAINING, GroupState.LEAVING):
        return int(job["pace"]["step"])
    if (attempts := attempts_of(job)) is not None:
        return int(attempts["step"])
    # An agent counts the steps of a script without a Manager.
    counted: int | None = _agent_report(job, record.name).get("step")
    last_reported: int | None = job.get("group_steps", {}).get(record.name)
    return counted or record.step or last_reported


def _missed_group_entries(
    missed: Row, record: GroupRecord, job: Job, at: float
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
    # `missed["next"]` is the lighthouse's advice about the absent group. A group that is being
    # restarted keeps its default advice, which says that its agent starts it again.
    if record.state is not GroupState.RESTARTING:
        row |= as_entries((missed["next"],))
    return row


def _overrides_if_stalled(
    record: GroupRecord, member: Row | None, job_id: str, job: Job, at: float
) -> dict[str, object]:
    """Return what a group's row says if its script hangs or delays its join, and otherwise {}."""
    report = _agent_report(job, record.name)
    restart = restart_command(job_id, record.name) if report.get("can_restart") else None
    in_quorum = member if record.state is GroupState.TRAINING else None
    if in_quorum and (entries := stall_descriptions.of_member(in_quorum, job, restart, at)):
        turns = [[round(since, 1), state.value] for since, state in record.timeline]
        return entries | {"turns": [*turns[-TIMELINE_MAX:], [entries["since"], "stalled"]]}
    return stall_descriptions.of_group(record, member, report, restart, at)


def _agent_report(job: Job, name: str) -> Row:
    """Return what the group's agents have reported (node_registry.py), which may be nothing."""
    report: Row = job.get("agents", {}).get("groups", {}).get(name, {})
    return report


def _has_agent(record: GroupRecord, job: Job) -> bool:
    rendezvous = job["rendezvous"].get(record.name)
    return rendezvous is not None and rendezvous["nodes"] > 0 and not rendezvous["closed"]


def _host(record: GroupRecord, member: Row | None, machines: list[str]) -> str:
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
            # `choice` asks the operator which conflicting state to keep, and `waits` says what the
            # job waits for. Each is "" if it does not apply.
            return job["choice"] or job["waits"] or "it is ready"
        case GroupState.SPLIT_BRAIN:
            return f"it is training separately from the others: {job['choice']}"
        case GroupState.PLANNED_RESTART:
            return "an operator has discarded the job's state"
        case GroupState.STARTING if record.name != WORLD:
            failed = f"it failed ({record.failure}), and " if record.failure else ""
            return f"{failed}its processes are loading; its first step has not begun"
        case GroupState.RECOVERING:
            return "it is copying the model's state from the running groups"
        case GroupState.LEAVING | GroupState.LEFT:
            return _agent_report(job, record.name).get("why") or "it was asked to leave"
    return ""


def _how_to_start(record: GroupRecord, job_id: str, job: Job) -> Advice | None:
    """Return advice on how to start a failed group that no agent will restart."""
    report = _agent_report(job, record.name)
    if record.state is not GroupState.FAILED:
        return None
    if record.name == WORLD and not _has_agent(record, job):
        return (how_to_start_again(report.get("node_command")),)
    # `agent_action` is the agent's text about what it does after the failure: whether or not it
    # restarts the group. The text is "" until the agent has decided.
    if record.agent_action:
        # A group that is restarted has the state RESTARTING. This one is FAILED, so it is no longer
        # restarted.
        return _how_to_restart_manually(record, job_id, report)
    if _has_agent(record, job):
        # The agent may still restart the group.
        return None
    if not report:
        # Only an agent's report tells the command that starts the group.
        return None
    unmanaged = "no `everstep run` manages it: if nothing else restarts it, run this"
    return advice(unmanaged, " on its node or on another: ", quoted(report["command"]))


def _how_to_restart_manually(record: GroupRecord, job_id: str, report: Row) -> Advice:
    """Return advice on how to start a group that is no longer restarted. It reads like this:

    `everstep run` does not start it again (REASON). Fix the cause. Then run `everstep restart ...`.
    Or, at least a minute after the failure, run this on its node or on another: `everstep run ...`
    """
    options = option_words(rdzv_id=job_id, replica_group_id=record.name)
    # An agent reports the command that starts its group, as an Advice. Without a report, the user
    # sees `everstep run --lighthouse ... --rdzv-id ... --replica-group-id ... SCRIPT`.
    command_pieces = report.get("command") or ("everstep run ", f" {options} SCRIPT")
    then: Advice = ("Then",)
    if report.get("can_restart"):
        then = advice("Then run `", restart_command(job_id, record.name), "`. Or")
    # The group's rendezvous stays closed for a minute (`closed_kept_s` in rendezvous_nodes.py), so
    # the advice says to wait that long.
    return advice(
        f"`everstep run` will not restart it ({record.agent_action}). Fix the cause. ",
        then,
        ", at least a minute after the failure, run this on its node or on another: ",
        quoted(command_pieces),
    )


def _what_next(record: GroupRecord, member: Row | None, job: Job) -> str:
    """Return what happens next to the group by itself, or what the operator should do."""
    match record.state:
        case GroupState.RESTARTING if record.name == WORLD:
            return "the job is back when the restarted script makes a step"
        case GroupState.FAILED if _has_agent(record, job):
            return (
                "`everstep run` is cleaning up, and will then report whether it restarts the group"
            )
        case GroupState.FAILED:
            return (
                "no `everstep run` manages it: if nothing else restarts it, repeat the command "
                "that started it, on its node or on another"
            )
        case GroupState.RESTARTING:
            return f"`everstep run` is restarting it: {record.agent_action}"
        case GroupState.SILENT:
            return "if it does not answer, the others continue without it"
        case GroupState.PLANNED_RESTART if _has_agent(record, job):
            return "`everstep run` is restarting it"
        case GroupState.PLANNED_RESTART:
            return "no `everstep run` manages it: if nothing else restarts it, repeat its command"
        case GroupState.STARTING if record.name != WORLD:
            return "it joins the others when its script begins the first step"
        case GroupState.WAITING if not job["waits"] and not job["choice"]:
            return "it joins at the next step boundary"
        case GroupState.RECOVERING if member is not None and member["recovery"]:
            return progress(member["recovery"])
        case GroupState.LEFT:
            return "nothing; start it again if you want it back"
    return ""


def progress(recovery: Mapping[str, Any]) -> str:
    """Describe a member's recovery in one phrase, whether or not it has ended.

    An example is `512 of 1074 MB, 431 MB/s, from groups 0, 1`.
    """
    done_mb = recovery["done_bytes"] / 1e6
    total_mb = recovery["total_bytes"] / 1e6
    mb_per_s = recovery["bytes_per_s"] / 1e6
    donors = name_groups(recovery["donors"]) if recovery["donors"] else "nobody"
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
