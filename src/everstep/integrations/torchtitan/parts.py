"""Finds the parts of a torchtitan trainer. Release 0.3 holds them itself, later ones in an engine."""

from typing import Any


class Parts:
    """The parts of a trainer that has been built."""

    def __init__(self, trainer: Any) -> None:
        has_engine = hasattr(trainer, "engine")
        # This has the `model_parts`, and the trainer's counters in its `state_dict()`.
        self.holder = trainer.engine if has_engine else trainer
        # This has the `optimizers` and the `lr_schedulers`.
        self.optim = self.holder.optim if has_engine else trainer
        checkpointer = getattr(self.holder, "checkpointer", None)
        # This is None if the configuration asks for no checkpoints.
        self.checkpointer: Any = checkpointer if getattr(checkpointer, "enable", True) else None
        config = trainer.config
        self.checkpoint_config = config.checkpointer if has_engine else config.checkpoint
