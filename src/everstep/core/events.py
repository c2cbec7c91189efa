"""The events of a job, and the bounded, numbered log from which readers get them.

A reader gets every event once and in order. Its *cursor* is the log's id (the *stream*) and the
number of the last event that it has read. The log cannot continue from a cursor if the reader fell
too far behind, or if the lighthouse restarted. The reader then gets a RESYNC event with the current
state, so there is never a silent gap.

Events only inform their readers. The lighthouse controls members by messages (core/messages.py).
"""

import collections
import enum
import itertools
import re
from collections.abc import Iterable

import msgspec

from everstep.core.types import NAMES_MAX, Cause, FailureRound, Log, MemberId, Quorum

# `JobEvent.line` omits these fields.
_NOT_LOGGED = (
    "kind",
    "job_id",
    "cursor",
    "at",
    "replica_id",
    "incarnation",
    "members",
    "stacks",
    "snapshot",
)
_CURSOR = re.compile(r"(?P<stream>[0-9a-zA-Z_.-]{1,80})-(?P<number>\d{1,18})")


class EventKind(enum.StrEnum):
    """The type of a JobEvent. `everstep help event kinds` describes each value."""

    # The subscription cannot continue from its cursor. `evidence` has the reason, and `snapshot`
    # has the current state.
    RESYNC = "resync"
    # A lighthouse has begun to serve this job.
    LIGHTHOUSE_STARTED = "lighthouse-started"
    # A group has connected, and is waiting to join.
    MEMBER_WAITING = "member-waiting"
    # The first quorum has formed, after the job started or resumed from a checkpoint.
    JOB_FOUNDED = "job-founded"
    # Groups will join or leave at the next step boundary.
    QUORUM_PROPOSED = "quorum-proposed"
    # A new quorum has taken effect.
    QUORUM_CHANGED = "quorum-changed"
    # Failure handling has begun: the groups pause their step and report their progress.
    ROUND_OPENED = "round-opened"
    # A group appears to have failed. A later `quorum-changed` without the group confirms it.
    MEMBER_FAILED = "member-failed"
    # A group that appeared to have failed has responded.
    MEMBER_CLEARED = "member-cleared"
    # This incarnation of the group has been permanently removed from the quorum.
    MEMBER_EVICTED = "member-evicted"
    # The groups' weights differ. `evidence` says where, since when and why.
    REPLICAS_DIFFER = "replicas-differ"
    # A group is a straggler: the others wait for it in every step.
    GROUP_SLOW = "group-slow"
    # A group will leave at a step boundary.
    DRAIN_ASKED = "drain-asked"
    # A group has failed. `action` is what the launcher does next. `is_node_lost` is true if a node
    # was lost.
    GROUP_FAILED = "group-failed"
    # A group has left gracefully, without aborting a step.
    MEMBER_LEFT = "member-left"
    # No group holds the training state any more.
    HISTORY_LOST = "history-lost"
    # All groups have left.
    JOB_ENDED = "job-ended"
    # The nodes of `group` have agreed on their ranks. `members` lists them in rank order.
    RENDEZVOUS_COMPLETED = "rendezvous-completed"
    # A rendezvous round has ended. The event includes the reason.
    RENDEZVOUS_DISSOLVED = "rendezvous-dissolved"
    # Too few nodes joined before the timeout.
    RENDEZVOUS_FAILED = "rendezvous-failed"
    # A node has closed the rendezvous for all nodes.
    RENDEZVOUS_CLOSED = "rendezvous-closed"
    # `node` stopped responding after the rendezvous, and counts as lost. It is notified when it
    # reconnects.
    NODE_EVICTED = "node-evicted"
    # `node` has asked to be excluded, or has failed too often. It stays out until it is admitted.
    NODE_EXCLUDED = "node-excluded"
    # The operator has admitted an excluded node.
    NODE_ADMITTED = "node-admitted"

    # A group has started to fetch the state of `step` from `donors`.
    RECOVERY_STARTED = "recovery-started"
    # A recovery's connection failed. This is sent the first time, and whenever `retries` doubles.
    RECOVERY_RETRIED = "recovery-retried"
    # A chunk failed its checksum, and is fetched again. The event repeats when `digest_errors`
    # doubles.
    RECOVERY_DIGEST_ERROR = "recovery-digest-error"
    # A recovery has ended. `outcome` is `done`, `failed` or `cut-short`.
    RECOVERY_ENDED = "recovery-ended"

    # `rank` on `node` may be hung: it has used `--ft-suspect-share` of its timeout.
    RANK_SUSPECTED = "rank-suspected"
    # A suspected rank has made progress.
    RANK_CLEARED = "rank-cleared"
    # A rank has exceeded its timeout, and is being killed. `culprit` is the rank that the others
    # wait for.
    RANK_HUNG = "rank-hung"


