"""torchtitan over replica groups that may fail, with any of its configurations:

    --module everstep.integrations.torchtitan --config llama3.llama3_8b

Its trainer believes that it trains alone, on the ranks of its group. What it would get wrong then is done here: the
average of the gradients, the group's part of the data, steps that did not commit, what a returning group copies from
the others, and who writes and logs.
"""

import contextlib
import dataclasses
import functools
import importlib
import math
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Literal

import torch

from everstep.engine.live_state import Checkpoints
from everstep.errors import ConfigError
from everstep.train.ddp import DistributedDataParallel
from everstep.train.diloco import DiLoCo, nesterov, whole_way
from everstep.train.manager import Manager, engine_of
from everstep.train.optimizer import Optimizer
from everstep.train.sharded_loader import ShardedLoader

_torchtitan: Any = importlib.import_module("torchtitan.trainer")


def __getattr__(name: str) -> Callable[[], Any]:
    """`MODULE.FUNCTION`: what torchtitan finds for `--module MODULE --config FUNCTION`, over replica groups."""
    if name.startswith("_"):
        raise AttributeError(name)
    module, _, function = name.rpartition(".")
    if not module:
        raise ConfigError(
            f"--config {name} lacks the module that you gave before: --config llama3.{name}, say"
        )
    find = importlib.import_module("torchtitan.config").ConfigManager()._load_config
    return lambda: over_groups(find(["--module", module, "--config", function])[0])


def over_groups(config: Any) -> Any:
    """The same `Trainer.Config`, for a process of a replica group. It has a few settings more."""

    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(type(config)):  # type: ignore[misc]  # known when it is called
        min_replicas: int = 1
        """With fewer replica groups no step is made; those that are there wait."""
        semi_sync_method: Literal["diloco", "local_sgd"] | None = None
        """Each group trains alone, and all average their weights now and then. The settings below are for this."""
        sync_steps: int = 5
        """The whole model is averaged once in so many steps."""
        num_fragments: int = 1
        """So many parts of the model take turns."""
        module_fqns_per_model_fragment: list[list[str]] = dataclasses.field(default_factory=list)
        """In place of `num_fragments`: the modules of each part, as `tok_embeddings,layers.0 layers.1,norm,lm_head`."""
        fragment_sync_delay: int = 0
        """A part travels while so many steps more are made."""
        fragment_update_alpha: float = 0.0
        """How much of its own weights a group keeps when it takes over the others'."""

    types.new_class(
        "Trainer", (_ReplicaGroup, config._owner), exec_body=lambda own: own.update(Config=Config)
    )
    # they cannot hold an average over groups that come and go
    config.training.disable_cuda_graphs = True
    return Config(
        **{field.name: getattr(config, field.name) for field in dataclasses.fields(config)}
    )


