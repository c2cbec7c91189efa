"""Runs a loop of your own on Hugging Face's Accelerator, over replica groups that may fail.

    accelerator = Accelerator()
    prepare(accelerator)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    for epoch in loader.epochs(3):
        for batch in loader:

This module switches accelerate's own distributed training off, and adds what several groups need:
it picks this group's samples, averages the gradients, and registers the state that a joining group
takes over.
"""

import contextlib
import functools
import importlib
import json
import logging
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.integrations.overrides import override_methods, replaced
from everstep.integrations.replica_groups.schedule_watch import ends_with_schedule
from everstep.integrations.replica_groups.trainer import (
    NOT_FINITE,
    FiniteWeights,
    ReplicaGroupLoader,
    announced_workers,
    make_manager,
    warn_of_diverged,
)
from everstep.integrations.replica_groups.trainer_saves import TrainerSaves
from everstep.integrations.versions import check_version
from everstep.replica_groups.ddp import DistributedDataParallel, reducer_of
from everstep.replica_groups.engine.api import Trait
from everstep.replica_groups.engine.state.live_state import check_sendable
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.optimizer import Optimizer
from everstep.replica_groups.whole_files import replace_when_complete
from everstep.settings.checks import check_flag
from everstep.state.nested import tensors_in

# This file in a checkpoint's folder holds the job's step and its position in the data.
POSITION_FILE = "everstep.json"

_GATHERS = (
    "accelerator.gather() in a training step would not reach the other processes of the job. For a "
    "loss that gathers, use in-memory checkpoints (`everstep help accelerate`). For a metric, call "
    "accelerator.gather_for_metrics(), which returns this process's values"
)

log = logging.getLogger("everstep")


def prepare(
    accelerator: Any,
    *,
    skip_nonfinite: bool | None = None,
    allow_finished: bool = False,
    **manager: Any,
) -> Manager:
    """Make an `accelerate.Accelerator` train as one replica group, and return its Manager.

    Call this on every rank, before `accelerator.prepare(...)`. The first loader that the
    accelerator prepares is the training data: loop over its epochs with `loader.epochs(n)`. Each
    group reads all other loaders in full.

    `skip_nonfinite` is passed to `es.Optimizer`, and other keyword arguments to `es.Manager`. The
    group joins the job when `loader.epochs(n)` begins, and leaves when the script exits.
    `allow_finished` is as for `es.Checkpointer`, and applies to `accelerator.load_state()`.

    Raises ConfigError for FSDP, DeepSpeed and `split_batches`.
    """
    check_version("accelerate")
    check_flag("allow_finished", allow_finished)
    kind = accelerator.distributed_type.value
    if accelerator.split_batches or kind in ("FSDP", "DEEPSPEED", "MEGATRON_LM"):
        what = "split_batches" if accelerator.split_batches else kind
        raise ConfigError(f"everstep.integrations.accelerate does not work with {what}: disable it")
    if accelerator._models or accelerator._dataloaders:
        raise ConfigError("call everstep's prepare(accelerator) before accelerator.prepare(...)")
    timeout = getattr(accelerator.init_handler, "timeout", None)
    timeout_s = None if timeout is None else timeout.total_seconds()
    own_manager = make_manager(accelerator.device, manager, timeout_s=timeout_s)
    return _ReplicaGroup(
        accelerator, own_manager, skip_nonfinite=skip_nonfinite, allow_finished=allow_finished
    ).manager


