"""Authenticates TCP connections between processes of a job: both ends prove that they know the job token.

    listener   nonce                    16 bytes
    caller     length, nonce, mac, about
    listener   mac, or zeros: refused   32 bytes

Both MACs cover the purpose of the connection, `about` (which quorum, which member) and both nonces. So recorded traffic
is useless on another connection, and a proof for one purpose or quorum does not count for another. The token is never
sent. Without a token the secret is empty, which `config` allows for loopback only.

Until a caller is authenticated the listener does not wait for it, and keeps at most 4 kB of what it sends. What follows
is plain TCP: docs/lighthouse.md says what that means.
"""

import contextlib
import errno
import hashlib
import hmac
import itertools
import os
import secrets
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field

NONCE_BYTES = 16
MAC_BYTES = 32
HELLO_BYTES_MAX = 4096
HANDSHAKE_S = 5.0  # the whole of it, from the accepted connection on
UNPROVEN_MAX = 64  # connections of a listener at a time
# When as many are there and others wait, the oldest gives way after so long. Half as long for each that was silent,
# down to the minimum, until one proves itself: a crowd of silent connections passes quickly, and members call again.
YIELD_S = 0.1
YIELD_S_MIN = 0.005
RETRY_S = 0.1  # when the process has no descriptors left
CALLS_MAX = 16  # of a caller whose connection is closed before the listener has answered
CALL_AGAIN_S = 0.02
LOOK_S = 0.005  # how soon `complete` notices that it is no longer wanted
KEEPALIVE_IDLE_S = 5
KEEPALIVE_INTERVAL_S = 2
KEEPALIVE_PROBES = 3
# Bytes that the other host has not acknowledged for so long: the path is gone.
USER_TIMEOUT_MS = 10_000

_LENGTH = struct.Struct(">H")
_REFUSED = bytes(MAC_BYTES)
_CALLER, _LISTENER = b"everstep caller", b"everstep listener"


class NotProven(ConnectionError):
    """The other end does not know our token, or is not the process that we meant."""


@dataclass(frozen=True, kw_only=True)
class Badge:
    """What a connection is for. Both ends must have the same; `about` is the caller's."""

    secret: bytes = field(repr=False)
    purpose: str
    about: bytes = b""

    def prove(self, side: bytes, about: bytes, *nonces: bytes) -> bytes:
        return sign(self.secret, side, self.purpose.encode(), about, *nonces)


def sign(secret: bytes, *parts: bytes) -> bytes:
    """HMAC-SHA256 over the parts. Each is length-prefixed: ("ab", "c") is not ("a", "bc")."""
    message = b"".join(len(part).to_bytes(8, "little") + part for part in parts)
    return hmac.digest(secret, message, hashlib.sha256)


def seal(secret: bytes, name: str, value: bytes) -> bytes:
    """`value`, with a proof that a member of the job said it under this name.

    Others may pass it on, but not change it.
    """
    return value + sign(secret, b"everstep sealed", name.encode(), value)


def unseal(secret: bytes, name: str, sealed: bytes) -> bytes:
    """The sealed value. Raises NotProven."""
    value = sealed[:-MAC_BYTES]
    if not hmac.compare_digest(sealed, seal(secret, name, value)):
        raise NotProven(f"{name} was not said by a member of this job")
    return value


# ---- the listener's side


@dataclass(eq=False)
class _Visitor:
    sock: socket.socket
    since: float
    nonce: bytes
    received: bytes = b""


