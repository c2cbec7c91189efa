"""A server that exchanges frames (frames.py) with authenticated peers.

Its *gate* (gate.py) owns the listening socket, and passes on the connections that have
completed the handshake.

One thread runs the server. `send` does not wait for its peer: it queues what the socket does not
take. The server knows no protocol. Its handler gets each message, and decides what to send.
"""

import contextlib
import select
import socket
import threading
from collections import deque
from collections.abc import Container
from dataclasses import dataclass, field
from typing import Protocol

import msgspec

from everstep.net.frames import IllegalFrame, take_message
from everstep.net.gate import Gate
from everstep.net.sockets import hang_up

# The limit for the partly received frames of all peers together, and for each peer's send queue.
BUFFERED_BYTES_MAX = 256 * 1024 * 1024
_READ_BYTES = 64 * 1024


@dataclass(eq=False)
class Connection:
    """The connection to one authenticated peer, which has identified itself as `about`."""

    sock: socket.socket
    about: bytes
    # The bytes that have come, but do not make a whole frame yet.
    received: bytearray = field(default_factory=bytearray)
    # The send queue. It holds views, so that a frame for many peers is in memory only once.
    unsent: deque[memoryview] = field(default_factory=deque)
    # This is the error that has ended the connection, for people to read.
    why_closed: str = ""
    # The server waits for these events of the socket.
    events: int = select.EPOLLIN


class Handler[MessageT](Protocol):
    """The protocol that a FrameServer serves. Its methods run on the server's thread."""

    def on_connect(self, connection: Connection) -> None: ...

    def on_message(self, connection: Connection, message: MessageT) -> None:
        """Handle a message. Raise IllegalFrame to have its sender disconnected."""

    def on_disconnect(self, connection: Connection) -> None:
        """Handle a closed connection. This is called once, and never from within `send`."""


