"""The connections between a replica group's leader and its followers.

Each follower has one connection, which is never reopened. First both ends prove that they know the
group's key (net/peer_auth.py). The key consists of the job token and a secret that the leader has
published with its address. Then they send the messages of core/member/replica_events.py in frames
(net/frames.py). The leader does not use net/frame_server.py, since any thread may send here.

When a connection ends, the rank at its other end has ended. This is reported once.
"""

import contextlib
import select
import selectors
import socket
import threading
import time
from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

import msgspec

from everstep import __version__
from everstep.core.member.replica_events import RankBeat, ToFollower, ToLeader
from everstep.net import fork_guard
from everstep.net.frames import frame, read_exactly, read_message
from everstep.net.peer_auth import HANDSHAKE_S, Badge, Call, Gate, complete

FRAME_BYTES_MAX = 16 * 1024 * 1024
PURPOSE = "replica group"
_MessageT = TypeVar("_MessageT")
RETRY_S = 0.05
CLOSE_S = 5.0
# A rank is cut off if it reads nothing for so long, or leaves a message half sent.
STALL_S = 2.0
# Until all followers have come, the leader's thread looks so often whether it is to end.
LOOK_S = 0.2


class Introduction(msgspec.Struct, frozen=True):
    """What a follower says when it connects."""

    rank: int
    # This is the agent's name for the follower's process. It is empty without an agent.
    worker: str = ""
    # This is the release of Everstep that the follower runs.
    release: str = ""


def _receive(sock: socket.socket, decoder: "msgspec.msgpack.Decoder[_MessageT]") -> _MessageT:
    """Read the next message from a readable socket. Raise OSError if there is no legal one."""
    return read_message(lambda count: read_exactly(sock, count), decoder, FRAME_BYTES_MAX)


def _send(sock: socket.socket, encoded: bytes) -> None:
    try:
        sock.sendall(encoded)
    except OSError:
        _cut(sock)


def _cut(sock: socket.socket) -> None:
    """Shut the connection down. The channel's thread then sees its end, and reports that."""
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


class _Channel(Generic[_MessageT]):
    """What the leader's end and a follower's end have in common.

    Any thread may call `send`. Any thread but the channel's own may call `close`.
    """

    def __init__(self) -> None:
        # The lock guards the connections, which are listed by the rank at their other end.
        self._lock = threading.Lock()
        self._socks: dict[int, socket.socket] = {}
        self._is_closing = False
        self._thread: threading.Thread | None = None
        self._unguard: Callable[[], None] | None = None

    def send(self, message: _MessageT) -> None:
        """Send the message to every rank that is connected."""
        encoded = frame(message)
        with self._lock:
            for sock in self._socks.values():
                _send(sock, encoded)

    def close(self) -> None:
        """Close all connections. What was sent still arrives. A second call does nothing."""
        self._is_closing = True
        with self._lock:
            for sock in self._socks.values():
                _cut(sock)
        if self._thread is not None and self._thread is not threading.current_thread():
            self._thread.join(CLOSE_S)
        if self._unguard is not None:
            self._unguard()

    def _start(self, run: Callable[[], None]) -> None:
        self._unguard = fork_guard.guard(self._fds)
        thread = threading.Thread(target=run, name="everstep-group", daemon=True)
        thread.start()
        self._thread = thread

    def _fds(self) -> list[int]:
        """List the sockets for the fork guard, without taking a lock."""
        return [fd for sock in tuple(self._socks.values()) if (fd := sock.fileno()) >= 0]


_to_follower: msgspec.msgpack.Decoder[ToFollower] = msgspec.msgpack.Decoder(ToFollower)


class FollowerHandler(Protocol):
    """The user of a follower's connection. Its methods are called on the channel's thread."""

    def beat(self) -> tuple[RankBeat, float]:
        """Return the next heartbeat, and after how many seconds to ask for another."""
        ...

    def on_leader(self, message: ToFollower) -> None: ...

    def on_leader_lost(self, detail: str) -> None: ...


