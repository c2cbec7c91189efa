"""Tracks which agents of a job answer, which are willing to vote, and which are lost.

Raft's leader, the agent that runs the lighthouse, uses this to choose the voters for a failover.

Machines are often taken away together, some with a preemption notice and some without. A change of
the voters that counts on one of them may cost the majority for good. So the leader first makes a
*check*: it polls the voters, and changes nothing until they have answered or their time is up. A
new leader checks all nodes, since it has heard none yet.
"""

import math
from collections.abc import Iterable

import msgspec

from everstep.core.failover.messages import Peer, View
from everstep.core.types import OrderedSet

# An agent that was heard within this time counts as answering. Agents poll twice a second.
ANSWERING_S = 1.2
# A silent agent counts as lost after this time. Until then a silent voter normally stays a voter.
LOST_AFTER_S = 5.0
# A check begins this long after a voter has said that it leaves, so that it also sees the nodes
# that are preempted together with that voter. If the whole job is being stopped, the lighthouse
# thus stays where it is.
CHECK_AFTER_S = 0.2
# A check waits this long for its answers.
CHECK_S = 0.3
# The maximum number of agents that the leader keeps track of.
AGENTS_MAX = 20_000


class _LastContact(msgspec.Struct):
    at: float
    # Whether the agent is willing to be a voter.
    volunteers: bool = False
    # The agent's node is about to be shut down, but it would lead if no volunteer were left.
    stands_in: bool = False


class Attendance:
    """The agents that one leader has heard, in the order of their arrival."""

    def __init__(self, voters: Iterable[Peer], addresses: Iterable[str], now: float) -> None:
        """`voters` count as willing to vote, but not as answering until they are heard.

        `addresses` are those of the other nodes that the previous leader has listed as living.
        """
        self._contacts = {
            voter: _LastContact(now - ANSWERING_S, volunteers=True) for voter in voters
        }
        self._began_at = now
        # The inherited addresses at which no agent has been heard yet.
        self.never_seen = OrderedSet(addresses)
        # When the next check begins, and when the last one began.
        self._check_at = now
        self._checked_at = now
        # The addresses that have not answered the last check.
        self._unanswered: OrderedSet[str] = OrderedSet()

    def record_contact(self, peer: Peer, now: float, view: View | None = None) -> None:
        """Note a message from `peer`. Only a View says whether it is willing to vote."""
        if peer not in self._contacts and len(self._contacts) >= AGENTS_MAX:
            return
        contact = self._contacts.setdefault(peer, _LastContact(now))
        contact.at = now
        self.never_seen.discard(peer.address)
        if view is not None:
            contact.volunteers = view.volunteers
            contact.stands_in = view.stands_in
            self._unanswered.discard(peer.address)

    # ---- checks

    def counts_on(self, peer: Peer) -> bool:
        """Return whether the agent has said since the last check that it is willing to vote."""
        contact = self._contacts.get(peer)
        return contact is not None and contact.volunteers and peer.address not in self._unanswered

    def plan_check(self, now: float) -> None:
        if self._contacts:
            self._check_at = min(self._check_at, now + CHECK_AFTER_S)

    def begin_check_if_due(self, voters: Iterable[Peer], now: float) -> list[str]:
        """Return the addresses to poll, if a check begins now."""
        if now < self._check_at:
            return []
        self._check_at = math.inf
        self._checked_at = now
        self._unanswered = OrderedSet((*(voter.address for voter in voters), *self.never_seen))
        return list(self._unanswered)

    def is_checking(self, now: float, wait_s: float = CHECK_S) -> bool:
        """Return whether a check is planned, or has waited less than `wait_s` for an answer."""
        is_answer_awaited = bool(self._unanswered) and now < self._checked_at + wait_s
        return self._check_at < math.inf or is_answer_awaited

    def check_deadline(self, now: float) -> float:
        """Return when a check begins or ends next."""
        if self._check_at == math.inf and self.is_checking(now):
            return self._checked_at + CHECK_S
        return self._check_at

    # ---- who is there

    def forget(self, peer_id: str) -> None:
        self._contacts = {peer: last for peer, last in self._contacts.items() if peer.id != peer_id}

    def remove_lost(self, now: float) -> None:
        """Forget the agents that have been silent for too long."""
        self._contacts = {
            p: last for p, last in self._contacts.items() if now < last.at + LOST_AFTER_S
        }
        if now >= self._began_at + LOST_AFTER_S:
            self.never_seen.clear()

    def addresses(self) -> list[str]:
        """Return the addresses of the agents that do not count as lost."""
        return [*self.never_seen, *(peer.address for peer in self._contacts)]

    def answering(self, now: float) -> set[Peer]:
        return {
            peer
            for peer, last in self._contacts.items()
            if now < last.at + ANSWERING_S and peer.address not in self._unanswered
        }

    def stand_ins(self, now: float) -> list[Peer]:
        """Return the agents that answer, and have a preemption notice, but are not exiting yet."""
        answering = self.answering(now)
        return [p for p, last in self._contacts.items() if last.stands_in and p in answering]

    def volunteers(self, voters: Iterable[Peer], now: float, *, drop_silent: bool) -> list[Peer]:
        """Return the agents willing to vote: first the current voters, then others that answer.

        A voter that does not answer normally stays in the result until it counts as lost
        (LOST_AFTER_S). With `drop_silent` it is excluded at once.

        A silent voter is also excluded at once while another voter wants to leave. Otherwise it
        would still be a voter when the leaver exits. The voters that answer might then be too few
        for a majority.
        """
        answering = self.answering(now)
        known = [voter for voter in voters if voter in self._contacts]
        staying = [voter for voter in known if self._contacts[voter].volunteers]
        is_a_voter_leaving = staying != known
        if drop_silent or is_a_voter_leaving:
            staying = [voter for voter in staying if voter in answering]
        others = [
            peer
            for peer, last in self._contacts.items()
            if last.volunteers and peer in answering and peer not in staying
        ]
        return staying + others
