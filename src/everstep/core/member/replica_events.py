"""The inputs and outputs of a member's state machine, and the messages among a group's ranks.

The machine (replica.py) gets settings and *events* from its own process. It returns *moves*, each
of which tells the training thread what to do next.

In a group of several ranks, rank 0 is the leader and the others are its followers. Only the
leader's machine takes part in the protocol with other groups. A follower's machine keeps what the
leader has sent last. Each follower has one ordered connection to the leader, which is never
reopened: when it ends, the group ends. docs/protocol.md has the whole picture.

A *rank* is a process of one group here. A *quorum rank* is a group's position in the quorum.
"""

import dataclasses
import enum

import msgspec

from everstep.core.member.partial import Setback, Standing
from everstep.core.messages import Activity, Donor, Refused
from everstep.core.recovery import Claim, RecoveryPlan, RecoveryReport
from everstep.core.types import FailureRound, Lineage, MemberId, Quorum, QuorumId


@dataclasses.dataclass(frozen=True, kw_only=True)
class ReplicaConfig:
    """The settings of a member's machine. It passes most of them on in Hello (core/messages.py)."""

    replica_id: str
    # A random name of this process.
    nonce: str
    # The addresses of this member's store, and of the server from which joiners fetch its state.
    store: str = ""
    recovery: str = ""
    expected_replicas: int = 0
    min_replicas: int = 1
    init_sync: bool = True
    start_step: int = 0
    # Whether the lighthouse's Notice of a failure aborts the running collectives
    # (EVERSTEP_PROACTIVE_RECOVERY). If False, the member waits until they fail by themselves.
    aborts_on_notice: bool = True
    # The names that the agents gave to the group's processes, by rank.
    workers: tuple[str, ...] = ()
    # The script's file name, and the releases of Everstep that the group's ranks run.
    script: str = ""
    releases: tuple[str, ...] = ()
    # If an operator drains the job's last group, it waits this long for another to take its state.
    drain_grace_s: float = 0.0
    # A collective that takes longer than this counts as failed, even if no failure was reported.
    collective_timeout_s: float = 300.0


# ---- moves: what the training thread does next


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
    # The group will be a partial member. So it may leave large tensors for later.
    runs_along: bool = False


class Reduce(msgspec.Struct, frozen=True):
    """Reduce the step's next unit in this quorum, and report UnitReduced.

    The next unit is the first one that the script has not been given.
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
    """Load the fetched state now, whatever else has happened, and report Applied.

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


class Return(msgspec.Struct, frozen=True):
    """Report Returned when the script begins an iteration.

    A group gets this move after it has stepped aside. It does not rejoin until it reports Returned.
    """


Move = Wait | Build | Recover | Reduce | Vote | Compare | Apply | Return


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
    # A digest of only how much data each member has drawn. The ranks of a group may differ in
    # `samples`. But if they differ in `shares`, the group votes no.
    shares: bytes = b""
    # A digest (62 bits at most) of a part of this rank's weights, or None to skip the comparison.
    weights: int | None = None
    # Whether this step is the last of an iteration of the script's loop, so that others may join.
    ends_iteration: bool = True
    # If this group is a partial member, how far this rank has got with copying the state.
    standing: Standing = Standing.WHOLE
    # A group that has not joined yet wants to read this rank's state.
    is_asked: bool = False


class VoteCast(msgspec.Struct, frozen=True):
    """A group's vote, which the training thread issues as an allreduce with MIN."""

    quorum_id: QuorumId
    is_ok: bool
    # The quorum that this group wants for the next step. It may be the current one.
    proposal: QuorumId
    weights: int | None = None
    # How far this group has copied the state. It is None unless the quorum has partial members.
    standing: Standing | None = None


# ---- events


class LinkUp(msgspec.Struct, frozen=True):
    """The link is open and authenticated."""


class LinkDown(msgspec.Struct, frozen=True):
    """The link has closed. No message needs to be queued: the next Hello has the whole state."""


class ReadyToJoin(msgspec.Struct, frozen=True, array_like=True, tag="ready"):
    """The process has imported, built and registered what it trains, so it can join without delay.

    `start_step` is the step of its newest checkpoint on disk. With None, the configured one stays.

    The event may come again, to correct that step. Suppose that a history is to begin from this
    group's newest checkpoint, which turns out to be damaged. The group loads an older one, and
    reports this event with that step. A correction must not come during a failure round, because
    the group has then already told the lighthouse its step.
    """

    start_step: int | None = None
    # The process can run along, and let others do so. Only the first ReadyToJoin sets this.
    runs_along: bool = False
    # The address at which a follower serves its state to joiners while it trains.
    recovery: str = ""


class LookForDonor(msgspec.Struct, frozen=True, array_like=True, tag="looks"):
    """Ask the lighthouse for a donor: a member whose state this process can read before joining."""


class StepAside(msgspec.Struct, frozen=True, array_like=True, tag="steps-aside"):
    """This group does not hold the whole state yet, and cannot go on in this quorum.

    `detail` is for people.
    """

    quorum_id: QuorumId
    setback: Setback
    detail: str


