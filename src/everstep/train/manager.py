"""The Manager: this replica group's part in the job, as a training script sees it."""

import atexit
import contextlib
import functools
import secrets
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from types import CodeType
from typing import TYPE_CHECKING, Any

import msgspec
import torch
import torch.distributed as dist
from torch.optim.optimizer import register_optimizer_step_pre_hook
from torch.utils.data import DataLoader, IterableDataset

from everstep.collectives.process_group import ReduceOp
from everstep.collectives.step_journal import Reduction, TensorReduction
from everstep.collectives.torch_private import backward_pass_id
from everstep.compat.releases import takes_before_step
from everstep.config import ManagerSettings, check_count, check_flag, manager_settings
from everstep.core.member.replica_events import ReplicaConfig
from everstep.core.types import MemberId, genesis
from everstep.errors import ConfigError
from everstep.inprocess.interrupt import at_early_end
from everstep.recovery import RecoveryTransport
from everstep.train import formats
from everstep.train.comparison import WITHIN_STEPS, Comparison
from everstep.train.copies import Copies
from everstep.train.evaluation import Evaluation
from everstep.train.group_presence import make_presence
from everstep.train.header import Contribution
from everstep.train.holdings import Holdings
from everstep.train.job_time import JobTimes
from everstep.train.members_group import MembersGroup
from everstep.train.optimizer_state import load_exactly
from everstep.train.own_count import OwnCount
from everstep.train.presence import DrainOnSigterm, Presence
from everstep.train.recovering import Checkpoints, LiveState, Recovery, Stateful
from everstep.train.regrouping import start_again_as_groups
from everstep.train.script_loop import IsMain, Steps
from everstep.train.stepper import Stepper, StepResult
from everstep.train.turns import ANYBODYS, BETWEEN, BY_SCRIPT, STEPS_KEPT, Turns
from everstep.worker_environment import has_lighthouse

if TYPE_CHECKING:
    from everstep.train.ddp import Reducer
    from everstep.train.sampler import DistributedSampler
    from everstep.train.sharded_loader import ShardedLoader


def check_manager(call: str, manager: object) -> None:
    """Everything that belongs to a Manager takes it first; torch's own classes of the same names take no such thing."""
    if not isinstance(manager, Manager):
        got = type(manager).__name__
        raise ConfigError(
            f"{call} takes the Manager first, and got a {got}: write es.{call}(manager, …)"
        )


