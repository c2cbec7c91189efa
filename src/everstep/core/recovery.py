"""Plans who sends live state to whom when a quorum starts, and describes how the transfer goes.

In a quorum's first collective, the *barrier*, each member sends all others a Claim that says which
state it has. From these claims every member computes the same RecoveryPlan (rule T1 of
docs/internals/protocol.md). A member that fetches the state shows its progress in a RecoveryReport.

A joiner that catches up takes part in steps while it still fetches the state (member/learners.py).
Otherwise the whole quorum waits until the transfer is done. In a plan, a rank is a member's
position in the quorum.

If the joiners are many and the holders few, the state spreads as a tree (rule T2). Each member
serves FAN_OUT joiners. A joiner that serves is a *relay*, and passes each chunk on as it arrives.
With one holder and six joiners:

    0 ──> 1 ──> 3, 4
      └─> 2 ──> 5, 6
"""

import bisect
import enum
import hashlib
from collections.abc import Iterable, Sequence

import msgspec

from everstep.core.types import Lineage, LocalProtocolError, QuorumId, Seconds, initial_lineage

# A *receiver* is a joiner that fetches the state. It uses at most this many donors.
DONORS_MAX = 8
# If all members can relay, each is the source of at most this many joiners. They share its
# network, so a tree takes about as long as this many transfers.
FAN_OUT = 2
# One donor serves at most this many receivers, unless a receiver would then have no donor.
RECEIVERS_MAX = FAN_OUT * DONORS_MAX
# Heartbeats repeat a recovery's report for this long after its end, so that the lighthouse gets it
# even if the link has to reconnect.
REPORT_REPEAT_S = 5.0
DETAIL_CHARS_MAX = 200


class Claim(msgspec.Struct, frozen=True):
    """What a member sends to all others in the barrier, the first collective of a new quorum.

    `lineage` is None if the member has no state.

    `units` counts the results of the current step that the member's script has received: one for
    each backward pass, and one for each reduction that the script has issued itself. A member with
    fewer units than another gets the missing results from the others before the barrier ends.
    """

    lineage: Lineage | None
    attempt: int
    units: int = 0
    # The member can catch up, or let others do so (core/member/learners.py).
    allows_catch_up: bool = msgspec.field(default=False, name="runs_along")
    # The member was a learner in the previous quorum, and keeps what it fetched. Its `lineage` is
    # None.
    is_learner: bool = False
    # The member lacks the current state, but still has the state of an earlier step in memory.
    has_older_state: bool = False
    min_replicas: int = 1
    # The longest time that its script has lately computed between two collectives, or 0. A joiner
    # that catches up compares its own first steps with this, to see if it slows the others down.
    longest_compute_s: float = msgspec.field(default=0.0, name="pace_s")
    # Its transport can serve a state that is still arriving. A script's own transport cannot.
    can_relay: bool = False


class RecoveryPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The state that a quorum starts from, and who copies it from whom."""

    lineage: Lineage
    attempt: int
    # Maps each rank that must fetch now to its *source*, the first donor that it fetches from.
    # A source is a holder or a relay.
    source_of: dict[int, int]
    # These ranks have the state. They are in rank order.
    holders: tuple[int, ...]
    # The highest `units` of the holders. Every member has that many when the barrier ends.
    units: int = 0
    # Maps each rank that catches up to its only donor. A rank that begins to catch up is in
    # `source_of` too, since it fetches a part of the state before its first step. A rank that was a
    # learner in the previous quorum has done that already, and is only here.
    learners: dict[int, int] = {}
    # The highest `longest_compute_s` of the holders.
    longest_compute_s: float = msgspec.field(default=0.0, name="pace_s")
    # Some of the sources are relays.
    is_tree: bool = False

    def donors_of(self, receiver: int) -> tuple[int, ...]:
        """Return the receiver's source, then other ranks that may send it parts of the state."""
        if receiver in self.learners:
            return (self.learners[receiver],)
        source = self.source_of[receiver]
        is_source_a_relay = source in self.source_of
        if is_source_a_relay:
            return (source,)
        holders = self.holders
        # The holders' capacity is split evenly among their receivers. For example, 4 holders can
        # serve 4 * 16 = 64 transfers, so each of 20 receivers gets 3 donors.
        receiver_count = FAN_OUT * len(holders) if self.is_tree else len(self.source_of)
        fair_share = RECEIVERS_MAX * len(holders) // receiver_count
        count = min(DONORS_MAX, len(holders), max(1, fair_share))
        first = bisect.bisect_left(holders, source)
        return tuple(holders[index % len(holders)] for index in range(first, first + count))

    def receivers_of(self, rank: int) -> tuple[int, ...]:
        return tuple(receiver for receiver in self.source_of if rank in self.donors_of(receiver))


