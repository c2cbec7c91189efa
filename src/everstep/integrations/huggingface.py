"""Hugging Face's Trainer over replica groups that may fail. One line between making the trainer and training:

    prepare(trainer)
    trainer.train()

The Trainer believes that it trains alone, in one process. What it would get wrong then is done here: which samples are
this group's, the average of the gradients, what a returning group copies from the others, and who writes and logs.
"""

import json
import math
import sys
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch

from everstep.core.commands import everstep_command
from everstep.engine.live_state import Checkpoints
from everstep.errors import ConfigError
from everstep.integrations.accelerate import Accelerated
from everstep.integrations.trainer import (
    SharedLoader,
    announced_workers,
    let_first_write,
    make_manager,
    put_before,
)
from everstep.train.checkpoints.storage import RETRY_S, Storage
from everstep.train.manager import Manager, engine_of

# the Trainer writes it last, so a checkpoint that has it is complete
STATE_FILE = "trainer_state.json"
SAMPLES = "everstep"  # where the position in the data stands in it
OWN_TO_EACH_GROUP = ("is_local_process_zero", "is_world_process_zero")


def prepare(trainer: Any, **manager: Any) -> None:
    """Let this `transformers.Trainer`, or a subclass, train as one replica group of the job. Before `trainer.train()`.

    `manager`: arguments of `es.Manager`. By default it has the backend that the trainer's device needs.

    Raises ConfigError for what would not work: several GPUs in one process, FSDP, DeepSpeed,
    `auto_find_batch_size`; in `train()` also for a dataset without a length, and for samplers of your own.
    """
    args = trainer.args
    if args.n_gpu > 1:
        command = everstep_command("run", "SCRIPT", nproc_per_node=args.n_gpu)
        raise ConfigError(
            f"this Trainer would use {args.n_gpu} GPUs from one process: start a process for each, "
            f"by `{command}`"
        )
    for name, is_used in {
        "FSDP": trainer.is_fsdp_enabled,
        "DeepSpeed": trainer.is_deepspeed_enabled,
        "auto_find_batch_size": args.auto_find_batch_size,
    }.items():
        if is_used:
            raise ConfigError(
                f"everstep.integrations.huggingface does not work with {name}: switch it off"
            )
    _ReplicaGroup(trainer, make_manager(args.device, manager))


