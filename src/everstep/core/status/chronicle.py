"""What became of each group of a job, folded from the job's events: for the web page, `status`, `top` and `why`.

Events tell every turn, but not all of it: after a start of the lighthouse nobody says again who is a member. So whoever
shows a chronicle lets it `agree` with the machine's own state first.
"""

import collections
import enum

import msgspec

from everstep.core.messages import DONE
from everstep.core.status.events import EventKind, JobEvent
from everstep.core.types import NAMES_MAX, Newest

GROUPS_MAX = 10_000
INCIDENTS_MAX = 200
TURNS_MAX = 60  # of each group, for its timeline


class GroupState(str, enum.Enum):
    """How a replica group is, in one word."""

    TRAINING = "training"
    RECOVERING = "recovering"  # it fetches the live state from its peers
    WAITING = "waiting"  # ready, and not let in yet
    STARTING = "starting"  # its processes run; its first step has not begun
    RUNNING = "running"  # workers without replica groups: nothing more is known of them
    SILENT = "silent"  # nothing is heard; the others are about to go on without it
    FAILED = "failed"  # nobody is known to start it again
    RESTARTING = "restarting"  # its agent starts it again
    LEAVING = "leaving"  # at the next step boundary
    LEFT = "left"  # on purpose
    FINISHED = "finished"


WELL = (GroupState.TRAINING, GroupState.RUNNING, GroupState.FINISHED, GroupState.LEFT)
_TURNS = {
    EventKind.MEMBER_WAITING: GroupState.WAITING,
    EventKind.MEMBER_CLEARED: GroupState.TRAINING,
    EventKind.DRAIN_ASKED: GroupState.LEAVING,
    EventKind.MEMBER_LEFT: GroupState.LEFT,
    EventKind.RECOVERY_STARTED: GroupState.RECOVERING,
}
_GONE = (GroupState.FAILED, GroupState.RESTARTING, GroupState.LEFT, GroupState.SILENT)


class GroupRecord(msgspec.Struct):
    """One group, over all its processes. Times are the events': Unix time."""

    name: str
    state: GroupState = GroupState.STARTING
    since: float = 0.0
    why: str = ""  # it is in this state, where an event said so
    failure: str = ""  # the last one, and the rest of these fields
    failed_at: float = 0.0
    then: str = ""
    host: str = ""
    log: str = ""
    last_words: str = ""
    step: int | None = None  # that it fell out at
    restarts: int = 0
    restarts_max: int = 0
    turns: "collections.deque[tuple[float, GroupState]]" = msgspec.field(
        default_factory=lambda: collections.deque(maxlen=TURNS_MAX)
    )

    def turn(self, state: GroupState, at: float, why: str = "") -> None:
        self.why = why
        if state is not self.state or not self.turns:
            self.state, self.since = state, at
            self.turns.append((at, state))


class Incident(msgspec.Struct):
    """A group's failure, and how it went on."""

    at: float
    group: str
    cause: str
    went_on: str = ""  # the others
    then: str = ""
    log: str = ""  # HOST:PATH
    back_after_s: float | None = None

    @property
    def sentence(self) -> str:
        who = f"group {self.group}" if self.group else "a worker"
        back = (
            f"back after {self.back_after_s:.1f} s" if self.back_after_s is not None else self.then
        )
        return "; ".join(
            filter(None, (f"{who} failed: {self.cause or 'cause unknown'}", self.went_on, back))
        )


