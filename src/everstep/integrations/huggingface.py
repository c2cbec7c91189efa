"""Runs Hugging Face's Trainer over replica groups that may fail. The script needs one more line:

    prepare(trainer)
    trainer.train()

The Trainer believes that it trains alone, in one process. This module adds what several groups
need: it picks this group's samples, averages the gradients, and registers the state that a joining
group takes over.

This file replaces the Trainer's methods. huggingface_progress.py has the state that joiners and
checkpoints get, and huggingface_loggers.py opens the loggers in a new main process.
huggingface_stream.py divides a streaming dataset. Under FSDP2 the Trainer does know of the other
ranks of its group, and huggingface_fsdp.py has what differs then.
"""

import functools
import json
import math
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import IterableDataset

from everstep.core.commands import everstep_command
from everstep.engine.state.live_state import Checkpoints
from everstep.errors import ConfigError, RecoveryFailed
from everstep.integrations.accelerate import Accelerated
from everstep.integrations.huggingface_fsdp import ShardedRanks, check_sharding, warn_of_grouping
from everstep.integrations.huggingface_loggers import log_job_metrics, open_loggers
from everstep.integrations.huggingface_progress import (
    POSITION_KEY,
    load_progress,
    newest_checkpoint,
    progress_of,
    read_step_and_position,
)
from everstep.integrations.huggingface_stream import StreamLoader
from everstep.integrations.trainer import (
    NOT_FINITE,
    ReplicaGroupLoader,
    announced_workers,
    make_manager,
    override_methods,
    warn_of_diverged,
    write_on_main,
)
from everstep.train.manager import Manager, engine_of


def prepare(trainer: Any, *, skip_nonfinite: bool = False, **manager: Any) -> None:
    """Let this `transformers.Trainer`, or a subclass, train as one replica group of the job.

    Call this before `trainer.train()`. `skip_nonfinite` is that of `es.Optimizer`, and `manager`
    holds arguments of `es.Manager`. The default backend is the one that the trainer's device needs.

    Raises ConfigError for several GPUs in one process, FSDP1, DeepSpeed and `auto_find_batch_size`.
    Later, `trainer.train()` raises it for a sampler of your own.
    """
    args = trainer.args
    if args.n_gpu > 1:
        command = everstep_command("run", "SCRIPT", nproc_per_node=args.n_gpu)
        raise ConfigError(
            f"this Trainer would use {args.n_gpu} GPUs from one process: start a process for each "
            f"with `{command}`"
        )
    if args.auto_find_batch_size:
        raise ConfigError(
            "everstep.integrations.huggingface does not work with auto_find_batch_size: switch it "
            "off"
        )
    check_sharding(trainer)
    if trainer.is_fsdp_enabled:
        warn_of_grouping(args)
    own_manager = make_manager(args.device, manager, is_sharded=trainer.is_fsdp_enabled)
    # The _ReplicaGroup installs its methods in the trainer, so no other reference is needed.
    _ReplicaGroup(trainer, own_manager, skip_nonfinite=skip_nonfinite)