class Returned(msgspec.Struct, frozen=True):
    """The script has begun an iteration, so a group that has stepped aside may join again."""


class BarrierEnded(msgspec.Struct, frozen=True, array_like=True, tag="settled"):
    """The new quorum's first collective has ended. `claims` is indexed by quorum rank."""

    quorum_id: QuorumId
    claims: tuple[Claim, ...]


class StateRecovered(msgspec.Struct, frozen=True, array_like=True, tag="recovered"):
    """The whole state is fetched, verified and applied.

    In a group of several ranks it is applied later, by the move Apply. A group that runs along has
    only fetched what its script needs to begin.
    """

    quorum_id: QuorumId


class UnitReduced(msgspec.Struct, frozen=True, array_like=True, tag="reduced"):
    """This rank has all results of the step's next unit. `unit` is its number, counted from 0.

    A unit is the reductions of one backward pass, or one reduction that the script has issued
    itself. Once the state machine has counted the unit (`ReplicaState.units`), the script gets the
    results, and the unit is never reduced again.
    """

    quorum_id: QuorumId
    unit: int


class Applied(msgspec.Struct, frozen=True):
    """This rank has done what Apply asked for."""


class VoteEnded(msgspec.Struct, frozen=True):
    """The vote has ended. `is_ok` says whether all members voted ok.

    `lowest` and `highest` are the oldest and the newest quorum that any member voted for as the
    next one. `are_equal` says whether all had equal digests of weights and optimizer settings.
    """

    quorum_id: QuorumId
    is_ok: bool
    lowest: QuorumId
    highest: QuorumId
    are_equal: bool = True
    # The standing that each member has sent, by quorum rank, if the quorum has partial members.
    standings: tuple[Standing, ...] = ()


class CollectiveFailed(msgspec.Struct, frozen=True, array_like=True, tag="failed"):
    """An operation of this quorum has failed, or building its process group has.

    `peer` is the quorum rank that the error names.
    """

    quorum_id: QuorumId
    peer: int | None = None
    detail: str = ""
    # The peer's host did not answer at all. This is False if the peer closed the connection.
    is_unreachable: bool = False


class Difference(enum.IntEnum):
    """What a rank finds when the weights are compared.

    A group's result is the highest value that any of its ranks reports.
    """

    # This group's weights are right. All are equal or have been made equal, or another group's
    # weights are the wrong ones.
    NONE = 0
    # This group's weights differ from those of most others.
    HERE = 1
    # Nobody can tell whose weights are right.
    NO_MAJORITY = 2


class Compared(msgspec.Struct, frozen=True, array_like=True, tag="compared"):
    """This rank has done what Compare asked for. `detail` is for people."""

    quorum_id: QuorumId
    difference: Difference = Difference.NONE
    detail: str = ""


class AskToLeave(msgspec.Struct, frozen=True, array_like=True, tag="drains"):
    """The group is asked to leave at the next step boundary.

    If it reaches no boundary within `grace_s`, it leaves anyway. 0 means no timeout.
    """

    grace_s: float = 0.0


class Leave(msgspec.Struct, frozen=True, array_like=True, tag="leaves"):
    """The process ends on purpose, now. `has_finished` says that its training is at its end."""

    reason: str = ""
    has_finished: bool = False


class TrainAlone(msgspec.Struct, frozen=True):
    """No lighthouse is configured, so this group is a quorum of one and uses no network."""

    history: str


_RankResult = (
    ReadyToJoin
    | BarrierEnded
    | StateRecovered
    | UnitReduced
    | CollectiveFailed
    | Compared
    | AskToLeave
    | Leave
    | LookForDonor
    | StepAside
)
# A RankEvent happens on every rank of a group, and the followers report it to the leader.
RankEvent = _RankResult | Ballot
# A ReplicaEvent is what a machine gets from its own process.
ReplicaEvent = LinkUp | LinkDown | _RankResult | Applied | VoteEnded | TrainAlone | Returned


# ---- between the ranks of a replica group


class StepKey(msgspec.Struct, frozen=True, array_like=True):
    """An attempt at a step in one quorum. Reports about an older one are ignored."""

    quorum_id: QuorumId
    step: int
    attempt: int


class AttemptId(msgspec.Struct, frozen=True, array_like=True):
    """Identifies one attempt at a step. Unlike a StepKey, it stays the same in a new quorum."""

    step: int
    attempt: int
    # How many times the group has lost its state before this attempt.
    evictions: int


class Beginning(msgspec.Struct, frozen=True):
    """An attempt, and the quorum at the moment when the leader began it. All ranks get the same.

    `members` are the quorum's members without the partial ones, ordered by quorum rank. They
    determine which samples a rank draws.
    """

    attempt_id: AttemptId
    members: tuple[MemberId, ...]
    member: MemberId  # this group
    # The remaining fields are set only if the quorum has partial members.
    # Each partial member's progress, by quorum rank.
    partial: dict[int, Standing] = {}
    # Maps each partial member's quorum rank to the quorum rank of its donor.
    donors: dict[int, int] = {}
    quorum_id: QuorumId | None = None
    # This group's quorum rank.
    rank: int = -1
    partial_members: tuple[MemberId, ...] = ()

    @property
    def is_partial(self) -> bool:
        return self.rank in self.partial


