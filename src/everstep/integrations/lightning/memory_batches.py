"""Continues Lightning on another number of ranks, or with another batch size.

The loaders continue at their samples (memory/loaders/conversion.py). This file converts Lightning's
counts of batches, and says what becomes of the metrics of each rank.
"""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from torch.utils.data import DataLoader, RandomSampler, SequentialSampler

from everstep.core.memory.messages import LogOnce
from everstep.integrations.lightning.memory_schedule import Schedule, SchedulePace
from everstep.integrations.lightning.package import import_lightning
from everstep.integrations.memory.accumulation import StepSize
from everstep.integrations.memory.loader import Pass
from everstep.integrations.memory.steps import PREFIX, TrainerSteps
from everstep.integrations.overrides import replaced
from everstep.memory.loaders.batching import batching_of
from everstep.memory.loaders.reader_bookmark import OrderKind
from everstep.memory.loaders.tracked_loader import untracked
from everstep.memory.options import Rule
from everstep.memory.resuming.schedule_resume import BatchAdaptation

# `_Metrics` in memory.py keeps the logged values under these keys, by how they are reduced.
KINDS = SUMS, MAXIMA, MINIMA = "sums", "maxima", "minima"
_RULES = {
    "progress": Rule.FIRST,
    "metrics.latest": Rule.FIRST,
    f"metrics.{SUMS}": Rule.SUM,
    f"metrics.{MAXIMA}": Rule.MAX,
    f"metrics.{MINIMA}": Rule.MIN,
}
# These are torchmetrics' functions for the argument `dist_reduce_fx`.
_REDUCTIONS = {
    "dim_zero_sum": Rule.SUM,
    "dim_zero_cat": Rule.SUM,
    "dim_zero_max": Rule.MAX,
    "dim_zero_min": Rule.MIN,
}

_SAME_ORDER = (
    "the training loader gets Lightning's DistributedSampler on a single device too, so that the "
    "number of ranks can change"
)
_SEVERAL_LOADERS = (
    "several training loaders can continue only with as many batches as before. Keep their batch "
    "sizes, or after a resize derive them from the world size"
)
_PAST_LIMIT = (
    "the checkpoint lies after the limit_train_batches of this batch size and number of ranks"
)


def rules_for(objects: Mapping[str, Any], torchmetrics: Mapping[str, Any]) -> dict[str, Rule]:
    """Return the rules of `per_rank` for the adapter's objects, and for the module's metrics."""
    rules = dict(_RULES)
    for name, it in objects.items():
        # Lightning's own callbacks load the state of rank 0 from its own checkpoints too.
        if type(getattr(it, "callback", None)).__module__.startswith(("lightning.", "pytorch_l")):
            rules[name] = Rule.FIRST
    for name, metric in torchmetrics.items():
        rules[f"metrics.torchmetrics.{name}._update_count"] = Rule.MAX
        for state, function in metric._reductions.items():
            # The states without a function are lists, which are gathered.
            rule = _REDUCTIONS.get(getattr(function, "__name__", "")) if function else Rule.SUM
            if rule is not None and (function or isinstance(getattr(metric, state), list)):
                rules[f"metrics.torchmetrics.{name}.{state}"] = rule
    return {PREFIX + name: rule for name, rule in rules.items()}


def kind_of(metric: Any) -> str:
    """Return the key under which a value from `self.log()` is saved."""
    if metric.meta.is_max_reduction:
        return MAXIMA
    return MINIMA if metric.meta.is_min_reduction else SUMS


