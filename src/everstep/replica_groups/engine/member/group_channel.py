"""The connections between a replica group's leader and its followers.

Each follower has one connection, which is never reopened. First both ends prove that they know the
group's key (net/peer_auth.py). The key consists of the job token and a secret that the leader has
published with its address. Then the ends exchange the messages of core/member/group_messages.py in
frames (net/frames.py). The leader serves its connections with net/frame_server.py.

When a connection ends, the rank at its other end counts as dead, and the handler is told once.
"""

import contextlib
import select
import socket
import threading
import time
from collections.abc import Callable
from typing import Protocol

import msgspec

from everstep import __version__
from everstep.core.member.group_messages import RankBeat, ToFollower, ToLeader
from everstep.core.types import joined
from everstep.net import fork_guard
from everstep.net.call import Call, complete
from everstep.net.frame_server import Connection, FrameServer
from everstep.net.frames import frame, read_exactly, read_message
from everstep.net.gate import Gate
from everstep.net.peer_auth import HANDSHAKE_S, PeerCredentials
from everstep.net.sockets import hang_up
from everstep.net.threads import start_daemon

FRAME_BYTES_MAX = 16 * 1024 * 1024
PURPOSE = "replica group"
RETRY_PAUSE_S = 0.05
JOIN_TIMEOUT_S = 5.0
# A follower's timeout for sending a message, or for receiving the rest of one that has begun. A
# leader that closes the channel also waits this long for a follower to read its last messages.
IO_TIMEOUT_S = 2.0
# Until all followers have connected, the leader's thread checks at this interval whether to end.
POLL_INTERVAL_S = 0.2


class Introduction(msgspec.Struct, frozen=True):
    """What a follower sends when it connects."""

    rank: int
    # The name that `everstep run` has given the follower's process, or "" without `everstep run`.
    worker: str = ""
    # This is the release of Everstep that the follower runs.
    release: str = ""
    backend: str = ""  # "gloo" or "nccl"


class _ChannelThread:
    """The thread that runs one end of the channel.

    From `start` to `join`, it also makes every forked child release this end's sockets
    (net/fork_guard.py). Otherwise a child, such as a DataLoader worker, would keep the connection
    open after this process has died, and the other end would not notice the death.
    """

    def __init__(self) -> None:
        self._thread: threading.Thread | None = None
        self._unguard: Callable[[], None] | None = None

    def start(self, run: Callable[[], None], fds: Callable[[], list[int]]) -> None:
        self._unguard = fork_guard.guard(fds)
        self._thread = start_daemon("everstep-group", run)

    def join(self) -> None:
        # Any thread may close the channel, and its own thread cannot join itself.
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(JOIN_TIMEOUT_S)
        if self._unguard is not None:
            self._unguard()


_to_follower_decoder: msgspec.msgpack.Decoder[ToFollower] = msgspec.msgpack.Decoder(ToFollower)


class FollowerHandler(Protocol):
    """The user of a follower's connection. Its methods are called on the channel's thread."""

    def beat(self) -> tuple[RankBeat, float]:
        """Return the next heartbeat, and after how many seconds to ask for another."""
        ...

    def on_leader(self, message: ToFollower) -> None: ...

    def on_leader_lost(self, detail: str) -> None: ...


class GroupClient:
    """A follower's connection to its leader. Any thread may call `send` and `close`."""

    def __init__(
        self, rank: int, handler: FollowerHandler, worker: str = "", backend: str = ""
    ) -> None:
        self._rank = rank
        self._worker = worker
        self._backend = backend
        self._handler = handler
        # The lock guards the socket, which is None before and after the connection.
        self._lock = threading.Lock()
        self._sock: socket.socket | None = None
        self._is_closing = False
        self._thread = _ChannelThread()

    def connect(self, locate: Callable[[], tuple[str, int, bytes]], timeout_s: float) -> None:
        """Connect to the leader, and start the channel's thread.

        `locate` returns the leader's host and port, and the group's key. It is called before each
        try, since at first it may return the address of the leader of an earlier start.

        Raises OSError if no try succeeds within `timeout_s`.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                sock = self._connect_once(*locate(), deadline)
                with self._lock:
                    self._sock = sock
                break
            except OSError:
                if time.monotonic() + RETRY_PAUSE_S >= deadline:
                    raise
                time.sleep(RETRY_PAUSE_S)
        self._thread.start(lambda: self._run(sock), self._fds)

    def send(self, message: ToLeader) -> None:
        """Send the message, if the leader is connected."""
        encoded = frame(message)
        with self._lock:
            if self._sock is not None:
                try:
                    self._sock.sendall(encoded)
                except OSError:
                    # The channel's thread then finds the connection ended, and tells the handler.
                    hang_up(self._sock)

    def close(self) -> None:
        """Close the connection. What was sent still arrives. A second call does nothing."""
        self._is_closing = True
        with self._lock:
            if self._sock is not None:
                hang_up(self._sock)
        self._thread.join()

    def _fds(self) -> list[int]:
        """List the socket that a forked child must release (net/fork_guard.py). Takes no lock."""
        sock = self._sock
        fd = sock.fileno() if sock is not None else -1
        return [fd] if fd >= 0 else []

    def _connect_once(self, host: str, port: int, key: bytes, deadline: float) -> socket.socket:
        about = msgspec.msgpack.encode(
            Introduction(self._rank, self._worker, __version__, self._backend)
        )
        # A try gets at least RETRY_PAUSE_S, even at the deadline. It gets at most HANDSHAKE_S,
        # because this address may be outdated, and only the next try calls `locate` again.
        now = time.monotonic()
        try_deadline = min(max(deadline, now + RETRY_PAUSE_S), now + HANDSHAKE_S)
        credentials = PeerCredentials(secret=key, purpose=PURPOSE, about=about)
        sock = complete(Call((host, port), credentials), try_deadline)
        sock.settimeout(IO_TIMEOUT_S)
        return sock

    # ---- the channel's thread

    def _run(self, sock: socket.socket) -> None:
        """Send heartbeats and pass on the leader's messages, until the connection ends."""
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        next_beat_at = 0.0
        detail = ""
        try:
            while True:
                now = time.monotonic()
                if now >= next_beat_at:
                    beat, after_s = self._handler.beat()
                    next_beat_at = now + after_s
                    self.send(beat)
                timeout_ms = max(0.0, next_beat_at - now) * 1e3 + 1
                if poll.poll(timeout_ms):
                    self._handler.on_leader(_receive(sock))
        except OSError as error:
            detail = str(error)
        with self._lock:
            self._sock = None
            sock.close()
        if not self._is_closing:
            self._handler.on_leader_lost(detail)