class FrameServer[MessageT]:
    """Serves the connections of one gate, which it owns. Call `poll` in a loop.

    Any thread may call `send`, `hang_up` and `fds`. Only the polling thread may call the others.
    """

    def __init__(
        self,
        gate: Gate,
        handler: Handler[MessageT],
        decoder: msgspec.msgpack.Decoder[MessageT],
        frame_bytes_max: int,
        buffered_bytes_max: int = BUFFERED_BYTES_MAX,
    ) -> None:
        self.connections: set[Connection] = set()
        # This is None once the gate is closed.
        self._gate: Gate | None = gate
        self._handler = handler
        self._decoder = decoder
        self._frame_bytes_max = frame_bytes_max
        self._buffered_bytes_max = buffered_bytes_max
        # The total length of `received` over all connections.
        self._incomplete_bytes = 0
        self._by_fd: dict[int, Connection] = {}
        # The lock guards the connections' queues, and keeps a socket open while it is written to.
        # It is never held while the handler runs.
        self._send_lock = threading.Lock()
        # A store serves a connection from every group at each change of the quorum. The module
        # `selectors` would add noticeably to the cost of each.
        self._epoll = select.epoll()
        self._epoll.register(gate, select.EPOLLIN)

    def serve_until_readable(self, stop: socket.socket) -> None:
        """Serve until another thread writes to the other end of `stop`, or closes it."""
        self._epoll.register(stop, select.EPOLLIN)
        while stop.fileno() not in self._serve_ready(None):
            pass

    def poll(self, timeout_s: float | None) -> None:
        """Wait up to `timeout_s` for something to do, and do it. None means no limit."""
        self._serve_ready(None if timeout_s is None else max(0.0, timeout_s))

    def _serve_ready(self, timeout_s: float | None) -> Container[int]:
        """Do as `poll`, and return the descriptors that were ready."""
        # Wake up in time for the gate's next deadline, such as the timeout of a handshake.
        gate_timeout_s = self._gate.next_s() if self._gate is not None else None
        if gate_timeout_s is not None and (timeout_s is None or gate_timeout_s < timeout_s):
            timeout_s = gate_timeout_s
        ready = dict(self._epoll.poll(timeout_s))
        for fd, events in ready.items():
            if connection := self._by_fd.get(fd):
                self._handle_events(connection, events)
        gate = self._gate
        if gate is not None and (gate.fileno() in ready or gate_timeout_s is not None):
            self._admit(gate)
        return ready

    def _admit(self, gate: Gate) -> None:
        for sock, about in gate.admit():
            connection = self._by_fd[sock.fileno()] = Connection(sock, about)
            self._epoll.register(sock, select.EPOLLIN)
            self.connections.add(connection)
            self._handler.on_connect(connection)

    def send(self, connection: Connection, encoded: bytes) -> None:
        """Send a frame, or queue it. If that fails, a later `poll` disconnects the peer."""
        with self._send_lock:
            if connection not in self.connections:
                return
            connection.unsent.append(memoryview(encoded))
            try:
                if sum(map(len, connection.unsent)) > self._buffered_bytes_max:
                    raise ConnectionAbortedError("the peer is not reading")
                self._flush(connection)
            except OSError:
                _shut_down(connection)

    def hang_up(self, connection: Connection, patience_s: float) -> None:
        """Send what is queued, and then end the connection. A later `poll` calls `on_disconnect`.

        Unlike `send`, this waits for the peer. If sending one frame takes longer than `patience_s`,
        the rest of the queue is dropped. The send lock is held meanwhile, so a `send` on another
        thread waits too.
        """
        with self._send_lock:
            if connection not in self.connections:
                return
            with contextlib.suppress(OSError):
                for rest in connection.unsent:
                    connection.sock.settimeout(patience_s)
                    connection.sock.sendall(rest)
            _shut_down(connection)

    def disconnect(self, connection: Connection) -> None:
        """Close the connection and call `on_disconnect`, unless it is closed already."""
        with self._send_lock:
            if connection not in self.connections:
                return
            self.connections.remove(connection)
            del self._by_fd[connection.sock.fileno()]
            self._unregister(connection.sock)
            connection.sock.close()
        self._incomplete_bytes -= len(connection.received)
        self._handler.on_disconnect(connection)

    def fds(self) -> list[int]:
        """List all sockets for fork_guard.py, without taking a lock."""
        gate = self._gate
        peer_fds = [each.sock.fileno() for each in tuple(self.connections)]
        gate_fds = gate.fds() if gate is not None else []
        return gate_fds + [fd for fd in peer_fds if fd >= 0]

    def close_gate(self) -> None:
        """Stop listening. Existing connections stay open."""
        gate = self._gate
        if gate is not None:
            self._gate = None
            self._unregister(gate)
            gate.close()

    def close(self) -> None:
        for connection in tuple(self.connections):
            self.disconnect(connection)
        self.close_gate()
        self._epoll.close()

    def _unregister(self, endpoint: socket.socket | Gate) -> None:
        # In a forked child, fork_guard.py has put another file in the socket's place.
        with contextlib.suppress(OSError):
            self._epoll.unregister(endpoint)

    def _handle_events(self, connection: Connection, events: int) -> None:
        try:
            if events & select.EPOLLOUT:
                with self._send_lock:
                    self._flush(connection)
            # A read also finds out about an error or a hang-up.
            if events & ~select.EPOLLOUT:
                self._read(connection)
        except BlockingIOError:
            return
        except OSError as error:  # includes IllegalFrame
            connection.why_closed = str(error)
            self.disconnect(connection)

    def _read(self, connection: Connection) -> None:
        """Read what has come, and pass each complete message to the handler."""
        data = connection.sock.recv(_READ_BYTES)
        if not data:
            raise ConnectionResetError("its connection closed")
        if self._incomplete_bytes + len(data) > self._buffered_bytes_max:
            raise IllegalFrame("too many frames are incomplete")
        connection.received += data
        self._incomplete_bytes += len(data)
        while connection.received and connection in self.connections:
            length_before = len(connection.received)
            message = take_message(connection.received, self._decoder, self._frame_bytes_max)
            if message is None:
                return
            self._incomplete_bytes -= length_before - len(connection.received)
            self._handler.on_message(connection, message)

    def _flush(self, connection: Connection) -> None:
        """Send as much as the socket takes, and ask to be woken when it takes the rest."""
        with contextlib.suppress(BlockingIOError):
            while connection.unsent:
                sent = connection.sock.send(connection.unsent[0])
                rest = connection.unsent.popleft()[sent:]
                if rest:
                    connection.unsent.appendleft(rest)
        wanted_events = select.EPOLLIN | (select.EPOLLOUT if connection.unsent else 0)
        if connection.events != wanted_events:
            self._epoll.modify(connection.sock, wanted_events)
            connection.events = wanted_events


def _shut_down(connection: Connection) -> None:
    """Drop the send queue and shut the socket down.

    Only the polling thread may disconnect a peer. Its next `poll` reads the end of the stream from
    this socket, and then does so.
    """
    connection.unsent.clear()
    hang_up(connection.sock)
