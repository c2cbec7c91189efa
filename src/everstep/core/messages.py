"""All messages between members and the lighthouse.

Messages are tagged MessagePack maps. A receiver ignores unknown keys, and a key that is added later needs a default.
A lighthouse serves workers and agents of the release before it and of the one after it. So a release
raises PROTOCOL_VERSION by one at most, and sends a new kind of message, or a new value of an enum,
only to a peer whose version knows it.
"""

import enum
from typing import TYPE_CHECKING

import msgspec

from everstep.core.branches import Branch, Gap
from everstep.core.recovery import RecoveryReport
from everstep.core.rendezvous.node_messages import ToNode
from everstep.core.status.ledger import JobTime, Spent
from everstep.core.types import (
    NO_ROUND,
    Action,
    FailureRound,
    Interval,
    Lineage,
    Member,
    MemberId,
    Quorum,
    QuorumId,
    RefusalCode,
    Report,
    Seconds,
    in_rank_order,
)

if TYPE_CHECKING:
    from everstep.core.status.events import JobEvent

PROTOCOL_VERSION = 5


def speak_together(one: int, other: int) -> bool:
    """Say whether two ends of a link with these protocol versions understand each other."""
    return abs(one - other) <= 1


class Cause(str, enum.Enum):
    """The evidence that a member failed."""

    PROCESS_EXITED = "process-exited"  # the agent that started it says so; conclusive
    LINK_CLOSED = "link-closed"  # without Goodbye, and not open again within the grace
    SILENT = "silent"  # nothing heard on an open link for the heartbeat timeout
    SUPERSEDED = "superseded"  # a newer incarnation of it said Hello
    LEFT = "left"  # said Goodbye while the others go on
    COLLECTIVE_FAILED = "collective-failed"  # a member said Failed; nobody need have died
    NO_READY = "no-ready"  # it did not answer a round within the heartbeat timeout
    # two members cannot reach each other, though both reach the lighthouse
    BROKEN_PATH = "broken-path"
    STUCK = "stuck"  # its training thread stands still while the others wait for it
    WARMING_UP = "warming-up"  # its first steps take long; it joins again when they are done
    DIVERGED = "diverged"  # its weights are not those of the other members
    CONTRADICTORY = "contradictory"  # what it says cannot be, by what most others say
    OUT_OF_STEP = "out-of-step"  # it (re)connected in a state that only a round can mend


class Activity(enum.IntEnum):
    """What a member's training thread is doing."""

    STARTING = 0  # not a member yet
    COMPUTING = 1  # the script runs: forward, backward, optimizer, data
    WAITING = 2  # for a collective, or for a decision: for somebody else
    RECOVERING = 3  # fetching live state
    # the script runs forward passes in eval mode; the last one began `activity_s` ago
    EVALUATING = 4


OF_THE_SCRIPT = (Activity.COMPUTING, Activity.EVALUATING)
# What its computing time goes to, besides the script's own sections.
LOADING, MODEL, EVALUATION = "loading data", "the forward and backward pass", "evaluation"
BETWEEN = "the script's own code between steps"


class MembersChange(msgspec.Struct, frozen=True, array_like=True):
    """A member list: whole if `base` is None, else the difference from the list of the quorum `base`."""

    base: QuorumId | None
    removed: tuple[MemberId, ...]
    added: tuple[Member, ...]
    store: str = ""


# ---- member to lighthouse


class Hello(msgspec.Struct, frozen=True, tag="hello"):
    """First message on every new link: everything that the member knows about itself.

    `report.member.incarnation` is 0 in a new process; Welcome assigns one.
    """

    report: Report
    nonce: str  # names the process: two live processes with one replica_id differ here
    store: str = ""
    recovery: str = ""
    lighthouse: str = ""  # identity that Welcome told it; "" in a fresh process
    expected_replicas: int = 0  # how many groups the first step waits for; 0: not known
    min_replicas: int = 1
    init_sync: bool = True
    start_step: int = 0  # the step a fresh process starts from (a checkpoint on disk)
    # the processes of its ranks, in order, as their agents name them; "": no agent
    workers: tuple[str, ...] = ()
    # its own, whole, where the lighthouse has refused it as a stranger
    quorum: Quorum | None = None
    # of its quorum: named by a failed collective, or victims of an undecided round
    gone: tuple[MemberId, ...] = ()
    script: str = ""  # the file name of what it runs; "": not known
    gaps: tuple[Gap, ...] = ()  # as the last Welcome told them
    # the first groups of its quorum, or of the newest that it has heard of: they may hold state
    peers: tuple[str, ...] = ()
    round: FailureRound = NO_ROUND  # the newest that it has answered; it ignores older ones
    # The releases of Everstep that its ranks run, sorted, each once. Release 0.2.0 names none.
    releases: tuple[str, ...] = ()
    # It sets how long the group stays for a successor, if an operator drains it as the last one.
    drain_grace_s: Seconds = 0.0


