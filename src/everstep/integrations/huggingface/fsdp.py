"""Lets Hugging Face's Trainer shard its model over the ranks of one replica group, with FSDP2.

accelerate continues as under torchrun, with this group as its world: it shards the model, divides
an evaluation among the ranks, and gathers the weights for a checkpoint. So all ranks of a group
must save and load together. replica_group.py adds the other groups.
"""

import contextlib
import logging
from collections.abc import Callable, Iterator
from typing import Any

import torch
from torch.distributed.checkpoint.api import CheckpointException

from everstep.core.commands import everstep_command
from everstep.errors import ConfigError
from everstep.integrations.accelerate import Accelerated
from everstep.integrations.huggingface.loop import replaced_function
from everstep.integrations.overrides import override_methods, replaced, wrap_methods
from everstep.integrations.replica_groups.trainer import on_any_rank
from everstep.replica_groups.engine.api import Trait
from everstep.replica_groups.manager import engine_of
from everstep.settings.worker_environment import Grouping, grouping

_USE_FSDP2 = 'use FSDP2 instead, with TrainingArguments(fsdp=True, fsdp_config={"version": 2})'

log = logging.getLogger("everstep")


def check_sharding(trainer: Any) -> None:
    """Raise ConfigError if the trainer divides its model in another way than by FSDP2 alone."""
    state = trainer.accelerator.state
    parallelism = getattr(state, "parallelism_config", None)
    unsupported = {
        "DeepSpeed": trainer.is_deepspeed_enabled,
        "FSDP1": trainer.is_fsdp_enabled and state.fsdp_plugin.fsdp_version != 2,
        "FSDP for XLA": trainer.is_fsdp_xla_enabled,
        "tensor, context or sequence parallelism": (
            parallelism is not None and parallelism.non_data_parallel_size > 1
        ),
        "a model that from_pretrained() has sharded": getattr(
            trainer, "is_distributed_loading_by_transformers", False
        ),
    }
    for name, is_used in unsupported.items():
        if is_used:
            raise ConfigError(
                f"everstep.integrations.huggingface does not work with {name}: {_USE_FSDP2}"
            )


def warn_of_grouping(args: Any) -> None:
    """Warn if the launcher's groups leave FSDP either no other group, or no other rank."""
    if grouping() is Grouping.WORLD:
        problem = f"all {args.world_size} workers hold one model, so a failure stops them all"
    elif grouping() is Grouping.AUTOMATIC and args.world_size == 1:
        problem = "each worker is a replica group, so each holds the whole model"
    else:
        return
    if args.process_index == 0:
        log.warning(
            "FSDP shards the model within a replica group, and %s. For two groups of four GPUs, "
            "use `%s`. On several nodes, --replica-groups auto makes a group of each node",
            problem,
            everstep_command("run", "SCRIPT", replica_groups=2, nproc_per_node=4, max_restarts=10),
        )


class ShardedRanks:
    """Replaces the methods of a Trainer and its Accelerator that differ under FSDP2."""

    def __init__(self, trainer: Any, group: Accelerated) -> None:
        self._trainer = trainer
        self._group = group
        # The trainer saves and logs where `args.process_index` is 0, but accelerate needs a rank 0
        # in every group. Both read a PartialState, and all instances of that class share one
        # `__dict__`. So `args` gets an instance with a `__dict__` of its own.
        self._real_state = trainer.args.distributed_state
        self._trainer_state = object.__new__(type(self._real_state))
        vars(self._trainer_state).update(vars(self._real_state))
        trainer.args.distributed_state = self._trainer_state
        engine_of(group.manager).declare(Trait.SHARDS_WITH_ACCELERATE)
        override_methods(trainer.accelerator, self._prepare_fsdp2, self.no_sync)
        override_methods(trainer, self.evaluation_loop, self._load_rng_state)
        stepping = "_save_optimizer_and_scheduler", "_load_optimizer_and_scheduler"
        wrap_methods(trainer, self._with_torchs_optimizer, *stepping)

    def set_main(self, is_main: bool) -> None:
        """Tell the trainer whether this is the main process. Only a group's rank 0 can be that."""
        real = self._real_state
        if real.process_index == 0:
            self._trainer_state.process_index = 0 if is_main else real.num_processes
        self._trainer_state.local_process_index = 0 if is_main else 1

    def save_together(self, save: Callable[[], object]) -> None:
        """Let the trainer save. If the storage refuses any rank, this raises on all of them.

        A save has several stages, and each gathers from all ranks and then writes on some. A rank
        that raised alone would leave the others waiting in the next stage. The ranks also meet
        after each stage, so all their files exist when rank 0 marks the checkpoint as complete.
        """
        stages = "save_model", "_save_optimizer_and_scheduler", "_save_scaler", "_save_rng_state"
        with (
            wrap_methods(self._trainer, self._together, *stages),
            replaced_function("save_fsdp_model", self._together),
        ):
            self._together(save)

    def _together(self, stage: Callable[..., object], *args: Any, **kwargs: Any) -> None:
        failure: BaseException | None = None
        try:
            stage(*args, **kwargs)
        except (Exception, CheckpointException) as error:
            # The other ranks must learn of any error before this rank raises it.
            failure = error
        has_failed = on_any_rank(failure is not None, self._trainer.args.device)
        if isinstance(failure, Exception):
            raise failure
        if has_failed:
            raise OSError(str(failure or "another rank of this group could not write"))

    # ---- replacements of the accelerator's methods

    def _prepare_fsdp2(self, original: Callable[..., Any], *objects: Any) -> Any:
        """Wrap the model and its optimizer once the sharding has replaced their parameters."""
        accelerator = self._trainer.accelerator
        prepared = original(*objects)
        if not any(isinstance(it, torch.optim.Optimizer) for it in objects):
            # This is a loader, or a model that is only evaluated.
            return prepared
        model, optimizer = prepared
        self._group.average_gradients_of(model, ranks="parts")
        accelerator._optimizers.remove(optimizer)
        return model, self._group.prepare_optimizer(
            accelerator.prepare_optimizer, optimizer.optimizer
        )

    @contextlib.contextmanager
    def no_sync(self, original: Callable[..., Any], model: Any) -> Iterator[None]:
        """Reduce gradients neither within this group, nor between the groups."""
        with original(model), self._group.no_sync(contextlib.nullcontext, model):
            yield

    # ---- replacements of the trainer's methods

    def evaluation_loop(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Evaluate, and free the weights that FSDP keeps gathered for a backward pass.

        A joiner's shards may be replaced before the next pass, which must then gather them again.
        """
        from torch.distributed.fsdp import FSDPModule

        output = original(*args, **kwargs)
        for module in self._trainer.model.modules():
            if isinstance(module, FSDPModule):
                module.reshard()
        return output

    def _with_torchs_optimizer(self, original: Callable[..., Any], folder: str) -> None:
        """Take Everstep's optimizer out of accelerate's.

        torch.distributed.checkpoint steps an optimizer to create its state. That would make
        Everstep's optimizer join the job with half of the checkpoint loaded.
        """
        accelerated = self._trainer.optimizer
        with replaced(accelerated, optimizer=accelerated.optimizer.optimizer):
            original(folder)

    def _load_rng_state(self, original: Callable[..., Any], folder: str | None) -> None:
        """Load the file of this rank's real number, which `set_main` may have hidden."""
        with replaced(self._trainer.args, distributed_state=self._real_state):
            original(folder)
