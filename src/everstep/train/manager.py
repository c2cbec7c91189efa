"""The Manager: this replica group's part in the job, as a training script sees it.

This file holds the methods that users call, and their documentation. engine/ does the work.
"""

import functools
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, TypeVar, cast

import torch
from torch.utils.data import DataLoader, IterableDataset

from everstep.compat.former_methods import FormerMethods
from everstep.compat.guesses import Guesses
from everstep.core.batches.evidence import Objection
from everstep.engine.api import EngineApi, Trait, Unit, Voice
from everstep.engine.divergence.comparison import WITHIN_STEPS
from everstep.engine.engine import Engine
from everstep.engine.reductions.step_result import StepResult as StepResult
from everstep.engine.state.live_state import Stateful
from everstep.engine.state.registry import Part
from everstep.engine.step.script_reductions import AllReduce as AllReduce
from everstep.errors import ConfigError
from everstep.recovery import RecoveryTransport
from everstep.settings.checks import check_count, check_flag
from everstep.settings.config import join_mode, skips_max, warn_of_second_name
from everstep.train import formats
from everstep.train.members_group import MembersGroup
from everstep.train.object_collectives import keep_object_collectives_whole
from everstep.train.optim.registered_optimizer import register_optimizer
from everstep.train.positions import load_positions, save_positions
from everstep.train.script_loop import Batches, IsMain, Iterations, Steps
from everstep.train.unprotected import say_if_unprotected

STEPS_MAX = 1 << 48

_NO_PARTICIPANTS_YET = (
    "manager.num_participants() is 0, because this group has not begun its first step. To scale a "
    "learning rate or an accumulation, or to divide the data, use manager.world_size"
)

T = TypeVar("T")


def _replace_entries(own: dict[str, Any], loaded: Mapping[str, Any]) -> None:
    own.clear()
    own.update(loaded)


def _saved(key: str, state_dict: Callable[[], Any]) -> Mapping[str, object]:
    """Return what the script's `state_dict()` does. Raises ConfigError if that has no keys."""
    values = state_dict()
    try:
        return values if isinstance(values, Mapping) else dict(values)
    except (TypeError, ValueError):
        raise ConfigError(
            f"the function that saves {key!r} returns a {type(values).__name__}, and must return "
            f"a dict, as in `lambda: {{{key!r}: value}}` (`everstep help ema`)"
        ) from None


def engine_of(manager: "Manager", call: str = "") -> EngineApi:
    """Return the engine behind a Manager. Raises ConfigError if `manager` is not a Manager.

    That mistake is easy to make: `es.DistributedSampler`, for example, takes the Manager first, and
    torch's class of that name takes none. `call` is for the error message. It names the class that
    the script is constructing.
    """
    given: object = manager
    if not isinstance(given, Manager):
        raise ConfigError(
            f"{call} takes the Manager first, and got a {type(given).__name__}: write "
            f"es.{call}(manager, …)"
        )
    return given._api


def _checked_range(name: str, first: int, stop: int | None) -> range:
    """Return `range(first)` or `range(first, stop)`. Raises ConfigError for other than counts."""
    bounds = [first] if stop is None else [first, stop]
    # `range` also takes NumPy's integers and tensors, which a script may get from its checkpoint.
    bounds = [it.item() if hasattr(it, "item") else it for it in bounds]
    for bound in bounds:
        check_count(name, bound, 0, STEPS_MAX)
    return range(*bounds)


