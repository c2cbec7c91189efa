"""The events that the state machine of restart_policy.py receives, and the actions that it returns.

`group` names a replica group of this node. It is "" in a job without replica groups.

`attempt_number` counts the attempts of a group's workers on this node, from 1. The machine ignores
events about an earlier attempt.

A worker's *note* says where its script is, for example that its loop has ended (`ended_at`). If the
code after the loop fails, the workers may start again to run only that code. Such a *rerun* loads
the *final state*, of which an agent keeps a copy from the end of the training.
"""

import enum

import msgspec

from everstep.core.error_kinds import ErrorKind
from everstep.core.rendezvous.node_messages import EndOrder, EndReport, FailedAttempt, NodeHealth
from everstep.core.restarts.script_note import Rerun, ScriptNote

# These are exit codes of agents and workers. everstep/exit_codes.py explains them.
CODE_OK = 0
CODE_FAILED = 1
CODE_CONFIGURATION = 90
CODE_LIGHTHOUSE_UNREACHABLE = 91
CODE_DRAINED = 92
CODE_DO_NOT_RESTART = 93
# A worker that exits with one of these codes says that it would fail again.
NO_RESTART_CODES = (CODE_CONFIGURATION, CODE_DO_NOT_RESTART)


# ---- events: what the machine receives


class Joined(msgspec.Struct, frozen=True):
    """The group's rendezvous round is complete."""

    group: str
    # This is the highest count of restarts that any node of the round knows of.
    restarts: int = 0
    # The round has this many nodes.
    size: int = 1
    # The lighthouse will say what the end of the group's script means for the job
    # (after_loop_state.py).
    lighthouse_decides_end: bool = False


class ScriptError(msgspec.Struct, frozen=True, kw_only=True):
    """The exception that has ended a worker."""

    kind: ErrorKind
    # This is the same each time that the error is met, whereas its message may differ.
    type_and_line: str
    # The worker that has raised it has this rank in its group, and has left this note.
    rank: int = 0
    note: ScriptNote = ScriptNote()
    # It is a permanent ConfigError. Whichever rule ends the job for it, the exit code is 90.
    needs_correction: bool = False


class FailureReview(msgspec.Struct, frozen=True, kw_only=True):
    """What in-memory checkpoints know of a failure (core/memory/inventory.py)."""

    # Why the failure uses up no restart, or "".
    why_free: str = ""
    # Skips of bad data have given back this many restarts since the job began.
    refunds: int = 0
    # The loop's own numbers prove that the previous failure has come at the same place.
    is_at_same_place: bool = False


class WorkerExited(msgspec.Struct, frozen=True, kw_only=True):
    """A worker has ended, with all processes that it started. Or it could not be started."""

    group: str
    attempt_number: int
    local_rank: int
    code: int | None = None
    signal: int | None = None
    # The worker has committed this many steps. It is None if the worker had no es.Manager.
    steps: int | None = None
    # The job's step number at the worker's last commit, or 0 if that is not known.
    reached: int = 0
    # The script has left its es.Manager without an error, and its group was not asked to leave.
    is_done: bool = False
    # The script has ended because its group was drained, or had to leave the job.
    has_departed: bool = False
    # The first failure among the group's workers on this node, as text for logs.
    # It is "" if this worker has exited cleanly.
    detail: str = ""
    # The exception of that first failure, if it had one.
    error: ScriptError | None = None
    # The worker could not be started at all.
    was_never_started: bool = False
    # The worker has ended by an exception or an exit code of its own, or another of its group has.
    has_raised: bool = False
    review: FailureReview = FailureReview()
    note: ScriptNote = ScriptNote()
    # The script has no es.Manager, and the agent has counted this many steps of its optimizer.
    counted_steps: int = 0
    # The script has chosen to exit with a code other than 0.
    is_deliberate: bool = False
    # The worker is dead, but the kernel still frees its memory. A second event follows after that.
    is_early: bool = False

    @property
    def is_clean(self) -> bool:
        return self.code == 0

    @property
    def cannot_start(self) -> bool:
        """Whether the script, or the way in which it was called, is wrong from its start."""
        kind = self.error.kind if self.error is not None else None
        return self.was_never_started or kind is ErrorKind.CANNOT_START

    @property
    def has_programming_error(self) -> bool:
        if self.error is None:
            return False
        if self.error.kind is ErrorKind.WRONG_VALUE:
            # A wrong value, key or index may also come from an empty mount. That is ruled out once
            # the script has made a step or finished its loop.
            return bool(self.steps) or self.note.ended_at is not None
        # This includes CANNOT_START, such as a missing module.
        return self.error.kind >= ErrorKind.PROGRAMMING

    @property
    def has_mistake(self) -> bool:
        """Whether there is a programming error that no bad sample can have caused."""
        if self.error is None or not self.has_programming_error:
            return False
        note = self.error.note
        is_of_values = note.was_within_step and self.error.kind is ErrorKind.WRONG_VALUE
        return not note.had_batch and not is_of_values

    @property
    def cause(self) -> str:
        """Why the worker has ended, as text for people."""
        if self.detail:
            return self.detail
        if self.signal is not None:
            return f"signal {self.signal}"
        return f"exit code {self.code}"


