"""Raft, by which a job's agents elect who runs the lighthouse, and replicate its journal record.

These are rules V1 to V6 of docs/internals/protocol.md.

It follows Ongaro and Ousterhout's paper. From Ongaro's dissertation it takes the trial election
("pre-vote"), the change of one voter at a time, the handover, and the leader that resigns without a
majority. Two things are simpler here:

- Each entry holds the whole state, so only the newest entry of the log is kept. It is as if a
  snapshot were made and installed for every entry.
- Nothing is written to a disk. A restarted process has a new id, so nobody expects it to remember
  its earlier votes and entries.

Clocks only decide when to try something. No guarantee depends on them.
"""

import enum

import msgspec

from everstep.core.failover.messages import (
    Append,
    Appended,
    AskVote,
    Entry,
    NodeList,
    Peer,
    RaftMessage,
    TakeLead,
    Vote,
    YieldDecision,
)
from everstep.core.messages import JournalRecord

# The interval of a leader's heartbeats, and of a candidate's repeated requests for votes.
HEARTBEAT_S = 0.2
# A voter that has heard its leader within this time refuses its vote to other candidates.
LEADER_LEASE_S = 0.9
# A leader that has been silent for this long counts as lost.
ELECTION_TIMEOUT_S = 1.2
# Each voter starts an election this much later than the previous one in the list of voters, so that
# votes do not split.
STAGGER_S = 0.15
# A candidate that has not won within this time begins again.
CAMPAIGN_S = 0.7
# A leader resigns when it has not heard a majority for this long.
RESIGN_AFTER_S = 4.0
# If a tick is this late, this process was paused, and the silence of others means nothing.
LATE_S = 0.3

Outgoing = list[tuple[Peer, RaftMessage]]


class Role(enum.Enum):
    """What this agent is in its term."""

    FOLLOWER = enum.auto()
    # The agent asks whether it would be elected (pre-vote).
    PRE_CANDIDATE = enum.auto()
    CANDIDATE = enum.auto()
    LEADER = enum.auto()


class Progress(msgspec.Struct):
    """What a leader knows of one voter."""

    last_seen_at: float
    # The index of the newest entry that the voter has acknowledged in the leader's term, or 0.
    index: int = 0


class _Handover(msgspec.Struct, frozen=True):
    """A leader has asked a voter to succeed it, which holds `entry`.

    Any voter with a newer entry would refuse that candidate. So the leader keeps newer entries to
    itself, and drops them when it steps down. If it still leads at `ends_at`, it sends them.
    """

    entry: Entry
    ends_at: float


