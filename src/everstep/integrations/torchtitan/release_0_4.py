"""Runs the Trainer of torchtitan 0.4 as a replica group.

`over_groups(config)` uses this module if that release is installed. ReplicaGroupTrainer does what
all releases need. In 0.4 the Trainer reads the data and logs. The model, the optimizers and the
checkpoints belong to a TrainingEngine, which is `self.engine` here. `engine_of(manager)` is
Everstep's own, and unrelated.

`_diloco` is set if the config has a `semi_sync_method`. Each group then trains by itself between
synchronizations, so a step averages neither gradients nor token counts over the groups.
"""

import copy
import dataclasses
import importlib
import types
from collections.abc import Callable, Iterator
from typing import Any

import torch

from everstep.integrations.overrides import override_methods, wrap_methods
from everstep.integrations.torchtitan.trainer import ReplicaGroupTrainer
from everstep.replica_groups.manager import engine_of

EXAMPLE_MODULE = "torchtitan_recipes.models.llama3"


def load_config(module: str, function: str) -> Any:
    loader = importlib.import_module("torchtitan.config.loader").ConfigLoader
    return loader._load_config(module, function)


def switch_off_cuda_graphs(config: Any) -> None:
    config.training.disable_cuda_graphs = True
    config.training.cuda_graph_per_microbatch_group = False
    config.optim.enable_cuda_graph = False


class Trainer(ReplicaGroupTrainer):
    """The mixin for torchtitan 0.4. `self.engine.num_completed_steps` counts the steps."""

    STEP_SIZE = "num_tokens_per_train_step"
    OPTIMIZER_TOOLS = "torchtitan.components.optim.utils"
    # The method of the metrics processor that takes a step's metrics.
    LOG_METHOD = "log"

    def __init__(self, config: Any) -> None:
        super().__init__(with_overrides_applied(config))
        wrap_methods(self.engine, self._join, "load_checkpoint")
        wrap_methods(self.metrics_processor, self._log_once, self.LOG_METHOD)
        if not self._diloco:
            override_methods(self.engine, self.forward_backward)
            if not self._averages_afterwards:
                wrap_methods(self.engine, self._make_pass, "_non_pp_forward_backward_microbatch")
        # The weights' moving average is part of the job's state. The trainer gets a stand-in for
        # it, whose `step` ignores aborted steps.
        if (average := self._parts.optim.ema) is not None:
            self._manager.register_state_dict_fn("ema", average.load_state_dict, average.state_dict)
            self._parts.optim.ema = types.SimpleNamespace(step=self._if_step_counts(average.step))

    def _set_steps_made(self, steps: int) -> None:
        self._parts.holder.num_completed_steps = steps

    def _if_step_counts(self, update: Callable[[int], None]) -> Callable[[int], None]:
        """Keep an aborted step out of the weights' moving average (EMA)."""
        return lambda step: update(step) if self._steps_made() == step else None

    def _log_once(self, log: Callable[..., None], step: int, *args: Any, **kwargs: Any) -> None:
        """Log no aborted or repeated step. torchtitan divides by the steps since its last line."""
        if self._steps_made() == step > self.metrics_processor.step_last_log:
            log(step, *args, **kwargs)

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        """Make steps until the job has really made one more. The engine counts aborted ones too."""
        target_step = self.engine.num_completed_steps + 1
        while self._steps_made() < target_step:
            self._passes_in_step = 0
            super().train_step(data_iterator)
            self._set_steps_made(self._steps_made())

    @property
    def _averages_afterwards(self) -> bool:
        """Whether gradients are averaged after a step's passes, rather than in the last pass.

        A pipeline orders its own passes, and the check for silent data corruption repeats them.
        """
        return self.engine.parallelism_context.pp_enabled or self.engine.sdc_replayer is not None

    def forward_backward(self, original: Callable[..., Any], **step: Any) -> Any:
        """Make all passes of a step, with the groups' mean counts of tokens."""
        names = "global_loss_token_counts", "global_routing_token_counts"
        counts = [torch.as_tensor(step[name], device=self.engine.device) for name in names]
        means = self._mean_over_groups(torch.cat([it.flatten() for it in counts]))
        sizes = [it.numel() for it in counts]
        for name, own, mean in zip(names, counts, torch.split(means, sizes), strict=True):
            step[name] = mean.view(own.shape)
        if not self._averages_afterwards:
            return original(**step)
        with self._accumulating():
            result = original(**step)
        engine_of(self._manager).end_batches()
        return result

    def _make_pass(self, original: Callable[..., Any], **batch: Any) -> Any:
        with self._one_pass():
            return original(**batch)


def with_overrides_applied(config: Any) -> Any:
    """Apply `--override` now. Later it could replace our loader, metrics and profiler configs."""
    if not config.override.imports:
        return config
    config.model = copy.deepcopy(config.model)
    importlib.import_module("torchtitan.trainer").apply_overrides(config.override, config)
    return dataclasses.replace(config, override=dataclasses.replace(config.override, imports=[]))