class GroupClient(_Channel[ToLeader]):
    """A follower's connection to its leader."""

    def __init__(self, rank: int, handler: FollowerHandler, worker: str = "") -> None:
        super().__init__()
        self._rank = rank
        self._worker = worker
        self._handler = handler

    def connect(self, locate: Callable[[], tuple[str, int, bytes]], timeout_s: float) -> None:
        """Connect to the leader, and start the channel's thread.

        `locate` returns the leader's host and port, and the group's key. Raise OSError if the
        leader does not come in time.
        """
        deadline = time.monotonic() + timeout_s
        while True:
            try:
                sock = self._call(*locate(), deadline)
                with self._lock:
                    self._socks[0] = sock
                break
            except OSError:
                if time.monotonic() + RETRY_S >= deadline:
                    raise
                time.sleep(RETRY_S)
        self._start(self._run)

    def _call(self, host: str, port: int, key: bytes, deadline: float) -> socket.socket:
        about = msgspec.msgpack.encode(Introduction(self._rank, self._worker, __version__))
        # A call gets a little time even at the deadline. It never gets much, because a new leader
        # may listen elsewhere by now.
        now = time.monotonic()
        until = min(max(deadline, now + RETRY_S), now + HANDSHAKE_S)
        badge = Badge(secret=key, purpose=PURPOSE, about=about)
        sock = complete(Call((host, port), badge), until)
        sock.settimeout(STALL_S)
        return sock

    # ---- the channel's thread

    def _run(self) -> None:
        """Send heartbeats and pass on the leader's messages, until the connection ends."""
        sock = self._socks[0]
        poll = select.poll()
        poll.register(sock, select.POLLIN)
        beat_at = 0.0
        detail = ""
        try:
            while True:
                now = time.monotonic()
                if now >= beat_at:
                    beat, after_s = self._handler.beat()
                    beat_at = now + after_s
                    self.send(beat)
                if poll.poll(max(0.0, beat_at - now) * 1e3 + 1):
                    self._handler.on_leader(_receive(sock, _to_follower))
        except OSError as error:
            detail = str(error)
        with self._lock:
            self._socks.pop(0).close()
        if not self._is_closing:
            self._handler.on_leader_lost(detail)


_to_leader: msgspec.msgpack.Decoder[ToLeader] = msgspec.msgpack.Decoder(ToLeader)
_introductions = msgspec.msgpack.Decoder(Introduction)


class LeaderHandler(Protocol):
    """The user of the leader's connections. Its methods are called on the channel's thread."""

    def on_rank(self, rank: int, message: ToLeader) -> None: ...

    def on_rank_lost(self, rank: int, detail: str) -> None: ...


class GroupServer(_Channel[ToFollower]):
    """The leader's connections to all its followers."""

    def __init__(self, size: int, key: bytes, handler: LeaderHandler) -> None:
        super().__init__()
        self._size = size
        self._key = key
        self._handler = handler
        # The gate is open until all followers have come.
        self._gate: Gate | None = None
        self._selector = selectors.DefaultSelector()
        self._workers: dict[int, str] = {}
        # The releases of Everstep that the followers run.
        self.releases: set[str] = set()
        self._complete = threading.Event()

    def listen(self, host: str, port: int = 0) -> str:
        """Start to listen, and return `host:port`."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, port), family=family, backlog=self._size)
        self._gate = Gate(listener, Badge(secret=self._key, purpose=PURPOSE), self._is_missing)
        self._selector.register(self._gate, selectors.EVENT_READ)
        # The address is read first, since the thread closes the listener when all have come.
        bound = listener.getsockname()
        self._start(self._run)
        return f"[{bound[0]}]:{bound[1]}" if family == socket.AF_INET6 else f"{bound[0]}:{bound[1]}"

    def wait_complete(self, timeout_s: float) -> list[int]:
        """Wait for all followers, and return the ranks that have not come in time."""
        self._complete.wait(timeout_s)
        return [rank for rank in range(1, self._size) if rank not in self._socks]

    def workers(self) -> tuple[str, ...]:
        """Return the names that the agents have for the followers' processes, by rank."""
        return tuple(self._workers.get(rank, "") for rank in range(1, self._size))

    # ---- the channel's thread

    def _run(self) -> None:
        while not self._is_closing and (self._gate is not None or self._socks):
            wait_s = None
            if self._gate is not None:
                wait_s = min(LOOK_S, self._gate.next_s() or LOOK_S)
            ready = self._selector.select(wait_s)
            if self._gate is not None:
                self._admit(self._gate)
            for key, _ in ready:
                if key.data is not None:
                    self._serve(key.data)
        for sock in self._socks.values():
            sock.close()
        if self._gate is not None:
            self._gate.close()
        self._selector.close()

    def _serve(self, rank: int) -> None:
        sock = self._socks[rank]
        try:
            message = _receive(sock, _to_leader)
        except OSError as error:
            self._selector.unregister(sock)
            with self._lock:
                self._socks.pop(rank).close()
            if not self._is_closing:
                self._handler.on_rank_lost(rank, str(error))
        else:
            self._handler.on_rank(rank, message)

    def _is_missing(self, about: bytes) -> bool:
        """Return whether the caller introduces itself as a follower that is not connected."""
        with contextlib.suppress(msgspec.MsgspecError):
            rank = _introductions.decode(about).rank
            return 0 < rank < self._size and rank not in self._socks
        return False

    def _admit(self, gate: Gate) -> None:
        for sock, about in gate.admit():
            sock.settimeout(STALL_S)
            said = _introductions.decode(about)
            self._workers[said.rank] = said.worker
            self.releases.add(said.release)
            self._selector.register(sock, selectors.EVENT_READ, said.rank)
            with self._lock:
                self._socks[said.rank] = sock
        if len(self._socks) == self._size - 1:
            self._selector.unregister(gate)
            self._gate = None
            gate.close()
            self._complete.set()

    def _fds(self) -> list[int]:
        gate = self._gate
        return super()._fds() + (gate.fds() if gate is not None else [])
