"""Warns of a script whose loss may depend on the tensors of other ranks.

While a rank is down, a gather fills its slot with another rank's data. That is harmless in a log.
But between a batch and its `backward()`, as in contrastive learning, it trains on wrong targets.
"""

import functools
from typing import NamedTuple

import torch

from everstep.core.loop.position import Position
from everstep.monitor.script_line import script_line
from everstep.replica_groups.engine.engine import Engine
from everstep.replica_groups.engine.loop.listeners import Listener

_WARNING = (
    "%s: the script calls dist.%s() between its batch and its backward(). While a rank is down, "
    "its part of the result is a placeholder, so the others may train on wrong targets. To train "
    "only with all ranks, use in-memory checkpoints (`everstep help memory-checkpoints`), or pass "
    "min_replicas=%d to es.init_process_group()"
)


class _Exchange(NamedTuple):
    name: str
    line: str
    # These two identify the iteration: the latest iteration boundary, and the numbers of steps and
    # of accumulated batches since then.
    position: Position
    offset: tuple[int, int]


class GatherWarning(Listener):
    """Watches a converted script's gathers and scatters on rank 0, and warns once."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._machine = engine.loop.machine
        self._ranks = engine.participant.numbers.job_ranks()
        may_lack_ranks = engine.participant.min_replicas() < self._ranks.num_groups
        self._is_watching = may_lack_ranks and self._ranks.rank == 0
        self._exchange: _Exchange | None = None

    def note_exchange(self, name: str, tensor: torch.Tensor) -> None:
        """Note that the script gathers or scatters this tensor, with the function of this name."""
        machine = self._machine
        if not self._is_watching or self._in_this_iteration() is not None:
            return
        # In a loop over epochs alone, only the forward pass shows that the script has its batch.
        if machine.kind.is_epoch and not machine.since_vote.has_forward:
            return
        modules = self._engine.registry.modules.values()
        is_validation = not torch.is_grad_enabled() and not any(it.training for it in modules)
        if not is_validation and not self._is_of_batch_norm(tensor):
            line = script_line() or "the training loop"
            self._exchange = _Exchange(name, line, machine.position, self._offset())

    def gradients_are_reduced(self) -> None:
        if self._is_watching and (exchange := self._in_this_iteration()) is not None:
            self._is_watching = False
            log = self._engine.participant.session.runtime.log
            log.warning(_WARNING, exchange.line, exchange.name, self._ranks.num_groups)

    def _offset(self) -> tuple[int, int]:
        return self._machine.offset.steps, self._machine.offset.batches

    def _in_this_iteration(self) -> _Exchange | None:
        """Return the noted exchange, or None if there is none in the current iteration."""
        exchange = self._exchange
        if exchange is None or exchange.position is not self._machine.position:
            return None
        return exchange if exchange.offset == self._offset() else None

    def _is_of_batch_norm(self, tensor: torch.Tensor) -> bool:
        """Return whether the tensor has the size of a SyncBatchNorm's statistics.

        SyncBatchNorm gathers a mean, a deviation and a count, for which any rank's will do.
        """
        return tensor.dim() == 1 and len(tensor) in self._batch_norm_sizes

    @functools.cached_property
    def _batch_norm_sizes(self) -> set[int]:
        return {
            2 * layer.num_features + 1
            for module in self._engine.registry.modules.values()
            for layer in module.modules()
            if isinstance(layer, torch.nn.SyncBatchNorm)
        }
