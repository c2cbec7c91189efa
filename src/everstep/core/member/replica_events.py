"""What a member's state machine exchanges with its own process, and with the other ranks of its replica group.

With its process: settings, moves for the training thread, and events. With the ranks: rank 0 is the leader, the others
are its followers. Only the leader's machine takes part in the protocol with other groups; a follower's keeps what the
leader last sent. Each follower has one ordered connection to the leader, which is never reopened: when it ends, the
group ends. docs/groups.md has the whole picture.
"""

import dataclasses
import enum

import msgspec

from everstep.core.messages import Activity, Refused
from everstep.core.recovery import Claim, RecoveryPlan, RecoveryReport
from everstep.core.types import FailureRound, Lineage, MemberId, Quorum, QuorumId


@dataclasses.dataclass(frozen=True, kw_only=True)
class ReplicaConfig:
    """`nonce` is a random name of the process. The addresses are where the other members reach it."""

    replica_id: str
    nonce: str
    store: str = ""
    recovery: str = ""
    expected_replicas: int = 0
    min_replicas: int = 1
    init_sync: bool = True
    start_step: int = 0
    # its collectives (EVERSTEP_PROACTIVE_RECOVERY); else they fail by themselves
    aborts_on_notice: bool = True
    workers: tuple[str, ...] = ()  # as in Hello; so are the next three
    script: str = ""
    releases: tuple[str, ...] = ()
    drain_grace_s: float = 0.0
    # a collective that takes longer has failed, though nobody said so
    collective_timeout_s: float = 300.0


# ---- moves: what the training thread does next


class Wait(msgspec.Struct, frozen=True):
    """Nothing to do until the link thread changes something."""

    why: str


class Build(msgspec.Struct, frozen=True):
    """Build this quorum's collectives; exchange `claim` as their first operation; then BarrierEnded."""

    quorum: Quorum
    claim: Claim


class Recover(msgspec.Struct, frozen=True):
    """Fetch the live state of `lineage` from the members of ranks `donors`, `source` first; then StateRecovered."""

    quorum: Quorum
    source: int
    lineage: Lineage
    donors: tuple[int, ...] = ()


class Reduce(msgspec.Struct, frozen=True):
    """The step goes on in this quorum: reduce the next unit that the script was not given yet; then UnitReduced."""

    quorum: Quorum
    attempt: int


class Vote(msgspec.Struct, frozen=True):
    """Call `cast_vote` and issue what it returns; then VoteEnded."""

    quorum: Quorum
    must_be_no: bool = False


class Apply(msgspec.Struct, frozen=True):
    """Put the fetched state in place now, whatever else has happened, because all ranks of this group do.

    Before that, wait for the donors in their barrier: none may change its state before every rank has its part. Then
    report Applied. A group of one rank does both as soon as it has fetched the state.
    """


class Compare(msgspec.Struct, frozen=True):
    """The vote has shown that the members' weights differ.

    Find out whose, together with the other members; then report Compared.
    """

    quorum: Quorum


Move = Wait | Build | Recover | Reduce | Vote | Compare | Apply


class Ballot(msgspec.Struct, frozen=True, array_like=True, tag="votes", kw_only=True):
    """A rank's vote, with what the step came to on it."""

    objection: str = ""  # why it votes no; "": ok
    reduced_in: QuorumId  # the step's first unit
    contributors: int
    samples: bytes = b""  # digest of who contributed what, and of how each unit came about
    shares: bytes = b""  # what of it must be the same on every rank of a group
    # digest of a part of this rank's weights, of 62 bits at most; None: not compared
    weights: int | None = None
    # the script's next step is one that a fresh process begins with: others may join
    ends_iteration: bool = True


class VoteCast(msgspec.Struct, frozen=True):
    """The vote to issue: an allreduce with MIN over `[ok, p, -p, w, -w]`."""

    quorum_id: QuorumId
    is_ok: bool
    proposal: QuorumId
    weights: int | None = None


# ---- events


class LinkUp(msgspec.Struct, frozen=True):
    """The link is open and authenticated."""


class LinkDown(msgspec.Struct, frozen=True):
    """The link has closed. The next Hello will say what could not be sent."""


class ReadyToJoin(msgspec.Struct, frozen=True, array_like=True, tag="ready"):
    """The process has imported, built and registered what it trains, so nobody will have to wait for that.

    `start_step` is the step of its newest checkpoint on disk, if that differs from the configured one.
    A founder that has read another checkpoint says it again, with that step, outside of a failure round.
    """

    start_step: int | None = None


class BarrierEnded(msgspec.Struct, frozen=True, array_like=True, tag="settled"):
    """The first operation of the new quorum has ended, with all members' claims in rank order."""

    quorum_id: QuorumId
    claims: tuple[Claim, ...]


class StateRecovered(msgspec.Struct, frozen=True, array_like=True, tag="recovered"):
    """The whole state is fetched, verified and applied. With several ranks it is applied later, by Apply."""

    quorum_id: QuorumId


class UnitReduced(msgspec.Struct, frozen=True, array_like=True, tag="reduced"):
    """This rank has all results of the step's next unit; `unit` others came before.

    A unit is what a script waits for at once: a backward pass, or one reduction of its own. When the state machine
    counts it (`units`), the script gets the results, and nobody reduces them again.
    """

    quorum_id: QuorumId
    unit: int


class Applied(msgspec.Struct, frozen=True):
    """This rank has done what Apply asked for."""


