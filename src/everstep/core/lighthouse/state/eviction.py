"""Evicts a member or a joiner, and tells its process why (rule G15 of docs/internals/protocol.md).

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
    """Evict this incarnation for good (rule G15), and tell its process if that is connected.

    The process normally continues under a new incarnation. But if its script hangs (Cause.STUCK),
    it must make progress again within `grace_s`, the rest of `--stuck-kill-timeout`. If that is 0,
    it ends at once.
    """
    state.evict(member)
    if not state.roster.is_connected(member):
        return []
    out: list[Effect] = []
    # An entry means that the member has kept the others waiting. Its cause is WARMING_UP instead of
    # STUCK if only its first steps were slow, for example because it compiles.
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
