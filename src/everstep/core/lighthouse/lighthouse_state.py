"""The state of one job at the lighthouse: its settings, its connected processes, and what the journal stores."""

import dataclasses
from collections.abc import Iterable

import msgspec

from everstep.core.lighthouse.broken_paths import BrokenPaths
from everstep.core.lighthouse.failure_detector import FailureDetector
from everstep.core.messages import (
    Cause,
    Effect,
    Heartbeat,
    Hello,
    JournalRecord,
    MembersChange,
    Persist,
    Send,
    ToMember,
    changed,
    whole,
)
from everstep.core.types import (
    FailureRound,
    Member,
    MemberId,
    Newest,
    Quorum,
    QuorumId,
    Report,
    in_rank_order,
)

LISTS_KNOWN_MAX = 8
STUCK_KEPT_MAX = 1000
# reserved in the journal at a time, so that a start costs no write of its own
INCARNATIONS_RESERVED = 1000


class Peer(msgspec.Struct):
    """One process that said Hello. `link` is None while it is disconnected."""

    member: MemberId
    hello: Hello
    link: int | None
    # Whose member lists it has, or is being sent. Members keep more lists than we count on.
    known: dict[QuorumId, None] = msgspec.field(default_factory=lambda: Newest(LISTS_KNOWN_MAX))
    heartbeat: Heartbeat = Heartbeat()
    heard_at: float = 0.0
    leaving: bool = False  # said Goodbye
    unvouched: dict[str, None] = {}  # workers whose agents were asked

    @property
    def address(self) -> Member:
        return Member(self.member, self.hello.store, self.hello.recovery)


class Roster:
    """The processes that said Hello, by member and by link.

    Links deliver in order, so a peer knows what was sent before.
    """

    def __init__(self) -> None:
        self._by_member: dict[MemberId, Peer] = {}
        self._by_link: dict[int, Peer] = {}
        self.groups: dict[str, Peer] = {}  # the connected peers, by replica_id
        self._by_worker: dict[str, Peer] = {}

    def add(self, peer: Peer) -> None:
        self._by_member[peer.member] = peer
        self._by_worker.update(dict.fromkeys(filter(None, peer.hello.workers), peer))
        if peer.link is not None:
            self._by_link[peer.link] = peer
            self.groups[peer.member.replica_id] = peer

    def disconnect(self, link: int) -> Peer | None:
        peer = self._by_link.pop(link, None)
        if peer is not None:
            peer.link = None
            peer.known.clear()
            if self.groups.get(peer.member.replica_id) is peer:
                del self.groups[peer.member.replica_id]
        return peer

    def forget(self, member: MemberId) -> None:
        peer = self._by_member.pop(member, None)
        if peer is None:
            return
        for worker in peer.hello.workers:
            if self._by_worker.get(worker) is peer:
                del self._by_worker[worker]
        if peer.link is not None:
            self.disconnect(peer.link)

    def of(self, member: MemberId) -> Peer | None:
        return self._by_member.get(member)

    def on(self, link: int) -> Peer | None:
        return self._by_link.get(link)

    def peers(self) -> Iterable[Peer]:
        return self._by_member.values()

    def running_as(self, worker: str) -> Peer | None:
        """The latest peer that named this worker as its own."""
        return self._by_worker.get(worker)

    def is_replaced(self, member: MemberId) -> bool:
        """A newer process of its replica group is connected."""
        peer = self.groups.get(member.replica_id)
        return peer is not None and peer.member.incarnation > member.incarnation

    def is_connected(self, member: MemberId) -> bool:
        peer = self._by_member.get(member)
        return peer is not None and peer.link is not None

    def links_of(self, members: Iterable[MemberId]) -> tuple[int, ...]:
        peers = map(self._by_member.get, members)
        return tuple(peer.link for peer in peers if peer is not None and peer.link is not None)

    def send(self, message: ToMember, members: Iterable[MemberId]) -> list[Send]:
        """One message, encoded once, to those of `members` that are connected."""
        links = self.links_of(members)
        return [Send(message, links)] if links else []

    def unaware_of(self, quorum: Quorum) -> list[MemberId]:
        """Connected members of this quorum that were not sent its member list."""
        peers = (self._by_member.get(member) for member in quorum.member_ids)
        return [
            peer.member
            for peer in peers
            if peer and peer.link is not None and quorum.id not in peer.known
        ]

    def split_by_known(
        self, new: Quorum, base: Quorum | None, members: Iterable[MemberId]
    ) -> list[tuple[MembersChange, tuple[int, ...]]]:
        """The member list of `new` for each of `members`, with the links to send it to.

        Members that know `base` get the difference from it, others the whole list: at most two messages. Marks `new` as
        known.
        """
        having: list[int] = []
        lacking: list[int] = []
        for peer in map(self._by_member.get, members):
            if peer is not None and peer.link is not None:
                (having if base is not None and base.id in peer.known else lacking).append(
                    peer.link
                )
                peer.known[new.id] = None
        groups: list[tuple[MembersChange, tuple[int, ...]]] = []
        if having and base is not None:
            groups.append((changed(new, base), tuple(having)))
        if lacking:
            groups.append((whole(new), tuple(lacking)))
        return groups


