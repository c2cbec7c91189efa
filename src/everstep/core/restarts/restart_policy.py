"""When the workers of a node start, stop, and start again: one node's view of its groups' attempts.

    JOINING    asked for the next round; no worker runs
    RUNNING    the workers of this attempt were started; some may have ended cleanly
    STOPPING   they were told to end; what comes then is known already
    PAUSING    none runs; the next round is asked for when the pause is over
    FINISHED   all of this node's workers ended cleanly; the others' are still at work
    ENDED      for good, with an exit code

A worker's failure restarts: with ANY_FAILED every group of this node, with GROUP its own group, on all nodes of their
rounds; with MIN_HEALTHY nothing, until the lighthouse says that the round is over because too few nodes are healthy.
A failure that would come again (a missing module, say) ends the job, if no attempt of its group has committed a step.
Only failures use up the budget: a round that others dissolve, nodes that come, an eviction do not. A worker that exits
with one of NEVER_AGAIN ends its group, everywhere. A group's end by failure is told to its other nodes as the reason
for which the rendezvous is closed, and they exit with the same code.

`group` names a replica group of this node; "" where the job has none. `attempt` numbers the starts of a group's workers
on this node: what is said of an older one is ignored.
"""

import enum
import re

import msgspec

from everstep.core.rendezvous.node_messages import NodeHealth
from everstep.core.restarts.budget import BudgetPolicy as BudgetPolicy
from everstep.core.restarts.budget import Exhausted, make_budget
from everstep.core.types import LocalProtocolError

CODE_OK = 0
CODE_FAILED = 1
CODE_DRAINED = 92
CLOSED_BY = "closed by "  # another node or group, for a reason of theirs
CODE_CONFIGURATION = 90
CODE_DO_NOT_RESTART = 93
# what a worker exits with that would fail again
NEVER_AGAIN = (CODE_CONFIGURATION, CODE_DO_NOT_RESTART)


class RestartPolicyName(str, enum.Enum):
    """Which workers start again when one has failed."""

    ANY_FAILED = "any-failed"  # all workers of the world; torchrun's
    # all, but only once fewer than min nodes have all their workers running
    MIN_HEALTHY = "min-healthy"
    GROUP = "group"  # those of the failed replica group; the others never stop


class Stop(enum.Enum):
    """How workers are told to end."""

    ASK = "ask"  # SIGTERM, and SIGCONT for those that are stopped
    KILL = "kill"  # SIGKILL, to their whole process groups


# ---- events: what the machine hears


class Joined(msgspec.Struct, frozen=True):
    """The group's round is complete. `restarts`: the most that any of its nodes knows of; `size`: its nodes."""

    group: str
    restarts: int = 0
    size: int = 1


class WorkerGone(msgspec.Struct, frozen=True, kw_only=True):
    """A worker is gone, with all that it started; or it never came to be (`detail` says why)."""

    group: str
    attempt: int
    local_rank: int
    code: int | None = None
    signal: int | None = None
    steps: int | None = None  # that it had committed; None: it had no es.Manager
    reached: int = 0  # the number of the last of them; 0: not known
    is_done: bool = False  # its script has left its es.Manager by itself
    detail: str = ""  # the cause; it may be another worker's failure
    would_fail_again: bool = False  # a mistake in the script, or in how it was called
    # the exception that was the cause; "" where it was a signal, the network or a peer
    raised: str = ""

    @property
    def is_clean(self) -> bool:
        return self.code == 0


class RoundOver(msgspec.Struct, frozen=True):
    """A node of the round died, left, or asks for the next one; or the round goes on without this node."""

    group: str
    why: str


class NodesWait(msgspec.Struct, frozen=True):
    """There is room for nodes that wait."""

    group: str


class Closed(msgspec.Struct, frozen=True):
    """The group's rendezvous is closed for all nodes. `reason` as CloseRound gave it, or an operator's."""

    group: str
    reason: str
    was_spare: bool = False


