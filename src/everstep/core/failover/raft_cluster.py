"""The state machine by which a job's agents find each other, and elect who runs the lighthouse.

Up to five of a cluster's agents are voters, and run Raft (raft.py). The others only ask who leads.
The rules are V1 to V13 of docs/internals/protocol.md. This file adds what Raft leaves to its user:

    finding       A new agent asks every address that it knows, and joins the cluster that answers.
    bootstrap     If none answers, the agent at the endpoint creates a cluster (search.py).
    inviting      A leader polls the endpoints and lost nodes, so that a new agent there finds it.
    the nodes     The job keeps the addresses of all its nodes (node_list.py).
    giving way    If two clusters meet, one whose job holds no state yet merges into the other.
    duplicates    If both hold state, one yields, or both halt (duplicate_jobs.py).
    other jobs    Jobs with the same token and id are told apart (job_endpoints.py).
    the voters    A leader replaces voters that are lost or leaving (voters.py).
    forcing       One agent takes the lead of a cluster that has lost its majority (forcing.py).

Agents send each other the messages of messages.py. To poll an agent is to send it a `View`, which
says what the sender knows of its cluster. The answer is a `View` too. In both, `asked_at` is the
address that was polled.

Each entry of Raft's log holds the voters, and the lighthouse's journal record of the job. The job's
*phase* follows from that record: NEW until a group holds state, then TRAINS, then ENDED.

The leaders of two duplicates compare their *courses*, which say how far each job has trained. They
commit a *decision* on which cluster *yields*: it drops its state, and joins the one that is *kept*.

Nodes often fail together, and a change of the voters that counts on a dead one may cost the
majority. So a leader first makes a *check*: it polls the voters, and changes nothing until they
have answered or timed out.

lighthouse/failover.py feeds the machine its events (cluster_inputs.py), and sends the messages.
"""

from typing import NamedTuple

import msgspec

from everstep.core.failover import node_list
from everstep.core.failover.attendance import ANSWERING_S, Attendance
from everstep.core.failover.cluster_inputs import (
    ClusterConfig,
    Event,
    ForceLead,
    Leave,
    Listed,
    NoAnswer,
    Resign,
)
from everstep.core.failover.duplicate_jobs import DuplicateJobs, with_decision
from everstep.core.failover.forcing import RollCall, forced_term
from everstep.core.failover.job_endpoints import JobEndpoints
from everstep.core.failover.messages import (
    ClusterMessage,
    Entry,
    JobPhase,
    NodeList,
    NotHere,
    Peer,
    Position,
    Post,
    RaftMessage,
    View,
    YieldDecision,
)
from everstep.core.failover.raft import Outgoing, Raft
from everstep.core.failover.search import Search
from everstep.core.failover.voters import next_voters, wanted_voters
from everstep.core.messages import JournalRecord
from everstep.core.types import BoundedDict, BoundedSet

# The interval at which an agent polls its leader. While the leader is silent, the agent polls every
# address that it knows, at half this interval.
POLL_S = 0.5
# The interval at which a leader polls the endpoints and the addresses of lost nodes.
INVITE_S = 1.0
# A leader that leaves looks at this interval whether its successor has the newest entry.
HAND_OVER_RETRY_S = 0.02
# An agent must have been without a leader for this long before it forces the lead, unless the
# operator orders it. The voters that the agent finds dead may have been replaced long ago, and the
# cluster may still have a leader. The wait gives that leader time to invite the agent.
FORCE_AFTER_S = 3.0
# An agent remembers at most this many addresses of each kind.
HINTS_MAX = 16
OTHER_JOBS_MAX = 16


class _Precedence(NamedTuple):
    """Decides which of two clusters stays when they meet: the one whose tuple is greater."""

    trains: bool
    has_leader: bool
    term: int
    voters: int
    cluster: str


