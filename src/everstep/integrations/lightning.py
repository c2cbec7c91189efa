"""Runs Lightning's Trainer over replica groups that may fail, and finds its hangs.

    Trainer(strategy=EverstepStrategy(), callbacks=[FaultToleranceCallback()])

The Trainer believes that it trains alone, on one device. When a group joins the running job, the
progress of the other groups is loaded into its Trainer's loops. To the Trainer that looks like a
run that resumes from a checkpoint in the middle of an epoch.

The *first* group is the lowest-ranked of the groups that made the last step. Its rank 0 is the
*main* process, which alone writes checkpoints and logs. Lightning sees it as global rank 0. If that
group dies, the next takes over.
"""

import contextlib
import csv
import functools
import importlib
import importlib.util
import math
import os
import signal
import sys
from collections.abc import Callable, Mapping
from typing import Any

import torch

from everstep.core.commands import everstep_command
from everstep.engine.live_state import Checkpoints
from everstep.errors import ConfigError
from everstep.integrations.trainer import (
    ReplicaGroupLoader,
    is_position,
    make_manager,
    write_on_main,
)
from everstep.monitor.client import RankMonitorClient
from everstep.settings.worker_environment import Grouping, grouping, local_rank
from everstep.train.ddp import DistributedDataParallel, reducer_of
from everstep.train.manager import Manager, engine_of
from everstep.train.optimizer import Optimizer

# FaultToleranceCallback opens sections with these names.
SETUP = "setup"
STEP = "step"
VALIDATION = "validation"
CHECKPOINT = "checkpoint"


def import_lightning(name: str = "") -> Any:
    """Import Lightning's module `name`. Lightning comes as two packages with different names.

    The package that the script has imported wins. Otherwise any that is installed will do.
    """
    packages = {"lightning": "lightning.pytorch", "pytorch_lightning": "pytorch_lightning"}
    imported_first = sorted(packages, key=lambda package: package not in sys.modules)
    for package in imported_first:
        if importlib.util.find_spec(package) is not None:
            return importlib.import_module(f"{packages[package]}.{name}".rstrip("."))
    raise ConfigError(
        "everstep.integrations.lightning needs Lightning: "
        "pip install lightning, or pytorch-lightning"
    )


# Which package these base classes come from is known only at run time, so mypy cannot check them.
_SingleDeviceStrategy: Any = import_lightning("strategies").SingleDeviceStrategy
_ExperimentWriter: Any = import_lightning("loggers.csv_logs").ExperimentWriter
_Callback: Any = import_lightning("callbacks").Callback


