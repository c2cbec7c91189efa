"""Machines that lack one rule each. A simulation that does not catch them proves nothing.

H12 to H25 number the holes that a model of the first design had; each name says what went wrong there.
"""

import msgspec

from everstep.core.lighthouse.admission import Admission
from everstep.core.lighthouse.completion import Completion
from everstep.core.lighthouse.drains import Drains
from everstep.core.lighthouse.failures.agents import Agents
from everstep.core.lighthouse.failures.decision import RoundView, Won, count_round
from everstep.core.lighthouse.failures.failure_rounds import FailureRounds
from everstep.core.lighthouse.failures.stuck_members import StuckMembers
from everstep.core.lighthouse.lighthouse import Event, LighthouseMachine, LinkMessage
from everstep.core.lighthouse.membership.history_start import HistoryStart
from everstep.core.lighthouse.membership.job_end import JobEnd
from everstep.core.lighthouse.membership.proposals import Proposer
from everstep.core.lighthouse.no_progress import NoProgressCheck
from everstep.core.lighthouse.split_brain.strangers import Strangers
from everstep.core.lighthouse.state.broken_paths import BrokenPaths
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.member.moves import Ballot, Build, Move, VoteCast
from everstep.core.member.replica import Replica
from everstep.core.member.replica_events import ReplicaEvent, VoteEnded
from everstep.core.messages import (
    Adopted,
    Effect,
    Grant,
    JournalRecord,
    Notice,
    Persist,
    Send,
    Switch,
    ToMember,
    full_list,
)
from everstep.core.recovery import Claim, RecoveryPlan
from everstep.core.types import Action, Cause, MemberId, Phase, Quorum, QuorumId, Report
from tests.simulator.checkers import Unit
from tests.simulator.process import Process

# ---- members


class CommitsOnItsOwnVote(Replica):
    """T7 without the others' votes."""

    def receive(self, event: ToMember | ReplicaEvent, now: float) -> list[Effect]:
        if isinstance(event, VoteEnded):
            event = VoteEnded(event.quorum_id, self.vote is True, event.lowest, event.highest)
        return super().receive(event, now)


class AdoptsOnMinAlone(Replica):
    """T7 without MIN == MAX."""

    def receive(self, event: ToMember | ReplicaEvent, now: float) -> list[Effect]:
        if isinstance(event, VoteEnded):
            event = VoteEnded(event.quorum_id, event.is_ok, event.lowest, event.lowest)
        return super().receive(event, now)


class AdoptsOnMaxAlone(Replica):
    def receive(self, event: ToMember | ReplicaEvent, now: float) -> list[Effect]:
        if isinstance(event, VoteEnded):
            event = VoteEnded(event.quorum_id, event.is_ok, event.highest, event.highest)
        return super().receive(event, now)


class TakesLateResults(Replica):
    """L8 dropped: what completes after the freeze counts."""

    def _is_live(self, quorum_id: QuorumId) -> bool:
        return self.is_settled and self.quorum is not None and quorum_id == self.quorum.id


class ChangesItsVote(Replica):
    """T6 without the promise."""

    def cast_vote(self, ballot: Ballot) -> VoteCast | None:
        self.vote = None
        return super().cast_vote(ballot)


class LetsJoinersInAtEveryStep(Replica):
    """T10 dropped: a fresh process begins its iteration in the middle of the others'."""

    def cast_vote(self, ballot: Ballot) -> VoteCast | None:
        return super().cast_vote(msgspec.structs.replace(ballot, ends_iteration=True))


class DoesNotFreeze(Replica):
    """L1 without the freeze."""

    def receive(self, event: ToMember | ReplicaEvent, now: float) -> list[Effect]:
        out = super().receive(event, now)
        if isinstance(event, Notice):
            self.is_frozen = False
        return out


