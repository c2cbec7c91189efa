"""Runs a loop of your own on Hugging Face's Accelerator, over replica groups that may fail.

    accelerator = Accelerator()
    prepare(accelerator)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    for epoch in loader.epochs(3):
        for batch in loader:

The Accelerator believes that it trains alone, in one process. This module adds what several groups
need: it picks this group's samples, averages the gradients, and registers the state that a joining
group takes over. Only the *first* group saves and logs. That is the lowest-ranked of the groups
that made the last step. Its rank 0 is what accelerate calls the main process.
"""

import contextlib
import functools
import importlib
import json
import logging
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.integrations.trainer import SharedLoader, announced_workers, make_manager, put_before
from everstep.train.ddp import DistributedDataParallel, reducer_of
from everstep.train.manager import Manager
from everstep.train.optimizer import Optimizer

# This file in a checkpoint's folder holds the job's step and its position in the data.
PLACE_FILE = "everstep.json"

log = logging.getLogger("everstep")


def prepare(accelerator: Any, **manager: Any) -> Manager:
    """Let this `accelerate.Accelerator` train as one replica group of the job.

    Call this before `accelerator.prepare(...)`. The first loader that the accelerator prepares is
    the training data. Each group reads all other loaders in full.

    `manager` holds arguments of `es.Manager`. The Manager that is returned joins the job when
    `loader.epochs(n)` begins, and leaves it when the script ends.

    Raises ConfigError for FSDP, DeepSpeed and `split_batches`.
    """
    kind = accelerator.distributed_type.value
    if accelerator.split_batches or kind in ("FSDP", "DEEPSPEED", "MEGATRON_LM"):
        what = "split_batches" if accelerator.split_batches else kind
        raise ConfigError(
            f"everstep.integrations.accelerate does not work with {what}: switch it off"
        )
    if accelerator._models or accelerator._dataloaders:
        raise ConfigError("call everstep's prepare(accelerator) before accelerator.prepare(...)")
    return _ReplicaGroup(accelerator, make_manager(accelerator.device, manager)).manager


class Accelerated:
    """Replaces the methods of an Accelerator that prepare models and optimizers.

    `put_before` installs each replacement in place of the accelerator's method of the same name.
    The replacement gets the original method as `own`, followed by the arguments of the call.
    Hugging Face's Trainer has an Accelerator too, so huggingface.py also builds on this.
    """

    def __init__(self, accelerator: Any, manager: Manager) -> None:
        self.manager = manager
        self._accelerator = accelerator
        # Each trained model has a wrapper that averages its gradients.
        self._averaged: dict[torch.nn.Module, DistributedDataParallel] = {}
        # Whether this is the main process, which saves and logs for all groups.
        self.is_first = False
        # accelerate sees LOCAL_RANK, so it would average gradients and divide the samples among
        # this group's ranks by itself. Make it believe that there is only one process.
        self._states = (importlib.import_module("accelerate").PartialState(), accelerator.state)
        for state in self._states:
            # This is accelerate's `DistributedType.NO`.
            state.distributed_type = type(state.distributed_type)("NO")
            state.num_processes = 1
        put_before(accelerator, self.prepare_model, self.prepare_optimizer, self.no_sync)
        manager.register_state_dict_fn("scaler", self._load_scaler, self._scaler_state)

    def note_first(self, is_first: bool) -> None:
        """Tell accelerate whether this is the main process, the one that saves and logs.

        Until the job begins, accelerate treats every group as the main process.
        """
        self.is_first = is_first
        for state in self._states:
            state.process_index = state.local_process_index = 0 if is_first else 1

    def prepare_model(
        self,
        own: Callable[..., Any],
        model: torch.nn.Module,
        device_placement: bool | None = None,
        evaluation_mode: bool = False,
    ) -> Any:
        """Prepare the model, and have its gradients averaged if it is trained.

        The wrapper works by hooks on the model, so the script goes on calling the model itself.
        """
        model = own(model, device_placement, evaluation_mode)
        is_trained = not evaluation_mode and any(
            parameter.requires_grad for parameter in model.parameters()
        )
        if is_trained and model not in self._averaged:
            name = f"model.{len(self._averaged)}"
            handler = self._accelerator.ddp_handler
            if handler is not None and handler.comm_hook.value != "no":
                log.warning("comm_hook has no effect: Everstep sends gradients as they are")
            options = {} if handler is None else handler.to_kwargs()
            # "copies" says that each rank of this group holds the whole model.
            wrapper = DistributedDataParallel(
                self.manager, model, name=name, ranks="copies", **options
            )
            # Let a call of the model count as a call of the wrapper, which the script never sees.
            reducer_of(wrapper).is_wrapper_hidden = True
            self._averaged[model] = wrapper
        return model

    def prepare_optimizer(
        self, own: Callable[..., Any], optimizer: torch.optim.Optimizer, **more: Any
    ) -> Any:
        name = f"optimizer.{len(self._accelerator._optimizers)}"
        return own(Optimizer(self.manager, optimizer, name=name), **more)

    def no_sync(self, own: Callable[..., Any], model: Any) -> Any:
        return self._averaged[model].no_sync() if model in self._averaged else own(model)

    def _scaler_state(self) -> dict[str, Any]:
        return {} if self._accelerator.scaler is None else self._accelerator.scaler.state_dict()

    def _load_scaler(self, state: dict[str, Any]) -> None:
        if state:
            self._accelerator.scaler.load_state_dict(state)


