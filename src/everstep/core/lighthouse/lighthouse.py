"""The lighthouse's state machine for one job (rules G1 to G14 of docs/protocol.md).

It decides which groups train together, and takes no part in training steps. After a failure it
opens a numbered *round*, collects the members' answers, and sends the survivors a Grant with their
new quorum. It also proposes larger or smaller quorums. State that must survive a crash of the
lighthouse is returned as a Persist effect, ahead of the messages that depend on that state.

This file receives every event, and hands most of the work on: a Hello to admission.py, rounds and
proposals to reconfiguration.py, the first quorum to founding.py, and agents' reports to agents.py.
"""

import msgspec

from everstep.core.lighthouse import donors, leaving, way_out
from everstep.core.lighthouse.admission import Admission
from everstep.core.lighthouse.agents import Agents, WorkerBook
from everstep.core.lighthouse.failure_detector import Doubt, Suspicion
from everstep.core.lighthouse.founding import JOB_FINISHED, SIGNS_OF_DEATH, Founding
from everstep.core.lighthouse.lighthouse_state import JobConfig, JobState, Peer
from everstep.core.lighthouse.pace import Pace, Stragglers
from everstep.core.lighthouse.progress import ProgressJudge, is_busy_in_script
from everstep.core.lighthouse.reconfiguration import Reconfigurer
from everstep.core.lighthouse.strangers import Strangers
from everstep.core.messages import (
    Activity,
    Adopted,
    AskDonor,
    Cause,
    Close,
    Diverged,
    Drain,
    Effect,
    Failed,
    Goodbye,
    Heartbeat,
    Hello,
    JournalRecord,
    LinkClosed,
    Log,
    Probe,
    Publish,
    Ready,
    Refused,
    Send,
    ToLighthouse,
)
from everstep.core.rendezvous.node_messages import FromAgent
from everstep.core.status.books import Books
from everstep.core.status.events import EventKind, JobEvent, of_member
from everstep.core.status.overview import RecoveryBook, overview
from everstep.core.types import MemberId, OrderedSet, QuorumId, RefusalCode


class LinkMessage(msgspec.Struct, frozen=True):
    """A message has arrived from a member, or from a node's agent about its workers."""

    link: int
    message: ToLighthouse | FromAgent


class StartNewHistory(msgspec.Struct, frozen=True):
    """The operator gives up the state that the job has in memory."""


class DrainGroup(msgspec.Struct, frozen=True):
    """The operator wants this group to leave at a step boundary.

    If the group is *missed* (absent, but it may hold state), it is given up as dead instead.
    """

    replica_id: str
    # The whole job is to stop. A missed group is then not given up, because that would let the
    # other groups begin a new history.
    is_stop: bool = False


class KeepState(msgspec.Struct, frozen=True):
    """The operator picks this group's state among rival states. Ignored if the group has none."""

    replica_id: str


Event = LinkClosed | LinkMessage | StartNewHistory | DrainGroup | KeepState

# When the last group is drained, it waits for another group to take over the state. The wait is its
# `drain_grace_s` times this factor, because the other group has to start first.
SUCCESSOR_WAIT_FACTOR = 3
# A *reader* is a group that fetches a member's state before it says Hello (donors.py). While it
# fetches, it repeats its AskDonor within this time.
READER_TIMEOUT_S = 3.0
ENDED_MEANWHILE = Refused(RefusalCode.JOB_ENDED, "the job ended while this group was joining it")


