"""Raises ConfigError, with a remedy, for optimizers and schedulers that es.Optimizer cannot use."""

from collections.abc import Callable, Iterable
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.replica_groups.members_group import (
    SHARD_WITHIN_A_GROUP,
    MembersGroup,
    refuse_shards_across_groups,
)
from everstep.signatures import signature_of
from everstep.state.optimizers import is_zero_redundancy


def check_optimizer(optimizer: Any) -> None:
    if isinstance(optimizer, torch.optim.LBFGS):
        raise ConfigError(
            "LBFGS computes the loss several times within one step, and each would have to be "
            "averaged over the replica groups: use another optimizer"
        )
    refuse_shards_across_groups(it for group in optimizer.param_groups for it in group["params"])
    # The remaining checks are for torch's ZeroRedundancyOptimizer.
    if not is_zero_redundancy(optimizer):
        return
    if isinstance(optimizer.process_group, MembersGroup):
        raise ConfigError(
            "this ZeroRedundancyOptimizer divides its state among the replica groups, so a part "
            "would be lost with each of them: use the plain optimizer, or give it the ranks of one "
            f"group. {SHARD_WITHIN_A_GROUP}"
        )
    # With `overlap_with_ddp`, torch has not yet created the inner optimizer, `optim`.
    if not hasattr(optimizer, "optim"):
        raise ConfigError(
            "this ZeroRedundancyOptimizer would step within backward(), before the replica groups "
            "have agreed on the step: remove overlap_with_ddp"
        )


def check_schedulers(schedulers: Iterable[Any]) -> None:
    """Raise ConfigError for a scheduler whose `step()` is missing, or needs an argument."""
    for scheduler in schedulers:
        kind = type(scheduler).__name__
        if not callable(getattr(scheduler, "step", None)):
            raise ConfigError(
                f"schedulers=[...] has a {kind}, which has no step(): pass the scheduler itself"
            )
        required = required_arguments(scheduler.step)
        if not required:
            continue
        # Joiners need the scheduler's state. Everstep finds an LRScheduler by itself
        # (scheduler_search.py). For any other, the message also says to register it.
        is_found = isinstance(scheduler, torch.optim.lr_scheduler.LRScheduler)
        register = "" if is_found else 'call manager.register("scheduler", scheduler), '
        raise ConfigError(
            f"{kind}.step() needs `{required[0]}`, so es.Optimizer cannot call it: remove it from "
            f"schedulers=[...], {register}and call scheduler.step({required[0]}) yourself. Give "
            "it the same value in all groups, such as a loss from manager.evaluate()"
        )


def required_arguments(function: Callable[..., object]) -> list[str]:
    return [
        parameter.name
        for parameter in signature_of(function).parameters.values()
        if parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]
