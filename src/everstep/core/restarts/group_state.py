"""The state of one replica group on one node, and the steps by which its workers are stopped.

The state machine of restart_policy.py keeps a GroupState for each group of the node, and decides
when the group stops or starts again. Methods that return actions leave it to that machine's caller
to perform them. A group is in one of these stages:

    JOINING    The node has asked for the next rendezvous round. No worker runs.
    RUNNING    The workers were started. Some of them may have ended since.
    STOPPING   The workers were signalled to end. What happens afterwards is decided already.
    PAUSING    No worker runs. The node asks for the next rendezvous round after a pause.
    WAITING    No worker runs, and the lighthouse decides if the job is done (after_loop_state.py).
    FINISHED   All workers of this node have ended cleanly, and other nodes are still at work.
    ENDED      The group has ended on this node, with an exit code. Only an operator revives it.

Workers are stopped in up to three steps. They are asked to end, they are killed at `kill_at`, and
from `abandon_at` on the group no longer waits for them. Unless the user has set that time, a worker
that is writing a checkpoint puts `kill_at` off. One whose memory is being freed puts `abandon_at` off.
"""

import enum

import msgspec

from everstep.core.rendezvous.node_messages import EndReport
from everstep.core.restarts.after_loop_state import AfterLoopState
from everstep.core.restarts.budget import BudgetPolicy
from everstep.core.restarts.restart_config import RestartConfig
from everstep.core.restarts.restart_events import (
    CODE_DRAINED,
    CODE_OK,
    GroupEnded,
    Report,
    RestartAction,
    ScriptError,
    Stop,
    StopWorkers,
    WorkerExited,
)
from everstep.core.restarts.script_note import Rerun

# Each report that a worker is saving gives the workers this long. The agent reports once a second.
# After the last report, the time serves for the workers to end.
SAVING_S = 10.0
# When the lighthouse ends a job, its members have this long to finish their step, and to hand the
# weights to their agent. It allows for steps of minutes.
LAST_STEP_S = 600.0
# The kernel needs up to 0.25 s for each GB of a killed worker's memory, so this allows for 2 TB.
# A worker that is busy for longer is stuck in the kernel.
EXIT_MAX_S = 600.0
# The step counts of this many attempts are compared. One failure may recur at a few different
# counts.
COUNTS_KEPT = 8
_SAVING_TEXT = "the workers get more time, because they are writing a checkpoint"


class GroupStage(enum.Enum):
    """How far one group is on this node. The top of this file explains the stages."""

    JOINING = "joining"
    RUNNING = "running"
    STOPPING = "stopping"
    PAUSING = "pausing"
    WAITING = "waiting"
    FINISHED = "finished"
    ENDED = "ended"


class Outcome(msgspec.Struct, frozen=True):
    """How a group ends on this node. The fields are those of GroupEnded."""

    code: int
    why: str = ""
    is_closed_by_others: bool = False
    is_job_complete: bool = False


SUCCESS = Outcome(CODE_OK)
JOB_COMPLETE = Outcome(CODE_OK, is_job_complete=True)