class LighthouseMachine:
    """The state machine of one job. The caller numbers the links and never reuses a number."""

    def __init__(
        self,
        config: JobConfig,
        record: JournalRecord | None = None,
        *,
        is_journal_damaged: bool = False,
    ) -> None:
        """Continue from the journal's record, if there is one."""
        self._config = config
        self._state = JobState(config, record, is_journal_damaged=is_journal_damaged)
        self._roster = self._state.roster
        self._joiners = self._state.joiners
        self._detector = self._state.detector
        self._progress = ProgressJudge(
            timeout_s=config.stuck_timeout_s,
            floor_s=config.stuck_floor_s,
            initial_s=config.stuck_initial_s,
        )
        self._reconfigurer = Reconfigurer(self._state)
        self._founding = Founding(self._state)
        self._pace = Pace()
        self._stragglers = Stragglers()
        self._recoveries = RecoveryBook()
        self._books = Books()
        # Once every member has left or is gone, the job ends at this time unless one comes back.
        self._ends_at: float | None = None
        # When the job waits for a missing group, people are advised how to give that group up. Just
        # after the lighthouse's start that would be premature, since the group may still connect.
        # So until this time they get the text way_out.JUST_BEGUN instead.
        self._advice_withheld_until: float | None = None
        # For each member, the quorum in which a peer has last blamed it for a failed collective.
        self._blamed_in: dict[MemberId, QuorumId] = {}
        # Until this time, some reader may still be fetching a member's state (READER_TIMEOUT_S).
        self._reader_expected_until = 0.0
        self._workers = WorkerBook()
        self._strangers = Strangers(self._state, self._reconfigurer)
        self._admission = Admission(self._state, self._reconfigurer, self._workers, self._strangers)
        self._agents = Agents(self._state, self._reconfigurer, self._workers, self._judge_progress)

    def start(self, now: float) -> list[Effect]:
        """Start serving the job, and persist the new epoch, which is part of every new quorum id.

        The *epoch* is a number that grows with each start of the lighthouse.
        The members that the journal names have `return_timeout_s` to connect.
        """
        self._state.begin(now)
        self._advice_withheld_until = now + self._config.return_timeout_s
        started = JobEvent(kind=EventKind.LIGHTHOUSE_STARTED, evidence=f"epoch {self._state.epoch}")
        return [self._state.persist(), Publish(started)]

    def receive(self, event: Event, now: float) -> list[Effect]:
        out: list[Effect] = []
        match event:
            case LinkMessage(link, message):
                if isinstance(message, FromAgent):
                    out += self._agents.receive(link, message, now)
                else:
                    out += self._on_message(link, message, now)
                if not out and isinstance(message, Heartbeat):
                    # Thousands of heartbeats come in a second, so they skip the tick. What depends
                    # only on the time can wait for its deadline.
                    return out
            case LinkClosed(link, detail):
                out += self._on_link_closed(link, detail, now)
            case StartNewHistory():
                known = list(self._state.known_members)
                self._strangers.give_all_up()
                out += self._founding.start_new_history()
                for member in known:
                    if member not in self._joiners:
                        self._detector.forget(member)
            case DrainGroup():
                out += self._drain_group(event, now)
            case KeepState(replica_id):
                out += self._strangers.keep(replica_id, now)
        return out + self.tick(now)

    def tick(self, now: float) -> list[Effect]:
        """Act on the deadlines that have passed, and on what the last event has made possible."""
        out: list[Effect] = []
        for finding in self._detector.expire(now):
            if isinstance(finding, Doubt):
                # The member is silent, but no suspect yet. Ask its agents whether it is alive.
                out += self._agents.ask_about(finding.member)
            else:
                out += self._on_timeout(finding, now)
        if self._state.round is not None and now >= self._state.round.deadline:
            out += self._reconfigurer.give_up_waiting(now)
        if self._advice_withheld_until is not None and now >= self._advice_withheld_until:
            self._advice_withheld_until = None
            # If a round is open, `try_grant` tells the members again why it waits, now with advice.
            if self._last_reason_lacks_advice:
                out += self._reconfigurer.try_grant(now)
        propose_at = self._reconfigurer.next_deadline()
        is_proposal_due = propose_at is not None and now >= propose_at
        # A group that other members could not reach may join again when its pause has ended.
        if self._state.paths.end_pauses(now) or is_proposal_due:
            out += self._reconfigurer.propose(now)
        out += self._end_if_all_left(now)
        self._strangers.stop_missing_outdated()
        out += self._founding.abandon_lost_history()
        out += self._founding.try_found(now)
        if self._state.round is None:
            self._progress.keep_only(self._state.current)
            # Ask the members that seem to be stuck for a heartbeat at once.
            out += self._roster.send(Probe(), self._progress.ask(now))
        # To *fence* a member that a Grant has left out is to have its agent kill it.
        return out + self._agents.fence_left_out() + self._agents.announce_failures()

    def _on_timeout(self, suspicion: Suspicion[MemberId], now: float) -> list[Effect]:
        """Handle a member whose deadline has passed, using the most certain cause that is known."""
        member = suspicion.member
        has_said_goodbye = member in self._state.departed
        ended_peer = self._agents.peer_if_ended(member)
        if ended_peer is not None and not has_said_goodbye:
            why = self._workers.why_ended(ended_peer.hello.workers)
            return self._agents.fail(ended_peer, why, now)
        cause = Cause.LEFT if has_said_goodbye else suspicion.cause
        return self._reconfigurer.suspect(member, cause, suspicion.detail, now)

    @property
    def _last_reason_lacks_advice(self) -> bool:
        """Whether the last reason given for the job's wait is way_out.JUST_BEGUN."""
        round_ = self._state.round
        why_waiting = round_.why_undecided if round_ is not None else self._founding.why_waiting
        return why_waiting == way_out.JUST_BEGUN

    def next_deadline(self) -> float | None:
        round_ = self._state.round
        deadlines = [
            self._detector.next_deadline(),
            self._founding.next_deadline(),
            self._ends_at,
            self._advice_withheld_until if self._last_reason_lacks_advice else None,
            self._reconfigurer.next_deadline(),
            self._state.paths.next_deadline(),
            round_.deadline if round_ is not None else self._progress.next_deadline(),
        ]
        return min((deadline for deadline in deadlines if deadline is not None), default=None)

    def _on_message(self, link: int, message: ToLighthouse, now: float) -> list[Effect]:
        if isinstance(message, Hello):
            self._agents.note_hello(message.report.member.replica_id)
            return self._admission.hello(link, message, now)
        if isinstance(message, AskDonor):
            donor = donors.donor_for(self._state, message)
            if donor.addresses:
                self._reader_expected_until = now + READER_TIMEOUT_S
            return [Send(donor, (link,))]
        peer = self._roster.on(link)
        if peer is None:
            return [Close(link, f"{type(message).__name__} before Hello")]
        peer.heard_at = now
        # After its Goodbye, a member's deadline must run out, whatever else it sends.
        if not peer.has_said_goodbye:
            self._detector.heard(peer.member, now)
        out: list[Effect] = []
        match message:
            case Heartbeat():
                out += self._on_heartbeat(peer, message, now)
            case Ready():
                if self._state.round is not None and message.round == self._state.round.id:
                    if message.report.member != peer.member:
                        why = f"{peer.member} sent a Ready in the name of {message.report.member}"
                        return [Close(link, why)]
                    peer.holds_state = message.report.has_state
                    peer.is_away = message.report.is_away
                    out += self._reconfigurer.ready(message.report, now)
            case Adopted(quorum_id):
                out += self._on_adopted(quorum_id, now)
            case Failed():
                out += self._on_failed(peer, message, now)
            case Diverged():
                out += self._on_diverged(peer, message, now)
            case Drain():
                out += self._drain(peer.member, now, self._wait_for_reader_s(peer.member, now))
            case Goodbye():
                out += self._on_goodbye(peer, message, now)
        return out

    def _on_heartbeat(self, peer: Peer, beat: Heartbeat, now: float) -> list[Effect]:
        state = self._state
        out: list[Effect] = []
        # A joiner is not proposed while its script still computes, or while it is *away*: it has
        # stepped aside, and is not ready for another try. This heartbeat may end either condition.
        was_not_ready = peer.is_away or is_busy_in_script(peer.heartbeat)
        has_become_ready = was_not_ready and not (beat.is_away or is_busy_in_script(beat))
        peer.heartbeat = beat
        peer.is_away = beat.is_away
        self._books.heard(peer.member.replica_id, peer.hello.nonce, beat.spent, now)
        # If the member has got the state since its last Hello or Ready, only a heartbeat tells us.
        if beat.step > 0 and not beat.is_partial:
            peer.holds_state = True
        if has_become_ready and peer.member in self._joiners:
            out += self._reconfigurer.propose(now)
        # The step of a member that is recovering says nothing about the job's pace.
        shows_pace = beat.activity is not Activity.RECOVERING and not beat.is_partial
        if shows_pace and state.current is not None and state.is_current(peer.member):
            if self._pace.history != state.history:
                self._pace = Pace(state.history)
            self._pace.heard(beat, now, groups=len(state.current.members))
            out += self._stragglers.heard(peer.member, beat, state.current, now)
        out += self._recoveries.heard(peer.member, beat.recovery)
        out += self._judge_progress(peer, beat, now)
        return out

    def _judge_progress(self, peer: Peer, beat: Heartbeat, now: float) -> list[Effect]:
        """Suspect the member if this heartbeat shows that it is stuck, or too slow to warm up."""
        state = self._state
        member = peer.member
        if not state.is_current(member) or member in state.suspects:
            self._progress.forget(member)
            return self._clear_if_progressing(member, beat)
        self._progress.beat(member, beat, now)
        if state.round is not None:
            return []
        # There are three reasons to go on without a member: it hangs, its first steps keep the
        # others from training, or its first steps keep the leavers from leaving.
        stuck = self._progress.verdict(member, now)
        if stuck is None:
            stuck = self._progress.judge_newcomer(
                member, now, lambda: self._can_go_on_without(peer)
            )
        if stuck is None:
            stuck = leaving.judge_delay_of_leavers(
                state, peer, is_stopped=self._reconfigurer.is_stopped
            )
            if stuck is not None:
                self._reconfigurer.stop_awaiting_joiners()
        if stuck is None:
            return []
        state.stuck[member] = stuck.cause
        return self._reconfigurer.suspect(member, stuck.cause, stuck.detail, now)

    def _can_go_on_without(self, newcomer: Peer) -> bool:
        """Return whether enough members remain to commit without this one, which is warming up."""
        members = self._state.current.member_ids if self._state.current is not None else ()
        peers = [
            peer
            for peer in map(self._roster.of, members)
            if peer is not None and peer is not newcomer and not peer.heartbeat.is_partial
        ]
        minimums = [self._config.min_replicas, *(peer.hello.min_replicas for peer in peers)]
        return len(peers) >= max(minimums)

    def _clear_if_progressing(self, member: MemberId, beat: Heartbeat) -> list[Effect]:
        """Clear the suspicion against a stuck member that makes progress again before the Grant.

        The sign of progress is WAITING: the member has reached a collective or awaits a decision.
        Leaving it out could lose the job's state, since it may be the only member that has it.
        """
        state = self._state
        is_undecided = (
            state.round is not None and state.is_current(member) and member in state.stuck
        )
        if not is_undecided or beat.activity is not Activity.WAITING:
            return []
        del state.stuck[member]
        return [
            *self._reconfigurer.clear_suspicion(member, "it moves on"),
            *self._reconfigurer.notice_again(member),
        ]

    def _on_adopted(self, quorum_id: QuorumId, now: float) -> list[Effect]:
        """Handle a member's report that it has adopted a proposal, which becomes current (G4)."""
        state = self._state
        out: list[Effect] = []
        # The call appends its effects to `out`, and returns whether the current quorum has changed.
        if not self._reconfigurer.note_adoption(quorum_id, out):
            return out
        assert state.current is not None
        if state.round is not None:
            return out + self._reconfigurer.restate_round(now)
        # A joiner of the proposal may have failed before the adoption. That opened no round, since
        # it was not a member then. Now it is one, and the others would wait for it.
        dead = state.current_suspects()
        if dead:
            cause = state.suspects[dead[0]]
            return out + self._reconfigurer.open_round(dead, cause, "died while joining", now)
        return out + self._reconfigurer.switch_joiners() + self._reconfigurer.propose(now)

    def _on_failed(self, peer: Peer, message: Failed, now: float) -> list[Effect]:
        """Note the evidence of a failed collective, and open a round unless one is open."""
        state = self._state
        if not state.is_current(peer.member):
            return []
        # With `steps_aside`, no collective has failed: a partial member wants to leave the quorum.
        # It will answer the round without state, and so the Grant leaves it out.
        if message.steps_aside and state.round is None:
            return self._reconfigurer.open_round(
                (peer.member,), Cause.WARMING_UP, message.detail, now
            )
        if message.peer is not None:
            assert state.current is not None
            self._blamed_in[message.peer] = state.current.id
            # If the blamed member's link is closed too, it gets no more time to reconnect.
            self._detector.confirm(message.peer, now)
        cause = Cause.COLLECTIVE_FAILED
        if message.is_unreachable and message.peer is not None and state.is_current(message.peer):
            cause = Cause.BROKEN_PATH
            self._state.paths.complain(peer.member, message.peer)
        if state.round is not None:
            return []
        named = f" (peer {message.peer})" if message.peer else ""
        return self._reconfigurer.open_round(
            (), cause, f"{peer.member}: {message.detail}{named}", now
        )

    def _is_blamed(self, member: MemberId) -> bool:
        """Return whether a peer has blamed the member for a failure of the current quorum.

        An earlier quorum does not count, since the member has answered a round since then.
        """
        current = self._state.current
        return current is not None and self._blamed_in.get(member) == current.id

    def _on_diverged(self, peer: Peer, message: Diverged, now: float) -> list[Effect]:
        """Publish that weights differ, and open a round if the sender is the member that deviates.

        In that case the sender has dropped its state. It joins again when the others have gone on.
        """
        state = self._state
        member = peer.member
        if not state.is_current(member):
            return []
        event = of_member(
            EventKind.REPLICAS_DIFFER, member, quorum=state.current, evidence=message.detail
        )
        sender_deviates = message.is_odd
        if not sender_deviates or state.round is not None:
            return [event]
        return [
            event,
            *self._reconfigurer.open_round((member,), Cause.DIVERGED, message.detail, now),
        ]

    def _drain_group(self, request: DrainGroup, now: float) -> list[Effect]:
        """Ask a group to leave. If it is absent and may hold state, give it up as dead instead."""
        state = self._state
        name = request.replica_id
        out: list[Effect] = []
        if request.is_stop and any(map(state.is_current, state.known_as(name))):
            self._reconfigurer.stop()
        is_given_up = not request.is_stop and self.is_missed(name, now)
        # If the group is in no quorum or proposal, there is no member to suspect.
        if is_given_up and not state.known_as(name):
            state.note_gone(name)
            return [state.persist(), Log("group given up", {"group": name})]
        for member in list(state.known_as(name)):
            if is_given_up:
                self._detector.forget(member)
                why = "the operator says that it is gone"
                out += self._reconfigurer.suspect(member, Cause.PROCESS_EXITED, why, now)
                out += self._reconfigurer.try_grant(now)
            elif request.is_stop:
                # The whole job is to stop, so the last member must not wait for a successor.
                out += self._drain(member, now, successor_wait_s=0.0)
            else:
                peer = self._roster.of(member)
                grace_s = peer.hello.drain_grace_s if peer else 0.0
                out += self._drain(member, now, SUCCESSOR_WAIT_FACTOR * grace_s)
        return out

    def _wait_for_reader_s(self, member: MemberId, now: float) -> float:
        """Return how long a member that asks to leave waits for a reader's Hello.

        Suppose that the last member asks to leave while a reader fetches its state. The reader's
        next AskDonor then finds no donor, and the reader says Hello at once. The member waits for
        that Hello, so that the reader can take over and the job does not end.

        A member that is leaving already gets no further wait.
        """
        is_reader_expected = now < self._reader_expected_until
        return READER_TIMEOUT_S if is_reader_expected and member not in self._state.leaving else 0.0

    def _drain(self, member: MemberId, now: float, successor_wait_s: float = 0.0) -> list[Effect]:
        """Have the member leave at a step boundary.

        If it is the last one to leave, it waits `successor_wait_s` for a group to take over.
        """
        state = self._state
        if not state.is_current(member):
            # A waiting joiner leaves by itself. One that is just entering the quorum asks again.
            return []
        if member in state.leaving:
            # A repeated request is ignored, unless it asks the member to leave without waiting.
            return [] if successor_wait_s else self._cut_wait_short(now)
        state.leaving.add(member)
        assert state.current is not None
        is_last = len(state.leaving) >= len(state.current.members)
        self._reconfigurer.successor_deadline = (
            now + successor_wait_s if is_last and successor_wait_s else None
        )
        event = of_member(EventKind.DRAIN_ASKED, member, quorum=state.current)
        # The operator asks only once, so the request must be in the journal. `propose` writes the
        # journal itself. If an open round delays the proposal, the journal is written here.
        return [event, *(self._reconfigurer.propose(now) or [state.persist()])]

    def _cut_wait_short(self, now: float) -> list[Effect]:
        """End a leaver's wait, because the job is being stopped or its node is being preempted."""
        awaits_successor = self._reconfigurer.successor_deadline is not None
        # A leaver may also wait for joiners. Only a stop of the job ends that wait.
        if awaits_successor or self._reconfigurer.is_stopped:
            self._reconfigurer.successor_deadline = None
            return self._reconfigurer.propose(now)
        return []

    def _on_goodbye(self, peer: Peer, message: Goodbye, now: float) -> list[Effect]:
        if message.is_failure:
            return self._agents.fail(peer, message.reason, now)
        state = self._state
        peer.has_said_goodbye = True
        is_being_drained = peer.member in state.leaving
        is_member = state.is_current(peer.member)
        has_finished = message.has_finished and is_member and not is_being_drained
        state.ending.note_goodbye(peer.member, has_finished=has_finished)
        was_joiner = peer.member in self._joiners
        self._joiners.discard(peer.member)
        self._detector.forget(peer.member)
        out: list[Effect] = []
        # Skip the event for a peer that a proposal has removed: its MEMBER_LEFT was published when
        # that proposal was adopted.
        if peer.member in state.known_members or was_joiner:
            left = of_member(
                EventKind.MEMBER_LEFT, peer.member, quorum=state.current, evidence=message.reason
            )
            out.append(left)
        if peer.member not in state.known_members:
            return out + self._reconfigurer.propose(now)
        state.note_gone(peer.member.replica_id)
        state.departed[peer.member] = message.had_state
        # At the end of the training the others are about to leave as well, so no round opens for
        # `leave_grace_s`. If they go on instead, their next collective fails and tells us at once.
        self._detector.expect_end(
            peer.member, f"left: {message.reason}", now + self._config.leave_grace_s
        )
        if state.round is not None:
            self._detector.confirm(peer.member, now)
        return out

    def _end_if_all_left(self, now: float) -> list[Effect]:
        """End the job when every member has left, or has failed and not come back."""
        if not self._has_everybody_gone():
            self._ends_at = None
            return []
        # Members that have not said Goodbye may only have lost their links. They get time to come
        # back and train on.
        if self._reconfigurer.may_return():
            self._ends_at = self._ends_at or now + self._config.return_timeout_s
            if now < self._ends_at:
                return []
        return self._end_job(now)

    def _has_everybody_gone(self) -> bool:
        """Return whether nobody remains to train, and at least one member has left on purpose."""
        state = self._state
        if state.current is None:
            return False
        if not state.current.members:
            # The last members have all left at one step boundary.
            return True
        reports = state.round.reports if state.round is not None else ()
        # Every member that is gone has departed, is a suspect, or has answered the round. So this
        # sum is an upper bound. The exact test is at the end of this method.
        gone_at_most = len(state.departed) + len(state.suspects) + len(reports)
        if gone_at_most < len(state.current.members):
            # Fast path: nearly every message gets here, so it must not iterate over the members.
            return False
        # At least one member must have said Goodbye while it held the state. If all holders have
        # failed instead, the job has not ended, and founding.py decides how it goes on.
        if not any(state.departed.values()):
            return False
        members = state.current.member_ids
        is_finished = any(map(self._has_finished, members))
        return all(
            m in state.departed
            or state.suspects.get(m) in SIGNS_OF_DEATH
            or (is_finished and self._lacks_state(m))
            for m in members
        )

    def _has_finished(self, member: MemberId) -> bool:
        """Return whether the member has said Goodbye with the state, and was not asked to leave.

        That is taken to mean that its script has reached the end of the training. `Ending.finished`
        is stricter: it also needs the Goodbye to say so.
        """
        has_left_with_state = self._state.departed.get(member, False)
        return has_left_with_state and member not in self._state.leaving

    def _lacks_state(self, member: MemberId) -> bool:
        """Return whether the member has answered the open round without state.

        At the job's end this means that it joined with the last vote, and nobody was left to send
        it the state.
        """
        report = self._state.round.reports.get(member) if self._state.round is not None else None
        return report is not None and not report.has_state

    def _end_job(self, now: float) -> list[Effect]:
        state = self._state
        self._ends_at = None
        out: list[Effect] = []
        members = state.current.member_ids if state.current is not None else ()
        finishers = OrderedSet(m.replica_id for m in members if self._has_finished(m))
        # Groups that finished before the others are not in `members`: a Grant has removed them.
        earlier_finishers = state.ending.finished
        # If none of the last members has finished, the job counts as stopped, and not as finished.
        self._workers.job_ended([*finishers, *earlier_finishers] if finishers else (), now)
        # The groups that still wait to get the state are refused, since the job is over. The
        # exception is a joiner whose group has finished: its script trains a second time, so it
        # stays a joiner, and waits for the other groups to begin again too.
        all_finishers = {*finishers, *earlier_finishers}
        waiting = [member for member in self._joiners if member.replica_id not in all_finishers]
        waiting += [
            member
            for member in members
            if member not in state.departed and self._lacks_state(member)
        ]
        out += self._roster.send(JOB_FINISHED if finishers else ENDED_MEANWHILE, waiting)
        for member in state.known_members:
            # A connected member stays watched, since it may still send messages.
            if not self._roster.is_connected(member):
                self._detector.forget(member)
        for member in waiting:
            self._joiners.discard(member)
        ended_history = state.history
        # The state of every quorum that this history has issued is obsolete now.
        state.mark_obsolete(state.issued)
        out += self._founding.forget_history(keep=tuple(self._joiners))
        # `forget_history` has reset these two fields, but the journal must say which history ended.
        state.history = ended_history
        state.ended = True
        return [
            *out,
            state.persist(),
            Publish(JobEvent(kind=EventKind.JOB_ENDED, evidence="every member left")),
        ]

    def _on_link_closed(self, link: int, detail: str, now: float) -> list[Effect]:
        self._agents.link_closed(link)
        peer = self._roster.disconnect(link)
        if peer is None:
            return []
        member = peer.member
        is_known = member in self._state.known_members
        if is_known:
            # After a Goodbye the link is expected to close, and `_on_goodbye` has set the deadline.
            is_in_grace = member in self._state.departed and self._detector.is_watched(member)
            if not is_in_grace:
                self._detector.watch(member, now)
                self._detector.link_closed(member, detail or "link closed without Goodbye", now)
                # If a peer or an agent has seen the member fail too, it gets no time to reconnect.
                if self._is_blamed(member) or self._agents.peer_if_ended(member) is not None:
                    self._detector.confirm(member, now)
        else:
            self._detector.forget(member)
            self._roster.forget(member)
        self._joiners.discard(member)
        out = self._recoveries.gone(member, "its link to the lighthouse closed")
        if is_known:
            return out
        # The process may have been a joiner for whose sake the last members have put off leaving.
        # They need not wait any longer.
        return out + self._reconfigurer.propose(now)

    def members(self) -> list[str]:
        """Return the names of the groups that may hold state: first the quorum's, in rank order."""
        state = self._state
        names = [member.replica_id for member in state.known_members if state.is_current(member)]
        unheard = [m.replica_id for m in state.known_members if m in state.return_deadlines]
        return list(dict.fromkeys([*names, *unheard, *state.missed]))

    def is_missed(self, group: str, now: float) -> bool:
        """Return whether this group is being waited for, or may hold state outside the quorum."""
        state = self._state
        is_outside = group in state.missed and not state.known_as(group)
        return is_outside or group in way_out.missed_groups(state, now)

    def drain_grace_s(self) -> float:
        """Return how long the job's groups wait for each other when they are to leave."""
        return max(map(leaving.grace_of, self._roster.peers()), default=leaving.GRACE_S)

    def can_keep(self, group: str, now: float) -> bool:
        """Return whether KeepState of this group would do anything."""
        return self._strangers.can_keep(group, now)

    def status(self, now: float) -> dict[str, object]:
        """Return the quorum, the round, the peers and the job's waits, as plain JSON values."""
        state = self._state
        config = self._config
        rivals = self._strangers.rivals(now)
        has_just_begun = way_out.has_just_begun(state, now)
        return {
            **overview(state, self._roster, self._joiners, self._recoveries, now),
            "pace": self._pace.status(now),
            "slow": self._stragglers.status(),
            "ledger": self._books.status(),
            # Always empty, and kept for programs that read it. Release 0.1.0 listed here the groups
            # that it kept out after repeated failures.
            "held": {},
            "has_just_begun": has_just_begun,
            "waits": way_out.JUST_BEGUN if has_just_begun else self._why_waiting(now),
            "missed": [
                {
                    "group": group,
                    "for_s": round(max(0.0, now - since), 3),
                    "next": way_out.NOTHING_YET
                    if has_just_begun
                    else way_out.how_to_give_up(config, group),
                }
                for group, since in way_out.missed_groups(state, now).items()
            ],
            "strangers": [
                {
                    "group": group,
                    "step": stranger.hello.report.step,
                    "is_training": not stranger.hello.report.is_unsettled,
                }
                for group, stranger in state.strangers.items()
                if stranger.is_here(now)
            ],
            "rivals": [msgspec.structs.asdict(rival) for rival in rivals],
            "choice": way_out.choice(config, rivals) if rivals else "",
        }

    def _why_waiting(self, now: float) -> str:
        state = self._state
        if state.round is not None:
            return way_out.describe_missed(state, now) or state.round.why_undecided
        return self._founding.why_nothing_begins(now) or self._founding.why_waiting