class Gate:
    """A listener that lets only authenticated callers in. One thread uses it, and nothing blocks.

    Call `admit` when `fileno()` is readable, or after `next_s()`. `welcomes` gets what an authenticated connection is
    about, and may still refuse it. The gate owns `listener`.
    """

    def __init__(
        self,
        listener: socket.socket,
        badge: Badge,
        welcomes: Callable[[bytes], bool] = lambda _: True,
    ):
        self._listener = listener
        self._badge = badge
        self._welcomes = welcomes
        self._visitors: dict[int, _Visitor] = {}  # by descriptor, the oldest first
        self._yield_s = YIELD_S
        self._paused_until: float | None = None  # while there is no room for those who wait
        self._epoll = select.epoll()
        listener.setblocking(False)
        self._epoll.register(listener, select.EPOLLIN)

    def fileno(self) -> int:
        return self._epoll.fileno()

    def fds(self) -> list[int]:
        """All of its sockets, for the fork guard."""
        return [fd for fd in (self._listener.fileno(), *self._visitors) if fd >= 0]

    def next_s(self) -> float | None:
        """After how many seconds to call `admit` even if nothing arrives; None: never."""
        due = [] if self._paused_until is None else [self._paused_until]
        due += [
            oldest.since + HANDSHAKE_S for oldest in itertools.islice(self._visitors.values(), 1)
        ]
        return max(0.0, min(due) - time.monotonic()) if due else None

    def admit(self) -> Iterator[tuple[socket.socket, bytes]]:
        """Newly authenticated connections, which do not block, and what each is about. Take them all."""
        now = time.monotonic()
        for visitor in tuple(self._visitors.values()):
            if now < visitor.since + HANDSHAKE_S:
                break
            self._dismiss(visitor)
        self._accept(now)
        for fd, _ in self._epoll.poll(0):
            heard = self._visitors.get(fd)
            if heard is not None and (about := self._hear(heard)) is not None:
                self._yield_s = YIELD_S
                yield heard.sock, about

    def close(self) -> None:
        for visitor in tuple(self._visitors.values()):
            self._dismiss(visitor)
        self._listener.close()
        self._epoll.close()

    def _accept(self, now: float) -> None:
        pause_until = None
        for _ in range(UNPROVEN_MAX):
            oldest = (
                next(iter(self._visitors.values())) if len(self._visitors) >= UNPROVEN_MAX else None
            )
            if oldest is not None and now < oldest.since + self._yield_s:
                pause_until = oldest.since + self._yield_s
                break
            try:
                sock, _ = self._listener.accept()
            except (BlockingIOError, ConnectionError):  # nobody waits, or has gone again
                break
            except OSError:  # no descriptors left
                pause_until = now + RETRY_S
                break
            if oldest is not None:
                self._dismiss(oldest)
                self._yield_s = max(YIELD_S_MIN, self._yield_s / 2)
            self._greet(sock, now)
        if (pause_until is None) != (self._paused_until is None):
            self._epoll.modify(self._listener, select.EPOLLIN if pause_until is None else 0)
        self._paused_until = pause_until

    def _greet(self, sock: socket.socket, now: float) -> None:
        sock.setblocking(False)
        visitor = _Visitor(sock, now, secrets.token_bytes(NONCE_BYTES))
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.send(visitor.nonce)
        except OSError:
            sock.close()
            return
        self._visitors[sock.fileno()] = visitor
        self._epoll.register(sock, select.EPOLLIN)

    def _hear(self, visitor: _Visitor) -> bytes | None:
        """What the connection is about, once its caller is authenticated. Disconnects callers that fail."""
        try:
            data = visitor.sock.recv(_LENGTH.size + HELLO_BYTES_MAX - len(visitor.received))
            visitor.received += data
            about = self._judge(visitor)
            if data and about is None:
                return None
        except BlockingIOError:
            return None
        except OSError:
            about = None
        if about is None:
            self._dismiss(visitor)
            return None
        del self._visitors[visitor.sock.fileno()]
        self._epoll.unregister(visitor.sock)
        return about

    def _judge(self, visitor: _Visitor) -> bytes | None:
        """None if more data must come. Raises NotProven."""
        hello = visitor.received[_LENGTH.size :]
        if len(visitor.received) < _LENGTH.size:
            return None
        (length,) = _LENGTH.unpack_from(visitor.received)
        if not NONCE_BYTES + MAC_BYTES <= length <= HELLO_BYTES_MAX or len(hello) > length:
            raise NotProven("it does not speak this protocol")
        if len(hello) < length:
            return None
        nonce, mac, about = (
            hello[:NONCE_BYTES],
            hello[NONCE_BYTES:][:MAC_BYTES],
            hello[NONCE_BYTES + MAC_BYTES :],
        )
        expected = self._badge.prove(_CALLER, about, visitor.nonce, nonce)
        if not hmac.compare_digest(mac, expected) or not self._welcomes(about):
            visitor.sock.send(_REFUSED)
            raise NotProven("refused")
        visitor.sock.send(self._badge.prove(_LISTENER, about, visitor.nonce, nonce))
        return about

    def _dismiss(self, visitor: _Visitor) -> None:
        del self._visitors[visitor.sock.fileno()]
        visitor.sock.close()  # which takes it out of epoll


