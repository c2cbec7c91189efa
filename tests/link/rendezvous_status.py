"""Reads the state of a rendezvous from the lighthouse's status."""

from everstep.link.operate import job_status
from everstep.link.websocket.auth import Credentials
from everstep.link.websocket.dial import LinkTarget


def nodes_in_next_round(url: str) -> int:
    """How many have joined the round after this one, as the lighthouse knows."""
    (group,) = job_status(LinkTarget(url=url, credentials=Credentials(job_id="job")))[
        "rendezvous"
    ].values()
    return int(group["here"])
