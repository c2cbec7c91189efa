"""The TCP connections between a job's agents, over which they elect who runs the lighthouse.

Their messages are in core/failover/messages.py.

The *caller* opens a connection, and the *listener* accepts it. The listener may turn out not to be
an agent, but a lighthouse that has no failover. So the caller begins with an HTTP request, which
such a lighthouse refuses at once. If the listener is an agent, both ends then prove that they know
the job token and the job id, as in net/peer_auth.py:

    caller     REQUEST
    listener   SWITCHING, its nonce
    caller     its nonce, its MAC
    listener   its MAC, or zeros if it refuses

After that either end sends frames (net/frames.py). Nothing waits for a peer: a message that cannot
be sent is dropped, and the state machine sends another.
"""

import asyncio
import collections
import contextlib
import dataclasses
import hmac
import secrets
import time
from collections.abc import Callable, Coroutine

import msgspec

from everstep.core.failover.cluster_inputs import NoAnswer
from everstep.core.failover.messages import ClusterMessage
from everstep.core.types import BoundedDict, BoundedSet, OrderedSet, host_and_port
from everstep.link.websocket.dial import describe_error
from everstep.net import frames
from everstep.net.peer_auth import (
    CALLER,
    HANDSHAKE_S,
    LISTENER,
    MAC_BYTES,
    NONCE_BYTES,
    NotProven,
    PeerCredentials,
)
from everstep.net.tcp_options import set_tcp_options

REQUEST = b"GET /voters HTTP/1.1\r\nHost: localhost\r\n\r\n"
SWITCHING = b"HTTP/1.1 101 Switching Protocols\r\n\r\n"
CONNECT_TIMEOUT_S = 2.0
# At this interval, connections on which nothing has arrived since the last check are closed. The
# next message opens another.
IDLE_TIMEOUT_S = 5.0
# A message may carry a Raft entry with the journal's record, which grows with the job.
MESSAGE_BYTES_MAX = 64 << 20
# Messages to a peer are dropped while its write buffer holds this many bytes.
UNSENT_BYTES_MAX = 1 << 20
# One read from a connection returns at most this many bytes.
READ_BYTES_MAX = 1 << 20
# At most this many messages are queued while a connection is being made. Older ones are dropped.
QUEUED_MAX = 8
# If more incoming connections than this are not authenticated yet, the oldest is aborted.
HANDSHAKES_MAX = 1024
# The failures of this many addresses are remembered. Each replaced machine adds an address.
FAILURES_MAX = 4096
_decoder = msgspec.msgpack.Decoder(ClusterMessage)


@dataclasses.dataclass(eq=False)
class _Connection:
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    last_received_at: float = dataclasses.field(default_factory=time.monotonic)