class JobEvent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """One entry of a job's event log. A field that does not apply to the event keeps its default.

    `cursor` continues a subscription after this event. `at` is the Unix time on the lighthouse's
    clock, and is meant for display. `member` identifies the group, as `replica_id#incarnation`.
    `cause` and `evidence` explain a failure.
    """

    kind: EventKind
    job_id: str = ""
    cursor: str = ""
    at: float = 0.0
    replica_id: str = ""
    incarnation: int = 0
    quorum_id: str = ""
    # The id of a failure round or, in an event of a rendezvous, of a rendezvous round.
    round: str = ""
    cause: Cause | None = None
    evidence: str = ""
    # The number of members of the quorum.
    member_count: int = 0
    # The quorum's members in rank order, as `replica_id#incarnation`. This list, `joined` and
    # `left` are cut after NAMES_MAX names.
    members: tuple[str, ...] = ()
    joined: tuple[str, ...] = ()
    left: tuple[str, ...] = ()
    step: int | None = None
    # In QUORUM_CHANGED: what the failure round has decided for `step`. In GROUP_FAILED: what the
    # agent does next, such as "restart 2 of 10".
    action: str = ""
    snapshot: dict[str, object] | None = None
    # An event of a rendezvous is about this group and this node.
    group: str = ""
    node: str = ""
    # The rank is written as `rank 3`, or as `rank 3 of group g`.
    rank: str = ""
    # The named section of the rank's script that has passed its timeout.
    section: str = ""
    # How long that section has been open or, without a section, how long the rank seems to hang.
    age_s: float = 0.0
    # The rank that the node's other ranks wait for, or "" if it is unknown.
    culprit: str = ""
    # These ranks wait for the culprit.
    waiting: tuple[str, ...] = ()
    # The rank's stacks, or in GROUP_FAILED the worker's traceback or end of stderr. May be cut.
    stacks: str = ""
    # The fields from here to `outcome` describe a recovery, in which a member fetches the live
    # state. `donors` are the members that are still sending the state.
    donors: tuple[str, ...] = ()
    done_bytes: int = 0
    total_bytes: int = 0
    # This much time has passed since the recovery began.
    seconds: float = 0.0
    retries: int = 0
    digest_errors: int = 0
    transport: str = ""
    outcome: str = ""
    # The agent of the failed group starts it again soon.
    is_restarted: bool = False
    # How often the group has been restarted. `restarts_max` is the limit of that number, or 0.
    restarts: int = 0
    restarts_max: int = 0
    # The group's failed worker wrote to this file on `node`.
    log: str = ""
    # In RENDEZVOUS_CLOSED: the group is no longer restarted, and its agents end with this code.
    exit_code: int | None = None
    # In GROUP_FAILED: a node is gone, which `node` names if that is known. No agent reports this.
    is_node_lost: bool = False

    @property
    def member(self) -> str:
        return f"{self.replica_id}#{self.incarnation}" if self.replica_id else ""

    @property
    def line(self) -> Log:
        """The event as a line of the lighthouse's log."""
        fields: dict[str, object] = {}
        if self.replica_id:
            fields["member"] = self.member
        for name, value in msgspec.to_builtins(self).items():
            if name not in _NOT_LOGGED:
                fields[name] = ",".join(value) if isinstance(value, tuple) else value
        return Log(self.kind.value.replace("-", " "), fields)