class Ready(msgspec.Struct, frozen=True, tag="ready"):
    """Answer to a Notice: the member is frozen for this round, and this is its state."""

    round: FailureRound
    report: Report


class Adopted(msgspec.Struct, frozen=True, tag="adopted"):
    """A vote has made this proposal the member's quorum."""

    quorum_id: QuorumId


class Failed(msgspec.Struct, frozen=True, tag="failed"):
    """A collective of this quorum failed. `peer` is the member that the error names, if any."""

    quorum_id: QuorumId
    peer: MemberId | None = None
    detail: str = ""
    is_unreachable: bool = False  # nothing came back from its host; not: it closed the connection


class Diverged(msgspec.Struct, frozen=True, tag="diverged"):
    """The members' weights differ; `detail` says where. `is_odd`: the sender's do, and it has dropped its state."""

    quorum_id: QuorumId
    detail: str
    is_odd: bool = False


class Heartbeat(msgspec.Struct, frozen=True, tag="heartbeat"):
    """The member lives; how far it is, and what its training thread is doing."""

    step: int = 0
    phase: int = 0
    activity: Activity = Activity.STARTING
    activity_s: Seconds = 0.0  # since the training thread last moved on
    section: str = ""  # the innermost that the script has open
    steps: int = 0  # committed in this process
    longest_s: Seconds = 0.0  # that it computed between two collectives lately
    computed_ms: dict[str, int] = {}  # in all, between its waits for others, by what the script did
    slowest_rank: int | None = None  # of a group of several: it loads its data for longest, say
    spent: Spent = Spent()  # where the training thread's time went
    recovery: RecoveryReport | None = None  # while it fetches live state, and a little longer
    job_time: JobTime = JobTime()
    saved_s_ago: Seconds = 0.0  # the newest checkpoint that this member knows of; 0: none
    loss: tuple[int, float] | None = None  # the last that the script has told, and after which step


class Drain(msgspec.Struct, frozen=True, tag="drain"):
    """The member asks to leave at a step boundary."""


DONE = "done"  # the reason of a Goodbye when the script has come to its end


class Goodbye(msgspec.Struct, frozen=True, tag="goodbye"):
    """The process ends; its link closes next."""

    reason: str = ""
    had_state: bool = False
    is_failure: bool = False  # by an exception: the others go on at once, while it cleans up


# ---- lighthouse to member


class Welcome(msgspec.Struct, frozen=True, tag="welcome"):
    """Answer to Hello: the member's id, and how often it must send heartbeats."""

    member: MemberId
    # identity of the job's memory there; a member that holds state accepts no other
    lighthouse: str
    heartbeat_interval_s: Interval
    min_replicas: int = 1
    gaps: tuple[Gap, ...] = ()  # the quorum ids that the job's record knows nothing of


class Waiting(msgspec.Struct, frozen=True, tag="waiting"):
    """There is nothing to do yet; `reason` is for the log."""

    reason: str
    is_warning: bool = False  # the member need not wait, but somebody has to act


class Proposal(msgspec.Struct, frozen=True, tag="proposal"):
    """The next quorum. It is adopted at a step boundary when all members vote for it: MIN(p) == MAX(p)."""

    quorum_id: QuorumId
    members: MembersChange


class Switch(msgspec.Struct, frozen=True, tag="switch"):
    """For a member without state: enter this quorum now. `founder` has the initial state of a new history."""

    quorum_id: QuorumId
    members: MembersChange
    founding: Lineage | None = None
    # None with `founding`: every member keeps its own initial state
    founder: MemberId | None = None


class Notice(msgspec.Struct, frozen=True, tag="notice"):
    """A failure round is open: freeze. `victims` and `cause` are for the log."""

    round: FailureRound
    victims: tuple[MemberId, ...] = ()
    cause: Cause = Cause.OUT_OF_STEP
    detail: str = ""


class Grant(msgspec.Struct, frozen=True, tag="grant"):
    """The decision of a round: the quorum of the survivors, and what becomes of the interrupted step."""

    round: FailureRound
    quorum_id: QuorumId
    members: MembersChange
    step: int  # T: the highest committed step among the survivors
    attempt: int  # K: the highest attempt among those at T
    action: Action


