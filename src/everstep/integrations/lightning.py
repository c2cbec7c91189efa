"""Lightning's Trainer over replica groups that may fail, and a callback that finds its hangs.

    Trainer(strategy=EverstepStrategy(), callbacks=[FaultToleranceCallback()])

The Trainer believes that it trains alone, on one device. A group that returns is to it a run that goes on from a
checkpoint in the middle of an epoch: the others' progress is loaded into its loops.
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
from everstep.integrations.trainer import SharedLoader, is_position, let_first_write, make_manager
from everstep.monitor.client import RankMonitorClient
from everstep.settings.worker_environment import Grouping, grouping, local_rank
from everstep.train.ddp import DistributedDataParallel
from everstep.train.manager import Manager, engine_of
from everstep.train.optimizer import Optimizer

SETUP, STEP, VALIDATION, CHECKPOINT = "setup", "step", "validation", "checkpoint"


def import_lightning(name: str = "") -> Any:
    """A module of Lightning, which has two names: the one that the script has imported, else one that is installed."""
    packages = {"lightning": "lightning.pytorch", "pytorch_lightning": "pytorch_lightning"}
    for package in sorted(packages, key=lambda it: it not in sys.modules):
        if importlib.util.find_spec(package) is not None:
            return importlib.import_module(f"{packages[package]}.{name}".rstrip("."))
    raise ConfigError(
        "everstep.integrations.lightning needs Lightning: pip install lightning, or pytorch-lightning"
    )


class EverstepStrategy(import_lightning("strategies").SingleDeviceStrategy, Checkpoints):  # type: ignore[misc]  # known when imported
    """This process is a rank of a replica group. `manager`: arguments of `es.Manager`.

    `seed` shuffles the training data; the same in every group. Only `fit` joins the job, once in a process. It raises
    ConfigError for several devices in one process, several training loaders, and loaders whose order
    Everstep does not know.
    """

    optimizers: list[torch.optim.Optimizer]

    def __init__(self, *, seed: int = 0, **manager: Any) -> None:
        super().__init__()
        self.parallel_devices: list[torch.device] = []  # the Trainer fills it
        self._seed = seed
        self._arguments = manager
        self._manager: Manager | None = None
        self._trainer: Any = None
        self._module: DistributedDataParallel | None = None
        self._loader: SharedLoader | None = None
        self._checkpoint: dict[str, Any] = {}  # that the job goes on from
        self._has_joined = False
        # This is rank 0 of its replica group.
        self._is_leader = True
        self._sigterm: Any = None  # Everstep's handler
        self._error: BaseException | None = None

    @property
    def root_device(self) -> torch.device:
        """The device of this process, by its LOCAL_RANK, whatever number the Trainer was given."""
        devices, place = self.parallel_devices, local_rank()
        if place < len(devices):
            return devices[place]
        if devices[0].type == "cuda" and place < torch.cuda.device_count():
            return torch.device("cuda", place)
        return devices[0]

    @property
    def is_global_zero(self) -> bool:
        """Of the groups that made the last step this is the first: it writes and logs for all."""
        return bool(self.global_rank == 0)

    def _note_first(self, is_first: bool) -> None:
        has_changed = self._has_joined and is_first != self.is_global_zero
        if has_changed and not is_first:
            for logger in self._trainer.loggers:
                logger.save()  # what it still holds back; Lightning lets only the first one write
        self.global_rank = 0 if is_first else 1
        import_lightning("utilities").rank_zero_only.rank = self.global_rank
        if has_changed and is_first:
            for logger in self._trainer.loggers:
                if (
                    isinstance(logger, import_lightning("loggers").CSVLogger)
                    and logger._experiment is None
                ):
                    logger._experiment = _SharedCsv(logger.log_dir)
            import_lightning("loggers.utilities")._log_hyperparams(self._trainer)

    # ---- the beginning

    def load_checkpoint(self, *args: Any, **more: Any) -> Any:
        self._checkpoint = super().load_checkpoint(*args, **more)
        return self._checkpoint

    def setup_environment(self) -> None:
        if self.lightning_module.trainer.state.fn == "fit":
            self._note_first(False)  # nobody knows yet who is, and each would open a log of its own
        super().setup_environment()

    def setup(self, trainer: Any) -> None:
        if trainer.state.fn == "fit":
            if self._trainer is not None:
                raise ConfigError(
                    "fit() was called before: make another Trainer, with another EverstepStrategy"
                )
            if getattr(trainer, "_val_check_time_interval", None) is not None:
                raise ConfigError(
                    "val_check_interval counts batches here: a time would come to each group elsewhere"
                )
            self._trainer = trainer
            self._manager = make_manager(self.root_device, self._arguments)
            self._check_devices(self._manager)
            if "global_step" in self._checkpoint:
                step = self._checkpoint["global_step"]
                self._manager.load_state_dict({"step": step, "batches_committed": step})
            engine_of(self._manager).set_checkpoints(self)
            self._manager.register_state_dict_fn("trainer", self._load_progress, self._progress)
            self._manager.start()
            self._sigterm = signal.getsignal(signal.SIGTERM)
        super().setup(trainer)

    def _check_devices(self, manager: Manager) -> None:
        """Several devices are right only where a launcher has started a process for each."""
        count = len(self.parallel_devices)
        if (
            count > 1
            and engine_of(manager).announced_ranks == 1
            and grouping() is not Grouping.AUTOMATIC
        ):
            command = everstep_command("run", "SCRIPT", nproc_per_node=count)
            raise ConfigError(
                f"this Trainer has {count} devices, and one process uses one of them: start a "
                f"process for each, by `{command}`, or write Trainer(devices=1)"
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
        """The training data is the last that the Trainer sets up before it trains: join the job."""
        if self._manager is None or not self._trainer.training:
            return dataloader
        if self._loader is not None:
            raise ConfigError(
                "Everstep shares out one training loader, which stays: give the Trainer no more"
            )
        self._loader = SharedLoader(self._manager, dataloader, seed=self._seed)
        if self._checkpoint:
            places = self._checkpoint["loops"]["fit_loop"]["state_dict"].get("combined_loader")
            epochs = self._trainer.fit_loop.epoch_progress.current.processed
            has_position = bool(places) and is_position(places[0])
            self._loader.go_on(places[0] if has_position else {"epoch": epochs})
            self._checkpoint = {}
        if callable(self._sigterm):  # Lightning's own handler ends each group after another step
            signal.signal(signal.SIGTERM, self._sigterm)
        self._manager.start_step()
        self._has_joined = True
        self._note_first(bool(self._manager.is_main))
        if self.is_global_zero and self._trainer.progress_bar_callback is not None:
            self._trainer.progress_bar_callback.enable()
        return self._loader

    # ---- steps

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:  # noqa: ARG002
        self._note_end_of_epoch()

    def training_step(self, *args: Any, **more: Any) -> Any:
        """The lighthouse shows the loss, as often as the Trainer logs."""
        assert self._manager is not None
        output = super().training_step(*args, **more)
        loss = output.get("loss") if isinstance(output, Mapping) else output
        if loss is not None and self._manager.current_step() % self._trainer.log_every_n_steps == 0:
            found = self._manager.metrics(loss=loss)
            del found["loss"]  # the script logs it, if it wants to
            for logger in self._trainer.loggers if self.is_global_zero else ():
                logger.log_metrics(found, self._manager.current_step())
        return output

    def backward(self, *args: Any, **more: Any) -> Any:
        assert self._module is not None
        accumulates = self._trainer.fit_loop._should_accumulate()
        with self._module.no_sync() if accumulates else contextlib.nullcontext():
            return super().backward(*args, **more)

    def optimizer_step(self, *args: Any, **more: Any) -> Any:
        """The Trainer counts a step then, whether or not it was committed."""
        assert self._manager is not None
        result = super().optimizer_step(*args, **more)
        engine_of(self._manager).skip_open_step()  # a GradScaler has skipped it
        step, loop = self._manager.current_step(), self._trainer.fit_loop.epoch_loop
        if self.lightning_module.automatic_optimization:
            counted = loop.automatic_optimization.optim_progress.optimizer.step
            loop._batches_that_stepped = step - 1  # for loggers
        else:
            counted = loop.manual_optimization.optim_step_progress
        counted.total.ready, counted.total.completed = step, step - 1
        if loop.batch_progress.current.ready % self._trainer.accumulate_grad_batches:
            # the epoch's last step came early; if a group died in it more follow
            self.lightning_module.zero_grad()
        self._note_end_of_epoch()
        return result

    def _note_end_of_epoch(self) -> None:
        """Samples end an epoch: how many batches that takes depends on who is there."""
        assert self._loader is not None
        trainer, loop = self._trainer, self._trainer.fit_loop
        progress = loop.epoch_loop.batch_progress
        if _is_whole(trainer.limit_train_batches):
            loop.max_batches = progress.current.ready + self._loader.batches_left
            if _is_whole(trainer.val_check_interval):
                trainer.val_check_batch = math.inf  # after the last one
        progress.is_last_batch = (
            self._loader.is_at_end or progress.current.ready >= loop.max_batches
        )
        loop._data_fetcher.length, loop._data_fetcher.done = None, False

    # ---- what all groups must do alike

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:  # noqa: A002, ARG002
        """The first group's counts."""
        if not self._has_joined:
            return decision
        assert self._manager is not None
        return bool(self._manager.evaluate([None], lambda _: float(decision)))

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Paths come to the others with the Trainer's progress."""
        return (
            self.reduce_boolean_decision(obj)
            if isinstance(obj, bool)
            else super().broadcast(obj, src)
        )

    def save_checkpoint(self, checkpoint: dict[str, Any], *args: Any, **more: Any) -> None:
        """Returns when the first group has written it. If that one dies, the next one does it."""
        manager, write = self._manager, super().save_checkpoint
        if manager is None or not self._has_joined:
            write(checkpoint, *args, **more)
            return
        let_first_write(manager, self._note_first, lambda: write(checkpoint, *args, **more))
        manager.state_dict()  # the lighthouse shows its age

    # ---- what a group that returns copies, beside the model, the optimizers and the sampler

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
        if any(state["loops"]["epoch_loop.batch_progress"]["total"].values()):
            trainer.fit_loop.load_state_dict(state["loops"])
        for logger, version in zip(trainer.loggers, state["versions"], strict=True):
            if hasattr(logger, "_version"):
                logger._version = version
        for callback, folder, its_state in zip(
            trainer.callbacks, state["folders"], state["callbacks"], strict=True
        ):
            if folder is not None:
                callback.dirpath = folder
            if its_state:
                callback.load_state_dict(its_state)
        self.precision_plugin.load_state_dict(state["precision"])

    # ---- Checkpoints: Lightning says when one is written

    def open(self, rank: int, ranks: int) -> None:  # noqa: ARG002
        self._is_leader = rank == 0

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:  # noqa: ARG002
        self._note_first(is_first and self._is_leader)

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        """The whole job was asked to leave, by a SIGTERM say: Lightning would write nothing."""
        callback = self._trainer.checkpoint_callback
        if (
            state is not None
            and self._trainer.interrupted
            and callback is not None
            and callback.save_last
        ):
            state()  # takes the schedules back to the last committed step
            self._trainer.save_checkpoint(
                os.path.join(callback.dirpath, f"{callback.CHECKPOINT_NAME_LAST}.ckpt")
            )

    # ---- the end

    def on_exception(self, exception: BaseException) -> None:
        self._error = exception

    def teardown(self) -> None:
        manager, self._manager = self._manager, None
        self._has_joined = False
        if manager is not None:
            manager.__exit__(None, self._error, None)
        super().teardown()


