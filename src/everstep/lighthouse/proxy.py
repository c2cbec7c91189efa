"""Under failover, each agent's proxy forwards connections to the job's lighthouse.

The first bytes of a connection decide where it goes:

    a connection between agents         to this agent's election traffic (cluster_links.py)
    the operator's `force-lead`         to this agent's own HTTP handlers (failover.py)
    anything else                       to the lighthouse: directly if it runs here, and otherwise
                                        through a relay to the leader's proxy

A *relay* is a second connection, from this proxy to the leader's, and all bytes are copied between
the two. So workers, agents, `everstep status`, browsers and Prometheus may use any node's address.

Suppose that the leader's node loses power. It closes no connection, so the relays' clients would
wait for TCP's timeouts. The proxy therefore cuts its relays as soon as another agent leads, and
their clients connect again.

While nobody leads, a new connection waits for a few seconds. After that a link (the WebSocket of a
worker or an agent) is closed. Any other request gets a 503 from this agent, with the reason.
"""

import asyncio
import contextlib
import dataclasses
import socket
from collections.abc import Callable
from typing import Any, cast

from everstep.core.failover.messages import Peer
from everstep.core.types import OrderedSet, host_and_port
from everstep.lighthouse import cluster_links
from everstep.lighthouse.listener import BACKLOG, KEEPALIVE_TIMEOUT_S, Connection
from everstep.net.tcp_options import set_tcp_options

FORCE_LEAD_PATH = "/api/v1/force-lead"
# A relay sends this before the client's bytes. A proxy that gets it does not relay the connection
# further. Otherwise two proxies that each take the other for the leader would form a loop.
RELAYED = b"RELAYED "
# How long an HTTP request and a link wait for a leader. Both times suffice for an election.
REQUEST_WAIT_S = 3.0
LINK_WAIT_S = 9.0
RETRY_PAUSE_S = 0.1
# The maximum number of connections that wait to be routed. Beyond it the oldest is cut.
UNROUTED_MAX = 1024
# A connection is routed once it has sent this many bytes, or a whole line.
_HEAD_BYTES = 24

ProtocolFactory = Callable[[], asyncio.Protocol]


@dataclasses.dataclass(frozen=True)
class Here:
    """The lighthouse runs in this agent, and `serve` makes the protocol for a connection to it."""

    serve: ProtocolFactory


