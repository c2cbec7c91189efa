"""When and how an agent forces the lead of a Raft cluster (V8 of docs/internals/protocol.md).

Once half of the voters are dead, no election can succeed. One agent then *forces the lead*: it
makes itself the only voter, in a term that every agent of the old cluster will follow.
raft_cluster.py does that, with the proof and the term from this file.
"""

import hashlib
from collections.abc import Sequence

from everstep.core.failover.messages import Peer

# A forced lead raises the term past the next multiple of this number. An election raises the term
# by only one, so the old cluster's elections never catch up.
TERMS_PER_ERA = 1 << 32


class RollCall:
    """Records who has answered at each voter's address since a leader was last known."""

    def __init__(self) -> None:
        # The key is the voter's id. The value says who has answered:
        #     False     the voter itself, so it lives
        #     True      a new agent, so the voter is dead
        #     no entry  nobody, so the voter may be dead or only cut off
        self._is_dead: dict[str, bool] = {}

    def note_alive(self, voter_id: str) -> None:
        """Note that the voter has answered. A late answer does not undo the proof of its death."""
        self._is_dead.setdefault(voter_id, False)

    def note_dead(self, voter_id: str) -> None:
        self._is_dead[voter_id] = True

    def clear(self) -> None:
        self._is_dead.clear()

    def missing(self, voters: Sequence[Peer], me: Peer) -> list[Peer]:
        """Return the other voters that are dead, or have not answered."""
        alive = {voter_id for voter_id, is_dead in self._is_dead.items() if not is_dead}
        return [voter for voter in voters if voter != me and voter.id not in alive]

    def proves_majority_lost(self, voters: Sequence[Peer], me: Peer) -> bool:
        """Return whether every other voter's address has answered, and half or more are dead."""
        others = [voter.id for voter in voters if voter != me]
        has_every_address_answered = all(voter in self._is_dead for voter in others)
        if not has_every_address_answered:
            return False
        dead_count = sum(self._is_dead[voter] for voter in others)
        return 2 * dead_count >= len(voters)


def forced_term(term: int, agent_id: str) -> int:
    """Return the term in which this agent forces the lead. `term` is the newest that it knows."""
    # Two agents that force the lead at once must not get the same term. So each adds a hash of
    # its id to the next multiple of TERMS_PER_ERA.
    digest = hashlib.blake2b(agent_id.encode(), digest_size=3).digest()
    next_era = term // TERMS_PER_ERA + 1
    return next_era * TERMS_PER_ERA + int.from_bytes(digest, "big")