class _ReplicaGroup(_torchtitan.Trainer, Checkpoints):  # type: ignore[misc]  # known when it is imported
    """Stands before the methods of the configuration's own trainer."""

    # of the groups that made the last step: it writes checkpoints and logs for all
    is_first = False

    optimizers: Any
    lr_schedulers: Any

    def __init__(self, config: Any) -> None:
        if not config.training.disable_cuda_graphs:
            raise ConfigError(
                "CUDA graphs do not work over replica groups: leave training.disable_cuda_graphs on"
            )
        backend = "nccl" if torch.cuda.is_available() else "gloo"
        self._manager = manager = Manager(min_replicas=config.min_replicas, backend=backend)
        groups, batch = engine_of(manager).announced_groups, config.training.global_batch_size
        if batch > 0 and batch % groups:
            raise ConfigError(
                f"training.global_batch_size={batch} is no multiple of the {groups} replica groups"
            )
        self._passes = 0  # forward and backward, in the step at hand
        self._tokens = torch.zeros((), device="cpu")  # of an average group, in it
        super().__init__(
            dataclasses.replace(
                config,
                training=dataclasses.replace(
                    config.training, global_batch_size=max(-1, batch // groups)
                ),
                dataloader=_Instead(config.dataloader, functools.partial(_Data, manager)),
                metrics=_Instead(config.metrics, self._build_metrics),
                profiler=_Instead(config.profiler, self._build_profiler),
            )
        )
        self._diloco = self._train_apart(config) if config.semi_sync_method else None
        # of its steps in one of the manager's
        self._interval = self._diloco.interval if self._diloco else 1
        if not self._diloco:
            self._parts = [
                self._average(part, f"model.{number}")
                for number, part in enumerate(self.model_parts)
            ]
            schedulers = self.lr_schedulers
            self.optimizers = Optimizer(manager, self.optimizers, schedulers=[schedulers])
            self.lr_schedulers = types.SimpleNamespace(
                step=lambda: None, get_metrics=schedulers.get_metrics
            )
        self._reached = self._written = 0  # its steps
        engine_of(manager).set_checkpoints(self)
        manager.register("trainer", self)  # what it has counted
        self._load, self._write = self.checkpointer.load, self.checkpointer.save
        self.checkpointer.load, self.checkpointer.save = self._join, self._write_if_first

    def _average(self, part: torch.nn.Module, name: str) -> DistributedDataParallel:
        """By hooks: the trainer goes on calling the part itself. Tables of positions are the same everywhere."""
        tables = [
            f"{path}.cache"
            for path, it in part.named_modules()
            if type(it).__name__.endswith("RoPE")
        ]
        part._ddp_params_and_buffers_to_ignore = tables  # type: ignore[assignment]
        return DistributedDataParallel(self._manager, part, name=name, ranks="parts")

    def _train_apart(self, config: Any) -> DiLoCo:
        find, named = self.model_parts[0].get_submodule, config.module_fqns_per_model_fragment
        diloco = DiLoCo(
            self._manager,
            torch.nn.ModuleList(self.model_parts),
            self.optimizers,
            sync_every=config.sync_steps,
            outer_optimizer=nesterov if config.semi_sync_method == "diloco" else whole_way,
            fragments=[torch.nn.ModuleList(map(find, names)) for names in named]
            or config.num_fragments,
            delay=config.fragment_sync_delay,
            alpha=config.fragment_update_alpha,
        )
        if (
            math.gcd(config.training.steps, config.checkpoint.enable * config.checkpoint.interval)
            % diloco.interval
        ):
            raise ConfigError(
                f"the groups average after every {diloco.interval} steps: training.steps and checkpoint.interval must "
                "be multiples of that"
            )
        if config.checkpoint.enable:
            outer = diloco.outer_optimizer
            importlib.import_module("torchtitan.components.checkpoint_utils").init_optim_state(
                outer
            )
            self.checkpointer.states["outer_optimizer"] = types.SimpleNamespace(
                state_dict=lambda: {
                    str(place): it["momentum_buffer"]
                    for place, it in enumerate(outer.state.values())
                },
                load_state_dict=lambda _: None,  # it was read into these tensors
            )
        self._manager.register("schedulers", self.lr_schedulers)
        self.optimizers = types.SimpleNamespace(
            step=self._step_apart, zero_grad=self.optimizers.zero_grad
        )
        self.forward_backward_step = super().forward_backward_step  # type: ignore[method-assign]
        return diloco

    def _build_metrics(self, config: Any, has_quantization: bool = False, **arguments: Any) -> Any:
        """One group logs to TensorBoard and W&B."""
        quiet = dataclasses.replace(config, enable_tensorboard=False, enable_wandb=False)
        processor = quiet.build(has_quantization=has_quantization, **arguments)
        begin = functools.partial(processor._build_metric_logger, config=config, **arguments)
        processor.logger = _Log(lambda: self.is_first, begin)
        return processor

    def _build_profiler(self, config: Any, **arguments: Any) -> Any:
        return config.build(
            leaf_folder=f"group_{engine_of(self._manager).rank_name.partition('/')[0]}", **arguments
        )

    # ---- training

    def train(self) -> None:
        with contextlib.ExitStack() as self._life:
            super().train()

    def _join(self, step: int = -1) -> None:
        """Where the trainer loads a checkpoint. Only the group with which the job begins reads one."""
        newest = self.newest()
        if newest is None:
            self._load(step)
        elif newest * self._interval >= self.config.training.steps:
            self.step = newest * self._interval
            return
        self._life.enter_context(self._manager)
        self._manager.start_step()
        self.is_first = self._manager.participating_rank() == 0
        self.step = self._steps_made()

    def _steps_made(self) -> int:
        return self._manager.current_step() * self._interval + (
            self._diloco.made if self._diloco else 0
        )

    def _step_apart(self) -> None:
        assert self._diloco is not None
        average = self._diloco.step()
        if average is not None and not average.committed:  # the steps before it are made again
            made = self.lr_schedulers.state_dict()["last_epoch"]
            self.lr_schedulers.load_state_dict({"last_epoch": made - self._interval})

    def train_step(self, data_iterator: Iterator[Any]) -> None:
        """The trainer has counted it already: it is made again until it commits."""
        wanted = self.step
        while self._steps_made() < wanted:
            self._passes, self.step = 0, self._steps_made() + 1
            super().train_step(data_iterator)
        self.step = self._steps_made()

    def forward_backward_step(
        self, *, global_valid_tokens: torch.Tensor, **batch: Any
    ) -> torch.Tensor:
        """Gradients are averaged after the last of a step, and each token counts alike."""
        if not self._passes:
            self._tokens = global_valid_tokens.float()
            self._manager.allreduce(self._tokens).wait()
        self._passes += 1
        is_last = self._passes == self.gradient_accumulation_steps
        is_pipeline = self.parallel_dims.pp_enabled
        with contextlib.ExitStack() as apart:
            if is_pipeline or not is_last:
                for part in self._parts:
                    apart.enter_context(part.no_sync())
            loss: torch.Tensor = super().forward_backward_step(
                global_valid_tokens=self._tokens, **batch
            )
        if is_pipeline and is_last:
            engine_of(self._manager).end_batches()
        return loss

    # ---- Checkpoints: the trainer says when

    def _find(self) -> int:
        """The step to go on from; negative: none."""
        asked_for = self.config.checkpoint.load_step
        is_newest = asked_for < 0 and self.checkpointer.enable
        return int(self.checkpointer._find_load_step() if is_newest else asked_for)

    def newest(self) -> int | None:
        step = self._find()
        return None if step < 0 else step // self._interval

    def load(self, step: int, own: Mapping[str, object]) -> None:  # noqa: ARG002
        self._load(self._find())

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:  # noqa: ARG002
        self._reached, self.is_first = step * self._interval, is_first

    def _write_if_first(self, step: int, last_step: bool = False) -> bool:
        """If the trainer's settings say so."""
        if self._manager.is_running and not self.is_first:
            return False
        with (
            self._manager.section("checkpoint")
            if self._manager.is_running
            else contextlib.nullcontext()
        ):
            has_written = bool(self._write(step, last_step))
        self._written = step if has_written else self._written
        return has_written

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        """The whole job was asked to leave: the trainer would write nothing."""
        if (
            state is not None
            and self.is_first
            and self.checkpointer.enable
            and self._written < self._reached
        ):
            self.checkpointer.interval = 1
            self._write_if_first(self._reached)
        self.checkpointer.maybe_wait_for_saving()


class _Instead:
    """Of a part of the configuration: the same, but for what it builds."""

    def __init__(self, config: Any, build: Callable[..., Any]) -> None:
        self._config = config
        self._build = build

    def build(self, **arguments: Any) -> Any:
        return self._build(self._config, **arguments)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._config, name)


