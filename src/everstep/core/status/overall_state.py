"""The state of a job as a whole, which is the entry `state` of its summary (job_state.py).

A summary is plain JSON, so it holds the value of a state. A newer lighthouse may send a value that
is not listed here. So a reader compares the entry with `==` or `in`, and never converts it.
"""

import enum


class OverallState(enum.StrEnum):
    """The state of a job, in a word. Programs rely on the values.

    Use `.value` in a text, since Python's versions differ in how they format a member.
    """

    # The workers have been started or restarted, and have not made a step since.
    STARTING = "starting"
    TRAINING = "training"
    # The workers run a script without a Manager.
    RUNNING = "running"
    # The job cannot continue until something happens, such as that absent groups or nodes come.
    WAITING = "waiting"
    # The groups are there, but have made no step for unusually long.
    STALLED = "stalled"
    # An operator has stopped the job, and its workers have yet to end.
    STOPPING = "stopping"
    # No group has come yet, or none is left.
    NOT_TRAINING = "not training"
    FINISHED = "finished"


# A job in one of these states makes steps.
STEPPING_STATES = (OverallState.TRAINING, OverallState.RUNNING)
