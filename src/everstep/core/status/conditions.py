"""The lasting problems that a job can have in any mode, and the words for each.

A *condition* opens when a problem begins, and clears when there is proof that it is over. While it
is open, the job is DEGRADED. The status, `why`, the dashboard, Prometheus and the notifications all
read the summary's entry "conditions", and know no kind by name.

To add a kind, add it to ConditionKind and to KINDS, and open it in one of these places:

    a worker with in-memory checkpoints   `AgentClient.open_condition` and `clear_condition`
    its agent                             `MemoryLog.note`, with `opening` and `clearing`
    the lighthouse                        `open_conditions` in headline.py
"""

import enum
from typing import NamedTuple

import msgspec

from everstep.core.status.alarm_causes import AlarmCause


class ConditionKind(enum.StrEnum):
    """What is wrong, the most serious first. Programs rely on the values."""

    DIVERGED = "diverged"
    STEPS_ABORT = "steps-abort"
    LOSS_NOT_FINITE = "loss-not-finite"
    CLAIM_LOST = "claim-lost"
    READS_FAIL = "reads-fail"
    WRITES_FAIL = "writes-fail"
    SAVES_FAIL = "saves-fail"
    WRITES_SLOW = "writes-slow"
    SAVES_SLOW = "saves-slow"
    REPLICA_MISSING = "replica-missing"
    SLOW_RANK = "slow-rank"
    UNEVEN_WORK = "uneven-work"
    SLOWDOWN = "slowdown"


class Condition(msgspec.Struct, frozen=True):
    """An open condition."""

    kind: ConditionKind
    # This says what has happened, and what to do about it.
    text: str


class Kind(NamedTuple):
    """How one kind of condition is shown, and what clears it."""

    # The headline has this after "DEGRADED:".
    phrase: str
    cause: AlarmCause
    # The titles of the notifications. The log has the second one too.
    opened: str
    cleared: str
    # With in-memory checkpoints, the agent clears the condition when a checkpoint is committed, or
    # when a training starts or resumes. Otherwise whoever has opened it must clear it.
    clears_at_commit: bool = False
    clears_at_start: bool = False
    # Whether the notification is sent again each hour. A job may be slow for a good reason.
    repeats: bool = True


KINDS = {
    ConditionKind.DIVERGED: Kind(
        "diverged",
        AlarmCause.DIVERGED,
        opened="the job has diverged",
        cleared="the weights are finite again",
        clears_at_commit=True,
    ),
    ConditionKind.STEPS_ABORT: Kind(
        "every step aborts",
        AlarmCause.STALLED,
        opened="every step of the job aborts",
        cleared="the steps no longer abort",
    ),
    ConditionKind.LOSS_NOT_FINITE: Kind(
        "the loss is not finite",
        AlarmCause.DIVERGED,
        opened="the loss stays NaN or infinite",
        cleared="the loss is finite again",
        repeats=False,
    ),
    ConditionKind.CLAIM_LOST: Kind(
        "another job has the directory",
        AlarmCause.CHECKPOINTS_FAIL,
        opened="another job has taken the directory over",
        cleared="this job has its directory again",
    ),
    ConditionKind.READS_FAIL: Kind(
        "the directory cannot be read",
        AlarmCause.CHECKPOINTS_FAIL,
        opened="the job cannot read its directory",
        cleared="the directory can be read again",
        clears_at_start=True,
    ),
    ConditionKind.WRITES_FAIL: Kind(
        "checkpoints are failing",
        AlarmCause.CHECKPOINTS_FAIL,
        opened="checkpoints are not being written",
        cleared="checkpoints are written again",
    ),
    ConditionKind.SAVES_FAIL: Kind(
        "in-memory checkpoints are failing",
        AlarmCause.MEMORY_CHECKPOINTS,
        opened="in-memory checkpoints are not being saved",
        cleared="in-memory checkpoints are saved again",
        clears_at_commit=True,
    ),
    ConditionKind.WRITES_SLOW: Kind(
        "the storage is slow",
        AlarmCause.CHECKPOINTS_FAIL,
        opened="a write to the directory takes too long",
        cleared="the slow write has finished",
    ),
    ConditionKind.SAVES_SLOW: Kind(
        "in-memory checkpoints are delayed",
        AlarmCause.MEMORY_CHECKPOINTS,
        opened="in-memory checkpoints are delayed",
        cleared="in-memory checkpoints are no longer delayed",
        clears_at_commit=True,
        clears_at_start=True,
    ),
    ConditionKind.REPLICA_MISSING: Kind(
        "a replica is missing",
        AlarmCause.MEMORY_CHECKPOINTS,
        opened="the in-memory checkpoint lacks a replica",
        cleared="the in-memory checkpoint is replicated again",
        clears_at_commit=True,
        clears_at_start=True,
    ),
    ConditionKind.SLOW_RANK: Kind(
        "a late rank",
        AlarmCause.LOW_GOODPUT,
        opened="a rank holds up the others",
        cleared="no rank holds up the others any more",
    ),
    ConditionKind.UNEVEN_WORK: Kind(
        "uneven work",
        AlarmCause.LOW_GOODPUT,
        opened="the ranks have uneven work",
        cleared="the ranks have even work again",
        repeats=False,
    ),
    ConditionKind.SLOWDOWN: Kind(
        "a slowdown",
        AlarmCause.LOW_GOODPUT,
        opened="the job has become slower",
        cleared="the job no longer counts as slower than usual",
        repeats=False,
    ),
}