# ---- the caller's side


class Call:
    """A connection to a gate that is being made.

    Call `advance` until it returns True, waiting for `events` in between.

    `sock` does not block, and the user must close it in any case. If the gate closes the connection before it has
    answered, it is crowded, and the connection is made again.
    """

    def __init__(self, address: tuple[str, int], badge: Badge) -> None:
        """Looks up the host name, which may block. Raises OSError."""
        try:
            family, _, _, _, target = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
        except UnicodeError as error:
            raise OSError(f"{address[0]!r} is no name of a host") from error
        self._family, self._target = family, target
        self._badge = badge
        self._calls = 0
        self._again_at = 0.0
        self._connect()

    @property
    def events(self) -> int:
        return select.POLLOUT if self._is_connecting else select.POLLIN

    def fileno(self) -> int:
        return self.sock.fileno()

    def close(self) -> None:
        self.sock.close()

    def advance(self) -> bool:
        """Whether both ends are authenticated. Raises OSError, or NotProven if one end is not."""
        if self._again_at:
            if time.monotonic() < self._again_at:
                return False
            self._connect()
        try:
            return self._go_on()
        except BlockingIOError:
            return False
        except (ConnectionResetError, BrokenPipeError):
            if self._calls >= CALLS_MAX:
                raise
        self.sock.close()
        self._again_at = time.monotonic() + CALL_AGAIN_S * (self._calls - 1)
        return False

    def _connect(self) -> None:
        self._calls += 1
        self._again_at = 0.0
        self._received = b""
        self._expected = b""
        self._is_connecting = True
        self.sock = socket.socket(self._family, socket.SOCK_STREAM)
        self.sock.setblocking(False)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._error = self.sock.connect_ex(self._target)

    def _go_on(self) -> bool:
        if self._is_connecting:
            if self._error == errno.EINPROGRESS:
                if not wait_for([self], 0.0):
                    return False
                self._error = self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if self._error:
                raise OSError(self._error, os.strerror(self._error))
            self._is_connecting = False
        if not self._expected:
            self._read(NONCE_BYTES)
            badge, theirs, mine = self._badge, self._received, secrets.token_bytes(NONCE_BYTES)
            hello = mine + badge.prove(_CALLER, badge.about, theirs, mine) + badge.about
            self.sock.send(_LENGTH.pack(len(hello)) + hello)  # it fits: nothing was sent before
            self._expected, self._received = badge.prove(_LISTENER, badge.about, theirs, mine), b""
        self._read(MAC_BYTES)
        if self._received == _REFUSED:
            raise NotProven(
                "the other end refuses: it has another job token, or expects somebody else"
            )
        if not hmac.compare_digest(self._received, self._expected):
            raise NotProven("the other end did not prove that it knows the job token")
        return True

    def _read(self, count: int) -> None:
        """Raises BlockingIOError while there is less."""
        while len(self._received) < count:
            more = self.sock.recv(count - len(self._received))
            if not more:
                raise ConnectionResetError(
                    "the other end closed the connection within the handshake"
                )
            self._received += more


def complete(
    call: Call, deadline: float, check: Callable[[], None] = lambda: None
) -> socket.socket:
    """Wait for a call. Returns its connection, which does not block. Raises OSError, or TimeoutError at `deadline`.

    `check` is called every few milliseconds. It may raise an exception to end the wait.
    """
    try:
        while not call.advance():
            check()
            if time.monotonic() >= deadline:
                raise TimeoutError("no answer in time")
            wait_for([call], LOOK_S)
    except BaseException:
        call.close()
        raise
    return call.sock


def wait_for(these: Sequence[Call | Gate], timeout_s: float) -> bool:
    """Wait until one of them has something to do. Returns False after the timeout."""
    poll = select.poll()  # select() knows no descriptor above 1023
    for one in these:
        if one.fileno() >= 0:
            poll.register(one, one.events if isinstance(one, Call) else select.POLLIN)
    return bool(poll.poll(timeout_s * 1e3))


def tune(sock: socket.socket | None) -> int:
    """Send small frames at once, and let the kernel notice a dead path. Returns the descriptor, -1 when it is gone.

    `sock` is what asyncio calls a transport's extra info "socket".
    """
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return -1
    with contextlib.suppress(OSError):  # the other end may have reset the connection already
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_MS)
    return sock.fileno()