class VoteEnded(msgspec.Struct, frozen=True):
    """The vote's result: whether all said ok, the lowest and highest proposal, and whether all digests were equal."""

    quorum_id: QuorumId
    is_ok: bool
    lowest: QuorumId
    highest: QuorumId
    are_equal: bool = True


class CollectiveFailed(msgspec.Struct, frozen=True, array_like=True, tag="failed"):
    """An operation of this quorum, or building its group, has failed. `peer` is the rank that the error names."""

    quorum_id: QuorumId
    peer: int | None = None
    detail: str = ""
    # nothing came back from the peer's host; not: it closed the connection
    is_unreachable: bool = False


class Difference(enum.IntEnum):
    """The result of comparing the members' weights. Of several ranks' results the highest counts."""

    NONE = 0  # they are equal, or will be from here on; or it is another group that differs
    HERE = 1  # this group's differ from those of most others
    NO_MAJORITY = 2  # nobody can tell whose are right


class Compared(msgspec.Struct, frozen=True, array_like=True, tag="compared"):
    """The result of Compare on this rank. `detail` is for people."""

    quorum_id: QuorumId
    difference: Difference = Difference.NONE
    detail: str = ""


class AskToLeave(msgspec.Struct, frozen=True, array_like=True, tag="drains"):
    """Leave at the next step boundary. If none comes within `grace_s`, leave anyway; 0: wait for ever."""

    grace_s: float = 0.0


class Leave(msgspec.Struct, frozen=True, array_like=True, tag="leaves"):
    """The process ends on purpose, now."""

    reason: str = ""


class TrainAlone(msgspec.Struct, frozen=True):
    """No lighthouse is configured: a quorum of one, without network."""

    history: str


_Result = (
    ReadyToJoin
    | BarrierEnded
    | StateRecovered
    | UnitReduced
    | CollectiveFailed
    | Compared
    | AskToLeave
    | Leave
)
RankEvent = _Result | Ballot  # what happens on any rank of a group: the followers tell the leader
ReplicaEvent = LinkUp | LinkDown | _Result | Applied | VoteEnded | TrainAlone


# ---- between the ranks of a replica group


class StepKey(msgspec.Struct, frozen=True, array_like=True):
    """An attempt at a step in one quorum. Reports about an older one are ignored."""

    quorum_id: QuorumId
    step: int
    attempt: int


class Batch(msgspec.Struct, frozen=True, array_like=True):
    """The step and attempt that the current gradients were computed for."""

    step: int
    attempt: int
    evictions: int


class Beginning(msgspec.Struct, frozen=True):
    """A batch as it was when the group's leader began it, and so the same on every rank.

    `members` are the quorum's, in rank order. Which samples a rank draws depends on them.
    """

    batch: Batch
    members: tuple[MemberId, ...]
    member: MemberId  # this group


class Outcome(msgspec.Struct, frozen=True, array_like=True):
    """How a batch ended; `step` counts committed steps. `saves`: a checkpoint is due."""

    committed: bool
    step: int
    why: str
    saves: bool = False


# ---- a follower to the leader


class RankBeat(msgspec.Struct, frozen=True, array_like=True, tag="beat"):
    """The rank lives, and this is what its training thread does. If a rank is silent, so is the whole group."""

    activity: Activity = Activity.STARTING
    activity_s: float = 0.0
    section: str = ""
    longest_s: float = 0.0
    recovery: RecoveryReport | None = None
    computed_ms: dict[str, int] = {}


class RankFroze(msgspec.Struct, frozen=True, array_like=True, tag="froze"):
    """The rank has aborted its collectives for this round."""

    round: FailureRound


class RankDid(msgspec.Struct, frozen=True, array_like=True, tag="did"):
    """An event on the rank, and the attempt that it happened in. It is ignored if that attempt is over."""

    event: RankEvent
    key: StepKey | None = None


ToLeader = RankBeat | RankFroze | RankDid


# ---- the leader to all followers


class View(msgspec.Struct, frozen=True, array_like=True, tag="view", kw_only=True):
    """The leader's state, as far as other ranks need it. Sent whenever it changes."""

    member: MemberId
    lighthouse: str
    round: FailureRound
    severed: QuorumId | None  # the newest quorum whose collectives are cut off
    quorum_id: QuorumId | None
    quorum: Quorum | None  # left out while it is the one of the last view
    lineage: Lineage | None
    attempt: int
    # results of this attempt that every rank's script is given, whatever else has happened
    units: int
    evictions: int
    is_settled: bool
    is_frozen: bool
    is_in_doubt: bool
    has_left: bool
    others_stay: bool  # in the job that it has left
    is_comparing: bool  # every rank finds out whose weights differ
    plan: RecoveryPlan | None
    refusal: Refused | None
    waiting_for: str
    beat_interval_s: float


class Began(msgspec.Struct, frozen=True, array_like=True, tag="began"):
    """The leader's script has begun batch `number`, in the quorum of the last View. The followers must, too."""

    number: int
    batch: Batch


class Decided(msgspec.Struct, frozen=True, array_like=True, tag="decided"):
    """How batch `number` ended."""

    number: int
    outcome: Outcome


class AllLeft(msgspec.Struct, frozen=True, array_like=True, tag="all-left"):
    """Every rank has finished: the processes may end."""


class GroupEnds(msgspec.Struct, frozen=True, array_like=True, tag="group-ends"):
    """Another rank died, or the leader gives up: this process must end."""

    detail: str


ToFollower = View | Began | Decided | AllLeft | GroupEnds


class FromRank(msgspec.Struct, frozen=True):
    """A follower's message, as an event of the leader's state machine."""

    rank: int
    message: ToLeader
