"""This process's rank among all ranks of the job, as torchrun would count them."""

import dataclasses

from everstep.errors import ConfigError
from everstep.settings.config import ManagerSettings


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobRanks:
    """The numbers of this process in the whole job. Failures and joins do not change them."""

    group_number: int
    # The most groups that the job may have.
    num_groups: int
    rank: int
    world_size: int


def job_ranks(settings: ManagerSettings) -> JobRanks:
    """Return this process's numbers. Raises ConfigError if they cannot be known."""
    number, groups = 0, 1
    if settings.lighthouse is not None:
        name, groups = settings.replica_group_id, settings.replica_groups
        if not name.isdecimal() or int(name) >= groups:
            raise ConfigError("set NUM_REPLICA_GROUPS, and number the replica groups from 0")
        number = int(name)
    return JobRanks(
        group_number=number,
        num_groups=groups,
        rank=number * settings.group.size + settings.group.rank,
        world_size=groups * settings.group.size,
    )
