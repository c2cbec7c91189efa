"""Describes an attempt, which is one try at a step: its id, how it begins, and how it ends.

All ranks of a replica group get the same values from their leader (rank 0), so that their scripts
draw matching samples and see the same result.
"""

import msgspec

from everstep.core.member.learners import CatchUpStage
from everstep.core.types import MemberId, QuorumId


class AttemptId(msgspec.Struct, frozen=True, array_like=True):
    """Identifies one attempt at a step. It stays the same if a failure changes the quorum."""

    step: int
    attempt: int
    # How many times the group has lost its state before this attempt.
    evictions: int


class Beginning(msgspec.Struct, frozen=True):
    """An attempt, and the quorum at the moment when the leader began it. All ranks get the same.

    `members` are the quorum's members without the learners (groups that are catching up), ordered
    by quorum rank. They determine which samples a rank draws.
    """

    attempt_id: AttemptId
    members: tuple[MemberId, ...]
    member: MemberId  # this group

    # -- All five fields below keep their defaults unless the quorum has learners.
    # Each learner's progress, by quorum rank.
    learners: dict[int, CatchUpStage] = {}
    # Maps each learner's quorum rank to the quorum rank of its donor.
    donors: dict[int, int] = {}
    quorum_id: QuorumId | None = None
    # This group's quorum rank, or -1 if the quorum has no learners.
    rank: int = -1
    # The ids of the members whose quorum ranks are the keys of `learners`.
    learner_ids: tuple[MemberId, ...] = ()

    @property
    def is_learner(self) -> bool:
        return self.rank in self.learners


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
    # Some group of the quorum has rejoined after a failure.
    has_rejoined_members: bool = False
    # All members have asked for a vote at the top of the script's loop, to let joiners in (T10).
    is_entry_vote_due: bool = False

    @property
    def has_lost_state(self) -> bool:
        return self.step < 0
