"""Checks the `step()` calls of optimizers that the script has not wrapped in es.Optimizer.

Such a step holds no vote, so it could change the weights in a step that the groups then abort.
"""

from collections.abc import Callable

import torch

from everstep.monitor.script_line import script_line
from everstep.replica_groups.engine.divergence.optimizer_settings import has_zero_rate
from everstep.replica_groups.engine.participant import Participant
from everstep.replica_groups.engine.ranks.rank_layout import RankLayout
from everstep.replica_groups.engine.state.registry import Registry
from everstep.replica_groups.engine.state.wrapped_modules import WrappedModules
from everstep.torch_private.backward import backward_pass_id

_AVERAGED_INNER_STEP = (
    "%s: this %s is not wrapped, and steps on gradients that were averaged over all replica "
    "groups. The script has called the inner module, for which torch's DDP averages nothing. For "
    "local inner steps, as in Reptile, put their backward() into `with model.no_sync():`. To "
    "average them without this warning, call the wrapped model"
)


class PlainSteps:
    """A global optimizer hook that refuses an update of wrapped weights before the vote.

    The Engine has torch call `before_step` while the Manager runs.
    """

    def __init__(
        self,
        participant: Participant,
        registry: Registry,
        modules: WrappedModules,
        rank_layout: RankLayout,
        join: Callable[[], None],
    ) -> None:
        self._participant = participant
        self._registry = registry
        self._modules = modules
        self._rank_layout = rank_layout
        self._join = join
        self._has_warned_of_inner_steps = False

    def before_step(self, optimizer: torch.optim.Optimizer) -> None:
        """Raise ConfigError if the optimizer would change wrapped weights before the vote.

        torch calls this hook before the step of every optimizer in the process, wrapped or not.
        In a script that wraps nothing, the hook also joins the job before the first update of a
        registered module.
        """
        is_within_backward = backward_pass_id() >= 0
        if self._participant.has_open_step or is_within_backward:
            self._modules.refuse_early_step(optimizer)
            self._warn_of_averaged_inner_step(optimizer)
        elif not self._participant.has_ever_begun and self._is_first_local_step(optimizer):
            # Join now. Joining later would overwrite this update with the first group's weights.
            self._join()

    def _warn_of_averaged_inner_step(self, optimizer: torch.optim.Optimizer) -> None:
        if self._has_warned_of_inner_steps or not self._participant.is_main():
            return
        if self._modules.has_averaged_unlike_ddp(optimizer):
            self._has_warned_of_inner_steps = True
            line = script_line() or "the training loop"
            log = self._participant.session.runtime.log
            log.warning(_AVERAGED_INNER_STEP, line, type(optimizer).__name__)

    def _is_first_local_step(self, optimizer: torch.optim.Optimizer) -> bool:
        """Return whether a script that wraps nothing is about to train a registered module."""
        if self._registry.wrapped_optimizers or self._rank_layout.has_wrapped_modules:
            return False
        # torch.distributed.checkpoint steps with a learning rate of 0, only to create the
        # optimizer's state. That is not training, so such parameter groups are ignored.
        groups = [group for group in optimizer.param_groups if not has_zero_rate(group)]
        stepped = {id(parameter) for group in groups for parameter in group["params"]}
        modules = self._registry.modules.values()
        return any(id(weight) in stepped for module in modules for weight in module.parameters())
