"""Works out which replica groups this node runs, and which devices and node rank it has in them.

This serves `--replica-groups N` and `--replica-group-id`. automatic_groups.py serves
`--replica-groups auto`. Options that contradict each other raise a ConfigError.

A *spare* is a node beyond those that the groups need.
"""

import dataclasses

from everstep.core.rendezvous.ranks import RankPolicy
from everstep.core.types import REPLICA_ID_CHARS_MAX
from everstep.errors import ConfigError
from everstep.launcher.meeting import Meeting
from everstep.launcher.option_kinds import AUTO
from everstep.launcher.options import ParsedOptions
from everstep.settings.config import check_name
from everstep.settings.rendezvous_conf import NodePlacement


def group_ids(
    options: ParsedOptions, node: NodePlacement, meeting: Meeting, hostname: str
) -> tuple[str, ...]:
    """Return the names of this node's replica groups, or () for a job without replica groups.

    `--replica-group-id` takes precedence. Without it, the groups are:

    - named after the Slurm job, if that Slurm job is only a part of the training job;
    - else numbered, if this node runs all of the job's groups, or has a number;
    - else named after the host.
    """
    count = _groups_on_node(options)
    if count == 0:
        return ()
    nodes_min, nodes_max = options.nnodes
    name = options.replica_group_id
    first_group = 0
    if not name and not meeting.is_alone:
        # `nodes_max` is the size of a group, and `nodes_started` is how many nodes Slurm has
        # started (0 if unknown). If that is at most one group's worth, a node's number does not
        # say which group it belongs to.
        is_size_fixed = nodes_min == nodes_max
        started_at_most_one_group = is_size_fixed and 0 < node.nodes_started <= nodes_max
        started_exactly_one_group = is_size_fixed and node.nodes_started == nodes_max
        runs_all_groups = (options.num_replica_groups or count) <= count
        if started_exactly_one_group and _expects_other_groups(options, count):
            name = f"job-{node.slurm_job_id}" if node.slurm_job_id else hostname
        elif started_at_most_one_group and runs_all_groups:
            pass  # the groups are numbered from 0, whatever this node's number is
        elif node.number is not None and is_size_fixed:
            # With N nodes to a group, nodes 0 to N - 1 make up the first groups, and so on.
            first_group = node.number // nodes_max * count
            # Leftover nodes wrap around to group 0, and become spares of the existing groups.
            if options.num_replica_groups:
                first_group %= options.num_replica_groups
        elif nodes_max == 1:
            name = hostname
        else:
            raise ConfigError(
                f"the nodes of a replica group ({options.named('nnodes')}: {nodes_min} to "
                f"{nodes_max}) must call it by one name: give --replica-group-id (or "
                "REPLICA_GROUP_ID), the same on each of them"
            )
    if not name:
        return tuple(str(first_group + index) for index in range(count))
    chars_max = REPLICA_ID_CHARS_MAX - len(f"-{count}")
    check_name("--replica-group-id (REPLICA_GROUP_ID)", name, chars_max)
    if count == 1:
        return (name,)
    return tuple(f"{name}-{index}" for index in range(count))


def _expects_other_groups(options: ParsedOptions, count: int) -> bool:
    """Return whether the job has more groups than the `count` of this node.

    Without `--num-replica-groups`, the job is assumed to have more if this node runs only one.
    """
    total = options.num_replica_groups
    if total:
        return total > count
    return count == 1


def _groups_on_node(options: ParsedOptions) -> int:
    """Return how many groups the options ask for on this node. Automatic ones are not counted."""
    name = options.replica_group_id
    count = options.replica_groups
    if count == AUTO and name:
        raise ConfigError(
            "--replica-groups=auto numbers the groups by itself, and "
            f"{options.named('replica_group_id')} names this group {name}: leave one of them out"
        )
    if count is None or count == AUTO:
        return 1 if name else 0
    if count == 0 and name:
        raise ConfigError(
            f"--replica-group-id={name} and --replica-groups=0 contradict each other; give one"
        )
    return count


def groups_in_total(options: ParsedOptions, meeting: Meeting, groups: int) -> int:
    """Return how many groups the first step waits for, or 0 if that is not known.

    `groups` is the number of replica groups on this node.
    """
    given = options.num_replica_groups
    if given is None:
        return groups if meeting.is_alone else 0
    if 0 < given < groups:
        raise ConfigError(
            f"{options.named('num_replica_groups')}={given} is less than the {groups} replica "
            "groups of this node alone"
        )
    return given


def may_change_group(options: ParsedOptions, node: NodePlacement, groups: tuple[str, ...]) -> bool:
    """Return whether this node may move to another replica group that lacks a node.

    A node may move if its group was derived from its number, and not named explicitly. A node with
    several groups may move only if each group consists of a single node.
    """
    if not groups or node.number is None or options.is_given("replica_group_id"):
        return False
    if not groups[0].isdecimal():
        # The group is named after a Slurm job, and its nodes stay together.
        return False
    return len(groups) == 1 or options.max_nodes == 1


# A node whose own group is full may choose an unused one among this many groups.
def groups_to_choose_from(
    options: ParsedOptions, node: NodePlacement, groups: tuple[str, ...]
) -> int:
    """Return the job's number of groups if another node may have this node's number, or else 0.

    Each Kubernetes Job and each Slurm step numbers its nodes from 0, so two nodes may have the same
    number. Slurm reports how many tasks a step has. If they are enough for all groups, the job has
    no other step, and the numbers are unique. Kubernetes reports no such count.
    """
    total = options.num_replica_groups or 0
    if node.number is None or options.is_given("node_rank"):
        return 0
    nodes_max = options.max_nodes
    groups_before_this_node = node.number // nodes_max * len(groups)
    groups_started = node.nodes_started // nodes_max * len(groups)
    is_spare = groups_before_this_node >= total
    has_all_groups = groups_started >= total
    return 0 if is_spare or has_all_groups else total


def placement_in_group(
    options: ParsedOptions, node: NodePlacement, groups: tuple[str, ...], ranks: str
) -> NodePlacement:
    """Turn this node's number in the job into its number in its group.

    `ranks` is the value of `--rdzv-conf ranks=...`, or "" if it is not given.
    """
    nodes_max = options.max_nodes
    if groups and node.number is not None:
        # A node that may change groups gets no number, since a node of its new group might have the
        # same one.
        if may_change_group(options, node, groups) and ranks != RankPolicy.INFRASTRUCTURE.value:
            return dataclasses.replace(node, number=None, nodes_started=0)
        return dataclasses.replace(node, number=node.number % nodes_max, nodes_started=0)
    is_number_the_rank = options.is_given("node_rank") and ranks in ("", "infrastructure")
    if is_number_the_rank and options.node_rank >= nodes_max:
        raise ConfigError(
            f"{options.named('node_rank')}={options.node_rank} is beyond the {nodes_max} nodes of "
            f"{options.named('nnodes')}: nodes are numbered from 0"
        )
    return node


def split_devices(
    options: ParsedOptions, groups: int, devices: tuple[str, ...]
) -> tuple[tuple[str, ...], ...]:
    """Return each group's equal share of the devices, or nothing if they are not to be split."""
    if groups < 2 or not devices or options.share_devices:
        return ()
    if len(devices) % groups:
        raise ConfigError(
            f"{len(devices)} devices cannot be split between {groups} replica groups: set "
            "CUDA_VISIBLE_DEVICES so that each group gets the same number (or to nothing, to "
            "train on the CPU), or let every group see all devices with --share-devices"
        )
    share = len(devices) // groups
    return tuple(devices[index * share : (index + 1) * share] for index in range(groups))
