"""Plans who sends live state to whom when a quorum with new members starts (rule T1), and reports on the transfer.

A member fetches the state at most once in each quorum, so the quorum's id names the recovery. Heartbeats carry its
latest report. An extra heartbeat is sent when it begins and when it ends.
"""

import enum
from collections.abc import Iterable, Sequence

import msgspec

from everstep.core.types import Lineage, LocalProtocolError, QuorumId, Seconds

DONORS_MAX = 8  # of one receiver
READERS_MAX = 16  # of one donor, as far as every receiver still has one
SHOWN_S = 5.0  # after its end: a link that broke meanwhile is open again
DETAIL_CHARS_MAX = 200


class Claim(msgspec.Struct, frozen=True):
    """What a member says in the first operation of a quorum. `lineage` is None if it has no state.

    `units` counts the results of the step that its script was given. A member with fewer than another gets the missing
    ones from the others before the barrier ends.
    """

    lineage: Lineage | None
    attempt: int
    units: int = 0


class RecoveryPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The state that the quorum starts from, and from which rank each rank without state copies it.

    `holders` are all ranks that have it, in rank order.
    """

    lineage: Lineage
    attempt: int
    source_of: dict[int, int]
    holders: tuple[int, ...]
    units: int = 0

    def donors_of(self, receiver: int) -> tuple[int, ...]:
        """Its source, and other ranks that may send it parts of the same state."""
        count = min(DONORS_MAX, max(1, READERS_MAX * len(self.holders) // len(self.source_of)))
        at = self.holders.index(self.source_of[receiver])
        return (self.holders[at:] + self.holders[:at])[:count]

    def receivers_of(self, rank: int) -> tuple[int, ...]:
        return tuple(receiver for receiver in self.source_of if rank in self.donors_of(receiver))


def plan_recovery(claims: Sequence[Claim]) -> RecoveryPlan:
    """Make the plan from all claims, in rank order. Every member computes the same plan.

    The sources are spread over all members with state. Raises LocalProtocolError if nobody has it, or if those members
    disagree, which never happens within a quorum.
    """
    holders = [rank for rank, claim in enumerate(claims) if claim.lineage is not None]
    if not holders:
        raise LocalProtocolError("a quorum without a member that holds the state")
    first = claims[holders[0]]
    for rank in holders:
        if (claims[rank].lineage, claims[rank].attempt) != (first.lineage, first.attempt):
            raise LocalProtocolError(
                f"members of one quorum start from {first} and {claims[rank]} (rank {rank})"
            )
    assert first.lineage is not None
    units = max(claims[rank].units for rank in holders)
    if units > 0 and len(holders) < len(claims):
        raise LocalProtocolError("a member without state enters in the middle of a step")
    joiners = [rank for rank, claim in enumerate(claims) if claim.lineage is None]
    source_of = {rank: holders[i % len(holders)] for i, rank in enumerate(joiners)}
    return RecoveryPlan(
        lineage=first.lineage,
        attempt=first.attempt,
        source_of=source_of,
        holders=tuple(holders),
        units=units,
    )


class RecoveryOutcome(enum.IntEnum):
    """How a recovery ended, if it has."""

    FETCHING = 0
    DONE = 1
    FAILED = 2  # no donor could serve it; the next quorum tries again
    CUT_SHORT = 3  # a failure round ended its quorum

    @property
    def word(self) -> str:
        return self.name.lower().replace("_", "-")


class RecoveryReport(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """A member's recovery so far. `total_bytes` is 0 until the first donor has told the size."""

    quorum_id: QuorumId
    step: int  # of the state that it fetches
    outcome: RecoveryOutcome = RecoveryOutcome.FETCHING
    done_bytes: int = 0
    total_bytes: int = 0
    bytes_per_s: int = 0
    seconds: Seconds = 0.0
    # members that serve it, as `replica_id#incarnation`; lost ones are left out
    donors: tuple[str, ...] = ()
    retries: int = 0  # connections that failed and were made again
    digest_errors: int = 0  # what arrived damaged, and was fetched again
    # how the bytes come, once some have: "http", "process_group", or one of the script's own
    transport: str = ""
    detail: str = ""  # why it ended early


def merged(reports: Iterable[RecoveryReport | None], ranks: int) -> RecoveryReport | None:
    """The report of a whole group: the sum over its ranks, for the newest quorum. It ends with the last rank's."""
    known = [report for report in reports if report is not None]
    newest = max((report.quorum_id for report in known), default=None)
    parts = [report for report in known if report.quorum_id == newest]
    if not parts:
        return None
    outcomes = {part.outcome for part in parts} | (
        {RecoveryOutcome.FETCHING} if len(parts) < ranks else set()
    )
    order = (RecoveryOutcome.FAILED, RecoveryOutcome.CUT_SHORT, RecoveryOutcome.FETCHING)
    return msgspec.structs.replace(
        parts[0],
        outcome=next((outcome for outcome in order if outcome in outcomes), RecoveryOutcome.DONE),
        done_bytes=sum(part.done_bytes for part in parts),
        total_bytes=sum(part.total_bytes for part in parts),
        bytes_per_s=sum(part.bytes_per_s for part in parts),
        seconds=max(part.seconds for part in parts),
        donors=tuple(dict.fromkeys(donor for part in parts for donor in part.donors)),
        retries=sum(part.retries for part in parts),
        digest_errors=sum(part.digest_errors for part in parts),
        transport=next((part.transport for part in parts if part.transport), ""),
        detail=next((part.detail for part in parts if part.detail), ""),
    )