class _Data(ShardedLoader[int]):
    """Batches of the trainer's own loader: each rank of each group has a part of the data."""

    def __init__(
        self, manager: Manager, config: Any, *, dp_world_size: int, dp_rank: int, **more: Any
    ) -> None:
        groups = engine_of(manager).announced_groups

        def open_part(group: int) -> Any:
            return _without_pickle(
                config.build(
                    dp_world_size=groups * dp_world_size,
                    dp_rank=group * dp_world_size + dp_rank,
                    **more | {"snapshot_every_n_steps": self.STATE_EVERY},
                )
            )

        engine_of(
            manager
        ).modules.share_batches = True  # nothing is left to share out within the group
        self._key, self._groups = f"rank {dp_rank}", groups
        super().__init__(manager, range(groups), open_part)

    def state_dict(self) -> dict[str, object]:
        """The ranks of a group write one checkpoint, and their loaders are at different places."""
        return {self._key: super().state_dict(), "groups": self._groups}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if state["groups"] != self._groups:
            raise ConfigError(
                f"the checkpoint's data is divided among {state['groups']} replica groups, and there are "
                f"{self._groups}: start as many, or begin the data again with --checkpoint.exclude_from_loading "
                "dataloader"
            )
        super().load_state_dict(state[self._key])


def _without_pickle(loader: Any) -> Any:
    """torchtitan pickles the state of its loaders, and other groups are to read it."""
    stateful = importlib.import_module("torchdata.stateful_dataloader").StatefulDataLoader
    if isinstance(loader, stateful):
        for name in ("state_dict", "load_state_dict"):
            setattr(loader, name, functools.partial(getattr(stateful, name), loader))
    return loader


class _Log:
    """Where metrics go: to that of the first group, whichever it is."""

    def __init__(self, is_first: Callable[[], bool], begin: Callable[[], Any]) -> None:
        self._is_first = is_first
        self._begin = begin
        self._own: Any = None

    def log(self, metrics: dict[str, Any], step: int) -> None:
        if self._is_first():
            self._own = self._own or self._begin()
            self._own.log(metrics, step)

    def close(self) -> None:
        if self._own is not None:
            self._own.close()
