"""The proposals that a member has received, and which of them it votes for.

A *proposal* is the lighthouse's plan for the next quorum, which adds joiners or removes drained
groups. With its vote on a step, each member also names the quorum that it wants for the next step.
If all name the same proposal, they adopt it. The member's state machine (replica.py) is the caller.
"""

import dataclasses

from everstep.core.member.learners import CatchUpStage
from everstep.core.member.moves import Ballot
from everstep.core.member.replica_events import VoteEnded
from everstep.core.types import LocalProtocolError, Quorum, QuorumId

# A joiner waits this many steps at most for an iteration of the script to begin. The limit does not
# apply if the ballot has `holds_joiners`.
JOINER_WAIT_STEPS_MAX = 200


@dataclasses.dataclass
class Proposals:
    """The proposals that are newer than the member's quorum (L3)."""

    _by_id: dict[QuorumId, Quorum] = dataclasses.field(default_factory=dict)
    # For how many steps the member has put off a proposal with joiners, because its script was in
    # the middle of an iteration (T10).
    joiners_waited_steps: int = 0
    # Whether any ballot has put off joiners, so that they may have to wait for hours (T11).
    may_hold_joiners: bool = False

    def __bool__(self) -> bool:
        return bool(self._by_id)

    @property
    def newest(self) -> Quorum | None:
        return self._by_id[max(self._by_id)] if self._by_id else None

    def add(self, proposal: Quorum) -> None:
        self._by_id[proposal.id] = proposal

    def clear(self) -> None:
        self._by_id.clear()

    def note_entered(self, quorum_id: QuorumId) -> None:
        """Note that the member has entered this quorum, so that only newer proposals remain."""
        self.joiners_waited_steps = 0
        for older in [proposed for proposed in self._by_id if proposed <= quorum_id]:
            del self._by_id[older]

    @property
    def have_joiners_waited_too_long(self) -> bool:
        return self.joiners_waited_steps >= JOINER_WAIT_STEPS_MAX

    def awaits_boundary(self, quorum: Quorum) -> bool:
        """Return whether the newest proposal may have to wait for the end of an iteration."""
        newest = self.newest
        if newest is None or self.have_joiners_waited_too_long:
            return False
        return not newest.members or has_joiners(newest, quorum)

    def choose(self, quorum: Quorum, learners: dict[int, CatchUpStage], ballot: Ballot) -> QuorumId:
        """Return the quorum to vote for: the newest proposal, or else the current quorum.

        `quorum` is the current one, and `learners` has the ranks of groups that are catching up.

        The member puts a proposal off, by voting for the current quorum, in four cases:

        - The proposal keeps only learners, so nobody would hold the state. The proposal
          waits until one of them has become a full member (P4).
        - The proposal has joiners, and the script is in the middle of an iteration, such as between
          the two optimizers of a GAN. A joiner's script starts at the top of its loop, so the
          proposal waits for the iteration's end, or for JOINER_WAIT_STEPS_MAX steps (T10).
        - The proposal has joiners, and the ballot has `holds_joiners`, as between two
          boundaries of `manager.steps()`. This wait has no limit (T11).
        - The proposal ends the job, and `holds_end` defers that until the iteration is over. The
          members' grace for leaving limits this wait (T12).
        """
        if ballot.holds_joiners:
            self.may_hold_joiners = True
        newest = max((quorum.id, *self._by_id))
        if newest == quorum.id:
            return newest
        proposal = self._by_id[newest]
        if learners and not _keeps_a_full_member(proposal, full_members=quorum.without(learners)):
            return quorum.id
        if ballot.holds_end and not proposal.members:
            return quorum.id
        if ballot.holds_joiners:
            return quorum.id if has_joiners(proposal, quorum) else newest
        if ballot.ends_iteration or self.have_joiners_waited_too_long:
            return newest
        if not has_joiners(proposal, quorum):
            return newest
        self.joiners_waited_steps += 1
        return quorum.id

    def agreed_in(self, ended: VoteEnded, quorum: Quorum) -> Quorum | None:
        """Return the proposal that all members of `quorum` have voted for, or None (T7)."""
        # `lowest` and `highest` are the oldest and the newest quorum id that any member voted for.
        # They are equal if all members want the same next quorum.
        if ended.lowest != ended.highest or ended.lowest <= quorum.id:
            return None
        proposal = self._by_id.get(ended.lowest)
        if proposal is None:
            raise LocalProtocolError(
                f"everybody voted for proposal {ended.lowest}, which this member never had"
            )
        return proposal


def has_joiners(proposal: Quorum, quorum: Quorum) -> bool:
    """Return whether the proposal has a member that is not in `quorum`."""
    # A proposal that is larger needs no search, and most with joiners are.
    is_larger = len(proposal.members) > len(quorum.members)
    return is_larger or not all(map(quorum.is_member, proposal.member_ids))


def _keeps_a_full_member(proposal: Quorum, full_members: Quorum) -> bool:
    """Return whether the proposal keeps one of `full_members`, or is empty and ends the job."""
    return not proposal.members or any(map(proposal.is_member, full_members.member_ids))