class _ReplicaGroup(Accelerated, Checkpoints):
    """Stands before methods of a trainer, too."""

    def __init__(self, trainer: Any, manager: Manager) -> None:
        super().__init__(trainer.accelerator, manager)
        self._trainer = trainer
        self._loader: SharedLoader | None = None
        self._samples: dict[str, Any] | None = None  # of the checkpoint that the job goes on from
        self._has_opened_loggers = False
        self._saved_step = 0
        # This is rank 0 of its replica group.
        self._is_leader = True
        self._is_done = False
        self._save = trainer._save_checkpoint
        put_before(
            trainer,
            *(
                self.train,
                self.get_train_dataloader,
                self.get_resumed_dataloader,
                self.set_initial_training_values,
            ),
            *(
                self.create_scheduler,
                self.get_batch_samples,
                self.evaluation_loop,
                self._save_checkpoint,
            ),
        )
        put_before(
            trainer.callback_handler,
            self.on_train_begin,
            self.on_optimizer_step,
            self.on_step_end,
            self.on_log,
        )
        engine_of(manager).set_checkpoints(self)
        manager.register_state_dict_fn("trainer", self._load_state, self._state)

    # ---- the trainer's methods

    def train(
        self, own: Callable[..., Any], resume_from_checkpoint: str | bool | None = None, **more: Any
    ) -> Any:
        """With `resume_from_checkpoint=True` the job goes on from the newest complete checkpoint, if there is one."""
        if self._loader is not None:
            raise ConfigError("train() was called before: make another Trainer, and prepare it")
        if resume_from_checkpoint is True:
            resume_from_checkpoint = _newest_checkpoint(self._trainer.args.output_dir)
        if resume_from_checkpoint:
            state = json.loads(Path(resume_from_checkpoint, STATE_FILE).read_text())
            self._samples = state["stateful_callbacks"].get(SAMPLES, {"epoch": state["epoch"]})
            self.manager.load_state_dict(
                {"step": state["global_step"], "batches_committed": state["global_step"]}
            )
        with self.manager:
            result = own(resume_from_checkpoint or None, **more)
            self._is_done = True
            return result

    def get_train_dataloader(self, own: Callable[[], Any]) -> SharedLoader:
        if self._loader is None:
            args = self._trainer.args
            seed = args.seed if args.data_seed is None else args.data_seed
            self._loader = SharedLoader(self.manager, own(), seed=seed)
            if self._samples is not None:
                self._loader.go_on(self._samples)
        return self._loader

    def get_resumed_dataloader(self, _: object, loader: Any, __: int) -> Any:
        """It goes on where the checkpoint says."""
        return loader

    def set_initial_training_values(
        self, own: Callable[..., Any], args: Any, loader: SharedLoader
    ) -> tuple[Any, ...]:
        """Only samples and steps end an epoch and the training: how many steps that takes depends on who is there."""
        epochs, _, examples, samples, batch_size, _, max_steps = own(args, loader)
        batch_size *= announced_workers(self.manager)
        if args.max_steps > 0:
            epochs = math.ceil(max_steps * batch_size / len(loader.dataset))
        return epochs, sys.maxsize, examples, samples, batch_size, sys.maxsize, max_steps

    def create_scheduler(
        self, own: Callable[..., Any], num_training_steps: int, optimizer: Any = None
    ) -> Any:
        """For the optimizer that takes back what follows an aborted step: accelerate has wrapped it."""
        return own(num_training_steps, optimizer or self._trainer.optimizer.optimizer)

    def get_batch_samples(self, own: Callable[..., Any], *args: Any) -> tuple[list[Any], Any]:
        """The batches of a step, and what its loss is divided by: the tokens of an average group."""
        if self._max_steps() <= self._trainer.state.global_step:  # it went on from the end
            self._trainer.control.should_training_stop = True
            return [], None
        batches, items = own(*args)
        if items is not None and self._trainer.args.average_tokens_across_devices:
            items = torch.as_tensor(items, dtype=torch.float32)
            self.manager.allreduce(items).wait()
        return batches, items

    def evaluation_loop(self, own: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """Every group evaluates everything. The first one's numbers count for all, who decide by them."""
        output = own(*args, **more)
        numbers = {
            name: it for name, it in sorted(output.metrics.items()) if isinstance(it, (int, float))
        }
        if self._trainer.is_in_train and numbers:
            shared = self.manager.evaluate(
                [None],
                lambda _: torch.tensor([*numbers.values()], dtype=torch.float64, device="cpu"),
            )
            for (name, number), first in zip(numbers.items(), shared.tolist(), strict=True):
                output.metrics[name] = type(number)(first)
        return output

    def _save_checkpoint(self, own: Callable[..., Any], *args: Any, **more: Any) -> None:
        """Returns when the first group has written it. If that one dies, the next one does it."""
        trainer, state = self._trainer, self._trainer.state

        def write() -> None:
            own(*args, **more)
            self.saved_at = time.monotonic()

        let_first_write(self.manager, self._show_who_is_first, write)
        if not self.is_first and state.best_global_step:
            state.best_model_checkpoint = str(
                Path(trainer.args.output_dir, f"checkpoint-{state.best_global_step}")
            )
        self._saved_step = state.global_step

    # ---- its events

    def on_train_begin(self, own: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        """Join the job: from here on a group that returns is where the others are."""
        began = state.global_step
        self.manager.start_step()
        # else the others did, and count what they evaluate
        args.eval_on_start &= state.global_step == began
        self._trainer._globalstep_last_logged = self._trainer._initial_global_step = (
            state.global_step
        )
        self._has_opened_loggers = bool(self.manager.is_main)
        self._show_who_is_first(self._has_opened_loggers)
        return own(args, state, control)

    def on_optimizer_step(self, own: Callable[..., Any], *args: Any) -> Any:
        engine_of(self.manager).skip_open_step()  # a GradScaler has skipped it
        return own(*args)

    def on_step_end(self, own: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        """The trainer has counted a step, whether or not it was committed."""
        assert self._loader is not None
        is_committed = self.manager.current_step() == state.global_step
        state.global_step = self.manager.current_step()
        state.epoch = self._loader.epoch
        state.stateful_callbacks[SAMPLES] = self._loader.position()
        state.max_steps = self._max_steps()
        if self.is_first != state.is_world_process_zero:
            self._show_who_is_first(self.is_first)
        control = own(args, state, control)
        control.should_epoch_stop |= self._loader.is_at_end
        if not is_committed:  # what is done every so many steps was done after the last one
            control.should_log = control.should_evaluate = control.should_save = False
        return control

    def on_log(
        self, own: Callable[..., Any], args: Any, state: Any, control: Any, logs: dict[str, Any]
    ) -> Any:
        control = own(args, state, control, logs)
        if "loss" in logs:
            found = self.manager.metrics(loss=logs["loss"])
            del found["loss"]
            for callback in self._trainer.callback_handler.callbacks:
                # W&B and the like, no terminal
                if type(callback).__module__.startswith("transformers.integrations"):
                    callback.on_log(args, state, control, logs=dict(found))
        return control

    def _max_steps(self) -> int:
        """After which the training ends. Where epochs are given it is over with their samples: this is an estimate."""
        assert self._loader is not None
        args = self._trainer.args
        if args.max_steps > 0:
            return int(args.max_steps)
        samples: int = (
            self._loader.batch_size
            * args.gradient_accumulation_steps
            * max(1, self.manager.num_participants())
            * engine_of(self.manager).announced_ranks
        )
        return self.manager.current_step() + math.ceil(
            self._loader.left(args.num_train_epochs) / samples
        )

    def _open_loggers(self) -> None:
        """Progress bar, TensorBoard, W&B: the trainer's own open as it begins, and only in the main process."""
        self._has_opened_loggers = True
        trainer = self._trainer
        places = trainer.args, trainer.state, trainer.control
        for callback in trainer.callback_handler.callbacks:
            if type(callback).on_train_begin.__module__.startswith("transformers."):
                if hasattr(callback, "_initialized"):
                    callback._initialized = False
                callback.on_train_begin(
                    *places, model=trainer.model, processing_class=trainer.processing_class
                )

    def _show_who_is_first(self, is_first: bool) -> None:
        """To the trainer and its callbacks, too."""
        self.note_first(is_first)
        self._trainer.state.is_world_process_zero = self._trainer.state.is_local_process_zero = (
            is_first
        )
        if is_first and not self._has_opened_loggers:
            self._open_loggers()

    # ---- what a group that returns copies, beside the model, the optimizer and the sampler

    def _state(self) -> Mapping[str, object]:
        trainer = self._trainer
        state = {
            name: it for name, it in vars(trainer.state).items() if name not in OWN_TO_EACH_GROUP
        }
        callbacks = [callback.state()["attributes"] for callback in self._stateful_callbacks()]
        return {"state": json.dumps(state), "callbacks": json.dumps(callbacks)}

    def _load_state(self, state: dict[str, Any]) -> None:
        for name, value in json.loads(state["state"]).items():
            setattr(self._trainer.state, name, value)
        for callback, attributes in zip(
            self._stateful_callbacks(), json.loads(state["callbacks"]), strict=True
        ):
            for name, value in attributes.items():
                setattr(callback, name, value)

    def _stateful_callbacks(self) -> list[Any]:
        """Such as one that stops early: it must count the same on every group."""
        return [it for it in self._trainer.callback_handler.callbacks if hasattr(it, "from_state")]

    # ---- Checkpoints: the trainer says when, this says who

    def open(self, rank: int, ranks: int) -> None:  # noqa: ARG002
        self._is_leader = rank == 0

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:  # noqa: ARG002
        self.is_first = is_first and self._is_leader

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        """The whole job was asked to leave, by a SIGTERM say: the trainer would write nothing."""
        is_wanted = (
            self._trainer.args.save_strategy != "no"
            and self._trainer.state.global_step > self._saved_step
        )
        if state is not None and self.is_first and is_wanted and not self._is_done:
            state()  # takes the schedule back to the last committed step
            self._save(self._trainer.model, None)


def _newest_checkpoint(folder: str) -> str | None:
    """Return the newest complete one. `glob` would take a folder that it cannot read for empty."""
    storage = Storage(Path(folder), retry_s=RETRY_S)
    storage.open()
    numbers = (name.removeprefix("checkpoint-") for name in storage.list())
    for number in sorted(filter(str.isdecimal, numbers), key=int, reverse=True):
        if STATE_FILE in storage.list(f"checkpoint-{number}"):
            return str(Path(folder, f"checkpoint-{number}"))
    return None
