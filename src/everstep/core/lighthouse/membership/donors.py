"""Picks a donor, from which a group can fetch the state before it joins the quorum.

The answer is only advice, and the lighthouse does not store it (rule P7 of docs/protocol.md). The
group keeps asking during the transfer, and gives the transfer up if the answer changes. So the
group does not wait for a donor that has stopped training.
"""

import hashlib

from everstep.core.lighthouse.state.lighthouse_state import JobState
from everstep.core.lighthouse.state.roster import Peer
from everstep.core.messages import AskDonor, Donor


def donor_for(state: JobState, request: AskDonor) -> Donor:
    """Pick a member with as many ranks as the asking group, and the same releases of Everstep.

    An empty `Donor()` means that there is none.
    """
    holders = [
        peer
        for peer in state.connected_holders()
        if peer.member.replica_id != request.replica_id and peer.member not in state.leaving
    ]
    min_replicas = max(
        state.config.min_replicas,
        request.min_replicas,
        *(peer.hello.min_replicas for peer in holders),
    )
    if len(holders) < min_replicas:
        # Fetching before the join only serves to let the members train meanwhile. These are too
        # few to commit a step, so the group may as well join first.
        return Donor()
    # `lends_at` has one address for each rank, or none if the member does not serve its state.
    fitting = [
        peer
        for peer in holders
        if len(peer.lends_at) == request.ranks and peer.hello.releases == request.releases
    ]
    if not fitting:
        return Donor()

    def pair_hash(peer: Peer) -> bytes:
        return hashlib.blake2b(f"{request.replica_id} {peer.member}".encode()).digest()

    # A group keeps its donor while that one fits, since another answer would end its transfer.
    kept = [peer for peer in fitting if str(peer.member) == request.last_donor]
    # The hash spreads groups that return together over different donors.
    donor = max(kept or fitting, key=pair_hash)
    return Donor(str(donor.member), donor.lends_at)
