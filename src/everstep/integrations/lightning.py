"""Runs Lightning's Trainer over replica groups that may fail, and finds its hangs.

    Trainer(strategy=EverstepStrategy(), callbacks=[FaultToleranceCallback()])

The Trainer believes that it trains alone, on one device. When a group joins the running job, the
progress of the other groups is loaded into its Trainer's loops. To the Trainer that looks like a
run that resumes from a checkpoint in the middle of an epoch.

Lightning sees the main process as global rank 0.

This file has the strategy. lightning_progress.py sets the Trainer's counters for it, and
lightning_loggers.py continues the logs in a new main process. The callback is independent of the
strategy, and is in lightning_callback.py.
"""

import contextlib
import functools
import os
import signal
from collections.abc import Callable, Mapping
from typing import Any

import torch

from everstep.core.commands import everstep_command
from everstep.engine.state.live_state import Checkpoints
from everstep.errors import ConfigError
from everstep.integrations.lightning_callback import FaultToleranceCallback
from everstep.integrations.lightning_loggers import continue_logs
from everstep.integrations.lightning_package import import_lightning
from everstep.integrations.lightning_progress import (
    correct_step_count,
    is_mid_accumulation,
    load_progress,
    progress_of,
    update_epoch_length,
)
from everstep.integrations.trainer import (
    NOT_FINITE,
    FiniteWeights,
    ReplicaGroupLoader,
    announced_workers,
    is_position,
    make_manager,
    override_methods,
    warn_of_diverged,
    write_on_main,
)
from everstep.settings.worker_environment import Grouping, grouping, local_rank
from everstep.train.ddp import DistributedDataParallel, reducer_of
from everstep.train.manager import Manager, engine_of
from everstep.train.optimizer import Optimizer

__all__ = ["EverstepStrategy", "FaultToleranceCallback"]

_SYNC_BATCHNORM = (
    "EverstepStrategy does not support sync_batchnorm=True, since each process would still "
    "normalize by its own batch. Remove the option, or use a layer without batch statistics, such "
    "as GroupNorm. SyncBatchNorm spans all groups in a loop of your own (`everstep help convert`)"
)

# Which package this base class comes from is known only at run time, so mypy cannot check it.
_SingleDeviceStrategy: Any = import_lightning("strategies").SingleDeviceStrategy


