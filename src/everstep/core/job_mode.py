"""The three ways in which Everstep protects a job."""

import enum

# In a job without replica groups, all workers count as one group of this name.
WORLD = ""


class JobMode(enum.StrEnum):
    """The entry `mode` of a job's summary. Programs rely on the values."""

    # A failure restarts all ranks, and the script resumes by itself.
    RESTARTS = "restarts"
    # All ranks restart, and resume from memory. This is known once the script has reached its loop.
    MEMORY_CHECKPOINTS = "memory-checkpoints"
    # A failure restarts one replica group, while the others train.
    REPLICA_GROUPS = "replica-groups"

    @property
    def has_groups(self) -> bool:
        return self is JobMode.REPLICA_GROUPS