def are_too_many_joiners(joiner_count: int, holder_count: int) -> bool:
    """Return whether the joiners are too many for the holders to serve them all."""
    return joiner_count > FAN_OUT * holder_count


def plan_recovery(claims: Sequence[Claim]) -> RecoveryPlan:
    """Make the plan from all claims, in rank order. Every member computes the same plan.

    The sources are spread over all members with state. Raises LocalProtocolError if nobody has the
    state, or if its holders disagree, which never happens within a quorum.
    """
    holders = [rank for rank, claim in enumerate(claims) if claim.lineage is not None]
    if not holders:
        raise LocalProtocolError("a quorum without a member that holds the state")
    reference = claims[holders[0]]
    for rank in holders:
        if (claims[rank].lineage, claims[rank].attempt) != (reference.lineage, reference.attempt):
            raise LocalProtocolError(
                f"members of one quorum start from {reference} and {claims[rank]} (rank {rank})"
            )
    assert reference.lineage is not None
    units = max(claims[rank].units for rank in holders)
    if units > 0 and len(holders) < len(claims):
        raise LocalProtocolError("a member without state enters in the middle of a step")
    joiners = [rank for rank, claim in enumerate(claims) if claim.lineage is None]
    donor_of = {rank: holders[i % len(holders)] for i, rank in enumerate(joiners)}
    # A joiner that was a learner in the previous quorum keeps what it fetched, and needs no source.
    source_of = {rank: donor for rank, donor in donor_of.items() if not claims[rank].is_learner}
    all_catch_up = _may_catch_up(claims, reference.lineage, len(holders))
    # A joiner that was catching up keeps doing so. The other joiners all catch up, or none does.
    learners = {
        rank: donor for rank, donor in donor_of.items() if all_catch_up or claims[rank].is_learner
    }
    is_tree = _needs_tree(claims, len(source_of), len(holders))
    if is_tree:
        source_of = _tree_of(holders, list(source_of), reference.lineage.step, reference.attempt)
    return RecoveryPlan(
        lineage=reference.lineage,
        attempt=reference.attempt,
        source_of=source_of,
        holders=tuple(holders),
        units=units,
        learners=learners,
        longest_compute_s=max(claims[rank].longest_compute_s for rank in holders),
        is_tree=is_tree,
    )


def _needs_tree(claims: Sequence[Claim], joiner_count: int, holder_count: int) -> bool:
    return are_too_many_joiners(joiner_count, holder_count) and all(
        claim.can_relay for claim in claims
    )


