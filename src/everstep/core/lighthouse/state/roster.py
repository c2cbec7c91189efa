"""Lists the processes that have said Hello to the lighthouse, and addresses messages to them.

A *peer* is one such process, which speaks for its replica group. It need not be in the quorum. Each
job has one Roster, in its JobState (lighthouse_state.py).

A peer's Hello lists the workers of its group under the names that their agents have given them.
"""

from collections.abc import Iterable

import msgspec

from everstep.core.messages import (
    Heartbeat,
    Hello,
    MembersChange,
    Send,
    ToMember,
    full_list,
    members_diff,
)
from everstep.core.types import BoundedSet, Member, MemberId, OrderedSet, Quorum, QuorumId

# A quorum's member list is sent as the difference from an earlier list, if the receiver has that
# one. The lighthouse assumes that a member remembers this many lists. Members keep more.
LISTS_KNOWN_MAX = 8


class Peer(msgspec.Struct):
    """One process that said Hello. `link` is None while it is disconnected."""

    member: MemberId
    hello: Hello
    link: int | None
    # The process has the member lists of these quorums, or they are on their way to it.
    known_lists: BoundedSet[QuorumId] = msgspec.field(
        default_factory=lambda: BoundedSet(LISTS_KNOWN_MAX)
    )
    heartbeat: Heartbeat = Heartbeat()
    last_seen_at: float = 0.0
    has_said_goodbye: bool = False
    # The process has the training state, as its last Hello or Ready or a later heartbeat shows.
    holds_state: bool = False
    # The group has dropped out as a learner or was evicted as stuck, and is not ready to join
    # again. Such a group must not be proposed. Each Hello, Ready and heartbeat updates this flag.
    defers_join: bool = False
    # The workers that their agents have yet to confirm as alive. The lighthouse asks the agents
    # when the peer falls silent (agents.py).
    unconfirmed_workers: OrderedSet[str] = msgspec.field(default_factory=OrderedSet)
    # The explanation last sent to a joiner that is kept out for its Everstep release (releases.py).
    kept_out_for: str = ""
    # The job trained on while this joiner was kept out, so the joiner's checkpoint may be outdated.
    may_be_outdated: bool = False
    # The history whose quorum this process has left at a step boundary, if it has.
    left_history: str | None = None

    @property
    def address(self) -> Member:
        """The entry that stands for this process in a quorum: its id and its addresses."""
        return Member(self.member, self.hello.store, self.hello.recovery)

    @property
    def serves_at(self) -> tuple[str, ...]:
        """For each rank, the address at which it serves its state while it trains, if it does."""
        return self.hello.serves_at or self.heartbeat.serves_at


class Roster:
    """The processes that said Hello, by member and by link.

    A member list counts as known to a peer as soon as it is sent. Links deliver in order, so the
    list arrives before any later message that refers to it.
    """

    def __init__(self) -> None:
        self._by_member: dict[MemberId, Peer] = {}
        self._by_link: dict[int, Peer] = {}
        # These are the connected peers, by replica_id.
        self.groups: dict[str, Peer] = {}
        self._by_worker: dict[str, Peer] = {}

    def add(self, peer: Peer) -> None:
        self._by_member[peer.member] = peer
        # A worker that has no agent has the name "", and is omitted.
        self._by_worker.update(dict.fromkeys(filter(None, peer.hello.workers), peer))
        if peer.link is not None:
            self._by_link[peer.link] = peer
            self.groups[peer.member.replica_id] = peer

    def disconnect(self, link: int) -> Peer | None:
        """Mark this link's peer as disconnected, and return it. It stays in the roster."""
        peer = self._by_link.pop(link, None)
        if peer is not None:
            peer.link = None
            # Member lists that were on their way may be lost with the link.
            peer.known_lists.clear()
            # A newer process of the same group may have connected meanwhile.
            if self.groups.get(peer.member.replica_id) is peer:
                del self.groups[peer.member.replica_id]
        return peer

    def forget(self, member: MemberId) -> None:
        peer = self._by_member.pop(member, None)
        if peer is None:
            return
        for worker in peer.hello.workers:
            # A later peer may have named the same worker, as after an eviction.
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
        """Return the latest peer that named this worker as its own."""
        return self._by_worker.get(worker)

    def is_replaced(self, member: MemberId) -> bool:
        """Return whether a newer process of the member's replica group is connected."""
        peer = self.groups.get(member.replica_id)
        return peer is not None and peer.member.incarnation > member.incarnation

    def is_connected(self, member: MemberId) -> bool:
        peer = self._by_member.get(member)
        return peer is not None and peer.link is not None

    def links_of(self, members: Iterable[MemberId]) -> tuple[int, ...]:
        peers = map(self._by_member.get, members)
        return tuple(peer.link for peer in peers if peer is not None and peer.link is not None)

    def send(self, message: ToMember, members: Iterable[MemberId]) -> list[Send]:
        """Return one Send for all connected `members`, so that the message is encoded only once."""
        links = self.links_of(members)
        return [Send(message, links)] if links else []

    def unaware_of(self, quorum: Quorum) -> list[MemberId]:
        """Return the connected members of this quorum that were not sent its member list."""
        peers = (self._by_member.get(member) for member in quorum.member_ids)
        return [
            peer.member
            for peer in peers
            if peer and peer.link is not None and quorum.id not in peer.known_lists
        ]

    def member_lists_for(
        self, new: Quorum, base: Quorum | None, members: Iterable[MemberId]
    ) -> list[tuple[MembersChange, tuple[int, ...]]]:
        """Return the member list of `new` for `members`, in at most two forms, each with its links.

        Members that know `base` get the difference from it, and the others get the whole list. All
        of them are marked as knowing `new`.
        """
        with_base: list[int] = []
        without_base: list[int] = []
        for peer in map(self._by_member.get, members):
            if peer is not None and peer.link is not None:
                if base is not None and base.id in peer.known_lists:
                    with_base.append(peer.link)
                else:
                    without_base.append(peer.link)
                peer.known_lists.add(new.id)
        forms: list[tuple[MembersChange, tuple[int, ...]]] = []
        if with_base and base is not None:
            forms.append((members_diff(new, base), tuple(with_base)))
        if without_base:
            forms.append((full_list(new), tuple(without_base)))
        return forms
