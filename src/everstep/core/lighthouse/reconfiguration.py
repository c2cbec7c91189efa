"""Replaces one quorum by another, through a failure round or through a proposal.

A failure round handles a failure in mid-step. The lighthouse sends Notice, which *freezes* the
members: they abort their collectives and wait. It collects a Ready from each member, and then sends
Grant with the survivors' quorum. A member that seems to have failed is a *suspect* until the Grant
leaves it out.

A proposal handles a planned change: it adds joiners or removes leavers, and the members adopt it at
a step boundary. The *known* members are those of the current quorum and of all outstanding
proposals.

These are rules G1 to G5 and G7 of docs/protocol.md.
"""

from collections.abc import Iterable

from everstep.core.lighthouse import leaving, releases, way_out
from everstep.core.lighthouse.decision import (
    Lost,
    Pending,
    RoundView,
    Won,
    contradicting,
    count_round,
    resolve,
)
from everstep.core.lighthouse.founding import SIGNS_OF_DEATH
from everstep.core.lighthouse.lighthouse_state import KNOWN_DEAD, JobState, OpenRound, Peer
from everstep.core.lighthouse.progress import is_busy_in_script
from everstep.core.messages import (
    Cause,
    Effect,
    Grant,
    Log,
    Notice,
    Proposal,
    Publish,
    Refused,
    Send,
    Switch,
    Waiting,
)
from everstep.core.status.events import EventKind, JobEvent, of_member, of_quorum
from everstep.core.types import (
    NAMES_MAX,
    FailureRound,
    Member,
    MemberId,
    OrderedSet,
    Quorum,
    QuorumId,
    RefusalCode,
    Report,
)

# A pause between two proposals that is shorter than this saves nothing, and is skipped.
PROPOSAL_PAUSE_MIN_S = 0.01
# A suspect with one of these causes may be alive, so any later evidence replaces the cause.
WEAK_EVIDENCE = (Cause.SILENT, Cause.NO_READY, Cause.STUCK)
# A round never waits for a suspect with one of these causes. LINK_CLOSED is not among them, since a
# closed link may open again.
WILL_NOT_RETURN = (*KNOWN_DEAD, Cause.SUPERSEDED)
NOBODY_HOLDS = "every group that held the state is dead; the next group to connect starts over"


