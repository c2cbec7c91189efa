"""Tracks which agents of a job answer, which are willing to vote, and which are gone.

The leader keeps this list (raft_cluster.py).
"""

from collections.abc import Iterable

import msgspec

from everstep.core.failover.messages import Peer

# An agent that was heard within this time counts as answering. Agents poll twice a second.
ANSWERING_S = 1.2
# A silent agent counts as gone after this time. Until then a silent voter normally stays a voter.
GONE_S = 5.0
# The maximum number of agents that the leader keeps track of.
AGENTS_MAX = 20_000


class _LastContact(msgspec.Struct):
    at: float
    # Whether the agent is willing to be a voter.
    volunteers: bool


class Attendance:
    """The agents that one leader has heard, in the order of their arrival."""

    def __init__(self, voters: Iterable[Peer], now: float) -> None:
        """`voters` count as willing to vote, but not as answering until they are heard."""
        self._contacts = {
            voter: _LastContact(now - ANSWERING_S, volunteers=True) for voter in voters
        }

    def heard(self, peer: Peer, now: float, volunteers: bool | None = None) -> None:
        """Note a message from `peer`, and whether it is willing to vote (None if not stated)."""
        known = self._contacts.get(peer)
        if known is not None:
            known.at = now
            if volunteers is not None:
                known.volunteers = volunteers
        elif len(self._contacts) < AGENTS_MAX:
            self._contacts[peer] = _LastContact(now, bool(volunteers))

    def forget(self, peer_id: str) -> None:
        self._contacts = {peer: last for peer, last in self._contacts.items() if peer.id != peer_id}

    def remove_gone(self, now: float) -> list[Peer]:
        """Forget the agents that have been silent for too long, and return them."""
        gone = [peer for peer, last in self._contacts.items() if now >= last.at + GONE_S]
        for peer in gone:
            del self._contacts[peer]
        return gone

    def answering(self, now: float) -> set[Peer]:
        return {peer for peer, last in self._contacts.items() if now < last.at + ANSWERING_S}

    def volunteers(self, voters: Iterable[Peer], now: float, *, drop_silent: bool) -> list[Peer]:
        """Return the agents willing to vote: first the current voters, then others that answer.

        A voter that does not answer normally stays in the result until it counts as gone (GONE_S).
        With `drop_silent` it is left out at once.

        A silent voter is also left out at once while another voter wants to leave. Otherwise it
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
