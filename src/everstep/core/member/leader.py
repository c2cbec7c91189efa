"""The state machine of the leader, which is rank 0 of a replica group of several ranks.

The other ranks are its followers (follower.py). The leader collects their reports, and applies the
rules of replica.py for the whole group:

    barrier ended, gradients reduced    counts when all ranks have reported it
    state recovered                     counts when all ranks have fetched it; then they apply it
    vote                                is cast when all ballots are in, and is ok if they all are
    collective failed, drain, drop-out  counts at once, whichever rank reports it
    Ready (in a failure round)          is sent when all ranks have aborted their collectives
    heartbeat, Hello                    is sent only while no rank is silent (group_reporter.py)
    Goodbye                             is sent when the script has ended on all ranks

The ranks' messages are in group_messages.py. A report about a quorum or an attempt names it, so
that a late report changes nothing.

The machine does no I/O, but returns effects for its caller to carry out: Send goes to the
lighthouse, Tell goes to the followers, and AbortCollectives goes to the process group.
"""

import collections
from collections.abc import Mapping
from typing import Any

import msgspec

from everstep.core.member.attempts import Outcome
from everstep.core.member.group_ballot import group_ballot
from everstep.core.member.group_messages import (
    LEADER_RANK,
    AllLeft,
    Began,
    Decided,
    FromRank,
    RankBeat,
    RankDid,
    RankEvent,
    RankFroze,
    StepKey,
    ToLeader,
    View,
)
from everstep.core.member.group_reporter import GroupReporter
from everstep.core.member.moves import (
    Apply,
    Ballot,
    Compare,
    Move,
    Recover,
    Reduce,
    Vote,
    VoteCast,
    Wait,
)
from everstep.core.member.replica import Replica
from everstep.core.member.replica_config import ReplicaConfig
from everstep.core.member.replica_events import (
    Applied,
    AskToLeave,
    BarrierEnded,
    CollectiveFailed,
    Compared,
    Difference,
    DropOut,
    Leave,
    LinkUp,
    LookForDonor,
    ReadyToJoin,
    ReplicaEvent,
    StateRecovered,
    TrainAlone,
    UnitReduced,
)
from everstep.core.messages import (
    AbortCollectives,
    Activity,
    Effect,
    Heartbeat,
    Ready,
    Refused,
    Send,
    Tell,
    ToMember,
)
from everstep.core.recovery import RecoveryReport
from everstep.core.types import LocalProtocolError, Phase, QuorumId, RefusalCode