class Raft:
    """One agent's term, vote and newest entry. The caller sends the `Outgoing` messages."""

    def __init__(self, me: Peer, now: float) -> None:
        self.me = me
        self.term = 0
        self.entry = Entry()
        self.role = Role.FOLLOWER
        # The leader of this term, or None if it is unknown or has fallen silent.
        self.leader: Peer | None = None
        self.leader_last_seen_at = now
        self._voted_for = ""
        # The next election begins at this time, unless a leader is heard before.
        self._election_at = now + ELECTION_TIMEOUT_S
        # Whether the election was already postponed once, because a tick came late.
        self._is_election_postponed = False
        # A leader or a candidate sends again at this time.
        self._resend_at = now

        # A candidate's request for votes, and the ids of the voters that have granted it.
        self._vote_request: AskVote | None = None
        self._granted: set[str] = set()

        # While this agent leads, a majority holds its entries up to this index.
        self.committed = 0
        self._progress: dict[str, Progress] = {}
        # The index of this leader's first entry, or of its latest change of the voters. The voters
        # may not change again until that entry is committed.
        self._voters_change_index = 0
        self._handover: _Handover | None = None

    @property
    def leads(self) -> bool:
        return self.role is Role.LEADER

    def receive(self, sender: Peer, message: RaftMessage, now: float) -> Outgoing:
        match message:
            case AskVote():
                return [(sender, self._on_ask_vote(sender, message, now))]
            case Vote():
                return self._on_vote(sender, message, now)
            case Append():
                return [(sender, self._on_append(sender, message, now))]
            case Appended():
                self._on_appended(sender, message, now)
                return []
            case TakeLead(term):
                is_wanted = term == self.term and self.me in self.entry.voters
                return self._start_election(now, is_handover=True) if is_wanted else []

    def tick(self, now: float) -> Outgoing:
        lateness = now - self.next_deadline()
        if lateness < 0:
            return []
        if self.leads:
            return self._heartbeat(now, lateness)
        if now < self._election_at:
            # The deadline that has passed is `_resend_at`. So this agent is collecting votes, and
            # it is time to repeat its request.
            return self._request_votes(now)
        if lateness > LATE_S and not self._is_election_postponed:
            # This process was paused, so the leader's messages may still be waiting to be read.
            self._is_election_postponed = True
            self._election_at = now + 2 * HEARTBEAT_S
            return []
        return self._start_pre_vote(now)

    def next_deadline(self) -> float:
        if self.leads:
            return self._resend_at
        if self.role is Role.FOLLOWER:
            return self._election_at
        return min(self._resend_at, self._election_at)

    # ---- following

    def see_term(self, term: int, now: float) -> None:
        """Become a follower in this term, if it is later than our own."""
        if term > self.term:
            self.term = term
            self._voted_for = ""
            self._become_follower(now)

    def on_leader_message(self, leader: Peer, term: int, now: float) -> bool:
        """Follow a peer that leads in this term. Return False if the term is over."""
        self.see_term(term, now)
        if term < self.term:
            return False
        assert not self.leads, f"{self.me} and {leader} both lead in term {term}"
        self.role = Role.FOLLOWER
        self._vote_request = None
        self.leader = leader
        self.leader_last_seen_at = now
        self._is_election_postponed = False
        self._election_at = now + ELECTION_TIMEOUT_S + self._stagger_s()
        return True

    def _become_follower(self, now: float) -> None:
        if self._handover is not None:
            # Drop the entries that were written during the handover. No voter has got them.
            self.entry = self._handover.entry
            self._handover = None
        # A follower keeps its deadline, so a later term alone does not postpone its election.
        if self.role is not Role.FOLLOWER:
            self._election_at = now + ELECTION_TIMEOUT_S + self._stagger_s()
        self.role = Role.FOLLOWER
        self.leader = None
        self._vote_request = None

    def _on_append(self, sender: Peer, append: Append, now: float) -> Appended:
        is_current = self.on_leader_message(sender, append.term, now)
        entry = append.entry
        # A mere heartbeat has no entry. An entry's position is its (term, index).
        if is_current and entry is not None and entry.position > self.entry.position:
            self.entry = entry
        is_of_this_term = self.entry.term == self.term
        return Appended(self.term, index=self.entry.index if is_of_this_term else 0)

    def _stagger_s(self) -> float:
        """Return this voter's extra delay before an election (see STAGGER_S)."""
        successors = [voter for voter in self.entry.voters if voter != self.leader]
        return STAGGER_S * successors.index(self.me) if self.me in successors else 0.0

    # ---- elections

    def _on_ask_vote(self, candidate: Peer, asked: AskVote, now: float) -> Vote:
        # A candidate must not depose a live leader, unless that leader has asked it to.
        if self._has_live_leader(now) and not asked.is_handover:
            return Vote(term=self.term, asked=asked, is_granted=False)
        # A pre-vote changes neither our term nor our vote.
        if asked.is_trial:
            would_grant = asked.term > self.term and self._is_up_to_date(asked)
            return Vote(term=self.term, asked=asked, is_granted=would_grant)
        self.see_term(asked.term, now)
        is_granted = (
            asked.term == self.term and self._may_vote_for(candidate) and self._is_up_to_date(asked)
        )
        if is_granted:
            self._voted_for = candidate.id
            self._become_follower(now)
            self._election_at = now + CAMPAIGN_S + self._stagger_s()
        return Vote(term=self.term, asked=asked, is_granted=is_granted)

    def _has_live_leader(self, now: float) -> bool:
        return self.leads or (
            self.leader is not None and now < self.leader_last_seen_at + LEADER_LEASE_S
        )

    def _is_up_to_date(self, asked: AskVote) -> bool:
        return asked.newest >= self.entry.position

    def _may_vote_for(self, candidate: Peer) -> bool:
        return self._voted_for in ("", candidate.id)

    def _start_pre_vote(self, now: float) -> Outgoing:
        """Forget the leader, and begin a pre-vote: ask whether the voters would elect us."""
        self._become_follower(now)
        if self.me not in self.entry.voters:
            self._election_at = now + ELECTION_TIMEOUT_S
            return []
        self.role = Role.PRE_CANDIDATE
        return self._campaign(
            AskVote(term=self.term + 1, newest=self.entry.position, is_trial=True), now
        )

    def _start_election(self, now: float, *, is_handover: bool = False) -> Outgoing:
        """Begin the next term as a candidate."""
        self.see_term(self.term + 1, now)
        self._voted_for = self.me.id
        self.role = Role.CANDIDATE
        request = AskVote(term=self.term, newest=self.entry.position, is_handover=is_handover)
        return self._campaign(request, now)

    def _campaign(self, request: AskVote, now: float) -> Outgoing:
        """Ask the other voters, and count our own vote. A sole voter thereby wins at once."""
        self._vote_request = request
        self._granted = set()
        self._election_at = now + CAMPAIGN_S + self._stagger_s()
        own_vote = Vote(term=self.term, asked=request, is_granted=True)
        return self._request_votes(now) + self._on_vote(self.me, own_vote, now)

    def _request_votes(self, now: float) -> Outgoing:
        assert self._vote_request is not None
        self._resend_at = now + HEARTBEAT_S
        return [
            (voter, self._vote_request)
            for voter in self._other_voters
            if voter.id not in self._granted
        ]

    def _on_vote(self, voter: Peer, vote: Vote, now: float) -> Outgoing:
        """Count a vote for the current request. A majority wins the pre-vote or the election."""
        self.see_term(vote.term, now)
        if vote.asked != self._vote_request or not vote.is_granted:
            return []
        self._granted.add(voter.id)
        if sum(each.id in self._granted for each in self.entry.voters) < self._majority:
            return []
        return self._start_election(now) if vote.asked.is_trial else self._become_leader(now)

    @property
    def _majority(self) -> int:
        return len(self.entry.voters) // 2 + 1

    @property
    def _other_voters(self) -> list[Peer]:
        return [voter for voter in self.entry.voters if voter != self.me]

    # ---- leading

    def lead_alone(self, term: int, entry: Entry, now: float) -> None:
        """Become the only voter, and lead starting from `entry`. This bypasses Raft's guarantees.

        It bootstraps a cluster, or replaces one that has lost its majority for good.
        """
        self.see_term(term, now)
        self._voted_for = self.me.id
        self.entry = msgspec.structs.replace(entry, voters=(self.me,))
        self._become_leader(now)

    def _become_leader(self, now: float) -> Outgoing:
        """Become the leader, and write the newest entry again in the new term.

        A Raft leader may commit only entries of its own term. So it must write the inherited state
        again in order to commit it.
        """
        self.role = Role.LEADER
        self.leader = self.me
        self._vote_request = None
        self.committed = 0
        self._progress = {voter.id: Progress(now) for voter in self._other_voters}
        self._voters_change_index = self.entry.index + 1
        return self._add_entry(self.entry, now)

    def write(self, record: JournalRecord, now: float) -> Outgoing:
        """Add an entry with this record. It is durable when `committed` reaches its index."""
        return self._add_entry(
            msgspec.structs.replace(self.entry, record=record, is_record_lost=False), now
        )

    def write_nodes(self, nodes: NodeList, now: float) -> Outgoing:
        """Add an entry with the addresses of the nodes, so that later leaders know them too."""
        entry = msgspec.structs.replace(self.entry, present=nodes.living, absent=nodes.lost)
        return self._add_entry(entry, now)

    def write_decisions(self, decisions: tuple[YieldDecision, ...], now: float) -> Outgoing:
        return self._add_entry(msgspec.structs.replace(self.entry, decisions=decisions), now)

    @property
    def may_change_voters(self) -> bool:
        """Whether this agent leads, and may add or remove a voter now.

        Its first entry and its last change of voters must be committed, and no handover under way.
        """
        return self.leads and self._handover is None and self.committed >= self._voters_change_index

    def change_voters(self, voters: tuple[Peer, ...], now: float) -> Outgoing:
        """Add or remove one voter, so that any old and any new majority have a voter in common."""
        assert self.may_change_voters
        assert self.me in voters
        assert len(set(voters) ^ set(self.entry.voters)) == 1
        return self._set_voters(voters, now)

    def _set_voters(self, voters: tuple[Peer, ...], now: float) -> Outgoing:
        self._progress = {
            voter.id: self._progress.get(voter.id, Progress(now))
            for voter in voters
            if voter != self.me
        }
        self._voters_change_index = self.entry.index + 1
        return self._add_entry(msgspec.structs.replace(self.entry, voters=voters), now)

    def hand_over(self, successor: Peer, now: float) -> Outgoing:
        """Ask a voter to take the lead, if it holds the newest entry."""
        is_ready = self._progress[successor.id].index == self.entry.index
        if not is_ready or self._handover is not None:
            return []
        self._handover = _Handover(self.entry, ends_at=now + CAMPAIGN_S)
        return [(successor, TakeLead(self.term))]

    def _add_entry(self, entry: Entry, now: float) -> Outgoing:
        assert self.leads
        self.entry = msgspec.structs.replace(entry, term=self.term, index=self.entry.index + 1)
        self._commit()
        return self._send_entry(now)

    def _send_entry(self, now: float) -> Outgoing:
        """Send each voter a heartbeat, with the newest entry unless it has acknowledged that.

        During a handover no entry is sent (see `_Handover`).
        """
        self._resend_at = now + HEARTBEAT_S
        if self._handover is not None and now >= self._handover.ends_at:
            self._handover = None
        if self._handover is not None:
            return [(voter, Append(self.term)) for voter in self._other_voters]
        out: Outgoing = []
        for voter in self._other_voters:
            has_it = self._progress[voter.id].index == self.entry.index
            out.append((voter, Append(self.term, None if has_it else self.entry)))
        return out

    def _on_appended(self, voter: Peer, appended: Appended, now: float) -> None:
        self.see_term(appended.term, now)
        progress = self._progress.get(voter.id)
        if self.leads and appended.term == self.term and progress is not None:
            progress.last_seen_at = now
            progress.index = max(progress.index, appended.index)
            self._commit()

    def _commit(self) -> None:
        held = [self.entry.index, *(progress.index for progress in self._progress.values())]
        # If five voters hold the indexes 9, 9, 7, 4 and 0, a majority of three has reached 7.
        held_by_majority = sorted(held, reverse=True)[self._majority - 1]
        self.committed = max(self.committed, held_by_majority)

    def _heartbeat(self, now: float, lateness: float) -> Outgoing:
        """Send the leader's heartbeat to the voters, or resign if too few of them answer."""
        if lateness > LATE_S:
            # This process was paused. That time does not count as silence of the voters.
            for progress in self._progress.values():
                progress.last_seen_at = min(now, progress.last_seen_at + lateness)
        answering = sum(
            now < progress.last_seen_at + RESIGN_AFTER_S for progress in self._progress.values()
        )
        answering_with_us = answering + 1
        if answering_with_us < self._majority:
            self._become_follower(now)
            return []
        return self._send_entry(now)
