"""What the two sides of a transfer of the state must agree on, in the current quorum.

The donors (recovering.py) and the joiner (fetching.py) describe the transfer alike to the
transport, and afterwards wait in the same barrier. A `rank` here is a quorum rank.
"""

import time
from collections.abc import Sequence

from everstep.core.member.replica_events import TransfersEnded
from everstep.core.recovery import RecoveryPlan
from everstep.core.types import Lineage, Quorum
from everstep.replica_groups.engine.joining.rank_claim import RankClaim
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.recovery.transport import Meeting, Peer, Transfer
from everstep.state.snapshot import Snapshot


class QuorumTransfers:
    """Knows the members of the quorum, and where each serves its state."""

    def __init__(self, runtime: MemberRuntime) -> None:
        self._runtime = runtime
        # The quorum whose process group was built last, and this member's rank in it.
        self.quorum: Quorum | None = None
        self.rank = 0
        # Where each member serves its state to this process. If groups have several processes, the
        # n-th process of one group transfers only with the n-th process of another.
        self._addresses: Sequence[str] = ()
        # The transfers in which the quorum's plan makes this member a donor, as a holder or a
        # relay.
        self.outgoing: list[Transfer] = []
        # The key and the snapshot of the open offer.
        self._offer: tuple[str, Snapshot] | None = None

    def enter(self, quorum: Quorum, rank: int, claims: Sequence[RankClaim]) -> None:
        """Note the quorum whose process group has just been built, and its members' addresses.

        `claims` has what each member has told of itself in that process group's first operation.
        """
        self.quorum = quorum
        self.rank = rank
        # A follower's address is in its claim. A leader's address is in the quorum instead.
        self._addresses = [
            claim.recovery or member.recovery
            for claim, member in zip(claims, quorum.members, strict=True)
        ]

    def follow(self, plan: RecoveryPlan) -> None:
        """Note whom this member has to serve in the current quorum."""
        self.outgoing = [
            self.describe(plan.lineage, joiner, plan.donors_of(joiner))
            for joiner in plan.receivers_of(self.rank)
        ]

    def offer(self, snapshot: Snapshot) -> None:
        """Serve the snapshot to the joiners of `outgoing`, until `withdraw` is called.

        A relay calls this on a thread of its fetch, while the training thread waits for that fetch.
        """
        self._offer = (self.outgoing[0].key, snapshot)
        self._runtime.transport.offer(snapshot, self.outgoing)

    def withdraw(self) -> None:
        """End the offer, if there is one. No joiner accepts what it reads after this."""
        if self._offer is not None:
            key, snapshot = self._offer
            self._offer = None
            snapshot.revoke()
            self._runtime.transport.withdraw(key)

    def address_of(self, rank: int) -> str:
        """Return where the member with this rank in the current quorum serves its state."""
        return self._addresses[rank]

    def describe(self, lineage: Lineage, joiner: int, donors: Sequence[int]) -> Transfer:
        """Describe the transfer of the state to one joiner. The numbers are ranks in the quorum."""
        quorum = self.quorum
        assert quorum is not None

        def peer(rank: int) -> Peer:
            return Peer(rank=rank, name=str(quorum.members[rank].id), address=self._addresses[rank])

        prefix = f"{self._runtime.rank_prefix}recovery{joiner}"
        return Transfer(
            key=f"{quorum.id}/{lineage.step}/{lineage.digest.hex()}",
            rank=self.rank,
            joiner=peer(joiner),
            donors=tuple(map(peer, donors)),
            meeting=Meeting(quorum_id=quorum.id, store=quorum.store, prefix=prefix),
        )

    def wait_in_barrier(self) -> None:
        """Wait in the barrier at which donors and joiners meet after the transfers.

        The Manager's `proactive_recovery` decides what ends the wait if a member dies:

        - If True, the lighthouse's Notice of the failure aborts the barrier. The barrier is then
          *patient*: it has no timeout, since a transfer may take any time.
        - If False, a Notice does not abort the barrier, so the barrier has a timeout.
        """
        self._runtime.process_group.wait_at_barrier(
            is_patient=self._runtime.view().config.proactive_recovery
        )
        assert self.quorum is not None
        self._runtime.feed(TransfersEnded(self.quorum.id))


def ms_since(started_at: float) -> float:
    """Return the milliseconds since this `time.monotonic()`, for both sides' log lines."""
    return (time.monotonic() - started_at) * 1e3