class BatchConversion(BatchAdaptation):
    """Follows one call of `fit`."""

    def __init__(
        self, trainer: Any, steps: TrainerSteps, saved: StepSize | None, schedule: Schedule | None
    ) -> None:
        """The last two are None without a checkpoint, and for one of release 0.8."""
        self._trainer = trainer
        self._steps = steps
        self._saved = saved
        self._given_accumulation = trainer.accumulate_grad_batches
        # This is None until the loaders are known.
        self.size: StepSize | None = None
        # The number of this job's batches that come before the checkpoint, if that has changed.
        self.index: int | None = None
        self._is_creating_optimizers = False
        self.pace = SchedulePace(trainer, steps.memory.agent, schedule)
        self._keeps_order = trainer.world_size == 1 and _keeps_order(steps)

    def with_same_order(self, loader: Any, shuffle: bool) -> Any:
        """Give a single device's training loader the sampler that Lightning gives it on several."""
        trainer = self._trainer
        is_wanted = self._keeps_order and trainer._accelerator_connector.use_distributed_sampler
        if not is_wanted or not isinstance(loader, DataLoader) or loader.batch_size is None:
            return loader
        if type(loader.sampler) not in (RandomSampler, SequentialSampler):
            return loader
        self._steps.memory.agent.tell(LogOnce(_SAME_ORDER))
        sampler = import_lightning("trainer.connectors.data_connector")._get_distributed_sampler(
            loader, shuffle, trainer.overfit_batches, num_replicas=1, rank=0
        )
        return import_lightning("utilities.data")._update_dataloader(loader, sampler)

    @contextlib.contextmanager
    def creating_optimizers(self) -> Iterator[None]:
        """Within the block, `estimated_stepping_batches` uses the accumulation that is to come."""
        with replaced(self, _is_creating_optimizers=True) as undo:
            self.note_loaders()
            if self._saved is not None and self._steps_schedulers():
                undo.push(self.pace.estimating(lambda: self._coming_size().samples))
            yield

    def note_loaders(self) -> None:
        """Call this when Lightning may have created the loaders, as it does for that estimate."""
        loaders = self._trainer.fit_loop._combined_loader
        if not self._is_creating_optimizers or self._saved is None or loaders is None:
            return
        if self._is_accumulation_free():
            # The resume replaces this with the saved value, and `note_read` then decides.
            self._trainer.accumulate_grad_batches = self._coming_size().accumulation

    def _coming_size(self) -> StepSize:
        loader = self._trainer.fit_loop._combined_loader.flattened[0]
        batching = batching_of(untracked(loader), may_have_order=True)
        size = StepSize.given(batching.batch_size, self._given_accumulation, batching.ranks)
        return size.continuing(self._saved)

    def has_adapted_accumulation(self) -> bool:
        is_free = self._saved is not None and self._is_accumulation_free()
        return is_free and self._coming_size().accumulation != self._given_accumulation

    def steps_ratio(self) -> float:
        """Return by what the steps in an epoch have grown, unless `pace` makes up for that."""
        if self._saved is None or not self._is_accumulation_free():
            return 1.0
        size = self._coming_size()
        return self.pace.unpaced_ratio(size.samples, size.accumulation)

    def convert(self, passes: Sequence[Pass]) -> None:
        """Find the index, or raise. Call this before the passes seek to the checkpoint."""
        target = self._steps.target
        if target is None or len(passes) != len(target.passes):
            return
        mismatch = self._steps.memory.mismatch
        indices = []
        for it, position in zip(passes, target.passes, strict=True):
            reader = it.reader
            if not reader.must_convert(position.bookmark):
                reader.require_same_count(position.without_reads())
                continue
            index = reader.converted(position.without_reads()).index
            if index != position.index or reader.parts.length() != position.bookmark.length:
                indices.append(index)
        if not indices:
            return
        if len(passes) > 1 and (len(indices) < len(passes) or any(indices)):
            raise mismatch(_SEVERAL_LOADERS)
        limit = self._trainer.num_training_batches
        if limit <= indices[0] and limit < (passes[0].reader.parts.length() or 0):
            raise mismatch(_PAST_LIMIT)
        self.index = indices[0]

    def note_read(self, passes: Sequence[Pass]) -> None:
        """Call this after each read. The first one has completed any resume."""
        if self.size is not None:
            return
        trainer = self._trainer
        batching = passes[0].reader.batching
        size = StepSize.given(batching.batch_size, self._given_accumulation, batching.ranks)
        # The resume has restored the earlier value. If a callback had set that, it stays.
        if self._saved is not None and self._saved.accumulation == trainer.accumulate_grad_batches:
            if self._is_accumulation_free():
                size = size.continuing(self._saved)
                size.log_change(self._steps.memory.agent, "accumulate_grad_batches")
            if self._saved.accumulation != size.accumulation:
                trainer.accumulate_grad_batches = size.accumulation
        self.size = size
        self.pace.note_size(size.samples, size.accumulation)
        if self.index is not None:
            current = trainer.fit_loop.epoch_loop.batch_progress.current
            current.ready = current.started = current.processed = current.completed = self.index

    def _is_accumulation_free(self) -> bool:
        """Return whether nothing else sets the accumulation, or has copied it."""
        trainer = self._trainer
        names = [kind.__name__ for it in trainer.callbacks for kind in type(it).__mro__]
        return (
            trainer.lightning_module.automatic_optimization
            and not trainer.strategy.handles_gradient_accumulation
            and "GradientAccumulationScheduler" not in names
        )

    def _steps_schedulers(self) -> bool:
        """Return whether Lightning steps the schedulers itself, at a constant accumulation."""
        own_hook = type(self._trainer.lightning_module).lr_scheduler_step
        is_default = own_hook is import_lightning().LightningModule.lr_scheduler_step
        return is_default and self._is_accumulation_free()


def _keeps_order(steps: TrainerSteps) -> bool:
    """Return whether the data is to have the same order on any number of ranks."""
    if steps.target is None or not steps.target.passes:
        return steps.memory.options.resizable
    # An epoch that has begun must continue in its order.
    batchings = (it.bookmark.batching for it in steps.target.passes)
    return all(it and it.order and it.order.kind is OrderKind.DISTRIBUTED for it in batchings)