class EverstepStrategy(_SingleDeviceStrategy, Checkpoints):  # type: ignore[misc]  # untyped base
    """Makes this process a rank of a replica group. Only `fit` joins the job, and only once.

    `manager` holds arguments of `es.Manager`. `seed` shuffles the training data, and must be the
    same in every group.

    `fit` raises ConfigError for several devices in one process, for several training loaders, and
    for a training loader with a sampler of your own or a dataset without a length.
    """

    optimizers: list[torch.optim.Optimizer]

    def __init__(self, *, seed: int = 0, **manager: Any) -> None:
        super().__init__()
        self.parallel_devices: list[torch.device] = []  # the Trainer fills it
        self._seed = seed
        self._manager_arguments = manager
        self._manager: Manager | None = None
        self._trainer: Any = None
        self._module: DistributedDataParallel | None = None
        self._loader: ReplicaGroupLoader | None = None
        # The checkpoint that the job resumes from, until the loader's position is restored from it.
        self._checkpoint: dict[str, Any] = {}
        self._has_joined = False
        # Whether this process is rank 0 of its replica group.
        self._is_leader = True
        # The SIGTERM handler from before Lightning installs its own. Usually it is the Manager's.
        self._sigterm_handler: Any = None
        # The exception that has ended `fit`. `teardown` passes it on to the Manager.
        self._error: BaseException | None = None

    @property
    def root_device(self) -> torch.device:
        """This process's device. LOCAL_RANK selects it, even if the Trainer has fewer `devices`."""
        devices = self.parallel_devices
        device_index = local_rank()
        if device_index < len(devices):
            return devices[device_index]
        # With `Trainer(devices=1)` and 8 processes on a node, each must still get its own GPU.
        if devices[0].type == "cuda" and device_index < torch.cuda.device_count():
            return torch.device("cuda", device_index)
        return devices[0]

    @property
    def is_global_zero(self) -> bool:
        """Whether this is the main process, which writes and logs for the whole job."""
        return bool(self.global_rank == 0)

    def _set_main(self, is_main: bool) -> None:
        """Set Lightning's global rank: 0 in the main process, and 1 in every other process.

        A process that loses this role flushes its loggers. One that gains it continues the logs.
        """
        has_changed = self._has_joined and is_main != self.is_global_zero
        if has_changed and not is_main:
            # Flush the loggers now, since Lightning allows that only on global rank 0.
            for logger in self._trainer.loggers:
                logger.save()
        self.global_rank = 0 if is_main else 1
        import_lightning("utilities").rank_zero_only.rank = self.global_rank
        if has_changed and is_main:
            for logger in self._trainer.loggers:
                is_csv = isinstance(logger, import_lightning("loggers").CSVLogger)
                # Lightning's own writer would begin by deleting the former main process's file.
                if is_csv and logger._experiment is None:
                    logger._experiment = _SharedCsv(logger.log_dir)
            import_lightning("loggers.utilities")._log_hyperparams(self._trainer)

    # ---- the beginning

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> Any:
        self._checkpoint = super().load_checkpoint(*args, **kwargs)
        return self._checkpoint

    def setup_environment(self) -> None:
        if self.lightning_module.trainer.state.fn == "fit":
            # It is not yet known which group is the first. If every group acted as global rank 0,
            # each would open a log of its own.
            self._set_main(False)
        super().setup_environment()

    def setup(self, trainer: Any) -> None:
        if trainer.state.fn == "fit":
            if self._trainer is not None:
                raise ConfigError(
                    "fit() was called before: make another Trainer, with another EverstepStrategy"
                )
            if getattr(trainer, "_val_check_time_interval", None) is not None:
                raise ConfigError(
                    "val_check_interval cannot be a duration, since each group would reach it at "
                    "a different step: give a number of batches"
                )
            self._trainer = trainer
            self._manager = make_manager(self.root_device, self._manager_arguments)
            self._check_devices(self._manager)
            if "global_step" in self._checkpoint:
                step = self._checkpoint["global_step"]
                # `batches_committed` counts one batch for each group in each step. The checkpoint
                # lacks that number, so count as if a single group had made all the steps.
                self._manager.load_state_dict({"step": step, "batches_committed": step})
            # The engine will call `open`, `step_committed` and `end`, as it does on a Checkpointer.
            engine_of(self._manager).set_checkpoints(self)
            self._manager.register_state_dict_fn("trainer", self._load_progress, self._progress)
            self._manager.start()
            self._sigterm_handler = signal.getsignal(signal.SIGTERM)
        super().setup(trainer)

    def _check_devices(self, manager: Manager) -> None:
        """Raise ConfigError for several devices, unless a process was started for each."""
        count = len(self.parallel_devices)
        # `announced_ranks` is the size of a replica group. AUTOMATIC means that `everstep run` has
        # formed the groups itself, and then each process may be a group of its own.
        if (
            count > 1
            and engine_of(manager).announced_ranks == 1
            and grouping() is not Grouping.AUTOMATIC
        ):
            command = everstep_command("run", "SCRIPT", nproc_per_node=count)
            raise ConfigError(
                f"this Trainer has {count} devices, but a process uses only one: start a "
                f"process for each with `{command}`, or write Trainer(devices=1)"
            )

    def _setup_model(self, model: torch.nn.Module) -> torch.nn.Module:
        if self._manager is None or self._trainer.state.fn != "fit":
            return model
        self._module = DistributedDataParallel(self._manager, model, ranks="copies")
        return self._module

    def setup_optimizers(self, trainer: Any) -> None:
        assert self._manager is not None
        super().setup_optimizers(trainer)
        self.optimizers = [
            Optimizer(self._manager, optimizer, name=f"optimizer.{number}")
            for number, optimizer in enumerate(self.optimizers)
        ]

    def process_dataloader(self, dataloader: Any) -> Any:
        """Replace the training loader by one that the groups share, and join the job.

        This is the place to join, since the loader is the last thing that the Trainer sets up.
        """
        if self._manager is None or not self._trainer.training:
            return dataloader
        if self._loader is not None:
            raise ConfigError(
                "Everstep divides a single training loader among the groups, and cannot replace "
                "it later: give the Trainer only one, and do not reload it"
            )
        self._loader = ReplicaGroupLoader(self._manager, dataloader, seed=self._seed)
        if self._checkpoint:
            fit_loop_state = self._checkpoint["loops"]["fit_loop"]["state_dict"]
            loader_states = fit_loop_state.get("combined_loader")
            epochs = self._trainer.fit_loop.epoch_progress.current.processed
            has_position = bool(loader_states) and is_position(loader_states[0])
            self._loader.restore_position(loader_states[0] if has_position else {"epoch": epochs})
            self._checkpoint = {}
        if callable(self._sigterm_handler):
            # Lightning has installed its own handler since `setup`. That one would end each group
            # after a different step, so put the Manager's back.
            signal.signal(signal.SIGTERM, self._sigterm_handler)
        # This joins the job. If other groups train already, it also calls `_load_progress`.
        self._manager.start_step()
        self._has_joined = True
        self._set_main(bool(self._manager.is_main))
        if self.is_global_zero and self._trainer.progress_bar_callback is not None:
            # Lightning has disabled the bar during its setup, when no process was global rank 0.
            self._trainer.progress_bar_callback.enable()
        return self._loader

    # ---- steps

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:  # noqa: ARG002
        self._update_epoch_length()

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step, and report its loss to the lighthouse when the Trainer logs."""
        assert self._manager is not None
        assert self._module is not None
        # Synchronise the module's buffers between the groups, as DDP does before a forward pass.
        # DDP skips that after a batch that only accumulates, so `no_sync()` must mark such a batch.
        with self._no_sync_if_accumulating():
            reducer_of(self._module).before_wrapper_is_called()
        # The lighthouse displays `last_step` as the step at which the job will end. 0 means that
        # it is unknown: `max_steps` is -1 if only a number of epochs limits the run.
        engine_of(self._manager).presence.last_step = max(0, self._trainer.max_steps)
        output = super().training_step(*args, **kwargs)
        loss = output.get("loss") if isinstance(output, Mapping) else output
        if loss is not None and self._manager.current_step() % self._trainer.log_every_n_steps == 0:
            job_metrics = self._manager.metrics(loss=loss)
            # The loggers get the job's other metrics. The script logs the loss, if it wants to.
            del job_metrics["loss"]
            if self.is_global_zero:
                for logger in self._trainer.loggers:
                    logger.log_metrics(job_metrics, self._manager.current_step())
        return output

    def validation_step(self, *args: Any, **kwargs: Any) -> Any:
        """Validate with the first group's buffers, as under Lightning's own DDP strategy."""
        if self._module is not None and self._trainer.state.fn == "fit":
            reducer_of(self._module).before_wrapper_is_called()
        return super().validation_step(*args, **kwargs)

    def backward(self, *args: Any, **kwargs: Any) -> Any:
        with self._no_sync_if_accumulating():
            return super().backward(*args, **kwargs)

    def _no_sync_if_accumulating(self) -> contextlib.AbstractContextManager[None]:
        assert self._module is not None
        accumulates = self._trainer.fit_loop._should_accumulate()
        return self._module.no_sync() if accumulates else contextlib.nullcontext()

    def optimizer_step(self, *args: Any, **kwargs: Any) -> Any:
        """Step, and correct the Trainer's counters, since it counts aborted steps too."""
        assert self._manager is not None
        result = super().optimizer_step(*args, **kwargs)
        # If a GradScaler has skipped `optimizer.step()`, nobody has voted. Abort that step now.
        engine_of(self._manager).skip_open_step()
        step = self._manager.current_step()
        loop = self._trainer.fit_loop.epoch_loop
        if self.lightning_module.automatic_optimization:
            step_counter = loop.automatic_optimization.optim_progress.optimizer.step
            # `_batches_that_stepped` numbers the loggers' entries. The Trainer adds one later.
            loop._batches_that_stepped = step - 1
        else:
            step_counter = loop.manual_optimization.optim_step_progress
        step_counter.total.ready = step
        # `completed` is the Trainer's `global_step`. The Trainer adds one to it after this call.
        step_counter.total.completed = step - 1
        batches_in_epoch = loop.batch_progress.current.ready
        is_mid_accumulation = batches_in_epoch % self._trainer.accumulate_grad_batches != 0
        if is_mid_accumulation:
            # Lightning steps in the middle of an accumulation only at the end of an epoch. But if a
            # group has died in this step, the epoch goes on with that group's samples. Lightning
            # then adds the next batch's gradients to the old ones, so clear the old ones here.
            self.lightning_module.zero_grad()
        self._update_epoch_length()
        return result

    def _update_epoch_length(self) -> None:
        """Tell the Trainer's loop how many batches are left, and whether this one is the last.

        An epoch ends when its samples are used up. How many batches that takes depends on which
        groups are there.
        """
        assert self._loader is not None
        trainer = self._trainer
        loop = self._trainer.fit_loop
        progress = loop.epoch_loop.batch_progress
        # `progress.current.ready` counts the batches of this epoch so far, including this one.
        if _is_whole_epoch(trainer.limit_train_batches):
            loop.max_batches = progress.current.ready + self._loader.batches_left
            if _is_whole_epoch(trainer.val_check_interval):
                # With this value, Lightning validates after the last batch of the epoch.
                trainer.val_check_batch = math.inf
        progress.is_last_batch = (
            self._loader.is_at_end or progress.current.ready >= loop.max_batches
        )
        # The fetcher must not stop at `len(loader)`, which is right only if all groups are present.
        loop._data_fetcher.length = None
        loop._data_fetcher.done = False

    # ---- what all groups must do alike

    def reduce_boolean_decision(
        self,
        decision: bool,
        all: bool = True,  # noqa: A002, ARG002
    ) -> bool:
        """Return the first group's decision in every group."""
        if not self._has_joined:
            return decision
        assert self._manager is not None
        return bool(engine_of(self._manager).run_in_first_group(lambda: float(decision)))

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the first group's value for a bool, and this group's own for anything else.

        The other values that Lightning broadcasts are paths, such as the checkpoint folder. A
        joiner gets those from `_progress` instead.
        """
        if isinstance(obj, bool):
            return self.reduce_boolean_decision(obj)
        return super().broadcast(obj, src)

    def save_checkpoint(self, checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Have the first group write the checkpoint, and wait. If it dies, the next one writes."""
        manager = self._manager
        write = super().save_checkpoint
        if manager is None or not self._has_joined:
            write(checkpoint, *args, **kwargs)
            return
        write_on_main(manager, self._set_main, lambda: write(checkpoint, *args, **kwargs))
        # This call notes the time of the checkpoint, so that the lighthouse can show its age.
        manager.state_dict()

    # ---- what a joiner takes over, besides the model, the optimizers and the sampler

    def _progress(self) -> Mapping[str, object]:
        return {
            "loops": self._trainer.fit_loop.state_dict(),
            "callbacks": [callback.state_dict() for callback in self._trainer.callbacks],
            "folders": [getattr(callback, "dirpath", None) for callback in self._trainer.callbacks],
            "versions": [logger.version for logger in self._trainer.loggers],
            "precision": self.precision_plugin.state_dict(),
        }

    def _load_progress(self, state: dict[str, Any]) -> None:
        trainer = self._trainer
        # Loading the loops' state makes Lightning act as after a resume. That is wrong at the start
        # of a job, where the groups take over the first group's state before any batch.
        has_begun_training = any(state["loops"]["epoch_loop.batch_progress"]["total"].values())
        if has_begun_training:
            trainer.fit_loop.load_state_dict(state["loops"])
        # A logger's version names its run, as in `version_0`. All groups must log to the same one.
        for logger, version in zip(trainer.loggers, state["versions"], strict=True):
            if hasattr(logger, "_version"):
                logger._version = version
        for callback, folder, callback_state in zip(
            trainer.callbacks, state["folders"], state["callbacks"], strict=True
        ):
            if folder is not None:
                callback.dirpath = folder
            if callback_state:
                callback.load_state_dict(callback_state)
        self.precision_plugin.load_state_dict(state["precision"])

    # ---- the methods of Checkpoints, which the engine calls

    def open(self, rank: int, ranks: int) -> None:  # noqa: ARG002
        self._is_leader = rank == 0

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:  # noqa: ARG002
        self._set_main(is_first and self._is_leader)

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        """Write a last checkpoint if the whole job was asked to leave, for example by SIGTERM.

        Lightning itself would write nothing then. The engine calls this method from `teardown`,
        which has already cleared `_has_joined`. So `save_checkpoint` does not involve the other
        groups, and writes only in the main process.
        """
        callback = self._trainer.checkpoint_callback
        # `state` is None if other groups continue the job, or this group's state is incomplete.
        if (
            state is not None
            and self._trainer.interrupted
            and callback is not None
            and callback.save_last
        ):
            # This is called for its side effect: if the last step has aborted, it undoes the
            # `scheduler.step()` that followed.
            state()
            self._trainer.save_checkpoint(
                os.path.join(callback.dirpath, f"{callback.CHECKPOINT_NAME_LAST}.ckpt")
            )

    # ---- the end

    def on_exception(self, exception: BaseException) -> None:
        self._error = exception

    def teardown(self) -> None:
        manager = self._manager
        self._manager = None
        self._has_joined = False
        if manager is not None:
            manager.__exit__(None, self._error, None)
        super().teardown()