class _ReplicaGroup(Accelerated, Checkpoints):
    """Replaces methods of a Trainer, of its callback handler, and of its Accelerator.

    Each replacement gets the `original` method that it replaces, and then the call's arguments.
    The Accelerator's replacements are in `Accelerated`. The engine calls the methods of
    `Checkpoints`, to say which group is the first, and when this group leaves the job.
    """

    def __init__(self, trainer: Any, manager: Manager, *, skip_nonfinite: bool) -> None:
        super().__init__(trainer.accelerator, manager, skip_nonfinite=skip_nonfinite)
        self._trainer = trainer
        self._sharded = ShardedRanks(trainer, self) if trainer.is_fsdp_enabled else None
        self._loader: ReplicaGroupLoader | StreamLoader | None = None
        # Whether this group was to resume, but has found the job running and read no checkpoint.
        self._has_skipped_checkpoint = False
        # The position in the data, from the checkpoint that the job resumes from.
        self._resume_position: dict[str, Any] | None = None
        self._has_opened_loggers = False
        # The step at which `_save_checkpoint` has last run, whichever group wrote the files.
        self._saved_step = 0
        # The step of the latest checkpoint that this process has written into NOT_FINITE.
        self._diverged_step: int | None = None
        # The batches that the trainer has been given in its current epoch.
        self._batches_in_epoch = 0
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
            self.get_resumed_dataloader,
            self.set_initial_training_values,
            self.create_scheduler,
            self.get_batch_samples,
            self.evaluation_loop,
            self._save_checkpoint,
        )
        override_methods(
            trainer.callback_handler,
            self.on_train_begin,
            self.on_epoch_begin,
            self.on_optimizer_step,
            self.on_step_end,
            self.on_log,
            self.on_save,
        )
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

        A group that finds the job running reads no checkpoint. It gets a newer state from the
        others, who may delete the checkpoint at any moment, because of `save_total_limit`.
        """
        if self._loader is not None:
            raise ConfigError("train() was called before: make another Trainer, and prepare it")
        checkpoint, unreadable = None, None
        try:
            checkpoint = self._announce_checkpoint(resume_from_checkpoint)
        except (OSError, json.JSONDecodeError) as error:
            unreadable = error
        with self.manager:
            if resume_from_checkpoint and engine_of(self.manager).participant.finds_job_running():
                self._has_skipped_checkpoint = True
                checkpoint = self._resume_position = None
            elif unreadable is not None:
                raise unreadable
            result = original(checkpoint, **kwargs)
            self._is_done = True
            return result

    def _announce_checkpoint(self, wanted: str | bool | None) -> str | None:
        """Tell the Manager the step of the checkpoint to resume from, and return its folder."""
        checkpoint = newest_checkpoint(self._trainer.args.output_dir) if wanted is True else wanted
        if not checkpoint:
            return None
        step, self._resume_position = read_step_and_position(checkpoint)
        # `batches_committed` is the number of groups in a step, summed over all steps. The
        # checkpoint lacks it, so assume that each step had one group.
        self.manager.load_state_dict({"step": step, "batches_committed": step})
        return checkpoint

    def get_train_dataloader(
        self, original: Callable[[], Any]
    ) -> ReplicaGroupLoader | StreamLoader:
        if self._loader is None:
            args = self._trainer.args
            seed = args.seed if args.data_seed is None else args.data_seed
            loader = self._undivided(original)
            if isinstance(getattr(loader, "dataset", None), IterableDataset):
                self._loader = StreamLoader(self.manager, loader, args, seed=seed)
                self._loader.check_stream()
            else:
                self._loader = ReplicaGroupLoader(self.manager, loader, seed=seed)
            if self._resume_position is not None:
                self._loader.restore_position(self._resume_position)
        return self._loader

    def _undivided(self, make_loader: Callable[[], Any]) -> Any:
        """Make the trainer's loader, and keep accelerate from dividing it among the ranks."""
        prepare_data_loader = self._accelerator.prepare_data_loader
        self._accelerator.prepare_data_loader = lambda loader, **_: loader
        try:
            return make_loader()
        finally:
            self._accelerator.prepare_data_loader = prepare_data_loader

    def get_resumed_dataloader(self, _: object, loader: Any, __: int) -> Any:
        """Skip no batches, since the loader already resumes at the saved position."""
        return loader

    def set_initial_training_values(
        self, original: Callable[..., Any], args: Any, loader: ReplicaGroupLoader | StreamLoader
    ) -> tuple[Any, ...]:
        """Return the trainer's plan for the run, with no limit on the length of an epoch.

        An epoch takes more steps while a group is away, so its length is not known in advance.
        Instead, `on_step_end` and `get_batch_samples` end the epoch when its samples are used up.
        """
        epochs, _, dataset_size, samples_in_run, batch_size, _, max_steps = original(args, loader)
        # The trainer has counted a step's samples for the processes that it knows of.
        batch_size *= announced_workers(self.manager) // args.world_size
        if args.max_steps > 0 and isinstance(loader, StreamLoader):
            epochs = sys.maxsize
        elif args.max_steps > 0:
            # The trainer has derived `epochs` from `max_steps`, also for one process.
            epochs = math.ceil(max_steps * batch_size / len(loader.dataset))
        if args.max_steps > 0:
            samples_in_run = max_steps * batch_size
        steps_per_epoch = batches_per_epoch = sys.maxsize
        return (
            epochs,
            steps_per_epoch,
            dataset_size,
            samples_in_run,
            batch_size,
            batches_per_epoch,
            max_steps,
        )

    def create_scheduler(
        self, original: Callable[..., Any], num_training_steps: int, optimizer: Any = None
    ) -> Any:
        """Make the scheduler for Everstep's optimizer, and not for accelerate's wrapper of it.

        The trainer steps the scheduler even after an aborted step. Everstep's optimizer undoes
        that, but only for the schedulers that were made for it (train/optim/scheduler_search.py).
        """
        return original(num_training_steps, optimizer or self._trainer.optimizer.optimizer)

    def get_batch_samples(
        self, original: Callable[..., Any], epoch: Iterator[Any], accumulation: int, *args: Any
    ) -> tuple[list[Any], Any]:
        """Return the batches of a step, and the number of tokens that its loss is divided by.

        With `average_tokens_across_devices`, that number is the average over the groups.
        """
        assert self._loader is not None
        if self._max_steps() <= self._trainer.state.global_step:
            # This group has resumed or joined after the last step, so nothing is left to train.
            self._trainer.control.should_training_stop = True
            return [], None
        count = self._batches_until_step(accumulation)
        batches, token_count = original(self._loader.up_to_end(epoch), count, *args)
        self._batches_in_epoch += len(batches)
        if not batches:
            # The trainer believes that the epoch is endless, and would keep asking for batches.
            self._trainer.control.should_epoch_stop = True
        if token_count is not None and self._trainer.args.average_tokens_across_devices:
            token_count = self._average_over_groups(token_count)
        return batches, token_count

    def _batches_until_step(self, accumulation: int) -> int:
        """Return how many batches to give the trainer, so that it steps only after the last one.

        The trainer steps after the last batch that it is given. It also steps after every
        `accumulation`-th batch that it has been given in the epoch. So the result is normally
        `accumulation`. Here is the exception, with an `accumulation` of 4:

        1. The epoch's final step gets only two batches, the 9th and the 10th.
        2. That step aborts, so the epoch goes on with an 11th batch.
        3. The trainer will step after the 12th batch, so the result is 2.
        """
        return accumulation - self._batches_in_epoch % accumulation

    def _average_over_groups(self, token_count: Any) -> torch.Tensor:
        """Return the mean count of the groups whose batches count in this step."""
        assert self._loader is not None
        count = torch.as_tensor(token_count, dtype=torch.float32)
        weighted = torch.stack([count, torch.ones_like(count)]) * (not self._loader.is_idle)
        # If a group dies between this allreduce and `backward()`, the engine normally warns that
        # the loss may be scaled wrongly. That is a problem for a sum over the groups, but this
        # count is an average. The warning also asks for a change to the code around the allreduce,
        # which is not the user's code. So turn the warning off.
        engine_of(self.manager).advice.expect_scaled_counts()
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
        if self._trainer.is_in_train and numbers:
            first_values = engine_of(self.manager).run_in_first_group(
                lambda: torch.tensor([*numbers.values()], dtype=torch.float64, device="cpu")
            )
            for (name, number), first_value in zip(
                numbers.items(), first_values.tolist(), strict=True
            ):
                output.metrics[name] = type(number)(first_value)
        return output

    def _save_checkpoint(self, _: object, *args: Any, **kwargs: Any) -> None:
        """Have the first group write the checkpoint, and wait. If it dies, the next one writes."""
        trainer = self._trainer
        state = self._trainer.state

        def write() -> None:
            self._write_checkpoint(*args, **kwargs)
            # The engine reads `saved_at` to report the age of the newest checkpoint.
            self.saved_at = time.monotonic()

        write_on_main(
            self.manager,
            lambda is_first: self._set_trainer_main(is_first and self._is_leader),
            write,
            self._is_writer,
        )
        # The trainer also sets `best_model_checkpoint`, but it has saved only in the main process.
        if not self.is_main and state.best_global_step:
            best = Path(trainer.args.output_dir, f"checkpoint-{state.best_global_step}")
            # The best evaluation may have been at a step without a checkpoint.
            if state.best_global_step == state.global_step or best.exists():
                state.best_model_checkpoint = str(best)
        self._saved_step = state.global_step

    def _is_writer(self, is_main: bool) -> bool:
        """Return whether this rank saves. Under FSDP all ranks call this, and follow rank 0."""
        return is_main if self._sharded is None else self._sharded.as_on_rank_0(is_main)

    def _write_checkpoint(self, *args: Any, **kwargs: Any) -> None:
        """Let the trainer save. If it has diverged, it saves and rotates in a subfolder."""
        settings = self._trainer.args
        usual = settings.output_dir, settings.push_to_hub
        diverged = self._finite.diverged()
        if self._sharded is not None:
            diverged = self._sharded.weights_of_any_rank(diverged)
        if diverged:
            self._diverged_step = self._trainer.state.global_step
            settings.output_dir = str(Path(settings.output_dir, NOT_FINITE))
            settings.push_to_hub = False
            warn_of_diverged(diverged, settings.output_dir)
        try:
            self._original_save_checkpoint(*args, **kwargs)
        finally:
            settings.output_dir, settings.push_to_hub = usual

    # ---- replacements of the callback handler's methods

    def on_save(
        self, original: Callable[..., Any], args: Any, state: Any, control: Any, **kwargs: Any
    ) -> Any:
        """Tell no callback of a checkpoint that has diverged. It is not where they would look."""
        if state.global_step != self._diverged_step:
            return original(args, state, control, **kwargs)
        control.should_save = False
        return control

    def on_train_begin(
        self, original: Callable[..., Any], args: Any, state: Any, control: Any
    ) -> Any:
        """Join the job. After `start_step`, a joiner has the state and the step of the others."""
        step_before_join = state.global_step
        self.manager.start_step()
        if state.global_step != step_before_join:
            # This group has joined a running job, whose `eval_on_start` is long past. All groups
            # must call `evaluation_loop` together, so this group must not evaluate now.
            args.eval_on_start = False
        # These two fields hold the step from which the trainer averages its loss and its speed.
        # The trainer has set them before the join, when a joiner did not yet know the job's step.
        self._trainer._globalstep_last_logged = state.global_step
        self._trainer._initial_global_step = state.global_step
        is_main = bool(self.manager.is_main)
        # In the main process, `original` opens the loggers, so `_set_trainer_main` must not.
        self._has_opened_loggers = is_main
        self._set_trainer_main(is_main)
        return original(args, state, control)

    def on_epoch_begin(self, original: Callable[..., Any], *args: Any) -> Any:
        self._batches_in_epoch = 0
        return original(*args)

    def on_optimizer_step(self, original: Callable[..., Any], *args: Any) -> Any:
        # If a GradScaler has skipped `optimizer.step()`, nobody has voted. Abort that step now.
        engine_of(self.manager).loop.skip_open_step()
        return original(*args)

    def on_step_end(self, original: Callable[..., Any], args: Any, state: Any, control: Any) -> Any:
        """Correct the trainer's progress, since it counts a step even if that step aborted."""
        assert self._loader is not None
        # The trainer has just added 1 to `global_step`. The job's step has risen only on a commit.
        is_committed = self.manager.current_step() == state.global_step
        state.global_step = self.manager.current_step()
        state.epoch = self._loader.epoch
        state.stateful_callbacks[POSITION_KEY] = self._loader.position()
        state.max_steps = self._max_steps()
        # Heartbeats carry this to the lighthouse, which displays at which step the job will end.
        engine_of(self.manager).status.note_final_step(state.max_steps)
        # The engine updates `is_main` at each commit. If it has changed, tell the trainer.
        if self.is_main != state.is_world_process_zero:
            self._set_trainer_main(self.is_main)
        control = original(args, state, control)
        control.should_epoch_stop |= self._loader.is_at_end
        if not is_committed:
            # The step number has not changed, so logging, evaluating and saving were done already.
            control.should_log = control.should_evaluate = control.should_save = False
        return control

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
        group_count = max(1, engine_of(self.manager).participant.num_participants())
        ranks_per_group = engine_of(self.manager).participant.ranks_per_group
        samples_per_step: int = samples_per_rank * group_count * ranks_per_group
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
        if self._has_skipped_checkpoint:
            raise RecoveryFailed(
                "the groups that held the job's state are gone: start this replica group again, "
                "and it resumes from the checkpoint"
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
        is_wanted = (
            self._trainer.args.save_strategy != "no"
            and self._trainer.state.global_step > self._saved_step
        )
        if is_wanted and not self._is_done and self._is_writer(self.is_main):
            self._set_trainer_main(self.is_main)
            # If the most recent step has aborted, the trainer has stepped the scheduler anyway.
            # `state()` undoes that as a side effect. Its result is not needed.
            state()
            hyperparameter_trial = None
            self._write_checkpoint(self._trainer.model, hyperparameter_trial)