def _receive(sock: socket.socket) -> ToFollower:
    """Read the next message from a readable socket. Raise OSError if there is no legal one."""
    return read_message(
        lambda count: read_exactly(sock, count), _to_follower_decoder, FRAME_BYTES_MAX
    )


_to_leader_decoder: msgspec.msgpack.Decoder[ToLeader] = msgspec.msgpack.Decoder(ToLeader)
_introduction_decoder = msgspec.msgpack.Decoder(Introduction)


class LeaderHandler(Protocol):
    """The user of the leader's connections. Its methods are called on the channel's thread."""

    def on_rank(self, rank: int, message: ToLeader) -> None: ...

    def on_rank_lost(self, rank: int, detail: str) -> None: ...


class GroupServer:
    """The leader's connections to all its followers. Any thread may call `send` and `close`."""

    def __init__(self, size: int, key: bytes, handler: LeaderHandler) -> None:
        self._size = size
        self._key = key
        self._handler = handler
        self._server: FrameServer[ToLeader] | None = None
        self._rank_of_connection: dict[Connection, int] = {}
        # The name of each follower's process, by rank.
        self._workers: dict[int, str] = {}
        # The releases of Everstep that the followers run.
        self.releases: set[str] = set()
        # The backend of each follower, by rank.
        self.backends: dict[int, str] = {}
        self._all_connected = threading.Event()
        self._is_closing = False
        self._thread = _ChannelThread()

    def listen(self, host: str) -> str:
        """Start to listen, and return `host:port`."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, 0), family=family, backlog=self._size)
        # The gate accepts connections, and lets in only awaited followers that know the key.
        gate = Gate(
            listener, PeerCredentials(secret=self._key, purpose=PURPOSE), self._is_awaited_follower
        )
        server = self._server = FrameServer(gate, self, _to_leader_decoder, FRAME_BYTES_MAX)
        # Read the address first: the thread closes the listener once all followers have connected.
        address = joined(listener.getsockname()[:2])
        self._thread.start(lambda: self._run(server), server.fds)
        return address

    def wait_complete(self, timeout_s: float) -> list[int]:
        """Wait for all followers, and return the ranks that have not come in time."""
        self._all_connected.wait(timeout_s)
        connected = set(self._rank_of_connection.values())
        return [rank for rank in range(1, self._size) if rank not in connected]

    def workers(self) -> tuple[str, ...]:
        """Return the name that `everstep run` has given each follower's process, in rank order."""
        return tuple(self._workers.get(rank, "") for rank in range(1, self._size))

    def send(self, message: ToFollower) -> None:
        """Send the message to every follower that is connected, without blocking."""
        if self._server is not None:
            encoded = frame(message)
            for connection in tuple(self._rank_of_connection):
                self._server.send(connection, encoded)

    def close(self) -> None:
        """Close all connections. What was sent still arrives. A second call does nothing."""
        self._is_closing = True
        if self._server is not None:
            for connection in tuple(self._rank_of_connection):
                self._server.hang_up(connection, IO_TIMEOUT_S)
        self._thread.join()

    # ---- the channel's thread

    def _run(self, server: FrameServer[ToLeader]) -> None:
        """Accept followers until all have come, and serve them until no connection is left."""
        follower_count = self._size - 1
        while not self._is_closing and len(self._rank_of_connection) < follower_count:
            server.poll(POLL_INTERVAL_S)
        server.close_gate()
        if not self._is_closing:
            self._all_connected.set()
        # After `close`, the connections end one by one as their queues are sent.
        while self._rank_of_connection:
            server.poll(None)
        server.close()

    def _is_awaited_follower(self, about: bytes) -> bool:
        """Return whether the caller introduces itself as a follower that is not connected."""
        with contextlib.suppress(msgspec.MsgspecError):
            rank = _introduction_decoder.decode(about).rank
            return 0 < rank < self._size and rank not in self._rank_of_connection.values()
        return False

    # ---- what the FrameServer calls, on the channel's thread

    def on_connect(self, connection: Connection) -> None:
        introduction = _introduction_decoder.decode(connection.about)
        self._workers[introduction.rank] = introduction.worker
        self.releases.add(introduction.release)
        self.backends[introduction.rank] = introduction.backend
        self._rank_of_connection[connection] = introduction.rank
        if self._is_closing:
            # `close` may have missed this connection, if it ran before the line above.
            hang_up(connection.sock)

    def on_message(self, connection: Connection, message: ToLeader) -> None:
        self._handler.on_rank(self._rank_of_connection[connection], message)

    def on_disconnect(self, connection: Connection) -> None:
        rank = self._rank_of_connection.pop(connection)
        if not self._is_closing:
            self._handler.on_rank_lost(rank, connection.why_closed)