def _is_whole(part: Any) -> bool:
    """The whole epoch: a float; an int counts batches."""
    return isinstance(part, float) and part == 1.0


class _SharedCsv(import_lightning("loggers.csv_logs").ExperimentWriter):  # type: ignore[misc]  # known when imported
    """The file of a CSVLogger, to which the first group adds lines, whichever that is."""

    def _check_log_dir_exists(self) -> None:
        """Lightning would delete what others wrote."""

    def save(self) -> None:
        if self._fs.isfile(self.metrics_file_path):
            with self._fs.open(self.metrics_file_path, "r", newline="") as file:
                self.metrics_keys = next(csv.reader(file), [])
        super().save()


class FaultToleranceCallback(import_lightning("callbacks").Callback):  # type: ignore[misc]  # known when it is imported
    """`Trainer(callbacks=[FaultToleranceCallback()])`. Only `fit` is watched.

    Sections: `setup` until the first batch, `step` around each, `validation`, and `checkpoint` around each save. What
    was learned about their lengths is saved with the checkpoints, and restored from them.

    `calculate_timeouts`: save what was learned with the checkpoints. Other arguments that NVIDIA's callbacks take are
    accepted: who starts a job again after `fit` has ended is told by exit codes, not by a file.
    """

    def __init__(
        self, calculate_timeouts: bool = True, *, client: RankMonitorClient | None = None, **_: Any
    ) -> None:
        self._calculates = calculate_timeouts
        self._client = RankMonitorClient() if client is None else client
        self._open: list[str] = []
        self._trainer_save: Any = None

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:  # noqa: ARG002
        if stage != "fit":
            return
        self._client.init_workload_monitoring()
        self._start(SETUP)
        # There is a hook before a checkpoint is written, and none after.
        self._trainer_save = trainer.save_checkpoint
        trainer.save_checkpoint = functools.partial(self._save, self._trainer_save)

    def on_train_batch_start(self, *_: Any, **__: Any) -> None:
        self._end(SETUP)
        self._start(STEP)

    def on_train_batch_end(self, *_: Any, **__: Any) -> None:
        self._end(STEP)
        self._beat()

    def on_validation_start(self, *_: Any, **__: Any) -> None:
        self._start(VALIDATION)

    def on_validation_batch_end(self, *_: Any, **__: Any) -> None:
        self._beat()

    def on_validation_end(self, *_: Any, **__: Any) -> None:
        self._end(VALIDATION)

    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:  # noqa: ARG002
        self._finish(trainer)

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:  # noqa: ARG002
        if stage == "fit":
            self._finish(trainer)

    def state_dict(self) -> dict[str, Any]:
        return self._client.state_dict() if self._calculates else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        if self._calculates and state_dict:
            self._client.load_state_dict(state_dict)

    # ---- sections; `validate` and `test` outside of fit have none

    def _save(self, save: Any, *args: Any, **kwargs: Any) -> Any:
        self._start(CHECKPOINT)
        try:
            return save(*args, **kwargs)
        finally:
            self._end(CHECKPOINT)

    def _start(self, name: str) -> None:
        if self._client.is_initialized and name not in self._open:
            self._open.append(name)
            self._client.start_section(name)

    def _end(self, name: str) -> None:
        if name in self._open:
            self._open.remove(name)
            self._client.end_section(name)

    def _beat(self) -> None:
        if self._client.is_initialized:
            self._client.send_heartbeat()

    def _finish(self, trainer: Any) -> None:
        """Once: an exception is followed by teardown."""
        if self._trainer_save is not None:
            trainer.save_checkpoint, self._trainer_save = self._trainer_save, None
        self._open.clear()
        self._client.shutdown_workload_monitoring()