@dataclasses.dataclass(frozen=True, kw_only=True)
class JobConfig:
    """Settings of one job at its lighthouse. Durations in seconds; identity and history are random names."""

    job_id: str
    lighthouse: str
    history: str
    min_replicas: int = 1
    join_timeout_s: float = 10.0
    heartbeat_interval_s: float = 0.5
    heartbeat_timeout_s: float = 2.0
    link_grace_s: float = 0.02
    leave_grace_s: float = 0.2
    stuck_timeout_s: float | None = None  # None: learned from the job's steps
    stuck_floor_s: float = 10.0
    stuck_initial_s: float = 300.0
    # between two proposals, for each member: who comes meanwhile shares the next one
    proposal_pause_s: float = 1e-4
    # that a member first stays out for which there is no path to another
    path_pause_s: float = 10.0
    # epochs begin above it after a restart; it grows with each start, as a clock does
    ids_above: int = 0
    # after a restart of the lighthouse: members have this long to connect again
    return_timeout_s: float = 10.0
    # the same for one that others say is gone: no less than a link's longest pause
    gone_return_timeout_s: float = 2.5


class OpenRound(msgspec.Struct):
    """One handling of a failure, from the first evidence to the Grant."""

    id: FailureRound
    deadline: float  # who has not answered then becomes a suspect
    opened_at: float
    missing: dict[MemberId, None]
    reports: dict[MemberId, Report] = {}
    reported_why: str = ""


class Stranger(msgspec.Struct, frozen=True):
    """A member that holds state which the journal does not know."""

    hello: Hello
    heard_at: float


