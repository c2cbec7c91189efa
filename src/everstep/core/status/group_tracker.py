"""Follows a job's events, and keeps each replica group's state, timeline and failures.

The dashboard and the commands `status`, `top` and `why` show this. The events do not tell
everything: after a restart of the lighthouse, no event lists the existing members. So call
`GroupTracker.reconcile` with the lighthouse's current state before showing the records.

In a job without replica groups, all workers count as one group, named WORLD.
"""

import collections
import enum
import math
from collections.abc import Collection, Mapping

import msgspec

from everstep.core.events import EventKind, JobEvent
from everstep.core.job_mode import WORLD
from everstep.core.messages import LEFT_WITH_ERROR, LEFT_WITHOUT_ERROR
from everstep.core.pause import how_others_continued
from everstep.core.recovery import RecoveryOutcome
from everstep.core.status.incidents import Incident, Reason
from everstep.core.types import NAMES_MAX, BoundedDict, Cause

GROUPS_MAX = 10_000
INCIDENTS_MAX = 200
# A group's timeline keeps this many changes of its state.
TIMELINE_MAX = 60
# Failures of a group are "in a row" if they are at most this far apart. That allows for the longest
# pause before a restart, and for a start that takes as long again.
IN_A_ROW_WITHIN_S = 3600.0


class GroupState(enum.StrEnum):
    """The state of a replica group, in one word."""

    TRAINING = "training"
    # The group fetches the live state from its peers.
    RECOVERING = "recovering"
    # The group is ready, and has not been let in yet.
    WAITING = "waiting"
    # The group trains on other weights than the job's. The operator must choose which to keep.
    SPLIT_BRAIN = "rival"
    # The group's processes run, but its first step has not begun.
    STARTING = "starting"
    # The workers run a script without a Manager, so nothing is known of it but perhaps its steps.
    RUNNING = "running"
    # Nothing is heard of the group. The others are about to continue without it.
    SILENT = "silent"
    # The group has failed, and no agent has announced a restart.
    FAILED = "failed"
    # The group has failed, and its agent starts it again.
    RESTARTING = "restarting"
    # The workers restart for another reason than a failure, such as a rollback.
    PLANNED_RESTART = "planned restart"
    # The group leaves at the next step boundary.
    LEAVING = "leaving"
    # The group has left on purpose.
    LEFT = "left"
    FINISHED = "finished"


# A group in one of these states needs nobody's attention.
WELL_STATES = (GroupState.TRAINING, GroupState.RUNNING, GroupState.FINISHED, GroupState.LEFT)
# These events do nothing but put their group into another state.
_STATE_AFTER = {
    EventKind.MEMBER_WAITING: GroupState.WAITING,
    EventKind.DRAIN_ASKED: GroupState.LEAVING,
}
# A group in one of these states has dropped out of the training.
_DOWN_STATES = (GroupState.FAILED, GroupState.RESTARTING, GroupState.LEFT, GroupState.SILENT)
# No other group takes the place of a group in one of these states.
_SETTLED_STATES = (GroupState.TRAINING, GroupState.RUNNING, GroupState.FINISHED)
# A group in one of these states takes part in the quorum.
_MEMBER_STATES = (GroupState.TRAINING, GroupState.RECOVERING, GroupState.LEAVING)
# A group in one of these states has workers that are to join, and is no member.
_STARTING_STATES = (GroupState.STARTING, GroupState.PLANNED_RESTART)
# A group that is first seen in one of these states is new to the job.
_ARRIVING_STATES = (GroupState.STARTING, GroupState.WAITING, GroupState.RECOVERING)


