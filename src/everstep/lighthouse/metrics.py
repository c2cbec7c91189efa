"""The jobs' metrics for Prometheus, as `/metrics` serves them.

Each metric has the job's name in the labels `job_id` and `job`. Use `job_id`: Prometheus sets `job`
to the target that it scrapes, and renames our label to `exported_job`.

A lighthouse remembers jobs and groups that have ended. They get no metrics about their current
state, such as `group_up`, since alerts would report them as down.
"""

from collections.abc import Iterator, Mapping
from types import SimpleNamespace
from typing import Any

from prometheus_client import generate_latest
from prometheus_client.core import CounterMetricFamily as Counter
from prometheus_client.core import GaugeMetricFamily as Gauge

from everstep.core.job_mode import JobMode
from everstep.core.status.conditions import ConditionKind
from everstep.core.status.group_tracker import GroupState
from everstep.core.status.overall_state import STEPPING_STATES, OverallState

UP_STATES = (GroupState.TRAINING, GroupState.RUNNING, GroupState.LEAVING)
ENDED_STATES = (GroupState.FINISHED, GroupState.LEFT)

METRICS = {
    "job_info": (Gauge, "1 for a job that has not ended. The label `mode` has its mode."),
    "degraded": (Gauge, "1 while the job is degraded, else 0."),
    "condition": (Gauge, "1 while a condition of this `kind` is open, else 0."),
    "training_share": (Gauge, "Fraction of the job's workers that are training."),
    "lost_seconds": (Gauge, "Without replica groups, the seconds lost to restarts, by phase."),
    "groups_training": (Gauge, "Replica groups that are training."),
    "groups_wanted": (
        Gauge,
        "Replica groups that should be training, excluding those that left gracefully.",
    ),
    "step": (Gauge, "Committed optimizer steps."),
    "steps_per_second": (Gauge, "Committed steps per second, over the last 15 s."),
    "seconds_since_step": (Gauge, "Seconds since the last committed step was reported."),
    "loss": (Gauge, "The latest loss that the script has reported."),
    "goodput": (
        Gauge,
        "Fraction of the time since the first step spent on steps that the job kept.",
    ),
    "seconds_since_checkpoint": (Gauge, "Age of the newest checkpoint."),
    "seconds_since_memory_checkpoint": (Gauge, "Age of the newest in-memory checkpoint."),
    "repeated_steps_total": (Counter, "Steps that were repeated after resumes from memory."),
    "last_repeated_steps": (Gauge, "Steps that were repeated after the latest resume from memory."),
    "failures_total": (Counter, "Group failures since this lighthouse began to serve the job."),
    "node_failures_total": (Counter, "Failures in which a node was lost."),
    "spares": (Gauge, "Spare nodes that are available."),
    # This falls when a job resumes from a checkpoint, so it is not a counter, despite its name.
    "seconds_total": (Gauge, "Seconds since the job's first step, by account."),
    "voter_leads": (
        Gauge,
        "With failover, 1 for the voting node that runs the lighthouse, and 0 for the others.",
    ),
    "group_up": (Gauge, "1 while the group trains, else 0."),
    "group_restarts": (Gauge, "Restarts of the group after failures."),
}


def exposition(jobs: Mapping[str, Mapping[str, Any]]) -> bytes:
    """Return the figures in Prometheus' text format. `jobs` is as in /api/v1/status."""
    families = {name: kind(f"everstep_{name}", text) for name, (kind, text) in METRICS.items()}
    for job_id, job in jobs.items():
        for name, labels, value in _samples(job_id, job):
            if value is not None:
                families[name].add_sample(f"everstep_{name}", labels, value)
    return generate_latest(SimpleNamespace(collect=families.values))


def _samples(job_id: str, job: Mapping[str, Any]) -> Iterator[tuple[str, dict[str, str], Any]]:
    """Yield the name, labels and value of each figure of one job."""
    summary = job["summary"]
    job_labels = {"job": job_id, "job_id": job_id}
    yield "groups_training", job_labels, summary["training"]
    yield "groups_wanted", job_labels, summary["wanted"]
    yield "step", job_labels, summary["step"]
    yield "loss", job_labels, summary["loss"]
    yield "goodput", job_labels, summary["goodput"]
    yield "failures_total", job_labels, summary["failures"]
    yield "node_failures_total", job_labels, summary["node_failures"]
    memory = summary["memory"] or {}
    yield "repeated_steps_total", job_labels, memory.get("repeated_steps")
    if memory.get("resumes"):
        yield "last_repeated_steps", job_labels, memory["resumes"][-1]["repeated"]
    # "missing" is the time lost to absent groups, and "disturbed" that lost to failures and waits.
    seconds = {it: job["pace"]["time"][f"{it}_s"] for it in ("training", "missing", "disturbed")}
    has_groups = JobMode(summary["mode"]).has_groups
    if has_groups:
        seconds["stalled"] = round(job["pace"]["stalls"]["past_s"], 1)
        seconds["training"] = max(0.0, seconds["training"] - seconds["stalled"])
    else:
        seconds["training"] = round(summary["wall_s"] - summary["lost_s"], 1)
        seconds["disturbed"] = summary["lost_s"]
    for account, value in seconds.items():
        yield "seconds_total", job_labels | {"account": account}, value
    for phase, value in summary.get("cost_s", {}).items():
        yield "lost_seconds", job_labels | {"phase": phase}, value

    # The remaining metrics describe the current state. Jobs and groups that have ended get none.
    # A row may have a state that is no GroupState, such as "stalled".
    present = [group for group in summary["groups"] if group["state"] not in ENDED_STATES]
    have_all_ended = bool(summary["groups"]) and not present
    if summary["state"] == OverallState.FINISHED or have_all_ended:
        return
    yield "job_info", job_labels | {"mode": summary["mode"]}, 1
    share = float(summary["state"] in STEPPING_STATES and summary["has_stepped"])
    if summary["wanted"] and summary["state"] != OverallState.STARTING:
        share = summary["training"] / summary["wanted"]
    elif nodes := summary["nodes"]:
        share *= nodes["now"] / nodes["most"]
    yield "training_share", job_labels, share
    yield "degraded", job_labels, int(summary["is_degraded"])
    open_kinds = {condition["kind"] for condition in summary["conditions"]}
    for kind in ConditionKind:
        yield "condition", job_labels | {"kind": kind.value}, int(kind.value in open_kinds)
    yield "spares", job_labels, summary["spares"]
    yield "steps_per_second", job_labels, summary["steps_per_s"]
    yield "seconds_since_step", job_labels, summary["step_s_ago"]
    yield "seconds_since_checkpoint", job_labels, summary["saved_s_ago"]
    yield "seconds_since_memory_checkpoint", job_labels, memory.get("saved_s_ago")
    # `doors` has the voting nodes' addresses, beginning with the node that runs this lighthouse.
    for index, proxy in enumerate(job["doors"]):
        is_leader = index == 0
        yield "voter_leads", job_labels | {"address": proxy}, int(is_leader)
    for group in present:
        group_labels = job_labels | {"group": group["name"]}
        yield "group_up", group_labels, int(group["state"] in UP_STATES)
        yield "group_restarts", group_labels, group["restarts"]
