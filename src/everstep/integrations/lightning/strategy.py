"""Runs Lightning's Trainer over replica groups that may fail, and finds its hangs.

    Trainer(strategy=EverstepStrategy(), callbacks=[FaultToleranceCallback()])

The Trainer believes that it trains alone, on one device. When a group joins the running job, the
progress of the other groups is loaded into its Trainer's loops. To the Trainer that looks like a
run that resumes from a checkpoint in the middle of an epoch.

Lightning sees the job's main rank as global rank 0. That rank's group is the *first group*.

This file has the strategy. The other files of this folder have:

    state      what a rejoining group gets: the Trainer's own checkpoint
    hook_order which callbacks may get that state too late
    progress   how the Trainer's counters follow the job
    metrics    how all groups come to act on the same metrics
    saves      who writes a checkpoint, what follows a failed save, and which one is resumed from
    loggers    how a new main process continues the logs
    stock      what some of Lightning's own callbacks need besides

FaultToleranceCallback is independent of the strategy, and is in callback.py.
"""

import contextlib
import functools
import logging
import signal
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist

from everstep.core.commands import everstep_command
from everstep.errors import CannotTrain, ConfigError, GroupDrained
from everstep.integrations.lightning import stock
from everstep.integrations.lightning.loggers import continue_logs, guard_logger
from everstep.integrations.lightning.metrics import share_metrics
from everstep.integrations.lightning.package import import_lightning
from everstep.integrations.lightning.progress import (
    correct_step_count,
    end_restart,
    is_between_batches,
    is_mid_accumulation,
    is_within_epoch,
    lacks_monitored_metric,
    stop_with_schedule,
    update_epoch_length,
)
from everstep.integrations.lightning.saves import (
    LightningSaves,
    load_newest_complete,
    write_then_replace,
)
from everstep.integrations.lightning.state import TrainerState
from everstep.integrations.overrides import wrap_methods
from everstep.integrations.replica_groups.trainer import (
    ReplicaGroupLoader,
    announced_workers,
    is_position,
    make_manager,
)
from everstep.integrations.replica_groups.trainer_saves import Outcome
from everstep.integrations.versions import check_version
from everstep.replica_groups.ddp import DistributedDataParallel, reducer_of
from everstep.replica_groups.engine.state.live_state import Checkpoints
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.optimizer import Optimizer
from everstep.settings.checks import check_flag
from everstep.settings.worker_environment import Grouping, grouping, local_rank

_EXPERIMENT_KEY = "everstep_experiment"
_GATHERS = (
    "self.all_gather() in training_step() would not reach the other processes of the job. Use "
    "Lightning's DDP strategy with in-memory checkpoints for a loss that gathers (`everstep help "
    "lightning`)"
)
_SYNC_BATCHNORM = (
    "sync_batchnorm=True computes its statistics within each replica group, and only on GPUs. So "
    "here each process normalizes by its own batch"
)

log = logging.getLogger("everstep")

# Which package this base class comes from is known only at run time, so mypy cannot check it.
_SingleDeviceStrategy: Any = import_lightning("strategies").SingleDeviceStrategy


