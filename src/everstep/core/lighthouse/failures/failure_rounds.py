"""Runs failure rounds, which replace the quorum after a failure in mid-step.

1. Evidence of a failure opens a round. The lighthouse sends Notice, which freezes the members.
2. It collects a Ready from each member. A suspect is usually not waited for. The exception is a
   network outage that has silenced all members at once. A suspect that answers is cleared
   (suspects.py).
3. decision.py counts the answers, and grant.py sends Grant with the survivors' quorum.

A *suspect* is a member that seems to have failed, but is not evicted yet. The *known members* are
those of the current quorum and of its proposals. These are rules G1 to G11 of
docs/internals/protocol.md.
"""

from collections.abc import Iterable

from everstep.core.events import EventKind, JobEvent, Publish
from everstep.core.lighthouse.failures.decision import Lost, Pending, RoundView, Won, count_round
from everstep.core.lighthouse.failures.grant import abandon_first_quorum, close_round
from everstep.core.lighthouse.membership.history_start import SIGNS_OF_DEATH
from everstep.core.lighthouse.membership.proposals import Proposer
from everstep.core.lighthouse.state import operator_advice
from everstep.core.lighthouse.state.eviction import evict
from everstep.core.lighthouse.state.failed_builds import FailedBuild, FailedBuilds
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.suspects import clear_suspicion, may_reconnect, note_suspect
from everstep.core.lighthouse.state.suspicions import KNOWN_DEAD
from everstep.core.messages import SCRIPT_ACTIVITIES, Effect, Notice, Send, Waiting
from everstep.core.types import NAMES_MAX, Cause, Log, MemberId, OrderedSet, Report

# A suspect with one of these causes may be alive, so any later evidence replaces the cause.
WEAK_EVIDENCE = (Cause.SILENT, Cause.NO_READY, Cause.STUCK)
# A round never waits for a suspect that has exited or left (KNOWN_DEAD), or that a newer process of
# its group has superseded. LINK_CLOSED is not listed, since a closed link may open again.
WILL_NOT_RECONNECT = (*KNOWN_DEAD, Cause.SUPERSEDED)
NOBODY_HOLDS = "every group that held the state is dead; the next group to connect starts over"