def _is_whole_epoch(setting: Any) -> bool:
    """Return whether a Trainer's setting means the whole epoch. 1.0 does, but 1 means one batch."""
    return isinstance(setting, float) and setting == 1.0


class _SharedCsv(_ExperimentWriter):  # type: ignore[misc]  # untyped base
    """Writes the file of a CSVLogger, and keeps the lines that other groups wrote earlier."""

    def _check_log_dir_exists(self) -> None:
        """Do nothing. Lightning's method would delete what other groups have written."""

    def save(self) -> None:
        """Append the new lines, under the columns that the file already has."""
        if self._fs.isfile(self.metrics_file_path):
            with self._fs.open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])
        super().save()


class FaultToleranceCallback(_Callback):  # type: ignore[misc]  # untyped base
    """Finds hangs in `fit`. Write `Trainer(callbacks=[FaultToleranceCallback()])`.

    It divides `fit` into *sections*, and the agent learns how long each may take: `setup` until the
    first batch, `step` around each batch, `validation` around each validation, and `checkpoint`
    around each save. With `calculate_timeouts`, checkpoints keep what was learned.

    It can replace the callbacks of NVIDIA's resiliency extension, whose other arguments it accepts
    and ignores. Unlike them, it writes no file to mark that `fit` has ended: exit codes tell a
    launcher whether to start the job again.
    """

    def __init__(
        self, calculate_timeouts: bool = True, *, client: RankMonitorClient | None = None, **_: Any
    ) -> None:
        self._calculates_timeouts = calculate_timeouts
        self._client = RankMonitorClient() if client is None else client
        self._open_sections: list[str] = []
        self._original_save_checkpoint: Any = None

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:  # noqa: ARG002
        if stage != "fit":
            return
        self._client.init_workload_monitoring()
        self._start_section(SETUP)
        # Lightning has a hook before a checkpoint is written, but none after. So wrap the method.
        self._original_save_checkpoint = trainer.save_checkpoint
        trainer.save_checkpoint = functools.partial(
            self._save_in_section, self._original_save_checkpoint
        )

    def on_train_batch_start(self, *_: Any, **__: Any) -> None:
        self._end_section(SETUP)
        self._start_section(STEP)

    def on_train_batch_end(self, *_: Any, **__: Any) -> None:
        self._end_section(STEP)
        self._send_heartbeat()

    def on_validation_start(self, *_: Any, **__: Any) -> None:
        self._start_section(VALIDATION)

    def on_validation_batch_end(self, *_: Any, **__: Any) -> None:
        self._send_heartbeat()

    def on_validation_end(self, *_: Any, **__: Any) -> None:
        self._end_section(VALIDATION)

    def on_exception(
        self,
        trainer: Any,
        pl_module: Any,  # noqa: ARG002
        exception: BaseException,  # noqa: ARG002
    ) -> None:
        self._finish(trainer)

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:  # noqa: ARG002
        if stage == "fit":
            self._finish(trainer)

    def state_dict(self) -> dict[str, Any]:
        return self._client.state_dict() if self._calculates_timeouts else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if self._calculates_timeouts and state_dict:
            self._client.load_state_dict(state_dict)

    # ---- sections, which exist only within `fit`

    def _save_in_section(self, save: Any, *args: Any, **kwargs: Any) -> Any:
        self._start_section(CHECKPOINT)
        try:
            return save(*args, **kwargs)
        finally:
            self._end_section(CHECKPOINT)

    def _start_section(self, name: str) -> None:
        if self._client.is_initialized and name not in self._open_sections:
            self._open_sections.append(name)
            self._client.start_section(name)

    def _end_section(self, name: str) -> None:
        if name in self._open_sections:
            self._open_sections.remove(name)
            self._client.end_section(name)

    def _send_heartbeat(self) -> None:
        if self._client.is_initialized:
            self._client.send_heartbeat()

    def _finish(self, trainer: Any) -> None:
        """Stop watching. This may be called twice, since `teardown` follows an exception."""
        if self._original_save_checkpoint is not None:
            trainer.save_checkpoint = self._original_save_checkpoint
            self._original_save_checkpoint = None
        self._open_sections.clear()
        self._client.shutdown_workload_monitoring()