class Leader(Replica):
    """The machine of rank 0 in a group of `group_size` ranks, which are two or more.

    Its followers are connected from the start.
    """

    def __init__(self, config: ReplicaConfig, group_size: int, now: float) -> None:
        super().__init__(config)
        self.group_size = group_size
        # `joining.serves_at` has the address at which each rank serves its state to joiners.
        # A follower's address is "" until all ranks have reported ReadyToJoin.
        self.joining.serves_at += ("",) * (group_size - 1)
        # The events that the ranks have reported, by the event's type and then by rank. An event
        # that belongs to a quorum or an attempt is forgotten when that is over.
        self._reports: collections.defaultdict[type, dict[int, Any]] = collections.defaultdict(dict)
        # The quorum and the attempt that `_reports` belong to. `_forget_what_is_over` updates them.
        self._quorum_id: QuorumId | None = None
        self._step_key: StepKey | None = None
        # This tracks the followers' heartbeats, and holds back messages to the lighthouse while the
        # leader cannot speak for every rank.
        self._reporter = GroupReporter(range(1, group_size), now)
        # This group trains without a lighthouse.
        self._is_alone = False
        # The newest quorum whose collectives all ranks must abort.
        self._aborted_quorum: QuorumId | None = None
        self._last_sent_view: View | None = None
        self._attempts_begun = 0
        # Every rank has fetched its part of the state. This rank has yet to *apply* (load) its own.
        self._has_to_apply = False
        # The lighthouse's message that the group may leave, if it came while the ranks compared
        # their weights. `_adapt_to_group` handles it once the comparison has ended or failed.
        self._held_release: Refused | None = None

    def receive(self, event: ToMember | ReplicaEvent | FromRank, now: float) -> list[Effect]:
        if isinstance(event, FromRank):
            return self._adapt_to_group(self._handle_follower(event.rank, event.message, now), now)
        return self._adapt_to_group(self._handle_own_event(event, now), now)

    def tick(self, now: float) -> list[Effect]:
        return self._adapt_to_group(super().tick(now), now)

    def heartbeat(self, now: float) -> Heartbeat:
        """Return the heartbeat of the whole group."""
        return self._reporter.heartbeat(super().heartbeat(now), now)

    def show_recovery(self, report: RecoveryReport, now: float) -> list[Effect]:
        return self._adapt_to_group(super().show_recovery(report, now), now)

    def _computing_s(self, now: float) -> float:
        """Return the longest time that any rank's script has computed without a collective."""
        beats = self._reporter.beats.values()
        of_followers = [beat.activity_s for beat in beats if beat.activity is Activity.COMPUTING]
        return max([super()._computing_s(now), *of_followers])

    # ---- queries about the whole group

    @property
    def have_all_scripts_ended(self) -> bool:
        """Whether the script has ended on every rank. A rank reports that with the event Leave.

        This differs from `departure.has_left`, which says that the group has left the job.
        `has_left` can be true while the scripts still run, for example after a drain.
        """
        return len(self._reports[Leave]) == self.group_size

    @property
    def _has_all_ballots(self) -> bool:
        return len(self._reports[Ballot]) == self.group_size

    @property
    def _is_comparing(self) -> bool:
        """Whether a vote's outcome awaits a comparison of the weights."""
        return self.deferred_vote is not None

    @property
    def _is_comparison_on_its_way(self) -> bool:
        """Whether the ranks compare their weights, and no failure has interrupted them."""
        return self._is_comparing and not self.is_frozen and not self.is_failure_pending

    @property
    def _may_followers_leave(self) -> bool:
        """Whether to tell the followers to end their scripts."""
        has_own_script_ended = LEADER_RANK in self._reports[Leave]
        if has_own_script_ended:
            # The followers end when the leader's script has ended.
            return True
        # The followers also end once the group has left the job. Exception: a vote that is still on
        # its way may yet commit the step, so the followers must stay until that vote has ended.
        return self.departure.has_left and not self._is_vote_on_its_way

    @property
    def _is_vote_on_its_way(self) -> bool:
        """Whether the group has cast a vote that has neither ended nor failed."""
        has_failed = self.is_frozen or self.is_failure_pending
        return self.phase is Phase.VOTING and not has_failed and not self._is_comparing

    @property
    def _may_take_grant(self) -> bool:
        # A Grant is the lighthouse's decision after a failure, and brings a new quorum. Once all
        # scripts have ended, the followers no longer listen, so only the leader would enter that
        # quorum. But all ranks must end with the same quorum, since it decides which group writes
        # the last checkpoint.
        return super()._may_take_grant and not self.have_all_scripts_ended

    # ---- what this rank's training thread calls

    def next_move(self, *, at_vote: bool = False) -> Move:
        """Return the next move. Once this rank has done its part, it waits for the others."""
        move = super().next_move(at_vote=at_vote)
        reports = self._reports
        if self._has_to_apply:
            return Apply()
        match move:
            case Recover() if LEADER_RANK in reports[StateRecovered]:
                return Wait("the other ranks of this group to recover")
            case Reduce() if LEADER_RANK in reports[UnitReduced]:
                return Wait("the other ranks' reductions")
            case Vote() if LEADER_RANK in reports[Ballot] and not self._has_all_ballots:
                return Wait("the other ranks' votes")
            case Compare() if LEADER_RANK in reports[Compared]:
                return Wait("the other ranks to compare their weights")
        return move

    def cast_ballot(self, ballot: Ballot) -> tuple[VoteCast | None, list[Effect]]:
        """Record this rank's ballot, and cast the group's vote if all ballots are in.

        If some are missing, `next_move` waits for them and then returns Vote again. The training
        thread then calls this a second time.
        """
        if self._ends_with_job:
            # The other groups have finished the job, so this group leaves instead of voting.
            return None, self._end_with_job()
        if self.departure.has_left or not self._may_vote():
            return None, []
        ballots = self._reports[Ballot]
        ballots[LEADER_RANK] = ballot
        if not self._has_all_ballots:
            return None, []
        return self.cast_vote(group_ballot(ballots)), []

    def begin_attempt(self) -> list[Effect]:
        """Tell the followers that the script begins an attempt."""
        self._attempts_begun += 1
        # Forget why the group voted no in an earlier attempt.
        self.objection = ""
        return [Tell(Began(self._attempts_begun, self.attempt_id))]

    def end_attempt(self, outcome: Outcome) -> list[Effect]:
        """Tell the followers how the attempt has ended."""
        return [Tell(Decided(self._attempts_begun, outcome))]

    # ---- collecting the ranks' reports

    def _handle_own_event(self, event: ToMember | ReplicaEvent, now: float) -> list[Effect]:
        """Handle an event of the leader's own process, or a message of the lighthouse."""
        match event:
            case ReadyToJoin():
                # `start_step` is the step of this rank's newest checkpoint. Only the leader's value
                # counts, so set it without waiting for the followers.
                self._set_start(event)
            case Applied():
                self._has_to_apply = False
                return []
            case TrainAlone():
                self._is_alone = True
            case Refused() if self._is_release(event) and self._is_comparison_on_its_way:
                # A faster group has ended the comparison, and has committed the step. This group
                # must commit it too, since it may be the one that writes the last checkpoint.
                self._held_release = event
                return []
        # A RankEvent is an event that any rank may report. The leader's own is collected too.
        if isinstance(event, RankEvent):
            return self._record_report(LEADER_RANK, event, self._step_key, now)
        return super().receive(event, now)

    def _is_release(self, refusal: Refused) -> bool:
        """Return whether the refusal lets this group leave the job without an error."""
        if refusal.code is RefusalCode.JOB_ENDED:
            return self.departure.wants_to_leave
        return refusal.code is RefusalCode.DRAINED and refusal.member == self.member

    def _handle_follower(self, rank: int, message: ToLeader, now: float) -> list[Effect]:
        """Handle a follower's message."""
        if not 0 < rank < self.group_size:
            raise LocalProtocolError(
                f"a message from rank {rank} in a group of {self.group_size} ranks"
            )
        self._reporter.last_seen_at[rank] = now
        match message:
            case RankBeat():
                self._reporter.beats[rank] = message
            case RankFroze(round_):
                self._reporter.froze(rank, round_)
            case RankDid(Compared() | CollectiveFailed() as event, key) if event.detail:
                # `detail` is a text for people. Add which rank it comes from.
                with_rank = msgspec.structs.replace(event, detail=f"rank {rank}: {event.detail}")
                return self._record_report(rank, with_rank, key, now)
            case RankDid(event, key):
                return self._record_report(rank, event, key, now)
        return []

    def _record_report(
        self, rank: int, event: RankEvent, key: StepKey | None, now: float
    ) -> list[Effect]:
        """Record one rank's event of the attempt `key`. Act once all ranks have reported it."""
        if isinstance(event, AskToLeave) and self._is_alone:
            # There is no lighthouse to ask.
            self.departure.has_left = True
            return []
        if isinstance(event, CollectiveFailed | AskToLeave | DropOut | LookForDonor):
            # These count at once, whichever rank reports them.
            return super().receive(event, now)
        if not self._is_current(event, key):
            return []
        if isinstance(event, Leave):
            # The script has ended on the rank that reports.
            self.departure.has_some_script_ended = True
        reports = self._reports[type(event)]
        reports[rank] = event
        return self._on_all_reported(event, reports, now) if len(reports) == self.group_size else []

    def _is_current(self, event: RankEvent, key: StepKey | None) -> bool:
        """Return whether the event is about what the group does now, and not about the past."""
        match event:
            case BarrierEnded(quorum_id) | StateRecovered(quorum_id):
                return quorum_id == self._quorum_id
            case UnitReduced(quorum_id, unit):
                is_current = key == self._step_key and quorum_id == self._quorum_id
                # The scripts get a unit's results once the unit is counted. Even a current unit
                # must not be counted in these cases:
                # - The group is frozen. It keeps its count until the failure round ends.
                # - The group has left the job. The followers' scripts then stop waiting for the
                #   unit, and the leader's script must not proceed alone with the results.
                may_count = not self.is_frozen and not self.departure.has_left
                # `self.units` counts the attempt's complete units, and so is the next one's number.
                return is_current and unit == self.units and may_count
            case Compared(quorum_id):
                is_current = key == self._step_key and quorum_id == self._quorum_id
                return is_current and self._is_comparing
            case Ballot():
                return key == self._step_key
        return True

    def _on_all_reported(
        self, event: RankEvent, reports: dict[int, Any], now: float
    ) -> list[Effect]:
        """Act for the whole group, now that all ranks have reported. `event` came last."""
        match event:
            case ReadyToJoin():
                follower_addresses = (reports[rank].recovery for rank in range(1, self.group_size))
                own_address = reports[LEADER_RANK].recovery or self.config.recovery
                self.joining.serves_at = (own_address, *follower_addresses)
                allows_catch_up = all(report.allows_catch_up for report in reports.values())
                serves_passes = all(report.serves_passes for report in reports.values())
                ready = ReadyToJoin(allows_catch_up=allows_catch_up, serves_passes=serves_passes)
                return super().receive(ready, now)
            case BarrierEnded():
                # Only the leader's report has `claims`: what each member says about its state.
                return super().receive(reports[LEADER_RANK], now)
            case StateRecovered():
                if self.lineage is not None:
                    # A group with a lineage has its training state already, or is catching up. It
                    # must not apply a fetched state over what it has.
                    return []
                # If replica.py accepts the event, it sets the lineage. That is the sign for every
                # rank to apply what it has fetched. The followers get the lineage in the next View.
                out = super().receive(event, now)
                self._has_to_apply |= self.lineage is not None
                # The heartbeat shows at once that the group's recovery has ended.
                return [*out, *self._link.send(self.heartbeat(now))]
            case UnitReduced():
                # Make room for the reports of the attempt's next unit.
                reports.clear()
                return super().receive(event, now)
            case Compared():
                worst = _worst_difference(reports)
                # If this group's weights are right, replica.py proceeds to decide the step as
                # voted.
                could_commit_step = worst.difference is Difference.NONE
                if self.departure.has_left and could_commit_step:
                    # The group has left the job, and its scripts no longer wait for this step.
                    # So the step must not commit.
                    return []
                return super().receive(worst, now)
            case Leave():
                has_finished = all(report.has_finished for report in reports.values())
                leave = Leave(reports[LEADER_RANK].reason, has_finished)
                return [*super().receive(leave, now), Tell(AllLeft())]
        # Ballots need no action here. The training thread casts the vote, in `cast_ballot`.
        return []

    def _forget_what_is_over(self) -> None:
        """Drop the reports about an earlier quorum or attempt."""
        quorum_id = self.quorum.id if self.quorum is not None else None
        key = None
        if quorum_id is not None and self.lineage is not None:
            key = StepKey(quorum_id, self.step, self.attempt)
        if quorum_id != self._quorum_id:
            self._reports[BarrierEnded].clear()
            self._reports[StateRecovered].clear()
        if key != self._step_key:
            self._reports[UnitReduced].clear()
            self._reports[Ballot].clear()
            self._reports[Compared].clear()
        self._quorum_id = quorum_id
        self._step_key = key

    # ---- speaking for the group, and keeping the followers up to date

    def _adapt_to_group(self, effects: list[Effect], now: float) -> list[Effect]:
        """Adapt the effects that replica.py's rules have returned to a group of several ranks.

        Messages are held back until the leader can speak for every rank, and the followers are sent
        what has changed.
        """
        if self._held_release is not None and not self._is_comparison_on_its_way:
            release, self._held_release = self._held_release, None
            effects = [*effects, *super().receive(release, now)]
        self._reporter.interval_s = self._link.beat_interval_s
        self._forget_what_is_over()
        out: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Send) and not self._reporter.may_send(effect, now):
                continue
            if isinstance(effect, AbortCollectives):
                self._note_collectives_aborted(effect.up_to)
            out.append(effect)
        out += self._send_what_was_held_back(now)
        out += self._tell_view_if_changed()
        return out

    def _note_collectives_aborted(self, quorum_id: QuorumId) -> None:
        if self._aborted_quorum is None or quorum_id > self._aborted_quorum:
            self._aborted_quorum = quorum_id

    def _send_what_was_held_back(self, now: float) -> list[Effect]:
        """Send a Ready or Hello that is allowed now. It is built again, from the current state."""
        if not self._link.is_up:
            return []
        out: list[Effect] = []
        if self._reporter.pop_due_ready(self.round):
            out += self._link.send(Ready(self.round, self.report()))
        if self._reporter.pop_due_hello(now):
            # replica.py answers LinkUp with a Hello.
            out += super().receive(LinkUp(), now)
        return out

    def _tell_view_if_changed(self) -> list[Effect]:
        view = self._view()
        if view == self._last_sent_view:
            return []
        known_quorum = self._last_sent_view.quorum if self._last_sent_view is not None else None
        self._last_sent_view = view
        if view.quorum == known_quorum:
            # The followers have this quorum from an earlier view. Omit it to save space.
            view = msgspec.structs.replace(view, quorum=None)
        return [Tell(view)]

    def _view(self) -> View:
        """Return the fields of this machine that the followers copy."""
        # A group without a lighthouse has its quorum and lineage from the start. But the step at
        # which it begins is known only from the leader's ReadyToJoin. Until that event, the view
        # hides the quorum and the lineage, so that no follower begins at the wrong step.
        is_hidden = self._is_alone and LEADER_RANK not in self._reports[ReadyToJoin]
        quorum = None if is_hidden else self.quorum
        return View(
            member=self.member,
            record_id=self.record_id,
            round=self.round,
            aborted_quorum=self._aborted_quorum,
            quorum_id=quorum.id if quorum is not None else None,
            quorum=quorum,
            lineage=None if is_hidden else self.lineage,
            attempt=self.attempt,
            units=self.units,
            evictions=self.evictions,
            is_settled=self.is_settled,
            is_frozen=self.is_frozen,
            is_failure_pending=self.is_failure_pending,
            # For a follower, the group has left once its script may end.
            has_left=self._may_followers_leave,
            others_stay=self.departure.others_stay,
            is_comparing=self._is_comparing,
            plan=self.plan,
            refusal=self.departure.refusal,
            waiting_for=self.waiting_for,
            beat_interval_s=self._link.beat_interval_s,
            learners=self.learners,
            needs_all_at_once=self.joining.needs_all_at_once,
            donor=self.joining.donor,
            donors_named=self.joining.donors_named,
            is_departing=self.is_departing,
            has_some_script_ended=self.departure.has_some_script_ended,
            is_learner=self.is_learner,
            group_number=self.group_number,
            preempted=self.departure.preempted,
            is_preemption_known_to_all=self.departure.is_preemption_known_to_all,
        )


def _worst_difference(by_rank: Mapping[int, Compared]) -> Compared:
    """Return the report with the highest `difference`, which then counts for the group.

    Among equal reports, one with a `detail` wins, and then the one from the lowest rank.
    """
    in_order = [compared for _, compared in sorted(by_rank.items())]
    return max(in_order, key=lambda compared: (compared.difference, bool(compared.detail)))
