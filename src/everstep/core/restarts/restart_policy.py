"""Decides when the workers of a node start, stop, and start again.

This is a state machine. launcher/agent.py feeds it the events of restart_events.py, and performs
the actions that it returns. A *start* is one life of a group's workers, and to *give up* a group is
to stop restarting it. Each replica group of the node is in one of these stages:

    JOINING    The node has asked for the next rendezvous round. No worker runs.
    RUNNING    The workers were started. Some of them may have ended since.
    STOPPING   The workers were signalled to end. What happens afterwards is decided already.
    PAUSING    No worker runs. The node asks for the next rendezvous round after a pause.
    FINISHED   All workers of this node have ended cleanly, and other nodes are still at work.
    ENDED      The group has ended on this node, with an exit code. Only an operator revives it.

`RestartPolicyName` says which workers start again after a failure, and budget.py says how often.
Only failures use up the budget. A restart is free if other nodes have ended the rendezvous round,
if new nodes have come, or if this node was evicted. To *drain* a node is to ask it to end, for
example by a signal.

Two kinds of failure are never followed by a restart:

- A failure that would recur, such as a missing module, ends the job. This holds only while
  no start of the group has committed a step.
- A worker that exits with a code of NO_RESTART_CODES ends its group on all nodes.

A node that gives up a group closes the group's rendezvous with an exit code. The group's other
nodes then end with the same code.
"""

import enum

import msgspec

from everstep.core.rendezvous.node_messages import NodeHealth
from everstep.core.restarts.budget import BudgetPolicy as BudgetPolicy
from everstep.core.restarts.budget import Exhausted, make_budget
from everstep.core.restarts.restart_events import (
    CODE_DO_NOT_RESTART,
    CODE_DRAINED,
    CODE_FAILED,
    CODE_OK,
    NO_RESTART_CODES,
    Closed,
    CloseGroup,
    DrainRequested,
    EndRequested,
    Exit,
    GroupEnded,
    GroupEvent,
    JobFinished,
    JobGoesOn,
    Joined,
    JoinFailed,
    JoinNext,
    LinkChanged,
    NodesWait,
    Report,
    ReportFailure,
    ReportHealth,
    RestartAction,
    RestartEvent,
    RestartRequested,
    ReviveGroup,
    RoundOver,
    StartWorkers,
    Stop,
    StopWorkers,
    WorkerGone,
    closing_reason,
)
from everstep.core.types import LocalProtocolError

_FIRST_DRAIN_TEXT = "workers are asked to leave; a second signal kills them"
_SECOND_DRAIN_TEXT = "workers are killed"
_ABANDONED_TEXT = (
    "workers did not end after SIGKILL: the resources that they hold can be freed only by "
    "restarting the host"
)
_NO_LIGHTHOUSE_TEXT = "its workers failed, and there is no lighthouse to ask"


class RestartPolicyName(str, enum.Enum):
    """The policies that say which workers start again when one has failed."""

    # All workers of the job start again, as under torchrun.
    ANY_FAILED = "any-failed"
    # All workers start again, but only once fewer than `min_healthy` nodes are free of failures.
    # The lighthouse signals that by ending the rendezvous round.
    MIN_HEALTHY = "min-healthy"
    # The workers of the failed replica group start again, on all its nodes. The others never stop.
    GROUP = "group"


class GroupStage(enum.Enum):
    """How far one group is on this node. The top of this file explains the stages."""

    JOINING = "joining"
    RUNNING = "running"
    STOPPING = "stopping"
    PAUSING = "pausing"
    FINISHED = "finished"
    ENDED = "ended"


class RestartConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The groups of one node, and the rules for their restarts."""

    groups: tuple[str, ...]
    # Each group has this many workers on this node.
    workers: int
    policy: RestartPolicyName
    budget: BudgetPolicy
    # Workers have this long from Stop.ASK to Stop.KILL.
    shutdown_timeout_s: float = 30.0
    # If this is set, it replaces `shutdown_timeout_s` when the node is drained.
    drain_timeout_s: float | None = None
    # If workers still live this long after Stop.KILL, their group ends without waiting for them.
    abandon_after_s: float = 30.0
    # Once a group's workers are gone, it ends if the lighthouse has been unreachable for this long.
    lighthouse_timeout_s: float = 60.0


class _Outcome(msgspec.Struct, frozen=True):
    """How a group ends on this node. The fields are those of GroupEnded."""

    code: int
    why: str = ""
    is_closed_by_others: bool = False


_SUCCESS = _Outcome(CODE_OK)


class _Group(msgspec.Struct):
    """What the machine knows of one group on this node."""

    name: str
    stage: GroupStage = GroupStage.JOINING
    # Once this is set, the group ends as soon as its workers are gone.
    outcome: _Outcome | None = None

    # These describe the latest start of the workers.
    start_number: int = 0
    started_at: float = 0.0
    nodes_in_round: int = 1
    # The local ranks of the workers that still run.
    alive: set[int] = set()
    # This many workers have failed before they were told to end.
    failures: int = 0
    # `steps` counts the steps that this start has committed, and `reached` is the job's step number
    # at the last of them, or 0 if unknown. A start that resumes at step 100 and fails after step
    # 150 has 50 and 150. Both are the maximum over the workers that have ended.
    steps: int = 0
    reached: int = 0
    is_killed: bool = False
    # A worker has ended before the training was done: the group was drained, or had left the job.
    has_departed: bool = False

    # The number of the first start that has trained, or 0. A start has trained if it has committed
    # a step or, if its script counts no steps, has run for at least the budget's `quick_s`.
    first_trained_start: int = 0
    # This is the cause of the last failure that MIN_HEALTHY has let pass without a restart.
    tolerated_failure: str = ""

    # In STOPPING, the workers get SIGKILL at `kill_at`. If they are still there at `abandon_at`,
    # the group ends without waiting for them.
    kill_at: float | None = None
    abandon_at: float | None = None
    # The group may ask for the next rendezvous round from this instant on.
    pause_until: float = 0.0
    # When the connection to the lighthouse was lost. It is None while the connection is open.
    link_lost_at: float | None = None
    # The group's rendezvous is closed, so there is no next rendezvous round.
    is_closed: bool = False
    # The operator has stopped the job, so the current workers are not started again.
    is_last_start: bool = False

    @property
    def is_in_round(self) -> bool:
        """Whether the group takes part in a rendezvous round, and is not about to leave it."""
        return self.stage in (GroupStage.RUNNING, GroupStage.FINISHED)

    @property
    def has_workers_to_stop(self) -> bool:
        return self.stage is GroupStage.RUNNING and bool(self.alive)

    @property
    def has_never_trained(self) -> bool:
        """Whether the latest start has committed no step, and no earlier start has trained."""
        has_trained_earlier = 0 < self.first_trained_start < self.start_number
        return self.steps == 0 and not has_trained_earlier

    @property
    def code(self) -> int | None:
        """The exit code that the group ends with, or None while the group is to go on."""
        return self.outcome.code if self.outcome is not None else None


class RestartMachine:
    """Takes events, and returns the actions to perform, in order. `Exit` is the last action."""

    def __init__(self, config: RestartConfig) -> None:
        if not config.groups or config.workers < 1:
            raise LocalProtocolError("a node needs at least one group and one worker")
        self._config = config
        self._budget = make_budget(config.budget)
        self._groups = {name: _Group(name) for name in config.groups}
        self._is_draining = False
        self._has_exited = False
        # Once the training is complete, a group in PAUSING ends instead of starting again.
        self._ends_paused_groups = False

    def start(self, now: float) -> list[RestartAction]:
        del now
        return [JoinNext(name, restarts=0) for name in self._groups]

    def receive(self, event: RestartEvent, now: float) -> list[RestartAction]:
        if self._has_exited:
            return []
        actions: list[RestartAction] = []
        if isinstance(event, DrainRequested):
            actions += self._drain(event.why, now)
        elif isinstance(event, JobGoesOn):
            self._budget.job_goes_on()
        elif isinstance(event, JobFinished):
            # Only `--max-restarts auto` ends the paused groups. With a number, they start again.
            self._ends_paused_groups = self._config.budget.is_automatic
        # Events may still come for a group that this node has moved away from. They are ignored.
        elif event.group in self._groups:
            actions += self._on_group_event(self._groups[event.group], event, now)
        return actions + self.tick(now)

    def move(self, old: str, new: str) -> list[RestartAction]:
        """Move this node from group `old` to group `new`, if it is waiting for a round of `old`."""
        if self._has_exited or self._groups[old].stage is not GroupStage.JOINING:
            return []
        groups = [_Group(new) if group.name == old else group for group in self._groups.values()]
        self._groups = {group.name: group for group in groups}
        return [JoinNext(new, restarts=0)]

    def tick(self, now: float) -> list[RestartAction]:
        actions: list[RestartAction] = []
        for group in self._groups.values():
            actions += self._tick_group(group, now)
        have_all_ended = all(group.stage is GroupStage.ENDED for group in self._groups.values())
        if have_all_ended and not self._has_exited:
            self._has_exited = True
            actions.append(Exit(self._exit_code()))
        return actions

    def next_deadline(self) -> float | None:
        deadlines = [self._deadline(group) for group in self._groups.values()]
        return min((at for at in deadlines if at is not None), default=None)

    def stage(self, group: str) -> GroupStage:
        return self._groups[group].stage

    @property
    def restarts_used(self) -> int:
        return self._budget.used

    def _exit_code(self) -> int:
        """Return the node's exit code. A failure of one group wins over the drain of another."""
        codes = [group.code or CODE_OK for group in self._groups.values()]
        for code in codes:
            if code not in (CODE_OK, CODE_DRAINED):
                return code
        return CODE_DRAINED if CODE_DRAINED in codes else CODE_OK

    # ---- events

    def _on_group_event(self, group: _Group, event: GroupEvent, now: float) -> list[RestartAction]:
        match event:
            case Joined():
                return self._on_joined(group, event, now)
            case WorkerGone():
                return self._on_worker_gone(group, event, now)
            case RoundOver():
                return self._on_round_over(group, event, now)
            case NodesWait():
                is_min_healthy = self._config.policy is RestartPolicyName.MIN_HEALTHY
                if group.stage is GroupStage.RUNNING and not is_min_healthy:
                    reason = "other nodes wait, and the next round has room for them"
                    return self._restart_for_free(group, reason, now)
            case Closed():
                return self._on_closed(group, event, now)
            case JoinFailed(_, code, why):
                if group.stage is GroupStage.JOINING:
                    return self._end(group, _Outcome(code, why))
            case LinkChanged(_, is_open):
                group.link_lost_at = None if is_open else now
            case RestartRequested():
                return self._on_restart_requested(group, event, now)
            case EndRequested():
                return self._on_end_requested(group, event, now)
        return []

    def _on_joined(self, group: _Group, joined: Joined, now: float) -> list[RestartAction]:
        if group.stage is not GroupStage.JOINING:
            return []
        self._budget.adopt_count(group.name, joined.restarts)
        group.stage = GroupStage.RUNNING
        group.start_number += 1
        group.started_at = now
        group.nodes_in_round = joined.size
        group.alive = set(range(self._config.workers))
        group.failures = 0
        group.tolerated_failure = ""
        group.steps = 0
        group.reached = 0
        group.is_killed = False
        group.has_departed = False
        group.kill_at = None
        group.abandon_at = None
        return [StartWorkers(group.name, group.start_number, self._budget.restarts(group.name))]

    def _on_round_over(self, group: _Group, over: RoundOver, now: float) -> list[RestartAction]:
        if group.stage is GroupStage.RUNNING and group.failures:
            # Only under MIN_HEALTHY is a group still RUNNING after a failure. The restart was put
            # off until the round ends, so it is charged to the budget now.
            return self._ask_budget(group, group.tolerated_failure or over.why, now)
        if group.is_in_round:
            return self._restart_for_free(
                group, over.why, now, is_logged_elsewhere=over.is_asked_for
            )
        # The group has ended, or is on its way to its end or to the next rendezvous round.
        return []

    def _on_worker_gone(self, group: _Group, gone: WorkerGone, now: float) -> list[RestartAction]:
        if gone.start_number != group.start_number or gone.local_rank not in group.alive:
            return []
        group.alive.remove(gone.local_rank)
        self._note_progress(group, gone, now)
        match group.stage:
            case GroupStage.STOPPING:
                # The group may be stopping for a restart (`group.code` is None) or for a drain. A
                # worker that asks not to be started again overrides both with its own exit code.
                if gone.code in NO_RESTART_CODES and group.code in (None, CODE_DRAINED):
                    assert gone.code is not None
                    group.outcome = _Outcome(gone.code, gone.cause)
                if not group.alive:
                    return self._on_all_workers_gone(group, now)
            case GroupStage.RUNNING if gone.is_clean:
                return self._on_clean_exit(group)
            case GroupStage.RUNNING:
                return self._on_failure(group, gone, now)
        return []

    def _note_progress(self, group: _Group, gone: WorkerGone, now: float) -> None:
        group.steps = max(group.steps, gone.steps or 0)
        group.reached = max(group.reached, gone.reached)
        group.has_departed |= gone.has_departed
        has_run_long = now - group.started_at >= self._config.budget.quick_s
        # A script without an es.Manager counts no steps.
        has_trained = has_run_long if gone.steps is None else gone.steps > 0
        if has_trained and not group.first_trained_start:
            group.first_trained_start = group.start_number

    def _on_clean_exit(self, group: _Group) -> list[RestartAction]:
        """Finish the group on this node if this was the last of its workers."""
        if group.alive:
            return []
        if group.is_closed:
            # The group succeeds even if MIN_HEALTHY has let a failure of this node pass, since the
            # other nodes have done the work.
            return self._end(group, _SUCCESS)
        if group.failures:
            # The lighthouse will either end the rendezvous round, or close the rendezvous.
            return []
        if group.nodes_in_round == 1 and group.has_departed:
            # The rendezvous stays open, so that a spare or a new node can run this group.
            return self._end(group, _SUCCESS)
        if group.nodes_in_round == 1:
            group.is_closed = True
            close = CloseGroup(group.name, "its only node has finished")
            return [close, *self._end(group, _SUCCESS)]
        # The lighthouse closes the rendezvous when the other nodes have finished, too.
        group.stage = GroupStage.FINISHED
        return [ReportHealth(group.name, NodeHealth.FINISHED)]

    def _on_failure(self, group: _Group, gone: WorkerGone, now: float) -> list[RestartAction]:
        group.failures += 1
        why = gone.cause
        if gone.code in NO_RESTART_CODES:
            assert gone.code is not None
            return self._give_up(group, gone.code, why, "it asks not to be started again", now)
        if gone.would_fail_again and group.has_never_trained:
            code = _give_up_code(self._config.budget.allows_restarts)
            then = "no restart: it would fail again"
            return self._give_up(group, code, why, then, now, ends_job=True)
        if self._config.policy is RestartPolicyName.MIN_HEALTHY and not group.is_closed:
            group.tolerated_failure = why
            is_reported_already = group.failures > 1
            if is_reported_already:
                return []
            return [
                ReportFailure(group.name, why, "no restart while enough nodes are healthy"),
                ReportHealth(group.name, NodeHealth.UNHEALTHY),
            ]
        # The budget gives up a group that keeps raising the same exception before its first step.
        # A script that counts no steps always seems to be before its first step, so the budget is
        # not told its exception.
        raised = gone.raised if _counts_steps(group, gone) else ""
        return self._ask_budget(group, why, now, raised)

    def _on_closed(self, group: _Group, closed: Closed, now: float) -> list[RestartAction]:
        group.is_closed = True
        match group.stage:
            case GroupStage.RUNNING if closed.exit_code is not None:
                return self._stop_for_good(group, _closed_by_others(closed), now)
            case GroupStage.RUNNING if group.failures and not group.alive:
                # MIN_HEALTHY has let this node's failure pass, and the others have done the work.
                return self._end(group, _SUCCESS)
            case GroupStage.STOPPING if group.outcome is None:
                group.outcome = _closed_by_others(closed)
            case GroupStage.FINISHED if closed.exit_code in (None, CODE_OK):
                return self._end(group, _SUCCESS)
            case GroupStage.FINISHED:
                return self._end(group, _closed_by_others(closed))
            case GroupStage.JOINING | GroupStage.PAUSING:
                # A spare node was simply not needed, so it exits with 0. Any other node came too
                # late or was about to restart, so it fails.
                default_code = CODE_OK if closed.was_spare else CODE_FAILED
                return self._end(group, _closed_by_others(closed, default_code))
        return []

    def _drain(self, why: str, now: float) -> list[RestartAction]:
        """End all groups of this node. A second request kills the workers that still run."""
        how = _SECOND_DRAIN_TEXT if self._is_draining else _FIRST_DRAIN_TEXT
        actions: list[RestartAction] = [Report(f"{why}: {how}", {})]
        for group in self._groups.values():
            match group.stage:
                case GroupStage.RUNNING:
                    actions += self._stop_for_good(group, _Outcome(CODE_DRAINED, why), now)
                case GroupStage.STOPPING:
                    if group.outcome is None:
                        group.outcome = _Outcome(CODE_DRAINED, why)
                    if self._is_draining:
                        actions += self._kill(group, now)
                case GroupStage.FINISHED:
                    actions += self._end(group, _SUCCESS)
                case GroupStage.JOINING | GroupStage.PAUSING:
                    actions += self._end(group, _Outcome(CODE_DRAINED, why))
        self._is_draining = True
        return actions

    # ---- the operator's orders

    def _on_restart_requested(
        self, group: _Group, request: RestartRequested, now: float
    ) -> list[RestartAction]:
        is_ending = group.stage is GroupStage.STOPPING and group.outcome is not None
        if self._is_draining or group.is_last_start or is_ending:
            return []
        self._budget.forgive(group.name)
        # If the group is PAUSING, the tick that follows this event then ends the pause.
        group.pause_until = 0.0
        actions: list[RestartAction] = [Report(request.why, {"group": group.name})]
        if group.stage is GroupStage.ENDED:
            self._groups[group.name] = _Group(group.name, start_number=group.start_number)
            next_round = JoinNext(group.name, self._budget.restarts(group.name))
            return [*actions, ReviveGroup(group.name), next_round]
        if group.is_in_round:
            actions += self._restart(group, now)
        self._set_kill_deadline(group, request.within_s, now)
        return actions

    def _on_end_requested(
        self, group: _Group, request: EndRequested, now: float
    ) -> list[RestartAction]:
        if group.stage is GroupStage.ENDED:
            return []
        was_stopping = group.stage is GroupStage.STOPPING
        if request.workers_leave_unsignalled and (group.is_in_round or was_stopping):
            # The workers will leave at a step boundary by themselves, so they get no signal.
            group.is_last_start = True
            return []
        # A node that got its group's number from the lighthouse (launcher/automatic_groups.py)
        # receives the order to stop on two connections. Log it only once.
        is_ending = was_stopping and group.outcome is not None
        actions: list[RestartAction] = (
            [] if is_ending else [Report(request.why, {"group": group.name})]
        )
        actions += self._stop_for_good(group, group.outcome or _Outcome(CODE_OK, request.why), now)
        # Workers that were stopping already keep their deadline, unless the order has a timeout.
        if not was_stopping or request.within_s is not None:
            self._set_kill_deadline(group, request.within_s, now)
        return actions

    def _set_kill_deadline(self, group: _Group, within_s: float | None, now: float) -> None:
        """Apply an operator's timeout to workers that were asked to stop, and are not yet killed.

        `within_s` can only bring the kill forward. Without it, `drain_timeout_s` applies if set.
        """
        if group.kill_at is None:
            return
        if within_s is not None:
            group.kill_at = min(group.kill_at, now + within_s)
        elif self._config.drain_timeout_s is not None:
            group.kill_at = now + self._config.drain_timeout_s

    # ---- starting again, and giving up

    def _ask_budget(
        self, group: _Group, why: str, now: float, raised: str = ""
    ) -> list[RestartAction]:
        """Restart the workers after a failure if the budget allows it, and give up otherwise."""
        if group.is_closed:
            return self._give_up(group, CODE_FAILED, why, "its rendezvous is closed", now)
        if group.is_last_start:
            return self._give_up(group, CODE_FAILED, why, "no restart: the job is stopped", now)
        ran_s = now - group.started_at
        answer = self._budget.ask(group.name, ran_s, group.steps, group.reached, raised)
        if isinstance(answer, Exhausted):
            code = _give_up_code(answer.were_restarts_allowed)
            return self._give_up(group, code, why, answer.why, now)
        return self._restart_after_failure(group, why, pause_s=answer, now=now)

    def _restart_after_failure(
        self, group: _Group, why: str, pause_s: float, now: float
    ) -> list[RestartAction]:
        then = self._budget.describe(group.name)
        if pause_s >= 1:
            then += f" in {pause_s:g} s"
        failure = ReportFailure(
            group.name, why, then, is_restarted=True, is_before_first_step=not group.steps
        )
        actions: list[RestartAction] = [failure]
        for affected in self._affected_by(group):
            if affected is group or affected.is_in_round:
                affected.pause_until = now + pause_s
                actions += self._restart(affected, now)
        return actions

    def _restart_for_free(
        self, group: _Group, why: str, now: float, *, is_logged_elsewhere: bool = False
    ) -> list[RestartAction]:
        """Restart the workers without asking the budget, since nothing has failed on this node."""
        fields: dict[str, object] = {"group": group.name, "why": why}
        report = Report("all workers start again", fields, is_debug_only=is_logged_elsewhere)
        return [report, *self._restart(group, now)]

    def _restart(self, group: _Group, now: float) -> list[RestartAction]:
        """Stop the workers. Once they are gone, a group without an `outcome` starts again."""
        if group.has_workers_to_stop:
            return self._ask_to_stop(group, now)
        return self._on_all_workers_gone(group, now)

    def _give_up(
        self, group: _Group, code: int, why: str, then: str, now: float, *, ends_job: bool = False
    ) -> list[RestartAction]:
        """Tell everybody of the failure, and end the groups that it affects, on all their nodes.

        Both texts go into the log: `why` is the failure, and `then` says why no restart follows.
        """
        # If `ends_with` is nonzero, the lighthouse ends the whole job with that exit code. It does
        # so only if the job has committed no step yet.
        ends_with = code if ends_job else 0
        actions: list[RestartAction] = [
            ReportFailure(group.name, why, then, ends_with, is_before_first_step=not group.steps)
        ]
        outcome = _Outcome(code, f"{why}; {then}")
        for affected in self._affected_by(group):
            if affected.stage is GroupStage.ENDED:
                continue
            if not affected.is_closed:
                actions.append(CloseGroup(affected.name, closing_reason(code, outcome.why), code))
                affected.is_closed = True
            actions += self._stop_for_good(affected, outcome, now)
        return actions

    def _affected_by(self, failed: _Group) -> list[_Group]:
        """Return the groups of this node that start again or end together with the failed one."""
        if self._config.policy is RestartPolicyName.ANY_FAILED:
            return list(self._groups.values())
        return [failed]

    # ---- stopping workers

    def _stop_for_good(self, group: _Group, outcome: _Outcome, now: float) -> list[RestartAction]:
        """End the group with this outcome, as soon as its workers are gone."""
        group.outcome = outcome
        if group.has_workers_to_stop:
            return self._ask_to_stop(group, now)
        if group.stage is GroupStage.STOPPING:
            return []
        return self._end(group, outcome)

    def _ask_to_stop(self, group: _Group, now: float) -> list[RestartAction]:
        timeout_s = self._config.shutdown_timeout_s
        if group.code == CODE_DRAINED and self._config.drain_timeout_s is not None:
            timeout_s = self._config.drain_timeout_s
        group.stage = GroupStage.STOPPING
        group.kill_at = now + timeout_s
        if timeout_s <= 0:
            # The tick that follows this event kills the workers.
            return []
        return [StopWorkers(group.name, group.start_number, Stop.ASK)]

    def _kill(self, group: _Group, now: float) -> list[RestartAction]:
        if group.is_killed:
            return []
        group.is_killed = True
        group.kill_at = None
        group.abandon_at = now + self._config.abandon_after_s
        return [StopWorkers(group.name, group.start_number, Stop.KILL)]

    def _on_all_workers_gone(self, group: _Group, now: float) -> list[RestartAction]:
        """End the group, pause, or ask for the next rendezvous round, now that no worker runs."""
        group.kill_at = None
        group.abandon_at = None
        if group.outcome is not None:
            return self._end(group, group.outcome)
        if group.is_last_start:
            return self._end(group, _SUCCESS)
        if now < group.pause_until:
            group.stage = GroupStage.PAUSING
            return []
        group.stage = GroupStage.JOINING
        return [JoinNext(group.name, self._budget.restarts(group.name))]

    def _end(self, group: _Group, outcome: _Outcome) -> list[RestartAction]:
        group.stage = GroupStage.ENDED
        group.outcome = outcome
        group.kill_at = None
        group.abandon_at = None
        return [GroupEnded(group.name, outcome.code, outcome.why, outcome.is_closed_by_others)]

    # ---- deadlines

    def _tick_group(self, group: _Group, now: float) -> list[RestartAction]:
        if group.kill_at is not None and now >= group.kill_at:
            return self._kill(group, now)
        if group.abandon_at is not None and now >= group.abandon_at:
            fields: dict[str, object] = {"group": group.name, "workers": sorted(group.alive)}
            outcome = _Outcome(group.code or CODE_FAILED, _ABANDONED_TEXT)
            return [Report("workers abandoned", fields), *self._end(group, outcome)]
        if group.stage is GroupStage.PAUSING and self._ends_paused_groups:
            return self._end(group, _SUCCESS)
        if group.stage is GroupStage.PAUSING and now >= group.pause_until:
            return self._on_all_workers_gone(group, now)
        lighthouse_deadline = self._lighthouse_deadline(group)
        if lighthouse_deadline is not None and now >= lighthouse_deadline:
            if group.stage is GroupStage.FINISHED:
                return self._end(group, _SUCCESS)
            return self._end(group, _Outcome(CODE_FAILED, _NO_LIGHTHOUSE_TEXT))
        return []

    def _deadline(self, group: _Group) -> float | None:
        match group.stage:
            case GroupStage.STOPPING:
                return group.kill_at if group.kill_at is not None else group.abandon_at
            case GroupStage.PAUSING:
                return group.pause_until
        return self._lighthouse_deadline(group)

    def _lighthouse_deadline(self, group: _Group) -> float | None:
        """Return the deadline for an unreachable lighthouse, if the group's workers are gone.

        Such a group waits for news of its other nodes, and only the lighthouse can bring that.
        """
        if group.link_lost_at is None or not group.is_in_round or group.alive:
            return None
        return group.link_lost_at + self._config.lighthouse_timeout_s


def _counts_steps(group: _Group, gone: WorkerGone) -> bool:
    """Return whether the worker's script counts steps, as a script with an es.Manager does.

    The script of a replica group is taken to do so, even if it failed before it made its Manager.
    """
    # A job without replica groups runs as one group, whose name is "".
    is_replica_group = group.name != ""
    return is_replica_group or gone.steps is not None


def _give_up_code(were_restarts_allowed: bool) -> int:
    """Return the exit code of a group that is given up.

    A node that was never allowed to restart its workers exits with the same code as torchrun would.
    """
    return CODE_DO_NOT_RESTART if were_restarts_allowed else CODE_FAILED


def _closed_by_others(closed: Closed, default_code: int = CODE_FAILED) -> _Outcome:
    """Return a group's outcome after another node or group has closed its rendezvous."""
    code = closed.exit_code if closed.exit_code is not None else default_code
    return _Outcome(code, f"closed by {closed.reason}", is_closed_by_others=True)
