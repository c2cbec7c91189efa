"""Members of a real group as threads of the test: each does the same work with a process group of its own."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from everstep.core.types import QuorumId
from everstep.replica_groups.collectives.gloo import GlooProcessGroup
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.store import HostedStore
from everstep.replica_groups.collectives.votes import ProcessGroupWithVotes

DEADLINE_S = 20.0


def together[T](size: int, work: Callable[[ProcessGroupWithVotes], T]) -> list[T]:
    """What each returns, by rank."""
    have_ended = threading.Barrier(size)  # nobody leaves the group while another still reads

    def member(rank: int) -> T:
        group = ProcessGroupWithVotes(GlooProcessGroup())
        with group:
            place = Membership(
                quorum_id=QuorumId(1, 1),
                rank=rank,
                size=size,
                store=hosted.address,
                timeout_s=DEADLINE_S,
            )
            try:
                group.configure(place)
                return work(group)
            finally:
                have_ended.wait(DEADLINE_S)

    with HostedStore() as hosted, ThreadPoolExecutor(size) as threads:
        return [
            future.result(DEADLINE_S)
            for future in [threads.submit(member, rank) for rank in range(size)]
        ]
