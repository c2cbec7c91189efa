"""Runs the Trainer of torchtitan 0.3 as a replica group.

`over_groups(config)` uses this module if that release is installed. ReplicaGroupTrainer does what
all releases need. In 0.3 the Trainer itself holds the model, the optimizers and the checkpointer.

`_diloco` is set if the config has a `semi_sync_method`. Each group then trains by itself between
synchronizations, so a step averages neither gradients nor token counts over the groups.
"""

import importlib
from collections.abc import Callable, Iterator
from typing import Any

import torch

from everstep.integrations.overrides import wrap_methods
from everstep.integrations.torchtitan.trainer import NOT_SET, ReplicaGroupTrainer

EXAMPLE_MODULE = "llama3"


def load_config(module: str, function: str) -> Any:
    manager = importlib.import_module("torchtitan.config").ConfigManager()
    return manager._load_config(["--module", module, "--config", function])[0]


def switch_off_cuda_graphs(config: Any) -> None:
    config.training.disable_cuda_graphs = True


class Trainer(ReplicaGroupTrainer):
    """The mixin for torchtitan 0.3. `self.step` is the step in progress, or else the latest."""

    STEP_SIZE = "global_batch_size"
    OPTIMIZER_TOOLS = "torchtitan.components.checkpoint_utils"

    step: int

    def __init__(self, config: Any) -> None:
        super().__init__(config)
        # The number of tokens in the current step, averaged over the groups.
        self._mean_tokens = torch.zeros((), device="cpu")
        self._undo_load = wrap_methods(self.checkpointer, self._join_once, "load")

    def _set_steps_made(self, steps: int) -> None:
        self.step = steps

    def _join_once(self, load: Callable[[int], object], step: int = NOT_SET) -> None:
        """Take the place of the trainer's call of `checkpointer.load`, and of no later one."""
        self._undo_load.close()
        self._join(lambda: load(step))

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        """Make steps until the job has really reached `self.step`.

        The trainer increments `self.step` before this call, and does not know that a step can
        abort. So an aborted step is repeated here.
        """
        target_step = self.step
        while self._steps_made() < target_step:
            self._passes_in_step = 0
            self.step = self._steps_made() + 1
            super().train_step(data_iterator)
        self.step = self._steps_made()

    def forward_backward_step(self, *, global_valid_tokens: torch.Tensor, **batch: Any) -> Any:
        make_pass = super().forward_backward_step
        if self._diloco:
            return make_pass(global_valid_tokens=global_valid_tokens, **batch)
        # All passes of a step divide their loss by the same count, so only the first averages it.
        if not self._passes_in_step:
            self._mean_tokens = self._mean_over_groups(global_valid_tokens)
        with self._one_pass(averages_afterwards=self.parallel_dims.pp_enabled):
            return make_pass(global_valid_tokens=self._mean_tokens, **batch)
