"""Finds out whether another agent's `--rdzv-endpoint` is ours in another spelling.

Two jobs may have the same token and id. So an agent checks that another agent belongs to its own
job, by looking for an endpoint that both have (core/failover/raft_cluster.py). It finds the other's
endpoints in a View, which is one kind of message between agents.

That check compares texts, but `node0`, `node0.example.com` and `10.0.0.1` may be one host. This
file resolves the names, and compares the addresses.
"""

import asyncio
import socket
from collections.abc import Callable

import msgspec

from everstep.core.failover.messages import ClusterMessage, View
from everstep.core.types import host_and_port

# The same endpoints are compared at most once in this time.
COMPARE_INTERVAL_S = 1.0
# At most this many comparisons run at once.
COMPARISONS_MAX = 16


class EndpointNames:
    """Compares other agents' endpoints with ours. Use it on one event loop, and `close` it there.

    If one of a message's endpoints has the same address as one of ours, `deliver` gets that message
    a second time, with our endpoints added to the sender's. The comparison of texts then succeeds.
    """

    def __init__(
        self, our_endpoints: tuple[str, ...], deliver: Callable[[ClusterMessage], None]
    ) -> None:
        self._our_endpoints = our_endpoints
        self._deliver = deliver
        self._comparisons: dict[tuple[str, ...], asyncio.Task[None]] = {}

    def compare(self, message: ClusterMessage) -> None:
        """Begin to compare the message's endpoints, unless one of them is spelled as ours is."""
        view = message.body
        if not isinstance(view, View) or not set(self._our_endpoints).isdisjoint(view.endpoints):
            return
        if view.endpoints in self._comparisons or len(self._comparisons) >= COMPARISONS_MAX:
            return
        task = asyncio.get_running_loop().create_task(self._compare(message, view))
        self._comparisons[view.endpoints] = task
        task.add_done_callback(lambda _: self._comparisons.pop(view.endpoints))

    async def close(self) -> None:
        tasks = list(self._comparisons.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def _compare(self, message: ClusterMessage, view: View) -> None:
        # Our own names are resolved each time too. An address from the job's start could belong to
        # another job's machine by now, as happens with the addresses of Kubernetes pods.
        our_addresses = await _resolve(self._our_endpoints)
        their_addresses = await _resolve(view.endpoints)
        if our_addresses & their_addresses:
            respelled = msgspec.structs.replace(
                view, endpoints=(*view.endpoints, *self._our_endpoints)
            )
            self._deliver(msgspec.structs.replace(message, body=respelled))
        # While this task lives, `compare` starts no other for the same endpoints.
        await asyncio.sleep(COMPARE_INTERVAL_S)


async def _resolve(endpoints: tuple[str, ...]) -> set[tuple[object, ...]]:
    """Return the IP address and port of each endpoint whose name can be resolved now."""
    loop = asyncio.get_running_loop()
    addresses: set[tuple[object, ...]] = set()
    for endpoint in endpoints:
        try:
            found = await loop.getaddrinfo(*host_and_port(endpoint), type=socket.SOCK_STREAM)
        except OSError, ValueError:
            # The other agent's next message brings another try.
            continue
        for *_, socket_address in found:
            host, port, *_ = socket_address
            addresses.add((host, port))
    return addresses
