"""Works out which replica groups this node runs, and which devices and node rank it has in them.

This serves `--replica-groups N` and `--replica-group-id`. automatic_groups.py serves
`--replica-groups auto`. Options that contradict each other raise a ConfigError.

A node's *number* is its index among the job's nodes, from `--node-rank` or from the scheduler. Not
every node has one.

A group may span several nodes, and a node may take part in several groups. With replica groups, the
options count these things:

    --nnodes               the nodes of one group
    --replica-groups       the groups that this node takes part in
    --num-replica-groups   the groups of the whole job
"""

import dataclasses

from everstep.core.rendezvous.node_messages import RankPolicy
from everstep.core.types import REPLICA_ID_CHARS_MAX
from everstep.errors import ConfigError
from everstep.launcher.config.endpoints import Endpoints
from everstep.launcher.config.option_kinds import AUTO
from everstep.launcher.config.options import ParsedOptions
from everstep.settings.checks import check_name
from everstep.settings.rendezvous_conf import NodePlacement


def group_ids(
    options: ParsedOptions, node: NodePlacement, endpoints: Endpoints, hostname: str
) -> tuple[str, ...]:
    """Return the names of this node's replica groups, or () for a job without replica groups.

    All nodes of a group must arrive at the same name, and no other group may have that name.
    `--replica-group-id` takes precedence. Without it, the first case that applies decides:

    1. No other node can ever join. The groups are numbered from 0.
    2. Slurm has started exactly `--nnodes` nodes, and further groups are expected from other Slurm
       jobs. This node's groups are named after its Slurm job.
    3. Slurm has started at most `--nnodes` nodes, and this node takes part in all groups of the
       job. The groups are numbered from 0.
    4. This node has a number. The groups' numbers follow from it.
    5. Each group has one node. The groups are named after the host.

    Cases 2 to 4 need a fixed `--nnodes`, not a range. If no case applies, this raises ConfigError.
    """
    groups_on_node = _groups_on_node(options)
    if groups_on_node == 0:
        return ()
    nodes_min, nodes_max = options.nnodes
    name = options.replica_group_id
    first_group = 0
    # Case 1 (`is_alone`) skips this block, and `first_group` stays 0.
    if not name and not endpoints.is_alone:
        if _is_group_a_slurm_job(options, node, groups_on_node):
            # Case 2. If SLURM_JOB_ID is unset, the host's name serves instead.
            name = f"job-{node.slurm_job_id}" if node.slurm_job_id else hostname
        elif _is_in_all_groups_under_slurm(options, node, groups_on_node):
            # Case 3: `first_group` stays 0.
            pass
        elif node.number is not None and nodes_min == nodes_max:
            # Case 4. Suppose that each group spans 2 nodes, and each node takes part in 4 groups.
            # Then nodes 0 and 1 together run the groups 0 to 3, and nodes 2 and 3 run 4 to 7.
            first_group = node.number // nodes_max * groups_on_node
            # If the job has only these 8 groups, the nodes 4 and 5 wrap around to group 0. They
            # become spares of the groups 0 to 3.
            if options.num_replica_groups:
                first_group %= options.num_replica_groups
        elif nodes_max == 1:
            # Case 5.
            name = hostname
        else:
            raise ConfigError(
                f"the nodes of a replica group ({options.named('nnodes')}: {nodes_min} to "
                f"{nodes_max}) must use the same group name: pass --replica-group-id (or "
                "REPLICA_GROUP_ID), the same on each of them"
            )
    if not name:
        return tuple(str(first_group + index) for index in range(groups_on_node))
    chars_max = REPLICA_ID_CHARS_MAX - len(f"-{groups_on_node}")
    check_name("--replica-group-id (REPLICA_GROUP_ID)", name, chars_max)
    if groups_on_node == 1:
        return (name,)
    return tuple(f"{name}-{index}" for index in range(groups_on_node))


def _is_group_a_slurm_job(options: ParsedOptions, node: NodePlacement, groups_on_node: int) -> bool:
    """Return whether Slurm has started exactly `--nnodes` nodes, and more groups will come.

    Suppose that each group of 2 nodes is a Slurm job of its own. Then every group has the nodes 0
    and 1, and only the Slurm job's id tells the groups apart.
    """
    nodes_min, nodes_max = options.nnodes
    has_nodes_of_one_group = nodes_min == nodes_max == node.nodes_started
    return has_nodes_of_one_group and _expects_other_groups(options, groups_on_node)


def _is_in_all_groups_under_slurm(
    options: ParsedOptions, node: NodePlacement, groups_on_node: int
) -> bool:
    """Return whether this node is in every group, and Slurm has started at most `--nnodes` nodes.

    An example is a batch script that calls `everstep run --replica-groups 2` without `srun`. Its
    node has no number, but runs both groups of the job. So the groups can be called 0 and 1.
    """
    nodes_min, nodes_max = options.nnodes
    is_size_fixed = nodes_min == nodes_max
    # The caller has already handled the case in which further groups come from other Slurm jobs.
    # So without `--num-replica-groups`, this node's groups are taken to be all that the job has.
    groups_in_job = options.num_replica_groups or groups_on_node
    # `nodes_started` is 0 if the number of nodes is unknown.
    return is_size_fixed and 0 < node.nodes_started <= nodes_max and groups_on_node >= groups_in_job


