"""The messages among the ranks of one replica group.

Only the state machine of rank 0, the *leader* (leader.py), takes part in the protocol with other
groups. A follower (follower.py) reports its events to the leader, and keeps what the leader has
sent last.

Each follower has one ordered connection to the leader (replica_groups/engine/member/group_channel.py), which is
never reopened: when it ends, the group ends. docs/internals/protocol.md has the whole picture.
"""

import msgspec

from everstep.core.batches.evidence import Death
from everstep.core.member.attempts import AttemptId, Outcome
from everstep.core.member.learners import CatchUpStage
from everstep.core.member.moves import Ballot
from everstep.core.member.replica_events import EventOfAnyRank
from everstep.core.messages import Activity, Donor, GroupNumber, Refused
from everstep.core.recovery import RecoveryPlan, RecoveryReport
from everstep.core.types import FailureRound, Lineage, MemberId, Quorum, QuorumId

LEADER_RANK = 0

# ---- a follower to the leader

# A RankEvent happens on every rank of a group, and the followers report it to the leader.
RankEvent = EventOfAnyRank | Ballot


class StepKey(msgspec.Struct, frozen=True, array_like=True):
    """An attempt at a step in one quorum. Reports about an older one are ignored."""

    quorum_id: QuorumId
    step: int
    attempt: int


class RankBeat(msgspec.Struct, frozen=True, array_like=True, tag="beat"):
    """A follower's heartbeat to its leader. The fields mean the same as in Heartbeat.

    Heartbeat (core/messages.py) is what the leader sends to the lighthouse for the whole group.
    While one rank is silent, the leader sends none (group_reporter.py).
    """

    activity: Activity = Activity.STARTING
    activity_s: float = 0.0
    section: str = ""
    longest_s: float = 0.0
    recovery: RecoveryReport | None = None
    computed_ms: dict[str, int] = {}
    place: str = ""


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


class RankDies(msgspec.Struct, frozen=True, array_like=True, tag="dies"):
    """The rank's script has raised an exception, and its channel closes next."""

    death: Death


ToLeader = RankBeat | RankFroze | RankDid | RankDies


# ---- the leader to all followers


class View(msgspec.Struct, frozen=True, array_like=True, tag="view", kw_only=True):
    """The leader's state, as far as the followers need it. The leader sends it on every change.

    A field without a comment is the attribute of that name in ReplicaState (replica_state.py), or
    in its `departure`.
    """

    member: MemberId
    record_id: str
    round: FailureRound
    # The newest quorum whose collectives must be aborted.
    aborted_quorum: QuorumId | None
    # `quorum_id` and `quorum` are None if the group is in no quorum. To keep the message small,
    # `quorum` is also None if the last View had the same quorum.
    quorum_id: QuorumId | None
    quorum: Quorum | None
    lineage: Lineage | None
    attempt: int
    # How many units of this attempt all ranks have reduced. One `backward()` is a unit. Every
    # rank's script gets the results of the counted units, whatever fails afterwards.
    units: int
    evictions: int
    # The group has passed the quorum's first collective. It also holds the training state, or
    # follows the steps while it copies that state.
    is_settled: bool
    # The lighthouse has announced a failure (Notice), and has not granted the next quorum yet.
    is_frozen: bool
    # A collective has failed, and the lighthouse has not decided yet.
    is_failure_pending: bool = msgspec.field(name="is_in_doubt")
    # The followers must end their scripts, because the group has left the job or the leader's
    # script has ended.
    has_left: bool
    # Other groups train on without this one, or have finished the job. It matters only once this
    # group has left.
    others_stay: bool
    # The vote has shown that weights differ, and every rank must find out whose.
    is_comparing: bool
    plan: RecoveryPlan | None
    refusal: Refused | None
    waiting_for: str
    # The interval of the group's heartbeats, as the lighthouse has set it.
    beat_interval_s: float
    # Each learner's stage, by quorum rank.
    learners: dict[int, CatchUpStage] = {}
    # This group has failed to copy the state piece by piece while the other groups train. They must
    # now pause while this group fetches the whole state.
    needs_all_at_once: bool = False
    # The member whose state this group may copy, from the lighthouse's most recent answer.
    donor: Donor = Donor()
    # How many such answers have come. The count reveals a new answer that equals the old one.
    donors_named: int = 0
    # True from the moment the group is asked to leave, and also once it has left. A group that is
    # only asked still trains: its followers continue until `has_left` is True.
    is_departing: bool = False
    # The script has ended on some rank of the group.
    has_some_script_ended: bool = False
    # This group itself is a learner. The dict `learners` cannot replace this flag: the dict
    # is reset for each new quorum, and may then be empty while this group still copies the state.
    is_learner: bool = False
    group_number: GroupNumber | None = None
    preempted: MemberId | None = None
    is_preemption_known_to_all: bool = False


class Began(msgspec.Struct, frozen=True, array_like=True, tag="began"):
    """The leader's script has begun an attempt, and the followers must begin it too.

    The attempt belongs to the quorum in the last View.
    """

    # How many attempts the leader has begun since its process started, including this one.
    number: int
    # The step, and the attempt at it. This has nothing to do with a batch of samples.
    batch: AttemptId


class Decided(msgspec.Struct, frozen=True, array_like=True, tag="decided"):
    """The attempt with this serial number has ended with this outcome."""

    number: int
    outcome: Outcome


class AllLeft(msgspec.Struct, frozen=True, array_like=True, tag="all-left"):
    """The script has ended on every rank, so the processes may end."""


class GroupEnds(msgspec.Struct, frozen=True, array_like=True, tag="group-ends"):
    """This process must end, because another rank has died or the leader has failed."""

    detail: str


ToFollower = View | Began | Decided | AllLeft | GroupEnds


class FromRank(msgspec.Struct, frozen=True):
    """A follower's message, as an event of the leader's state machine."""

    rank: int
    message: ToLeader
