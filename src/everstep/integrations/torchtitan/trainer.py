"""Makes torchtitan's trainer a member of a job of replica groups. `over_groups` uses it.

torchtitan's trainer believes that it trains alone, on the ranks of its group. This module adds what
several groups need: it averages the gradients, picks the group's part of the data, repeats aborted
steps, and registers the state that a joining group fetches. Only the *first group*, which has the
job's main rank, writes checkpoints, and logs to TensorBoard or W&B.

The releases of torchtitan make a step differently. Each has a file, such as release_0_3.py, which
derives a class from the one here and adds those details.

The trainer and the Manager each count steps. Normally their counts are equal. With DiLoCo, the
Manager counts only the averages. If there is one after every 5 steps, the trainer's step 20 is the
Manager's step 4.
"""

import contextlib
import dataclasses
import functools
import importlib
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.integrations.overrides import replaced
from everstep.integrations.replica_groups.trainer import (
    NOT_FINITE,
    FiniteWeights,
    on_any_rank,
    warn_of_diverged,
)
from everstep.integrations.torchtitan.data import ShardedData
from everstep.integrations.torchtitan.parts import Parts
from everstep.replica_groups.ddp import DistributedDataParallel
from everstep.replica_groups.diloco import DiLoCo, nesterov, plain_average
from everstep.replica_groups.engine.api import Trait
from everstep.replica_groups.engine.state.live_state import Checkpoints
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.optimizer import Optimizer

# In torchtitan's settings, this stands for a batch size or a step that is not given.
NOT_SET = -1

# torchtitan has no type annotations that mypy could use.
_Trainer: Any = importlib.import_module("torchtitan.trainer").Trainer