class FailureRounds:
    """Opens the failure rounds of one job, collects the members' answers, and closes the rounds.

    The open round and the suspects are in the shared JobState.
    """

    def __init__(self, state: JobState, proposer: Proposer) -> None:
        self._state = state
        self._roster = state.roster
        self._joiners = state.joiners
        self._proposer = proposer
        self._builds = FailedBuilds(state.config.path_pause_s)
        self._granted_at = 0.0
        # While this is not "", no round is granted.
        self._why_halted = ""

    def halt(self, why: str, now: float) -> list[Effect]:
        """Keep the members frozen in a round, for this reason. With "" they continue.

        A job is halted while a duplicate job trains under its name, at another lighthouse.
        """
        was_halted = bool(self._why_halted)
        self._why_halted = why
        if not why:
            return self.try_grant(now) if was_halted else []
        out: list[Effect] = []
        if not was_halted:
            members = self._state.quorums.known_members
            out += self._roster.send(Waiting(why, is_warning=True), members)
        if self._state.suspicions.round is None:
            return out + self.open_round((), Cause.OUT_OF_STEP, "the job halts", now)
        return out + self.try_grant(now)

    # ---- evidence of a failure (G1)

    def suspect(self, member: MemberId, cause: Cause, detail: str, now: float) -> list[Effect]:
        """Act on evidence that `member` has failed.

        The suspicion may still be cleared, until a Grant evicts the member.
        """
        state = self._state
        state.stop_joining(member)
        if cause in KNOWN_DEAD and member in state.quorums.known_members:
            self._note_death(member)
        if member in state.suspicions.suspects:
            return self._add_evidence(member, cause, now)
        # A joiner that is in no proposal yet can be evicted without a round.
        if member not in state.quorums.known_members:
            return evict(state, member, "contact was lost while it was waiting to join: " + detail)
        out = note_suspect(state, member, cause, detail)
        if not state.quorums.is_current(member):
            return out + self._evict_proposed_joiner(member, detail, now)
        if state.suspicions.round is None:
            return out + self.open_round((member,), cause, detail, now)
        state.suspicions.round.drop(member)
        # The suspect may be alive. If it answers this Notice in time, it is cleared.
        out += self._notice([member], cause, detail)
        return out + self.try_grant(now)

    def _note_death(self, member: MemberId) -> None:
        """Mark a dead member's group as stateless, so that it is not waited for.

        Exception: a different process may have said Hello under the group's name, with weights of
        its own. That process is a stranger, and the group is then not marked.
        """
        stranger = self._state.holders.strangers.get(member.replica_id)
        has_other_process = stranger is not None and stranger.hello.report.member != member
        if not has_other_process:
            self._state.holders.mark_stateless(member.replica_id)

    def _evict_proposed_joiner(self, joiner: MemberId, detail: str, now: float) -> list[Effect]:
        """Evict a suspect that is in an outstanding proposal, but not in the current quorum."""
        state = self._state
        out = evict(state, joiner, "suspected while joining: " + detail)
        if state.suspicions.round is None:
            return out + self._proposer.propose(now)
        state.suspicions.round.drop(joiner)
        return out + self.try_grant(now)

    def _add_evidence(self, suspect: MemberId, cause: Cause, now: float) -> list[Effect]:
        """Act on more evidence against a member that is a suspect already."""
        state = self._state
        self._revise_cause(suspect, cause)
        # A round waits for a suspect only if all members have fallen silent together (rule G3).
        # Evidence that the suspect will not reconnect ends that wait.
        if state.suspicions.round is None or suspect not in state.suspicions.round.unanswered:
            return []
        if cause not in WILL_NOT_RECONNECT:
            return []
        state.suspicions.round.stop_awaiting(suspect)
        return self.try_grant(now)

    def _revise_cause(self, suspect: MemberId, cause: Cause) -> None:
        """Keep the stronger of a suspect's two causes (rule G3).

        Most evidence comes only once. Suppose that a member is suspected for its silence, and then
        its agent reports its death. If that report were dropped, the member would still count as
        possibly alive. If no other member held the weights, the job would wait for it without end.
        """
        earlier = self._state.suspicions.suspects[suspect]
        # The signs of death are the causes in WILL_NOT_RECONNECT, and LINK_CLOSED.
        is_first_sign_of_death = cause in SIGNS_OF_DEATH and earlier not in SIGNS_OF_DEATH
        if cause is Cause.PROCESS_EXITED or is_first_sign_of_death or earlier in WEAK_EVIDENCE:
            self._state.suspicions.suspect(suspect, cause)

    # ---- the Notice and its answers (G1, G6)

    def open_round(
        self,
        victims: tuple[MemberId, ...],
        cause: Cause,
        detail: str,
        now: float,
        failed_build: FailedBuild | None = None,
    ) -> list[Effect]:
        """Open a failure round, and send every known member the Notice that freezes it.

        `victims` are only named in the Notice and in the event. They do not become suspects here.
        """
        state = self._state
        assert state.quorums.current is not None
        round_ = state.suspicions.open_round(
            state.quorums.current,
            state.quorums.epoch,
            now,
            state.config.heartbeat_timeout_s,
            failed_build,
        )
        out: list[Effect] = [*self._notice(state.quorums.known_members, cause, detail, victims)]
        opened = JobEvent(
            kind=EventKind.ROUND_OPENED,
            quorum_id=str(state.quorums.current.id),
            round=str(round_.id),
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
        round_ = self._state.suspicions.round
        assert round_ is not None
        return self._roster.send(Notice(round_.id, victims, cause, detail), members)

    def notice_again(self, member: MemberId) -> list[Send]:
        """Send the open round's Notice to a member that may have missed it."""
        return self._notice([member], Cause.OUT_OF_STEP, "a round is open")

    def ready(self, report: Report, now: float) -> list[Effect]:
        """Note a member's answer to the open round.

        The caller has checked that the answer has this round's id.
        """
        state = self._state
        round_ = state.suspicions.round
        assert round_ is not None
        member = report.member
        if member in state.suspicions.stuck:
            # Its training thread makes no progress. Only its link thread has answered.
            return []
        out = self.await_others_after_outage(member, now, has_new_link=False)
        if member in state.quorums.known_members:
            out += clear_suspicion(state, member, "it answered the round")
        round_.note_answer(report)
        out += self._follow_adoption(report)
        return out + self.try_grant(now)

    def await_others_after_outage(
        self, member: MemberId, now: float, *, has_new_link: bool
    ) -> list[Effect]:
        """If all members were lost and `member` is the first back, wait for the others (G3).

        After a network outage, that member must not get a Grant that evicts all the others. Call
        this while it is still a suspect.
        """
        state = self._state
        silent = self._others_if_all_silent(member)
        wait_s = state.config.heartbeat_timeout_s
        if has_new_link:
            # The outage has broken links. The others must connect again too, and they pause
            # between their tries.
            wait_s = max(wait_s, state.config.reconnect_timeout_s)
        else:
            silent = [other for other in silent if self._roster.is_connected(other)]
        if state.suspicions.round is None or not silent:
            return []
        state.suspicions.round.await_also(silent, until=now + wait_s)
        fields: dict[str, object] = {
            "round": str(state.suspicions.round.id),
            "members": len(silent),
        }
        return [
            Log("all members were unresponsive; the others get the same time to reconnect", fields)
        ]

    def _follow_adoption(self, report: Report) -> list[Effect]:
        """If the answer shows that a proposal was adopted, extend the round to that quorum."""
        if not report.has_state or report.quorum_id is None:
            return []
        out: list[Effect] = []
        has_quorum_changed = self._proposer.note_adoption(report.quorum_id, out)
        if has_quorum_changed:
            out += self._await_missing_answers()
        return out

    def time_out_round(self, now: float) -> list[Effect]:
        """Suspect the members that have not answered, now that the round's deadline has passed."""
        state = self._state
        round_ = state.suspicions.round
        assert round_ is not None
        timeout_s = state.config.heartbeat_timeout_s
        out: list[Effect] = []
        # After a restart of the lighthouse, each member that has yet to reconnect has a deadline of
        # its own. The round keeps waiting for such a member until that deadline.
        still_expected = OrderedSet(
            m for m in round_.unanswered if now < state.reconnect_deadlines.get(m, now)
        )
        for member in [m for m in round_.unanswered if m not in still_expected]:
            if member in state.suspicions.suspects:
                self._revise_cause(member, Cause.NO_READY)
                continue
            why = f"no answer to round {round_.id} within {timeout_s:g} s"
            out += note_suspect(state, member, Cause.NO_READY, why)
        # The round may stay open, so it needs a new deadline.
        round_.await_only(still_expected, until=now + timeout_s)
        return out + self.try_grant(now)

    def restate_round(self, now: float) -> list[Effect]:
        """Extend the open round to a newer quorum, which has turned out to be the current one."""
        return [*self._await_missing_answers(), *self.try_grant(now)]

    def _await_missing_answers(self) -> list[Send]:
        """Send the Notice to the current members that have not answered, and wait for them."""
        state = self._state
        round_ = state.suspicions.round
        assert round_ is not None
        assert state.quorums.current is not None
        waiting_for = [m for m in state.quorums.current.member_ids if m not in round_.reports]
        unsuspected = [m for m in waiting_for if m not in state.suspicions.suspects]
        round_.await_only(unsuspected, until=round_.deadline)
        return self._notice(waiting_for, Cause.OUT_OF_STEP, "a round is open")

    def _others_if_all_silent(self, member: MemberId) -> list[MemberId]:
        """Return the suspects that the round should wait for, now that `member` has answered.

        Usually there are none. But all members may fall silent at once, because the network fails,
        or because a slow write of the journal holds up the Notice. They all become suspects. When
        the first of them answers, the others may soon answer too. The result is then those others
        that may still live.

        If `member` is a joiner, the result is empty. A joiner was never silent, so its answer is no
        sign that the members are coming back.
        """
        state = self._state
        if state.quorums.current is None or not state.quorums.is_current(member):
            return []
        # This method runs for every answer, so a cheap test comes before the loops over all
        # members. With 8 members, 2 suspects and 1 departed, at least 5 members are not silent.
        suspects = state.suspicions.suspects
        if len(suspects) + len(state.departed) < len(state.quorums.current.members):
            return []
        staying = [m for m in state.quorums.current.member_ids if m not in state.departed]
        if any(m not in suspects for m in staying):
            return []
        return [m for m in may_reconnect(state) if m != member]

    # ---- the decision (G7)

    def try_grant(self, now: float) -> list[Effect]:
        """Decide the open round if no answer is missing, or tell the members why it has to wait."""
        state = self._state
        if (
            state.suspicions.round is None
            or state.quorums.current is None
            or state.suspicions.round.unanswered
            or not state.quorums.current.members
        ):
            return []
        view = RoundView(
            current=state.quorums.current,
            proposals=tuple(state.quorums.proposals.values()),
            reports=state.suspicions.round.reports,
            suspects=state.suspicions.suspects,
            is_first_quorum=state.quorums.is_first_quorum,
            departed=state.departed,
            # These suspects may still be alive. They matter only if a member has said Goodbye.
            may_reconnect=may_reconnect(state) if state.departed else (),
        )
        match count_round(view):
            case Pending(why):
                return self._tell_why_undecided(why)
            # Lost means that no member that has answered holds the weights. `is_unused` means that
            # no step has ever committed, so that no training is lost.
            case Lost(is_unused=True):
                return abandon_first_quorum(state)
            case Lost():
                # A *missed* group is absent, but may still hold the weights. The text names those
                # groups, and advises the operator how to declare them dead. It is "" if no group is
                # missed.
                if about_missed := operator_advice.describe_missed(state, now):
                    # Just after the lighthouse's start, the groups may yet connect. The text then
                    # says only that the lighthouse waits for them, and gives no advice.
                    is_early = operator_advice.has_just_begun(state, now)
                    return self._tell_why_undecided(about_missed, is_advice_withheld=is_early)
                return self._tell_why_undecided(NOBODY_HOLDS)
            # Won means that the answers suffice, and names the members of the next quorum.
            case Won() if self._why_halted:
                return self._tell_why_undecided(self._why_halted)
            case Won(survivors) if self._risks_evicting_last_holder(survivors):
                # Wait. Within `link_grace_s` the survivors connect again, or become suspects too.
                return []
            case Won(survivors):
                out = self._check_paths(survivors, now) + self._check_build(now)
                remaining = tuple(m for m in survivors if m not in state.suspicions.suspects)
                return out + self._grant(remaining, now)
        raise AssertionError("unreachable")

    def _risks_evicting_last_holder(self, survivors: tuple[MemberId, ...]) -> bool:
        """Return whether a Grant risks evicting the only member that still holds the weights.

        Suppose that the survivors answer, and then all lose their links. They may have died. If a
        suspect may be alive and is still connected, that suspect may now be the only holder.
        """
        is_connected = self._roster.is_connected
        if any(map(is_connected, survivors)):
            return False
        return any(map(is_connected, may_reconnect(self._state)))

    def _check_paths(self, survivors: tuple[MemberId, ...], now: float) -> list[Effect]:
        """Suspect the members that must be evicted because of a broken path.

        A *broken path* is a pair of members that cannot reach each other. If the path stays
        broken, one of the two must go (broken_paths.py).
        """
        state = self._state
        round_ = state.suspicions.round
        assert round_ is not None
        assert state.quorums.current is not None
        reports = round_.reports
        suspects = state.suspicions.suspects
        answered = [m for m in state.quorums.member_ids if m in reports and m not in suspects]

        def dispensability(member: MemberId) -> int:
            """Score a member. Of the two ends of a broken path, the higher score is evicted."""
            score = 0 if reports[member].has_state else 2
            if member in state.leaving:
                score += 1
            return score

        step = max(reports[m].step for m in survivors)
        out: list[Effect] = []
        for member, why in state.paths.check(answered, step, now, dispensability).items():
            out += note_suspect(state, member, Cause.BROKEN_PATH, why)
        return out

    def _check_build(self, now: float) -> list[Effect]:
        """Suspect the members with which no process group can be built (failed_builds.py)."""
        state = self._state
        round_ = state.suspicions.round
        assert round_ is not None
        assert state.quorums.current is not None
        failed_build = round_.failed_build
        if failed_build is None:
            return []
        members = state.quorums.current.member_ids
        answers = round_.reports
        suspects = state.suspicions.suspects
        if any(m not in answers or m in suspects or m in state.departed for m in members):
            # A member that has died or left explains the failure.
            return []
        if all(answers[m].has_state for m in members) and self._is_build_held_up(now):
            return []
        out: list[Effect] = []
        reports = [answers[member] for member in members]
        for blamed in self._builds.check(failed_build, reports, state.leaving, now):
            state.paths.begin_pause(blamed.member.replica_id, blamed.pause_s, blamed.why, now)
            out += note_suspect(state, blamed.member, Cause.BROKEN_PATH, blamed.why)
        return out

    def _is_build_held_up(self, now: float) -> bool:
        """Return whether a member has been busy in its script, and so has not come to the build.

        It may export its model for an hour, while the others' builds time out again and again.
        """
        # Just after the Grant, the heartbeats may be older than the build.
        if now < self._granted_at + self._state.config.heartbeat_timeout_s:
            return False
        peers = filter(None, map(self._roster.of, self._state.quorums.member_ids))
        return any(peer.heartbeat.activity in SCRIPT_ACTIVITIES for peer in peers)

    def _tell_why_undecided(self, why: str, *, is_advice_withheld: bool = False) -> list[Effect]:
        """Tell the members and joiners, once, why the round cannot be decided."""
        round_ = self._state.suspicions.round
        assert round_ is not None
        if not round_.stay_undecided(why, is_advice_withheld=is_advice_withheld):
            return []
        sends: list[Effect] = [
            *self._roster.send(Waiting(why), [*self._state.quorums.known_members, *self._joiners])
        ]
        return [*sends, Log("round waits", {"round": str(round_.id), "why": why})]

    def _grant(self, survivors: tuple[MemberId, ...], now: float) -> list[Effect]:
        """Close the round with a Grant, and make the proposal that the round has held up."""
        self._granted_at = now
        out = close_round(self._state, survivors, is_stopped=self._proposer.is_stopped)
        return out + self._proposer.switch_joiners() + self._proposer.propose(now)
