"""In-memory checkpoints for torchtitan.

`checkpoint_in_memory(config)` replaces methods of the trainer, so that a TrainerSteps can save or
resume when a step reads its first batch.
"""

import contextlib
import dataclasses
import importlib
import itertools
import sys
import types
from collections.abc import Iterator, Mapping
from typing import Any, Unpack

import torch

from everstep.errors import ConfigError
from everstep.integrations.memory.loader import Pass
from everstep.integrations.memory.named_checkpoint import Named
from everstep.integrations.memory.steps import Arguments, Ending, TrainerSteps
from everstep.integrations.overrides import Original, override_methods, replaced, wrap_methods
from everstep.integrations.torchtitan.parts import Parts
from everstep.integrations.versions import require
from everstep.memory.options import SavingOptions

# These entries of `checkpointer.states` are found without it, since disk checkpoints may be off.
_STANDARD_STATES = ("model", "optimizer", "lr_scheduler", "dataloader", "train_state", "ema")

# torchtitan's loggers get the mean loss of a step under this name.
_LOSS = "loss_metrics/global_avg_loss"

_OWN_LOOP = (
    "checkpoint_in_memory() cannot follow this trainer, whose train() or train_step() differs from "
    "torchtitan's. Remove the call, or use es.MemoryCheckpointer in that loop"
)


def checkpoint_in_memory(
    config: Any,
    objects: Mapping[str, object] | None = None,
    *,
    seek: str = "auto",
    **options: Unpack[SavingOptions],
) -> Any:
    """Give the trainer of this `Trainer.Config` in-memory checkpoints, and return the same config.

    Call this in the function that `--config` names. The trainer then resumes from memory or from
    `directory`, and loads its own checkpoint only if neither has one. It keeps its parallelism, its
    options and its checkpoints on disk, which may also be off.

    `objects` is any state besides the trainer's own. It and the other arguments are those of
    `es.MemoryCheckpointer`, and `seek` is that of its `enumerate()`.

    Raises ConfigError if the trainer is not like that of torchtitan 0.3 to 0.5.
    """
    stock = importlib.import_module("torchtitan.trainer").Trainer
    if not isinstance(config, stock.Config):
        raise ConfigError(
            f"checkpoint_in_memory() takes a Trainer.Config, not a {type(config).__qualname__}"
        )
    require("torchtitan", stock, "train_step", "should_continue_training", _generator_of(stock))
    if hasattr(stock, "engine_cls"):
        require("torchtitan", stock.engine_cls, "load_checkpoint")
    arguments = Arguments.checked(objects, seek, options)

    # torchtitan builds a config's `_owner`, which is the class that the config's class is defined
    # in.
    class Trainer(config._owner):  # type: ignore[misc]  # known when it is called
        @dataclasses.dataclass(kw_only=True, slots=True)
        class Config(type(config)):  # type: ignore[misc]  # known when it is called
            pass

        def train(self) -> None:
            with contextlib.ExitStack() as undo:
                steps = TrainerSteps.open(arguments, _named_by(Parts(self)))
                if steps is not None:
                    undo.callback(steps.close)
                    _Training(self, steps, undo).install()
                super().train()

    # Logs and warnings name the script's own class.
    Trainer.__name__ = config._owner.__name__
    Trainer.__module__ = config._owner.__module__
    config.__class__ = Trainer.Config
    return config


def _generator_of(trainer: Any) -> str:
    """Return the name of the trainer's method that yields batches, in this release."""
    return "microbatch_generator" if hasattr(trainer, "engine_cls") else "batch_generator"


def _named_by(parts: Parts) -> Named | None:
    """Return the checkpoint that `load_step` names, or else the latest, if there is one."""
    checkpointer, config = parts.checkpointer, parts.checkpoint_config
    if checkpointer is None:
        return None
    is_latest = config.load_step < 0
    # Only rank 0 compares the steps, so the others need not list the folder.
    is_listing = is_latest and torch.distributed.get_rank() == 0
    step = checkpointer._find_load_step() if is_listing else config.load_step
    path = f"{checkpointer.folder}/step-{step}"
    return Named(path, lambda _: step, is_latest) if step >= 0 else None