class HidesThatItIsUnsettled(Replica):
    """L7 without `is_unsettled`: nobody unfreezes who lost its Grant."""

    def report(self) -> Report:
        return msgspec.structs.replace(super().report(), is_unsettled=False)


class AdoptsInSilence(Replica):
    """T7 without Adopted."""

    def receive(self, event: ToMember | ReplicaEvent, now: float) -> list[Effect]:
        return [
            e
            for e in super().receive(event, now)
            if not (isinstance(e, Send) and isinstance(e.message, Adopted))
        ]


class ReducesByTheCommitQuorum(Replica):
    """The lineage entry names the quorum of the commit, not of the reduction."""

    def _commit(self) -> None:
        if self.tag is not None and self.quorum is not None:
            self.tag = msgspec.structs.replace(
                self.tag, quorum_id=max(self.quorum.id, self.round_quorum)
            )
        super()._commit()

    round_quorum = QuorumId(0, 0)

    def receive(self, event: ToMember | ReplicaEvent, now: float) -> list[Effect]:
        if isinstance(event, Grant):
            self.round_quorum = event.quorum_id
        return super().receive(event, now)


class ForgetsTheAttempt(Replica):
    """A reduction that failed its vote keeps its attempt number."""

    def report(self) -> Report:
        return msgspec.structs.replace(super().report(), attempt=0)


class EntersAnAbortedProcessGroupAgain(Replica):
    """L4 without the memory of the group it left."""

    def _from_lighthouse(self, message: ToMember, now: float) -> list[Effect]:
        if isinstance(message, Switch):
            self._left_quorum = None
        return super()._from_lighthouse(message, now)


class DropsItsVoteWhenFrozen(Replica):
    """L1: VOTING must stay VOTING."""

    def _from_lighthouse(self, message: ToMember, now: float) -> list[Effect]:
        if isinstance(message, Notice) and self.phase is Phase.VOTING:
            self.phase, self.tag, self.vote = Phase.RUNNING, None, None
        return super()._from_lighthouse(message, now)


# ---- members: results are final once any script has seen them


class ForgetsItsUnits(Replica):
    """H19: what its script was given is reduced again after every failure."""

    def _enter(self, quorum: Quorum) -> None:
        self.units = 0
        super()._enter(quorum)


class ClaimsNoUnits(Replica):
    """H19: it does not tell the others what its script was given."""

    def next_move(self, *, at_vote: bool = False) -> Move:
        move = super().next_move(at_vote=at_vote)
        if isinstance(move, Build):
            return Build(move.quorum, Claim(move.claim.lineage, move.claim.attempt))
        return move


class GivesBeforeItIsCounted(Process):
    """H20: the script has a result before the machine has counted it, and a freeze comes between the two."""

    def _complete(self, quorum: Quorum, unit: int) -> None:
        if unit == len(self._seen):
            self._seen.append(Unit(quorum.id, self._complete_here[unit]))
        super()._complete(quorum, unit)


class AbortsWithoutAVote(Replica):
    """H22: it drops an attempt wherever it is."""

    def _abort(self, next_attempt: int) -> None:
        self.phase = Phase.VOTING
        super()._abort(next_attempt)


class ContinuesFromTheFewest(Replica):
    """H24: the barrier ends with what every script was given, not with what any was."""

    def _plan(self, claims: tuple[Claim, ...]) -> RecoveryPlan:
        return msgspec.structs.replace(
            super()._plan(claims), units=min(claim.units for claim in claims)
        )


# ---- the lighthouse


