"""Keeps one group's NaN or infinite weights out of the average of `es.DiLoCo` or `es.LocalSGD`.

Such a group falls back to the *agreed* weights, which are the result of the last average, and is
excluded from the average that follows. That average then gives it the others' weights. Its batches
are not drawn again, since nobody knows which of them is bad.
"""

import logging
from collections.abc import Sequence

import torch
from torch import Tensor

from everstep.errors import CannotTrain, SuspectMachine
from everstep.replica_groups.diloco_fragment import Weight
from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.reductions.step_result import StepResult
from everstep.replica_groups.engine.suspects.probes import are_finite

# A group raises an error once it has lost its work in this many averages in a row.
LOST_IN_A_ROW_MAX = 10

_FALLS_BACK = (
    "the weights of group %s are not finite before average %d, so its work since the last average "
    "is dropped. It copies the other groups' weights, and resets its optimizer's state"
)
_NOBODY_COUNTS = (
    "no group has had finite weights in {count} averages in a row. The last averaged weights are "
    "kept: lower the learning rate, clip the gradients, or repair the data"
)
_ONLY_OTHERS_COUNT = (
    "this group is excluded: its weights were not finite in {count} averages in a row, while "
    "other groups' were. Test its GPUs and its memory"
)

log = logging.getLogger("everstep")


class FiniteWeights:
    """Checks one group's weights for NaN and infinity. All its ranks make the same calls."""

    def __init__(
        self,
        engine: EngineApi,
        module: torch.nn.Module,
        optimizer: torch.optim.Optimizer,
        weights: Sequence[Weight],
    ) -> None:
        self._engine = engine
        self._module = module
        self._optimizer = optimizer
        self._weights = weights
        # Copies of the module's buffers, from the latest time at which the weights were finite.
        self._buffers: dict[str, Tensor] = {}
        # Whether this group fell back before the current average, and is excluded from it.
        self._has_lost_work = False
        # How many averages in a row have dropped this group's work but not all others', and how
        # many have dropped every group's work.
        self._own_losses = 0
        self._common_losses = 0

    def keep_buffers(self) -> None:
        """Copy the buffers to the host. No other group could give them back."""
        self._buffers = {
            name: local_part(buffer.detach()).to("cpu", copy=True)
            for name, buffer in self._module.named_buffers()
            if buffer.is_floating_point()
        }

    def before_sending(self) -> None:
        """Give this group no weight in the average if it has to fall back."""
        if self.fall_back_if_spoilt():
            self._has_lost_work = True
            self._engine.step_so_far.set_zero_weight()

    def fall_back_if_spoilt(self) -> bool:
        """Take the agreed weights if any rank's own are not finite. Return whether that was so."""
        engine = self._engine
        is_finite = are_finite([local_part(weight.local.detach()) for weight in self._weights])
        if not any(engine.gather_in_group(b"" if is_finite else b"not finite")):
            self.keep_buffers()
            return False
        rank, _ = engine.group_place()
        if rank == 0:
            log.warning(_FALLS_BACK, engine.member().replica_id, engine.counts.step + 1)
        with torch.no_grad():
            for local, agreed in self._weights:
                local.copy_(agreed)
            self._restore_buffers()
            self._reset_optimizer()
        return True

    def _restore_buffers(self) -> None:
        for name, buffer in self._module.named_buffers():
            own = local_part(buffer)
            if name in self._buffers and not are_finite([own]):
                own.copy_(self._buffers[name])

    def _reset_optimizer(self) -> None:
        """Zero the moments and the count of steps. The keys stay, since checkpoints need them."""
        for state in self._optimizer.state.values():
            for name, value in state.items():
                if not isinstance(value, Tensor):
                    continue
                # Other scalars are factors, such as NAdam's `mu_product`.
                own = local_part(value)
                if name == "step" or value.dim() > 0 or not are_finite([own]):
                    own.zero_()

    def average_decided(self, decision: StepResult) -> None:
        """Raise CannotTrain or SuspectMachine after LOST_IN_A_ROW_MAX fallbacks in a row."""
        has_lost_work, self._has_lost_work = self._has_lost_work, False
        if not has_lost_work:
            self._own_losses = self._common_losses = 0
        elif decision.committed and any(it.weight for it in decision.contributions.values()):
            self._own_losses += 1
            self._common_losses = 0
        elif decision.committed:
            self._common_losses += 1
        if self._common_losses >= LOST_IN_A_ROW_MAX:
            why = _NOBODY_COUNTS.format(count=self._common_losses)
            log.error("%s", why)
            raise CannotTrain(why)
        if self._own_losses >= LOST_IN_A_ROW_MAX:
            raise SuspectMachine(_ONLY_OTHERS_COUNT.format(count=self._own_losses))
