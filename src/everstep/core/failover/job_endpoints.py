"""Tells the agents of this job from those of other jobs (V11 of docs/protocol.md).

An *endpoint* is an address in `--rdzv-endpoint`, where an agent looks for its job. Most agents do
not listen at an endpoint themselves. Two jobs may have the same token and id, and differ only in
their endpoints.

An agent (council.py) *polls* another by sending it a `View`, and gets a `View` as the answer. Each
`View` lists the endpoints that its sender knows.
"""

from collections.abc import Iterator

from everstep.core.failover.council_inputs import CouncilConfig
from everstep.core.failover.letters import View
from everstep.core.types import OrderedSet, host_and_port

ENDPOINTS_MAX = 64
# `add_stable_addresses` keeps this many addresses, the newest ones.
STABLE_ADDRESSES_MAX = 16


class JobEndpoints:
    """The endpoints that this agent was given, and those of the other agents of its council."""

    def __init__(self, config: CouncilConfig) -> None:
        self._config = config
        self._endpoints = OrderedSet(config.endpoints)

    def __iter__(self) -> Iterator[str]:
        return iter(self._endpoints)

    def learn_from(self, view: View) -> None:
        """Add the endpoints in the view of another agent of this council."""
        for endpoint in view.endpoints:
            if len(self._endpoints) < ENDPOINTS_MAX:
                self._endpoints.add(endpoint)

    def is_of_this_job(self, view: View) -> bool:
        """Return whether the view's sender runs this job, and not another with its token and id.

        Two agents run the same job if they have an endpoint in common. But one endpoint may have
        two spellings. Suppose that agent A was given "node0:29400". Agent B was given
        "10.0.0.1:29400", and listens there. A polls "node0:29400" and reaches B. That shows that
        both spellings mean the same endpoint.
        """
        if any(endpoint in self._endpoints for endpoint in view.endpoints):
            return True
        polled_address = view.asked_at
        if not view.is_answer:
            # The sender has polled us. In the example, the sender is A and we are B.
            has_sender_polled_its_endpoint = polled_address in view.endpoints
            return has_sender_polled_its_endpoint and self._config.is_at_endpoint
        # The sender answers our poll. In the example, we are A and the sender is B.
        have_we_polled_our_endpoint = polled_address in self._endpoints
        if not have_we_polled_our_endpoint:
            return False
        if view.is_at_endpoint:
            # The sender listens at an endpoint that it was given, as B does.
            return True
        # We have no endpoint in common with the sender, yet it answers at one of ours. If this node
        # is new, we accept the sender: a new node may be given any living node as its endpoint.
        # If this node has been in the job before, the job has learned our endpoints. The sender
        # lists none of them, so it runs another job.
        # `remembered` holds the addresses at which this node has seen the job's voters.
        has_been_in_job = bool(self._config.remembered)
        return not has_been_in_job

    def add_stable_addresses(self, known: tuple[str, ...], new: tuple[str, ...]) -> tuple[str, ...]:
        """Return `known` plus those `new` addresses that have the port of an endpoint.

        Such an address is worth polling later: if the agent there restarts, it listens on the same
        port again. Any other port was just a free one, and may belong to another process by then.
        """
        ports = {host_and_port(endpoint)[1] for endpoint in self._config.endpoints}
        kept = [address for address in new if host_and_port(address)[1] in ports]
        return tuple(dict.fromkeys((*known, *kept)))[-STABLE_ADDRESSES_MAX:]