def _tree_of(holders: list[int], joiners: list[int], step: int, attempt: int) -> dict[int, int]:
    """Return each joiner's source. That comes before it in `sources`, so no wait is circular."""
    # If a tree keeps failing, the holders make a step or an attempt. That brings other relays, so a
    # joiner that can fetch but cannot serve does not fail every try.
    draw = hashlib.blake2b(f"{step} {attempt}".encode()).digest()
    first = int.from_bytes(draw, "little") % len(joiners)
    joiners = joiners[first:] + joiners[:first]
    sources = holders + joiners
    return {joiner: sources[index // FAN_OUT] for index, joiner in enumerate(joiners)}


def _may_catch_up(claims: Sequence[Claim], lineage: Lineage, holder_count: int) -> bool:
    """Return whether the joiners catch up (rule P1). If not, the quorum waits for the transfer.

    They do if every member's claim allows it, with these exceptions:

    - The history has no step yet, or the holders are too few to commit. Waiting then costs nothing.
    - There is just one holder, and a joiner has an older state. If the holder dies, that state is
      the only one left, and catching up would have overwritten it.
    - The joiners are so many that they need a tree. A learner cannot be a relay, so each holder
      would send many states, while most of the job's machines contribute nothing.
    """
    if _needs_tree(claims, len(claims) - holder_count, holder_count):
        return False
    is_before_first_step = lineage == initial_lineage(lineage.history, lineage.step)
    are_too_few = holder_count < max(claim.min_replicas for claim in claims)
    risks_only_backup = holder_count == 1 and any(claim.has_older_state for claim in claims)
    if is_before_first_step or are_too_few or risks_only_backup:
        return False
    return all(claim.allows_catch_up for claim in claims)


class RecoveryOutcome(enum.IntEnum):
    """How a recovery ended, if it has."""

    FETCHING = 0
    DONE = 1
    # No donor could serve the member. The next quorum tries again.
    FAILED = 2
    # A failure round ended the quorum first.
    CUT_SHORT = 3

    @property
    def word(self) -> str:
        return self.name.lower().replace("_", "-")


class RecoveryReport(msgspec.Struct, frozen=True, array_like=True, kw_only=True):
    """How far a member's recovery is.

    A member fetches the state at most once in each quorum, so `quorum_id` identifies the recovery.
    Heartbeats carry the latest report, and an extra one is sent when a recovery begins or ends.
    `total_bytes` is 0 until the first donor has sent the size.
    """

    quorum_id: QuorumId
    # The member fetches the state of this step.
    step: int
    outcome: RecoveryOutcome = RecoveryOutcome.FETCHING
    done_bytes: int = 0
    total_bytes: int = 0
    bytes_per_s: int = 0
    seconds: Seconds = 0.0
    # These members serve the state, as `replica_id#incarnation`. Lost donors are omitted.
    donors: tuple[str, ...] = ()
    # The number of connections that failed and were reopened.
    retries: int = 0
    # The number of parts that arrived damaged, and were fetched again.
    digest_errors: int = 0
    # "http", "process_group", or the script's own transport. It is "" until the first bytes arrive.
    transport: str = ""
    # If the recovery ended early, this says why.
    detail: str = ""


def merge_reports(reports: Iterable[RecoveryReport | None], ranks: int) -> RecoveryReport | None:
    """Add up the reports of a group's ranks. Only reports about the newest quorum count.

    The group's recovery is done only when every rank is done.
    """
    known = [report for report in reports if report is not None]
    newest = max((report.quorum_id for report in known), default=None)
    parts = [report for report in known if report.quorum_id == newest]
    if not parts:
        return None
    outcomes = {part.outcome for part in parts}
    if len(parts) < ranks:
        # A rank that has not reported yet counts as fetching.
        outcomes.add(RecoveryOutcome.FETCHING)
    worst_first = (RecoveryOutcome.FAILED, RecoveryOutcome.CUT_SHORT, RecoveryOutcome.FETCHING)
    worst = next((outcome for outcome in worst_first if outcome in outcomes), RecoveryOutcome.DONE)
    return msgspec.structs.replace(
        parts[0],
        outcome=worst,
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


def describe_other_backend(own: str, of_job: str) -> str:
    """Tell a group that it cannot join because of its backend, and what to do."""
    where = "this node" if own == "gloo" else "their nodes"
    return (
        f"this replica group uses {own}, but the other groups use {of_job}. A GPU may be missing: "
        f"check nvidia-smi and CUDA_VISIBLE_DEVICES on {where}, or give all groups the same backend"
    )
