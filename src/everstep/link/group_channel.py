"""The connections between a replica group's leader and its followers. Each follower has one, which is never reopened.

Frames are a length (4 bytes, big endian) and a MessagePack value of core/member/replica_events.py. First both ends
prove (peer_auth.py) that they know the group's key: the job token and a secret that the leader published with its
address.

When a connection ends, the rank at its other end has ended. This is reported once.
"""

import contextlib
import select
import selectors
import socket
import struct
import threading
import time
from collections.abc import Callable
from typing import Generic, Protocol, TypeVar

import msgspec

from everstep import __version__
from everstep.core.member.replica_events import RankBeat, ToFollower, ToLeader
from everstep.net import fork_guard
from everstep.net.peer_auth import HANDSHAKE_S, Badge, Call, Gate, complete

FRAME_BYTES_MAX = 16 * 1024 * 1024
PURPOSE = "replica group"
_LENGTH = struct.Struct(">I")
_MessageT = TypeVar("_MessageT")
_encode = msgspec.msgpack.Encoder().encode
RETRY_S = 0.05
CLOSE_S = 5.0
STALL_S = 2.0  # who takes nothing, or sends half a message, for so long is cut off
LOOK_S = 0.2  # how often the leader looks whether it is closing, until all have come


class Introduction(msgspec.Struct, frozen=True):
    """What a follower says when it connects."""

    rank: int
    worker: str = ""  # the process, as its agent names it; "": no agent
    release: str = ""  # of Everstep


def frame(message: object) -> bytes:
    payload = _encode(message)
    return _LENGTH.pack(len(payload)) + payload


def _receive(sock: socket.socket, decoder: "msgspec.msgpack.Decoder[_MessageT]") -> _MessageT:
    """The next message of a socket that has something to read. Raises OSError and MsgspecError."""
    (length,) = _LENGTH.unpack(_read(sock, _LENGTH.size))
    if length > FRAME_BYTES_MAX:
        raise ConnectionError(f"a frame of {length} bytes")
    return decoder.decode(_read(sock, length))


def _read(sock: socket.socket, size: int) -> bytes:
    data = b""
    while len(data) < size:
        more = sock.recv(size - len(data))
        if not more:
            raise ConnectionResetError("its connection closed")
        data += more
    return data


def _send(sock: socket.socket, encoded: bytes) -> None:
    try:
        sock.sendall(encoded)
    except OSError:
        _cut(sock)


def _cut(sock: socket.socket) -> None:
    """The channel's thread sees the end of it."""
    with contextlib.suppress(OSError):
        sock.shutdown(socket.SHUT_RDWR)


class _Channel(Generic[_MessageT]):
    """What both ends have. Call `send` from any thread, and `close` from any but the channel's own."""

    def __init__(self) -> None:
        self._lock = threading.Lock()  # guards the connections
        self._socks: dict[int, socket.socket] = {}  # by the rank at the other end
        self._is_closing = False
        self._thread: threading.Thread | None = None
        self._unguard: Callable[[], None] | None = None

    def send(self, message: _MessageT) -> None:
        """To every rank that is connected."""
        encoded = frame(message)
        with self._lock:
            for sock in self._socks.values():
                _send(sock, encoded)

    def close(self) -> None:
        """Close all connections. What was sent still arrives. Idempotent."""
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
        """For the fork guard; takes no lock."""
        return [fd for sock in tuple(self._socks.values()) if (fd := sock.fileno()) >= 0]


_to_follower: msgspec.msgpack.Decoder[ToFollower] = msgspec.msgpack.Decoder(ToFollower)


class FollowerHandler(Protocol):
    """The user of a follower's connection. Called on the channel's thread."""

    def beat(self) -> tuple[RankBeat, float]:
        """The next heartbeat, and after how many seconds to ask for another."""
        ...

    def on_leader(self, message: ToFollower) -> None: ...

    def on_leader_lost(self, detail: str) -> None: ...


