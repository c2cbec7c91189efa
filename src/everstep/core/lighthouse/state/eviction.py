"""Evicts a member or a joiner, and tells its process why (rule G7 of docs/internals/protocol.md).

An evicted incarnation never rejoins. Its process may live on, and join again under a new
incarnation, which it gets in the lighthouse's Refused message. The callers decide who is evicted,
above all grant.py.
"""

from everstep.core.events import EventKind, of_member
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.messages import Effect, Refused
from everstep.core.types import Cause, MemberId, RefusalCode


def evict(state: JobState, member: MemberId, detail: str) -> list[Effect]:
    """Publish the eviction as an event, and carry it out."""
    return [
        of_member(EventKind.MEMBER_EVICTED, member, evidence=detail),
        *evict_without_event(state, member, detail),
    ]


def evict_without_event(state: JobState, member: MemberId, detail: str) -> list[Effect]:
    """Evict this incarnation for good (rule G7), and tell its process if that is connected.

    A stuck process without a grace period ends. Any other one continues under a new incarnation.
    """
    state.evict(member)
    if not state.roster.is_connected(member):
        return []
    out: list[Effect] = []
    stuck = state.suspicions.stuck.get(member)
    if stuck is None or stuck.cause is not Cause.STUCK:
        # `new_incarnation` may append a Persist to `out`, which must come before the refusal.
        refusal = Refused(RefusalCode.EVICTED, detail, member, state.new_incarnation(out))
    elif stuck.grace_s:
        incarnation = state.new_incarnation(out)
        refusal = Refused(RefusalCode.EVICTED, stuck.detail, member, incarnation, stuck.grace_s)
    else:
        refusal = Refused(RefusalCode.STUCK, stuck.why_killed, member)
    return [*out, *state.roster.send(refusal, [member])]