class Manager:
    """One a process. `with es.Manager() as manager:` joins the job and leaves it; nothing happens before.

    Arguments win over the environment (EVERSTEP_LIGHTHOUSE, EVERSTEP_JOB_ID, EVERSTEP_TOKEN_FILE, REPLICA_GROUP_ID,
    NUM_REPLICA_GROUPS). Without a lighthouse the script trains alone, with no network.

    - `min_replicas`: with fewer replica groups no step commits; it waits, and says so.
    - `init_sync`: all but one group of a new job take over that one's initial weights before step 1.
    - `group_rank`, `group_size`: this process among the ranks of its group; by default torchrun's RANK and WORLD_SIZE.
      All ranks make the same steps, and all of a group's agree on each (docs/groups.md).
    - `host`: the local address for the other groups; by default the one on the way to the lighthouse.
    - `proactive_recovery` (EVERSTEP_PROACTIVE_RECOVERY, on): a notice of a peer's failure ends this member's
      collectives at once. Off: they must fail by themselves, within `collective_timeout_s`.
    - `backend`: "gloo" for tensors on the CPU; "nccl" for those on this process's current GPU as well.
    - `recovery_transport`: "http", "process_group", or your own (docs/recovery.md); the same in all groups.
    - `compare_within`: every byte of the weights is compared over the groups once in so many steps; 0: never.
    - `on_difference`: what to do when they are not equal and no majority can be right. "stop" raises ReplicasDiffer in
      all groups; "level" says so, and all take over the first group's weights (docs/comparison.md).
    - `drain_on_sigterm`: SIGTERM asks to leave at a step boundary, as `drain()` does; a second one ends the process.
      Only where the script has no handler of its own, and only from the main thread.
    - `drain_grace_s`: how long a leaver waits for a step boundary, and for a joiner to take over the state that only it
      holds, before it leaves as it is.

    All methods belong to the training thread, but for `report_error` and `drain`. Raises ConfigError,
    LighthouseUnreachable and LighthouseRefused when it starts, or at the next step when it happens later.
    """

    _rank_name = ""  # once started
    accumulated = 0  # batches of this step so far, where steps() hands them out
    accumulates = False  # and more follow
    reducers_made = 0  # that many modules were wrapped
    _made_last_step = False  # this group, the last that was to be made
    _zeroes_first_at: object = None  # in the script: code and line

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
        compare_within: int = WITHIN_STEPS,
        on_difference: str = "stop",
        drain_on_sigterm: bool = True,
        drain_grace_s: float = 20.0,
        group_rank: int | None = None,
        group_size: int | None = None,
    ) -> None:
        self._arguments: dict[str, Any] = {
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
        for name, flag in {"init_sync": init_sync, "drain_on_sigterm": drain_on_sigterm}.items():
            check_flag(name, flag)
        check_flag("proactive_recovery", proactive_recovery is None or proactive_recovery)
        self._drain_grace_s, self.backend = drain_grace_s, backend
        self._sigterm = DrainOnSigterm(self._on_sigterm) if drain_on_sigterm else None
        self._init_sync = init_sync
        self._host = host
        if on_difference not in ("stop", "level"):
            raise ConfigError(f"on_difference={on_difference!r} is unknown; use 'stop' or 'level'")
        check_count("compare_within", compare_within, 0, 1 << 31)
        self._comparison = Comparison(compare_within, levels=on_difference == "level")
        self.live_state = LiveState()
        self._reducers: dict[str, Reducer] = {}
        self.shares_batches = False  # the ranks of the group need the same samples
        self._process_group: MembersGroup | None = None
        self._samples: DistributedSampler | ShardedLoader[Any] | None = None
        self._turns = Turns()
        self._preparations: list[Callable[[], object]] = []
        self._sits_out = 0  # so many steps more at most, until its script begins an iteration
        self._presence: Presence | None = None
        self._times = JobTimes()
        self._stepper: Stepper | None = None
        self._last_step = 0
        self._batches_committed = 0
        # the script, and a module's gradients, in this step
        self._reduces_itself = self._has_gradients = False
        self.holdings = Holdings(self._comparison)
        # Whether this rank is the main one; None before its first step.
        self._is_main: bool | None = None
        self._own_count = OwnCount()
        self._hook: Any = None
        self._error: Exception | None = None
        self._last_members: tuple[MemberId, ...] = ()  # who made the last committed step
        self._evaluations, self._said_why = 0, ""  # since then; why the last step was not committed
        self.live_state.register("everstep", self._save_own, self._load_own, may_replace=False)

    # ---- life

    def start(self) -> "Manager":
        """Connect to the lighthouse: what `with` does. Blocks until it has accepted this process.

        The group joins at its first step; what it may be refused for then shows there.
        """
        if self._presence is not None:
            raise ConfigError("the Manager is started already")
        is_by_environment = all(self._arguments[name] is None for name in PLACE_ARGUMENTS)
        if is_by_environment and has_lighthouse() and not dist.is_initialized():
            start_again_as_groups()  # a world has no name to give to that lighthouse
        settings: ManagerSettings = manager_settings(**self._arguments)
        config = ReplicaConfig(
            replica_id=settings.replica_group_id,
            nonce=secrets.token_hex(8),
            expected_replicas=settings.replica_groups,
            min_replicas=settings.min_replicas,
            init_sync=self._init_sync,
            start_step=self._last_step,
            aborts_on_notice=settings.proactive_recovery,
            collective_timeout_s=settings.collective_timeout_s,
        )
        self._rank_name = settings.rank_name
        presence = make_presence(settings, config, self._host)
        presence.__enter__()
        self._presence = presence
        self.holdings.start(presence.siblings, is_one_world=is_by_environment)
        self._own_count.manager_starts()
        self._times.begin(presence.replica)
        recovery = Recovery(presence, self.live_state)
        self._stepper = Stepper(
            presence, recovery, self._comparison, self._contribution, self._turns.ends_iteration
        )
        self._hook = register_optimizer_step_pre_hook(self._check_decided)
        if self._sigterm is not None:
            self._sigterm.install()
        self._open_checkpoints()
        at_early_end(self._abandon)
        return self

    def shutdown(self) -> None:
        """Leave the job on purpose. The others go on; nobody sees a failure."""
        self._end(None)

    def leave_with_script(self) -> None:
        """For a script without a `with` block: leave the job as the script ends, well or by its error."""
        atexit.register(lambda: self._end(getattr(sys, "last_value", None)))

    def __enter__(self) -> "Manager":
        return self.start()

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._end(error)

    def _abandon(self, error: BaseException) -> None:
        """Its restartable function has ended by this, without a `with`."""
        if self._presence is not None:
            self._end(error)

    def _end(self, error: BaseException | None) -> None:
        self._last_step = self._known_step()
        if self._hook is not None:
            self._hook.remove()
        presence, self._presence = self._presence, None
        self.holdings.end()
        try:
            if presence is not None:
                presence.__exit__(None, error, None)
                # A script that ended otherwise may have left its weights half updated.
                is_done = error is None or (isinstance(error, SystemExit) and not error.code)
                if is_done:
                    if self._preparations and not self.has_begun:
                        presence.log.warning(
                            "the script ends without a step: its loop got no batch. With drop_last=True a dataset "
                            "that is smaller than a batch has none"
                        )
                    checkpoints, replica = self.live_state.checkpoints, presence.replica
                    # Of those who leave last: the first one of the last step may have left before.
                    is_first = self._rank(presence) == 0
                    checkpoints.step_committed(self._last_step, is_due=False, is_first=is_first)
                    checkpoints.end(None if replica.others_stay else self.live_state.save)
        finally:
            if self._sigterm is not None:
                self._sigterm.remove()

    def drain(self) -> None:
        """Ask to leave at a step boundary; any thread. The next step after that raises GroupDrained, a SystemExit(0).

        No step fails anywhere. The only holder of the state stays until a group that waits to join has it.
        """
        self._here().ask_to_leave(self._drain_grace_s)

    def _on_sigterm(self) -> None:
        if self._presence is not None:  # else it has left, and writes the last checkpoint
            self.drain()

    @contextlib.contextmanager
    def section(self, name: str) -> Iterator[None]:
        """While it is open this group may keep the others waiting as long as it likes: validation, checkpoints.

        Otherwise a group that all others wait for is evicted after a limit learned from the job's steps. The rank
        monitor of `everstep run` has a learned limit for each section all the same, of 300 s at least (docs/hangs.md).
        """
        with self._here().phases.section(name), self._here().section(name):
            yield

    # ---- what a joiner copies

    def register(self, name: str, stateful: Stateful) -> None:
        """Let joiners recover this object's state_dict too. Same names, in every replica group.

        The parameters of a module or an optimizer are compared over the groups from then on. What is registered while
        the job runs takes the place of what had its name.
        """
        if isinstance(stateful, DataLoader | IterableDataset):
            raise ConfigError(
                f"the position of a {type(stateful).__name__} belongs to one replica group, and no other must take it "
                "over: read it by way of es.ShardedLoader, which keeps every group's; an es.DistributedSampler keeps "
                "them by itself (docs/data.md)"
            )
        if not hasattr(stateful, "load_state_dict"):
            raise ConfigError(
                f"{name!r} is a {type(stateful).__name__}, which has no state_dict() and load_state_dict(). For plain "
                "values call manager.register_state_dict_fn(name, load, save) (docs/checkpoints.md)"
            )
        self._comparison.watch(name, stateful)
        load: Callable[[Any], object] = stateful.load_state_dict
        if isinstance(stateful, torch.optim.Optimizer):
            load = functools.partial(load_exactly, stateful)
        self.live_state.register(name, stateful.state_dict, load, may_replace=self.has_begun)

    def register_state_dict_fn(
        self,
        key: str,
        load_state_dict: Callable[[Any], object],
        state_dict: Callable[[], Mapping[str, object]],
    ) -> None:
        self._comparison.watch(key, state_dict)
        self.live_state.register(key, state_dict, load_state_dict, may_replace=self.has_begun)

    def state_dict(self) -> dict[str, Any]:
        """For a checkpoint on disk, beside the model's and the optimizer's. The lighthouse's page shows its age."""
        self.live_state.checkpoints.saved_at = time.monotonic()
        counts = {"step": self._known_step(), "batches_committed": self._batches_committed}
        return formats.MANAGER.write(counts | {"time": self._times.state_dict()})

    def load_state_dict(self, state_dict: Mapping[str, Any]) -> None:
        """Continue from a checkpoint: before the manager starts."""
        if self._presence is not None:
            raise ConfigError(
                "load the manager's state before it starts: it tells the lighthouse its step then"
            )
        state_dict = formats.MANAGER.read(state_dict)
        check_count("step", state_dict["step"], 0, 1 << 48)
        self._last_step = state_dict["step"]
        self._batches_committed = state_dict["batches_committed"]
        if state_dict["time"] is not None:
            self._times.load_state_dict(state_dict["time"])
        self.live_state.checkpoints.saved_at = time.monotonic()

    # ---- questions

    @property
    def rank_name(self) -> str:
        """Return `GROUP/RANK`, which is the same in all lives of this rank, also before the start."""
        try:
            return self._rank_name or manager_settings(**self._arguments).rank_name
        except ConfigError:
            # The start says what is wrong, or has the launcher start this process with a name.
            return ""

    @property
    def is_running(self) -> bool:
        """It has been started, and has not left."""
        return self._presence is not None

    def current_step(self) -> int:
        """Committed steps; while this group is left out, those that it knows of.

        Joins the job if there is an optimizer already, so that a group that comes back learns where the others are.
        """
        if self._presence is not None and not self.has_begun and self._preparations:
            self.start_step()
        return self._known_step()

    def _known_step(self) -> int:
        if self._presence is None or not self.has_begun:
            return self._last_step
        with self._presence.changed:
            step = self._presence.replica.step
        return step if step >= 0 else self._last_step

    def batches_committed(self) -> int:
        """Batches in committed steps, over all participants."""
        return self._batches_committed

    def num_participants(self) -> int:
        """Replica groups in the quorum that contribute."""
        presence = self._here()
        with presence.changed:
            quorum = presence.replica.quorum
            return len(quorum.members) if quorum is not None else 0

    def participating_rank(self) -> int | None:
        """This group's rank among those of them that made the last step; None while it is not one of them.

        Before the first step it is the rank in the quorum.
        """
        return self._rank(self._here())

    def _rank(self, presence: Presence) -> int | None:
        with presence.changed:
            replica = presence.replica
            if replica.quorum is None or replica.lineage is None:
                return None
            if replica.lineage == genesis(replica.lineage.history, replica.step):
                return replica.rank if replica.is_settled else None
            made_it = [
                member for member in replica.quorum.member_ids if member in self._last_members
            ]
            return made_it.index(replica.member) if replica.member in made_it else None

    @property
    def is_main(self) -> IsMain:
        """True on one rank of the whole job: the one that logs, shows progress and saves.

        Before the first step that is rank 0 of group 0. From then on it is rank 0 of the first
        group that trains, so another rank takes over when that group dies. Reading it never joins
        or waits, and it may be stored: `is_main = manager.is_main` follows a failover, too.

        It changes only where a step begins or ends, and keeps its last value after the job's end.
        """
        return IsMain(self._is_main_now)

    def _is_main_now(self) -> bool:
        if self._is_main is not None:
            return self._is_main
        settings = manager_settings(**self._arguments)
        is_only_group = settings.lighthouse is None or settings.replica_groups == 1
        return settings.group.rank == 0 and (is_only_group or settings.replica_group_id == "0")

    def _find_main(self) -> None:
        """A step has begun. The main group is the first of its members that made the last step.

        A group that has just joined has made none, and does not know who has.
        """
        presence = self._here()
        begun = self._steps().drawn_among()
        first = next((member for member in self._last_members if member in begun.members), None)
        if first is None:
            with presence.changed:
                lineage = presence.replica.lineage
            if lineage is not None and lineage == genesis(lineage.history, lineage.step):
                first = next(iter(begun.members), None)  # nobody has made a step yet
        self._is_main = first == begun.member and presence.group_rank == 0

    def is_participating(self) -> bool:
        return self.participating_rank() is not None

    def has_been_drained(self) -> bool:
        """Say whether this group has left the quorum, as it was asked to."""
        presence = self._here()
        with presence.changed:
            return presence.replica.has_left

    def metrics(self, *, loss: float | torch.Tensor | None = None) -> dict[str, float]:
        """How the job does, for `wandb.log(manager.metrics(loss=loss))`, TensorBoard or a log line. Any thread.

        The groups that train; steps/s, over the last 50; the goodput, over all restarts of the job; where this
        process's time went, in seconds.
        `loss` comes back among them, and is shown by the lighthouse's page and `everstep top`.
        """
        replica = self._here().replica
        found = {"everstep/participants": float(self.num_participants())}
        if loss is not None:
            found["loss"] = float(loss.item() if isinstance(loss, torch.Tensor) else loss)
            replica.loss = self.current_step(), found["loss"]
        found["everstep/goodput"] = self._times.goodput()
        found["everstep/steps_per_s"] = self._times.steps_per_s()
        for name, ms in msgspec.structs.asdict(replica.ledger.spent(time.monotonic())).items():
            found[f"everstep/seconds_{name.removesuffix('_ms')}"] = ms / 1e3
        return found

    def errored(self) -> Exception | None:
        """What `report_error` latched for the step under way."""
        return self._error

    def report_error(self, error: Exception) -> None:
        """Vote no on the step under way: it is aborted on every member. Any thread; the first error counts."""
        if self._error is None:
            self._error = error

    # ---- a step

    def start_step(self) -> None:
        """Be a settled member with the current state; joins, recovers and waits as needed. Cheap within a step."""
        if not self.has_begun:
            for prepare in self._preparations:
                prepare()
        elif (
            self._steps().is_left_out
            and self.group_place()[1] == 1
            and not self._turns.ends_iteration()
        ):
            self._sits_out = self._sits_out or STEPS_KEPT
        if self._sits_out:
            return
        if self._steps().begin():
            self._find_main()
        self.live_state.load_late()

    def steps(self, count: int) -> Steps:
        """Iterate until the job has made `count` steps: `for step in manager.steps(1000):`.

        `step` is the number of steps that the job has committed, so an undisturbed job counts as
        `range(count)` does. After a restart or a return the loop begins at the job's step, and it
        ends in all groups after the same step. A step that did not commit comes again.

        Every optimizer's `step()` counts as one. `len()` is the number of steps left, for tqdm.
        """
        check_count("steps", count, 0, 1 << 48)
        self._own_count.follows_job()
        return Steps(count, self._step_to_make, self.current_step)

    def _step_to_make(self, count: int) -> int:
        """Return the job's step, and begin the next one unless the job has made `count`."""
        if not self._has_gradients:
            self.skip_open_step()  # reductions of the script's own, after the last step
        if not self.ends_loop(self._known_step() >= count):
            self.start_step()
        return self._known_step()

    def zero_gradients(self, place: tuple[CodeType, int]) -> None:
        """An optimizer's `zero_grad()`, called at this line: a step begins where the first one of this process did.

        Elsewhere the iteration may go on, as by an average of the weights after `step()` and `zero_grad()`. A joiner
        must take over what is there after that, so the next step begins with its forward pass.
        """
        self._zeroes_first_at = self._zeroes_first_at or place
        if self._zeroes_first_at == place:
            self.start_step()

    def ends_loop(self, is_over: bool) -> bool:
        """Whether a loop over the data ends here: a group that made the last step knows it by what has committed.

        So it need not meet the others, who may have left by now, or be busy with what comes after the loop.
        """
        if not is_over or not self._made_last_step:
            return False
        self._steps().recovery.save_if_due()
        return True

    def allreduce(self, tensor: torch.Tensor, op: str = "avg") -> "AllReduce":
        """Reduce a tensor of the script's own over the participants, in place, as part of the step.

        `op`: "avg", "sum", "min" or "max". The tensor changes in `wait()`, or in the vote; what it holds then is final,
        and the same on every member, whatever fails.

        Where the ranks of a group hold copies of the model, all ranks of all groups take part.
        Else rank r reduces with rank r of the other groups.
        """
        return self._allreduce(tensor, op, self.holdings.copies_of_all())

    def allreduce_between_groups(self, tensor: torch.Tensor, op: str) -> "AllReduce":
        """Do as `allreduce`, but always with the same rank of the other groups alone."""
        return self._allreduce(tensor, op, None)

    def _allreduce(self, tensor: torch.Tensor, op: str, copies: Copies | None) -> "AllReduce":
        if op not in _REDUCE_OPS:
            raise ConfigError(f"op={op!r} is no reduction; use one of {', '.join(_REDUCE_OPS)}")
        if op == "avg" and not (tensor.is_floating_point() or tensor.is_complex()):
            raise ConfigError(
                f"the average of {tensor.dtype} is no {tensor.dtype}; reduce a float, or use op='sum'"
            )
        of_group = None
        if copies is not None:
            self.start_step()  # a sibling may need this rank to settle in a new quorum first
            of_group = copies.reduce(tensor, _REDUCE_OPS[op])
            if op == "avg":
                of_group /= copies.siblings.size
        return self.issue(TensorReduction(tensor, _REDUCE_OPS[op], op == "avg", of_group))

    @property
    def process_group(self) -> MembersGroup:
        """The members as a `torch.distributed.ProcessGroup`, for code that wants one (docs/sharded.md)."""
        if self._process_group is None:
            self._process_group = MembersGroup(self)
        return self._process_group

    def evaluate(self, batches: Iterable[Any], measure: Callable[[Any], Any]) -> torch.Tensor:
        """The sum of `measure(batch)` over all batches, which the groups share out among themselves; as float64.

            loss, correct = manager.evaluate(validation_loader, measure) / len(validation_set)

        `measure` returns a number or a tensor of always the same shape, such as the batch's summed loss and its number
        of correct answers. It runs without gradients. `batches` is a DataLoader without shuffling, or a list.

        Between steps; every group calls it, after the same step. All get the same bits, whoever dies meanwhile: the
        others evaluate its share as well. Ranks that hold copies of the model share their group's
        batches out again. Ranks that hold parts of it all evaluate the same batches.
        """
        self._evaluations += 1
        name = f"{self.current_step()}.{self._evaluations}"
        copies = self.holdings.copies_of_all()
        siblings = None if copies is None else copies.siblings
        evaluation = Evaluation(self._here(), self._last_members, name, self._settle, siblings)
        return evaluation.run(batches, measure)

    def _settle(self) -> None:
        if not self._sits_out:
            self._steps().settle()

    def should_commit(self) -> bool:
        """Vote on the step without an Optimizer wrapper: step your optimizer only if it returns True."""
        return self.decide().committed

    @takes_before_step
    def decide(self, objection: str = "", turn: str = BY_SCRIPT) -> StepResult:
        """End the step: vote, survive what happens, and return what every member returns.

        `objection`: why the script makes no update of it; its samples count with the next step.
        `turn`: the optimizer whose step it is, as `add_optimizer` named it.
        """
        self.live_state.end_first_step()
        self._zeroes_first_at = self._zeroes_first_at or _AFTER_A_STEP
        self._turns.take(turn)
        self._own_count.look(self._known_step(), self._here())
        self._average()
        for reducer in self._reducers.values():
            reducer.flush()
        if self._samples is not None:
            self._samples.before_vote()
        if self._sits_out:
            self._sits_out -= 1
            why = "this group joins the others when its next iteration begins"
            decision = StepResult(False, self._known_step(), 0, why, is_left_out=True)
        else:
            decision = self._steps().decide(lambda: objection or self._find_objection())
            if decision.is_left_out:
                self._sits_out = STEPS_KEPT
        self._last_step, self._made_last_step = decision.step, decision.committed
        if self._sits_out and self._turns.ends_iteration():
            self._sits_out = 0
        if decision.committed:
            self._batches_committed += decision.participants
            is_first = next(iter(decision.contributions), None) == self._here().replica.member
            self.live_state.checkpoints.step_committed(
                decision.step, is_due=decision.saves, is_first=is_first
            )
            self._last_members, self._evaluations = tuple(decision.contributions), 0
            self._is_main = is_first and self._here().group_rank == 0
            self._times.step_committed(
                decision.participants / max(decision.participants, self.announced_groups)
            )
            self._here().replica.saved_at = self.live_state.checkpoints.saved_at
        elif decision.why not in (
            self._said_why,
            _BETWEEN_STEPS,
        ):  # once, however often a loop repeats its mistake
            self._here().log.warning("step %d not committed: %s", decision.step + 1, decision.why)
        if decision.is_left_out:
            self._is_main = False
        # a loop may do so in every iteration
        if not decision.committed or self._said_why != _SKIPPED:
            self._said_why = "" if decision.committed else decision.why
        # A script that skips an update, as a GradScaler does, goes on from its batch and its buffers all the same.
        goes_on = bool(objection) and not decision.is_left_out
        for reducer in self._reducers.values():
            reducer.step_decided(decision.committed or goes_on)
        if self._samples is not None and not goes_on:
            self._samples.step_decided(decision)
        self._error, self._has_gradients, self._reduces_itself = None, False, False
        self.accumulated, self.accumulates = 0, False
        if decision.committed:
            self.holdings.step_committed(decision.step - 1)
        return decision

    def skip_open_step(self) -> None:
        """A new step begins though the last one was reduced and never decided (a GradScaler skipped it): vote no."""
        if self.has_open_step or (self._sits_out and (self._reduces_itself or self._has_gradients)):
            if self._has_gradients:
                self.decide(objection=_SKIPPED, turn=ANYBODYS)
            else:
                self.decide(objection=_BETWEEN_STEPS, turn=BETWEEN)

    def _find_objection(self) -> str:
        if self._error is not None:
            return f"{type(self._error).__name__}: {self._error}"
        if self._samples is not None:
            return self._samples.check(self._steps().contributions)
        return ""

    # ---- for DistributedDataParallel, Optimizer and DistributedSampler

    def add_optimizer(self, name: str, prepare: Callable[[], object]) -> str:
        """Returns what `decide` calls it. `prepare` is called before this group joins, while nobody waits for it."""
        self._preparations.append(prepare)
        return self._turns.add(name)

    def add_reducer(self, name: str, reducer: "Reducer") -> None:
        if name in self._reducers:
            self._reducers[name].let_go()
        self._reducers[name] = reducer
        self.reducers_made += 1

    @property
    def has_open_step(self) -> bool:
        """Something was reduced since the last vote."""
        return self._stepper is not None and self._stepper.is_open

    @property
    def has_begun_batch(self) -> bool:
        """A module was trained, or something reduced, since the last vote."""
        return self.has_open_step or any(reducer.is_used for reducer in self._reducers.values())

    @property
    def has_begun(self) -> bool:
        """This group has made a step, or is in its first: what is registered now no joining of its own has brought."""
        return self._stepper is not None and self._stepper.has_begun

    @property
    def announced_groups(self) -> int:
        """How many replica groups the job has when all are there."""
        if self._presence is None:
            return max(1, manager_settings(**self._arguments).replica_groups)
        return max(1, self._presence.replica.config.expected_replicas)

    @property
    def announced_ranks(self) -> int:
        """How many ranks each replica group has, also before the start."""
        if self._presence is None:
            return manager_settings(**self._arguments).group.size
        return self._presence.group_size

    @property
    def has_one_reducer(self) -> bool:
        return len(self._reducers) == 1

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """Within it the script waits for a batch: people are told what a slow group's time goes to."""
        replica = self._here().replica
        replica.load(time.monotonic(), is_over=False)
        try:
            yield
        finally:
            replica.load(time.monotonic(), is_over=True)

    def note_evaluation(self) -> None:
        """A forward pass in eval mode begins: a sign of life. At any time, also without a job."""
        if self._presence is not None:
            self._presence.evaluate()

    def note_forward(self) -> None:
        """A forward pass in training mode begins."""
        self._here().replica.train(time.monotonic())

    def say_overruled(self, what: str) -> None:
        """What was taken over differs from what this script began with. A job under way may well have changed."""
        if self.live_state.is_from_checkpoint:
            text = (
                "this script and the checkpoint have different settings: %s. The checkpoint's count"
            )
            self._here().log.warning(text, what)
        elif self._batches_committed == 0:
            text = "this group was started with other settings than the first: %s. The first group's count for all"
            self._here().log.warning(text, what)

    def say_undecided(self, passes: int) -> None:
        text = (
            "%d backward passes since the last step: until the next one nothing counts, and no group can join. Step an "
            "es.Optimizer, or call manager.should_commit() before you change the weights; accumulate with no_sync()"
        )
        self._here().log.warning(text, passes)

    def say_same_batches(self) -> None:
        text = (
            "all replica groups train on the same batches, so that they learn no more than one would. Draw them by an "
            "es.DistributedSampler, or shuffle with another seed in each group (docs/data.md)"
        )
        if self.is_main:
            self._here().log.warning(text)

    def set_samples(self, samples: "DistributedSampler | ShardedLoader[Any]") -> None:
        if self._samples is not None:
            raise ConfigError("this manager has a DistributedSampler or a ShardedLoader already")
        self._samples = samples

    def set_checkpoints(self, checkpoints: Checkpoints) -> None:
        if type(self.live_state.checkpoints) is not Checkpoints:
            raise ConfigError("this manager has a Checkpointer already")
        if self.has_begun:
            raise ConfigError(
                "make the Checkpointer before the first step: the job may begin with a checkpoint"
            )
        self.live_state.checkpoints = checkpoints
        if self._presence is not None:
            self._open_checkpoints()

    def _open_checkpoints(self) -> None:
        if type(self.live_state.checkpoints) is not Checkpoints:
            self.holdings.ask_for_groups()
        self.live_state.checkpoints.open(*self.group_place())
        self._last_step = self.live_state.checkpoints.newest() or self._last_step

    def issue(self, reduction: Reduction) -> "AllReduce":
        """One that the script may wait for by itself."""
        self._reduces_itself = True
        if self._sits_out:
            return AllReduce(None, reduction)
        self._steps().append(reduction)
        self._steps().end_unit(is_awaited=False)
        return AllReduce(self._steps(), reduction)

    def check_averaged(self, parameters: Iterable[torch.Tensor]) -> None:
        """Before they are stepped for the first time. Raises ConfigError for one whose gradient is this group's own."""
        for parameter in parameters:
            if (
                parameter.grad is None
                or self._reduces_itself
                or any(r.averages(parameter) for r in self._reducers.values())
            ):
                continue
            if not self._reducers:
                raise ConfigError(
                    "nothing averages the gradients over the replica groups: wrap the model, "
                    "model = es.DistributedDataParallel(manager, model)"
                )
            raise ConfigError(
                f"the optimizer steps a parameter of shape {tuple(parameter.shape)} that no DistributedDataParallel "
                "averages, so the replica groups would drift apart: wrap the module that it belongs to as well (a "
                "loss with weights of its own, say), with a name of its own"
            )

    def _check_decided(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Before any optimizer of this process steps."""
        if not self.has_open_step and backward_pass_id() < 0:
            return
        stepped = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        if any(
            reducer.averages(parameter)
            for parameter in stepped[:1]
            for reducer in self._reducers.values()
        ):
            raise ConfigError(
                f"{type(optimizer).__name__} steps weights that Everstep trains, before the replica groups have agreed "
                "on the step: wrap it, optimizer = es.Optimizer(manager, optimizer), and step it after backward()"
            )

    def reduce(self, reduction: Reduction) -> None:
        self._has_gradients = True
        if not self._sits_out:
            self._steps().append(reduction)

    def end_batches(self) -> None:
        """The script has gone through the batches of a step. If the last one had no backward pass, average now."""
        if self.has_begun_batch:  # else it has only listed them
            self._average()

    def _average(self) -> None:
        for reducer in self._reducers.values():
            reducer.average()

    def complete_reductions(self) -> None:
        if not self._sits_out:
            self._steps().complete()

    def members(self) -> tuple[tuple[str, ...], str]:
        """Whom samples are shared out among, in rank order, and this group among them, as `replica#incarnation`.

        Within a step they are those that it was begun with, on every rank, whoever has died since.
        """
        begun = self._steps().drawn_among()
        return tuple(map(str, begun.members)), str(begun.member)

    def group_place(self) -> tuple[int, int]:
        """This rank within its replica group, and how many there are."""
        presence = self._here()
        return presence.group_rank, presence.group_size

    def lineage(self) -> str:
        """History, step and digest: equal on members with equal weights."""
        presence = self._here()
        with presence.changed:
            return str(presence.replica.lineage)

    def _contribution(self) -> Contribution:
        return self._samples.contribution() if self._samples is not None else Contribution()

    def _save_own(self) -> dict[str, object]:
        return {
            "batches_committed": self._batches_committed,
            "comparison": self._comparison.state_dict(),
            "since_checkpoint_s": self.live_state.checkpoints.since_due_s,
            "turns": self._turns.state_dict(),
            "time": self._times.state_dict(),
        }

    def _load_own(self, state: dict[str, Any]) -> None:
        self._comparison.load_state_dict(state["comparison"])
        self.holdings.state_replaced()
        self._turns.load_state_dict(state["turns"])
        self._batches_committed = state["batches_committed"]
        self._times.load_state_dict(state["time"])
        self.live_state.checkpoints.state_replaced(state["since_checkpoint_s"])

    def _here(self) -> Presence:
        if self._presence is None:
            raise ConfigError(
                "the Manager is not started: use `with es.Manager() as manager:`, or call start()"
            )
        return self._presence

    def _steps(self) -> Stepper:
        self._here()
        assert self._stepper is not None
        return self._stepper


class AllReduce:
    """A script's own reduction under way."""

    def __init__(self, stepper: Stepper | None, reduction: Reduction) -> None:
        self._stepper = stepper
        self._reduction = reduction

    def wait(self) -> None:
        """Block until the tensor holds the result, or the step is aborted (then step() says so)."""
        if self._stepper is not None:
            self._stepper.wait_for(self._reduction)


# With none of these, the launcher alone says where this process stands in the job.
PLACE_ARGUMENTS = ("lighthouse", "replica_group_id", "group_size")
_AFTER_A_STEP = "after a step"
_SKIPPED = "this step was skipped: a GradScaler found infinities, or step() was never called"
_BETWEEN_STEPS = "nothing was to be committed: only manager.allreduce was called"
_REDUCE_OPS = {"avg": ReduceOp.SUM, "sum": ReduceOp.SUM, "min": ReduceOp.MIN, "max": ReduceOp.MAX}