class GroupRecord(msgspec.Struct):
    """What is known of one group, over all its processes.

    Times are Unix times, as in the events.
    """

    name: str
    state: GroupState = GroupState.STARTING
    since: float = 0.0
    # Why the group is in this state, if an event said so.
    why: str = ""
    # The group's last failure. The fields from here to `step` describe that failure.
    failure: str = ""
    failed_at: float = 0.0
    # What the group's agent does about the failure, such as "restart 2 of 10".
    agent_action: str = ""
    host: str = ""
    # The path of the failed worker's log on `host`.
    log: str = ""
    # The worker's traceback, or else the end of its stderr.
    last_words: str = ""
    # The step that the group had reached, or else at which the others continued without it.
    step: int | None = None
    # The failure is that the group is stuck. It waits as a joiner, until it wakes up or is killed.
    is_left_behind: bool = False
    # This lighthouse has seen the group come to the job, and the group has not trained yet.
    is_newcomer: bool = False
    # When the last round of the group's rendezvous ended, as it does when a node is lost.
    dissolved_at: float = 0.0
    # Why that round ended. This is "" once the next one is complete.
    why_dissolved: str = ""
    # The group's latest rendezvous round that this lighthouse has completed, when that was, and its
    # number of nodes.
    round: str = ""
    launched_at: float = 0.0
    nodes: int = 0
    restarts: int = 0
    restarts_max: int = 0
    # The agent has reported this many failures in a row, the first of them at `failing_since`.
    failures_in_a_row: int = 0
    failing_since: float = 0.0
    last_reported_at: float = -math.inf
    # The group's timeline: when it entered which state.
    timeline: collections.deque[tuple[float, GroupState]] = msgspec.field(
        default_factory=lambda: collections.deque(maxlen=TIMELINE_MAX)
    )

    def enter(self, state: GroupState, at: float, why: str = "") -> None:
        """Put the group into this state. The timeline grows only if the state is a new one."""
        self.why = why
        if not self.timeline or state is GroupState.TRAINING:
            self.is_newcomer = state in _ARRIVING_STATES
        if state is not self.state or not self.timeline:
            self.state = state
            self.since = at
            self.timeline.append((at, state))


class Resumed(msgspec.Struct, frozen=True):
    """A restart of the whole job, after all its groups had died."""

    at: float
    # The step at which the job began again, or None for a script without a Manager.
    step: int | None