class JobState:
    """The mutable state of one job, shared by the parts of the lighthouse's state machine. It only keeps records."""

    def __init__(
        self, config: JobConfig, record: JournalRecord | None, *, is_doubtful: bool = False
    ) -> None:
        """`is_doubtful`: newer records than this one may have been lost."""
        self.config = config
        self.roster = Roster()
        self.detector: FailureDetector[MemberId] = FailureDetector(
            heartbeat_timeout_s=config.heartbeat_timeout_s,
            link_grace_s=config.link_grace_s,
            ask_before_s=config.heartbeat_timeout_s / 2,
        )
        self.joiners: dict[MemberId, None] = {}
        # one that looks like the newest: a disk's snapshot
        may_be_old = record is not None or is_doubtful
        record = record or JournalRecord(
            config.job_id, config.lighthouse, epoch=0, incarnation_limit=0
        )
        record = _forgetting(record) if is_doubtful else record
        # Groups of a quorum that is no longer believed to be the newest; None while the journal is believed.
        self.forgotten = dict.fromkeys(record.forgotten) if record.forgotten is not None else None
        self.lighthouse = record.lighthouse
        self.epoch = record.epoch + 1
        self.seq = 0
        self.newest = record.newest  # the highest id ever issued
        self.rounds = 0
        self.history = record.history
        self.current: Quorum | None = record.current
        self.proposals: dict[QuorumId, Quorum] = {q.id: q for q in record.proposals}
        # The newest proposal, while every member of the current quorum has been sent it.
        self.wanted = next(reversed(self.proposals.values())) if self.proposals else None
        self.is_founding = record.is_founding
        self.ended = record.ended
        self.gives_up = record.gives_up
        # Groups that hold state which this lighthouse knows nothing of: no history is founded beside theirs.
        self.strangers: dict[str, Stranger] = {}
        # groups of theirs that are gone for good, as the operator says
        self.given_up: dict[str, None] = {}
        # who has not connected since this lighthouse began
        self.may_return_until: dict[MemberId, float] = {}
        self._journaled_workers = dict(record.workers)
        self.incarnation_limit = record.incarnation_limit
        if may_be_old:
            self.epoch = max(self.epoch, config.ids_above + 1)
            self.incarnation_limit = max(
                self.incarnation_limit, config.ids_above * INCARNATIONS_RESERVED
            )
        self._incarnation = self.incarnation_limit
        self.round: OpenRound | None = None
        self.paths = BrokenPaths(config.path_pause_s)
        self.suspects: dict[MemberId, Cause] = {}
        self.evicted: dict[str, int] = {}  # highest evicted incarnation of each replica_id
        # Why a member is left out though its link answers, and perhaps not told yet.
        self.stuck: dict[MemberId, Cause] = Newest(STUCK_KEPT_MAX)
        self.leaving: dict[MemberId, None] = {m: None for m in record.leaving if self.is_current(m)}
        # who of known_members said Goodbye, and whether it held the state
        self.departed: dict[MemberId, bool] = {}
        # by the last Grant, and not looked at by the Agents yet
        self.left_out: dict[MemberId, Cause] = {}
        self.went_on = ""  # how the members did after the last Grant, for people
        self.failures = 0
        self._known_of: tuple[QuorumId | None, ...] = (None,)
        self._known: dict[MemberId, Member] = {}
        self._known_as: dict[str, list[MemberId]] = {}

    @property
    def known_members(self) -> dict[MemberId, Member]:
        """Members of the current quorum and of every outstanding proposal, in a fixed order."""
        key = (self.current.id if self.current else None, *self.proposals)
        if key != self._known_of:  # asked for with every message, while quorums change seldom
            members = {m.id: m for m in self.current.members} if self.current else {}
            for proposal in self.proposals.values():
                for member in proposal.members:
                    members.setdefault(member.id, member)
            self._known_of, self._known, self._known_as = key, members, {}
            for member_id in members:
                self._known_as.setdefault(member_id.replica_id, []).append(member_id)
        return self._known

    def known_as(self, replica_id: str) -> list[MemberId]:
        """The incarnations of this group among the known members."""
        return self._known_as.get(replica_id, []) if self.known_members else []

    def dead(self) -> tuple[MemberId, ...]:
        """Suspects in the current quorum."""
        return tuple(member for member in self.suspects if self.is_current(member))

    def is_current(self, member: MemberId) -> bool:
        return self.current is not None and self.current.is_member(member)

    def new_quorum(self, members: dict[MemberId, Member], store: str = "") -> Quorum:
        """A quorum under the next id. `store` defaults to the first member's."""
        self.seq += 1
        ordered = in_rank_order(members.values())
        self.newest = QuorumId(self.epoch, self.seq)
        return Quorum(self.newest, ordered, store or ordered[0].store)

    def take_over(
        self, quorum: Quorum, lighthouse: str, history: str, newest: QuorumId, incarnation: int
    ) -> None:
        """Continue from the members' own quorum. New ids are above all ids that the members know."""
        self.forget_quorums()
        self.lighthouse, self.history, self.current = lighthouse, history, quorum
        self.epoch, self.seq, self.newest = (
            max(self.epoch, newest.epoch + 1),
            0,
            max(self.newest, newest),
        )
        self._incarnation = max(self._incarnation, incarnation)
        self.incarnation_limit = max(self.incarnation_limit, incarnation)
        self.ended, self.gives_up, self.forgotten = False, False, None
        self.strangers.clear()
        self.given_up.clear()

    def new_incarnation(self, out: list[Effect]) -> int:
        """A number that no lighthouse of this job has used before."""
        self._incarnation += 1
        if self._incarnation > self.incarnation_limit:
            self.incarnation_limit = self._incarnation - 1 + INCARNATIONS_RESERVED
            out.append(self.persist())
        return self._incarnation

    def persist(self) -> Persist:
        record = JournalRecord(
            job_id=self.config.job_id,
            lighthouse=self.lighthouse,
            epoch=self.epoch,
            incarnation_limit=self.incarnation_limit,
            history=self.history,
            current=self.current,
            proposals=tuple(self.proposals.values()),
            is_founding=self.is_founding,
            ended=self.ended,
            leaving=tuple(self.leaving),
            gives_up=self.gives_up,
            forgotten=tuple(self.forgotten) if self.forgotten is not None else None,
            newest=self.newest,
            workers=tuple(
                (m, workers) for m in self.known_members if any(workers := self.workers_of(m))
            ),
        )
        return Persist(record)

    def workers_of(self, member: MemberId) -> tuple[str, ...]:
        """The names of its processes. One that has not said Hello to this lighthouse did so to the one before."""
        peer = self.roster.of(member)
        return peer.hello.workers if peer is not None else self._journaled_workers.get(member, ())

    @property
    def how_to_give_up(self) -> str:
        """What an operator can do when the state that members hold is lost to this lighthouse."""
        return (
            f"Start them again. If they are gone for good, `everstep new-history --job {self.config.job_id}` gives up "
            "what they had in memory, and the job goes on from its newest checkpoint"
        )

    def forget_quorums(self) -> None:
        """Drop every quorum, and with it all membership."""
        self.current, self.round, self.wanted = None, None, None
        self.is_founding = False
        self.proposals.clear()
        self.suspects.clear()
        self.departed.clear()
        self.leaving.clear()

    def evict(self, member: MemberId) -> None:
        self.evicted[member.replica_id] = max(
            member.incarnation, self.evicted.get(member.replica_id, 0)
        )

    def is_evicted(self, member: MemberId) -> bool:
        return member.incarnation <= self.evicted.get(member.replica_id, 0)


def _forgetting(record: JournalRecord) -> JournalRecord:
    """What remains of a record that may not be the latest."""
    members = record.current.member_ids if record.current is not None else ()
    names = dict.fromkeys([*(record.forgotten or ()), *(member.replica_id for member in members)])
    return msgspec.structs.replace(
        record,
        history="",
        current=None,
        proposals=(),
        leaving=(),
        is_founding=False,
        forgotten=tuple(names),
    )
