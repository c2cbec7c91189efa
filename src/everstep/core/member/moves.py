"""The moves, by which a member's state machine tells the training thread what to do next.

The training thread asks `next_move()` (replica_state.py), makes the move, and reports the result as
an event (replica_events.py). The move Vote also needs the last two classes: the thread hands the
machine a Ballot, and gets back the VoteCast that it exchanges with the other groups.
"""

import msgspec

from everstep.core.member.learners import CatchUpStage
from everstep.core.recovery import Claim
from everstep.core.types import Lineage, Quorum, QuorumId


class Wait(msgspec.Struct, frozen=True):
    """Wait until the link's thread changes the machine's state. `why` names what is awaited."""

    why: str


class Build(msgspec.Struct, frozen=True):
    """Build this quorum's process group, and exchange `claim` in its first collective, the barrier.

    Then report BarrierEnded. The claim tells the other members which state this one holds.
    """

    quorum: Quorum
    claim: Claim


class Recover(msgspec.Struct, frozen=True):
    """Fetch the live state of `lineage`, and report StateRecovered.

    `donors` are the quorum ranks of the members that serve this state. `source` is the first donor.
    """

    quorum: Quorum
    source: int
    lineage: Lineage
    donors: tuple[int, ...] = ()
    # The group will catch up while the others train. So it may leave large tensors for later.
    as_learner: bool = False


class Reduce(msgspec.Struct, frozen=True):
    """Reduce the step's next unit in this quorum, and report UnitReduced.

    A unit is the reductions of one `backward()`, or one reduction of the script's own. The next
    unit is the first whose results the script has not received.
    """

    quorum: Quorum
    attempt: int


class Vote(msgspec.Struct, frozen=True):
    """Call `cast_ballot`, issue the vote that it returns, and report VoteEnded.

    `must_be_no` is set if the quorum has too few members to commit.
    """

    quorum: Quorum
    must_be_no: bool = False


class Apply(msgspec.Struct, frozen=True):
    """Load the fetched state and report Applied, even after a failure or after leaving the job.

    In a group of several ranks, each rank gets this move once all of them have fetched their parts.
    The donors must not change their state during a fetch, so they wait in a collective meanwhile.
    The rank first joins that collective, which releases them, and then loads the state. A group of
    one rank needs no such move: it does both at the end of Recover.
    """


class Compare(msgspec.Struct, frozen=True):
    """Work out, together with the other members, whose weights differ. Then report Compared.

    The vote has shown that the members' digests are not all equal.
    """

    quorum: Quorum


class Rejoin(msgspec.Struct, frozen=True):
    """Report ReadyToRejoin when the script begins an iteration.

    A group gets this move after it has dropped out. It does not rejoin before that report.
    """


Move = Wait | Build | Recover | Reduce | Vote | Compare | Apply | Rejoin


class Ballot(msgspec.Struct, frozen=True, array_like=True, tag="votes", kw_only=True):
    """One rank's vote, with a record of how that rank has computed the step."""

    # Why the rank votes no. It is "" if the rank votes ok.
    objection: str = ""
    # The quorum in which the step's first unit was reduced.
    reduced_in: QuorumId
    # How many members have contributed samples.
    contributors: int
    # A digest of which samples each member has contributed, and of the quorum in which each unit
    # was reduced. It goes into the lineage.
    samples: bytes = b""
    # A digest of how much data each member has drawn. If a group's ranks differ in this digest, the
    # group votes no. They need not agree on `samples`.
    shares: bytes = b""
    # A digest (62 bits at most) of a part of this rank's weights, or None to skip the comparison.
    weights: int | None = None
    # Whether this step is the last of an iteration of the script's loop, so that others may join.
    ends_iteration: bool = True
    # If this group is a learner, how far this rank has got with copying the state.
    stage: CatchUpStage = CatchUpStage.FULL
    # A group that has not joined yet wants to read this rank's state.
    is_asked: bool = False
    # The script names the places where others may join, and none follows this step (T11).
    holds_joiners: bool = False
    # The script's iteration continues after this step, and the job should not end before it (T12).
    holds_end: bool = False


class VoteCast(msgspec.Struct, frozen=True):
    """A group's vote, which the training thread issues as an allreduce with MIN."""

    quorum_id: QuorumId
    is_ok: bool
    # The quorum that this group wants for the next step. It may be the current one.
    proposal: QuorumId
    weights: int | None = None
    # How far this group has copied the state. It is None unless the quorum has learners.
    stage: CatchUpStage | None = None