class RaftCluster:
    """The state machine of one agent. After each call, check whether `raft.leader` changed."""

    def __init__(self, config: ClusterConfig, now: float, raft_type: type[Raft] = Raft) -> None:
        self._config = config
        # The simulator passes subclasses of Raft here.
        self._raft_type = raft_type
        # A *volunteer* is willing to be a voter. An agent that is leaving is not one.
        self._is_volunteer = config.volunteers
        # A former volunteer *stands in* from its node's preemption notice until it exits: it takes
        # the lead only if no volunteer is left.
        self._stands_in = False
        self._started_at = now
        self._poll_at = now
        self._invite_at = now
        self._invitation_rounds = 0
        # More addresses to poll: those of unexpected senders, and of leaders that others named.
        self._hinted_addresses: BoundedSet[str] = BoundedSet(HINTS_MAX)
        # The addresses of past and present voters. They are polled while the leader is silent,
        # since an agent at one of them may have forced the lead.
        self._voter_addresses: tuple[str, ...] = ()
        # The addresses from the latest `Listed` event.
        self._listed: tuple[str, ...] = ()
        self._endpoints = JobEndpoints(config)
        # For each address at which another job has answered, the endpoints of that job.
        self.other_jobs: dict[str, tuple[str, ...]] = BoundedDict(OTHER_JOBS_MAX)
        # The search for a cluster begins at these addresses. `listed` are the job's nodes, as the
        # scheduler lists them. `remembered` are the voters that this node knew before its restart.
        known = dict.fromkeys((*config.endpoints, *config.remembered, *config.listed))
        self._contacts = [address for address in known if address != config.me.address]
        # The Search decides whether this agent may bootstrap a new cluster. It needs the remembered
        # voters, since one that does not answer may be cut off, and still be in a cluster.
        remembered = [address for address in config.remembered if address in self._contacts]
        self.search = Search(self._contacts, remembered)
        # How often this agent has left a cluster by a decision. Its workers must then start anew.
        self.times_yielded = 0
        self._enter("", config.me, now)

    def _enter(self, cluster: str, me: Peer, now: float) -> None:
        """Forget the previous cluster, and enter the one with this id. "" means no cluster."""
        self.id = cluster
        self.raft = self._raft_type(me, now)
        # `voters` and `phase` are from the newest entry that this agent has heard of, through Raft
        # or in a View. `_position` is that entry's term and index.
        self.voters: tuple[Peer, ...] = ()
        self.phase = JobPhase.NEW
        self._position: Position = (0, 0)
        # The latest term in which this agent has led.
        self._last_led_term = 0
        # For use as the leader: which agents answer, and which of them are volunteers.
        self._attendance = Attendance((), (), now)
        # The agent that the leader has polled in order to make it a voter.
        self._next_voter: Peer | None = None
        # The job's nodes as of the entry at `_nodes_position`. An agent without a vote gets no
        # entries, and asks its leader for the list, though not before `_renew_nodes_at`.
        self.nodes = NodeList()
        self._nodes_position: Position = (0, 0)
        self._renew_nodes_at = now
        # The most recent time at which this agent knew of a leader.
        self.leader_known_at = now
        # Until this agent has known a leader, its workers cannot hold this cluster's state.
        self._has_known_leader = False
        self._bootstrapped_at = now
        self.duplicates = DuplicateJobs()
        # For use while there is no leader: which voters still answer, and which are proved dead.
        self._roll_call = RollCall()

    @property
    def me(self) -> Peer:
        return self.raft.me

    @property
    def missing_voters(self) -> list[Peer]:
        """The voters that are dead, or have not been heard since the leader was lost."""
        return self._roll_call.missing(self.voters, self.me)

    def may_exit(self, now: float) -> bool:
        """Return whether this agent can end without costing the others their majority."""
        if self.raft.leads:
            # A leader stays until it has handed over, unless nobody is left to hand over to.
            # An exit cannot be undone, so it waits longer than usual for an answer to a check.
            is_unsure = self._attendance.is_checking(now, wait_s=ANSWERING_S)
            if is_unsure and self.phase is not JobPhase.ENDED:
                return False
            return self.voters == (self.me,) and not self._successors(now)
        # A voter stays until the leader has removed it from the voters. The exception is a cluster
        # that has had no leader for a while: nobody can remove the voter, so waiting is in vain.
        is_in_vain = self.raft.leader is None and now >= self.leader_known_at + 2 * POLL_S
        return is_in_vain or self.me not in self.voters

    def receive(self, event: Event, now: float) -> list[Post]:
        out: list[Post] = []
        match event:
            case ClusterMessage():
                out += self._on_message(event, now)
            case NoAnswer(address, is_certain=True):
                self.search.note_empty(address)
            case NoAnswer(address):
                self.search.note_silent(address)
            case Listed(addresses):
                self._listed = addresses
            # `Resign` follows a preemption notice, and `Leave` precedes the agent's exit.
            case Resign() if self._is_volunteer:
                self._stop_volunteering(now, stands_in=True)
            case Leave():
                self._stop_volunteering(now, stands_in=False)
            case ForceLead() if self.raft.leader is None:
                self._force_lead(now, is_ordered=True)
        self._bootstrap_if_due(now)
        self._sync_with_raft(now)
        return out

    def _stop_volunteering(self, now: float, *, stands_in: bool) -> None:
        self._is_volunteer = False
        self._stands_in = stands_in
        self._attendance.plan_check(now)
        self._poll_at = now

    def write(self, record: JournalRecord, now: float) -> list[Post]:
        """Replicate the journal record, as `Raft.write` does. Only the leader may call this."""
        out = self._posts(self.raft.write(record, now))
        self._sync_with_raft(now)
        return out

    def tick(self, now: float) -> list[Post]:
        """Run Raft's timers, and do the periodic work of a leader or follower if it is due."""
        out = self._posts(self.raft.tick(now))
        self._sync_with_raft(now)
        if now < self._poll_at:
            return out
        self._bootstrap_if_due(now)
        if self._should_force_lead(now):
            self._force_lead(now, is_ordered=False)
        self._sync_with_raft(now)
        out += self._do_leader_duties(now) if self.raft.leads else self._poll_for_leader(now)
        self._sync_with_raft(now)
        return out

    def next_deadline(self) -> float:
        return min(self.raft.next_deadline(), self._poll_at)

    def _sync_with_raft(self, now: float) -> None:
        """Update this cluster's fields from Raft's newest entry and its leader."""
        raft = self.raft
        if raft.entry.position > self._position:
            self._note_voters(raft.entry.position, raft.entry.voters, _phase_of(raft.entry))
        if raft.entry.position > self._nodes_position:
            self._nodes_position = raft.entry.position
            self.nodes = NodeList(raft.entry.present, raft.entry.absent)
        if raft.leader is not None:
            self.leader_known_at = now
            self._has_known_leader = True
            self._roll_call.clear()
        if not raft.leads:
            self.duplicates.course = None
        elif raft.committed == raft.entry.index:
            self.duplicates.learn(self.id, raft.entry.decisions, now)
        if raft.leads and self._last_led_term != raft.term:
            self._last_led_term = raft.term
            others = [address for address in self.nodes.living if address != self.me.address]
            self._attendance = Attendance(self._other_voters, others, now)
            self._poll_at = now

    @property
    def _other_voters(self) -> list[Peer]:
        return [voter for voter in self.voters if voter != self.me]

    def _note_voters(self, position: Position, voters: tuple[Peer, ...], phase: JobPhase) -> None:
        self._position = position
        self.voters = voters
        self.phase = phase
        # An address is *stable* if its port is that of an endpoint. Only such an address is worth
        # keeping, since an agent that restarts on that node listens there again.
        self._voter_addresses = self._endpoints.add_stable_addresses(
            self._voter_addresses, tuple(voter.address for voter in voters)
        )

    # ---- messages

    def _on_message(self, message: ClusterMessage, now: float) -> list[Post]:
        sender = message.sender
        body = message.body
        if isinstance(body, NotHere):
            # The agent `body.id` is dead: our message to it has reached a new agent at its address.
            self._attendance.forget(body.id)
            if any(voter.id == body.id for voter in self.voters):
                self._roll_call.note_dead(body.id)
            return []
        out = []
        is_for_another = message.to not in ("", self.me.id)
        if is_for_another:
            out.append(self._post(sender.address, to="", body=NotHere(message.to)))
        if isinstance(body, View):
            return out + self._on_view(message, body, now)
        if is_for_another or message.cluster != self.id:
            # This Raft message is not for our Raft. But its sender may know a cluster to join.
            self._hinted_addresses.add(sender.address)
            return out
        self._attendance.record_contact(sender, now)
        could_change_voters = self.raft.may_change_voters
        out += self._posts(self.raft.receive(sender, body, now))
        if self.raft.may_change_voters and not could_change_voters:
            # Raft allows one change of the voters at a time, and this message has made the next
            # change possible. Have `tick` make that change at once, if one is due.
            self._poll_at = now
        return out

    def _on_view(self, message: ClusterMessage, view: View, now: float) -> list[Post]:
        sender = message.sender
        if sender.id == self.me.id:
            # This agent has polled itself, under another of its addresses.
            self.search.note_own_address(address=view.asked_at)
            return []
        if view.is_answer:
            self._track_other_jobs(view)
        if self._looks_for_a_better_job(view, now):
            return []
        self.duplicates.learn(self.id, view.decisions, now)
        self.duplicates.learn_halts(self.id, message.cluster, view)
        if message.cluster != self.id and self._gives_way_to(message.cluster, view):
            self._move_to(message.cluster, view, now)
        out: list[Post] = []
        if self.id and message.cluster == self.id:
            self._merge_view(sender, view, now)
            if self.raft.leads:
                out += self._note_attendance(sender, view, now)
        elif not self.id:
            # We have no cluster, and the sender has none that we would join. The Search counts the
            # sender's address as one without a cluster.
            address = view.asked_at if view.is_answer else sender.address
            self.search.note_empty(address)
        elif self.phase is view.phase is JobPhase.TRAINS and self._endpoints.shares_one_with(view):
            out += self._on_duplicate(message, view, now)
        if not view.is_answer:
            answer = self._view(view.asked_at, now, is_answer=True)
            if view.wants_nodes and self.raft.leads:
                answer = msgspec.structs.replace(answer, nodes=self.nodes)
            out.append(self._post(sender.address, to="", body=answer))
        return out

    def _looks_for_a_better_job(self, view: View, now: float) -> bool:
        """Return whether to ignore an ended job for now, since one that trains may yet answer."""
        is_starting = not self.id and now < self._started_at + POLL_S
        return is_starting and view.phase is JobPhase.ENDED and len(self._contacts) > 1

    def _move_to(self, cluster: str, view: View, now: float) -> None:
        decisions = self.duplicates.decisions
        if self.duplicates.kept_instead_of(self.id) == cluster:
            self.times_yielded += 1
        # An agent that leaves a cluster forgets how it has voted there. Should the agent ever
        # return, the old cluster must not take it for the same voter. So it takes a new id.
        me = Peer(f"{self.me.id}+", self.me.address) if self.id else self.me
        self._enter(cluster, me, now)
        self._bootstrapped_at = now - view.age_s
        self.duplicates.learn(cluster, decisions, now)
        self._poll_at = now

    def _on_duplicate(self, message: ClusterMessage, view: View, now: float) -> list[Post]:
        self.duplicates.see(message.cluster, message.sender.address, view, now)
        if view.leader is not None and self.duplicates.has_yielded(self.id):
            # Only its leader can tell us that the kept job still holds its state.
            self._hinted_addresses.add(view.leader.address)
        if not self.raft.leads:
            return []
        written = self.raft.entry.decisions
        decision = self.duplicates.decide(
            self.id, message.cluster, view, now - self._bootstrapped_at, written
        )
        return self._write_decision(decision, now)

    def _write_decision(self, decision: YieldDecision | None, now: float) -> list[Post]:
        written = self.raft.entry.decisions
        if decision is None or decision in written:
            return []
        # The duplicate should hear of it before the two halt.
        self._invite_at = now
        return self._posts(self.raft.write_decisions(with_decision(written, decision), now))

    def _merge_view(self, sender: Peer, view: View, now: float) -> None:
        """Take over what is newer in the View of another agent of this cluster."""
        self._endpoints.learn_from(view)
        self.raft.see_term(view.term, now)
        if view.position > self._position and not self.raft.leads:
            self._note_voters(view.position, view.voters, view.phase)
        if view.nodes is not None and view.position > self._nodes_position and not self.raft.leads:
            self._nodes_position = view.position
            self.nodes = view.nodes
        if view.leader == sender:
            self.raft.on_leader_message(sender, view.term, now)
        elif view.leader is not None:
            self._hinted_addresses.add(view.leader.address)
        if sender in self.voters:
            self._roll_call.note_alive(sender.id)

    def _track_other_jobs(self, view: View) -> None:
        if self._endpoints.is_of_this_job(view):
            self.other_jobs.pop(view.asked_at, None)
        else:
            self.other_jobs[view.asked_at] = view.endpoints

    def _gives_way_to(self, cluster: str, view: View) -> bool:
        """Return whether this agent is to join `cluster`, and leave its own if it has one."""
        trains = view.phase is JobPhase.TRAINS
        has_leader = view.leader is not None
        is_worth_joining = trains or has_leader
        # `finished_with` is the id of a cluster with which this node has already finished the job.
        if cluster in ("", self._config.finished_with) or not is_worth_joining:
            return False
        if self.duplicates.kept_instead_of(self.id) == cluster:
            # We must yield, but only once that job's leader shows that it still holds its state.
            return view.course is not None
        if self.duplicates.has_yielded(cluster) or not self._endpoints.is_of_this_job(view):
            return False
        if not self.id:
            return True
        is_alive = trains and has_leader and self._endpoints.shares_one_with(view)
        if is_alive and not self._has_known_leader:
            # The first agent that we have heard may be left over from a job that is dead.
            return True
        # Otherwise we give way only while our job is NEW, so that no group holds training state.
        # And we never give way to a cluster whose job has ended.
        if self.phase is not JobPhase.NEW or view.phase is JobPhase.ENDED:
            return False
        # The agents of both clusters make this same comparison, so only one cluster gives way.
        # The cluster with the greater _Precedence stays, which is usually the older one.
        ours = _Precedence(
            trains=False,
            has_leader=self.raft.leader is not None,
            term=self.raft.term,
            voters=len(self.voters),
            cluster=self.id,
        )
        return _Precedence(trains, has_leader, view.term, len(view.voters), cluster) > ours

    def _view(self, asked_at: str, now: float, *, is_answer: bool = False) -> View:
        return View(
            asked_at=asked_at,
            is_answer=is_answer,
            term=self.raft.term,
            leader=self.raft.leader,
            voters=self.voters,
            position=self._position,
            phase=self.phase,
            volunteers=self._is_volunteer,
            stands_in=self._stands_in,
            endpoints=tuple(self._endpoints),
            is_at_endpoint=self._config.is_at_endpoint,
            age_s=now - self._bootstrapped_at,
            course=None if self.duplicates.has_yielded(self.id) else self.duplicates.course,
            decisions=self.duplicates.decisions,
            halted_for=tuple(self.duplicates.halted_for),
        )

    def _poll(self, address: str, now: float, to: str = "") -> Post:
        return self._post(address, to, self._view(address, now))

    def _post(self, address: str, to: str, body: RaftMessage | View | NotHere) -> Post:
        return Post(address, ClusterMessage(self.me, self.id, to, body))

    def _posts(self, out: Outgoing) -> list[Post]:
        return [self._post(peer.address, peer.id, message) for peer, message in out]

    # ---- without the lead

    def _poll_for_leader(self, now: float) -> list[Post]:
        """Poll the leader. If it has missed a poll, ask everybody who may know a new leader."""
        leader = self.raft.leader
        if leader is not None and now < self.raft.leader_last_seen_at + 1.5 * POLL_S:
            self._poll_at = now + POLL_S
            self._hinted_addresses.clear()
            view = self._view(leader.address, now)
            if self._position > self._nodes_position and now >= self._renew_nodes_at:
                self._renew_nodes_at = now + node_list.RENEW_S_PER_NODE * len(self.nodes.living)
                view = msgspec.structs.replace(view, wants_nodes=True)
            return [self._post(leader.address, leader.id, view)]
        self._poll_at = now + POLL_S / 2
        # A message to a voter names its id. If a new agent has that address now, it answers
        # NotHere, which proves the voter dead.
        id_by_address = dict.fromkeys(
            (*self._contacts, *self._listed, *self._voter_addresses, *self._hinted_addresses), ""
        )
        id_by_address.pop(self.me.address, None)
        id_by_address |= {voter.address: voter.id for voter in self.voters if voter != self.me}
        return [self._poll(address, now, to) for address, to in id_by_address.items()]

    def _bootstrap_if_due(self, now: float) -> None:
        # `bootstrap_after_s` is how long this agent waits before it may bootstrap a cluster. It is
        # None if the agent listens at no endpoint. Such an agent never bootstraps a cluster by
        # itself.
        after_s = self._config.bootstrap_after_s
        if self.id or after_s is None or now < self._started_at + after_s:
            return
        if self.search.allows_bootstrap:
            # A cluster takes the id of the agent that bootstraps it.
            self.id = self.me.id
            self._bootstrapped_at = now
            self.raft.lead_alone(term=1, entry=Entry(), now=now)

    def _should_force_lead(self, now: float) -> bool:
        """Return whether this agent is to force the lead, since no election can ever succeed.

        Without the operator's order, only an agent at an endpoint forces the lead. If there are
        several endpoints, their agents must not all do so at once. So each agent waits for
        FORCE_AFTER_S plus its own `bootstrap_after_s`, which differs from endpoint to endpoint.
        """
        after_s = self._config.bootstrap_after_s
        if after_s is None or not self._is_volunteer or not self.voters:
            return False
        if now < self.leader_known_at + FORCE_AFTER_S + after_s:
            return False
        return self._roll_call.proves_majority_lost(self.voters, self.me)

    def _force_lead(self, now: float, *, is_ordered: bool) -> None:
        """Become the only voter, in a term that every agent of the old cluster will follow.

        The dead voters may have committed a newer journal record than the one that this agent has.
        So this agent normally drops its record, and the lighthouse waits to hear from every group.

        The exception is a voter that acts on the operator's order (`is_ordered`): it keeps its
        record. Any other agent has at most an old record, since Raft sends entries only to voters.
        A voter drops its record too if another agent's View has told it of a newer entry.
        """
        entry = self.raft.entry
        keeps_record = is_ordered and self.me in self.voters and entry.position >= self._position
        if not keeps_record:
            entry = Entry(is_record_lost=self.phase is JobPhase.TRAINS)
        # The other nodes may never have heard of this agent, so it must call them. Its copy of
        # their list may be older than what it knows of the voters.
        known = (*self.nodes.living, *self._voter_addresses)
        nodes = node_list.revised(self.nodes, known, self._endpoints.is_stable)
        entry = msgspec.structs.replace(entry, present=nodes.living, absent=nodes.lost)
        term = forced_term(self.raft.term, self.me.id)
        # The operator may give the order to an agent that has no cluster. That agent bootstraps
        # one.
        self.id = self.id or self.me.id
        self.raft.lead_alone(term, entry, now)

    # ---- with the lead

    def _do_leader_duties(self, now: float) -> list[Post]:
        """Revise the nodes and voters, hand over if this agent leaves, and return what to send.

        The polls are those of a check that is due and, every INVITE_S, the invitations and the
        polls of duplicates.
        """
        attendance = self._attendance
        polled = attendance.begin_check_if_due(self._other_voters, now)
        self._poll_at = min(now + POLL_S / 2, attendance.check_deadline(now))
        out = self._revise_nodes(now) + self._change_voters(now, just_answered=None)
        out += self._write_decision(self.duplicates.withdrawal(self.id, now), now)
        if not self._is_volunteer and not attendance.is_checking(now):
            out += self._hand_over(now)
        stays = self._is_volunteer or self._stands_in
        if stays and now >= self._invite_at and self.phase is not JobPhase.ENDED:
            self._invite_at = now + INVITE_S
            self._invitation_rounds += 1
            polled += self._invited() + self.duplicates.addresses(now)
        return out + [
            self._poll(each, now) for each in dict.fromkeys(polled) if each != self.me.address
        ]

    def _hand_over(self, now: float) -> list[Post]:
        """Hand the lead to a voter that stays, as soon as that holds the newest entry."""
        ready = [voter for voter in self._successors(now) if voter in self.raft.entry.voters]
        if not ready:
            return []
        request = self.raft.hand_over(ready[0], now)
        if not request:
            self._poll_at = now + HAND_OVER_RETRY_S
        return self._posts(request)

    def _invited(self) -> list[str]:
        """Return the addresses that the leader polls, so that an agent there finds the cluster."""
        lost = node_list.invited(self.nodes.lost, self._invitation_rounds)
        return [*self._endpoints, *self._attendance.never_seen, *lost, *self._listed]

    def _note_attendance(self, sender: Peer, view: View, now: float) -> list[Post]:
        """Note the View of an agent of this cluster, and act at once if it was waited for."""
        attendance = self._attendance
        was_checking = attendance.is_checking(now)
        if not view.volunteers and sender in self.voters and attendance.counts_on(sender):
            attendance.plan_check(now)
        attendance.record_contact(sender, now, view)
        if attendance.is_checking(now) != was_checking:
            self._poll_at = now
        if view.is_answer and sender == self._next_voter:
            return self._change_voters(now, just_answered=sender)
        return []

    def _revise_nodes(self, now: float) -> list[Post]:
        """Record in Raft which nodes have come and gone, so that later leaders know them too."""
        self._attendance.remove_lost(now)
        present = [self.me.address, *self._attendance.addresses()]
        nodes = node_list.revised(self.nodes, present, self._endpoints.is_stable)
        return self._posts(self.raft.write_nodes(nodes, now)) if nodes != self.nodes else []

    def _successors(self, now: float) -> list[Peer]:
        """Return the agents that could take the lead from us: they answer, and want to vote."""
        volunteers = self._attendance.volunteers(self.voters, now, drop_silent=True)
        if volunteers or self._stands_in:
            return volunteers
        # No volunteer is left, as when all nodes are being preempted, and this agent exits. The
        # others' workers may still need a lighthouse to finish their step.
        return self._attendance.stand_ins(now)

    def _change_voters(self, now: float, just_answered: Peer | None) -> list[Post]:
        """Make the next change of the voters, if one is due.

        Adding an agent that has just died could cost the majority. So an addition takes two calls.
        The periodic call, with `just_answered=None`, only polls the agent. When its answer comes,
        this is called with that agent as `just_answered`, and adds it.
        """
        if not self.raft.may_change_voters or self._attendance.is_checking(now):
            return []
        current = self.raft.entry.voters
        if self._is_volunteer:
            volunteers = self._attendance.volunteers(current, now, drop_silent=False)
            wanted = wanted_voters(self.me, volunteers)
        else:
            # This agent leaves, and needs a voter to hand over to. Keep the voters that could take
            # the lead. If there is none, add one agent that could.
            successors = self._successors(now)
            staying = [peer for peer in successors if peer in current]
            wanted = [self.me, *(staying or successors[:1])]
        # `next_voters` makes one change toward `wanted`: it removes one voter, or appends one.
        voters = next_voters(current, wanted, {self.me, *self._attendance.answering(now)})
        if voters is None:
            return []
        added = voters[-1] if len(voters) > len(current) else None
        if added is None or added == just_answered:
            return self._posts(self.raft.change_voters(voters, now))
        if just_answered is not None:
            # The answer is not from the agent to be added. Leave the polling to the periodic call.
            return []
        self._next_voter = added
        return [self._poll(added.address, now, added.id)]


def _phase_of(entry: Entry) -> JobPhase:
    record = entry.record
    if record is None:
        return JobPhase.TRAINS if entry.is_record_lost else JobPhase.NEW
    if record.ended:
        return JobPhase.ENDED
    # The job trains if a history has begun, or if groups outside the record's quorum may hold
    # training state. `forgotten` names such groups, and is None if there are none. An empty tuple
    # means that there may be some whose names are unknown.
    may_others_hold_state = record.forgotten is not None
    return JobPhase.TRAINS if record.history or may_others_hold_state else JobPhase.NEW