class Manager(FormerMethods):
    """This process's part in the job: `with es.Manager() as manager:`.

    The group joins the job at its first step, and leaves it where the `with` block ends.
    A process has one Manager. Without a lighthouse the script trains alone, with no network.
    Most scripts pass no arguments, and give the Manager to `es.DistributedDataParallel`,
    `es.Optimizer`, `es.DistributedSampler` and `es.Checkpointer`. Of its own members they need
    `steps`, `is_main`, and `register` for further state such as an EMA.

    An argument overrides the environment variable that is named beside it.

    - `lighthouse` (EVERSTEP_LIGHTHOUSE), `job_id` (EVERSTEP_JOB_ID), `token_file`
      (EVERSTEP_TOKEN_FILE): where the job is. `everstep run` sets the variables.
    - `replica_group_id` (REPLICA_GROUP_ID): the name of this group.
    - `replica_groups` (NUM_REPLICA_GROUPS): how many groups the first step waits for.
    - `group_rank` (RANK), `group_size` (WORLD_SIZE): this process among the ranks of its group.
      All ranks make the same steps.
    - `min_replicas`: the fewest groups that may train. With fewer, the job waits and logs why.
    - `init_sync`: before step 1, all groups fetch the initial weights of the first group.
    - `backend`: "gloo" reduces tensors on the CPU. "nccl" also reduces those on this process's
      current GPU.
    - `host`: the local address at which other groups reach this one. By default it is that of
      GLOO_SOCKET_IFNAME, or else that of the connection to the lighthouse. With "nccl" and without
      `host`, the state is served on NCCL_SOCKET_IFNAME, if that is set.
    - `connect_timeout_s`: how long `start()` or `with` waits for the lighthouse.
    - `collective_timeout_s`: how long a reduction may take before it counts as failed.
    - `proactive_recovery` (EVERSTEP_PROACTIVE_RECOVERY): if True, the default, this group's
      reductions are aborted as soon as the lighthouse reports a peer's failure. If False, they run
      until they fail by themselves or reach `collective_timeout_s`.
    - `recovery_transport`: how the job's state is sent to a group that joins: "http",
      "process_group", or an object of your own. All groups need the same.
    - `join` (EVERSTEP_JOIN): how a group joins a running job. With "run_along" it follows the
      steps, and fetches the state while the others train. With "wait" the others pause until it has
      the state. The default is "run_along" in a script that calls `steps()`, in the trainers, and
      in groups that `everstep run` has chosen. Elsewhere it is "wait".
    - `compare_within`: the groups compare a part of their weights in each step, and cover all of
      them within this many steps. 0 turns the comparison off.
    - `on_difference`: what happens if the weights differ, and no copy from a majority repairs that.
      "stop" raises ReplicasDiffer in the groups that have just returned, or else in all. "level"
      logs it, and all take the weights of a group that has trained for longest.
    - `max_skips` (EVERSTEP_MAX_SKIPS): how often the job may skip a batch that has failed twice, by
      default 100 times. Beyond that it saves, and all groups raise CannotTrain. 0 skips nothing.
    - `drain_on_sigterm`: SIGTERM calls `drain()`, and another one ends the process, unless it is
      the agent's or comes within a second. It works only if the Manager starts on the main thread,
      and the script has no handler of its own. False also silences the warning about such a one.
    - `drain_grace_s`: how long a group that is asked to leave waits for a step boundary, and for
      another group to fetch state that only it holds.

    Call all methods from the training thread, except `report_error`, `drain` and `metrics`.
    `start()` and `with` may raise ConfigError, LighthouseUnreachable or LighthouseRefused. If such
    an error arises after the start, the next step raises it.
    """

    def __init__(
        self,
        *,
        lighthouse: str | None = None,
        job_id: str | None = None,
        token_file: str | Path | None = None,
        replica_group_id: str | int | None = None,
        replica_groups: int | None = None,
        min_replicas: int = 1,
        init_sync: bool = True,
        host: str | None = None,
        connect_timeout_s: float = 30.0,
        collective_timeout_s: float = 300.0,
        proactive_recovery: bool | None = None,
        backend: str = "gloo",
        recovery_transport: str | RecoveryTransport = "http",
        join: str | None = None,
        compare_within: int = WITHIN_STEPS,
        on_difference: str = "stop",
        drain_on_sigterm: bool = True,
        drain_grace_s: float = 20.0,
        group_rank: int | None = None,
        group_size: int | None = None,
        max_skips: int | None = None,
    ) -> None:
        check_flag("init_sync", init_sync)
        check_flag("drain_on_sigterm", drain_on_sigterm)
        if proactive_recovery is not None:
            check_flag("proactive_recovery", proactive_recovery)
        if on_difference not in ("stop", "level"):
            raise ConfigError(f"on_difference={on_difference!r} is unknown; use 'stop' or 'level'")
        check_count("compare_within", compare_within, 0, 1 << 31)
        # These are checked in `start`, together with the environment variables.
        settings = {
            "lighthouse": lighthouse,
            "job_id": job_id,
            "token_file": token_file,
            "replica_group_id": replica_group_id,
            "replica_groups": replica_groups,
            "min_replicas": min_replicas,
            "connect_timeout_s": connect_timeout_s,
            "collective_timeout_s": collective_timeout_s,
            "proactive_recovery": proactive_recovery,
            "backend": backend,
            "recovery_transport": recovery_transport,
            "drain_grace_s": drain_grace_s,
            "group_rank": group_rank,
            "group_size": group_size,
        }
        self.backend = backend
        self._engine = Engine(
            settings,
            compare_within=compare_within,
            on_difference=on_difference,
            init_sync=init_sync,
            host=host,
            drain_on_sigterm=drain_on_sigterm,
            join_mode=join_mode(join),
            max_skips=skips_max(max_skips),
        )
        self._api = EngineApi(self._engine)
        Guesses(self._engine).listen()
        self._process_group: MembersGroup | None = None

    # ---- start and end

    def __enter__(self) -> "Manager":
        return self.start()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        engine_of(self).end_block(error)

    def start(self) -> "Manager":
        """Connect to the lighthouse, as `with` does, and wait until it accepts this process.

        The group joins the job only at its first step, so the lighthouse may still refuse it then.
        """
        engine_of(self).start()
        say_if_unprotected(engine_of(self).settings(), "--replica-groups auto")
        warn_of_second_name(engine_of(self).settings())
        return self

    def shutdown(self) -> None:
        """Leave the job on purpose. The other groups train on, and see no failure."""
        engine_of(self).end(None)

    def leave_with_script(self) -> None:
        """Leave the job when the script exits. Use this after `start()`, in place of `with`.

        Under `everstep run`, the group has finished the training if the script reaches its end or
        calls `sys.exit(0)`, so groups that have returned end too. After an exception, another exit
        code, a drain or a signal, the other groups train on. They also do under other launchers,
        where the exit code is not known.
        """
        engine_of(self).leave_with_script()

    def drain(self) -> None:
        """Ask to leave the job at a step boundary. Any thread may call this.

        No step fails. Once this group has left, its next step raises GroupDrained, a SystemExit(0).
        If only this group holds the state and another waits to join, it first hands the state over.
        """
        engine_of(self).drain()

    # ---- the loop

    def steps(self, count: int, stop: int | None = None, *, name: str = "") -> Steps | Iterations:
        """Iterate until the job has made `count` steps: `for step in manager.steps(1000):`.

        `step` is the number of steps that the job has committed, so an undisturbed job counts as
        `range(count)` does. In a group that is restarted or joins again, the loop begins at the
        job's current step. It ends in all groups after the same step. If a step does not commit,
        its number is yielded again.

        Every optimizer's `step()` counts as one. `len()` is the number of steps left, for tqdm.

        As with `range`, two arguments are a start and a stop. A script that has loaded a checkpoint
        of its own passes that step as the start. After `es.init_process_group()` the loop counts
        its iterations, as `epochs` does, whether their steps commit or not. `name` is as there.
        """
        numbers = _checked_range("steps", count, stop)
        engine = engine_of(self)
        if engine.has_world:
            engine.status.note_final_step(numbers.stop)
            return Iterations(engine, numbers, Unit.STEP, name)
        if engine.has_joined and engine.counts.step < numbers.start:
            raise ConfigError(
                f"manager.steps() is to start at step {numbers.start}, but this group has joined the "
                f"job at step {engine.counts.step} already: call it before the first zero_grad(), "
                "forward pass or current_step()"
            )
        engine.prepare_steps(numbers)
        return Steps(numbers.stop, engine)

    def epochs(self, start: int, stop: int | None = None, *, name: str = "") -> Iterations:
        """Iterate over epochs as `range` does: `for epoch in manager.epochs(start_epoch, 90):`.

        This is for a script with a sampler of its own. An epoch keeps its length through a failure,
        and the absent group's share of the data is skipped. A group that returns begins with the
        job's epoch: at the next step with `enumerate`, and else at the top of the next epoch.

        If the script has several such loops that end at the same number, give each a `name`.
        """
        numbers = _checked_range("epochs", start, stop)
        return Iterations(engine_of(self), numbers, Unit.EPOCH, name)

    def enumerate(self, loader: Iterable[T], start: int = 0) -> Batches[T]:
        """Iterate as `enumerate` does: `for i, batch in manager.enumerate(loader):`.

        Write this within `epochs`, or as the script's only loop. A group that returns, and a job
        that resumes from an `es.Checkpointer`, begin at the first batch of a step, with its true `i`.

        To get there, a DataLoader's sampler is advanced without reading a sample. A loader with
        `state_dict()` is loaded. Any other iterable is read forward. So the loader must give the
        same batches in the same epoch, as a DistributedSampler does after `set_epoch`. `len()` is
        the loader's.
        """
        if not hasattr(loader, "__iter__") and not hasattr(loader, "__getitem__"):
            raise ConfigError(
                f"manager.enumerate() takes a loader, and got a {type(loader).__name__}"
            )
        return Batches(engine_of(self), loader, start)

    def start_step(self) -> None:
        """Begin a step: join the job, fetch its state and wait for other groups, as needed.

        Our loops, the sampler and the forward pass do this, too. If a step has begun already,
        it returns at once. Called at the top of the loop, it marks where joining groups enter.
        """
        engine_of(self).start_step()

    def allreduce(self, tensor: torch.Tensor, op: str = "avg") -> AllReduce:
        """Reduce a tensor of the script's own over the replica groups, in place, within the step.

        `op` is "avg", "sum", "min" or "max". The tensor holds the result after `wait()` on the
        returned handle, or at the latest after the vote on the step. The result is final, and the
        same in every group, whatever fails.

        If the ranks of a group hold copies of the model, all ranks of all groups take part. If they
        hold parts, rank r reduces only with rank r of the other groups.
        """
        # `copies` is set if every rank of this group holds a copy of every module, and else None.
        copies = engine_of(self).copies_of()
        return engine_of(self).allreduce(tensor, op, copies)

    @property
    def process_group(self) -> MembersGroup:
        """A torch ProcessGroup that spans this rank and the same rank of every other group."""
        if self._process_group is None:
            self._process_group = MembersGroup(engine_of(self))
            engine_of(self).while_running(keep_object_collectives_whole)
        return self._process_group

    def report_error(self, error: Exception) -> None:
        """Vote no on the current step, which aborts it in every group. Any thread may call this.

        Another group then tries this rank's batch, which is skipped if it is reported there too.
        """
        engine_of(self).report_error(error, Objection.REPORTED)

    def errored(self) -> Exception | None:
        """Return the first error that `report_error` was given in the current step, or None."""
        return engine_of(self).step_so_far.error

    def should_commit(self) -> bool:
        """Vote on the step, in a loop without `es.Optimizer`. Update the weights only on True."""
        return engine_of(self).decide().committed

    def evaluate(self, batches: Iterable[Any], measure: Callable[[Any], Any]) -> torch.Tensor:
        """Divide the batches among the groups, and return the float64 sum of `measure(batch)`.

            loss, correct = manager.evaluate(validation_loader, measure) / len(validation_set)

        `batches` is a DataLoader without shuffling, or a list. `measure` runs without gradients. It
        returns a number, or a tensor of always the same shape, such as the batch's summed loss and
        its number of correct answers.

        All ranks must call this between the same two steps, and all get exactly the same result. If
        a group dies meanwhile, the others evaluate its share as well. Within a group, ranks that
        hold copies of the model split the group's share among themselves. Ranks that hold parts of
        the model all evaluate the same batches.
        """
        return engine_of(self).evaluate(batches, measure)

    def section(self, name: str) -> AbstractContextManager[None]:
        """Return a `with` block for slow work, in which this group may keep the others waiting.

        Use it to write a file, for example. Outside of such a block, a group that keeps all others
        waiting is evicted after a timeout, which is learned from the job's steps. Under
        `everstep run` the block has a learned timeout of its own, of at least 300 s.
        """
        return engine_of(self).section(name)

    # ---- state

    def register(self, name: str, stateful: Stateful | dict[str, Any]) -> None:
        """Make this object's `state_dict()` a part of what joiners fetch and checkpoints hold.

        Every group registers the same names. The parameters of a module or an optimizer are
        compared between the groups from then on. Once training has begun, registering a name again
        replaces the earlier object. An optimizer's learning-rate schedulers are included.

        A dict, as of counters, is its own state: the job's entries replace those in it.

        In a converted script, what only some ranks register or change stays with them. A rank that
        returns keeps that as its script has made it (`everstep help rank 0's state`).
        """
        if isinstance(stateful, DataLoader | IterableDataset):
            raise ConfigError(
                f"the position of a {type(stateful).__name__} belongs to one replica group, and "
                "other groups must not take it over: read it by way of es.ShardedLoader, which "
                "keeps every group's position. An es.DistributedSampler keeps the positions by "
                "itself (`everstep help reference/data`)"
            )
        if isinstance(stateful, dict) and not hasattr(stateful, "load_state_dict"):
            load = functools.partial(_replace_entries, stateful)
            part = Part(name, stateful.copy, load, stateful, is_scripts=True)
            engine_of(self).register(part, loads_at_once=True)
            return
        if not hasattr(stateful, "load_state_dict"):
            raise ConfigError(
                f"{name!r} is a {type(stateful).__name__}, which has no state_dict() and "
                "load_state_dict(). Keep plain values in a dict and register that, or call "
                "manager.register_state_dict_fn(name, load, save) (`everstep help ema`)"
            )
        stateful = cast(Stateful, stateful)
        engine = engine_of(self)
        if isinstance(stateful, torch.optim.Optimizer):
            register_optimizer(
                engine, name, stateful, updates=lambda: engine.counts.commits, is_compared=True
            )
        else:
            part = Part(
                name, stateful.state_dict, stateful.load_state_dict, stateful, is_scripts=True
            )
            engine.register(part, loads_at_once=True)

    def register_state_dict_fn(
        self,
        key: str,
        load_state_dict: Callable[[Any], object],
        state_dict: Callable[[], Mapping[str, object]],
    ) -> None:
        """Register plain values, as `register` does for an object.

        `state_dict()` returns the values, and `load_state_dict(values)` sets them.
        """
        if not all(map(callable, (load_state_dict, state_dict))):
            raise ConfigError(
                f"register_state_dict_fn({key!r}, load, save) takes two functions. Keep a plain "
                "value in a dict, and give that to manager.register() (`everstep help ema`)"
            )
        # Given `model.state_dict`, the model's weights are compared, as they are by `register`.
        owner = getattr(state_dict, "__self__", None)
        save = functools.partial(_saved, key, state_dict)
        part = Part(key, save, load_state_dict, owner, is_scripts=True)
        engine_of(self).register(part, loads_at_once=True)

    def state_dict(self) -> dict[str, Any]:
        """Return the job's step and counts, for a checkpoint that the script writes by itself.

        It also holds the position of each `es.DistributedSampler` and `es.ShardedLoader`.

        Each call counts as a checkpoint: the job's dashboard shows the time since the last call as
        the newest checkpoint's age.
        """
        engine = engine_of(self)
        state = {**engine.own_checkpoint(), "positions": save_positions(engine.positions)}
        return formats.MANAGER.write(state)

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Resume from a checkpoint that the script has written. Call it before the `with` block."""
        engine = engine_of(self)
        if engine.is_running:
            raise ConfigError(
                "load the manager's state before it starts, because it reports its step to the "
                "lighthouse at the start"
            )
        state = formats.MANAGER.read(state_dict)
        check_count("step", state["step"], 0, STEPS_MAX)
        load_positions(engine.positions, state["positions"])
        engine.resume_from_own_checkpoint(state)

    # ---- questions

    @property
    def rank(self) -> int:
        """This process's rank in the whole job, as `dist.get_rank()` is under torchrun.

        Use it for a seed, or for a share of the data. It is known before the first step, and never
        changes. A group that replaces another gets that group's ranks.

        If the groups are not named 0, 1, 2 and so on, the first read waits until the lighthouse has
        numbered them. Raises ConfigError if other living groups hold all ranks of the job.
        """
        return engine_of(self).rank()

    @property
    def world_size(self) -> int:
        """The number of ranks in the whole job, as `dist.get_world_size()` is under torchrun.

        It is known before the first step, and never changes, so it includes groups that are away.
        In a job that may grow, it is the largest size: that of `--nnodes MIN:MAX`, or of
        EVERSTEP_MAX_REPLICA_GROUPS. Raises ConfigError if no group was told the job's size.
        """
        return engine_of(self).world_size()

    @property
    def is_main(self) -> IsMain:
        """True on one rank of the whole job: the one that logs, shows progress and saves.

        Before the first step that is where `rank` is 0. From then on it is rank 0 of the first
        group that trains. If that group dies, the next one takes the role, and keeps it when the
        dead group comes back.

        The value is a live object, not a bool: after `is_main = manager.is_main`, the variable
        follows such changes too. It changes only when a step begins or ends, or `evaluate` returns,
        and keeps its last value after the job's end. Reading it never joins the job. Before the
        first step it may wait, as `rank` does.
        """
        return IsMain(lambda: engine_of(self).script_tests_is_main())

    def current_step(self) -> int:
        """Return how many steps the job has committed, as far as this group knows.

        Once the script has made an `es.Optimizer`, this call joins the job, so a restarted group
        gets the step of the others. In the condition of the training loop, as in
        `while manager.current_step() < n:`, it also marks where joining groups enter.

        If the script has resumed by itself with `manager.epochs(start, stop)`, each earlier epoch
        counts as one step. The result is then not the number of updates, and the call warns once.
        """
        return engine_of(self).current_step(is_asked_by_script=True)

    def batches_committed(self) -> int:
        """Return the number of participating groups, summed over all committed steps."""
        engine_of(self).declare(Trait.READS_COUNT)
        return engine_of(self).counts.batches_committed

    def num_participants(self) -> int:
        """Return how many replica groups train now.

        A group that is still catching up does not count. Before this group's
        first step the result is 0, with a warning: the job's size is `world_size`.
        """
        engine = engine_of(self)
        groups = engine.num_participants()
        if groups == 0 and not engine.has_joined:
            engine.warn_once(_NO_PARTICIPANTS_YET, by=Voice.EACH_GROUP)
        return groups

    def participating_rank(self) -> int | None:
        """Return this group's rank among the training groups that made the last step.

        The rank is None if this group has not joined the job yet, or did not make the last step.
        Before the job's first step, every group that has joined has a rank.

        Groups that have returned after a failure come last. To log or to save on one rank, use
        `is_main`.
        """
        return engine_of(self).participating_rank()

    def is_participating(self) -> bool:
        """Return whether this group has a `participating_rank`."""
        return self.participating_rank() is not None

    def metrics(self, *, loss: float | torch.Tensor | None = None) -> dict[str, float]:
        """Return the job's metrics, such as for `wandb.log(manager.metrics(loss=loss))`.

        They are the number of groups that train, the steps per second over the last 50 steps, this
        process's seconds in each activity, and the goodput. That is the share of time, over all
        restarts, that went into steps which the job kept. `loss` is returned with them, and the
        job's dashboard and `everstep top` show it.
        """
        engine = engine_of(self)
        metrics = {"everstep/participants": float(engine.num_participants())}
        if loss is not None:
            metrics["loss"] = float(loss.item() if isinstance(loss, torch.Tensor) else loss)
            step = engine.current_step()
            engine.status.note_loss(step, metrics["loss"])
        return metrics | {f"everstep/{name}": value for name, value in engine.metrics().items()}