class Publish(msgspec.Struct, frozen=True):
    """Append this to the job's event log."""

    event: JobEvent


def of_member(
    kind: EventKind,
    member: MemberId,
    *,
    quorum: Quorum | None = None,
    cause: Cause | None = None,
    evidence: str = "",
) -> Publish:
    """Return a request to append an event about one member to the job's log."""
    event = JobEvent(
        kind=kind,
        replica_id=member.replica_id,
        incarnation=member.incarnation,
        quorum_id=str(quorum.id) if quorum is not None else "",
        cause=cause,
        evidence=evidence,
    )
    return Publish(event)


def of_quorum(
    kind: EventKind,
    quorum: Quorum,
    before: Quorum | None,
    *,
    round_id: FailureRound | None = None,
    step: int | None = None,
    action: str = "",
    evidence: str = "",
) -> Publish:
    """Return a request to append an event about `quorum` and how it differs from `before`."""
    joined = (m for m in quorum.member_ids if before is None or not before.is_member(m))
    old_members = before.member_ids if before is not None else ()
    left = (m for m in old_members if not quorum.is_member(m))
    event = JobEvent(
        kind=kind,
        quorum_id=str(quorum.id),
        round=str(round_id) if round_id is not None else "",
        member_count=len(quorum.members),
        members=quorum.first_names,
        joined=_names(joined),
        left=_names(left),
        step=step,
        action=action,
        evidence=evidence,
    )
    return Publish(event)


def _names(members: Iterable[MemberId]) -> tuple[str, ...]:
    return tuple(str(m) for m in itertools.islice(members, NAMES_MAX))


class EventLog:
    """Keeps the newest `kept_max` events of a job.

    `stream` is new each time a lighthouse begins to serve the job, so older cursors do not match.
    """

    def __init__(self, job_id: str, stream: str, kept_max: int) -> None:
        self._job_id = job_id
        self._stream = stream
        self._events: collections.deque[JobEvent] = collections.deque(maxlen=kept_max)
        self._last_number = 0

    @property
    def cursor(self) -> str:
        """The cursor of a reader that has read everything."""
        return f"{self._stream}-{self._last_number}"

    @property
    def oldest_cursor(self) -> str:
        """The cursor of a reader that has read none of the events that are kept."""
        return f"{self._stream}-{self._last_number - len(self._events)}"

    def append(self, event: JobEvent, at: float) -> JobEvent:
        self._last_number += 1
        entry = msgspec.structs.replace(
            event, job_id=self._job_id, cursor=self.cursor, at=round(at, 6)
        )
        self._events.append(entry)
        return entry

    def after(self, cursor: str, count_max: int) -> list[JobEvent] | None:
        """Return the events after `cursor`, oldest first, or None if the log cannot continue it."""
        match = _CURSOR.fullmatch(cursor)
        if match is None or match["stream"] != self._stream:
            return None
        unread = self._last_number - int(match["number"])
        if not 0 <= unread <= len(self._events):
            return None
        start = len(self._events) - unread
        return list(itertools.islice(self._events, start, start + count_max))

    def resync(self, why: str, snapshot: dict[str, object], at: float) -> JobEvent:
        """Return the event for a reader whose cursor cannot be continued. The log does not keep it.

        It has the current state, and the cursor from which the reader resumes.
        """
        return JobEvent(
            kind=EventKind.RESYNC,
            job_id=self._job_id,
            cursor=self.cursor,
            at=round(at, 6),
            evidence=why,
            snapshot=snapshot,
        )