class GroupClient(_Channel[ToLeader]):
    """A follower's end."""

    def __init__(self, rank: int, handler: FollowerHandler, worker: str = "") -> None:
        super().__init__()
        self._rank = rank
        self._worker = worker
        self._handler = handler

    def connect(self, locate: Callable[[], tuple[str, int, bytes]], timeout_s: float) -> None:
        """`locate` returns the leader's address and the group's key.

        Raises OSError if the leader does not come in time.
        """
        deadline = time.monotonic() + timeout_s
        pause = threading.Event()
        while True:
            try:
                host, port, key = locate()
                about = msgspec.msgpack.encode(Introduction(self._rank, self._worker, __version__))
                # a short attempt at least, and none without end: a new leader may be elsewhere
                now = time.monotonic()
                until = min(max(deadline, now + RETRY_S), now + HANDSHAKE_S)
                badge = Badge(secret=key, purpose=PURPOSE, about=about)
                sock = complete(Call((host, port), badge), until)
                sock.settimeout(STALL_S)
                with self._lock:
                    self._socks[0] = sock
                break
            except OSError:
                if time.monotonic() + RETRY_S >= deadline:
                    raise
                pause.wait(RETRY_S)
        self._start(self._run)

    # ---- the channel's thread

    def _run(self) -> None:
        sock, poll = self._socks[0], select.poll()
        poll.register(sock, select.POLLIN)
        beat_at, detail = 0.0, ""
        try:
            while True:
                now = time.monotonic()
                if now >= beat_at:
                    beat, after_s = self._handler.beat()
                    beat_at = now + after_s
                    self.send(beat)
                if poll.poll(max(0.0, beat_at - now) * 1e3 + 1):
                    self._handler.on_leader(_receive(sock, _to_follower))
        except (OSError, msgspec.MsgspecError) as error:
            detail = str(error)
        with self._lock:
            self._socks.pop(0).close()
        if not self._is_closing:
            self._handler.on_leader_lost(detail)


_to_leader: msgspec.msgpack.Decoder[ToLeader] = msgspec.msgpack.Decoder(ToLeader)
_introductions = msgspec.msgpack.Decoder(Introduction)


class LeaderHandler(Protocol):
    """The user of the leader's connections. Called on the channel's thread."""

    def on_rank(self, rank: int, message: ToLeader) -> None: ...

    def on_rank_lost(self, rank: int, detail: str) -> None: ...


class GroupServer(_Channel[ToFollower]):
    """The leader's end."""

    def __init__(self, size: int, key: bytes, handler: LeaderHandler) -> None:
        super().__init__()
        self._size = size
        self._key = key
        self._handler = handler
        self._gate: Gate | None = None  # until all have come
        self._selector = selectors.DefaultSelector()
        self._workers: dict[int, str] = {}
        # The releases of Everstep that the followers run.
        self.releases: set[str] = set()
        self._complete = threading.Event()

    def listen(self, host: str, port: int = 0) -> str:
        """Start to listen. Returns `host:port`."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, port), family=family, backlog=self._size)
        self._gate = Gate(listener, Badge(secret=self._key, purpose=PURPOSE), self._is_missing)
        self._selector.register(self._gate, selectors.EVENT_READ)
        # before the thread starts, which closes it when all have come
        bound = listener.getsockname()
        self._start(self._run)
        return f"[{bound[0]}]:{bound[1]}" if family == socket.AF_INET6 else f"{bound[0]}:{bound[1]}"

    def wait_complete(self, timeout_s: float) -> list[int]:
        """Wait for all followers. Returns the ranks that have not come in time."""
        self._complete.wait(timeout_s)
        return [rank for rank in range(1, self._size) if rank not in self._socks]

    def workers(self) -> tuple[str, ...]:
        """The followers' processes, by rank, with the names that their agents use."""
        return tuple(self._workers.get(rank, "") for rank in range(1, self._size))

    # ---- the channel's thread

    def _run(self) -> None:
        while not self._is_closing and (self._gate is not None or self._socks):
            next_s = self._gate.next_s() if self._gate is not None else None
            ready = self._selector.select(
                min(LOOK_S, next_s or LOOK_S) if self._gate is not None else None
            )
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
        except (OSError, msgspec.MsgspecError) as error:
            self._selector.unregister(sock)
            with self._lock:
                self._socks.pop(rank).close()
            if not self._is_closing:
                self._handler.on_rank_lost(rank, str(error))
        else:
            self._handler.on_rank(rank, message)

    def _is_missing(self, about: bytes) -> bool:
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