class Reconfigurer:
    """Replaces quorums when lighthouse.py reports failures, joiners and leavers.

    It changes the shared JobState.
    """

    def __init__(self, state: JobState) -> None:
        self._state = state
        self._roster = state.roster
        self._joiners = state.joiners
        # The next proposal is not made before this time, because in a very large quorum each one
        # costs a good part of a second.
        self._propose_at = 0.0
        # A proposal is waiting for `_propose_at`.
        self._is_proposal_deferred = False
        # The job ends when its last members leave, unless a *successor* takes over their state. So
        # if no joiner is in sight, the last members stay until this time, in case one connects.
        # lighthouse.py sets the time.
        self.successor_deadline: float | None = None
        # If a joiner is connected but cannot be proposed yet, the last members stay until this time
        # instead. It is None before and after that wait.
        self._joiners_deadline: float | None = None
        # That wait happens only once. This is set when it begins.
        self._has_awaited_joiners = False
        # The job's history when the operator asked it to stop. A later history is not affected.
        self._stopped_history: str | None = None

    # ---- suspicion and rounds (G1, G2)

    def suspect(self, member: MemberId, cause: Cause, detail: str, now: float) -> list[Effect]:
        """Act on evidence that `member` has failed.

        The suspicion may still be cleared, until a Grant leaves the member out.
        """
        state = self._state
        self._joiners.discard(member)
        if cause in KNOWN_DEAD and member in state.known_members:
            # The group certainly holds no state now. The lighthouse notes such a group as *gone*,
            # and does not wait for it.
            state.note_gone(member.replica_id)
        if member in state.suspects:
            return self._add_evidence(member, cause, now)
        # A joiner that is in no proposal yet can be evicted without a round.
        if member not in state.known_members:
            return self._evict(member, "contact was lost while it waited to join: " + detail)
        out = self._note_suspect(member, cause, detail)
        if not state.is_current(member):
            # It is only in a proposal. The members have not adopted that yet, as far as is known.
            out += self._evict(member, "suspected while joining: " + detail)
        if state.round is not None:
            state.round.reports.pop(member, None)
            state.round.unanswered.discard(member)
            if state.is_current(member):
                # The suspect may be alive. If it answers this Notice in time, it is cleared.
                out += self._notice([member], cause, detail)
            out += self.try_grant(now)
        elif state.is_current(member):
            out += self.open_round((member,), cause, detail, now)
        else:
            out += self.propose(now)
        return out

    def _add_evidence(self, suspect: MemberId, cause: Cause, now: float) -> list[Effect]:
        """Act on more evidence against a member that is a suspect already."""
        state = self._state
        self._revise_cause(suspect, cause)
        # A round waits for a suspect only if all members have fallen silent together (see `ready`).
        # Evidence that the suspect will not return ends that wait.
        if state.round is None or suspect not in state.round.unanswered:
            return []
        if cause not in WILL_NOT_RETURN:
            return []
        del state.round.unanswered[suspect]
        return self.try_grant(now)

    def _revise_cause(self, suspect: MemberId, cause: Cause) -> None:
        """Keep the stronger of a suspect's two causes (rule G1b).

        Most evidence comes only once. Suppose that a member is suspected for its silence, and then
        its agent reports its death. If that report were dropped, the member would still count as
        possibly alive, and a job without other holders would wait for it without end.
        """
        earlier = self._state.suspects[suspect]
        is_first_sign_of_death = cause in SIGNS_OF_DEATH and earlier not in SIGNS_OF_DEATH
        if cause is Cause.PROCESS_EXITED or is_first_sign_of_death or earlier in WEAK_EVIDENCE:
            self._state.suspects[suspect] = cause

    def _note_suspect(self, member: MemberId, cause: Cause, detail: str) -> list[Effect]:
        self._state.suspects[member] = cause
        if cause is Cause.LEFT:
            # Leaving is not a failure, and MEMBER_LEFT was published when the Goodbye came.
            return []
        return [
            of_member(
                EventKind.MEMBER_FAILED,
                member,
                quorum=self._state.current,
                cause=cause,
                evidence=detail,
            )
        ]

    def clear_suspicion(self, member: MemberId, why: str) -> list[Effect]:
        """End the suspicion against a member that has shown that it can answer."""
        if member in self._state.stuck:
            # A stuck member's link answers, but its training thread would not.
            return []
        cause = self._state.suspects.pop(member, None)
        if cause is None or cause is Cause.LEFT:
            return []
        return [
            of_member(EventKind.MEMBER_CLEARED, member, quorum=self._state.current, evidence=why)
        ]

    def open_round(
        self, victims: tuple[MemberId, ...], cause: Cause, detail: str, now: float
    ) -> list[Effect]:
        """Open a failure round, and send every known member the Notice that freezes it.

        `victims` are only named in the Notice and in the event. They do not become suspects here.
        """
        state = self._state
        assert state.current is not None
        state.failures += 1
        state.rounds_opened += 1
        unanswered = OrderedSet(m for m in state.current.member_ids if m not in state.suspects)
        state.round = OpenRound(
            id=FailureRound(state.epoch, state.rounds_opened),
            deadline=now + state.config.heartbeat_timeout_s,
            opened_at=now,
            unanswered=unanswered,
        )
        out: list[Effect] = [*self._notice(state.known_members, cause, detail, victims)]
        opened = JobEvent(
            kind=EventKind.ROUND_OPENED,
            quorum_id=str(state.current.id),
            round=str(state.round.id),
            cause=cause,
            evidence=detail,
            left=tuple(map(str, victims[:NAMES_MAX])),
        )
        out.append(Publish(opened))
        return out + self.try_grant(now)

    def _notice(
        self,
        members: Iterable[MemberId],
        cause: Cause,
        detail: str,
        victims: tuple[MemberId, ...] = (),
    ) -> list[Send]:
        assert self._state.round is not None
        return self._roster.send(Notice(self._state.round.id, victims, cause, detail), members)

    def notice_again(self, member: MemberId) -> list[Send]:
        return self._notice([member], Cause.OUT_OF_STEP, "a round is open")

    def ready(self, report: Report, now: float) -> list[Effect]:
        """Note a member's answer to the open round.

        The caller has checked that the answer has this round's id.
        """
        state = self._state
        assert state.round is not None
        out: list[Effect] = []
        member = report.member
        if member in state.stuck:
            return []
        # This must come before the member's suspicion is cleared, since it checks that every member
        # is a suspect.
        silent = self._others_if_all_silent(member)
        if member in state.known_members:
            out += self.clear_suspicion(member, "it answered the round")
        state.round.reports[member] = report
        # The answer may show that the members have adopted a proposal. The round then has to hear
        # from the members of that quorum.
        if (
            report.has_state
            and report.quorum_id is not None
            and self.note_adoption(report.quorum_id, out)
        ):
            out += self._await_missing_answers()
        state.round.unanswered.discard(member)
        # After a network outage, the first member to answer must not get a Grant that evicts all
        # the others. So the round waits another heartbeat timeout for them.
        if silent:
            state.round.unanswered.update(OrderedSet(silent))
            state.round.deadline = now + state.config.heartbeat_timeout_s
            fields: dict[str, object] = {"round": str(state.round.id), "members": len(silent)}
            out.append(Log("all were silent; the others get as long to come back", fields))
        return out + self.try_grant(now)

    def give_up_waiting(self, now: float) -> list[Effect]:
        """Suspect the members that have not answered, now that the round's deadline has passed."""
        state = self._state
        assert state.round is not None
        state.round.deadline = now + state.config.heartbeat_timeout_s
        out: list[Effect] = []
        # After a restart of the lighthouse, members still get their full timeout to reconnect.
        still_expected = OrderedSet(
            m for m in state.round.unanswered if now < state.return_deadlines.get(m, now)
        )
        for member in [m for m in state.round.unanswered if m not in still_expected]:
            if member in state.suspects:
                self._revise_cause(member, Cause.NO_READY)
                continue
            timeout_s = state.config.heartbeat_timeout_s
            why = f"no answer to round {state.round.id} within {timeout_s:g} s"
            out += self._note_suspect(member, Cause.NO_READY, why)
        state.round.unanswered = still_expected
        return out + self.try_grant(now)

    def restate_round(self, now: float) -> list[Effect]:
        """Extend the open round to a newer quorum, which has turned out to be the current one."""
        return [*self._await_missing_answers(), *self.try_grant(now)]

    def _await_missing_answers(self) -> list[Send]:
        """Send the Notice to the current members that have not answered, and wait for them."""
        state = self._state
        assert state.round is not None
        assert state.current is not None
        waiting_for = [m for m in state.current.member_ids if m not in state.round.reports]
        state.round.unanswered = OrderedSet(m for m in waiting_for if m not in state.suspects)
        return self._notice(waiting_for, Cause.OUT_OF_STEP, "a round is open")

    def _others_if_all_silent(self, member: MemberId) -> list[MemberId]:
        """Return the other connected members if all members fell silent together, and else [].

        Such a silence means that the members' network or the lighthouse's has failed. Now that
        `member` answers again, the others may soon do so too. A joiner's answer shows nothing of
        that, since the joiner was never silent.
        """
        state = self._state
        if state.current is None or not state.is_current(member):
            return []
        if len(state.suspects) + len(state.departed) < len(state.current.members):
            # Fast path: every answer gets here, so it must not iterate over the members.
            return []
        staying = [m for m in state.current.member_ids if m not in state.departed]
        if any(state.suspects.get(m) is not Cause.SILENT for m in staying):
            return []
        return [m for m in staying if m != member and self._roster.is_connected(m)]

    def may_return(self) -> list[MemberId]:
        """Return the suspects of the current quorum that may still live.

        They have not left, and were neither replaced nor killed.
        """
        state = self._state
        return [
            member
            for member in (state.current.member_ids if state.current is not None else ())
            if state.suspects.get(member) in (Cause.LINK_CLOSED, Cause.SILENT, Cause.NO_READY)
            and member not in state.departed
            and not self._roster.is_replaced(member)
        ]

    # ---- the decision (G3)

    def try_grant(self, now: float) -> list[Effect]:
        """Decide the open round if no answer is missing, or tell the members why it has to wait."""
        state = self._state
        if (
            state.round is None
            or state.current is None
            or state.round.unanswered
            or not state.current.members
        ):
            return []
        view = RoundView(
            current=state.current,
            proposals=tuple(state.proposals.values()),
            reports=state.round.reports,
            suspects=state.suspects,
            is_founding=state.is_founding,
            departed=state.departed,
            # This list is not needed unless a member has said Goodbye (`departed`).
            may_return=self.may_return() if state.departed else (),
        )
        match count_round(view):
            case Pending(why):
                return self._tell_why_undecided(why)
            # Lost means that nobody holds the state, and `is_unused` that no step ever committed.
            case Lost(is_unused=True):
                return self._abandon_founding()
            case Lost():
                return self._tell_why_undecided(way_out.describe_missed(state, now) or NOBODY_HOLDS)
            case Won(survivors) if self._risks_evicting_last_holder(survivors):
                # Wait. Within `link_grace_s` the survivors connect again, or become suspects too.
                return []
            case Won(survivors):
                out = self._judge_paths(survivors, now)
                remaining = tuple(m for m in survivors if m not in state.suspects)
                return out + self._grant(remaining, now)
        raise AssertionError("unreachable")

    def _risks_evicting_last_holder(self, survivors: tuple[MemberId, ...]) -> bool:
        """Return whether a Grant risks evicting the last member that holds the state.

        The risk exists if all survivors have lost their links, while a suspect is still connected.
        The survivors may have died after they answered. Then only that suspect holds the state.
        """
        is_connected = self._roster.is_connected
        if any(map(is_connected, survivors)):
            return False
        return any(map(is_connected, self.may_return()))

    def _judge_paths(self, survivors: tuple[MemberId, ...], now: float) -> list[Effect]:
        """Suspect the members that must be left out because another member cannot reach them."""
        state = self._state
        assert state.round is not None
        assert state.current is not None
        reports = state.round.reports
        answered = [m for m in state.current.member_ids if m in reports and m not in state.suspects]

        def dispensability(member: MemberId) -> int:
            """Score how easily the member can be spared. Lacking state outweighs being a leaver."""
            score = 0 if reports[member].has_state else 2
            if member in state.leaving:
                score += 1
            return score

        step = max(reports[m].step for m in survivors)
        out: list[Effect] = []
        for member, why in state.paths.judge(answered, step, now, dispensability).items():
            out += self._note_suspect(member, Cause.BROKEN_PATH, why)
        return out

    def _tell_why_undecided(self, why: str) -> list[Effect]:
        """Tell the members and joiners, once, why the round cannot be decided."""
        assert self._state.round is not None
        if self._state.round.why_undecided == why:
            return []
        self._state.round.why_undecided = why
        sends: list[Effect] = [
            *self._roster.send(Waiting(why), [*self._state.known_members, *self._joiners])
        ]
        return [*sends, Log("round waits", {"round": str(self._state.round.id), "why": why})]

    def _abandon_founding(self) -> list[Effect]:
        """Start the history again: all holders of the initial state died before any commit."""
        state = self._state
        assert state.round is not None
        assert state.current is not None
        out: list[Effect] = [Log("founding abandoned", {"quorum": str(state.current.id)})]
        for member in state.current.member_ids:
            if member in state.round.reports and self._roster.is_connected(member):
                self._joiners.add(member)
                state.note_gone(member.replica_id)
            else:
                out += self._evict(member, "the first quorum is formed again, without it")
        state.forget_quorums()
        state.history = ""
        return [*out, state.persist()]

    def _grant(self, survivors: tuple[MemberId, ...], now: float) -> list[Effect]:
        """Close the round: make the survivors the next quorum, and send them the decision."""
        state = self._state
        assert state.round is not None
        assert state.current is not None
        old = state.current
        round_ = state.round
        known = state.known_members
        reports = [round_.reports[m] for m in survivors]
        out: list[Effect] = []
        # A member whose report contradicts the others is faulty, and is left out as well.
        for report in contradicting(reports):
            out += self._note_suspect(report.member, Cause.CONTRADICTORY, f"it reports {report}")
        survivors = tuple(m for m in survivors if m not in state.suspects)
        resolution = resolve([round_.reports[m] for m in survivors])
        kept = OrderedSet(survivors)
        left_out = [m for m in known if m not in kept]
        new = state.new_quorum({m.id: m for m in old.members if m.id in kept})
        state.current = new
        state.round = None
        state.is_founding = False
        state.proposals.clear()
        state.latest_proposal = None
        suspects = dict(state.suspects)
        state.suspects.clear()
        # A group that has returned after a failure is *relieved* of further steps once all older
        # members have finished the training (ending.py).
        relieved = tuple(m for m in state.ending.relieved_in(old) if m in kept)
        for member in left_out:
            if member not in state.departed:
                state.ending.note_left_out(member, suspects.get(member))
            state.departed.pop(member, None)
            state.leaving.discard(member)
        out.append(state.persist())
        # Those who have the old member list get only the difference, and the others the whole list.
        for change, links in self._roster.member_lists_for(new, old, survivors):
            grant = Grant(
                round=round_.id,
                quorum_id=new.id,
                members=change,
                step=resolution.step,
                attempt=resolution.attempt,
                action=resolution.action,
                relieved=relieved,
            )
            out.append(Send(grant, links))
        out += self._leave_out(left_out, old, round_, suspects)
        took_ms = (now - round_.opened_at) * 1000
        # No step is lost, because a Grant never takes a committed step back.
        state.how_others_went_on = f"others went on after {took_ms:.0f} ms, 0 steps lost"
        changed = of_quorum(
            EventKind.QUORUM_CHANGED,
            new,
            old,
            round_id=round_.id,
            step=resolution.step,
            action=resolution.action.name.lower(),
            evidence=state.how_others_went_on,
        )
        out.append(changed)
        return out + self.propose(now)

    def _leave_out(
        self,
        left_out: list[MemberId],
        old: Quorum,
        round_: OpenRound,
        suspects: dict[MemberId, Cause],
    ) -> list[Effect]:
        """Evict the members that the Grant leaves out (rule G7).

        A member that is left out only because it has no state becomes a joiner instead.
        """
        evicted = []
        for member in left_out:
            report = round_.reports.get(member)
            answered_without_state = (
                report is not None and not report.has_state and member not in suspects
            )
            if answered_without_state and self._roster.is_connected(member):
                self._joiners.add(member)
                self._state.note_gone(member.replica_id)
            elif not old.is_member(member) and member in self._joiners and member not in suspects:
                # This joiner was proposed but never switched in. It waits for the next proposal.
                continue
            else:
                self._joiners.discard(member)
                evicted.append(member)
        # agents.py reads this table, and may have the evicted suspects' processes killed.
        self._state.left_out.update(
            (member, suspects[member]) for member in evicted if member in suspects
        )
        out: list[Effect] = []
        for member in evicted:
            why = self._why_left_out(member, suspects.get(member))
            out += self._evict(member, why)
        return out

    def _why_left_out(self, member: MemberId, cause: Cause | None) -> str:
        if cause is Cause.WARMING_UP:
            return "its first steps are slow: the others go on, and it joins them when it is done"
        if cause is Cause.BROKEN_PATH:
            pause = self._state.paths.pause_of(member.replica_id)
            if pause is not None:
                return pause.why
        return "left out of the quorum that survived a failure"

    def _evict(self, member: MemberId, detail: str) -> list[Effect]:
        return [
            of_member(EventKind.MEMBER_EVICTED, member, evidence=detail),
            *self.tell_evicted(member, detail),
        ]

    def tell_evicted(self, member: MemberId, detail: str) -> list[Effect]:
        """Evict this incarnation for good (rule G7), and tell its process if that is connected.

        A stuck process ends. Any other one goes on under a new incarnation.
        """
        self._state.evict(member)
        if not self._roster.is_connected(member):
            return []
        out: list[Effect] = []
        if self._state.stuck.get(member) is Cause.STUCK:
            refusal = Refused(RefusalCode.STUCK, "it stood still while the others waited", member)
        else:
            # `new_incarnation` may append a Persist to `out`, which must come before the refusal.
            refusal = Refused(RefusalCode.EVICTED, detail, member, self._state.new_incarnation(out))
        return [*out, *self._roster.send(refusal, [member])]

    # ---- growing and leaving (G4, G5)

    def note_adoption(self, quorum_id: QuorumId, out: list[Effect]) -> bool:
        """Note that a member is in `quorum_id`. A proposal with that id becomes the current quorum.

        Returns whether the current quorum has changed. The effects are appended to `out`.
        """
        state = self._state
        if (
            state.current is None
            or quorum_id <= state.current.id
            or quorum_id not in state.proposals
        ):
            return False
        old = state.current
        new = state.proposals[quorum_id]
        state.enter(new)
        state.is_founding = False
        # Any change that is still pending is proposed again under a new id, because the members
        # that have just entered never got the earlier proposal.
        state.latest_proposal = None
        for other in [q for q in state.proposals if q <= quorum_id]:
            del state.proposals[other]
        for member in new.member_ids:
            self._joiners.discard(member)
        announcements: list[Effect] = [of_quorum(EventKind.QUORUM_CHANGED, new, old)]
        for member in [m for m in old.member_ids if not new.is_member(m)]:
            if member not in state.departed:
                why = "at a step boundary, as asked"
                announcements.append(
                    of_member(EventKind.MEMBER_LEFT, member, quorum=old, evidence=why)
                )
            state.leaving.discard(member)
            state.suspects.pop(member, None)
            state.departed.pop(member, None)
            state.evict(member)
            state.note_gone(member.replica_id)
            refusal = Refused(
                RefusalCode.DRAINED, "the others went on without it, as requested", member
            )
            announcements += self._roster.send(refusal, [member])
        # Persist first: the journal must list joiners as members before they get the state.
        out += [state.persist(), *announcements]
        return True

    def switch_joiners(self) -> list[Effect]:
        """Send a Switch with the current quorum's member list to the members that lack the list.

        The Switch tells a joiner, which is a member since the adoption, to enter the quorum now.
        """
        state = self._state
        assert state.current is not None
        unaware = self._roster.unaware_of(state.current)
        member_lists = self._roster.member_lists_for(state.current, base=None, members=unaware)
        return [Send(Switch(state.current.id, change), links) for change, links in member_lists]

    def next_deadline(self) -> float | None:
        """Return when to call `propose` for a proposal that was put off."""
        if self._is_proposal_deferred:
            return self._propose_at
        waits = (self.successor_deadline, self._joiners_deadline)
        return min((until for until in waits if until is not None), default=None)

    def propose(self, now: float) -> list[Effect]:
        """Propose a quorum with the joiners and without the leavers (rule G5).

        Nothing happens if that quorum is proposed or current already. If all members want to leave
        while joiners wait, the members stay until the joiners have taken over the state. If no
        joiner is ready in time, or the job is stopped, the next quorum is empty: all members leave
        at the same step, and the job ends.
        """
        state = self._state
        current = state.current
        self._is_proposal_deferred = False
        if self.successor_deadline is not None and now >= self.successor_deadline:
            self.successor_deadline = None
        if self._joiners_deadline is not None and now >= self._joiners_deadline:
            self._joiners_deadline = None
        if not state.leaving:
            self._has_awaited_joiners = False
        # No proposal is made during a round. `_grant` calls this method again afterwards.
        if state.round is not None or current is None or not current.members:
            return []
        if not (self._joiners or state.leaving or state.latest_proposal or self.is_stopped):
            return []
        if now < self._propose_at:
            self._is_proposal_deferred = True
            return []
        members = self._next_members(current, now)
        has_a_group_twice = len({m.replica_id for m in members}) < len(members)
        if has_a_group_twice:
            # An older incarnation of a joiner is still a member. The news of its death is on the
            # way.
            return []
        latest = state.latest_proposal or current
        if set(members) == set(latest.member_ids):
            return []
        # A current member hosts the new quorum's store, since a joiner's may not be up yet.
        store = next((m.store for m in current.members if m.id in members), current.store)
        pause_s = state.config.proposal_pause_s * len(current.members)
        self._propose_at = now + pause_s if pause_s >= PROPOSAL_PAUSE_MIN_S else 0.0
        new = state.new_quorum(members, store=store)
        state.proposals[new.id] = new
        state.latest_proposal = new
        out: list[Effect] = [state.persist()]
        for change, links in self._roster.member_lists_for(new, current, current.member_ids):
            out.append(Send(Proposal(new.id, change), links))
        return [*out, of_quorum(EventKind.QUORUM_PROPOSED, new, current)]

    def resend_proposal(self, member: MemberId) -> list[Effect]:
        proposal = self._state.latest_proposal
        if proposal is None:
            return []
        member_lists = self._roster.member_lists_for(proposal, self._state.current, [member])
        return [Send(Proposal(proposal.id, change), links) for change, links in member_lists]

    def stop(self) -> None:
        """Make every member leave, including any that is just joining, and admit no new ones."""
        self._stopped_history = self._state.history

    @property
    def is_stopped(self) -> bool:
        return self._stopped_history == self._state.history

    def _next_members(self, current: Quorum, now: float) -> dict[MemberId, Member]:
        if self.is_stopped:
            return {}
        joiners = self._members_to_add(current)
        staying = {m.id: m for m in current.members if m.id not in self._state.leaving}
        # If all members want to leave, they all stay for as long as a successor may take over.
        if not staying and (joiners or self._expects_successor(now)):
            staying = {m.id: m for m in current.members}
        return staying | joiners

    def _expects_successor(self, now: float) -> bool:
        """Return whether a group may still get ready to take over from the last members.

        The first call that finds a joiner which is not ready yet begins the wait for that joiner.
        """
        joiners = filter(None, map(self._roster.of, self._joiners))
        # A joiner will not enter if it runs another release of Everstep (`kept_out_for`), or has
        # stopped trying to join (`stays_out_for`).
        if all(peer.kept_out_for or peer.heartbeat.stays_out_for for peer in joiners):
            # No present joiner will enter, but a new group may connect until the deadline.
            return self.successor_deadline is not None
        # A joiner is connected but not ready, and may hang. So it gets a single short wait.
        if not self._has_awaited_joiners:
            self._has_awaited_joiners = True
            self._joiners_deadline = now + leaving.patience_s(self._state)
        return self._joiners_deadline is not None

    def stop_awaiting_joiners(self) -> None:
        """Use up the leavers' one wait for joiners.

        A member is evicted if its slow first steps keep the leavers waiting too long (leaving.py).
        That member comes back as a joiner. Without this call, the leavers would wait for it again.
        """
        self._has_awaited_joiners = True
        self._joiners_deadline = None

    def _runs_release(self, joiner: Peer, job_releases: tuple[str, ...] | None) -> bool:
        """Return whether the joiner runs the job's release of Everstep. A test overrides this."""
        return joiner.hello.releases == job_releases

    def _members_to_add(self, current: Quorum) -> dict[MemberId, Member]:
        """Return the joiners that can be proposed now."""
        added = {}
        job_releases = releases.of_job(self._state)
        for member in self._joiners:
            peer = self._roster.of(member)
            is_distrusted = (
                member in self._state.suspects
                or self._state.paths.pause_of(member.replica_id) is not None
            )
            if peer is None or peer.link is None or is_distrusted or current.is_member(member):
                continue
            if not self._runs_release(peer, job_releases):
                continue
            # An evicted process says Hello again at once, from its link thread, while its script
            # may still be compiling. If it were let in now, the members would wait for it again.
            is_still_busy = is_busy_in_script(peer.heartbeat)
            # A joiner that is *away* has stepped aside, and is not ready for another try.
            if is_still_busy or peer.is_away:
                continue
            added[member] = self._state.ending.as_joiner(peer.address)
        return added