class Outcome(msgspec.Struct, frozen=True, array_like=True):
    """How an attempt ended."""

    committed: bool
    # How many steps have committed. It is -1 if the group has lost its state.
    step: int
    # Why the step did not commit.
    why: str
    # Whether a checkpoint is due.
    saves: bool = False
    # The vote has let joiners in, who wait for the beginning of the next step.
    lets_in: bool = False
    # A group that has not joined yet wants to read this group's state.
    is_asked: bool = False
    # Some group of the quorum has returned after a failure.
    has_returned_members: bool = False

    @property
    def has_lost_state(self) -> bool:
        return self.step < 0


# ---- a follower to the leader


class RankBeat(msgspec.Struct, frozen=True, array_like=True, tag="beat"):
    """A follower's heartbeat to its leader. The fields mean the same as in Heartbeat.

    Heartbeat (core/messages.py) is what the leader sends to the lighthouse for the whole group.
    While one rank is silent, the leader sends none (vouching.py).
    """

    activity: Activity = Activity.STARTING
    activity_s: float = 0.0
    section: str = ""
    longest_s: float = 0.0
    recovery: RecoveryReport | None = None
    computed_ms: dict[str, int] = {}


class RankFroze(msgspec.Struct, frozen=True, array_like=True, tag="froze"):
    """The rank has aborted its collectives for this failure round."""

    round: FailureRound


class RankDid(msgspec.Struct, frozen=True, array_like=True, tag="did"):
    """A follower reports an event to its leader.

    A ballot, a reduced unit and a comparison come with the `key` of their attempt, and are ignored
    if that attempt is over. For all other events `key` is None.
    """

    event: RankEvent
    key: StepKey | None = None


ToLeader = RankBeat | RankFroze | RankDid


# ---- the leader to all followers


class View(msgspec.Struct, frozen=True, array_like=True, tag="view", kw_only=True):
    """The leader's state, as far as the followers need it. The leader sends it on every change.

    A field without a comment is the attribute of that name in ReplicaState (replica_state.py).
    """

    member: MemberId
    lighthouse: str
    round: FailureRound
    # The newest quorum whose collectives must be aborted.
    severed: QuorumId | None
    # `quorum_id` and `quorum` are None if the group is in no quorum. To keep the message small,
    # `quorum` is also None if the last View had the same quorum.
    quorum_id: QuorumId | None
    quorum: Quorum | None
    lineage: Lineage | None
    attempt: int
    # The number of final units in this attempt. Every rank's script gets them, whatever fails.
    units: int
    evictions: int
    # The quorum's barrier has ended, and this group holds the state or runs along.
    is_settled: bool
    # The lighthouse has announced a failure (Notice), and has not granted the next quorum yet.
    is_frozen: bool
    # A collective has failed, and the lighthouse has not decided yet.
    is_in_doubt: bool
    # The group has left, or the leader's script is at its end.
    has_left: bool
    others_stay: bool
    # The vote has shown that weights differ, and every rank must find out whose.
    is_comparing: bool
    plan: RecoveryPlan | None
    refusal: Refused | None
    waiting_for: str
    # The interval of the group's heartbeats, as the lighthouse has set it.
    beat_interval_s: float
    partial: dict[int, Standing] = {}
    needs_all_at_once: bool = False
    donor: Donor = Donor()
    donors_named: int = 0
    # The group is asked to leave or has left (Replica.is_departing).
    is_departing: bool = False
    # The script has ended on some rank of the group.
    has_some_script_ended: bool = False


class Began(msgspec.Struct, frozen=True, array_like=True, tag="began"):
    """The leader's script has begun an attempt, and the followers must begin it too.

    The attempt belongs to the quorum in the last View.
    """

    # Its serial number among all attempts of this start of the group, counted from 1.
    number: int
    # This is the attempt, not a batch of data. The name stays, since fields of messages are never
    # renamed.
    batch: AttemptId


class Decided(msgspec.Struct, frozen=True, array_like=True, tag="decided"):
    """The attempt with this serial number has ended with this outcome."""

    number: int
    outcome: Outcome


class AllLeft(msgspec.Struct, frozen=True, array_like=True, tag="all-left"):
    """Every rank has left, so the processes may end."""


class GroupEnds(msgspec.Struct, frozen=True, array_like=True, tag="group-ends"):
    """This process must end, because another rank has died or the leader gives up."""

    detail: str


ToFollower = View | Began | Decided | AllLeft | GroupEnds


class FromRank(msgspec.Struct, frozen=True):
    """A follower's message, as an event of the leader's state machine."""

    rank: int
    message: ToLeader
