"""Changes the quorum as planned, by a proposal that adds joiners or removes leavers.

1. The lighthouse sends the current members a Proposal with the next quorum. They train on.
2. The members adopt it at a step boundary. The first report of that makes it the current quorum,
   and the leavers are told to go.
3. The joiners get a Switch, which tells them to enter.

The other parts of the lighthouse call `propose` whenever the joiners or leavers may have changed.
A failure is handled by a round instead (failure_rounds.py). These are rules G12 and G13 of
docs/internals/protocol.md.
"""

from everstep.core.events import EventKind, of_member, of_quorum
from everstep.core.lighthouse.membership.handover import Handover
from everstep.core.lighthouse.state import backends, releases
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.progress import is_busy_in_script
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.messages import Effect, Proposal, Refused, Send, Switch
from everstep.core.types import Member, MemberId, Quorum, QuorumId, RefusalCode

# A pause between two proposals that is shorter than this saves nothing, and is skipped.
PROPOSAL_PAUSE_MIN_S = 0.01


class Proposer:
    """Makes the proposals of one job, and notes their adoption. Changes the shared JobState."""

    def __init__(self, state: JobState) -> None:
        self._state = state
        self._roster = state.roster
        self._joiners = state.joiners
        # The next proposal is not made before this time, because in a very large quorum each one
        # costs a good part of a second.
        self._propose_at = 0.0
        # A proposal is waiting for `_propose_at`.
        self._is_proposal_deferred = False
        # When all members want to leave, this says whether they must still wait for a successor.
        self.handover = Handover(state)
        # The job's history when the operator asked it to stop. A later history is not affected.
        self._stopped_history: str | None = None

    # ---- making a proposal (G13)

    def next_deadline(self) -> float | None:
        """Return when to call `propose` for a proposal that was put off."""
        if self._is_proposal_deferred:
            return self._propose_at
        return self.handover.next_deadline()

    def propose(self, now: float) -> list[Effect]:
        """Propose a quorum with the joiners and without the leavers (rule G13).

        Nothing happens if that quorum is proposed or current already. If all members want to leave,
        they stay until a joiner has taken over the state.

        The next quorum is empty if the job is stopped, or if all members want to leave and no
        joiner is ready in time. Then all members leave at the same step, and the job ends.
        """
        state = self._state
        current = state.quorums.current
        self._is_proposal_deferred = False
        self.handover.expire(now)
        # No proposal is made during a round. This method is called again after the Grant.
        if state.suspicions.round is not None or current is None or not current.members:
            return []
        if not (self._joiners or state.leaving or state.quorums.latest_proposal or self.is_stopped):
            return []
        if now < self._propose_at:
            self._is_proposal_deferred = True
            return []
        members = self._next_members(current, now)
        has_a_group_twice = len({m.replica_id for m in members}) < len(members)
        if has_a_group_twice:
            # An older incarnation of a joiner is still a member. The report of its death is on the
            # way.
            return []
        latest = state.quorums.latest_proposal or current
        if set(members) == set(latest.member_ids):
            return []
        # A current member hosts the new quorum's store, since a joiner's may not be up yet.
        store = next((m.store for m in current.members if m.id in members), current.store)
        pause_s = state.config.proposal_pause_s * len(current.members)
        self._propose_at = now + pause_s if pause_s >= PROPOSAL_PAUSE_MIN_S else 0.0
        new = state.quorums.propose(members, store)
        out: list[Effect] = [state.persist()]
        for change, links in self._roster.member_lists_for(new, current, current.member_ids):
            out.append(Send(Proposal(new.id, change), links))
        return [*out, of_quorum(EventKind.QUORUM_PROPOSED, new, current)]

    def _next_members(self, current: Quorum, now: float) -> dict[MemberId, Member]:
        """Return who should be in the next quorum, as things stand."""
        if self.is_stopped:
            return {}
        joiners = self._members_to_add(current)
        staying = {m.id: m for m in current.members if m.id not in self._state.leaving}
        has_leavers = len(staying) < len(current.members)
        if joiners and staying and has_leavers and self._may_hold_joiners(current):
            # The leavers cannot wait for as long as the joiners may have to, so they go first.
            return staying
        # If all members want to leave, they all stay for as long as a successor may take over.
        if not staying and (joiners or self.handover.expects_successor(now)):
            staying = {m.id: m for m in current.members}
        return staying | joiners

    def _may_hold_joiners(self, current: Quorum) -> bool:
        """Return whether the members may put off a proposal with joiners without a limit (T11).

        They do so until their loop comes to a boundary, which may be an epoch away.
        """
        peers = map(self._state.roster.of, current.member_ids)
        return any(peer is not None and peer.heartbeat.may_hold_joiners for peer in peers)

    def _members_to_add(self, current: Quorum) -> dict[MemberId, Member]:
        """Return the joiners that can be proposed now."""
        added = {}
        job_releases = releases.of_job(self._state)
        for member in self._joiners:
            peer = self._roster.of(member)
            if peer is None or peer.link is None or current.is_member(member):
                continue
            # A group that was evicted for failing to reach a member must pause before it rejoins.
            is_paused = self._state.paths.pause_of(member.replica_id) is not None
            if is_paused or member in self._state.suspicions.suspects:
                continue
            if not self._runs_release(peer, job_releases) or not backends.fits_job(
                self._state, peer
            ):
                continue
            # An evicted process says Hello again at once, from its link thread, while its script
            # may still be compiling. If it were let in now, the members would wait for it again.
            is_still_busy = is_busy_in_script(peer.heartbeat)
            # A group defers its join after it has failed to catch up, until its next iteration.
            if is_still_busy or peer.defers_join:
                continue
            # `with_has_rejoined` notes in the Member whether its group rejoins after a failure.
            added[member] = self._state.ending.with_has_rejoined(peer.address)
        return added

    def _runs_release(self, joiner: Peer, job_releases: tuple[str, ...] | None) -> bool:
        """Return whether the joiner runs the job's release of Everstep. A test overrides this."""
        return joiner.hello.releases == job_releases

    def resend_proposal(self, member: MemberId) -> list[Effect]:
        """Send the latest proposal to a member that may have missed it."""
        proposal = self._state.quorums.latest_proposal
        if proposal is None:
            return []
        member_lists = self._roster.member_lists_for(
            proposal, self._state.quorums.current, [member]
        )
        return [Send(Proposal(proposal.id, change), links) for change, links in member_lists]

    def stop(self) -> None:
        """Make every member leave, including any that is just joining, and admit no new ones."""
        self._stopped_history = self._state.quorums.history

    @property
    def is_stopped(self) -> bool:
        return self._stopped_history == self._state.quorums.history

    # ---- its adoption (G12)

    def note_adoption(self, quorum_id: QuorumId, out: list[Effect]) -> bool:
        """Note that a member is in `quorum_id`. A proposal with that id becomes the current quorum.

        Returns whether the current quorum has changed. The effects are appended to `out`.
        """
        state = self._state
        if (
            state.quorums.current is None
            or quorum_id <= state.quorums.current.id
            or quorum_id not in state.quorums.proposals
        ):
            return False
        old = state.quorums.current
        new = state.adopt_proposal(quorum_id)
        announcements: list[Effect] = [of_quorum(EventKind.QUORUM_CHANGED, new, old)]
        for member in [m for m in old.member_ids if not new.is_member(m)]:
            # A member that has said Goodbye has had its MEMBER_LEFT event already.
            has_said_goodbye = member in state.departed
            if not has_said_goodbye:
                why = "at a step boundary, as requested"
                announcements.append(
                    of_member(EventKind.MEMBER_LEFT, member, quorum=old, evidence=why)
                )
            if (peer := self._roster.of(member)) is not None:
                peer.left_history = state.quorums.history
            state.end_membership(member)
            state.evict(member)
            state.holders.mark_stateless(member.replica_id)
            why = "the others continued without it, as requested"
            refusal = Refused(RefusalCode.DRAINED, why, member, others_stay=bool(new.members))
            announcements += self._roster.send(refusal, [member])
        # Persist first: the journal must list joiners as members before they get the state.
        out += [state.persist(), *announcements]
        return True

    def switch_joiners(self) -> list[Effect]:
        """Send a Switch with the current quorum's member list to the members that lack the list.

        The Switch tells a joiner, which is a member since the adoption, to enter the quorum now.
        """
        current = self._state.quorums.current
        assert current is not None
        unaware = self._roster.unaware_of(current)
        member_lists = self._roster.member_lists_for(current, base=None, members=unaware)
        return [Send(Switch(current.id, change), links) for change, links in member_lists]
