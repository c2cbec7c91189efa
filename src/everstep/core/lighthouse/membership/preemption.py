"""Tells all groups that one of them is being preempted, if its script handles the signal itself.

Such a script may stop all groups by a reduction of its own, and the others must not take that for
the end of the training. The reduction can overtake a message from the lighthouse. So the member
delays the reduction until the lighthouse says that every member has answered:

    member -> lighthouse   Heartbeat(is_preempted)
    lighthouse -> all      Preempted
    each -> lighthouse     Heartbeat(acknowledged_preempted)
    lighthouse -> all      Preempted(is_known_to_all)

A group's leader answers for all its ranks. They get the reduction's result with a later View of the
leader's, which names the preempted member too. Each rank of the preempted group delays the reduction.
"""

from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.messages import Heartbeat, Preempted, Send
from everstep.core.types import MemberId, OrderedSet, QuorumId


class Preemption:
    """Announces a member's preemption to its quorum, and collects the acknowledgements.

    Each quorum is told of one member only, since all may be preempted at the same time.
    """

    def __init__(self, state: JobState) -> None:
        self._state = state
        # The latest quorum that has been told, and of which member.
        self._told_in: QuorumId | None = None
        self._preempted: MemberId | None = None
        # The members that have not acknowledged the message yet.
        self._unaware: OrderedSet[MemberId] = OrderedSet()

    def record_heartbeat(self, member: MemberId, beat: Heartbeat) -> list[Send]:
        """Return the messages that follow from this heartbeat."""
        quorum, roster = self._state.quorums.current, self._state.roster
        if quorum is None:
            return []
        if quorum.id != self._told_in:
            if not beat.is_preempted or not quorum.is_member(member):
                return []
            self._told_in, self._preempted = quorum.id, member
            self._unaware = OrderedSet(quorum.member_ids)
            return roster.send(Preempted(member), quorum.member_ids)
        preempted = beat.acknowledged_preempted
        if preempted is None or preempted != self._preempted or member not in self._unaware:
            return []
        self._unaware.discard(member)
        if self._unaware:
            return []
        return roster.send(Preempted(preempted, is_known_to_all=True), quorum.member_ids)
