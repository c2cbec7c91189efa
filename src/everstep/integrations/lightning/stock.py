"""Makes Lightning's built-in callbacks and loggers work under EverstepStrategy.

They expect a process to run from the start of `fit`, with one rank. A rejoining group enters in the
middle of an epoch, and any group may become the main one. A test takes the callbacks from
Lightning's own list, so a new one is noticed.
"""

import logging
import os
import sys
from collections.abc import Sequence
from typing import Any

from torch import nn
from torch.nn.utils import prune

from everstep.errors import ConfigError
from everstep.integrations.lightning.package import import_lightning

_REPEATS_FIT = (
    "it trains and then rewinds the Trainer, which a job cannot do. Run it once in a Trainer without "
    "EverstepStrategy, and pass on its result"
)
_REFUSED = {"BatchSizeFinder": _REPEATS_FIT, "LearningRateFinder": _REPEATS_FIT}
_REFUSED_WITH_GROUPS = {
    "SpikeDetection": (
        "Lightning cannot load its state, so no group could recover it. Remove it. "
        "EverstepStrategy skips batches that produce NaN by itself"
    )
}
# This is not refused, since it trains as long as no group rejoins.
_LOTTERY_TICKET = (
    "ModelPruning resets the weights to a copy that no checkpoint holds, so a rejoining group "
    "will differ from the others, and fail. Pass use_lottery_ticket_hypothesis=False"
)
# These attributes affect what a ModelCheckpoint saves, but its `load_state_dict` does not set them.
_EXTRA_ATTRIBUTES = (
    "dirpath",
    "_last_global_step_saved",
    "_last_checkpoint_saved",
    "_defer_save_until_validation",
)
_BATCH_NORMS = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)

log = logging.getLogger("everstep")


def callbacks_of(trainer: Any, *names: str) -> list[Any]:
    """Return the Trainer's callbacks that are of these classes of Lightning's."""
    kinds = tuple(getattr(import_lightning("callbacks"), name) for name in names)
    return [callback for callback in trainer.callbacks if isinstance(callback, kinds)]


def refuse_callbacks(trainer: Any, *, groups: int) -> None:
    """Raise ConfigError for a callback that cannot work."""
    for name, why in (_REFUSED | (_REFUSED_WITH_GROUPS if groups > 1 else {})).items():
        if callbacks_of(trainer, name):
            raise ConfigError(f"EverstepStrategy does not work with {name}: {why}")


def keep_saved_config(trainer: Any) -> None:
    """Keep LightningCLI from refusing the config file of an earlier start.

    Call this before `setup`.
    """
    cli = sys.modules.get(f"{import_lightning().__name__}.cli")
    for callback in trainer.callbacks if cli is not None else ():
        is_cli = isinstance(callback, cli.SaveConfigCallback)  # type: ignore[union-attr]
        if is_cli and callback.save_to_log_dir and not callback.overwrite:
            path = os.path.join(trainer.log_dir, callback.config_filename)
            if cli.get_filesystem(path).isfile(path):  # type: ignore[union-attr]
                callback.already_saved = True
                log.info("%s already exists and is not overwritten", path)


# ---- a group rejoins


def add_masks(trainer: Any) -> None:
    """Create ModelPruning's masks in advance, so that a rejoining group can load them."""
    for callback in callbacks_of(trainer, "ModelPruning"):
        if callback._use_lottery_ticket_hypothesis and trainer.is_global_zero:
            log.warning(_LOTTERY_TICKET)
        for module, name in callback._parameters_to_prune:
            if not hasattr(module, f"{name}_mask"):
                prune.identity(module, name)  # type: ignore[no-untyped-call]


def extra_attributes_of(callback: Any) -> dict[str, object]:
    """Return the attributes that a rejoining group takes over, besides the callback's state."""
    attributes = {
        name: vars(callback)[name] for name in _EXTRA_ATTRIBUTES if name in vars(callback)
    }
    if attributes.get("dirpath") is not None:
        attributes["dirpath"] = str(attributes["dirpath"])
    return attributes


def set_version(logger: Any, version: object) -> None:
    """Make a logger write to the job's run. Its version names that, as in `version_0`."""
    if hasattr(logger, "_version") and logger.version != version:
        logger._version = version
        close_files(logger)


def close_files(logger: Any) -> None:
    """Have a TensorBoardLogger open a new file. After an error its writer takes nothing more."""
    if isinstance(logger, import_lightning("loggers").TensorBoardLogger):
        logger._experiment = None


def complete_load(trainer: Any, *, has_begun: bool) -> None:
    """Do what these callbacks leave to the start of `fit`, when they have loaded their state.

    `has_begun` says that the Trainer has already called its `on_train_start` hooks.
    """
    module = trainer.lightning_module
    for callback in callbacks_of(trainer, "BaseFinetuning"):
        parameters = dict(module.named_parameters())
        for number, optimizer in enumerate(trainer.optimizers):
            saved_groups = callback._internal_optimizer_metadata.get(number, [])
            missing = saved_groups[len(optimizer.param_groups) :]
            for group in callback._apply_mapping_to_param_groups(missing, parameters):
                optimizer.add_param_group(group)
    for callback in callbacks_of(trainer, "StochasticWeightAveraging"):
        if callback.n_averaged is not None:
            callback.n_averaged.fill_(callback._init_n_averaged)
    if has_begun:
        # The time that it has loaded includes the time since its own start.
        for callback in callbacks_of(trainer, "Timer"):
            callback.on_train_start(trainer, module)


def unfreeze_added(trainer: Any, first_groups: Sequence[int]) -> None:
    """Unfreeze again what a finetuning callback has added to the optimizers. Its state lacks that.

    `first_groups` says how many parameter groups each optimizer had when it was made.
    """
    if not callbacks_of(trainer, "BaseFinetuning"):
        return
    added = {
        parameter
        for optimizer, count in zip(trainer.optimizers, first_groups, strict=True)
        for group in optimizer.param_groups[count:]
        for parameter in group["params"]
    }
    for module in trainer.lightning_module.modules():
        for parameter in added.intersection(module.parameters(recurse=False)):
            parameter.requires_grad = True
            if isinstance(module, _BATCH_NORMS):
                module.track_running_stats = True


def enter_epoch(trainer: Any) -> None:
    """Set up an epoch whose start this process has missed. Lightning calls no hook for that."""
    for callback in callbacks_of(
        trainer, "GradientAccumulationScheduler", "RichProgressBar", "StochasticWeightAveraging"
    ):
        callback.on_train_epoch_start(trainer, trainer.lightning_module)


# ---- a process becomes the main one


def become_main(trainer: Any) -> None:
    """Start the clocks that run only on rank 0, and that would otherwise raise."""
    stage = trainer.state.stage
    for callback in callbacks_of(trainer, "ThroughputMonitor"):
        for trainer.state.stage in callback._throughputs:
            callback._start(trainer)
    trainer.state.stage = stage