class JoinFailed(msgspec.Struct, frozen=True):
    """No round will come of it. `code` is what to exit with."""

    group: str
    code: int
    why: str


class LinkChanged(msgspec.Struct, frozen=True):
    """The lighthouse can be reached, or cannot."""

    group: str
    is_open: bool


class DrainAsked(msgspec.Struct, frozen=True):
    """Somebody wants this node to end: a signal. Asked a second time, the workers are killed."""

    why: str


class JobGoesOn(msgspec.Struct, frozen=True):
    """After a failure, other groups hold the trained state."""


class JobFinished(msgspec.Struct, frozen=True):
    """A group has completed the training. Nobody needs to sit out a long pause any more."""


_OfGroup = Joined | WorkerGone | RoundOver | NodesWait | Closed | JoinFailed | LinkChanged
RestartEvent = _OfGroup | DrainAsked | JobGoesOn | JobFinished


# ---- actions: what it wants done


class JoinNext(msgspec.Struct, frozen=True):
    """Leave the round, if in one, and ask for the next."""

    group: str
    restarts: int


class StartWorkers(msgspec.Struct, frozen=True):
    """All workers of the group on this node. Each is answered by one WorkerGone, some day."""

    group: str
    attempt: int
    restarts: int


class StopWorkers(msgspec.Struct, frozen=True):
    """Those that still run."""

    group: str
    attempt: int
    how: Stop


class TellHealth(msgspec.Struct, frozen=True):
    """Let the lighthouse know how this node stands in its round."""

    group: str
    health: NodeHealth


class CloseGroup(msgspec.Struct, frozen=True):
    """Close the group's rendezvous for all its nodes."""

    group: str
    reason: str


class GroupEnded(msgspec.Struct, frozen=True):
    """Nothing more will happen in this group here: leave its rendezvous. `why` is "" where all went well."""

    group: str
    code: int
    why: str


class Exit(msgspec.Struct, frozen=True):
    """Every group has ended."""

    code: int


class TellFailure(msgspec.Struct, frozen=True):
    """Workers of this group failed here, `why`, and what follows: one line in the log of every node of the job.

    `ends_with`: it would fail again, and no step was made. The job ends with this code, unless another group has
    committed a step; 0: it goes on.
    """

    group: str
    why: str
    then: str
    ends_with: int = 0
    is_restarted: bool = False
    is_before_first_step: bool = False


class Report(msgspec.Struct, frozen=True):
    """One line for people here."""

    event: str
    fields: dict[str, object]


RestartAction = (
    JoinNext
    | StartWorkers
    | StopWorkers
    | TellHealth
    | CloseGroup
    | GroupEnded
    | Exit
    | TellFailure
    | Report
)


# ---- the machine


class AttemptStage(enum.Enum):
    """Of one group on this node."""

    JOINING = "joining"
    RUNNING = "running"
    STOPPING = "stopping"
    PAUSING = "pausing"
    FINISHED = "finished"
    ENDED = "ended"


class RestartConfig(msgspec.Struct, frozen=True, kw_only=True):
    """`workers`: of each group on this node. Seconds."""

    groups: tuple[str, ...]
    workers: int
    policy: RestartPolicyName
    budget: BudgetPolicy
    shutdown_timeout_s: float = 30.0  # from Stop.ASK to Stop.KILL
    drain_timeout_s: float | None = None  # the same where the node goes by itself; None: no other
    # from Stop.KILL until workers that do not end are given up, and their group with them
    abandon_s: float = 30.0
    alone_s: float = 60.0  # without a lighthouse, after its own workers finished, until a node goes