def _expects_other_groups(options: ParsedOptions, groups_on_node: int) -> bool:
    """Return whether the job has other groups besides those of this node."""
    groups_in_job = options.num_replica_groups
    if groups_in_job:
        return groups_in_job > groups_on_node
    # Without `--num-replica-groups` this is a guess. A single group on this node is taken to be
    # one of several in the job. Two or more groups on this node are taken to be the whole job.
    return groups_on_node == 1


def _groups_on_node(options: ParsedOptions) -> int:
    """Return how many groups the options ask for on this node. Automatic ones are not counted."""
    name = options.replica_group_id
    count = options.replica_groups
    if count == AUTO and name:
        raise ConfigError(
            "--replica-groups=auto numbers the groups automatically, but "
            f"{options.named('replica_group_id')} names this group {name}: remove one of them"
        )
    if count is None or count == AUTO:
        return 1 if name else 0
    if count == 0 and name:
        raise ConfigError(
            f"--replica-group-id={name} and --replica-groups=0 conflict; specify only one"
        )
    return count


def groups_in_total(options: ParsedOptions, endpoints: Endpoints, groups: int) -> int:
    """Return how many groups the first step waits for, or 0 if that is not known.

    `groups` is the number of replica groups on this node.
    """
    given = options.num_replica_groups
    if given is None:
        return groups if endpoints.is_alone else 0
    if 0 < given < groups:
        raise ConfigError(
            f"{options.named('num_replica_groups')}={given} is less than the {groups} replica "
            "groups of this node alone"
        )
    return given


def groups_scheduled(options: ParsedOptions, node: NodePlacement, groups: tuple[str, ...]) -> int:
    """Return how many groups this Slurm job runs, or 0 if there may be other groups.

    This stands in for a missing `--num-replica-groups` in `manager.world_size`.
    """
    nodes_min, nodes_max = options.nnodes
    if options.num_replica_groups or nodes_min != nodes_max:
        return 0
    # If these nodes make up a single group, or were given one name, other Slurm jobs have the rest.
    is_a_part = len(groups) == 1 or bool(options.replica_group_id)
    sets_of_nodes = node.nodes_started // nodes_max
    return 0 if sets_of_nodes == 1 and is_a_part else sets_of_nodes * len(groups)


def may_change_group(options: ParsedOptions, node: NodePlacement, groups: tuple[str, ...]) -> bool:
    """Return whether this node may move to another replica group that lacks a node.

    A node is idle if its own group is full, or has too few nodes to start. The lighthouse can send
    an idle node to a group that lacks one (core/rendezvous/vacancies.py).

    A node may move if its group was derived from its number, and not named explicitly. A node with
    several groups may move only if each group consists of a single node.
    """
    if not groups or node.number is None or options.is_given("replica_group_id"):
        return False
    if not groups[0].isdecimal():
        # The group is named after a Slurm job or a host, and its nodes stay together.
        return False
    return len(groups) == 1 or options.max_nodes == 1


def groups_to_choose_from(
    options: ParsedOptions, node: NodePlacement, groups: tuple[str, ...]
) -> int:
    """Return the number of groups that this node announces to the lighthouse, or 0 for none.

    Suppose that a job has two groups, and that two `srun` commands or two Kubernetes Jobs each
    start half of its nodes. Both number their nodes from 0. So all nodes pick group 0, and group 1
    stays empty. The lighthouse should send the surplus nodes to group 1, but it knows only the
    groups that some node has picked. So each node tells the lighthouse how many groups the job has.
    A node moves only if `may_change_group` is true for it as well.

    The result is the job's number of groups (`--num-replica-groups`), but 0 in these cases:

    - That option is not given.
    - The node has no number, or the user has chosen its number with `--node-rank`.
    - The nodes with lower numbers already fill all groups, so this node is meant to be a spare.
    - This node's `srun` has started enough nodes for all groups, so no second `srun` is expected.
      This case never applies under Kubernetes, which does not say how many nodes it has started.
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
        # `nodes_started` counts the nodes of all groups. The rendezvous would mistake the other
        # groups' nodes for spares of this group, so the count is reset to 0 (unknown).
        in_group = dataclasses.replace(node, nodes_started=0)
        # A node that may change groups gets no number, since a node of its new group might have the
        # same one. Exception: with `ranks=infrastructure` the number is needed as the node's rank.
        if may_change_group(options, node, groups) and ranks != RankPolicy.INFRASTRUCTURE.value:
            return dataclasses.replace(in_group, number=None)
        return dataclasses.replace(in_group, number=node.number % nodes_max)
    # The node has no groups or no number, so its placement stays as it is. But a `--node-rank` that
    # will serve as the node's rank must be in range.
    is_number_the_rank = options.is_given("node_rank") and ranks in ("", "infrastructure")
    if is_number_the_rank and options.node_rank >= nodes_max:
        raise ConfigError(
            f"{options.named('node_rank')}={options.node_rank} is out of range for the "
            f"{nodes_max} nodes of {options.named('nnodes')}: nodes are numbered from 0"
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
