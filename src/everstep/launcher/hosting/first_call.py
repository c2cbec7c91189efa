"""Under failover, accepts connections while a starting agent knows no route to any other node.

An agent needs such a route to learn its own address (failover_port.py), and that address to join
the Raft cluster. A replacement machine has no saved addresses, so it has no route if the name in
`--rdzv-endpoint` no longer resolves. But the job's leader keeps connecting to the addresses of lost
nodes, and each caller says where it listens.
"""

import asyncio
import concurrent.futures
import contextlib
import socket
from collections.abc import Callable, Iterator

from everstep.core.failover.cluster_inputs import NoAnswer
from everstep.core.failover.messages import ClusterMessage
from everstep.launcher.config.settings import JobSettings
from everstep.lighthouse.app import run_until_complete
from everstep.lighthouse.cluster_links import ClusterLinks
from everstep.lighthouse.proxy import Proxy
from everstep.net.threads import start_daemon


class _HangUp(asyncio.Protocol):
    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


@contextlib.contextmanager
def answering_calls(
    settings: JobSettings, listener: socket.socket, note_caller: Callable[[str], None]
) -> Iterator[None]:
    """Until the block ends, report the address of each caller that proves the job's token and id.

    `note_caller` is called on another thread. `listener` stays open.
    """
    stop: concurrent.futures.Future[None] = concurrent.futures.Future()

    def deliver(event: ClusterMessage | NoAnswer) -> None:
        if isinstance(event, ClusterMessage):
            note_caller(event.sender.address)

    async def answer() -> None:
        links = ClusterLinks(settings.job_id, settings.token, deliver)
        proxy = Proxy(listener.dup(), links.protocol, _HangUp)
        await proxy.open()
        await asyncio.wrap_future(stop)
        await proxy.close()
        await links.close()

    thread = start_daemon("everstep-first-call", run_until_complete, answer)
    try:
        yield
    finally:
        stop.set_result(None)
        thread.join()