class _Group(msgspec.Struct):
    name: str
    stage: AttemptStage = AttemptStage.JOINING
    attempt: int = 0
    size: int = 1  # nodes in its round
    alive: dict[int, None] = {}
    failures: int = 0  # workers that failed in this attempt, and were not told to end
    started_at: float = 0.0
    steps: int = 0  # the most that a worker of this attempt committed
    reached: int = 0  # the furthest step of one
    # the first attempt that committed a step; one that counts none: that ran for long
    trained_in: int = 0
    kill_at: float | None = None
    abandon_at: float | None = None
    resume_at: float = 0.0  # when it may ask for the next round
    code: int | None = None  # to end with once its workers are gone; None: it goes on
    why: str = ""
    is_killed: bool = False
    link_lost_at: float | None = None
    is_closed: bool = False  # its rendezvous: there is no next round


class RestartMachine:
    """Events in, actions out, in order. After `Exit` nothing comes any more."""

    def __init__(self, config: RestartConfig) -> None:
        if not config.groups or config.workers < 1:
            raise LocalProtocolError("a node without groups or workers")
        self._config = config
        self._budget = make_budget(config.budget)
        self._groups = {name: _Group(name) for name in config.groups}
        self._is_draining = False
        self._is_over = False
        self._ends_pauses = False

    def start(self, now: float) -> list[RestartAction]:
        del now
        return [JoinNext(name, 0) for name in self._groups]

    def receive(self, event: RestartEvent, now: float) -> list[RestartAction]:
        if self._is_over:
            return []
        if isinstance(event, DrainAsked):
            return self._drain(event, now) + self.tick(now)
        if isinstance(event, JobGoesOn):
            self._budget.job_goes_on()
            return self.tick(now)
        if isinstance(event, JobFinished):
            self._ends_pauses = self._config.budget.is_automatic
            return self.tick(now)
        group = self._groups.get(event.group)
        # None: this node has left that group.
        return (self._about(group, event, now) if group is not None else []) + self.tick(now)

    def move(self, old: str, new: str) -> list[RestartAction]:
        """This node waits in group `old` in vain, and takes a place in group `new`."""
        if self._is_over or self._groups[old].stage is not AttemptStage.JOINING:
            return []
        groups = [_Group(new) if group.name == old else group for group in self._groups.values()]
        self._groups = {group.name: group for group in groups}
        return [JoinNext(new, 0)]

    def tick(self, now: float) -> list[RestartAction]:
        out = [action for group in self._groups.values() for action in self._tick(group, now)]
        if self._is_over or any(
            group.stage is not AttemptStage.ENDED for group in self._groups.values()
        ):
            return out
        self._is_over = True
        codes = [group.code or CODE_OK for group in self._groups.values()]
        # What went wrong says more than that somebody asked for the end.
        return [
            *out,
            Exit(next((c for c in codes if c not in (CODE_OK, CODE_DRAINED)), max(codes))),
        ]

    def next_deadline(self) -> float | None:
        deadlines = [self._deadline(group) for group in self._groups.values()]
        return min((d for d in deadlines if d is not None), default=None)

    def stage(self, group: str) -> AttemptStage:
        return self._groups[group].stage

    @property
    def restarts_used(self) -> int:
        return self._budget.used

    def _about(self, group: _Group, event: RestartEvent, now: float) -> list[RestartAction]:
        match event:
            case Joined():
                return self._joined(group, event, now)
            case WorkerGone():
                return self._gone(group, event, now)
            case RoundOver(_, why) if group.stage is AttemptStage.RUNNING and group.failures:
                # MIN_HEALTHY: now it is to start again
                return self._ask_budget(group, group.why or why, now)
            case RoundOver(_, why) if group.stage in (AttemptStage.RUNNING, AttemptStage.FINISHED):
                # else it is on its way to the next round already
                return self._restart_healthy(group, why, now)
            case NodesWait():
                if (
                    group.stage is AttemptStage.RUNNING
                    and self._config.policy is not RestartPolicyName.MIN_HEALTHY
                ):
                    return self._restart_healthy(group, "nodes wait for which there is room", now)
            case Closed(_, reason, was_spare):
                return self._closed(group, reason, was_spare, now)
            case JoinFailed(_, code, why):
                if group.stage is AttemptStage.JOINING:
                    return self._end(group, code, why)
            case LinkChanged(_, is_open):
                group.link_lost_at = None if is_open else now
        return []

    def _joined(self, group: _Group, joined: Joined, now: float) -> list[RestartAction]:
        if group.stage is not AttemptStage.JOINING:
            return []
        self._budget.agreed(group.name, joined.restarts)
        group.size = joined.size
        group.stage, group.attempt, group.started_at = AttemptStage.RUNNING, group.attempt + 1, now
        group.alive = dict.fromkeys(range(self._config.workers))
        group.failures, group.steps, group.reached, group.is_killed = 0, 0, 0, False
        group.kill_at = group.abandon_at = None
        return [StartWorkers(group.name, group.attempt, self._budget.restarts(group.name))]

    def _gone(self, group: _Group, gone: WorkerGone, now: float) -> list[RestartAction]:
        if gone.attempt != group.attempt or gone.local_rank not in group.alive:
            return []
        del group.alive[gone.local_rank]
        group.steps, group.reached = (
            max(group.steps, gone.steps or 0),
            max(group.reached, gone.reached),
        )
        has_run_long = now - group.started_at >= self._config.budget.quick_s
        if gone.steps or (gone.steps is None and has_run_long):
            group.trained_in = group.trained_in or group.attempt
        match group.stage:
            case AttemptStage.STOPPING:
                if gone.code in NEVER_AGAIN and group.code in (None, CODE_DRAINED):
                    group.code, group.why = gone.code, _how(gone)
                return self._stopped(group, now) if not group.alive else []
            case AttemptStage.RUNNING:
                return self._finished(group) if gone.is_clean else self._failed(group, gone, now)
        return []

    def _finished(self, group: _Group) -> list[RestartAction]:
        if group.alive or group.failures:
            return []
        if group.is_closed:
            return self._end(group, CODE_OK, "")
        if group.size == 1:
            group.is_closed = True
            return [
                CloseGroup(group.name, "its only node has finished"),
                *self._end(group, CODE_OK, ""),
            ]
        group.stage = AttemptStage.FINISHED
        return [TellHealth(group.name, NodeHealth.FINISHED)]

    def _failed(self, group: _Group, gone: WorkerGone, now: float) -> list[RestartAction]:
        group.failures += 1
        why = _how(gone)
        if gone.code in NEVER_AGAIN:
            assert gone.code is not None
            return self._give_up(group, gone.code, why, "it asks not to be started again", now)
        if gone.would_fail_again and group.steps == 0 and group.trained_in in (0, group.attempt):
            code = CODE_DO_NOT_RESTART if self._config.budget.allows_restarts else CODE_FAILED
            return self._give_up(
                group, code, why, "no restart: it would fail again", now, ends_job=True
            )
        if self._config.policy is RestartPolicyName.MIN_HEALTHY and not group.is_closed:
            group.why = why
            told = TellFailure(group.name, why, "no restart while enough nodes are healthy")
            return (
                [told, TellHealth(group.name, NodeHealth.UNHEALTHY)] if group.failures == 1 else []
            )
        # A script without es.Manager counts no steps.
        return self._ask_budget(
            group, why, now, gone.raised if group.name or gone.steps is not None else ""
        )

    def _ask_budget(
        self, group: _Group, why: str, now: float, raised: str = ""
    ) -> list[RestartAction]:
        if group.is_closed:
            return self._give_up(group, CODE_FAILED, why, "its rendezvous is closed", now)
        answer = self._budget.ask(
            group.name, now - group.started_at, group.steps, group.reached, raised
        )
        if isinstance(answer, Exhausted):
            # as torchrun's, where none was asked for
            code = CODE_DO_NOT_RESTART if answer.was_given else CODE_FAILED
            return self._give_up(group, code, why, answer.why, now)
        then = self._budget.describe(group.name)
        then += f" in {answer:g} s" if answer >= 1 else ""
        out: list[RestartAction] = [
            TellFailure(
                group.name, why, then, is_restarted=True, is_before_first_step=not group.steps
            )
        ]
        for other in self._reached(group):
            if other is group or other.stage in (AttemptStage.RUNNING, AttemptStage.FINISHED):
                other.resume_at = now + answer
                out += self._restart(other, now)
        return out

    def _reached(self, group: _Group) -> list[_Group]:
        """Whom a failure of this group concerns."""
        return (
            list(self._groups.values())
            if self._config.policy is RestartPolicyName.ANY_FAILED
            else [group]
        )

    def _closed(
        self, group: _Group, reason: str, was_spare: bool, now: float
    ) -> list[RestartAction]:
        group.is_closed = True
        code = code_in(reason)
        match group.stage:
            case AttemptStage.RUNNING if code is not None:
                return self._stop(group, code, CLOSED_BY + reason, now)
            case AttemptStage.RUNNING if group.failures and not group.alive:
                return self._end(group, CODE_OK, "")  # MIN_HEALTHY: the others have done its work
            case AttemptStage.STOPPING if group.code is None:
                group.code, group.why = (
                    code if code is not None else CODE_FAILED,
                    CLOSED_BY + reason,
                )
            case AttemptStage.FINISHED:
                return self._end(group, code or CODE_OK, CLOSED_BY + reason if code else "")
            case AttemptStage.JOINING | AttemptStage.PAUSING:
                # A spare was not needed. Else this node came too late, or was to start again.
                fallback = CODE_OK if was_spare else CODE_FAILED
                return self._end(group, code if code is not None else fallback, CLOSED_BY + reason)
        return []

    def _drain(self, event: DrainAsked, now: float) -> list[RestartAction]:
        how = (
            "workers are killed"
            if self._is_draining
            else "workers are asked to leave; a second signal kills them"
        )
        out: list[RestartAction] = [Report(f"{event.why}: {how}", {})]
        for group in self._groups.values():
            match group.stage:
                case AttemptStage.RUNNING:
                    out += self._stop(group, CODE_DRAINED, event.why, now)
                case AttemptStage.STOPPING:
                    group.code = CODE_DRAINED if group.code is None else group.code
                    if self._is_draining:
                        out += self._kill(group, now)
                case AttemptStage.FINISHED:
                    out += self._end(group, CODE_OK, "")
                case AttemptStage.JOINING | AttemptStage.PAUSING:
                    out += self._end(group, CODE_DRAINED, event.why)
        self._is_draining = True
        return out

    def _restart_healthy(self, group: _Group, why: str, now: float) -> list[RestartAction]:
        """Nothing failed here."""
        return [
            Report("all workers start again", {"group": group.name, "why": why}),
            *self._restart(group, now),
        ]

    def _restart(self, group: _Group, now: float) -> list[RestartAction]:
        if group.stage is AttemptStage.RUNNING and group.alive:
            return self._begin_stop(group, now)
        return self._stopped(group, now)

    def _give_up(
        self, group: _Group, code: int, why: str, then: str, now: float, *, ends_job: bool = False
    ) -> list[RestartAction]:
        out: list[RestartAction] = [
            TellFailure(
                group.name, why, then, code if ends_job else 0, is_before_first_step=not group.steps
            )
        ]
        why = f"{why}; {then}"
        for other in self._reached(group):
            if other.stage is AttemptStage.ENDED:
                continue
            if not other.is_closed:
                out.append(CloseGroup(other.name, closing_reason(code, why)))
                other.is_closed = True
            out += self._stop(other, code, why, now)
        return out

    def _stop(self, group: _Group, code: int, why: str, now: float) -> list[RestartAction]:
        """End it with this code, once its workers are gone."""
        group.code, group.why = code, why
        if group.stage is AttemptStage.RUNNING and group.alive:
            return self._begin_stop(group, now)
        return [] if group.stage is AttemptStage.STOPPING else self._end(group, code, why)

    def _begin_stop(self, group: _Group, now: float) -> list[RestartAction]:
        drain_s, timeout_s = self._config.drain_timeout_s, self._config.shutdown_timeout_s
        timeout_s = drain_s if group.code == CODE_DRAINED and drain_s is not None else timeout_s
        group.stage, group.kill_at = AttemptStage.STOPPING, now + timeout_s
        return [StopWorkers(group.name, group.attempt, Stop.ASK)] if timeout_s > 0 else []

    def _kill(self, group: _Group, now: float) -> list[RestartAction]:
        if group.is_killed:
            return []
        group.is_killed, group.kill_at, group.abandon_at = True, None, now + self._config.abandon_s
        return [StopWorkers(group.name, group.attempt, Stop.KILL)]

    def _stopped(self, group: _Group, now: float) -> list[RestartAction]:
        """None of its workers runs."""
        group.kill_at = group.abandon_at = None
        if group.code is not None:
            return self._end(group, group.code, group.why)
        if now < group.resume_at:
            group.stage = AttemptStage.PAUSING
            return []
        group.stage = AttemptStage.JOINING
        return [JoinNext(group.name, self._budget.restarts(group.name))]

    def _end(self, group: _Group, code: int, why: str) -> list[RestartAction]:
        group.stage, group.code, group.kill_at, group.abandon_at = (
            AttemptStage.ENDED,
            code,
            None,
            None,
        )
        return [GroupEnded(group.name, code, why)]

    def _tick(self, group: _Group, now: float) -> list[RestartAction]:
        if group.kill_at is not None and now >= group.kill_at:
            return self._kill(group, now)
        if group.abandon_at is not None and now >= group.abandon_at:
            left: dict[str, object] = {"group": group.name, "workers": sorted(group.alive)}
            why = "workers did not end after SIGKILL: what they hold cannot be had again without a restart of the host"
            return [
                Report("workers abandoned", left),
                *self._end(group, group.code or CODE_FAILED, why),
            ]
        if group.stage is AttemptStage.PAUSING and self._ends_pauses:
            return self._end(group, CODE_OK, "")
        if group.stage is AttemptStage.PAUSING and now >= group.resume_at:
            return self._stopped(group, now)
        alone_until = self._alone_until(group)
        if alone_until is not None and now >= alone_until:
            if group.stage is AttemptStage.FINISHED:
                return self._end(group, CODE_OK, "")
            return self._end(
                group, CODE_FAILED, "its workers failed, and there is no lighthouse to ask"
            )
        return []

    def _deadline(self, group: _Group) -> float | None:
        match group.stage:
            case AttemptStage.STOPPING:
                return group.kill_at if group.kill_at is not None else group.abandon_at
            case AttemptStage.PAUSING:
                return group.resume_at
        return self._alone_until(group)

    def _alone_until(self, group: _Group) -> float | None:
        """Nothing runs here, and without a lighthouse nobody can say what the others do."""
        is_idle = group.stage is AttemptStage.FINISHED or (
            group.stage is AttemptStage.RUNNING and not group.alive
        )
        return (
            group.link_lost_at + self._config.alone_s
            if is_idle and group.link_lost_at is not None
            else None
        )


def _how(gone: WorkerGone) -> str:
    signal = f"signal {gone.signal}" if gone.signal is not None else ""
    return gone.detail or signal or f"exit code {gone.code}"


def closing_reason(code: int, why: str) -> str:
    """What the other nodes read when a group gives up."""
    return f"exit code {code}: {why}"


def code_in(reason: str) -> int | None:
    """The code in a closing reason of another node; None where it was closed for another reason."""
    found = re.search(r"(?:^|: )exit code (\d{1,3}): ", reason)
    return int(found[1]) if found is not None else None