class Chronicle:
    """`hear` every event of a job, in order; O(groups that it names)."""

    def __init__(self) -> None:
        self.groups: dict[str, GroupRecord] = Newest(GROUPS_MAX)
        self.incidents: collections.deque[Incident] = collections.deque(maxlen=INCIDENTS_MAX)
        self._open: dict[str, Incident] = {}  # of groups that are not back
        self.began_at = 0.0  # what was before, another lighthouse knew

    def hear(self, event: JobEvent) -> None:
        at = event.at
        self.began_at = self.began_at or at
        match event.kind:
            case EventKind.JOB_FOUNDED | EventKind.QUORUM_CHANGED:
                self._quorum_changed(event)
            case EventKind.MEMBER_FAILED:
                self._member_failed(event)
            case EventKind.GROUP_FAILED:
                self._group_failed(event)
            case EventKind.RECOVERY_ENDED:
                if event.outcome == "done":
                    self._trains(event.replica_id, at)
            case EventKind.RENDEZVOUS_COMPLETED:
                record = self._record(event.group)
                if record.state is not GroupState.TRAINING:
                    record.turn(GroupState.STARTING if event.group else GroupState.RUNNING, at)
            case EventKind.RENDEZVOUS_CLOSED:
                self._closed(event)
            case EventKind.JOB_ENDED:
                for record in self.groups.values():
                    if record.state not in _GONE or record.why == DONE:
                        record.turn(GroupState.FINISHED, at)
            case kind if kind in _TURNS and event.replica_id:
                self._record(event.replica_id).turn(_TURNS[kind], at, event.evidence)

    def agree(self, states: dict[str, GroupState], at: float) -> None:
        """`states`: of every group that is connected, by the machine's word, which counts."""
        for name, state in states.items():
            record = self._record(name)
            if record.state is not state:
                record.turn(state, at)
                if state is GroupState.TRAINING:
                    self._is_back(name, at)

    def _record(self, name: str) -> GroupRecord:
        record = self.groups.get(name)
        if record is None:
            record = self.groups[name] = GroupRecord(name)
        return record

    def _quorum_changed(self, event: JobEvent) -> None:
        for member in event.joined:
            self._trains(member.rpartition("#")[0], event.at)
        if len(event.joined) == NAMES_MAX:  # the list is cut
            for record in self.groups.values():
                if record.state is GroupState.WAITING:
                    record.turn(GroupState.TRAINING, event.at)
        for member in event.left if event.round else ():
            name = member.rpartition("#")[0]
            record = self._record(name)
            record.step = event.step
            if record.state is GroupState.SILENT:  # the others have gone on without it
                record.turn(GroupState.FAILED, event.at, record.why)
            if name in self._open:
                self._open[name].went_on = event.evidence

    def _trains(self, name: str, at: float) -> None:
        self._record(name).turn(GroupState.TRAINING, at)
        self._is_back(name, at)

    def _is_back(self, name: str, at: float) -> None:
        incident = self._open.pop(name, None)
        if incident is not None:
            incident.back_after_s = at - incident.at

    def _member_failed(self, event: JobEvent) -> None:
        cause = event.cause.value if event.cause is not None else ""
        if cause == "left":
            return
        why = event.evidence or cause
        record = self._record(event.replica_id)
        record.turn(GroupState.FAILED if cause != "silent" else GroupState.SILENT, event.at, why)
        record.failure, record.failed_at, record.then, record.log, record.last_words = (
            why,
            event.at,
            "",
            "",
            "",
        )
        self._begin(Incident(event.at, event.replica_id, why))

    def _begin(self, incident: Incident) -> Incident:
        self._open[incident.group] = incident
        self.incidents.append(incident)
        return incident

    def _group_failed(self, event: JobEvent) -> None:
        """The agent's word: it knows more than the lighthouse saw."""
        name = event.replica_id
        record = self._record(name)
        incident = self._open.get(name) or self._begin(Incident(event.at, name, event.evidence))
        incident.cause, incident.then = event.evidence, event.action
        incident.log = f"{event.node}:{event.log}" if event.log else ""
        record.failure, record.failed_at, record.then = event.evidence, incident.at, event.action
        record.log, record.last_words = event.log, event.stacks
        record.host = event.node or record.host
        record.restarts, record.restarts_max = event.restarts, event.restarts_max
        # else it is on its way already
        if record.state in (GroupState.FAILED, GroupState.SILENT, GroupState.RUNNING):
            record.turn(
                GroupState.RESTARTING if event.is_restarted else GroupState.FAILED,
                event.at,
                event.evidence,
            )
            record.since = incident.at

    def _closed(self, event: JobEvent) -> None:
        record = self.groups.get(event.group)
        if record is not None and record.state in (
            GroupState.STARTING,
            GroupState.RUNNING,
            GroupState.RESTARTING,
        ):
            is_failure = "exit code" in event.evidence
            record.turn(
                GroupState.FAILED if is_failure else GroupState.FINISHED, event.at, event.evidence
            )