class Accelerated:
    """Replaces the methods of an Accelerator that prepare models and optimizers.

    Each replacement gets the `original` method that it replaces, and then the call's arguments.
    Hugging Face's Trainer has an Accelerator too, so huggingface/ also builds on this.
    """

    def __init__(self, accelerator: Any, manager: Manager, *, skip_nonfinite: bool | None) -> None:
        self.manager = manager
        self._skip_nonfinite = skip_nonfinite
        self._accelerator = accelerator
        # Each trained model has a wrapper that averages its gradients.
        self._wrappers: dict[torch.nn.Module, DistributedDataParallel] = {}
        self._finite = FiniteWeights()
        self.is_main = False
        # accelerate keeps the rank and the number of processes in both of these objects.
        self._states = (importlib.import_module("accelerate").PartialState(), accelerator.state)
        # Under FSDP accelerate stays in charge of this group's ranks (huggingface/fsdp.py).
        if accelerator.distributed_type.value != "FSDP":
            self._take_over_ranks()
        self._is_gathering_metrics = False
        override_methods(accelerator, self.gather, self.gather_for_metrics)
        manager.register_state_dict_fn("scaler", self._load_scaler, self._scaler_state)

    def _take_over_ranks(self) -> None:
        accelerator = self._accelerator
        # accelerate sees LOCAL_RANK, so it would average gradients and divide the samples among
        # this group's ranks by itself. Its `DistributedType.NO` switches that off.
        for state in self._states:
            state.distributed_type = type(state.distributed_type)("NO")
            state.num_processes = 1
        # Otherwise only the main process would read a validation stream, to send it to the others.
        accelerator.dataloader_config.dispatch_batches = False
        override_methods(accelerator, self.prepare_model, self.prepare_optimizer, self.no_sync)

    def set_main(self, is_main: bool) -> None:
        """Tell accelerate whether this is the main process, the one that saves and logs.

        The first call comes when the job begins. Until then `self.is_main` is False, but accelerate
        treats every group as the main process.
        """
        self.is_main = is_main
        for state in self._states:
            state.process_index = state.local_process_index = 0 if is_main else 1

    def prepare_model(
        self,
        original: Callable[..., Any],
        model: torch.nn.Module,
        device_placement: bool | None = None,
        evaluation_mode: bool = False,
    ) -> Any:
        """Prepare the model, and have its gradients averaged if it is trained.

        The wrapper works by hooks on the model, so the script keeps calling the model itself.
        """
        model = original(model, device_placement, evaluation_mode)
        is_trained = not evaluation_mode and any(
            parameter.requires_grad for parameter in model.parameters()
        )
        if is_trained and model not in self._wrappers:
            self.average_gradients_of(model, ranks="copies")
        return model

    def average_gradients_of(self, model: torch.nn.Module, *, ranks: str) -> None:
        """Wrap the model.

        `ranks` says whether this group's ranks hold "copies" or "parts" of it.
        """
        name = f"model.{len(self._wrappers)}"
        handler = self._accelerator.ddp_handler
        options = {} if handler is None else handler.to_kwargs()
        hook = "no" if handler is None else handler.comm_hook.value
        if hook in ("bf16", "fp16"):
            options["reduce_dtype"] = torch.bfloat16 if hook == "bf16" else torch.float16
        elif hook != "no":
            log.warning("comm_hook %s has no effect: Everstep supports bf16 and fp16", hook)
        wrapper = DistributedDataParallel(self.manager, model, name=name, ranks=ranks, **options)
        # Buffers are normally synchronised between the groups when the wrapper is called. This
        # script calls only the model, so have them synchronised at that call.
        reducer_of(wrapper).is_wrapper_hidden = True
        self._wrappers[model] = wrapper
        self._finite.watch(model)

    def prepare_optimizer(
        self, original: Callable[..., Any], optimizer: torch.optim.Optimizer, **kwargs: Any
    ) -> Any:
        name = f"optimizer.{len(self._accelerator._optimizers)}"
        engine_of(self.manager).experiment.trainer_has_built(optimizer)
        wrapper = Optimizer(self.manager, optimizer, skip_nonfinite=self._skip_nonfinite, name=name)
        return original(wrapper, **kwargs)

    def no_sync(self, original: Callable[..., Any], model: Any) -> Any:
        return self._wrappers[model].no_sync() if model in self._wrappers else original(model)

    def gather(self, original: Callable[..., Any], tensor: Any) -> Any:
        """Raise ConfigError for a gather that a loss may need. One value for each sample is a log."""
        has_rows = any(it.shape[1:].numel() > 1 for it in tensors_in(tensor))
        if has_rows and not self._is_gathering_metrics and self._is_in_training_step():
            settings = engine_of(self.manager).settings()
            # Under FSDP, accelerate still gathers from this group's ranks.
            is_alone = self._accelerator.distributed_type.value == "NO"
            if settings.announced_groups > 1 or (is_alone and settings.group.size > 1):
                raise ConfigError(_GATHERS)
        return original(tensor)

    def gather_for_metrics(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with replaced(self, _is_gathering_metrics=True):
            return original(*args, **kwargs)

    def _is_in_training_step(self) -> bool:
        is_training = any(model.training for model in self._wrappers)
        return is_training and engine_of(self.manager).is_running and self._reads_training_data()

    def _reads_training_data(self) -> bool:
        """A trainer's training loader is not accelerate's, but its other loaders are."""
        return self._accelerator.gradient_state.active_dataloader is None

    def _scaler_state(self) -> dict[str, Any]:
        return {} if self._accelerator.scaler is None else self._accelerator.scaler.state_dict()

    def _load_scaler(self, state: dict[str, Any]) -> None:
        if state:
            self._accelerator.scaler.load_state_dict(state)


class _ReplicaGroup(Accelerated):
    """Adds what a script's own loop needs: the training loader, checkpoints and trackers."""

    def __init__(
        self,
        accelerator: Any,
        manager: Manager,
        *,
        skip_nonfinite: bool | None,
        allow_finished: bool,
    ) -> None:
        super().__init__(accelerator, manager, skip_nonfinite=skip_nonfinite)
        self._allow_finished = allow_finished
        self._loader: _TrainingLoader | None = None
        self._saves = TrainerSaves(manager)
        # The script's call of `init_trackers`, deferred until this is the main process.
        self._open_trackers: Callable[[], object] | None = None
        # With accelerate, a script makes its schedule as if for one process, and accelerate steps
        # the scheduler `num_processes` times in each step. So the 1 that the base class has set
        # would make the schedule too slow. Use the number of processes that the full job has.
        self._set_num_processes(announced_workers(manager))
        override_methods(
            accelerator,
            self.prepare_data_loader,
            self.register_for_checkpointing,
            self.save_state,
            self.skip_first_batches,
            self.split_between_processes,
            self.init_trackers,
            self.end_training,
        )
        # accelerate's scripts end by `if completed_steps >= max_train_steps: break`. A rejoined
        # group's count is lower, so it waits in one more step while another group saves the final
        # model.
        engine_of(manager).declare(Trait.MAY_BREAK)
        accelerator.register_load_state_pre_hook(self._load_position)
        manager.register_state_dict_fn(
            "saves", self._load_save_count, lambda: {"saves": self._project.iteration}
        )

    @property
    def _project(self) -> Any:
        """accelerate's project configuration. Its `iteration` counts the saved checkpoints."""
        return self._accelerator.project_configuration

    def _load_save_count(self, state: dict[str, Any]) -> None:
        self._project.iteration = state["saves"]

    def _set_num_processes(self, count: int) -> None:
        for state in self._states:
            state.num_processes = count

    def _reads_training_data(self) -> bool:
        loader = self._accelerator.gradient_state.active_dataloader
        return loader is not None and loader is self._loader

    def start(self) -> None:
        self.manager.start().leave_with_script()
        engine_of(self.manager).at_end(self._report_last_save)

    def _report_last_save(self) -> None:
        """Tell the agent whether the last save failed.

        This must not raise: the group is leaving.
        """
        if self.is_main:
            self._saves.tell_agent()

    def update_main(self, *_: object) -> None:
        """Ask the Manager whether this is the main process, and if so open deferred trackers."""
        self.set_main(bool(self.manager.is_main))
        if self.is_main and self._open_trackers is not None:
            open_trackers = self._open_trackers
            self._open_trackers = None
            open_trackers()

    # ---- replacements of the accelerator's methods

    def prepare_optimizer(
        self, original: Callable[..., Any], optimizer: torch.optim.Optimizer, **kwargs: Any
    ) -> Any:
        # The main process may change with any committed step.
        optimizer.register_step_post_hook(self.update_main)
        return super().prepare_optimizer(original, optimizer, **kwargs)

    def prepare_data_loader(self, original: Callable[..., Any], loader: Any, **kwargs: Any) -> Any:
        """Divide the first loader's samples among the groups. Later loaders are not divided."""
        if self._loader is None:
            self._loader = _TrainingLoader(self, self._accelerator, loader)
            return self._loader
        # accelerate divides a loader among `num_processes`, so set that to 1 for this call.
        processes = self._accelerator.num_processes
        self._set_num_processes(1)
        try:
            return original(loader, **kwargs)
        finally:
            self._set_num_processes(processes)

    def register_for_checkpointing(self, original: Callable[..., None], *objects: Any) -> None:
        """Give these objects to joiners, too, since the script counts them as its state."""
        first_number = len(self._accelerator._custom_objects)
        original(*objects)
        for number, stateful in enumerate(objects, first_number):
            # A joiner gets a scheduler's state together with its optimizer's.
            scheduler = getattr(stateful, "scheduler", stateful)
            if not isinstance(scheduler, torch.optim.lr_scheduler.LRScheduler):
                self._register_if_it_travels(f"custom.{number}", stateful)

    def _register_if_it_travels(self, name: str, stateful: Any) -> None:
        """Register the object for joiners, or warn if its state cannot be sent without pickle."""
        try:
            check_sendable(name, stateful)
        except ConfigError as error:
            # accelerate pickles such a state, so the script is right to save it.
            log.warning("a rejoining group keeps its own %s: %s", type(stateful).__name__, error)
        else:
            self.manager.register_state_dict_fn(name, stateful.load_state_dict, stateful.state_dict)

    def save_state(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """In the main process, save a checkpoint and return its folder. Elsewhere return None.

        If the storage refuses the checkpoint, that is logged, and the result is None too.
        """
        next_number = self._project.iteration + 1
        folders = []
        if self.is_main:
            step = engine_of(self.manager).counts.step
            self._saves.write_alone(
                step, lambda: folders.append(self._write_with_position(original, *args, **kwargs))
            )
        # Every process counts every save, so that a new main process continues the numbering.
        self._project.iteration = next_number
        return folders[0] if folders else None

    def _write_with_position(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        assert self._loader is not None
        project = self._project
        numbered = Path(project.project_dir or "", "checkpoints", f"checkpoint_{project.iteration}")
        is_new = project.automatic_checkpoint_naming and not numbered.exists()
        try:
            folder = self._write_state(original, *args, **kwargs)
            position = self.manager.state_dict() | {
                "samples": self._loader.position(),
                "saves": project.iteration,
                "experiment": engine_of(self.manager).experiment.record(),
            }
            # Scripts take this file as the sign of a complete checkpoint, so it must never be
            # empty.
            text = json.dumps(position)
            replace_when_complete(
                str(Path(folder, POSITION_FILE)), lambda it: Path(it).write_text(text)
            )
        except Exception:
            # `total_limit` would count this folder, and delete a good checkpoint for it.
            if is_new:
                shutil.rmtree(numbered, ignore_errors=True)
            raise
        return folder

    def _write_state(
        self, original: Callable[..., Any], output_dir: Any = None, *args: Any, **kwargs: Any
    ) -> Any:
        """Save the state. If weights are NaN or infinite, save where no checkpoint is replaced."""
        diverged = self._finite.diverged()
        if not diverged:
            return original(output_dir, *args, **kwargs)
        project = self._project
        is_automatic = project.automatic_checkpoint_naming
        folder = str(Path(project.project_dir if is_automatic else output_dir, NOT_FINITE))
        warn_of_diverged(diverged, folder)
        with replaced(project, automatic_checkpoint_naming=False):
            return original(folder, *args, **kwargs)

    def _load_position(self, _: object, folder: str) -> None:
        """Restore the job's step and its position in the data, if the checkpoint has them."""
        file = Path(folder, POSITION_FILE)
        if file.exists():
            assert self._loader is not None
            position = json.loads(file.read_text())
            self.manager.load_state_dict(position)
            self._project.iteration = position.get("saves", self._project.iteration)
            self._loader.restore_position(position["samples"])
            engine_of(self.manager).experiment.trainer_has_loaded(
                position.get("experiment", {}),
                str(folder),
                owner="prepare()",
                allow_finished=self._allow_finished,
            )

    def skip_first_batches(
        self, original: Callable[..., Any], loader: Any, num_batches: int = 0
    ) -> Any:
        """Skip nothing in the training loader, which already resumes at the saved position."""
        return loader if loader is self._loader else original(loader, num_batches)

    def split_between_processes(self, _: object, inputs: Any, **__: Any) -> Any:
        """Give every process all inputs, since nobody would gather the results of the parts."""
        return contextlib.nullcontext(inputs)

    def init_trackers(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Open the trackers as soon as this is the main process, which may be now or never."""
        self._open_trackers = functools.partial(original, *args, **kwargs)
        if self.is_main:
            self.update_main()

    def end_training(self, original: Callable[[], Any]) -> None:
        """Leave the job and report the training as finished, as the end of `with manager:` does.

        The report lets the lighthouse end restarted groups too. Under `everstep run`, a clean exit
        of the script makes the same report.
        """
        original()
        self.manager.__exit__(None, None, None)
        if self.is_main:
            self._saves.report_last()


class _TrainingLoader(ReplicaGroupLoader):
    """The training data, as `accelerator.prepare(...)` returns it to the script."""

    # accelerate reads this to drop the samples that pad an epoch's last batch. We never pad.
    remainder = 0

    def __init__(self, group: _ReplicaGroup, accelerator: Any, loader: Any) -> None:
        super().__init__(group.manager, loader, seed=accelerator.dataloader_config.data_seed or 0)
        self._group = group
        self._accelerator = accelerator
        self._is_in_epoch = False
        self._epoch_count = 0
        self._has_schedule_ended = False
        # accelerate reads this to learn that a batch is the last of its epoch.
        self.end_of_dataloader = False

    def epochs(self, count: int) -> Iterator[int]:
        """Join the job, and yield each epoch in `range(count)` that the job has not finished."""
        if not engine_of(self._group.manager).is_running:
            self._group.start()
        self._epoch_count = count
        for epoch in self._sampler.epochs(count):
            # A job may resume from the checkpoint of its schedule's last step.
            if self._ends_with_schedule():
                break
            self._group.update_main()
            self._is_in_epoch = True
            yield epoch
            self._is_in_epoch = False
            if self._has_schedule_ended:
                return
        engine_of(self._group.manager).experiment.no_step_remains()

    def _ends_with_schedule(self) -> bool:
        schedulers = self._accelerator._schedulers
        accumulation = self._accelerator.gradient_accumulation_steps
        return ends_with_schedule(
            self._group.manager, self, schedulers, self._epoch_count, accumulation
        )

    def __iter__(self) -> Iterator[Any]:
        """Yield this group's batches of the epoch, and tell accelerate which is the last.

        accelerate then steps the optimizer, even if it has accumulated fewer batches than usual.
        """
        if not self._is_in_epoch:
            raise ConfigError(
                "write `for epoch in loader.epochs(n):` around the loop over the prepared loader: "
                "a rejoining group begins with the epoch that the others are in"
            )
        accelerator = self._accelerator
        to_device = None
        if accelerator.device_placement:
            to_device = importlib.import_module("accelerate.utils").send_to_device
        # This makes accelerate read `end_of_dataloader` and `remainder` from this loader.
        accelerator.gradient_state._add_dataloader(self)
        try:
            for batch in self._sampler.batches(self._dataloader):
                self.end_of_dataloader = self.is_at_end
                yield batch if to_device is None else to_device(batch, accelerator.device)
                self._has_schedule_ended = self._ends_with_schedule()
                if self._has_schedule_ended:
                    return
        finally:
            self.end_of_dataloader = False
            accelerator.gradient_state._remove_dataloader(self)