class RoundOver(msgspec.Struct, frozen=True):
    """The group's rendezvous round is over for this node.

    Another node has died, has left or asks for the next round, or the others continue without this
    node.
    """

    group: str
    why: str
    # Another node asks for the next round.
    is_asked_for: bool = False


class ContactLost(msgspec.Struct, frozen=True):
    """The lighthouse has lost contact to this node or another of its round. The round continues."""

    group: str
    node_id: str
    # A failure of the workers within this time is put down to the loss, and uses up no restart.
    excuses_for_s: float
    # This tells one loss of the same node from the next.
    number: int = 0


class NodesWait(msgspec.Struct, frozen=True):
    """Other nodes wait, and the next rendezvous round has room for them."""

    group: str


class Closed(msgspec.Struct, frozen=True):
    """The group's rendezvous is closed for all nodes."""

    group: str
    reason: str
    # This node was a spare: it waited while the rendezvous round already had `max_nodes`.
    was_spare: bool = False
    # All nodes are to stop their workers and end with this code. With None the workers run on.
    exit_code: int | None = None
    # The workers may hold the job's only state, so they get the time to finish their step.
    may_hold_state: bool = False

    @classmethod
    def with_code(cls, group: str, code: int, why: str) -> Closed:
        """Return the event by which an agent ends one of its own groups with this exit code."""
        return cls(group, closing_reason(code, why), exit_code=code)


class JoinFailed(msgspec.Struct, frozen=True):
    """This node gets into no rendezvous round of the group, and is to exit with `code`."""

    group: str
    code: int
    why: str


class LinkChanged(msgspec.Struct, frozen=True):
    """The group's link to the lighthouse has opened or closed."""

    group: str
    is_open: bool


class StillSaving(msgspec.Struct, frozen=True):
    """A worker of the group is writing a checkpoint, which makes progress."""

    group: str


class StillExiting(msgspec.Struct, frozen=True):
    """A killed worker of the group uses CPU time, as it does while the kernel frees its memory."""

    group: str


class DrainRequested(msgspec.Struct, frozen=True):
    """This node is asked to end, by a signal for example. A second request kills the workers."""

    why: str


class RestartRequested(msgspec.Struct, frozen=True):
    """The operator wants the group's workers started again, even if the group has ended."""

    group: str
    why: str
    # Running workers are killed after this timeout. With None, the timeout of a drain applies.
    within_s: float | None = None


class EndRequested(msgspec.Struct, frozen=True):
    """The operator wants the group ended, and not started again."""

    group: str
    why: str
    # This is as in RestartRequested.
    within_s: float | None = None
    # The workers are about to leave at a step boundary, so they get no signal.
    workers_leave_unsignalled: bool = False


class IncidentAnnounced(msgspec.Struct, frozen=True, kw_only=True):
    """The lighthouse announces a failure of `group`, on any node.

    `others_train` says that the job can train without that group.
    """

    group: str | None
    others_train: bool


class EndDecided(msgspec.Struct, frozen=True):
    """The lighthouse has answered the reports on the ends of the groups' scripts."""

    group: str
    order: EndOrder
    # The group's running workers have been members of the job.
    have_workers_joined: bool = False


class ScriptsRun(msgspec.Struct, frozen=True):
    """The notes of the group's running workers have changed, or `are_idle` has."""

    group: str
    attempt_number: int
    notes: tuple[ScriptNote, ...]
    # The workers have used no CPU time or I/O lately. It is measured only after a loop or in a
    # rerun.
    are_idle: bool = False


