"""Runs Hugging Face's Trainer over replica groups that may fail. The script needs one more line:

    prepare(trainer)
    trainer.train()

The Trainer believes that it trains alone, in one process. This module adds what several groups
need: it picks this group's samples, averages the gradients, and registers the state that a joining
group takes over. Only the *first group*, which has the job's main rank, saves and logs.

This file replaces the Trainer's methods. The other files of this folder have:

    loop       how the Trainer's loop follows our loader, in each release of transformers
    progress   the Trainer's state, as a joiner gets it, with its counts of tokens and operations
    resume     the checkpoint from which the job begins
    requests   saves outside of the schedule, as by the clock or at a signal
    loggers    how a new main process opens them
    stream     how a streaming dataset is divided
    exact      how a step is computed with `exact=True`
    fsdp       what differs under FSDP2, where the Trainer does know its group's other ranks
"""

import functools
import importlib
import math
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import IterableDataset

from everstep.core.commands import everstep_command
from everstep.errors import ConfigError, RecoveryFailed
from everstep.integrations.accelerate import Accelerated
from everstep.integrations.huggingface.exact import ExactLoader, ExactSteps
from everstep.integrations.huggingface.fsdp import ShardedRanks, check_sharding, warn_of_grouping
from everstep.integrations.huggingface.loggers import guard_loggers, log_job_metrics, open_loggers
from everstep.integrations.huggingface.loop import EndlessEpochs, Plan
from everstep.integrations.huggingface.progress import (
    Totals,
    load_callbacks,
    load_progress,
    progress_of,
)
from everstep.integrations.huggingface.requests import (
    RequestCounts,
    SaveRequests,
    remove_jit_checkpoint,
)
from everstep.integrations.huggingface.resume import (
    EXPERIMENT_KEY,
    POSITION_KEY,
    STATE_FILE,
    Beginning,
    RenamedWeights,
    has_state,
)
from everstep.integrations.huggingface.stream import StreamLoader
from everstep.integrations.overrides import override_methods, replaced
from everstep.integrations.replica_groups.schedule_watch import ends_with_schedule
from everstep.integrations.replica_groups.trainer import (
    NOT_FINITE,
    ReplicaGroupLoader,
    announced_workers,
    make_manager,
    on_any_rank,
    warn_of_diverged,
)
from everstep.integrations.replica_groups.trainer_saves import Outcome, TrainerSaves
from everstep.integrations.versions import check_version
from everstep.replica_groups.engine.api import Trait
from everstep.replica_groups.engine.state.live_state import Checkpoints
from everstep.replica_groups.manager import Manager, engine_of
from everstep.settings.checks import check_flag


def prepare(
    trainer: Any,
    *,
    skip_nonfinite: bool | None = None,
    exact: bool = False,
    global_batch_size: int | None = None,
    allow_finished: bool = False,
    **manager: Any,
) -> None:
    """Make a `transformers.Trainer`, or a subclass, train as one replica group of the job.

    Call this on every rank, before `trainer.train()`. `skip_nonfinite` is passed to `es.Optimizer`,
    and other keyword arguments to `es.Manager`. The default backend is the one that the trainer's
    device needs. `allow_finished` is as for `es.Checkpointer`.

    With `exact=True` the weights do not depend on failures, as with `es.DistributedSampler`. Each
    step then has `global_batch_size` samples, which by default is the combined batch size of all
    workers.

    Raises ConfigError for several GPUs in one process, FSDP1, DeepSpeed, `auto_find_batch_size`,
    and a transformers older than 4.57. Later, `trainer.train()` raises it for a sampler whose
    batches cannot be divided.
    """
    check_version("transformers")
    check_version("accelerate")
    args = trainer.args
    if args.n_gpu > 1:
        command = everstep_command("run", "SCRIPT", nproc_per_node=args.n_gpu)
        raise ConfigError(
            f"this Trainer would use {args.n_gpu} GPUs from one process: start a process for each "
            f"with `{command}`"
        )
    if args.auto_find_batch_size:
        raise ConfigError(
            "everstep.integrations.huggingface does not work with auto_find_batch_size: disable it"
        )
    check_flag("exact", exact)
    check_flag("allow_finished", allow_finished)
    if global_batch_size is not None and not exact:
        raise ConfigError("prepare() takes a global_batch_size only together with exact=True")
    check_sharding(trainer)
    if trainer.is_fsdp_enabled:
        warn_of_grouping(args)
    default_s = importlib.import_module("transformers").TrainingArguments.ddp_timeout
    own_manager = make_manager(
        args.device,
        manager,
        is_sharded=trainer.is_fsdp_enabled,
        timeout_s=args.ddp_timeout,
        default_timeout_s=default_s,
    )
    exact_steps = ExactSteps(trainer, own_manager, global_batch_size) if exact else None
    # The _ReplicaGroup installs its methods in the trainer, so no other reference is needed.
    _ReplicaGroup(
        trainer,
        own_manager,
        exact_steps,
        skip_nonfinite=skip_nonfinite,
        allow_finished=allow_finished,
    )