class ClusterLinks:
    """One agent's connections to the other agents. Use and `close` it on one event loop.

    `deliver` gets each message that arrives, and each failure to connect.
    """

    def __init__(
        self, job_id: str, token: bytes | None, deliver: Callable[[ClusterMessage | NoAnswer], None]
    ) -> None:
        self._credentials = PeerCredentials(
            secret=token or b"", purpose="failover", about=job_id.encode()
        )
        self._deliver = deliver
        self._authenticated: set[_Connection] = set()
        # The incoming connections that are not authenticated yet. The oldest comes first.
        self._handshaking: OrderedSet[_Connection] = OrderedSet()
        # For each address, the connection on which its last message arrived, whichever side opened
        # it. Messages to that address are sent on it.
        self._routes: dict[str, _Connection] = {}
        # For each address that is being connected to, the frames to send once it is connected.
        self._queued_frames: dict[str, collections.deque[bytes]] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        # Why the last connection to each address has failed, for people.
        self.reasons: dict[str, str] = BoundedDict(FAILURES_MAX)
        # The addresses at which something other than a failover agent of this job answers.
        self.foreign: BoundedSet[str] = BoundedSet(FAILURES_MAX)
        # The local IP addresses that other agents have connected to.
        self.own_hosts: OrderedSet[str] = OrderedSet()

    def start(self) -> None:
        self._spawn(self._close_idle_connections())

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def send(self, address: str, message: ClusterMessage) -> None:
        """Send a message, and connect first if need be. This never blocks, and may drop it."""
        connection = self._routes.get(address)
        if connection is not None:
            transport = connection.writer.transport
            if not transport.is_closing() and transport.get_write_buffer_size() < UNSENT_BYTES_MAX:
                transport.write(frames.frame(message))
            return
        if address not in self._queued_frames:
            self._queued_frames[address] = collections.deque(maxlen=QUEUED_MAX)
            self._spawn(self._connect_and_read(address))
        self._queued_frames[address].append(frames.frame(message))

    def protocol(self) -> asyncio.Protocol:
        """Return the protocol for an accepted connection that begins with REQUEST."""
        return asyncio.StreamReaderProtocol(
            asyncio.StreamReader(),
            lambda reader, writer: self._spawn(self._accept_and_read(_Connection(reader, writer))),
        )

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # ---- the caller

    async def _connect_and_read(self, address: str) -> None:
        with contextlib.ExitStack() as stack:
            try:
                opening = asyncio.open_connection(*host_and_port(address))
                connection = _Connection(*await asyncio.wait_for(opening, CONNECT_TIMEOUT_S))
                stack.callback(connection.writer.transport.abort)
                await asyncio.wait_for(self._prove_to_listener(connection), HANDSHAKE_S)
            except (TimeoutError, OSError, EOFError, ValueError) as error:
                # NotProven is an OSError, so a refused handshake ends here too.
                del self._queued_frames[address]
                self._note_failure(address, error)
                return
            self.foreign.discard(address)
            self.reasons.pop(address, None)
            self._routes[address] = connection
            connection.writer.writelines(self._queued_frames.pop(address))
            await self._read(connection)

    async def _prove_to_listener(self, connection: _Connection) -> None:
        reader = connection.reader
        connection.writer.write(REQUEST)
        if await reader.readexactly(len(SWITCHING)) != SWITCHING:
            raise NotProven("the server there does not take part in failover")
        listeners_nonce = await reader.readexactly(NONCE_BYTES)
        callers_nonce = secrets.token_bytes(NONCE_BYTES)
        nonces = listeners_nonce, callers_nonce
        connection.writer.write(callers_nonce + self._proof(CALLER, nonces))
        proof = await reader.readexactly(MAC_BYTES)
        if not hmac.compare_digest(proof, self._proof(LISTENER, nonces)):
            raise NotProven("the agent there has a different job token or --rdzv-id")

    def _note_failure(self, address: str, error: BaseException) -> None:
        is_foreign = isinstance(error, NotProven)
        if is_foreign:
            self.foreign.add(address)
        else:
            self.foreign.discard(address)
        self.reasons[address] = (
            "the connection closed" if isinstance(error, EOFError) else describe_error(error)
        )
        # If the host refuses the connection, or something foreign answers, no agent of this job is
        # there. Silence proves nothing, since an agent may be there and only be unreachable.
        has_host_answered = is_foreign or isinstance(error, ConnectionRefusedError)
        self._deliver(NoAnswer(address, has_host_answered))

    # ---- the listener

    async def _accept_and_read(self, connection: _Connection) -> None:
        self._handshaking.add(connection)
        if len(self._handshaking) > HANDSHAKES_MAX:
            oldest = next(iter(self._handshaking))
            oldest.writer.transport.abort()
        with contextlib.closing(connection.writer):
            try:
                await asyncio.wait_for(self._prove_to_caller(connection), HANDSHAKE_S)
            except TimeoutError, OSError, EOFError:
                return
            finally:
                del self._handshaking[connection]
            local_host, *_ = connection.writer.get_extra_info("sockname") or ("",)
            self.own_hosts.add(local_host)
            await self._read(connection)

    async def _prove_to_caller(self, connection: _Connection) -> None:
        reader = connection.reader
        await reader.readexactly(len(REQUEST))
        listeners_nonce = secrets.token_bytes(NONCE_BYTES)
        connection.writer.write(SWITCHING + listeners_nonce)
        callers_nonce = await reader.readexactly(NONCE_BYTES)
        nonces = listeners_nonce, callers_nonce
        proof = await reader.readexactly(MAC_BYTES)
        if not hmac.compare_digest(proof, self._proof(CALLER, nonces)):
            connection.writer.write(bytes(MAC_BYTES))
            raise NotProven("refused")
        connection.writer.write(self._proof(LISTENER, nonces))

    # ---- both

    def _proof(self, side: bytes, nonces: tuple[bytes, bytes]) -> bytes:
        return self._credentials.prove(side, self._credentials.about, *nonces)

    async def _read(self, connection: _Connection) -> None:
        """Deliver messages until the connection ends, or something arrives that is no message."""
        set_tcp_options(connection.writer.get_extra_info("socket"))
        connection.last_received_at = time.monotonic()
        self._authenticated.add(connection)
        received = bytearray()
        # The addresses that are routed over this connection. Their routes are removed at its end.
        addresses = {address for address, known in self._routes.items() if known is connection}
        try:
            while data := await connection.reader.read(READ_BYTES_MAX):
                connection.last_received_at = time.monotonic()
                received += data
                while message := frames.take_message(received, _decoder, MESSAGE_BYTES_MAX):
                    # This is only a check: it raises ValueError for a malformed address.
                    host_and_port(message.sender.address)
                    addresses.add(message.sender.address)
                    self._routes[message.sender.address] = connection
                    self._deliver(message)
        except OSError, ValueError:
            # The peer is gone, or has sent garbage. The state machine notices both as silence.
            pass
        finally:
            self._authenticated.discard(connection)
            for address in addresses:
                if self._routes.get(address) is connection:
                    del self._routes[address]

    async def _close_idle_connections(self) -> None:
        """Close connections on which nothing has arrived for IDLE_TIMEOUT_S.

        After a network outage an old TCP connection takes minutes to recover, so a new one is
        faster.
        """
        while True:
            since = time.monotonic()
            await asyncio.sleep(IDLE_TIMEOUT_S)
            for connection in self._authenticated:
                if connection.last_received_at < since:
                    connection.writer.transport.abort()
