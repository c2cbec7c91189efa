"""The endpoints of a job, by which its agents tell it from other jobs (V11 of docs/protocol.md).

An *endpoint* is an address in `--rdzv-endpoint`. Two jobs may have the same token and id, and
differ only in their endpoints. An agent (council.py) *polls* another by sending it a `View`, and
gets a `View` as the answer. Each `View` lists the endpoints that its sender knows.
"""

from collections.abc import Iterator

from everstep.core.failover.council_inputs import CouncilConfig
from everstep.core.failover.letters import View
from everstep.core.types import OrderedSet, host_and_port

ENDPOINTS_MAX = 64
# `add_stable_addresses` keeps this many addresses, the newest ones.
STABLE_ADDRESSES_MAX = 16


class JobEndpoints:
    """This agent's own endpoints, and those of the other agents of its council."""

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

        An endpoint in common proves it. But one endpoint may have two spellings, such as
        "node0:29400" and "10.0.0.1:29400". So there is a second proof: agent A polls one of A's
        endpoints and reaches agent B, and B listens at one of B's endpoints.

        Without either proof, only a new node accepts the agent that answers at its endpoint.
        """
        if any(endpoint in self._endpoints for endpoint in view.endpoints):
            return True
        polled_address = view.asked_at
        if not view.is_answer:
            has_sender_polled_its_endpoint = polled_address in view.endpoints
            return has_sender_polled_its_endpoint and self._config.is_at_endpoint
        have_we_polled_our_endpoint = polled_address in self._endpoints
        if not have_we_polled_our_endpoint:
            return False
        if view.is_at_endpoint:
            # The sender listens at its own endpoint, which completes the second proof.
            return True
        # A new node may name any of the job's living nodes as its endpoint. Once a node has been in
        # the job, the job knows its endpoints, so a sender that knows none runs another job.
        has_been_in_job = bool(self._config.remembered)
        return not has_been_in_job

    def add_stable_addresses(self, known: tuple[str, ...], new: tuple[str, ...]) -> tuple[str, ...]:
        """Return `known` plus those `new` addresses that have the port of an endpoint.

        Only those are worth polling later: an agent that restarts on that node listens on the same
        port again. Any other port was just a free one, and may belong to another process by then.
        """
        ports = {host_and_port(endpoint)[1] for endpoint in self._config.endpoints}
        kept = [address for address in new if host_and_port(address)[1] in ports]
        return tuple(dict.fromkeys((*known, *kept)))[-STABLE_ADDRESSES_MAX:]