class EverstepStrategy(_SingleDeviceStrategy, Checkpoints):  # type: ignore[misc]  # untyped base
    """Makes this process a rank of a replica group. Only `fit` joins the job, and only once.

    `skip_nonfinite` is that of `es.Optimizer`, and `manager` holds arguments of `es.Manager`.
    `seed` shuffles the training data, and must be the same in every group.

    `fit` raises ConfigError for several devices in one process, for several training loaders, and
    for a dataset without a length. In a job of several processes it rejects `sync_batchnorm`.
    """

    optimizers: list[torch.optim.Optimizer]

    def __init__(self, *, seed: int = 0, skip_nonfinite: bool = False, **manager: Any) -> None:
        super().__init__()
        self.parallel_devices: list[torch.device] = []  # the Trainer fills it
        self._layer_sync: object = None  # the Trainer sets it for `sync_batchnorm`
        self._seed = seed
        self._skip_nonfinite = skip_nonfinite
        self._manager_arguments = manager
        self._manager: Manager | None = None
        self._trainer: Any = None
        self._module: DistributedDataParallel | None = None
        self._finite = FiniteWeights()
        self._guarded_callbacks: list[Any] = []
        # The step of the latest checkpoint that was written as NOT_FINITE.
        self._diverged_step: int | None = None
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
            continue_logs(self._trainer)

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
            if self._layer_sync is not None and announced_workers(self._manager) > 1:
                raise ConfigError(_SYNC_BATCHNORM)
            if "global_step" in self._checkpoint:
                step = self._checkpoint["global_step"]
                # `batches_committed` counts one batch for each group in each step. The checkpoint
                # lacks that number, so count as if a single group had made all the steps.
                self._manager.load_state_dict({"step": step, "batches_committed": step})
            # The engine will call `open`, `step_committed` and `end`, as it does on a Checkpointer.
            engine_of(self._manager).set_checkpoints(self)
            self._manager.register_state_dict_fn(
                "trainer",
                functools.partial(load_progress, trainer),
                functools.partial(progress_of, trainer),
            )
            self._manager.start()
            self._sigterm_handler = signal.getsignal(signal.SIGTERM)
        super().setup(trainer)

    def _check_devices(self, manager: Manager) -> None:
        """Raise ConfigError for several devices, unless a process was started for each."""
        count = len(self.parallel_devices)
        # A replica group of one rank shows that no process was started for the other devices.
        # That does not hold if `everstep run` has formed the groups itself (AUTOMATIC): it may
        # have made each process a group of its own.
        if (
            count > 1
            and engine_of(manager).settings().group.size == 1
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
        self._finite.watch(model)
        for callback in self._trainer.checkpoint_callbacks:
            if isinstance(callback, import_lightning("callbacks").ModelCheckpoint):
                self._keep_finite_checkpoints(callback)
        return self._module

    def setup_optimizers(self, trainer: Any) -> None:
        assert self._manager is not None
        super().setup_optimizers(trainer)
        self.optimizers = [
            Optimizer(
                self._manager,
                optimizer,
                skip_nonfinite=self._skip_nonfinite,
                name=f"optimizer.{number}",
            )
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
            self._loader.restore_position(self._position_in_checkpoint())
            self._checkpoint = {}
        if callable(self._sigterm_handler):
            # Lightning has installed its own handler since `setup`. That one would end each group
            # after a different step, so put the Manager's back.
            signal.signal(signal.SIGTERM, self._sigterm_handler)
        # This joins the job. If other groups train already, it also calls `load_progress`.
        self._manager.start_step()
        self._has_joined = True
        self._set_main(bool(self._manager.is_main))
        if self.is_global_zero and self._trainer.progress_bar_callback is not None:
            # Lightning has disabled the bar during its setup, when no process was global rank 0.
            self._trainer.progress_bar_callback.enable()
        return self._loader

    def _position_in_checkpoint(self) -> dict[str, Any]:
        """Return the position in the training data at which the job resumes."""
        fit_loop_state = self._checkpoint["loops"]["fit_loop"]["state_dict"]
        loader_states = fit_loop_state.get("combined_loader")
        epochs = self._trainer.fit_loop.epoch_progress.current.processed
        if loader_states and is_position(loader_states[0]):
            position: dict[str, Any] = loader_states[0]
            return position
        # A checkpoint that was written without Everstep tells only the epoch.
        return {"epoch": epochs}

    # ---- steps

    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:  # noqa: ARG002
        assert self._loader is not None
        update_epoch_length(self._trainer, self._loader)

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the module's step, and report its loss to the lighthouse when the Trainer logs."""
        assert self._manager is not None
        assert self._module is not None
        # Synchronise the module's buffers between the groups, as DDP does before a forward pass.
        # If this batch only accumulates gradients, the call runs under `no_sync()`. The next batch
        # then skips the synchronisation, as under DDP.
        with self._no_sync_if_accumulating():
            reducer_of(self._module).before_wrapper_is_called()
        # The lighthouse displays `last_step` as the step at which the job will end. 0 means that
        # it is unknown: `max_steps` is -1 if only a number of epochs limits the run.
        engine_of(self._manager).status.note_final_step(max(0, self._trainer.max_steps))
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
        engine_of(self._manager).end_open_step()
        correct_step_count(self._trainer, self._manager.current_step())
        if is_mid_accumulation(self._trainer):
            # Lightning has stepped in the middle of an accumulation, because the epoch was to end.
            # If a group has died in this step, the epoch goes on with that group's samples.
            # Lightning would then add the next batch's gradients to the old ones, so clear those.
            self.lightning_module.zero_grad()
        assert self._loader is not None
        update_epoch_length(self._trainer, self._loader)
        return result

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
        joiner gets those from `progress_of` instead.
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

    def _keep_finite_checkpoints(self, callback: Any) -> None:
        """Keep this ModelCheckpoint from overwriting or deleting a file for diverged weights."""

        def _save_topk_checkpoint(original: Callable[..., None], *args: Any) -> None:
            if not self._save_if_diverged(callback):
                original(*args)

        def _save_last_checkpoint(original: Callable[..., None], *args: Any) -> None:
            _save_topk_checkpoint(original, *args)

        override_methods(callback, _save_topk_checkpoint, _save_last_checkpoint)
        self._guarded_callbacks.append(callback)

    def _save_if_diverged(self, callback: Any) -> bool:
        """Return whether the weights have diverged, and if so save them as NOT_FINITE."""
        diverged = self._finite.diverged()
        if diverged and self._diverged_step != self._trainer.global_step:
            self._diverged_step = self._trainer.global_step
            path = os.path.join(callback.dirpath, f"{NOT_FINITE}.ckpt")
            if self.is_global_zero:
                warn_of_diverged(diverged, path)
            self._trainer.save_checkpoint(path)
        return bool(diverged)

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
            if self._save_if_diverged(callback):
                return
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
        # The callbacks may serve another Trainer, or be pickled.
        while self._guarded_callbacks:
            callback = self._guarded_callbacks.pop()
            del callback._save_topk_checkpoint, callback._save_last_checkpoint
        if manager is not None:
            manager.__exit__(None, self._error, None)
        super().teardown()
