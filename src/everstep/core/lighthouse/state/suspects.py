"""Begins and ends the suspicion against a member, and publishes the events that say so.

A member stays a suspect until it is cleared, or a Grant evicts it. suspicions.py has each
suspect with its cause. What a suspicion leads to is decided in failure_rounds.py.
"""

from everstep.core.events import EventKind, of_member
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.messages import Effect
from everstep.core.types import Cause, MemberId


def note_suspect(state: JobState, member: MemberId, cause: Cause, detail: str) -> list[Effect]:
    """Make the member a suspect. This opens no round."""
    state.suspicions.suspect(member, cause)
    if cause is Cause.LEFT:
        # Leaving is not a failure, and MEMBER_LEFT was published when the Goodbye came.
        return []
    return [
        of_member(
            EventKind.MEMBER_FAILED,
            member,
            quorum=state.quorums.current,
            cause=cause,
            evidence=detail,
        )
    ]


def clear_suspicion(state: JobState, member: MemberId, why: str) -> list[Effect]:
    """End the suspicion against a member that has answered, unless the member is stuck."""
    if member in state.suspicions.stuck:
        # Its training makes no progress. The answer shows only that its link works.
        return []
    cause = state.suspicions.stop_suspecting(member)
    if cause is None or cause is Cause.LEFT:
        return []
    return [of_member(EventKind.MEMBER_CLEARED, member, quorum=state.quorums.current, evidence=why)]


def may_reconnect(state: JobState) -> list[MemberId]:
    """Return the suspects of the current quorum that are out of contact, but may still live.

    They have not left, and were neither replaced nor killed.
    """
    return [
        member
        for member in state.quorums.member_ids
        if state.suspicions.suspects.get(member)
        in (Cause.LINK_CLOSED, Cause.SILENT, Cause.NO_READY)
        and member not in state.departed
        and not state.roster.is_replaced(member)
    ]
