"""Runs the Trainer of torchtitan 0.5 as a replica group.

`over_groups(config)` uses this module if that release is installed. Its trainer makes a step as
that of 0.4 does, so read release_0_4.py first. This file has the differences: 0.5 logs a step
during the next one, keeps a finished job's model apart from its checkpoints, and has renamed some
settings.
"""

import dataclasses
import importlib
from typing import Any

from everstep.errors import ConfigError
from everstep.integrations.torchtitan import release_0_4
from everstep.integrations.torchtitan.trainer import FirstGroupLogger

EXAMPLE_MODULE = release_0_4.EXAMPLE_MODULE
load_config = release_0_4.load_config


def switch_off_cuda_graphs(config: Any) -> None:
    config.training.disable_accelerator_graphs = True
    config.training.accelerator_graph_per_microbatch_group = False
    config.optim.enable_accelerator_graph = False


class Trainer(release_0_4.Trainer):
    """The mixin for torchtitan 0.5."""

    GRAPHS_OFF = "disable_accelerator_graphs"
    LOG_METHOD = "log_async"

    def __init__(self, config: Any) -> None:
        config = release_0_4.with_overrides_applied(config)
        balancing = importlib.import_module("torchtitan.components.data.balancing")
        balancer = getattr(config.dataloader, "balancer", None)
        # Its ranks exchange batches while they read. But a rank of a group reads alone when it
        # takes over the data of a failed group.
        if isinstance(balancer, balancing.GlobalBalancer.Config):
            raise ConfigError(
                "GlobalBalancer does not work over replica groups: use LocalBalancer as "
                "dataloader.balancer, or use in-memory checkpoints"
            )
        super().__init__(config)

    def _build_metrics(self, config: Any, **arguments: Any) -> Any:
        processor = dataclasses.replace(config, loggers=[]).build(**arguments)

        # Only a processor's constructor opens loggers, so a second one is built for them.
        def open_loggers() -> Any:
            return config.build(**arguments).loggers

        processor.loggers.append(FirstGroupLogger(lambda: self.is_first, open_loggers))
        return processor

    def train(self) -> None:
        try:
            super().train()
        except SystemExit:
            # The group leaves the job, so no further step will log the last one.
            self.metrics_processor.flush()
            raise

    def newest(self) -> int | None:
        """Return the job's last step if it has exported its model, since it has then finished."""
        checkpointer = self._checkpointer
        if checkpointer is not None and self._parts.checkpoint_config.load_step < 0:
            steps = int(self.config.training.steps)
            if checkpointer._is_valid_checkpoint(checkpointer._create_last_step_id(steps)):
                return steps // self._steps_per_commit
        return super().newest()