class Proxy:
    """Accepts connections on a listening socket, and routes them. Use it on one event loop."""

    def __init__(
        self,
        listener: socket.socket,
        election_protocol: ProtocolFactory,
        agent_http_protocol: ProtocolFactory,
    ) -> None:
        self._listener = listener
        # These two serve the connections that stay in this agent.
        self._election_protocol = election_protocol
        self._agent_http_protocol = agent_http_protocol
        self._server: asyncio.Server | None = None
        self._destination: Here | Peer | None = None
        # failover.py sets this when the job drops its state to join a duplicate of itself (a split
        # brain). This node's old workers use the same names as the duplicate's, and must not reach
        # its lighthouse. So only links that another proxy has relayed are let through.
        self.refuses_links = False
        # This is resolved, and replaced, whenever the destination changes.
        self._destination_changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        # One task for each connection that is not routed yet, the oldest first.
        self._routing_tasks: OrderedSet[asyncio.Task[None]] = OrderedSet()
        # Maps the outgoing connection of each relay to the leader that it is connected to.
        self._relays: dict[_RelayEnd, Peer] = {}

    async def open(self) -> None:
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(
            lambda: _NewConnection(self._start_routing), sock=self._listener, backlog=BACKLOG
        )

    async def close(self) -> None:
        if self._server is not None:
            self._server.close()
        for end in list(self._relays):
            end.cut()
        for task in self._routing_tasks:
            task.cancel()
        await asyncio.gather(*self._routing_tasks, return_exceptions=True)

    def set_destination(self, destination: Here | Peer | None) -> None:
        """Set where the lighthouse is: `Here`, in another agent (a `Peer`), or unknown (None).

        With None, the existing relays stay open. The lighthouse may still be alive, and would evict
        any group whose connection was cut.
        """
        if destination == self._destination:
            return
        self._destination = destination
        for end, leader in list(self._relays.items()):
            if destination is not None and leader != destination:
                end.cut()
        self._destination_changed.set_result(None)
        self._destination_changed = asyncio.get_running_loop().create_future()

    def _start_routing(self, connection: _NewConnection) -> None:
        if len(self._routing_tasks) >= UNROUTED_MAX:
            oldest = next(iter(self._routing_tasks))
            del self._routing_tasks[oldest]
            oldest.cancel()
        task = asyncio.get_running_loop().create_task(self._route(connection))
        self._routing_tasks.add(task)

        def forget(_: object) -> None:
            self._routing_tasks.discard(task)
            connection.close_unless_passed()

        task.add_done_callback(forget)

    async def _route(self, connection: _NewConnection) -> None:
        await asyncio.wait({connection.head_received}, timeout=KEEPALIVE_TIMEOUT_S)
        if not connection.head_received.done() or connection.transport.is_closing():
            return
        if connection.begins_like(cluster_links.REQUEST):
            connection.pass_to(self._election_protocol())
            return
        if connection.begins_like(f"POST {FORCE_LEAD_PATH}".encode()):
            connection.pass_to(self._agent_http_protocol())
            return
        is_link = connection.begins_like(b"GET /link ")
        timeout_s = LINK_WAIT_S if is_link else REQUEST_WAIT_S
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(self._pass_to_lighthouse(connection, is_link), timeout_s)
        # This agent answers an HTTP request that has reached no lighthouse. A link that has reached
        # none is closed when this task ends (see `_start_routing`).
        if not connection.is_passed and not is_link:
            connection.pass_to(self._agent_http_protocol())

    async def _pass_to_lighthouse(self, connection: _NewConnection, is_link: bool) -> None:
        """Pass the connection to the lighthouse, as soon as there is one that can be reached."""
        while not connection.is_passed and not connection.transport.is_closing():
            if is_link and self.refuses_links and not connection.is_relayed:
                return
            destination = self._destination
            if isinstance(destination, Here):
                protocol = destination.serve()
                # `Connection` is the lighthouse's HTTP protocol (listener.py).
                if isinstance(protocol, Connection):
                    protocol.is_relayed = connection.is_relayed
                connection.pass_to(protocol)
            elif destination is None or connection.is_relayed:
                await asyncio.wait({self._destination_changed})
            else:
                await self._relay(connection, destination)

    async def _relay(self, connection: _NewConnection, leader: Peer) -> None:
        """Try once to connect the client with the leader's proxy.

        If that fails, pause before returning, since the caller tries again at once. A change of
        the destination ends both the attempt and the pause.
        """
        changed = self._destination_changed
        # `upstream` is the connection to the leader. Once it is open, it is paired with the client.
        upstream = _RelayEnd(on_lost=lambda: self._relays.pop(upstream, None))
        connecting = asyncio.ensure_future(
            asyncio.get_running_loop().create_connection(
                lambda: upstream, *host_and_port(leader.address)
            )
        )
        try:
            futures: list[asyncio.Future[Any]] = [connecting, changed]
            await asyncio.wait(futures, return_when=asyncio.FIRST_COMPLETED)
            is_connected = connecting.done() and connecting.exception() is None
            if is_connected and not changed.done() and not upstream.transport.is_closing():
                self._relays[upstream] = leader
                upstream.transport.write(RELAYED)
                connection.pass_to(upstream.make_other_end())
                return
        finally:
            connecting.cancel()
            if not connection.is_passed:
                upstream.cut()
        await asyncio.wait({changed}, timeout=RETRY_PAUSE_S)