class GroupTracker:
    """The records of a job's groups, and its latest incidents.

    Pass every event of the job to `record_event`, in order. Most events cost O(groups named).
    """

    def __init__(self) -> None:
        self.groups: dict[str, GroupRecord] = BoundedDict(GROUPS_MAX)
        self.incidents: collections.deque[Incident] = collections.deque(maxlen=INCIDENTS_MAX)
        self.incident_count = 0
        # These are the incidents of the groups that are not back yet.
        self._open_incidents: dict[str, Incident] = {}
        # The times at which new groups have begun to train, while they may still replace another.
        self._arrivals: collections.deque[float] = collections.deque(maxlen=GROUPS_MAX)
        self._replaced: collections.deque[str] = collections.deque(maxlen=GROUPS_MAX)
        # The time of the first event. This lighthouse knows nothing of earlier incidents.
        self.began_at = 0.0
        self.resumed: Resumed | None = None
        self.failures = 0
        # This many of the failures were the loss of one node, or of several together.
        self.node_failures = 0
        # The incidents of the groups that are in the quorum again, and may yet fetch the state.
        self._rejoining: dict[str, Incident] = BoundedDict(GROUPS_MAX)
        # When the current history began, if this lighthouse has seen that.
        self.history_started_at = 0.0
        # Every group that held the trained weights has died, and no new history has begun yet.
        self._is_history_lost = False
        # The last member to leave the latest history has done so because of an error.
        self.has_ended_in_error = False

    def record_event(self, event: JobEvent) -> None:
        at = event.at
        self.began_at = self.began_at or at
        match event.kind:
            case EventKind.JOB_FOUNDED:
                self.history_started_at = at
                self.has_ended_in_error = False
                if self._is_history_lost:
                    self.resumed = Resumed(at, event.step or 0)
                self._is_history_lost = False
                self._on_quorum_changed(event)
            case EventKind.QUORUM_CHANGED:
                self._on_quorum_changed(event)
            case EventKind.HISTORY_LOST:
                # The event names no quorum if the operator has discarded the weights on purpose.
                is_discarded = not event.quorum_id
                self._is_history_lost = not is_discarded
                for record in self.groups.values() if is_discarded else ():
                    if record.state in _MEMBER_STATES:
                        record.enter(GroupState.PLANNED_RESTART, at)
            case EventKind.MEMBER_LEFT:
                self.has_ended_in_error = event.evidence in LEFT_WITH_ERROR
                if self.has_ended_in_error:
                    self._on_member_failed(event)
                else:
                    self._record_of(event.replica_id).enter(GroupState.LEFT, at, event.evidence)
            case EventKind.MEMBER_FAILED:
                self._on_member_failed(event)
            case EventKind.GROUP_FAILED if event.is_node_lost and event.node:
                self._on_node_lost(event)
            case EventKind.GROUP_FAILED:
                self._on_group_failed(event)
            case EventKind.RECOVERY_ENDED:
                if event.outcome == RecoveryOutcome.DONE.word:
                    self._note_training(event.replica_id, at)
                    if incident := self._rejoining.pop(event.replica_id, None):
                        incident.back_after_s = at - incident.at
            case EventKind.RECOVERY_STARTED:
                self._record_of(event.replica_id).enter(GroupState.RECOVERING, at, event.evidence)
                if incident := self._rejoining.get(event.replica_id):
                    incident.back_after_s = None
            case EventKind.MEMBER_CLEARED:
                self._record_of(event.replica_id).enter(GroupState.TRAINING, at, event.evidence)
                self._note_rejoin(event.replica_id, at)
                self._rejoining.pop(event.replica_id, None)
            case EventKind.RENDEZVOUS_COMPLETED:
                self._on_rendezvous_completed(event)
            case EventKind.RENDEZVOUS_DISSOLVED if event.group in self.groups:
                record = self.groups[event.group]
                record.dissolved_at = at
                record.why_dissolved = event.evidence
                record.nodes = record.nodes or event.member_count
            case EventKind.RENDEZVOUS_CLOSED:
                self._on_rendezvous_closed(event)
            case EventKind.JOB_ENDED:
                for record in self.groups.values():
                    # The groups that were still there have finished. So has a group that left
                    # earlier without an error, since it had reached the end of its script.
                    if record.state not in _DOWN_STATES or record.why == LEFT_WITHOUT_ERROR:
                        record.enter(GroupState.FINISHED, at)
            case kind if kind in _STATE_AFTER and event.replica_id:
                self._record_of(event.replica_id).enter(_STATE_AFTER[kind], at, event.evidence)

    def note_pauses(self, pauses: Mapping[str, float]) -> None:
        """Add the survivors' pauses, by failure round. Each is known only after its event."""
        for incident in self.incidents:
            if incident.round in pauses:
                incident.pause_s = pauses[incident.round]
                incident.about_others = how_others_continued(incident.pause_s)

    def note_restart(self, name: str, at: float, reason: Reason) -> None:
        """Note a restart that an operator has ordered. No event reports it."""
        self._list_incident(Incident(at, name, cause="", reason=reason))

    def reconcile(self, states: dict[str, GroupState], at: float) -> None:
        """Set the groups' states to the lighthouse's current ones, which override the events."""
        for name, state in states.items():
            record = self._record_of(name)
            if record.state is not state:
                record.enter(state, at)
                if state in (GroupState.TRAINING, GroupState.RUNNING):
                    self._note_rejoin(name, at)

    def forget_replaced(self, announced: int, needed: Collection[str]) -> None:
        """Forget one group that is gone for each new group that has begun to train after it.

        A replacement may have a new name, and the status must not list the old group as missing
        forever. Up to the `announced` number of groups, a new group replaces none. The groups in
        `needed` are not known to be gone. Incidents are not forgotten.
        """
        groups = [record for record in self.groups.values() if record.name]
        surplus = len(groups) - announced
        idle = [record for record in groups if record.state not in _SETTLED_STATES]
        # Failed groups are replaced first, since the job does not miss those that have left.
        idle.sort(key=lambda record: (record.state is GroupState.LEFT, record.since))
        arrivals = list(self._arrivals)
        self._arrivals.clear()
        for arrived_at in arrivals:
            if surplus <= 0:
                break
            earlier = [r for r in idle if r.since <= arrived_at and r.name in self.groups]
            down = [record for record in earlier if record.name not in needed]
            if any(r.state is GroupState.FAILED and r.name in needed for r in earlier):
                down = [record for record in down if record.state is not GroupState.LEFT]
            # Groups that have never trained were earlier tries to fill the same place.
            tries = [record for record in down if record.is_newcomer]
            holder = [record for record in down if not record.is_newcomer][:1]
            for record in (*holder, *tries)[:surplus]:
                del self.groups[record.name]
                self._open_incidents.pop(record.name, None)
                self._replaced.append(record.name)
                surplus -= 1
            if not holder and len(down) < len(earlier):
                # The connections of a dead node stay open for some seconds, so look again later.
                self._arrivals.append(arrived_at)

    def take_replaced(self) -> list[str]:
        """Return the names of the groups that were forgotten since the last call."""
        names = list(self._replaced)
        self._replaced.clear()
        return names

    def _record_of(self, name: str) -> GroupRecord:
        record = self.groups.get(name)
        if record is None:
            record = self.groups[name] = GroupRecord(name)
        return record

    def _on_quorum_changed(self, event: JobEvent) -> None:
        """Mark joined groups as training. Record the step at which failed groups were evicted."""
        for member in event.joined:
            self._note_training(_group_of(member), event.at)
        if len(event.joined) == NAMES_MAX:
            # The event's list was cut, so every waiting group is taken to have joined.
            for record in self.groups.values():
                if record.state is GroupState.WAITING:
                    self._note_training(record.name, event.at)
        if not event.round:
            # Without a failure round, members have left only on purpose.
            return
        for member in event.left:
            name = _group_of(member)
            record = self._record_of(name)
            record.step = event.step
            if record.state is GroupState.SILENT:
                # The others have now continued without the silent group.
                record.enter(GroupState.FAILED, event.at, record.why)
            if name in self._open_incidents:
                self._open_incidents[name].about_others = event.evidence
                self._open_incidents[name].round = event.round

    def _note_training(self, name: str, at: float) -> None:
        record = self._record_of(name)
        if record.is_newcomer or not record.timeline:
            self._arrivals.append(at)
        record.enter(GroupState.TRAINING, at)
        self._note_rejoin(name, at)

    def _note_rejoin(self, name: str, at: float) -> None:
        self._record_of(name).is_left_behind = False
        self._record_of(name).step = None
        incident = self._open_incidents.pop(name, None)
        if incident is not None and name != WORLD:
            incident.back_after_s = at - incident.at
            self._rejoining[name] = incident

    def _on_member_failed(self, event: JobEvent) -> None:
        """Record a failure as the lighthouse sees it, such as a closed connection or silence."""
        if event.cause is Cause.LEFT:
            return
        why = event.evidence or (event.cause.value if event.cause is not None else "")
        state = GroupState.SILENT if event.cause is Cause.SILENT else GroupState.FAILED
        record = self._record_of(event.replica_id)
        record.enter(state, event.at, why)
        record.failure = why
        record.is_left_behind = event.cause is Cause.STUCK
        record.failed_at = event.at
        record.agent_action = ""
        record.log = ""
        record.last_words = ""
        self._add_incident(Incident(event.at, event.replica_id, why))

    def _add_incident(self, incident: Incident) -> Incident:
        self.failures += 1
        self._rejoining.pop(incident.group, None)
        self._open_incidents[incident.group] = incident
        self._list_incident(incident)
        return incident

    def _list_incident(self, incident: Incident) -> None:
        self.incident_count += 1
        incident.number = self.incident_count
        if incident.group == WORLD and WORLD in self.groups:
            incident.ended_round = self.groups[WORLD].round
        self.incidents.append(incident)

    def _incident_of(self, record: GroupRecord, report: JobEvent) -> Incident:
        """Return the incident that this report is about, and add it if it is new.

        The lighthouse may have seen the failure first, and each of the group's nodes may report it.
        """
        incident = self._open_incidents.get(record.name)
        if incident is None:
            return self._add_incident(Incident(report.at, record.name, report.evidence))
        if incident.reported_round and report.round:
            is_new = report.round != incident.reported_round
        else:
            is_reported = incident.reported_round is not None or incident.is_node_lost
            is_new = is_reported and record.launched_at > max(incident.at, record.last_reported_at)
        if is_new:
            return self._add_incident(Incident(report.at, record.name, report.evidence))
        return incident

    def _on_group_failed(self, event: JobEvent) -> None:
        """Add the agent's report of a failure, which knows more than the lighthouse saw."""
        record = self._record_of(event.replica_id)
        earlier = self._open_incidents.get(record.name)
        incident = self._incident_of(record, event)
        incident.reported_round = event.round or incident.reported_round or ""
        if event.is_node_lost:
            self._blame_node(incident)
        # Workers that fail after the loss of a node have only lost their peers.
        if not incident.named_nodes:
            incident.cause = event.evidence
        incident.agent_action = event.action
        incident.log = f"{event.node}:{event.log}" if event.log else ""
        if event.at > record.last_reported_at + IN_A_ROW_WITHIN_S:
            record.failures_in_a_row = 0
            record.failing_since = event.at
        record.failures_in_a_row += 1
        record.last_reported_at = event.at
        record.failure = incident.whole_cause
        record.failed_at = incident.at
        record.agent_action = event.action
        record.log = event.log
        # In this kind of event, `stacks` holds the worker's traceback or the end of its stderr.
        record.last_words = event.stacks
        incident.last_words = event.stacks or incident.last_words
        record.host = event.node or record.host
        record.step = event.step or record.step
        # The report of a lost node comes from no agent, and has no count.
        if event.action:
            record.restarts = event.restarts
            record.restarts_max = event.restarts_max
        # The group may be on its way back by now. In that case, its state does not change.
        is_down = record.state in (GroupState.FAILED, GroupState.SILENT, GroupState.RUNNING)
        has_failed_to_start = incident is not earlier and record.state in _STARTING_STATES
        if is_down or has_failed_to_start or record.is_left_behind:
            record.is_left_behind = False
            state = GroupState.RESTARTING if event.is_restarted else GroupState.FAILED
            record.enter(state, event.at, event.evidence)
            # Count from the failure itself, which the lighthouse may have seen before this report.
            record.since = incident.at

    def _on_node_lost(self, event: JobEvent) -> None:
        """Name the node whose loss is the cause of the group's failure."""
        name = event.replica_id
        record = self._record_of(name)
        if name not in self._open_incidents and record.state is GroupState.TRAINING:
            # The group's processes decide when it fails, and a later event tells of that.
            return
        incident = self._incident_of(record, event)
        self._blame_node(incident)
        if not incident.named_nodes:
            incident.cause = event.evidence
        incident.named_nodes += 1
        incident.agent_action = event.action
        record.failure = incident.whole_cause
        record.failed_at = incident.at
        record.log = ""
        record.last_words = ""
        if event.is_restarted and (name == WORLD or record.state is GroupState.RUNNING):
            record.agent_action = event.action
            record.enter(GroupState.RESTARTING, event.at, event.evidence)

    def _blame_node(self, incident: Incident) -> None:
        if not incident.is_node_lost:
            incident.is_node_lost = True
            self.node_failures += 1

    def _on_rendezvous_completed(self, event: JobEvent) -> None:
        """Note that the group's nodes have met, and now start their workers."""
        is_replica_group = event.group != WORLD
        record = self._record_of(event.group)
        if not is_replica_group:
            self._note_relaunch(record, event)
        record.round = event.round
        record.launched_at = event.at
        record.nodes = event.member_count
        record.why_dissolved = ""
        if record.state is not GroupState.TRAINING:
            record.enter(GroupState.STARTING if is_replica_group else GroupState.RUNNING, event.at)
        # In a job without replica groups, a new round after a failure restarts the whole job.
        if not is_replica_group and event.group in self._open_incidents:
            self.resumed = Resumed(event.at, step=None)
            self._note_rejoin(event.group, event.at)

    def _note_relaunch(self, world: GroupRecord, event: JobEvent) -> None:
        """Tie a new round of all workers to its incident. Add one if nothing explains the round."""
        last = self.incidents[-1] if self.incidents else None
        is_resized = world.nodes not in (0, event.member_count)
        if last is None or last.group != WORLD or last.next_round:
            if world.state is not GroupState.RUNNING or not world.why_dissolved:
                return
            has_grown = is_resized and event.member_count > world.nodes
            reason = Reason.GROWTH if has_grown else Reason.REQUEST
            last = Incident(world.dissolved_at, WORLD, world.why_dissolved, reason)
            self._list_incident(last)
        last.next_round = event.round
        if is_resized:
            last.resize = (world.nodes, event.member_count)

    def _on_rendezvous_closed(self, event: JobEvent) -> None:
        """Note the end of a group that is not a member. The quorum's events cover members."""
        record = self.groups.get(event.group)
        ended_by_closing = (*_STARTING_STATES, GroupState.RUNNING, GroupState.RESTARTING)
        if record is not None and record.state in ended_by_closing:
            # The event has an exit code only if the group is no longer restarted.
            state = GroupState.FINISHED if event.exit_code is None else GroupState.FAILED
            record.enter(state, event.at, event.evidence)


def _group_of(member: str) -> str:
    """Return the group's name from "GROUP#INCARNATION", which is how events name a member."""
    return member.rpartition("#")[0]
