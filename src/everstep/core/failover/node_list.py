"""The addresses of all nodes of a job, living and lost (rule V12 of docs/internals/protocol.md).

The agent that runs the lighthouse (Raft's leader) polls lost addresses, so that a restarted node
finds the job. These polls are *invitations*.

The leader keeps the list in Raft's entry, so its successor knows whom to poll. Every other agent
has a copy, since the operator may force the lead on any of them.
"""

import math
from collections.abc import Callable, Collection

from everstep.core.failover.messages import NodeList

# Each round of invitations goes to this many of the most recently lost nodes.
RECENTLY_LOST = 16
# The other lost nodes take turns, so that each is called once in this many rounds. That must take
# less than the minute for which a starting agent waits to be found.
ROUNDS_PER_CYCLE = 20
# An agent renews its copy after this time for each node of the job. So the leader sends about 30
# copies a second at most, however large the job is.
RENEW_S_PER_NODE = 0.03


def revised(
    before: NodeList, present: Collection[str], is_stable: Callable[[str], bool]
) -> NodeList:
    """Return the list in which just the `present` addresses are living.

    A lost address is kept only if it `is_stable`: a restarted agent would listen there again. The
    oldest are dropped when new machines come, so the list never has much more than twice as many
    addresses as the job has had nodes at once.
    """
    is_present = set(present).__contains__
    living = tuple(dict.fromkeys((*filter(is_present, before.living), *present)))
    lost = [address for address in before.lost if not is_present(address)]
    lost += [a for a in before.living if not is_present(a) and is_stable(a)]
    size_max = max(len(before.living) + len(before.lost), 2 * len(living) + RECENTLY_LOST)
    lost_max = size_max - len(living)
    return NodeList(living, tuple(lost[-lost_max:]))


def invited(lost: tuple[str, ...], round_number: int) -> tuple[str, ...]:
    """Return the lost addresses that the leader calls in this round of invitations."""
    older = lost[:-RECENTLY_LOST]
    return (*older[round_number % ROUNDS_PER_CYCLE :: ROUNDS_PER_CYCLE], *lost[-RECENTLY_LOST:])


def sample(addresses: tuple[str, ...], count: int) -> tuple[str, ...]:
    """Return up to `count` addresses from all over the list, since neighbours fail together."""
    stride = max(1, math.ceil(len(addresses) / count))
    return addresses[::-stride]