class EverstepStrategy(_SingleDeviceStrategy, Checkpoints):  # type: ignore[misc]  # untyped base
    """A Lightning strategy for replica groups: `Trainer(strategy=EverstepStrategy())`.

    Only `fit` joins the job, and it can do so only once.

    `skip_nonfinite` is passed to `es.Optimizer`, and other keyword arguments to `es.Manager`.
    `seed` shuffles the training data, and must be the same in every group. `allow_finished` is as
    for `es.Checkpointer`.

    `fit` raises ConfigError for several devices in one process, for several training loaders, and
    for a dataset without a length. It also reports unsupported callbacks by name.
    """

    optimizers: list[torch.optim.Optimizer]

    def __init__(
        self,
        *,
        seed: int = 0,
        skip_nonfinite: bool | None = None,
        allow_finished: bool = False,
        **manager: Any,
    ) -> None:
        super().__init__()
        check_flag("allow_finished", allow_finished)
        self.parallel_devices: list[torch.device] = []  # the Trainer fills it
        self._layer_sync: Any = None  # the Trainer sets it for `sync_batchnorm`
        self._seed = seed
        self._skip_nonfinite = skip_nonfinite
        self._allow_finished = allow_finished
        # This returns the seed and the optimizers' settings for a checkpoint, even after `fit`.
        self._experiment: Callable[[], dict[str, str]] = dict
        self._manager_arguments = manager
        self._manager: Manager | None = None
        self._trainer: Any = None
        self._module: DistributedDataParallel | None = None
        self._saves: LightningSaves | None = None
        self._state: TrainerState | None = None
        # This takes back our changes to the Trainer and its callbacks, which may be used again.
        self._undo = contextlib.ExitStack()
        self._loader: ReplicaGroupLoader | None = None
        # How many parameter groups each optimizer had when it was made.
        self._first_groups: list[int] = []
        # The checkpoint that the job resumes from, until the loader's position is restored from it.
        self._checkpoint: dict[str, Any] = {}
        # Whether the groups decide and save together. That ends when this group leaves `fit`'s
        # loop.
        self._has_joined = False
        # Whether this process has begun with a checkpoint, or with the state of a running job.
        self._has_resumed = False
        # The latest epoch whose start the callbacks of this process have seen.
        self._epoch_entered: int | None = None
        # Whether the job has ended, and this process was the one to write its last checkpoint.
        self._is_last_writer = False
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
        has_changed = is_main != self.is_global_zero
        if has_changed and not is_main:
            # Flush the loggers now, since Lightning allows that only on global rank 0.
            for logger in self._trainer.loggers:
                logger.save()
        self._set_rank(is_main)
        if has_changed and is_main:
            continue_logs(self._trainer)
            stock.become_main(self._trainer)

    def _set_rank(self, is_main: bool) -> None:
        self.global_rank = 0 if is_main else 1
        import_lightning("utilities").rank_zero_only.rank = self.global_rank

    # ---- the beginning

    def setup_environment(self) -> None:
        """Connect to the job, and find out whether this process is global rank 0 for the setup."""
        super().setup_environment()
        trainer = self.lightning_module.trainer
        if trainer.state.fn != "fit":
            return
        self._check_trainer(trainer)
        manager = make_manager(self.root_device, self._manager_arguments)
        engine = engine_of(manager)
        self._check_devices(manager)
        stock.refuse_callbacks(trainer, groups=engine.settings().announced_groups)
        self._trainer = trainer
        self._manager = manager
        self._saves = LightningSaves(manager, trainer)
        # The engine will call `open`, `step_committed` and `end`, as it does on a Checkpointer.
        engine.set_checkpoints(self)
        manager.start()
        self._sigterm_handler = signal.getsignal(signal.SIGTERM)
        finds_job_running = engine.finds_job_running()
        self._state = TrainerState(manager, trainer, finds_job_running=finds_job_running)
        manager.register_state_dict_fn("trainer", self._load_state, self._state.state_dict)
        # Rank 0 opens the logs and stores the configuration. A running job has done that.
        self._set_rank(engine.is_main() and not finds_job_running)
        if self.is_global_zero:
            stock.keep_saved_config(trainer)
        self._override(trainer)

    def _check_trainer(self, trainer: Any) -> None:
        check_version(import_lightning().__name__.partition(".")[0])
        if self._trainer is not None:
            raise ConfigError(
                "fit() was already called: create a new Trainer with a new EverstepStrategy"
            )
        if getattr(trainer, "_val_check_time_interval", None) is not None:
            raise ConfigError(
                "val_check_interval cannot be a duration, since each group would reach it at "
                "a different step: give a number of batches"
            )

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

    def _override(self, trainer: Any) -> None:
        """Replace the methods of the Trainer's parts, where a strategy has no hook."""
        assert self._saves is not None
        fit_loop = trainer.fit_loop
        epoch_loop = fit_loop.epoch_loop
        push = self._undo.push
        push(wrap_methods(fit_loop, self._run_as_member, "run"))
        push(wrap_methods(fit_loop, self._begin_epoch, "on_advance_start"))
        push(wrap_methods(fit_loop, self._end_epoch, "on_advance_end"))
        push(wrap_methods(epoch_loop, self._reset_epoch, "reset"))
        push(wrap_methods(epoch_loop, self._step_schedulers, "update_lr_schedulers"))
        push(wrap_methods(epoch_loop, self._with_shared_metrics, "_get_monitor_value"))
        push(wrap_methods(trainer._logger_connector, self._end_validation, "log_eval_end_metrics"))
        # This is not undone, since the loggers still write after `teardown`.
        for logger in trainer.loggers:
            guard_logger(logger)
        for callback in stock.callbacks_of(trainer, "ModelCheckpoint"):
            push(self._saves.guard(callback, share=self._first_groups_answer))
            push(wrap_methods(callback, self._with_shared_metrics, "_monitor_candidates"))
        for callback in stock.callbacks_of(trainer, "EarlyStopping"):
            push(wrap_methods(callback, self._with_shared_metrics, "_run_early_stopping_check"))

    def load_checkpoint(self, *args: Any, **kwargs: Any) -> Any:
        """Read a checkpoint. If `last.ckpt` is truncated, `fit` reads an earlier checkpoint."""
        load = super().load_checkpoint
        if self._manager is None:
            return load(*args, **kwargs)
        path, *more = args
        self._checkpoint = load_newest_complete(
            self._trainer, path, lambda it: load(it, *more, **kwargs)
        )
        return self._checkpoint

    def setup(self, trainer: Any) -> None:
        if self._manager is not None and "global_step" in self._checkpoint:
            engine_of(self._manager).trainer_has_loaded(self._checkpoint["global_step"])
        super().setup(trainer)

    def _setup_model(self, model: torch.nn.Module) -> torch.nn.Module:
        """Wrap the model so that its gradients are averaged over the groups, but only in `fit`."""
        if self._manager is None or self._trainer.state.fn != "fit":
            return model
        assert self._saves is not None
        if self._layer_sync is not None:
            model = self._sync_batchnorm(self._manager, model)
        self._module = DistributedDataParallel(self._manager, model, ranks="copies")
        self._saves.finite.watch(model)
        return self._module

    def _sync_batchnorm(self, manager: Manager, model: torch.nn.Module) -> torch.nn.Module:
        """Let the batch norms span this group's ranks, if torch can do that.

        DistributedDataParallel tells the user of that.
        """
        _, ranks = engine_of(manager).group_place()
        if ranks == 1 or self.root_device.type != "cuda":
            if announced_workers(manager) > 1 and self.is_global_zero:
                log.warning(_SYNC_BATCHNORM)
            return model
        if not dist.is_initialized():
            # The agent's RANK and WORLD_SIZE cover this replica group.
            dist.init_process_group("nccl")
            self._undo.callback(dist.destroy_process_group)
        # After `fit`, each process tests and predicts by itself.
        self._undo.callback(self._layer_sync.revert, model)
        synced: torch.nn.Module = self._layer_sync.apply(model)
        return synced

    def setup_optimizers(self, trainer: Any) -> None:
        assert self._manager is not None
        super().setup_optimizers(trainer)
        self._first_groups = [len(optimizer.param_groups) for optimizer in self.optimizers]
        experiment = engine_of(self._manager).experiment
        self._experiment = experiment.record
        for optimizer in self.optimizers:
            experiment.trainer_has_built(optimizer)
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
        """Replace the training loader by one that the groups share."""
        if self._manager is None or not self._trainer.training:
            return dataloader
        if self._loader is not None:
            raise ConfigError(
                "Everstep divides a single training loader among the groups, and cannot replace "
                "it later: give the Trainer only one, and do not reload it"
            )
        self._loader = ReplicaGroupLoader(self._manager, dataloader, seed=self._seed)
        return self._loader

    def _run_as_member(self, run_loop: Callable[[], None]) -> None:
        """Join the job, and train. The Trainer has set everything up, and read its checkpoint."""
        assert self._manager is not None
        if self._checkpoint:
            engine_of(self._manager).experiment.trainer_has_loaded(
                self._checkpoint.get(_EXPERIMENT_KEY, {}),
                str(self._trainer.ckpt_path),
                owner="EverstepStrategy",
                allow_finished=self._allow_finished,
            )
        self._trainer.fit_loop.setup_data()
        try:
            if self._loader is not None:
                self._join()
            run_loop()
        except BaseException as error:
            self._continue_alone(error)
            raise

    def _join(self) -> None:
        assert self._manager is not None
        assert self._loader is not None
        if self._checkpoint:
            self._loader.restore_position(self._position_in_checkpoint())
            self._checkpoint = {}
        if callable(self._sigterm_handler):
            # Lightning has installed its own handler since `setup`. That one would end each group
            # after a different step, so put the Manager's back.
            signal.signal(signal.SIGTERM, self._sigterm_handler)
        if engine_of(self._manager).settings().announced_groups > 1:
            stock.add_masks(self._trainer)
            if self.is_global_zero:
                # The user should learn of this before the first failure.
                assert self._state is not None
                self._state.hook_order.warn_of_load_after("on_fit_start")
        # If other groups train already, this calls `_load_state`.
        self._manager.start_step()
        self._has_joined = True
        self._has_resumed = self._trainer.global_step > 0
        self._set_main(bool(self._manager.is_main))
        # Lightning has switched the bar on or off during its setup, by the rank of that time.
        if (bar := self._trainer.progress_bar_callback) is not None:
            if self.is_global_zero:
                bar.enable()
            else:
                bar.disable()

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

    # ---- a process that enters in the middle of an epoch

    def _load_state(self, state: dict[str, Any]) -> None:
        assert self._state is not None
        self._state.load_state_dict(state)
        if self._state.has_begun:
            self._enter_epoch()

    def on_train_start(self) -> None:
        assert self._state is not None
        self._state.has_begun = True
        self._enter_epoch()
        # A job may resume from the checkpoint of its schedule's last step.
        if self._manager is not None and self._loader is not None:
            stop_with_schedule(self._trainer, self._loader, self._manager)

    def _enter_epoch(self) -> None:
        """Redo the callbacks' unfreezing and epoch setup that this process has missed."""
        trainer = self._trainer
        stock.unfreeze_added(trainer, self._first_groups)
        if is_within_epoch(trainer) and self._epoch_entered != trainer.current_epoch:
            self._epoch_entered = trainer.current_epoch
            stock.enter_epoch(trainer)

    def _begin_epoch(self, original: Callable[[], None]) -> None:
        original()
        self._epoch_entered = self._trainer.current_epoch

    def _reset_epoch(self, original: Callable[[], None]) -> None:
        """Let Lightning keep the counters that it has loaded, and continue with the next batch."""
        has_nothing_to_finish = is_between_batches(self._trainer)
        original()
        if has_nothing_to_finish:
            end_restart(self._trainer.fit_loop.epoch_loop)

    def _end_epoch(self, original: Callable[[], None]) -> None:
        end_restart(self._trainer.fit_loop)
        # From this call on, the metrics are those of the whole epoch.
        self._trainer._logger_connector.epoch_end_reached()
        self._share_metrics()
        original()

    def _step_schedulers(
        self, original: Callable[..., None], interval: str, update_plateau_schedulers: bool
    ) -> None:
        """Step the schedulers, but not a plateau scheduler whose metric a resume has lost."""
        may_lack_metric = update_plateau_schedulers and self._has_resumed
        if not (may_lack_metric and lacks_monitored_metric(self._trainer)):
            original(interval, update_plateau_schedulers)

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
        # The lighthouse displays this as the step at which the job will end. 0 means that
        # it is unknown: `max_steps` is -1 if only a number of epochs limits the run.
        engine_of(self._manager).status.note_final_step(max(0, self._trainer.max_steps))
        output = super().training_step(*args, **kwargs)
        loss = output.get("loss") if isinstance(output, Mapping) else output
        interval = self._trainer.log_every_n_steps
        if loss is not None and interval and self._manager.current_step() % interval == 0:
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
            # If a group has died in this step, the epoch continues with that group's samples.
            # Lightning would then add the next batch's gradients to the old ones, so clear those.
            self.lightning_module.zero_grad()
        assert self._loader is not None
        update_epoch_length(self._trainer, self._loader)
        stop_with_schedule(self._trainer, self._loader, self._manager)
        return result

    # ---- what all groups must do alike

    def _share_metrics(self) -> None:
        if self._has_joined:
            assert self._manager is not None
            share_metrics(self._manager, self._trainer)
            # The exchange may have shown that the main group is dead.
            self._set_main(bool(self._manager.is_main))

    def _end_validation(self, original: Callable[..., None], *args: Any) -> None:
        """Share the metrics before the callbacks' `on_validation_end`."""
        self._share_metrics()
        original(*args)

    def _with_shared_metrics(self, original: Callable[..., Any], *args: Any) -> Any:
        """Share the metrics before something acts on them, unless a validation has just done so."""
        if not self._trainer.validating:
            self._share_metrics()
        return original(*args)

    def reduce_boolean_decision(
        self,
        decision: bool,
        all: bool = True,  # noqa: A002, ARG002
    ) -> bool:
        """Return the first group's decision in every group."""
        return bool(self._first_groups_answer(int(decision)))

    def _first_groups_answer(self, own: int) -> int:
        """Return the first group's 0 or 1, or Outcome.REFUSED if its `file_exists` has raised."""
        answer = own
        if self._has_joined:
            assert self._manager is not None
            answer = int(engine_of(self._manager).numbers_of_first_group([own])[0])
            self._set_main(bool(self._manager.is_main))
        if answer == Outcome.REFUSED:
            assert self._saves is not None
            self._saves.note(Outcome.REFUSED)
        return answer

    def all_gather(self, tensor: Any, *args: Any, **kwargs: Any) -> Any:
        """Raise ConfigError in the training step of a job with several processes."""
        has_others = self._manager is not None and announced_workers(self._manager) > 1
        if has_others and self.lightning_module._current_fx_name == "training_step":
            raise ConfigError(_GATHERS)
        return super().all_gather(tensor, *args, **kwargs)

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the first group's value for a bool, and this group's own for anything else.

        The other values that Lightning broadcasts are paths, such as the checkpoint folder. A
        group gets those with the job's state instead.
        """
        if isinstance(obj, bool):
            return self.reduce_boolean_decision(obj)
        return super().broadcast(obj, src)

    def save_checkpoint(self, checkpoint: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Have the first group write the checkpoint, and wait. If it dies, the next one writes."""
        checkpoint[_EXPERIMENT_KEY] = self._experiment()
        save = functools.partial(super().save_checkpoint, checkpoint)
        saves = self._saves
        if saves is None:
            save(*args, **kwargs)
            return
        path, *more = args or [kwargs.pop("filepath")]
        step = self._trainer.global_step

        def write() -> None:
            write_then_replace(lambda it: save(it, *more, **kwargs), path, self.checkpoint_io)

        if self._has_joined:
            saves.note(saves.write_on_main(step, self._set_main, write))
        elif self.is_global_zero:
            saves.note(saves.write_alone(step, write))

    def remove_checkpoint(self, filepath: Any) -> None:
        try:
            super().remove_checkpoint(filepath)
        except OSError as error:
            log.warning("the old checkpoint %s cannot be deleted (%s)", filepath, error)

    # ---- the methods of Checkpoints, which the engine calls

    def open(self, rank: int, ranks: int) -> None:  # noqa: ARG002
        self._is_leader = rank == 0

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:  # noqa: ARG002
        self._set_main(is_first and self._is_leader)

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        """Have the callbacks save if the whole job was asked to leave, for example by SIGTERM.

        `state` is None if other groups continue the job, or this group's state is incomplete.
        """
        assert self._saves is not None
        self._is_last_writer = state is not None and self.is_global_zero
        if self._error is None:
            return
        self._set_main(self._is_last_writer)
        if state is not None and self._is_last_writer and self._module is not None:
            # This is called for its side effect: if the last step has aborted, it undoes the
            # `scheduler.step()` that followed.
            state()
            self._saves.save_last()

    # ---- the end

    def _continue_alone(self, error: BaseException) -> None:
        """Prepare for the callbacks' `on_exception`, which the other groups may not run.

        Only the main process saves there. After an error it stays in the job until it has, so that
        no successor writes the same files. If the job stops, leaving it shows who the writer is.
        """
        assert self._manager is not None
        self._error = error
        self._has_joined = False
        if isinstance(error, GroupDrained | CannotTrain):
            self._manager.__exit__(None, error, None)

    def on_exception(self, exception: BaseException) -> None:
        self._error = exception

    def teardown(self) -> None:
        """Leave the job, and undo our changes to the Trainer.

        If this process wrote the job's last checkpoint and that save has failed, `report_last`
        makes the job fail.
        """
        manager, self._manager = self._manager, None
        saves = self._saves
        self._has_joined = False
        try:
            if manager is not None:
                manager.__exit__(None, self._error, None)
        finally:
            self._saves = self._state = None
            self._undo.close()
        super().teardown()
        if saves is not None and self._is_last_writer:
            saves.report_last()
