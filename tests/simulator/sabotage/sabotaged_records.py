"""Lighthouses that let a record beat the living, each by lacking one rule."""

import msgspec

from everstep.core.branches import Branch
from everstep.core.lighthouse.admission import Admission
from everstep.core.lighthouse.lighthouse import LighthouseMachine
from everstep.core.lighthouse.membership.history_start import HistoryStart
from everstep.core.lighthouse.membership.proposals import Proposer
from everstep.core.lighthouse.split_brain.strangers import Strangers
from everstep.core.lighthouse.state.job_config import JobConfig
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.messages import Effect, Hello, JournalRecord, Persist
from everstep.core.types import QuorumId
from tests.simulator.sabotage.sabotage import SabotagedLighthouse


class TakesARestartForProof(LighthouseMachine):
    """G23 without gaps: the record counts as knowing every id below its newest."""

    def start(self, now: float) -> list[Effect]:
        self._state.quorums.gaps = ()
        return super().start(now)


class ForgetsTheGapsOfEarlierStarts(LighthouseMachine):
    """G23 with the gap of this start alone: a second restart makes an old record look new."""

    def __init__(
        self,
        config: JobConfig,
        record: JournalRecord | None = None,
        *,
        is_journal_damaged: bool = False,
    ) -> None:
        record = msgspec.structs.replace(record, gaps=()) if record is not None else None
        super().__init__(config, record, is_journal_damaged=is_journal_damaged)


class _EvictsForTheDead(Strangers):
    def _is_held_by_member(self, branch: Branch) -> bool:
        served = self._state.quorums.served
        return served is not None and served.continues(branch)


class EvictsForTheDead(SabotagedLighthouse):
    """G23: who was evicted gives way although nobody lives who continued."""

    strangers_type = _EvictsForTheDead


class _BelievesTheEnd(Strangers):
    def _is_obsolete(self, hello: Hello, branch: Branch) -> bool:
        return (
            self._state.quorums.ended
            or self._state.quorums.is_state_discarded
            or super()._is_obsolete(hello, branch)
        )


class BelievesTheEnd(SabotagedLighthouse):
    """G23: a record of a job that had ended, or was abandoned, ends any later one of that name."""

    strangers_type = _BelievesTheEnd


class _AlwaysTrustsRecord(Strangers):
    def _drop_record_if_outdated(
        self, hello: Hello, branch: Branch | None, now: float
    ) -> list[Effect]:
        return []


class AlwaysTrustsRecord(SabotagedLighthouse):
    """G24 dropped: the record is acted on, though a Hello has proved it old."""

    strangers_type = _AlwaysTrustsRecord


class _OverwritesConflictingState(Strangers):
    def _is_held_by_member(self, branch: Branch) -> bool:
        return self._state.has_holder()


class OverwritesConflictingState(SabotagedLighthouse):
    """G25 dropped: the served state wins over any other."""

    strangers_type = _OverwritesConflictingState


class _BeginsBesideTheMissed(HistoryStart):
    def _may_anybody_hold_state(self) -> bool:
        return any(
            stranger.is_here(self._now) for stranger in self._state.holders.strangers.values()
        )

    def try_start(self, now: float) -> list[Effect]:
        self._now = now
        return super().try_start(now)

    _now = 0.0


class BeginsBesideTheMissed(SabotagedLighthouse):
    """G21: only a stranger that is asking just now keeps a history from beginning."""

    history_start_type = _BeginsBesideTheMissed


class _WritesOnlyTheProposal(Proposer):
    def note_adoption(self, quorum_id: QuorumId, out: list[Effect]) -> bool:
        told: list[Effect] = []
        is_learned = super().note_adoption(quorum_id, told)
        out += [effect for effect in told if not isinstance(effect, Persist)]
        return is_learned


class WritesOnlyTheProposal(SabotagedLighthouse):
    """G12: the record does not say that a quorum that grew has become real."""

    proposer_type = _WritesOnlyTheProposal


class _ChecksBeforeItLearns(Admission):
    def _hello_with_state(self, peer: Peer, now: float) -> list[Effect]:
        state = self._state
        if peer.member in state.suspicions.suspects and not state.quorums.is_current(peer.member):
            return self._evict_on_hello(peer)
        return super()._hello_with_state(peer, now)


class ChecksBeforeItLearns(SabotagedLighthouse):
    """G12: a member that was late is taken for the joiner that the record has it for."""

    admission_type = _ChecksBeforeItLearns


class KeepsTheWayOutToItself(LighthouseMachine):
    """The operator is told neither who is missed nor that there is a choice."""

    def status(self, now: float) -> dict[str, object]:
        return super().status(now) | {"missed": [], "rivals": []}
