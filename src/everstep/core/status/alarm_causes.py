"""The causes of notifications. Receivers and agents rely on the values."""

import enum


class AlarmCause(enum.StrEnum):
    """What a notification is about.

    An agent of the previous release cannot decode any other value, and would then send no
    notification at all. So a new kind of condition takes one of these causes (conditions.py).
    """

    NO_LONGER_RESTARTED = "group-given-up"
    KEEPS_FAILING = "group-keeps-failing"
    NODE_LOST = "node-lost"
    NO_SPARE = "no-spare-left"
    STALLED = "stands-still"
    LOW_GOODPUT = "low-goodput"
    CHECKPOINTS_FAIL = "checkpoints-fail"
    MEMORY_CHECKPOINTS = "memory-checkpoints"
    DIVERGED = "diverged"
    SCHEDULE_OVERRUN = "schedule-overrun"
    TWO_JOBS = "two-jobs"
    RESUMED = "resumed"
    ENDED = "ended"
    LIGHTHOUSE_GONE = "lighthouse-gone"
