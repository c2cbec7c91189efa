"""Tells the agents of this job from those of other jobs (V11 of docs/internals/protocol.md).

Two jobs may have the same token and id, and differ only in their endpoints.

Every agent listens at some address. It is *at an endpoint* if that address is in its own
`--rdzv-endpoint`. Most agents are not.

An agent (raft_cluster.py) *polls* another by sending it a `View`, and gets a `View` as the answer.
Each `View` lists the endpoints that its sender knows.
"""

from collections.abc import Iterator

from everstep.core.failover.cluster_inputs import ClusterConfig
from everstep.core.failover.messages import View
from everstep.core.types import OrderedSet, host_and_port

ENDPOINTS_MAX = 64
# `add_stable_addresses` keeps this many addresses, the newest ones.
STABLE_ADDRESSES_MAX = 16


class JobEndpoints:
    """The endpoints that this agent was given, and those of the other agents of its cluster."""

    def __init__(self, config: ClusterConfig) -> None:
        self._config = config
        self._endpoints = OrderedSet(config.endpoints)

    def __iter__(self) -> Iterator[str]:
        return iter(self._endpoints)

    def learn_from(self, view: View) -> None:
        """Add the endpoints in the view of another agent of this cluster."""
        for endpoint in view.endpoints:
            if len(self._endpoints) < ENDPOINTS_MAX:
                self._endpoints.add(endpoint)

    def shares_one_with(self, view: View) -> bool:
        return any(endpoint in self._endpoints for endpoint in view.endpoints)

    def is_of_this_job(self, view: View) -> bool:
        """Return whether the view's sender runs this job, and not another with its token and id.

        The sender is taken to run this job in three cases:

        1. Its list of endpoints and ours have an entry in common.
        2. The lists spell one endpoint in two ways. Suppose that agent A was given "node0:29400".
           Agent B was given "10.0.0.1:29400", and listens there. A polls "node0:29400" and reaches
           B. That shows that both spellings mean the same endpoint.
        3. This node has not been in the job before, and the sender answers at one of our endpoints.
           To add a node to a running job, a user may give it the address of any living agent. That
           address need not be in the job's list of endpoints.
        """
        if self.shares_one_with(view):
            return True
        polled_address = view.asked_at
        if not view.is_answer:
            # The sender has polled us. Check for case 2, with the sender as A and us as B.
            has_sender_polled_its_endpoint = polled_address in view.endpoints
            return has_sender_polled_its_endpoint and self._config.is_at_endpoint
        # The sender answers our poll. Cases 2 and 3 both need a poll of one of our endpoints.
        have_we_polled_our_endpoint = polled_address in self._endpoints
        if not have_we_polled_our_endpoint:
            return False
        if view.is_at_endpoint:
            # This is case 2: we are A, and the sender is B.
            return True
        # Only case 3 is left. `remembered` holds the addresses at which this node has seen its
        # job's voters, so it is empty on a new node.
        is_rejoining_node = bool(self._config.remembered)
        # If this node is rejoining, its own job has learned our endpoints (`learn_from`). The
        # sender lists none of our endpoints, so the sender then runs another job.
        return not is_rejoining_node

    def is_stable(self, address: str) -> bool:
        """Return whether the address has the port of an endpoint.

        Such an address is worth polling later: if the agent there restarts, it listens on the same
        port again. Any other port was just a free one, and may belong to another process by then.
        """
        _, port = host_and_port(address)
        return any(host_and_port(endpoint)[1] == port for endpoint in self._config.endpoints)

    def add_stable_addresses(self, known: tuple[str, ...], new: tuple[str, ...]) -> tuple[str, ...]:
        """Return `known` plus those `new` addresses that are stable."""
        return tuple(dict.fromkeys((*known, *filter(self.is_stable, new))))[-STABLE_ADDRESSES_MAX:]