class GroupState(msgspec.Struct):
    """What the machine knows of one group on this node."""

    name: str
    stage: GroupStage = GroupStage.JOINING
    # Once this is set, the group ends as soon as its workers have exited.
    outcome: Outcome | None = None

    # These describe the latest attempt of the workers.
    attempt_number: int = 0
    started_at: float = 0.0
    nodes_in_round: int = 1
    # The local ranks of the workers that still run.
    alive: set[int] = set()
    # The workers that have ended.
    exits: list[WorkerExited] = []
    # This many workers have failed before they were told to end.
    failures: int = 0
    # `steps` counts the steps that this attempt has committed, and `reached` is the job's step
    # number at the last of them, or 0 if unknown. An attempt that resumes at step 100 and fails
    # after step 150 has 50 and 150. Both are the maximum over the workers that have ended.
    steps: int = 0
    reached: int = 0
    # The workers were sent SIGKILL.
    is_killed: bool = False
    # A worker has ended before the training was done: the group was drained, or had left the job.
    has_departed: bool = False
    # A failure before this instant is put down to a loss of contact to one of the round's nodes.
    excused_until: float = 0.0

    # An attempt has trained: it has committed a step or, if its script has no es.Manager, has
    # stepped an optimizer or run for at least the budget's `quick_s`.
    has_trained: bool = False
    # For a script without an es.Manager, the steps that the agent has counted in earlier attempts.
    earlier_counts: tuple[int, ...] = ()
    # `--restart-policy min-healthy` may let a failure pass without a restart. This is the cause of
    # the last such failure.
    tolerated_failure: str = ""
    # Whether the script has run the code after its training loop (see `end_report`).
    after_loop: AfterLoopState = msgspec.field(default_factory=AfterLoopState)
    # The result of `end_report` that was last sent to the lighthouse.
    reported: EndReport | None = None

    # In STOPPING, the workers get SIGKILL at `kill_at`. If they are still there at `abandon_at`,
    # the group ends without waiting for them.
    kill_at: float | None = None
    abandon_at: float | None = None
    killed_at: float = 0.0
    # The user has chosen `kill_at`, by an option or with an order.
    is_kill_time_given: bool = False
    has_put_off_kill: bool = False
    # The group may ask for the next rendezvous round from this instant on.
    pause_until: float = 0.0
    # When the connection to the lighthouse was lost. It is None while the connection is open.
    link_lost_at: float | None = None
    # The group's rendezvous is closed, so there is no next rendezvous round.
    is_closed: bool = False
    # The operator has stopped the job, so the current workers are not started again.
    is_job_stopped: bool = False

    @property
    def is_in_round(self) -> bool:
        """Whether the group takes part in a rendezvous round, and is not about to leave it."""
        return self.stage in (GroupStage.RUNNING, GroupStage.WAITING, GroupStage.FINISHED)

    @property
    def has_workers_to_stop(self) -> bool:
        return self.stage is GroupStage.RUNNING and bool(self.alive)

    @property
    def first_error(self) -> ScriptError | None:
        """The exception for which the latest attempt has failed, if there was one."""
        return next((exited.error for exited in self.exits if not exited.is_clean), None)

    @property
    def code(self) -> int | None:
        """The exit code that the group ends with, or None while the group is to continue."""
        return self.outcome.code if self.outcome is not None else None

    # ---- one attempt of the workers

    def begin_attempt(self, workers: int, nodes_in_round: int, now: float) -> None:
        """Enter RUNNING with this many new workers, and forget the previous attempt."""
        self.stage = GroupStage.RUNNING
        self.attempt_number += 1
        self.started_at = now
        self.nodes_in_round = nodes_in_round
        self.alive = set(range(workers))
        self.failures = 0
        self.tolerated_failure = ""
        # The first failure has the count that is compared. Other ranks may make one more step.
        counted_steps = next(
            (exited.counted_steps for exited in self.exits if not exited.is_clean), 0
        )
        self.earlier_counts = (*self.earlier_counts, counted_steps)[-COUNTS_KEPT:]
        self.exits = []
        self.after_loop.note_attempt_started()
        self.steps = 0
        self.reached = 0
        self.is_killed = False
        self.has_departed = False
        self.excused_until = 0.0
        self.kill_at = None
        self.abandon_at = None
        self.has_put_off_kill = False

    def note_progress(self, exited: WorkerExited, config: RestartConfig, now: float) -> None:
        """Take note of how far a worker that has ended had trained."""
        if all(it.local_rank != exited.local_rank for it in self.exits):
            self.exits.append(exited)
        # Workers that are stopped for a drain of their node may still finish their script.
        was_stopped = self.stage is GroupStage.STOPPING and self.code != CODE_DRAINED
        if not was_stopped:
            self.after_loop.note_worker_exited(exited)
        if not self.alive:
            self.after_loop.note_attempt_ended(self.exits, was_stopped=was_stopped)
        self.steps = max(self.steps, exited.steps or 0)
        self.reached = max(self.reached, exited.reached)
        self.has_departed |= exited.has_departed
        has_run_long = now - self.started_at >= config.budget.quick_s
        # A script without an es.Manager counts no steps.
        self.has_trained |= has_run_long if exited.steps is None else exited.steps > 0
        self.has_trained |= exited.counted_steps > 0

    def end_report(self, budget: BudgetPolicy, now: float) -> EndReport:
        """Return what the lighthouse should know of the end of the group's script.

        A job with replica groups is done only when its main rank has run the code after the
        training loop, such as the final save. From these reports the lighthouse decides whether it
        has, or orders a *rerun*: the workers start again, only to run that code.

        `is_busy` says that workers run or are about to, so the report may yet change. `is_idle`
        says that no worker here does anything that could bring the job to its end.
        """
        after_loop = self.after_loop
        # `is_held` means that the group has failed after its loop, and awaits that decision. If it
        # has the main rank, it stays busy during the pause between restarts, which delays a rerun.
        is_pausing = after_loop.report.is_main and after_loop.is_held and now < self.pause_until
        if self.stage is GroupStage.JOINING:
            # A spare has yet to start, and may never.
            is_busy = self.attempt_number > 0 and not after_loop.is_training_over
        elif self.stage is GroupStage.WAITING:
            is_busy = is_pausing
        else:
            is_busy = self.stage not in (GroupStage.FINISHED, GroupStage.ENDED)
        is_at_work = after_loop.are_workers_at_work
        if self.stage is not GroupStage.RUNNING:
            # A rendezvous round may never complete. All other stages end by themselves.
            is_at_work = self.stage is not GroupStage.JOINING
        return msgspec.structs.replace(
            after_loop.report,
            group=self.name,
            is_busy=is_busy,
            is_last=self.stage is GroupStage.ENDED,
            is_restart=self.attempt_number > 1,
            may_rerun=budget.allows_restarts and not after_loop.report.deliberate_exit,
            is_rerun=after_loop.rerun is not Rerun.NO,
            is_training_over=after_loop.is_training_over,
            is_idle=not is_at_work,
            no_progress_s=budget.no_progress_s,
        )

    # ---- stopping workers

    def stop_for_good(
        self, outcome: Outcome, config: RestartConfig, now: float
    ) -> list[RestartAction]:
        """End the group with this outcome, as soon as its workers have exited."""
        self.outcome = outcome
        if self.has_workers_to_stop:
            return self.ask_to_stop(config, now)
        if self.stage is GroupStage.STOPPING:
            return []
        return self.end(outcome)

    def ask_to_stop(self, config: RestartConfig, now: float) -> list[RestartAction]:
        """Enter STOPPING: signal the workers to end, and set the time of their SIGKILL."""
        timeout_s = config.shutdown_timeout_s
        self.is_kill_time_given = config.is_shutdown_timeout_given
        if self.code == CODE_DRAINED and config.drain_timeout_s is not None:
            timeout_s = config.drain_timeout_s
            self.is_kill_time_given = True
        self.stage = GroupStage.STOPPING
        self.kill_at = now + timeout_s
        if timeout_s <= 0:
            # The tick that follows this event kills the workers.
            return []
        return [StopWorkers(self.name, self.attempt_number, Stop.ASK)]

    def kill(self, config: RestartConfig, now: float) -> list[RestartAction]:
        if self.is_killed:
            return []
        self.is_killed = True
        self.kill_at = None
        self.killed_at = now
        self.abandon_at = now + config.abandon_after_s
        return [StopWorkers(self.name, self.attempt_number, Stop.KILL)]

    def set_kill_deadline(self, within_s: float | None, config: RestartConfig, now: float) -> None:
        """Move a pending `kill_at`, since an operator has ordered a restart or a stop.

        If the order has a timeout, `within_s`, the kill can only come sooner. An order without a
        timeout gives the workers `drain_timeout_s` from now, if that is set.
        """
        if self.kill_at is None:
            return
        if within_s is not None:
            self.kill_at = min(self.kill_at, now + within_s)
            self.is_kill_time_given = True
        elif config.drain_timeout_s is not None:
            self.kill_at = now + config.drain_timeout_s
            self.is_kill_time_given = True

    def allow_last_step(self, now: float) -> None:
        """Give workers that are being stopped the time for a step, unless the user has set one."""
        if self.kill_at is not None and not self.is_kill_time_given:
            self.kill_at = max(self.kill_at, now + LAST_STEP_S)

    def put_off_kill(self, now: float) -> list[RestartAction]:
        """Give the workers more time, since one of them may be saving the job's only state."""
        if self.kill_at is None or self.is_kill_time_given or self.kill_at >= now + SAVING_S:
            return []
        self.kill_at = now + SAVING_S
        is_first_time = not self.has_put_off_kill
        self.has_put_off_kill = True
        return [Report(_SAVING_TEXT, self.name)] if is_first_time else []

    def put_off_abandoning(self, config: RestartConfig, now: float) -> None:
        if self.abandon_at is not None:
            later = min(now + config.abandon_after_s, self.killed_at + EXIT_MAX_S)
            self.abandon_at = max(self.abandon_at, later)

    def end(self, outcome: Outcome) -> list[RestartAction]:
        self.stage = GroupStage.ENDED
        self.outcome = outcome
        self.kill_at = None
        self.abandon_at = None
        return [GroupEnded(self.name, *msgspec.structs.astuple(outcome))]

    # ---- deadlines

    def deadline(self, config: RestartConfig) -> float | None:
        """Return when the machine must look at this group again, even if no event comes."""
        match self.stage:
            case GroupStage.STOPPING:
                return self.kill_at if self.kill_at is not None else self.abandon_at
            case GroupStage.PAUSING:
                return self.pause_until
            case GroupStage.WAITING if self.reported is not None and self.reported.is_busy:
                return self.pause_until
        return self.lighthouse_deadline(config)

    def lighthouse_deadline(self, config: RestartConfig) -> float | None:
        """Return the deadline for an unreachable lighthouse, if the group's workers have exited.

        Such a group waits to hear about its other nodes, which only the lighthouse can report on.
        """
        if self.link_lost_at is None or not self.is_in_round or self.alive:
            return None
        return self.link_lost_at + config.lighthouse_timeout_s
