"""The rules by which a node restarts its workers, as the options of `everstep run` set them.

launcher/agent.py fills in a RestartConfig, and the state machine of restart_policy.py follows it.
"""

import enum

import msgspec

from everstep.core.restarts.budget import BudgetPolicy


class RestartPolicyName(enum.StrEnum):
    """The policies that say which workers start again when one has failed."""

    # All workers of the job start again, as under torchrun. With replica groups, only the groups of
    # this node do.
    ANY_FAILED = "any-failed"
    # All workers start again, but only once fewer than `min_healthy` nodes are free of failures.
    # The lighthouse signals that by ending the rendezvous round.
    MIN_HEALTHY = "min-healthy"
    # The workers of the failed replica group start again, on all its nodes. The others never stop.
    GROUP = "group"


class RestartConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The groups of one node, and the rules for their restarts."""

    groups: tuple[str, ...]
    # Each group has this many workers on this node.
    workers: int
    policy: RestartPolicyName
    budget: BudgetPolicy
    # Workers have this long from the signal that asks them to stop, usually SIGTERM, to SIGKILL.
    shutdown_timeout_s: float = 30.0
    # The user has set that time, so it holds even while a worker writes a checkpoint.
    is_shutdown_timeout_given: bool = False
    # If this is set, it replaces `shutdown_timeout_s` when the node is drained, and when an
    # operator orders a restart or a stop without a timeout.
    drain_timeout_s: float | None = None
    # If killed workers still live and have used no CPU time for this long, their group ends without
    # waiting for them.
    abandon_after_s: float = 30.0
    # A group whose workers have exited waits for the lighthouse's report on the group's other
    # nodes. The group ends if the lighthouse has been unreachable for this long.
    lighthouse_timeout_s: float = 60.0