_RendezvousEvent = Joined | RoundOver | ContactLost | NodesWait | Closed | JoinFailed | LinkChanged
_Order = RestartRequested | EndRequested | EndDecided
GroupEvent = _RendezvousEvent | _Order | WorkerExited | StillSaving | StillExiting | ScriptsRun
RestartEvent = GroupEvent | DrainRequested | IncidentAnnounced


# ---- actions: what the machine wants done


class Stop(enum.Enum):
    """How workers are told to end."""

    # The workers get SIGTERM, and then SIGCONT in case they are suspended.
    ASK = "ask"
    # Each worker's whole Unix process group gets SIGKILL.
    KILL = "kill"


class JoinNext(msgspec.Struct, frozen=True):
    """Leave the rendezvous round that this node is in, if any, and ask for the next one."""

    group: str
    restarts: int


class ReviveGroup(msgspec.Struct, frozen=True):
    """Reconnect to the rendezvous of a group that had ended on this node."""

    group: str


class StartWorkers(msgspec.Struct, frozen=True):
    """Start all workers of the group on this node. One WorkerExited must follow for each."""

    group: str
    attempt_number: int
    restarts: int
    # The workers get a place for the final state, in case the code after the loop has to run again.
    keeps_final_state: bool = False
    rerun: Rerun = Rerun.NO
    # For a rerun: how many of the script's Managers had ended, and the last one's step.
    proven_end: tuple[int, int] = (0, 0)


class StopWorkers(msgspec.Struct, frozen=True):
    """Tell the group's workers that still run to end."""

    group: str
    attempt_number: int
    how: Stop


class ReportHealth(msgspec.Struct, frozen=True):
    """Report this node's health in its rendezvous round to the lighthouse."""

    group: str
    health: NodeHealth


class ReportEnd(msgspec.Struct, frozen=True):
    """Tell the lighthouse how the group's script has ended on this node."""

    report: EndReport


class SaveFinalState(msgspec.Struct, frozen=True):
    """Write the group's final state to the disk, if this node keeps it."""

    group: str


class CloseGroup(msgspec.Struct, frozen=True):
    """Close the group's rendezvous for all its nodes. Each of them gets the event `Closed`."""

    group: str
    reason: str
    exit_code: int | None = None


class GroupEnded(msgspec.Struct, frozen=True):
    """The group has ended on this node with this exit code, so leave its rendezvous."""

    group: str
    code: int
    # This is "" if all went well.
    why: str
    # `why` only repeats the reason for which another node or group has closed the rendezvous.
    is_closed_by_others: bool = False
    # The work of the whole job is done.
    is_job_complete: bool = False


class Exit(msgspec.Struct, frozen=True):
    """End the agent with this code, since every group has ended."""

    code: int


class Tally(msgspec.Struct, frozen=True):
    """The figures of one group that are reported with its failure, as in WorkersFailed."""

    restarts: int
    restarts_max: int
    step: int


class ReportFailure(msgspec.Struct, frozen=True):
    """Report that the group's workers have failed on this node. All nodes of the job log it."""

    group: str
    why: str
    # This says what follows, such as "restart 2 of 10".
    then: str
    is_restarted: bool = False
    # The failed attempt has committed no step.
    is_before_first_step: bool = False
    error: ScriptError | None = None
    # These three are as in WorkersFailed.
    attempt: FailedAttempt | None = None
    exit_code: int = 0
    is_after_loop: bool = False


class Report(msgspec.Struct, frozen=True):
    """Write one line into this node's log."""

    text: str
    # The line is about this replica group, or with "" about all workers of the node.
    group: str = ""
    is_warning: bool = False
    # The line is logged at level DEBUG, because another node has already logged the cause.
    is_debug_only: bool = False


RestartAction = (
    JoinNext
    | ReviveGroup
    | StartWorkers
    | StopWorkers
    | ReportHealth
    | ReportEnd
    | SaveFinalState
    | CloseGroup
    | GroupEnded
    | Exit
    | ReportFailure
    | Report
)


def closing_reason(code: int, why: str) -> str:
    """Return the reason text for a rendezvous that is closed with an exit code."""
    return f"exit code {code}: {why}"