def _scheduled(event: str, args: Any, state: Any) -> Any:
    """Return a TrainerControl with what the TrainingArguments alone ask for at this event."""
    transformers = importlib.import_module("transformers")
    on_event = getattr(transformers.DefaultFlowCallback(), event)
    return on_event(args, state, transformers.TrainerControl())


class _ReplicaGroup(Accelerated, Checkpoints):
    """Replaces methods of a Trainer, of its callback handler, and of its Accelerator.

    Each replacement gets the `original` method that it replaces, and then the call's arguments.
    The Accelerator's replacements are in `Accelerated`. The engine calls the methods of
    `Checkpoints`, to say which group is the first, and when this group leaves the job.
    """

    def __init__(
        self,
        trainer: Any,
        manager: Manager,
        exact: ExactSteps | None,
        *,
        skip_nonfinite: bool | None,
        allow_finished: bool,
    ) -> None:
        super().__init__(trainer.accelerator, manager, skip_nonfinite=skip_nonfinite)
        self._trainer = trainer
        self._exact = exact
        self._allow_finished = allow_finished
        self._sharded = ShardedRanks(trainer, self) if trainer.is_fsdp_enabled else None
        self._loader: ReplicaGroupLoader | StreamLoader | None = None
        # This chooses the checkpoint to resume from. It recognizes the job's own checkpoints by a
        # *mark*, an id of the job that it keeps in the TrainerState.
        self._beginning = Beginning(manager, trainer.args)
        RenamedWeights(trainer)
        # The job's counts of tokens and operations. `show()` overwrites the trainer's with them.
        self._totals = Totals(trainer, is_sharded=trainer.is_fsdp_enabled)
        # A *request* is a save that a callback asks for, perhaps in one group alone. The first
        # group saves at once. Another group's request makes all groups save after the next step.
        self._requests = SaveRequests()
        self._has_jit_checkpoint = remove_jit_checkpoint(trainer)
        # The current step's sums over all groups: the `RequestCounts`, and then the totals.
        self._sums: torch.Tensor | None = None
        # Whether all groups are about to save. A callback may ask for that in one group alone.
        self._do_all_save = False
        # Whether a callback has asked for the coming evaluation, perhaps in this group alone.
        self._may_evaluate_alone = False
        self._has_opened_loggers = False
        # The step of the latest checkpoint that this group has written, or has waited for.
        self._saved_step = 0
        # The step of the latest checkpoint that was refused, or was written into NOT_FINITE.
        self._missing_step: int | None = None
        self._saves = TrainerSaves(manager)
        # Whether the job has ended, and this process was the one to write its last checkpoint.
        self._is_last_writer = False
        # Whether this process is rank 0 of its replica group.
        self._is_leader = True
        # Whether the trainer's `train()` has returned normally.
        self._is_done = False
        # `end` needs the trainer's own method, since our replacement involves the other groups.
        self._original_save_checkpoint = trainer._save_checkpoint
        override_methods(
            trainer,
            self.train,
            self.get_train_dataloader,
            self.create_scheduler,
            self.get_batch_samples,
            self.evaluation_loop,
            self._save_checkpoint,
            self._load_best_model,
        )
        override_methods(
            trainer.callback_handler,
            self.on_train_begin,
            self.on_pre_optimizer_step,
            self.on_optimizer_step,
            self.on_step_end,
            self.on_epoch_end,
            self.on_log,
            self.on_save,
        )
        EndlessEpochs(trainer, self._plan_of_job)
        engine_of(manager).set_checkpoints(self)
        manager.register_state_dict_fn(
            "trainer",
            functools.partial(load_progress, trainer),
            functools.partial(progress_of, trainer),
        )

    # ---- replacements of the trainer's methods

    def train(
        self,
        original: Callable[..., Any],
        resume_from_checkpoint: str | bool | None = None,
        **kwargs: Any,
    ) -> Any:
        """Train as a member of the job, and leave the job afterwards.

        `resume_from_checkpoint=True` resumes from the newest complete checkpoint, if there is one.
        After the death of all groups the job resumes from its own checkpoint in any case.
        """
        if self._loader is not None:
            raise ConfigError("train() was already called: create a new Trainer, and prepare it")
        self._beginning.announce(resume_from_checkpoint)
        try:
            with self.manager:
                result = original(self._beginning.confirm(), **kwargs)
                self._is_done = True
                return result
        finally:
            if self._is_last_writer:
                self._saves.report_last()

    def get_train_dataloader(
        self, original: Callable[[], Any]
    ) -> ReplicaGroupLoader | StreamLoader:
        """Return the loader of this group's samples. It holds the position, so it is made once."""
        if self._loader is None:
            args = self._trainer.args
            seed = args.seed if args.data_seed is None else args.data_seed
            # This keeps accelerate from dividing the loader among the ranks.
            with replaced(self._accelerator, prepare_data_loader=lambda loader, **_: loader):
                loader = original()
            if self._exact is not None:
                size = self._exact.global_batch_size
                self._loader = ExactLoader(self.manager, loader, seed=seed, global_batch_size=size)
            elif isinstance(getattr(loader, "dataset", None), IterableDataset):
                self._loader = StreamLoader(self.manager, loader, args, seed=seed)
                self._loader.check_stream()
            else:
                self._loader = ReplicaGroupLoader(self.manager, loader, seed=seed)
            if self._beginning.checkpoint is not None:
                self._loader.restore_position(self._beginning.checkpoint.position)
        return self._loader

    def _plan_of_job(self, plan: Plan, loader: ReplicaGroupLoader | StreamLoader) -> Plan:
        """Correct the trainer's plan, which counts only the processes that the trainer knows of."""
        args = self._trainer.args
        step_size = plan.samples_in_step * announced_workers(self.manager) // args.world_size
        if self._exact is not None:
            step_size = self._exact.global_batch_size
        plan = plan._replace(samples_in_step=step_size)
        if args.max_steps <= 0:
            return plan
        samples = plan.max_steps * step_size
        epochs = sys.maxsize
        if isinstance(loader, ReplicaGroupLoader):
            epochs = math.ceil(samples / loader.samples_per_epoch)
        return plan._replace(epochs=epochs, samples_in_run=samples)

    def create_scheduler(
        self, original: Callable[..., Any], num_training_steps: int, optimizer: Any = None
    ) -> Any:
        """Make the scheduler for Everstep's optimizer, and not for accelerate's wrapper of it.

        The trainer steps the scheduler even after an aborted step. Everstep's optimizer undoes
        that, but only for the schedulers that were made for it (replica_groups/optim/scheduler_search.py).
        """
        # Before release 5.1, the trainer makes the scheduler first, and passes its plain optimizer.
        return original(num_training_steps, optimizer or self._trainer.optimizer.optimizer)

    def get_batch_samples(
        self, original: Callable[..., Any], epoch: Iterator[Any], count: int, *args: Any
    ) -> tuple[list[Any], Any]:
        """Return the batches of a step, and the number of tokens that its loss is divided by.

        With `average_tokens_across_devices`, that number is the average over the groups.
        """
        assert self._loader is not None
        self._do_all_save = self._may_evaluate_alone = False
        if self._max_steps() <= self._trainer.state.global_step or self._ends_with_schedule():
            # This group has resumed or joined after the last step, so nothing is left to train.
            self._trainer.control.should_training_stop = True
            return [], None
        batches, token_count = original(self._loader.up_to_end(epoch), count, *args)
        # This group may have entered the job again, and taken over another group's TrainerState.
        self._totals.show()
        if not batches:
            # The trainer believes that the epoch is endless, and would keep asking for batches.
            self._trainer.control.should_epoch_stop = True
        if token_count is not None and self._trainer.args.average_tokens_across_devices:
            token_count = self._average_over_groups(token_count)
        return batches, token_count

    def _average_over_groups(self, token_count: Any) -> torch.Tensor:
        """Return the mean count of the groups whose batches count in this step."""
        assert self._loader is not None
        count = torch.as_tensor(token_count, dtype=torch.float32)
        # A loader `is_idle` if this rank's batches do not count in this step.
        weighted = torch.stack([count, torch.ones_like(count)]) * (not self._loader.is_idle)
        # If a group dies between this allreduce and `backward()`, the engine normally warns that
        # the loss may be scaled wrongly. That is a problem for a sum over the groups, but this
        # count is an average. The warning also asks for a change to the code around the allreduce,
        # which is not the user's code. So turn the warning off.
        engine_of(self.manager).declare(Trait.SCALES_COUNTS)
        self.manager.allreduce(weighted).wait()
        tokens, weight = weighted
        return torch.where(weight > 0, tokens / weight, count)

    def evaluation_loop(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Run the whole evaluation in every group, but return the first group's metrics in all.

        Decisions such as early stopping depend on these metrics, and all groups must decide alike.
        """
        output = original(*args, **kwargs)
        numbers = {
            name: value
            for name, value in sorted(output.metrics.items())
            if isinstance(value, (int, float))
        }
        if self._trainer.is_in_train and numbers and not self._may_evaluate_alone:
            first_values = engine_of(self.manager).numbers_of_first_group([*numbers.values()])
            for (name, number), first_value in zip(numbers.items(), first_values, strict=True):
                output.metrics[name] = type(number)(first_value)
        return output

    def _save_checkpoint(self, _: object, *args: Any, **kwargs: Any) -> None:
        """Have the first group write the checkpoint.

        If all groups save now, they wait for it, and the next one writes if it dies.
        """
        trainer = self._trainer
        state = trainer.state
        step = state.global_step
        write = functools.partial(self._write_checkpoint, *args, **kwargs)
        outcome = Outcome.UNKNOWN
        self._missing_step = None
        if self._do_all_save:
            self._do_all_save = False
            self._saved_step = step
            outcome = self._saves.write_on_main(
                step,
                lambda is_first: self._set_trainer_main(is_first and self._is_leader),
                write,
                self._as_on_rank_0,
            )
        else:
            # A callback has asked for this save, perhaps in this group alone, so nobody waits.
            is_writer = self._as_on_rank_0(self.is_main)
            self._requests.request(is_saved=is_writer)
            if is_writer:
                self._saved_step = step
                outcome = self._saves.write_alone(step, write)
        if outcome is Outcome.REFUSED:
            self._missing_step = step
        # The trainer also sets `best_model_checkpoint`, but it has saved only in the main process.
        elif not self.is_main and state.best_global_step:
            best = Path(trainer.args.output_dir, f"checkpoint-{state.best_global_step}")
            # The best evaluation may have been at a step without a checkpoint.
            if state.best_global_step == state.global_step or best.exists():
                state.best_model_checkpoint = str(best)

    def _load_best_model(self, original: Callable[[], None]) -> None:
        """Load the best checkpoint, unless it is the last step's and is still being written."""
        state = self._trainer.state
        is_current = state.best_global_step == state.global_step
        is_complete = Path(state.best_model_checkpoint, STATE_FILE).exists()
        # A checkpoint of the current step holds the weights that this group has anyway.
        if self._as_on_rank_0(is_complete or not is_current):
            original()

    def _as_on_rank_0(self, condition: bool) -> bool:
        """Return `condition`. Under FSDP all ranks call this together, and get that of rank 0."""
        if self._sharded is None:
            return condition
        return on_any_rank(condition and self._is_leader, self._trainer.args.device)

    def _write_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        """Let the trainer save. With NaN or infinite weights, it saves and rotates in a subfolder."""
        settings = self._trainer.args
        step = self._trainer.state.global_step
        self._missing_step = None
        changes: dict[str, object] = {}
        diverged = self._finite.diverged()
        if diverged if self._sharded is None else on_any_rank(bool(diverged), settings.device):
            self._missing_step = step
            folder = str(Path(settings.output_dir, NOT_FINITE))
            changes = {"output_dir": folder, "push_to_hub": False}
            warn_of_diverged(diverged, folder)
        with replaced(settings, **changes):
            self._write_or_leave_nothing(
                Path(settings.output_dir, f"checkpoint-{step}"),
                lambda: self._original_save_checkpoint(*args, **kwargs),
            )

    def _write_or_leave_nothing(self, folder: Path, write: Callable[[], object]) -> None:
        """Call `write`, and delete a new checkpoint if that fails.

        The incomplete folder would take room, and `save_total_limit` would count it.
        """
        state = self._trainer.state
        best_before = state.best_model_checkpoint
        is_new = not folder.exists()
        try:
            if self._sharded is None:
                write()
            else:
                self._sharded.save_together(write)
        except Exception:
            state.best_model_checkpoint = best_before
            if is_new and self.is_main and not has_state(folder):
                shutil.rmtree(folder, ignore_errors=True)
            raise

    # ---- replacements of the callback handler's methods

    def on_save(
        self, original: Callable[..., Any], args: Any, state: Any, control: Any, **kwargs: Any
    ) -> Any:
        """Let the callbacks add to a checkpoint, unless it is not where they would look."""
        control.should_save = False
        if state.global_step == self._missing_step:
            return control
        began_at = time.monotonic()
        try:
            return original(args, state, control, **kwargs)
        except OSError as error:
            self._saves.note_refusal(state.global_step, error, began_at)
            return control

    def on_train_begin(
        self, original: Callable[..., Any], args: Any, state: Any, control: Any
    ) -> Any:
        """Join the job. After `start_step`, a joiner has the state and the step of the others."""
        step_before_join = state.global_step
        if self._beginning.is_restart:
            # The script has not asked for this resume, so it could not ask for these states either.
            load_callbacks(self._trainer, state.stateful_callbacks)
        self._beginning.forget_foreign_mark(state)
        if self._beginning.checkpoint is not None:
            engine_of(self.manager).experiment.trainer_has_loaded(
                state.stateful_callbacks.get(EXPERIMENT_KEY, {}),
                str(self._beginning.checkpoint.folder),
                owner="prepare()",
                allow_finished=self._allow_finished,
            )
        guard_loggers(self._trainer)
        self._totals.show()
        self.manager.start_step()
        self._beginning.leave_mark(state)
        self._totals.show()
        if state.global_step != step_before_join:
            # This group has joined a running job, whose `eval_on_start` is long past. All groups
            # must call `evaluation_loop` together, so this group must not evaluate now.
            args.eval_on_start = False
        # These two fields hold the step from which the trainer averages its loss and its speed.
        # The trainer has set them before the join, when a joiner did not yet know the job's step.
        self._trainer._globalstep_last_logged = state.global_step
        self._trainer._initial_global_step = state.global_step
        self._trainer._initial_num_input_tokens_seen = state.num_input_tokens_seen
        is_main = bool(self.manager.is_main)
        # In the main process, `original` opens the loggers, so `_set_trainer_main` must not.
        self._has_opened_loggers = is_main
        self._set_trainer_main(is_main)
        return original(args, state, control)

    def on_pre_optimizer_step(self, original: Callable[..., Any], *args: Any) -> Any:
        """Begin to sum the request counts and the totals. The step's vote waits for the result."""
        assert self._loader is not None
        added = [0.0 if self._loader.is_idle else it for it in self._totals.added()]
        numbers = [*self._requests.counts, *added]
        # A tensor on the CPU is read without a wait for the GPU.
        self._sums = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        engine_of(self.manager).declare(Trait.SCALES_COUNTS)
        self.manager.allreduce(self._sums, "sum")
        return original(*args)

    def on_optimizer_step(self, original: Callable[..., Any], *args: Any) -> Any:
        # If a GradScaler has skipped `optimizer.step()`, nobody has voted. Abort that step now.
        engine_of(self.manager).end_open_step()
        return original(*args)

    def on_step_end(self, original: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        """Correct the trainer's progress, since it counts a step even if that step aborted."""
        assert self._loader is not None
        # The trainer has just added 1 to `global_step`. The job's step has risen only on a commit.
        is_committed = self.manager.current_step() == state.global_step
        state.global_step = self.manager.current_step()
        state.epoch = self._loader.epoch
        state.stateful_callbacks[POSITION_KEY] = self._loader.position()
        state.stateful_callbacks[EXPERIMENT_KEY] = engine_of(self.manager).experiment.record()
        state.max_steps = self._max_steps()
        # Heartbeats carry this to the lighthouse, which displays at which step the job will end.
        engine_of(self.manager).status.note_final_step(state.max_steps)
        if self._ends_with_schedule():
            # The trainer stops, saves and evaluates as it does at any last step.
            state.max_steps = state.global_step
        # The engine updates `is_main` at each commit. If it has changed, tell the trainer.
        if self.is_main != state.is_world_process_zero:
            self._set_trainer_main(self.is_main)
        self._beginning.leave_mark(state)
        is_requested = self._use_sums(is_committed=is_committed)
        control = original(args, state, control)
        control.should_epoch_stop |= self._loader.is_at_end
        control.should_save |= is_requested
        if not is_committed:
            if control.should_save and not _scheduled("on_step_end", args, state).should_save:
                self._requests.request_after_abort()
            # The step number has not changed, so logging, evaluating and saving were done already.
            control.should_log = control.should_evaluate = control.should_save = False
        self._note_scheduled_actions("on_step_end", control)
        self._do_all_save |= is_requested
        return control

    def _use_sums(self, *, is_committed: bool) -> bool:
        """Update the totals. Return whether all groups save now, at a request of one of them."""
        assert self._sums is not None
        saved, asked, *added = self._sums.tolist()
        is_skipped = self._accelerator.optimizer_step_was_skipped
        if is_committed or is_skipped:
            self._totals.add(added, is_skipped=not is_committed)
        self._totals.show()
        return is_committed and self._requests.step_committed(RequestCounts(saved, asked))

    def on_epoch_end(self, original: Callable[..., Any], *args: Any) -> Any:
        self._may_evaluate_alone = False
        control = original(*args)
        self._note_scheduled_actions("on_epoch_end", control)
        return control

    def _note_scheduled_actions(self, event: str, control: Any) -> None:
        """Note which of the actions in `control` are on the schedule, and so in every group."""
        args = self._trainer.args
        scheduled = _scheduled(event, args, self._trainer.state)
        saves_best = args.save_strategy == "best" and scheduled.should_evaluate
        self._do_all_save = (scheduled.should_save and control.should_save) or saves_best
        is_unscheduled = control.should_evaluate and not scheduled.should_evaluate
        # Early stopping and the choice of the best model need the same metrics in all groups.
        self._may_evaluate_alone = is_unscheduled and args.metric_for_best_model is None

    def on_log(
        self,
        original: Callable[..., Any],
        args: Any,
        state: Any,
        control: Any,
        logs: dict[str, Any],
    ) -> Any:
        """Report the loss to the lighthouse, and add the job's metrics to the trainer's logs."""
        control = original(args, state, control, logs)
        if "loss" in logs:
            job_metrics = self.manager.metrics(loss=logs["loss"])
            del job_metrics["loss"]
            log_job_metrics(self._trainer, job_metrics, event_arguments=(args, state, control))
        return control

    def _ends_with_schedule(self) -> bool:
        args = self._trainer.args
        if args.max_steps > 0 or self._exact is not None:
            return False
        return isinstance(self._loader, ReplicaGroupLoader) and ends_with_schedule(
            self.manager,
            self._loader,
            [self._trainer.lr_scheduler],
            args.num_train_epochs,
            args.gradient_accumulation_steps,
        )

    def _max_steps(self) -> int:
        """Return the step after which the training ends.

        With `num_train_epochs` the training ends when the samples are used up. The result is then
        an estimate for the groups that train now, and `on_step_end` renews it after every step.
        """
        assert self._loader is not None
        args = self._trainer.args
        if args.max_steps > 0:
            return int(args.max_steps)
        samples_per_rank = self._loader.batch_size * args.gradient_accumulation_steps
        group_count = max(1, engine_of(self.manager).num_participants())
        ranks_per_group = engine_of(self.manager).settings().group.size
        samples_per_step: int = samples_per_rank * group_count * ranks_per_group
        if self._exact is not None:
            samples_per_step = self._exact.global_batch_size
        samples_left = self._loader.samples_left(args.num_train_epochs)
        return self.manager.current_step() + math.ceil(samples_left / samples_per_step)

    def _set_trainer_main(self, is_main: bool) -> None:
        """Tell accelerate, the trainer and its callbacks whether this is the main process."""
        if self._sharded is None:
            self.set_main(is_main)
        else:
            self.is_main = is_main
            self._sharded.set_main(is_main)
        self._trainer.state.is_world_process_zero = is_main
        self._trainer.state.is_local_process_zero = is_main
        if is_main and not self._has_opened_loggers:
            self._has_opened_loggers = True
            open_loggers(self._trainer)

    # ---- the methods of Checkpoints, which the engine calls

    def open(self, rank: int, ranks: int) -> None:  # noqa: ARG002
        self._is_leader = rank == 0

    def begin_history(self, *args: Any, **kwargs: Any) -> Any:
        # This group found the job running, and so loaded no checkpoint. The other groups then died
        # before it had copied their state. It must not restart the job from its initial weights.
        if self._beginning.has_skipped_checkpoint:
            raise RecoveryFailed(
                "the groups that held the job's state are gone: restart this replica group to "
                "resume from the checkpoint"
            )
        return super().begin_history(*args, **kwargs)

    def step_committed(self, step: int, *, is_due: bool, is_first: bool) -> None:  # noqa: ARG002
        self.is_main = is_first and self._is_leader

    def end(self, state: Callable[[], Mapping[str, object]] | None) -> None:
        """Write a last checkpoint if the whole job was asked to leave, for example by SIGTERM.

        The trainer itself would write nothing then.

        `state` is a function that collects this group's training state. The engine passes None
        instead if other groups continue the job, or if this group's training state is incomplete.
        """
        if state is None:
            return
        trainer = self._trainer
        step = trainer.state.global_step
        self._is_last_writer = self.is_main
        saves = trainer.args.save_strategy != "no" or self._has_jit_checkpoint
        is_unsaved = step > self._saved_step or self._saves.has_last_failed
        if saves and not self._is_done and self._as_on_rank_0(self.is_main and is_unsaved):
            self._set_trainer_main(self.is_main)
            # If the most recent step has aborted, the trainer has stepped the scheduler anyway.
            # `state()` undoes that as a side effect. Its result is not needed.
            state()
            hyperparameter_trial = None
            write = functools.partial(self._write_checkpoint, trainer.model, hyperparameter_trial)
            if self._saves.attempt(step, write) is Outcome.WRITTEN:
                trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)
