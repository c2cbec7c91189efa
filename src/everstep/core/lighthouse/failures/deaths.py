"""Tells the members of a death that a batch may have caused (B1).

Only the lighthouse hears why a member has ended. What follows from it is up to the members
(core/batches/).
"""

from everstep.core.batches.evidence import Batch, Death
from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.messages import Effect
from everstep.core.types import DETAIL_CHARS_MAX, MemberId


def announce_death(
    state: JobState,
    member: MemberId,
    why: str,
    batch: Batch | None = None,
    *,
    is_left_behind: bool = False,
) -> list[Effect]:
    peers = (state.roster.of(each) for each in state.quorums.member_ids if each != member)
    listeners = [
        peer.member for peer in peers if peer is not None and peer.hello.accepts_death_messages
    ]
    death = Death(member, why[:DETAIL_CHARS_MAX], batch, is_left_behind)
    return [*state.roster.send(death, listeners)]
