"""Shells that lack one rule of the offer each: what the Stepper and the transports do beside the machines."""

from collections.abc import Sequence

import msgspec

from everstep.core.member.moves import Recover, Reduce
from everstep.core.member.replica import Replica
from everstep.core.member.replica_events import StateRecovered
from everstep.core.recovery import Claim, RecoveryPlan
from everstep.core.types import MemberId, Quorum, QuorumId, Report
from tests.simulator.checkers import Arrived, Memory, Weights
from tests.simulator.group_ends import FollowerParty, LeaderParty
from tests.simulator.offers import Seen, Transfer
from tests.simulator.process import Process
from tests.simulator.ranks import RankParty
from tests.simulator.trainer import Trainer


class DoesNotPause(Process):
    """Neither donors nor joiners meet."""

    def _pause_for_joiners(self, quorum: Quorum, joiners: Sequence[MemberId]) -> bool:
        return False

    def _fetched_all(self, move: Recover, fetched: Weights) -> None:
        self._take(move.lineage, fetched)
        self._report(StateRecovered(move.quorum.id))


class RevokesAfterwards(Process):
    """A donor that a failure round has freed continues first."""

    def _revoke(self) -> None:
        move = self.replica.next_move()
        if (
            isinstance(move, Reduce)
            and self.offer is not None
            and move.quorum.id == self.offer.quorum_id
        ):
            super()._revoke()


class NeverAbortsTheBarrier(Process):
    """The Notice of a failure does not abort the barrier."""

    def _abort_collectives(self, up_to: QuorumId) -> None:
        busy = self._busy
        super()._abort_collectives(up_to)
        if busy is not None and busy[0] == "transfer_barrier":
            self._busy = busy


class StartsHistoryWhileTorn(Process):
    """A new history begins with what a transfer that did not end has left."""

    def _must_end(self, claim: Claim) -> bool:
        return False


class BelievesWithoutALook(Transfer):
    """Whatever was read counts."""

    def _believes(self, seen: Seen) -> bool:
        return True


class RelaysWhatHasNotArrived(Transfer):
    """A relay serves whatever its memory holds."""

    def _next_chunk_of(self, relay: Trainer, arrived: Arrived) -> Memory:
        return super()._next_chunk_of(relay, arrived) or relay.memory


class RelaysOnlyWhileItFetches(Process):
    """A relay withdraws its offer before the barrier."""

    def _has_fetched(self, quorum: Quorum) -> None:
        self._stop_relaying()
        super()._has_fetched(quorum)


class AbandonsATree(Replica):
    """It commits a step between an interrupted tree and the next."""

    def report(self) -> Report:
        return msgspec.structs.replace(super().report(), waits_for_tree=False)


class WaitsForATreeThatHasEnded(Replica):
    """It has joiners kept although its script has begun a step."""

    def _on_transfers_ended(self, quorum_id: QuorumId) -> None:
        pass


class PlansNoTree(Replica):
    """The holders serve all joiners."""

    def _plan(self, claims: tuple[Claim, ...]) -> RecoveryPlan:
        return super()._plan(tuple(msgspec.structs.replace(it, can_relay=False) for it in claims))


# ---- in groups of several ranks


class _LetsGoAtOnce(RankParty):
    """A joiner's rank meets the donors when it has its own part."""

    def _fetched_all(self, move: Recover, fetched: Weights) -> None:
        self._has_fetched(move.quorum)

        def met() -> None:
            self._take(move.lineage, fetched)
            self._report(StateRecovered(move.quorum.id))

        self._issue(move.quorum, "transfer_barrier", None, lambda _: met())


class LeaderLetsGoAtOnce(_LetsGoAtOnce, LeaderParty):
    pass


class FollowerLetsGoAtOnce(_LetsGoAtOnce, FollowerParty):
    pass


class _DoesNotPause(RankParty):
    def _pause_for_joiners(self, quorum: Quorum, joiners: Sequence[MemberId]) -> bool:
        return False


class LeaderDoesNotPause(_DoesNotPause, LeaderParty):
    pass


class FollowerDoesNotPause(_DoesNotPause, FollowerParty):
    pass


class _RevokesAfterwards(RankParty):
    """A donor that a failure round has freed continues first."""

    def _revoke(self) -> None:
        if self._try is not None:
            super()._revoke()


class LeaderRevokesAfterwards(_RevokesAfterwards, LeaderParty):
    pass


class FollowerRevokesAfterwards(_RevokesAfterwards, FollowerParty):
    pass