class _Training:
    """One call of `train()`. A method that takes `original` replaces one of torchtitan's."""

    def __init__(self, trainer: Any, steps: TrainerSteps, undo: contextlib.ExitStack) -> None:
        self._trainer = trainer
        self._engine: Any = getattr(trainer, "engine", None)
        self._parts = Parts(trainer)
        # These are the objects of the trainer's checkpoints on disk, if those are on.
        self._states: dict[str, Any] = getattr(self._parts.checkpointer, "states", {})
        self._steps = steps
        self._undo = undo
        self._passes: list[Pass] = []
        self._has_begun = False
        self._has_read = False
        # Release 0.5 logs a step during the next one, so that it need not wait for the GPU.
        self._logs_later = hasattr(trainer.metrics_processor, "log_async")

    def install(self) -> None:
        trainer = self._trainer
        undo = self._undo
        if (target := self._steps.target) is not None and target.passes:
            # The loader has a single pass, from which each step reads equally many batches.
            accumulation, rest = divmod(target.passes[0].index, max(target.trainer_step, 1))
            self._steps.derive_cursor(0 if rest else accumulation)
        if self._engine is None:
            undo.push(wrap_methods(trainer.checkpointer, self._load, "load"))
        else:
            undo.push(wrap_methods(self._engine, self._load, "load_checkpoint"))
        undo.push(wrap_methods(trainer, self._open_loader, _generator_of(trainer)))
        undo.push(override_methods(trainer, self.train_step, self.should_continue_training))
        undo.push(wrap_methods(self._parts.optim.optimizers, self._update, "step"))
        metrics = trainer.metrics_processor
        if self._logs_later:
            logger = types.SimpleNamespace(log=self._log_metrics, close=lambda: None)
            metrics.loggers.append(logger)
            undo.callback(metrics.loggers.remove, logger)
        else:
            undo.push(wrap_methods(metrics, self._log, "log"))
        if self._parts.checkpointer is not None:
            undo.push(wrap_methods(self._parts.checkpointer, self._save, "save"))

    def _update(self, original: Original, *args: Any, **kwargs: Any) -> Any:
        """Refuse to train in a loop that bypasses `train_step`, since nothing would be saved."""
        if not self._has_read:
            raise ConfigError(_OWN_LOOP)
        return original(*args, **kwargs)

    def _save(self, original: Original, *args: Any, **kwargs: Any) -> Any:
        if has_saved := original(*args, **kwargs):
            self._steps.named.note_save(self._step())
        return has_saved

    def _log(
        self, original: Original, step: int, global_avg_loss: float, *args: Any, **kwargs: Any
    ) -> Any:
        self._note_loss(global_avg_loss)
        return original(step, global_avg_loss, *args, **kwargs)

    def _log_metrics(self, metrics: Mapping[str, Any], step: int) -> None:  # noqa: ARG002
        # The metrics of a validation lack the training's loss.
        if _LOSS in metrics:
            self._note_loss(metrics[_LOSS])

    def _note_loss(self, loss: float) -> None:
        # In a pipeline, only the last stage has the loss.
        if getattr(self._parts.holder, "pp_has_last_stage", True):
            self._steps.training.note_loss(float(loss))

    def _load(self, original: Original, *args: Any, **kwargs: Any) -> bool:
        # With a `target`, the job resumes from our checkpoint, and skips torchtitan's own.
        has_loaded = self._steps.target is not None or original(*args, **kwargs)
        if not self._has_begun:
            self._has_begun = True
            # That load may be the one which gives the model its frozen weights.
            self._steps.memory.succession.has_weights = self._steps.target is None
            self._steps.begin(
                self._objects(),
                self._step(),
                self._trainer.config.training.steps,
                "`training.steps`",
            )
        return has_loaded

    def _objects(self) -> dict[str, object]:
        trainer, holder, optim = self._trainer, self._parts.holder, self._parts.optim
        stock = importlib.import_module("torchtitan.trainer").Trainer
        has_own_state = getattr(type(trainer), "state_dict", None) is not getattr(
            stock, "state_dict", None
        )
        if not has_own_state:
            component = importlib.import_module("torchtitan.config").Configurable
            components = [name for name, it in vars(trainer).items() if isinstance(it, component)]
            self._steps.attributes.watch(trainer, (*components, "engine", "step", "ntokens_seen"))
        return {
            **{f"model.{at}": it for at, it in enumerate(holder.model_parts)},
            **{f"optimizer.{at}": it for at, it in enumerate(optim.optimizers.optimizers)},
            "scheduler": optim.lr_schedulers,
            "ema": getattr(optim, "ema", None),
            # The trainer itself would count as saved, with all of its attributes.
            "train_state": types.SimpleNamespace(
                state_dict=holder.state_dict, load_state_dict=holder.load_state_dict
            ),
            "subclass": trainer if has_own_state and trainer is not holder else None,
            **{name: it for name, it in self._states.items() if name not in _STANDARD_STATES},
        }

    def _open_loader(self, original: Original, loader: Any) -> Any:
        if loader is not self._trainer.dataloader:
            return original(loader)
        self._avoid_pickle(loader)
        batches: Any = iter(self._steps.track(loader))
        self._passes = [batches]
        return original(batches)

    def _avoid_pickle(self, loader: Any) -> None:
        """Use torchdata's plain state, which 0.3 pickles. Checkpoints on disk stay as they are."""
        module = sys.modules.get("torchtitan.components.dataloader")
        pickling = getattr(module, "ParallelAwareDataloader", None)
        if pickling is None or type(loader).state_dict is not pickling.state_dict:
            return
        own = {name: getattr(loader, name) for name in ("state_dict", "load_state_dict")}
        self._states["dataloader"] = types.SimpleNamespace(**own)
        plain = {name: getattr(super(pickling, loader), name) for name in own}
        self._undo.push(replaced(loader, **plain))

    def train_step(self, original: Original, batches: Iterator[Any]) -> Any:
        if not self._has_begun or not self._passes:
            raise ConfigError(_OWN_LOOP)
        # The batch is read when the step asks for it, since the step may first reset its metrics.
        return original(itertools.chain(map(self._read_first, [batches]), batches))

    def _read_first(self, batches: Iterator[Any]) -> Any:
        self._has_read = True
        # Release 0.3 has counted this step already.
        if self._engine is None:
            self._trainer.step -= 1
        try:
            return self._steps.read(self._step(), self._passes, lambda: next(batches))
        except SystemExit:
            if self._logs_later:
                self._trainer.metrics_processor.flush()
            # torchtitan closes its loggers only after an Exception.
            self._trainer.close()
            raise
        finally:
            if self._engine is None:
                self._trainer.step += 1

    def should_continue_training(self, original: Original) -> bool:
        if original():
            return True
        is_at_limit = self._step() >= self._trainer.config.training.steps
        self._steps.end(self._step(), self._passes, Ending.LIMIT if is_at_limit else Ending.REQUEST)
        return False

    def _step(self) -> int:
        return int(self._engine.num_completed_steps if self._engine else self._trainer.step)
