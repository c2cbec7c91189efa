"""Decides which agents are to be voters (rule V5 of docs/internals/protocol.md).

The number of voters is odd, since four voters survive no more failures than three do. So in a job
of two nodes only the leader votes. It then keeps its majority when the other node dies, which it
would not with two voters.
"""

from collections.abc import Collection, Sequence

from everstep.core.failover.messages import Peer
from everstep.core.types import host_and_port

VOTERS_MAX = 5


def wanted_voters(leader: Peer, volunteers: Sequence[Peer]) -> list[Peer]:
    """Choose the voters: Raft's leader, and some of the agents that are willing to vote.

    Those that come earlier in `volunteers` are preferred.
    """
    peers = [leader, *volunteers]
    first_of_host: dict[str, Peer] = {}
    for peer in peers:
        host, _ = host_and_port(peer.address)
        first_of_host.setdefault(host, peer)
    # Agents on one machine fail together, so only one of them votes, unless all share one machine.
    eligible = list(first_of_host.values()) if len(first_of_host) > 1 else peers
    count = min(len(eligible), VOTERS_MAX)
    odd_count = count if count % 2 else count - 1
    return eligible[:odd_count]


def next_voters(
    voters: Sequence[Peer], wanted: Sequence[Peer], answering: Collection[Peer]
) -> tuple[Peer, ...] | None:
    """Return the voters after one change towards `wanted`, or None if there is none to make.

    A change takes effect as soon as the leader writes it, and only a majority of the new voters can
    commit it. So a change is made only if the voters that answer are such a majority.
    """
    unwanted = [voter for voter in voters if voter not in wanted]
    # Voters that do not answer sort first, so they are removed first.
    unwanted.sort(key=lambda voter: voter in answering)
    removals = [tuple(voter for voter in voters if voter != lost) for lost in unwanted]
    additions = [(*voters, peer) for peer in wanted if peer not in voters]
    if len(voters) >= VOTERS_MAX:
        additions = []
    for changed in (*removals, *additions):
        has_majority = 2 * sum(voter in answering for voter in changed) > len(changed)
        if has_majority:
            return changed
    return None