class SabotagedLighthouse(LighthouseMachine):
    """The lighthouse with other parts."""

    changes_type: type[FailureRounds] = FailureRounds
    proposer_type: type[Proposer] = Proposer
    admission_type: type[Admission] = Admission
    history_start_type: type[HistoryStart] = HistoryStart
    strangers_type: type[Strangers] = Strangers
    paths_type: type[BrokenPaths] = BrokenPaths
    no_progress_type: type[NoProgressCheck] = NoProgressCheck
    completion_type: type[Completion] = Completion

    def __init__(
        self,
        config: JobConfig,
        record: JournalRecord | None = None,
        *,
        is_journal_damaged: bool = False,
    ) -> None:
        super().__init__(config, record, is_journal_damaged=is_journal_damaged)
        self._state.paths = self.paths_type(config.path_pause_s)
        self._proposer = self.proposer_type(self._state)
        self._rounds = self.changes_type(self._state, self._proposer)
        self._history_start = self.history_start_type(self._state)
        self._strangers = self.strangers_type(self._state, self._conflicts)
        self._admission = self.admission_type(
            self._state, self._rounds, self._proposer, self._workers, self._strangers
        )
        self._stuck = StuckMembers(self._state, self._rounds, self._proposer, self._workers)
        self._agents = Agents(
            self._state, self._rounds, self._workers, self._stuck, self._incidents
        )
        self._drains = Drains(self._state, self._rounds, self._proposer)
        self._end = JobEnd(self._state, self._history_start, self._workers)
        self._no_progress = self.no_progress_type(self._state, self._workers, self._history_start)
        self._completion = self.completion_type(
            self._state,
            self._workers,
            self._history_start,
            self._no_progress,
            self._end,
            self._incidents,
        )


class KeepsNoJournal(LighthouseMachine):
    """Nothing is written before it is sent, or ever."""

    def start(self, now: float) -> list[Effect]:
        return [e for e in super().start(now) if not isinstance(e, Persist)]

    def receive(self, event: Event, now: float) -> list[Effect]:
        return [e for e in super().receive(event, now) if not isinstance(e, Persist)]

    def tick(self, now: float) -> list[Effect]:
        return [e for e in super().tick(now) if not isinstance(e, Persist)]


class JournalsAfterwards(LighthouseMachine):
    """The record is written after the Grant that rests on it was sent."""

    def receive(self, event: Event, now: float) -> list[Effect]:
        out = super().receive(event, now)
        if not any(isinstance(e, Send) and isinstance(e.message, Grant) for e in out):
            return out
        return [e for e in out if not isinstance(e, Persist)] + [
            e for e in out if isinstance(e, Persist)
        ]


class ActsOtherwise(LighthouseMachine):
    """G7 with another action."""

    replaced: Action
    by: Action

    def receive(self, event: Event, now: float) -> list[Effect]:
        return [self._replace(effect) for effect in super().receive(event, now)]

    def tick(self, now: float) -> list[Effect]:
        return [self._replace(effect) for effect in super().tick(now)]

    def _replace(self, effect: Effect) -> Effect:
        if (
            isinstance(effect, Send)
            and isinstance(effect.message, Grant)
            and effect.message.action is self.replaced
        ):
            return Send(msgspec.structs.replace(effect.message, action=self.by), effect.links)
        return effect


class ContinuesInsteadOfCommitting(ActsOtherwise):
    replaced, by = Action.COMMIT, Action.CONTINUE


class CommitsInsteadOfContinuing(ActsOtherwise):
    replaced, by = Action.CONTINUE, Action.COMMIT


class AbortsInsteadOfCommitting(ActsOtherwise):
    replaced, by = Action.COMMIT, Action.ABORT


class _AbortsOnOneNo(FailureRounds):
    def _grant(self, survivors: tuple[MemberId, ...], now: float) -> list[Effect]:
        assert self._state.suspicions.round is not None
        said = [self._state.suspicions.round.reports[member] for member in survivors]
        are_together = len({(report.step, report.attempt) for report in said}) == 1
        has_no = any(report.phase is Phase.VOTING and not report.vote for report in said)
        out = super()._grant(survivors, now)
        return [_aborting(effect) for effect in out] if has_no and are_together else out


def _aborting(effect: Effect) -> Effect:
    if isinstance(effect, Send) and isinstance(effect.message, Grant):
        return Send(msgspec.structs.replace(effect.message, action=Action.ABORT), effect.links)
    return effect