class _NewConnection(asyncio.Protocol):
    """A new connection that is not routed yet. Only its first bytes are read, into `head`."""

    transport: asyncio.Transport

    def __init__(self, on_connect: Callable[[_NewConnection], None]) -> None:
        self._on_connect = on_connect
        self.head = b""
        self.is_relayed = False
        self.is_passed = False
        # This is resolved when `head` is long enough for routing, or when the connection is lost.
        self.head_received: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        set_tcp_options(transport.get_extra_info("socket"))
        self._on_connect(self)

    def data_received(self, data: bytes) -> None:
        self.head += data
        if not self.is_relayed and self.head.startswith(RELAYED):
            self.is_relayed = True
            self.head = self.head.removeprefix(RELAYED)
        is_enough = len(self.head) >= _HEAD_BYTES or b"\n" in self.head
        if is_enough and not self.head_received.done():
            # The remaining bytes are for the protocol that gets the connection in `pass_to`.
            self.transport.pause_reading()
            self.head_received.set_result(None)

    def connection_lost(self, _: Exception | None) -> None:
        if not self.head_received.done():
            self.head_received.set_result(None)

    def begins_like(self, request: bytes) -> bool:
        """Return whether `head` begins like `request`.

        Only _HEAD_BYTES are compared, because the rest may still be on its way.
        """
        return self.head.startswith(request[:_HEAD_BYTES])

    def pass_to(self, protocol: asyncio.Protocol) -> None:
        """Hand the connection to another protocol, and replay to it the bytes read so far."""
        if self.transport.is_closing():
            return
        self.is_passed = True
        self.transport.set_protocol(protocol)
        self.transport.resume_reading()
        protocol.connection_made(self.transport)
        protocol.data_received(self.head)

    def close_unless_passed(self) -> None:
        if not self.is_passed:
            self.transport.abort()


class _RelayEnd(asyncio.Protocol):
    """One of a relay's two connections. It writes what it reads to the other one."""

    transport: asyncio.Transport

    def __init__(self, on_lost: Callable[[], object] = lambda: None) -> None:
        self._on_lost = on_lost
        self._other: _RelayEnd | None = None
        self._has_transport = False
        self._has_received_eof = False

    def make_other_end(self) -> _RelayEnd:
        self._other = _RelayEnd()
        self._other._other = self
        return self._other

    def cut(self) -> None:
        for end in (self, self._other):
            if end is not None and end._has_transport:
                end.transport.abort()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        self._has_transport = True
        set_tcp_options(transport.get_extra_info("socket"))

    @property
    def _other_transport(self) -> asyncio.Transport | None:
        """The relay's other connection, or None if that is not open."""
        other = self._other
        if other is None or not other._has_transport or other.transport.is_closing():
            return None
        return other.transport

    def data_received(self, data: bytes) -> None:
        if self._other_transport is not None:
            self._other_transport.write(data)

    def eof_received(self) -> bool:
        """Pass the end-of-file on to the other connection, and leave the way back open.

        Closing both directions could reset the connection, and lose data that is still on its way.
        True tells asyncio to keep this connection open for writing. False closes it: both sides
        have finished sending, or the other connection is gone.
        """
        self._has_received_eof = True
        if self._other is None or self._other._has_received_eof or self._other_transport is None:
            return False
        with contextlib.suppress(OSError):
            self._other_transport.write_eof()
        return True

    def connection_lost(self, _: Exception | None) -> None:
        self._on_lost()
        if self._other_transport is not None:
            self._other_transport.close()

    # asyncio calls these two when this connection's write buffer is full, and when it has drained.
    # Meanwhile the other connection is not read, so a slow receiver cannot fill our memory.
    def pause_writing(self) -> None:
        if self._other_transport is not None:
            self._other_transport.pause_reading()

    def resume_writing(self) -> None:
        if self._other_transport is not None:
            self._other_transport.resume_reading()