class _ReplicaGroup(Accelerated):
    """Adds what a script's own loop needs: the training loader, checkpoints and trackers."""

    def __init__(self, accelerator: Any, manager: Manager) -> None:
        super().__init__(accelerator, manager)
        self._loader: _TrainingLoader | None = None
        # The script's call of `init_trackers`, deferred until this group is the first.
        self._open_trackers: Callable[[], object] | None = None
        # This is the number of processes that train when all groups are there.
        self._set_num_processes(announced_workers(manager))
        put_before(
            accelerator,
            self.prepare_data_loader,
            self.save_state,
            self.skip_first_batches,
            self.split_between_processes,
            self.init_trackers,
            self.end_training,
        )
        accelerator.register_load_state_pre_hook(self._load_place)
        manager.register_state_dict_fn(
            "saves", self._load_saves, lambda: {"saves": self._project.iteration}
        )

    @property
    def _project(self) -> Any:
        """accelerate's project configuration. Its `iteration` counts the saved checkpoints."""
        return self._accelerator.project_configuration

    def _load_saves(self, state: dict[str, Any]) -> None:
        self._project.iteration = state["saves"]

    def _set_num_processes(self, count: int) -> None:
        """Set `num_processes` in accelerate's state.

        A script makes its schedule for one process, and accelerate advances it `count` times in
        each step.
        """
        for state in self._states:
            state.num_processes = count

    def look_who_is_first(self, *_: object) -> None:
        """Ask the Manager whether this is the main process, and if so open deferred trackers."""
        self.note_first(bool(self.manager.is_main))
        if self.is_first and self._open_trackers is not None:
            open_trackers = self._open_trackers
            self._open_trackers = None
            open_trackers()

    # ---- replacements of the accelerator's methods

    def prepare_optimizer(
        self, own: Callable[..., Any], optimizer: torch.optim.Optimizer, **more: Any
    ) -> Any:
        optimizer.register_step_post_hook(self.look_who_is_first)
        return super().prepare_optimizer(own, optimizer, **more)

    def prepare_data_loader(self, own: Callable[..., Any], loader: Any, **more: Any) -> Any:
        """Divide the first loader's samples among the groups. Later loaders are not divided."""
        if self._loader is None:
            self._loader = _TrainingLoader(self, self._accelerator, loader)
            return self._loader
        processes = self._accelerator.num_processes
        self._set_num_processes(1)
        try:
            return own(loader, **more)
        finally:
            self._set_num_processes(processes)

    def save_state(self, own: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """In the main process, save a checkpoint and return its folder. Elsewhere return None."""
        if not self.is_first:
            # Count the checkpoint anyway, so the numbering goes on if this group becomes first.
            self._project.iteration += 1
            return None
        assert self._loader is not None
        with self.manager.section("checkpoint"):
            folder = own(*args, **more)
            place = self.manager.state_dict() | {
                "samples": self._loader.position(),
                "saves": self._project.iteration,
            }
            Path(folder, PLACE_FILE).write_text(json.dumps(place))
        return folder

    def _load_place(self, _: object, folder: str) -> None:
        """Restore the job's step and its position in the data, if the checkpoint has them."""
        file = Path(folder, PLACE_FILE)
        if file.exists():
            assert self._loader is not None
            place = json.loads(file.read_text())
            self.manager.load_state_dict(place)
            self._project.iteration = place.get("saves", self._project.iteration)
            self._loader.go_on(place["samples"])

    def skip_first_batches(self, own: Callable[..., Any], loader: Any, num_batches: int = 0) -> Any:
        """Skip no training batches, since that loader already resumes at the saved position."""
        return loader if loader is self._loader else own(loader, num_batches)

    def split_between_processes(self, _: object, inputs: Any, **__: Any) -> Any:
        """Give every process all inputs, since nobody would gather the results of the parts."""
        return contextlib.nullcontext(inputs)

    def init_trackers(self, own: Callable[..., Any], *args: Any, **more: Any) -> None:
        """Open the trackers as soon as this group is the first, which may be now or never."""
        self._open_trackers = functools.partial(own, *args, **more)
        if self.is_first:
            self.look_who_is_first()

    def end_training(self, own: Callable[[], Any]) -> None:
        """End the job like the exit from `with manager:`, so that a restarted group ends too."""
        own()
        self.manager.__exit__(None, None, None)


class _TrainingLoader(SharedLoader):
    """The training data, as `accelerator.prepare(...)` returns it to the script.

    The base class provides `_sampler`, which picks this group's samples, and `_batches`, a copy of
    the script's DataLoader that uses this sampler.
    """

    # accelerate reads this to drop the samples that pad an epoch's last batch. We never pad.
    remainder = 0

    def __init__(self, group: _ReplicaGroup, accelerator: Any, loader: Any) -> None:
        super().__init__(group.manager, loader, seed=accelerator.dataloader_config.data_seed or 0)
        self._group = group
        self._accelerator = accelerator
        self._is_in_epoch = False
        # accelerate reads this to learn that a batch is the last of its epoch.
        self.end_of_dataloader = False

    def epochs(self, count: int) -> Iterator[int]:
        """Join the job, and yield each epoch in `range(count)` that the job has not finished."""
        if not self._group.manager.is_running:
            self._group.manager.start().leave_with_script()
        for epoch in self._sampler.epochs(count):
            self._group.look_who_is_first()
            self._is_in_epoch = True
            yield epoch
            self._is_in_epoch = False

    def __iter__(self) -> Iterator[Any]:
        """Yield this group's batches of the epoch, and tell accelerate which is the last.

        accelerate steps after the last batch, even if it has accumulated fewer than usual.
        """
        if not self._is_in_epoch:
            raise ConfigError(
                "write `for epoch in loader.epochs(n):` around the loop over the prepared loader: "
                "a group that returns begins with the epoch that the others are in"
            )
        accelerator = self._accelerator
        to_device = None
        if accelerator.device_placement:
            to_device = importlib.import_module("accelerate.utils").send_to_device
        accelerator.gradient_state._add_dataloader(self)
        try:
            for batch in self._sampler.batches(self._batches):
                self.end_of_dataloader = self.is_at_end
                yield batch if to_device is None else to_device(batch, accelerator.device)
        finally:
            self.end_of_dataloader = False
            accelerator.gradient_state._remove_dataloader(self)