class AbortsOnOneNo(SabotagedLighthouse):
    """H22: an attempt is over when somebody voted no, though others have not voted."""

    changes_type = _AbortsOnOneNo


class _TakesEvictedBack(Admission):
    def _hello_with_state(self, peer: Peer, now: float) -> list[Effect]:
        current = self._state.quorums.current
        if current is not None and peer.member not in self._state.quorums.known_members:
            self._state.quorums.current = self._state.quorums._issue(
                {m.id: m for m in (*current.members, peer.address)}
            )
        self._state.suspicions.suspects.pop(peer.member, None)
        return super()._hello_with_state(peer, now)


class TakesEvictedBackAsSurvivors(SabotagedLighthouse):
    """G15 dropped: whoever still holds state counts as a survivor."""

    admission_type = _TakesEvictedBack


class _DoesNotHoldBack(FailureRounds):
    def try_grant(self, now: float) -> list[Effect]:
        state = self._state
        if (
            state.suspicions.round is None
            or state.quorums.current is None
            or state.suspicions.round.unanswered
        ):
            return []
        view = RoundView(
            current=state.quorums.current,
            proposals=(),
            reports=state.suspicions.round.reports,
            suspects=state.suspicions.suspects,
            is_first_quorum=False,
        )
        decision = count_round(view)
        return (
            self._grant(decision.survivors, now)
            if isinstance(decision, Won)
            else super().try_grant(now)
        )


class GrantsToLeaversAlone(SabotagedLighthouse):
    """G7 without its rule for leavers."""

    changes_type = _DoesNotHoldBack


class _ProposesOnce(Proposer):
    def resend_proposal(self, member: object) -> list[Effect]:
        return []


class SendsAProposalOnlyOnce(SabotagedLighthouse):
    """G14 without the proposal for who comes back."""

    proposer_type = _ProposesOnce


class _SwitchesFirstMembersAgain(Admission):
    def _hello_without_state(self, peer: Peer, now: float) -> list[Effect]:
        state = self._state
        if (
            state.quorums.is_first_quorum
            and state.suspicions.round is None
            and state.quorums.is_current(peer.member)
            and state.quorums.current is not None
        ):
            return [
                Send(
                    Switch(state.quorums.current.id, full_list(state.quorums.current)),
                    self._roster.links_of([peer.member]),
                )
            ]
        return super()._hello_without_state(peer, now)


class SwitchesFirstMembersAgain(SabotagedLighthouse):
    """A Switch without its initial donor, to members whose first Switch was lost."""

    admission_type = _SwitchesFirstMembersAgain


class _TakesTheUnconnectedForDead(HistoryStart):
    known_dead = (Cause.PROCESS_EXITED, Cause.LEFT, Cause.LINK_CLOSED, Cause.SILENT)


class TakesTheUnconnectedForDead(SabotagedLighthouse):
    """G21: who cannot be heard may train on."""

    history_start_type = _TakesTheUnconnectedForDead


class _EvictsNobody(BrokenPaths):
    def check(self, *_: object, **__: object) -> dict[MemberId, str]:
        return {}


class ToleratesBrokenPaths(SabotagedLighthouse):
    """Rounds without end, and no step (rule G8)."""

    paths_type = _EvictsNobody


class _LetsInAtOnce(BrokenPaths):
    def pause_of(self, replica_id: str) -> None:
        return None


class FlapsOverBrokenPaths(SabotagedLighthouse):
    """Who makes way comes back at once, and makes way again."""

    paths_type = _LetsInAtOnce


class NeverOpensARoundForFailed(LighthouseMachine):
    """G1 without Failed: a broken path between two live members is nobody's death."""

    def receive(self, event: Event, now: float) -> list[Effect]:
        if isinstance(event, LinkMessage) and type(event.message).__name__ == "Failed":
            return self.tick(now)
        return super().receive(event, now)
