"""Works out which replica groups this node runs, and which devices and node rank it has in them.

This serves `--replica-groups N` and `--replica-group-id`. automatic_groups.py serves
`--replica-groups auto`. Options that contradict each other raise a ConfigError.

A node's *number* (NodeNumber) is the index that the scheduler or `--node-rank` has given it.
`number.tasks` is how many nodes the scheduler has started, or 0 if that is unknown. A *spare* is a
node beyond those that the groups need. `meeting.is_alone` means that no other node can ever join.
"""

import dataclasses

from everstep.core.rendezvous.ranks import RankPolicy
from everstep.core.types import REPLICA_ID_CHARS_MAX
from everstep.errors import ConfigError
from everstep.launcher.meeting import Meeting
from everstep.launcher.option_kinds import AUTO
from everstep.launcher.options import Values
from everstep.settings.config import check_name
from everstep.settings.rendezvous_conf import NodeNumber


def group_ids(
    values: Values, number: NodeNumber, meeting: Meeting, hostname: str
) -> tuple[str, ...]:
    """Return the names of this node's replica groups, or () for a job without replica groups.

    `--replica-group-id` takes precedence. Without it, the groups are:

    - named after the Slurm job, if that Slurm job is only a part of the training job;
    - else numbered, if this node runs all of the job's groups, or has a number;
    - else named after the host.
    """
    count = _groups_on_node(values)
    if count == 0:
        return ()
    nodes_min, nodes_max = values.nnodes
    name = values.replica_group_id
    first = 0
    if not name and not meeting.is_alone:
        # If Slurm has started at most one group's worth of nodes, a node's number does not say
        # which group it belongs to.
        is_few = 0 < number.tasks <= nodes_max and nodes_min == nodes_max
        if is_few and number.tasks == nodes_max and _expects_other_groups(values, count):
            name = f"job-{number.job}" if number.job else hostname
        elif is_few and (values.num_replica_groups or count) <= count:
            # This node's groups are all the groups of the job.
            first = 0
        elif number.number is not None and nodes_min == nodes_max:
            # With N nodes to a group, nodes 0 to N - 1 make up the first groups, and so on.
            first = number.number // nodes_max * count
            # Leftover nodes wrap around to group 0, and become spares of the existing groups.
            if values.num_replica_groups:
                first %= values.num_replica_groups
        elif nodes_max == 1:
            name = hostname
        else:
            raise ConfigError(
                f"the nodes of a replica group ({values.named('nnodes')}: {nodes_min} to "
                f"{nodes_max}) must call it by one name: give --replica-group-id (or "
                "REPLICA_GROUP_ID), the same on each of them"
            )
    if not name:
        return tuple(str(first + index) for index in range(count))
    chars_max = REPLICA_ID_CHARS_MAX - len(f"-{count}")
    check_name("--replica-group-id (REPLICA_GROUP_ID)", name, chars_max)
    if count == 1:
        return (name,)
    return tuple(f"{name}-{index}" for index in range(count))


def _expects_other_groups(values: Values, count: int) -> bool:
    """Return whether the job has more groups than the `count` of this node.

    Without `--num-replica-groups`, the job is assumed to have more if this node runs only one.
    """
    total = values.num_replica_groups
    return total > count if total else count == 1


def _groups_on_node(values: Values) -> int:
    """Return how many groups the options ask for on this node. Automatic ones are not counted."""
    name = values.replica_group_id
    count = values.replica_groups
    if count == AUTO and name:
        raise ConfigError(
            "--replica-groups=auto numbers the groups by itself, and "
            f"{values.named('replica_group_id')} calls this one {name}: leave one of them out"
        )
    if count is None or count == AUTO:
        return 1 if name else 0
    if count == 0 and name:
        raise ConfigError(
            f"--replica-group-id={name} and --replica-groups=0 contradict each other; give one"
        )
    return count


def groups_in_total(values: Values, meeting: Meeting, groups: int) -> int:
    """Return how many groups the first step waits for, or 0 if that is not known.

    `groups` is the number of replica groups on this node.
    """
    given = values.num_replica_groups
    if given is None:
        return groups if meeting.is_alone else 0
    if 0 < given < groups:
        raise ConfigError(
            f"{values.named('num_replica_groups')}={given} is less than the {groups} replica "
            "groups of this node alone"
        )
    return given


def may_change_group(values: Values, number: NodeNumber, groups: tuple[str, ...]) -> bool:
    """Return whether this node may move to another replica group that lacks a node.

    A node may move if its group was derived from its number, and not named explicitly. A node with
    several groups may move only if each group consists of a single node.
    """
    if not groups or number.number is None or values.is_given("replica_group_id"):
        return False
    if not groups[0].isdecimal():
        # The group is named after a Slurm job, and its nodes stay together.
        return False
    return len(groups) == 1 or values.nnodes[1] == 1


def groups_to_choose_from(values: Values, number: NodeNumber, groups: tuple[str, ...]) -> int:
    """Return how many groups the job has if this node's number may not be unique, or else 0.

    Each Kubernetes Job and each Slurm step numbers its nodes from 0, so two nodes may have the same
    number. Slurm reports how many tasks a step has. If they are enough for all groups, the job has
    no other step, and the numbers are unique. Kubernetes reports no such count.
    """
    total = values.num_replica_groups or 0
    if number.number is None or values.is_given("node_rank"):
        return 0
    nodes_max = values.nnodes[1]
    is_spare = number.number // nodes_max * len(groups) >= total
    has_all_groups = number.tasks // nodes_max * len(groups) >= total
    return 0 if is_spare or has_all_groups else total


def number_in_group(
    values: Values, number: NodeNumber, groups: tuple[str, ...], ranks: str
) -> NodeNumber:
    """Turn this node's number in the job into its number in its group.

    `ranks` is the value of `--rdzv-conf ranks=...`, or "" if it is not given.
    """
    nodes_max = values.nnodes[1]
    if groups and number.number is not None:
        # A node that may change groups gets no number, since a node of its new group might have the
        # same one.
        if may_change_group(values, number, groups) and ranks != RankPolicy.INFRASTRUCTURE.value:
            return dataclasses.replace(number, number=None, tasks=0)
        return dataclasses.replace(number, number=number.number % nodes_max, tasks=0)
    is_number_the_rank = values.is_given("node_rank") and ranks in ("", "infrastructure")
    if is_number_the_rank and values.node_rank >= nodes_max:
        raise ConfigError(
            f"{values.named('node_rank')}={values.node_rank} is beyond the {nodes_max} nodes of "
            f"{values.named('nnodes')}: nodes are numbered from 0"
        )
    return number


def split_devices(
    values: Values, groups: int, devices: tuple[str, ...]
) -> tuple[tuple[str, ...], ...]:
    """Return each group's equal share of the devices, or nothing if they are not to be split."""
    if groups < 2 or not devices or values.share_devices:
        return ()
    if len(devices) % groups:
        raise ConfigError(
            f"{len(devices)} devices cannot be split between {groups} replica groups: set "
            "CUDA_VISIBLE_DEVICES to a multiple of that (or to nothing, to train on the CPU), or "
            "let all see all of them with --share-devices"
        )
    share = len(devices) // groups
    return tuple(devices[index * share : (index + 1) * share] for index in range(groups))
