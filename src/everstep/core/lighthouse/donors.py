"""Picks a *donor*: a member from which a group can fetch the state before it joins the quorum.

The answer is only advice, and the lighthouse does not store it. The group keeps asking during the
transfer, so that it does not wait for a donor that has stopped training. This is rule P7 of
docs/protocol.md.
"""

import hashlib

from everstep.core.lighthouse.lighthouse_state import JobState, Peer
from everstep.core.messages import AskDonor, Donor


def donor_for(state: JobState, asked: AskDonor) -> Donor:
    """Pick a member with as many ranks as the asking group, and the same releases of Everstep.

    An empty `Donor()` means that there is none.
    """
    # Holders are the connected members that hold the quorum's state.
    holders = [
        peer
        for peer in state.holders()
        if peer.member.replica_id != asked.replica_id and peer.member not in state.leaving
    ]
    wanted = [state.config.min_replicas, asked.min_replicas]
    wanted += [peer.hello.min_replicas for peer in holders]
    if len(holders) < max(wanted):
        # The members are too few to commit a step, so they lose nothing by pausing for a transfer
        # after the group has joined.
        return Donor()
    # `hello` is the message with which a member introduced itself. Its `lends_at` has the address
    # at which each rank serves its state, and is empty if the member does not serve it.
    fitting = [
        peer
        for peer in holders
        if len(peer.hello.lends_at) == asked.ranks and peer.hello.releases == asked.releases
    ]
    if not fitting:
        return Donor()

    def draw(peer: Peer) -> bytes:
        return hashlib.blake2b(f"{asked.replica_id} {peer.member}".encode()).digest()

    # The hash spreads groups that return together over different donors, and each group keeps its
    # donor when other members come or go.
    donor = max(fitting, key=draw)
    return Donor(str(donor.member), donor.hello.lends_at)