class Probe(msgspec.Struct, frozen=True, tag="probe"):
    """Asks for a heartbeat at once."""


class Refused(msgspec.Struct, frozen=True, tag="refused"):
    """The process is refused. After EVICTED it goes on as `incarnation`, without state; else it ends."""

    code: RefusalCode
    detail: str
    # whom it concerns: a newer incarnation on the same link ignores it
    member: MemberId | None = None
    incarnation: int = 0


ToLighthouse = Hello | Ready | Adopted | Failed | Diverged | Heartbeat | Drain | Goodbye
ToMember = Welcome | Waiting | Proposal | Switch | Notice | Grant | Probe | Refused


# ---- between machines and their shells


class LinkClosed(msgspec.Struct, frozen=True):
    """To a machine of the lighthouse."""

    link: int
    detail: str = ""


class Send(msgspec.Struct, frozen=True):
    """Send `message` on each of these links of the lighthouse. A member has one link: `()`."""

    message: ToLighthouse | ToMember
    links: tuple[int, ...] = ()


class SendToNodes(msgspec.Struct, frozen=True):
    """For a rendezvous: send `message` on each of these links."""

    message: ToNode
    links: tuple[int, ...]


class Sever(msgspec.Struct, frozen=True):
    """For a member: abort all collectives of the quorums up to this one, from any thread, at once."""

    up_to: QuorumId


class Exit(msgspec.Struct, frozen=True):
    """For a member whose training thread is stuck: print the stacks of all threads and end the process."""

    reason: str


class Close(msgspec.Struct, frozen=True):
    """Close this link once everything is sent."""

    link: int
    reason: str


class Persist(msgspec.Struct, frozen=True):
    """Store this record safely before sending any message that comes after it."""

    record: "JournalRecord"


class Log(msgspec.Struct, frozen=True):
    """One line for people: what changed, and why. `fields` are plain values."""

    event: str
    fields: dict[str, object]


class Publish(msgspec.Struct, frozen=True):
    """Append this to the job's event log."""

    event: "JobEvent"


class JournalRecord(msgspec.Struct, frozen=True):
    """Everything that the lighthouse must remember of a job. Each record replaces the previous one."""

    job_id: str
    lighthouse: str
    epoch: int
    incarnation_limit: int  # no incarnation above it was ever assigned
    history: str = ""
    current: Quorum | None = None
    proposals: tuple[Quorum, ...] = ()
    is_founding: bool = False  # `current` is the first quorum of its history
    ended: bool = False  # every member left on purpose
    # members of `current` that were asked to leave, and have not left yet
    leaving: tuple[MemberId, ...] = ()
    # the operator gave the members' state up, and the new history is not founded yet
    gives_up: bool = False
    # Groups that may hold state outside of `current`. Empty: somebody may, and nobody knows who.
    forgotten: tuple[str, ...] | None = None
    # the highest id ever issued: a member that knows a higher one proves this old
    newest: QuorumId = QuorumId(0, 0)
    # members' processes, by the names that agents know
    workers: tuple[tuple[MemberId, tuple[str, ...]], ...] = ()
    # The ids below `newest` that this record knows nothing of.
    gaps: tuple[Gap, ...] = ()
    # State that counts no more: the job has finished with it, or the operator has given it up.
    closed: tuple[Branch, ...] = ()
    # The step of the checkpoint that `history` began with.
    start_step: int = 0


class Tell(msgspec.Struct, frozen=True):
    """Within a replica group: the leader to every follower, or a follower to the leader (member/replica_events.py)."""

    message: object


Effect = Send | SendToNodes | Sever | Exit | Close | Persist | Log | Publish | Tell


def changed(new: Quorum, base: Quorum) -> MembersChange:
    """Describe `new` as its difference from `base`."""
    old = dict.fromkeys(base.members)
    now = dict.fromkeys(new.members)
    removed = tuple(m.id for m in base.members if m not in now)
    return MembersChange(base.id, removed, tuple(m for m in new.members if m not in old), new.store)


def whole(new: Quorum) -> MembersChange:
    return MembersChange(None, (), new.members, new.store)


def applied(change: MembersChange, quorum_id: QuorumId, base: Quorum | None) -> Quorum:
    """The quorum that `change` describes, given the list that it differs from."""
    removed = dict.fromkeys(change.removed)
    kept = [m for m in base.members if m.id not in removed] if base is not None else []
    added = dict.fromkeys(m.id for m in change.added)
    members = in_rank_order([*(m for m in kept if m.id not in added), *change.added])
    return Quorum(quorum_id, members, change.store)