class ReplicaGroupTrainer(_Trainer, Checkpoints):  # type: ignore[misc]  # untyped base
    """A mixin that overrides methods of a torchtitan trainer.

    `over_groups` (__init__.py) derives a class from such a mixin and from the trainer class that
    the user's configuration belongs to.
    """

    # The setting that has the size of a step in all groups together.
    STEP_SIZE: str
    # The module that has torchtitan's `init_optim_state`.
    OPTIMIZER_TOOLS: str
    # The setting that turns CUDA graphs off.
    GRAPHS_OFF = "disable_cuda_graphs"

    # Whether this is the first group, which writes checkpoints and logs for all.
    is_first = False

    def __init__(self, config: Any) -> None:
        if not getattr(config.training, self.GRAPHS_OFF):
            raise ConfigError(
                f"CUDA graphs do not work over replica groups: leave training.{self.GRAPHS_OFF} on"
            )
        backend = "nccl" if torch.cuda.is_available() else "gloo"
        self._manager = manager = Manager(min_replicas=config.min_replicas, backend=backend)
        engine_of(manager).declare(Trait.IS_TRAINER, Trait.MAY_CATCH_UP)
        engine_of(manager).declare(Trait.FOLLOWS_JOB)
        # How many forward and backward passes the current step has begun.
        self._passes_in_step = 0
        # These are the last committed step and the last saved one, as the trainer counts steps.
        self._committed_step = 0
        self._saved_step = 0
        # The trainer makes its data loader, metrics and profiler by calling `build` on those parts
        # of the configuration. `_ConfigWithBuild` redirects these three calls to our code.
        super().__init__(
            dataclasses.replace(
                config,
                training=self._training_of_group(config.training),
                dataloader=_ConfigWithBuild(
                    config.dataloader, functools.partial(ShardedData, manager)
                ),
                metrics=_ConfigWithBuild(config.metrics, self._build_metrics),
                profiler=_ConfigWithBuild(config.profiler, self._build_profiler),
            )
        )
        self._parts = Parts(self)
        self._checkpointer = self._parts.checkpointer
        self._diloco = self._set_up_diloco(config) if config.semi_sync_method else None
        # How many of the trainer's steps make up one step of the Manager.
        self._steps_per_commit = self._diloco.interval if self._diloco else 1
        if not self._diloco:
            self._average_gradients()
        # Everstep will call `newest`, `load`, `step_committed` and `end`, which override methods of
        # the base class Checkpoints. They count steps as the Manager does.
        engine_of(manager).set_checkpoints(self)
        # A joiner fetches the trainer's counters, too.
        manager.register("trainer", self._parts.holder)
        if self._checkpointer is not None:
            self._original_save = self._checkpointer.save
            self._checkpointer.save = self._write_if_first
            self._finite = FiniteWeights()
            for part in self._parts.holder.model_parts:
                self._finite.watch(part)

    def _set_steps_made(self, steps: int) -> None:
        raise NotImplementedError

    # ---- the setup

    def _training_of_group(self, training: Any) -> Any:
        """Return the settings with this group's share of a step, if they give its size."""
        size = getattr(training, self.STEP_SIZE)
        groups = engine_of(self._manager).settings().announced_groups
        if size > 0 and size % groups:
            raise ConfigError(
                f"training.{self.STEP_SIZE}={size} is not divisible by the number of replica "
                f"groups, {groups}"
            )
        share = size // groups if size >= 0 else NOT_SET
        return dataclasses.replace(training, **{self.STEP_SIZE: share})

    def _average_gradients(self) -> None:
        self._wrapped_parts = [
            self._wrap_part(part, f"model.{number}")
            for number, part in enumerate(self._parts.holder.model_parts)
        ]
        optim = self._parts.optim
        schedulers = optim.lr_schedulers
        optim.optimizers = Optimizer(self._manager, optim.optimizers, schedulers=[schedulers])
        # Our optimizer advances the schedules when a step commits, so the trainer must not.
        optim.lr_schedulers = types.SimpleNamespace(
            step=lambda: None, get_metrics=schedulers.get_metrics
        )

    def _wrap_part(self, part: torch.nn.Module, name: str) -> DistributedDataParallel:
        """Have the gradients of this part of the model averaged over the groups.

        The wrapper works by hooks, so the trainer keeps calling the part itself.
        """
        # RoPE's tables of positions are the same in every group, so the wrapper may ignore them.
        tables = [
            f"{path}.cache"
            for path, module in part.named_modules()
            if type(module).__name__.endswith("RoPE")
        ]
        part._ddp_params_and_buffers_to_ignore = tables  # type: ignore[assignment]
        return DistributedDataParallel(self._manager, part, name=name, ranks="parts")

    def _set_up_diloco(self, config: Any) -> DiLoCo:
        """Set up DiLoCo or LocalSGD, where each group trains alone between two averages."""
        optim = self._parts.optim
        submodule = self._parts.holder.model_parts[0].get_submodule
        named_fragments = [
            torch.nn.ModuleList(map(submodule, names))
            for names in config.module_fqns_per_model_fragment
        ]
        diloco = DiLoCo(
            self._manager,
            torch.nn.ModuleList(self._parts.holder.model_parts),
            optim.optimizers,
            sync_every=config.sync_steps,
            outer_optimizer=nesterov if config.semi_sync_method == "diloco" else plain_average,
            fragments=named_fragments or config.num_fragments,
            delay=config.fragment_sync_delay,
            alpha=config.fragment_update_alpha,
            should_quantize=config.should_quantize,
        )
        checkpoint_interval = (
            0 if self._checkpointer is None else self._parts.checkpoint_config.interval
        )
        if config.training.steps % diloco.interval or checkpoint_interval % diloco.interval:
            raise ConfigError(
                f"the groups average after every {diloco.interval} steps: "
                "training.steps and the checkpoints' interval must be multiples of that"
            )
        if self._checkpointer is not None:
            # Add the momentum of DiLoCo's outer optimizer to the checkpoints. Its state is created
            # now, so that there are tensors to read a checkpoint into.
            outer = diloco.outer_optimizer
            importlib.import_module(self.OPTIMIZER_TOOLS).init_optim_state(outer)
            self._checkpointer.states["outer_optimizer"] = types.SimpleNamespace(
                state_dict=lambda: {
                    str(index): state["momentum_buffer"]
                    for index, state in enumerate(outer.state.values())
                },
                # A checkpoint is read straight into those tensors, so nothing is left to load.
                load_state_dict=lambda _: None,
            )
        self._manager.register("schedulers", optim.lr_schedulers)
        optim.optimizers = types.SimpleNamespace(
            step=self._step_diloco, zero_grad=optim.optimizers.zero_grad
        )
        return diloco

    def _build_metrics(self, config: Any, **arguments: Any) -> Any:
        """Build the metrics processor such that only the first group logs to TensorBoard or W&B."""
        quiet = dataclasses.replace(config, enable_tensorboard=False, enable_wandb=False)
        processor = quiet.build(**arguments)
        for name in ("has_quantization", "device_memory_monitor"):
            arguments.pop(name, None)
        open_logger = functools.partial(processor._build_metric_logger, config=config, **arguments)
        processor.logger = FirstGroupLogger(lambda: self.is_first, lambda: [open_logger()])
        return processor

    def _build_profiler(self, config: Any, **arguments: Any) -> Any:
        """Build the trainer's profiler, with a folder of its own for each group."""
        # `rank_name` has the form GROUP/RANK.
        group = engine_of(self._manager).rank_name.partition("/")[0]
        return config.build(leaf_folder=f"group_{group}", **arguments)

    # ---- training

    def train(self) -> None:
        # `_join` enters the Manager on this stack, so the group leaves the job when training ends.
        with contextlib.ExitStack() as self._exit_stack:
            super().train()

    def _join(self, load_checkpoint: Callable[[], object]) -> None:
        """Join the job. The trainer calls this in place of its own `load_checkpoint`.

        If the job is running already, this group fetches the state from a member. If the job
        begins with this group, the Manager calls `load` to read the newest checkpoint.
        """
        newest = self.newest()
        if newest is None:
            # There is nothing to resume from, but `initial_load_path` may name weights.
            load_checkpoint()
        elif newest * self._steps_per_commit >= self.config.training.steps:
            # The job has finished before, so there is nothing to join.
            self._set_steps_made(newest * self._steps_per_commit)
            return
        self._exit_stack.enter_context(self._manager)
        self._manager.start_step()
        self.is_first = self._manager.participating_rank() == 0
        self._set_steps_made(self._steps_made())

    def _steps_made(self) -> int:
        """Return how many steps the job has made, as the trainer counts steps."""
        committed = self._manager.current_step() * self._steps_per_commit
        since_last_average = self._diloco.inner_steps if self._diloco else 0
        return committed + since_last_average

    def _step_diloco(self) -> None:
        """Make a step of DiLoCo. The trainer calls this in place of its optimizers' `step`."""
        assert self._diloco is not None
        average = self._diloco.step()
        if average is not None and not average.committed:
            # The average has aborted, so `train_step` repeats the steps since the last committed
            # average. Rewind the schedulers by as many steps.
            schedulers = self._parts.optim.lr_schedulers
            scheduler_steps = schedulers.state_dict()["last_epoch"]
            schedulers.load_state_dict({"last_epoch": scheduler_steps - self._steps_per_commit})

    def _mean_over_groups(self, token_counts: torch.Tensor) -> torch.Tensor:
        """Return the groups' mean counts. Dividing the loss by them weights all tokens equally."""
        mean = token_counts.to(torch.float32, copy=True)
        self._manager.allreduce(mean).wait()
        return mean

    @contextlib.contextmanager
    def _one_pass(self, *, averages_afterwards: bool = False) -> Iterator[None]:
        """Mark a forward and backward pass. A step's last pass averages the gradients.

        With `averages_afterwards` it does so after the block, which may have several backward
        passes.
        """
        self._passes_in_step += 1
        is_last = self._passes_in_step == self.gradient_accumulation_steps
        with (
            self._accumulating() if averages_afterwards or not is_last else contextlib.nullcontext()
        ):
            yield
        if averages_afterwards and is_last:
            engine_of(self._manager).end_batches()

    @contextlib.contextmanager
    def _accumulating(self) -> Iterator[None]:
        with contextlib.ExitStack() as stack:
            for part in self._wrapped_parts:
                stack.enter_context(part.no_sync())
            yield

    # ---- checkpoints: the trainer decides when one is written, and the first group writes it

    def _step_to_resume_from(self) -> int:
        """Return the trainer's step to resume from, or a negative number if there is none."""
        if self._checkpointer is None:
            return NOT_SET
        requested_step = self._parts.checkpoint_config.load_step
        return int(self._checkpointer._find_load_step() if requested_step < 0 else requested_step)

    def newest(self) -> int | None:
        """Return the checkpoint to resume from, as a step of the Manager, or None."""
        step = self._step_to_resume_from()
        return None if step < 0 else step // self._steps_per_commit

    def load(self, step: int, own: Mapping[str, object]) -> None:  # noqa: ARG002
        """Load the checkpoint in place. `step` is not needed: it is what `newest` returns."""
        self._checkpointer.load(self._step_to_resume_from())

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:  # noqa: ARG002
        self._committed_step = step * self._steps_per_commit
        self.is_first = is_first

    def _write_if_first(self, curr_step: int, last_step: bool = False) -> bool:
        """Let the first group write a checkpoint if one is due. Return whether this group wrote."""
        if not engine_of(self._manager).is_running:
            # This run only saves the initial weights, which torchtitan calls a seed checkpoint. It
            # joins no job, so there is no first group.
            return self._write_if_due(curr_step, last_step)
        if not self.is_first:
            return False
        with self._manager.section("checkpoint"):
            return self._write_if_due(curr_step, last_step)

    def _write_if_due(self, curr_step: int, last_step: bool) -> bool:
        """Let the trainer save. With NaN or infinite weights, it saves and purges in a subfolder."""
        folder = self._checkpointer.folder
        if self._checkpointer._should_save(curr_step, last_step):
            diverged = self._finite.diverged()
            if on_any_rank(bool(diverged), self._parts.holder.device):
                folder = f"{folder}/{NOT_FINITE}"
                warn_of_diverged(diverged, folder)
        with replaced(self._checkpointer, folder=folder):
            has_written = bool(self._original_save(curr_step, last_step))
        if has_written:
            self._saved_step = curr_step
        return has_written

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        """Write a last checkpoint if the whole job was asked to leave, for example by SIGTERM.

        The trainer itself would write nothing then. `state` is None if no last checkpoint is
        wanted, for example because other groups train on.
        """
        if self._checkpointer is None:
            return
        if state is not None and self.is_first and self._saved_step < self._committed_step:
            # With this interval, a checkpoint is due at any step.
            self._checkpointer.interval = 1
            self._write_if_due(self._committed_step, last_step=False)
        self._checkpointer.maybe_wait_for_saving()


class _ConfigWithBuild:
    """Stands for a part of torchtitan's configuration, and replaces only its `build` method."""

    def __init__(self, config: Any, build: Callable[..., Any]) -> None:
        self._config = config
        self._build = build

    def build(self, **arguments: Any) -> Any:
        return self._build(self._config, **arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._config, name)


class FirstGroupLogger:
    """Replaces torchtitan's loggers of metrics. It opens the real ones when it first has to log."""

    def __init__(self, is_first: Callable[[], bool], open_loggers: Callable[[], list[Any]]) -> None:
        self._is_first = is_first
        self._open_loggers = open_loggers
        self._loggers: list[Any] | None = None

    def log(self, metrics: dict[str, Any], step: int) -> None:
        if not self._is_first():
            return
        if self._loggers is None:
            self._loggers = self._open_loggers()
        for logger in self._loggers:
            logger.log(metrics, step)

    def close(self) -> None:
        for logger in self._loggers or ():
            logger.close()
