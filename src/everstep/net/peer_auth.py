"""Authenticates the TCP connections of a job: both ends prove that they know the job token.

The *job token* is a secret that all of a job's processes share. The listener (the server) uses a
`Gate`, and the caller (the client) uses a `Call`. Their handshake has three messages:

    listener   its nonce                                       16 bytes
    caller     the hello: length, its nonce, MAC and `about`   up to 4 kB
    listener   MAC, or zeros if it refuses                     32 bytes

`about` is a label by which the caller identifies itself, such as its quorum and its member id.

Both MACs cover the purpose of the connection, `about` and both nonces.
So recorded traffic is useless on another connection, and a proof for one purpose or quorum does not
count for another. The token is never sent. Without a token the secret is empty, which
settings/config.py allows for loopback only.

The listener never blocks on an unauthenticated caller, and keeps at most 4 kB of what that caller
sends. After the handshake the traffic is plain TCP. docs/lighthouse.md explains the consequences.

This file also has `seal` and `unseal`, which sign single values, and `tune` for socket options.
"""

import contextlib
import errno
import hashlib
import hmac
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
# The timeout of the whole handshake, counted from when the connection is accepted.
HANDSHAKE_S = 5.0
# The maximum number of pending connections, whose callers are not authenticated yet.
UNPROVEN_MAX = 64
# When UNPROVEN_MAX connections are pending, a new one replaces the oldest, provided that the oldest
# has had a grace period of YIELD_S. Each replacement halves the grace period, down to YIELD_S_MIN,
# and a successful handshake resets it. So a flood of silent connections is cleared quickly. A real
# caller that was dropped connects again.
YIELD_S = 0.1
YIELD_S_MIN = 0.005
# The listener's pause when the process has no descriptors left.
RETRY_S = 0.1

# A caller connects up to CALLS_MAX times if the listener closes the connection without an answer.
# Each pause between two tries is longer than the last by CALL_AGAIN_S.
CALLS_MAX = 16
CALL_AGAIN_S = 0.02
# The interval at which `complete` calls its `check`.
LOOK_S = 0.005

KEEPALIVE_IDLE_S = 5
KEEPALIVE_INTERVAL_S = 2
KEEPALIVE_PROBES = 3
# The connection fails if sent bytes are not acknowledged within this time.
USER_TIMEOUT_MS = 10_000

_LENGTH = struct.Struct(">H")
_REFUSED = bytes(MAC_BYTES)
# Each side's MAC also covers its role, so that neither side can pass by echoing the other's MAC.
_CALLER = b"everstep caller"
_LISTENER = b"everstep listener"


class NotProven(ConnectionError):
    """The other end does not know our token, or is not the process that we meant."""


@dataclass(frozen=True, kw_only=True)
class Badge:
    """The credentials of one end of a connection.

    Both ends must have the same `secret` and `purpose`. Only the caller sets `about`, which tells
    the listener who calls and for what.
    """

    secret: bytes = field(repr=False)
    purpose: str
    about: bytes = b""

    def prove(self, side: bytes, about: bytes, *nonces: bytes) -> bytes:
        return sign(self.secret, side, self.purpose.encode(), about, *nonces)


def sign(secret: bytes, *parts: bytes) -> bytes:
    """Return the HMAC-SHA256 of the parts.

    Each part is prefixed with its length, so ("ab", "c") is not the same as ("a", "bc").
    """
    message = b"".join(len(part).to_bytes(8, "little") + part for part in parts)
    return hmac.digest(secret, message, hashlib.sha256)


def seal(secret: bytes, name: str, value: bytes) -> bytes:
    """Return `value` with a MAC appended that covers both the value and its `name`.

    Anybody can forward the result, but only those who know the secret can change it.
    """
    return value + sign(secret, b"everstep sealed", name.encode(), value)


def unseal(secret: bytes, name: str, sealed: bytes) -> bytes:
    """Return the value that `seal` has signed. Raise NotProven if its MAC is wrong."""
    value = sealed[:-MAC_BYTES]
    if not hmac.compare_digest(sealed, seal(secret, name, value)):
        raise NotProven(f"{name} was not said by a member of this job")
    return value


# ---- the listener's side


@dataclass(eq=False)
class _Visitor:
    """A pending connection, whose caller is not authenticated yet."""

    sock: socket.socket
    since: float
    nonce: bytes
    received: bytes = b""


class Gate:
    """A listener that lets only authenticated callers in. One thread uses it, and nothing blocks.

    Call `admit` when `fileno()` is readable, or after `next_s()` seconds. `welcomes` is called with
    each authenticated caller's `about`, and returns False to refuse it. The gate owns `listener`.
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
        # The pending connections (*visitors*) by descriptor, the oldest first.
        self._visitors: dict[int, _Visitor] = {}
        self._yield_s = YIELD_S
        # While there is no room for another visitor, nobody is accepted until this time.
        self._paused_until: float | None = None
        self._epoll = select.epoll()
        listener.setblocking(False)
        self._epoll.register(listener, select.EPOLLIN)

    def fileno(self) -> int:
        return self._epoll.fileno()

    def fds(self) -> list[int]:
        """List the gate's open sockets. fork_guard.py makes a forked child release them."""
        return [fd for fd in (self._listener.fileno(), *self._visitors) if fd >= 0]

    def next_s(self) -> float | None:
        """Return the seconds until `admit` is due even without input, or None for no deadline."""
        due = []
        if self._paused_until is not None:
            due.append(self._paused_until)
        if (oldest := self._oldest_visitor()) is not None:
            due.append(oldest.since + HANDSHAKE_S)
        return max(0.0, min(due) - time.monotonic()) if due else None

    def admit(self) -> Iterator[tuple[socket.socket, bytes]]:
        """Yield each newly authenticated connection with its caller's `about`.

        The sockets do not block. Iterate to the end, so that every visitor is served.
        """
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

    def _oldest_visitor(self) -> _Visitor | None:
        return next(iter(self._visitors.values()), None)

    def _accept(self, now: float) -> None:
        """Accept the connections that wait, as far as there is room for them."""
        pause_until = None
        for _ in range(UNPROVEN_MAX):
            # If UNPROVEN_MAX connections are pending, the new one replaces the oldest.
            oldest = self._oldest_visitor() if len(self._visitors) >= UNPROVEN_MAX else None
            if oldest is not None and now < oldest.since + self._yield_s:
                pause_until = oldest.since + self._yield_s
                break
            try:
                sock, _ = self._listener.accept()
            except (BlockingIOError, ConnectionError):
                # No connection is waiting, or its caller has already disconnected.
                break
            except OSError:  # no descriptors left
                pause_until = now + RETRY_S
                break
            if oldest is not None:
                self._dismiss(oldest)
                self._yield_s = max(YIELD_S_MIN, self._yield_s / 2)
            self._greet(sock, now)
        # During a pause, waiting connections must not make `fileno()` readable.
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
        """Read from a visitor, and return its `about` once it is authenticated.

        A visitor that fails is disconnected.
        """
        try:
            data = visitor.sock.recv(_LENGTH.size + HELLO_BYTES_MAX - len(visitor.received))
            visitor.received += data
            about = self._judge(visitor)
            if data and about is None:
                # The hello is incomplete. Empty `data` is the end of the stream, handled below.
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
        """Answer a complete hello and return its `about`, or None if more bytes must come.

        Raise NotProven if the visitor is refused.
        """
        hello = visitor.received[_LENGTH.size :]
        if len(visitor.received) < _LENGTH.size:
            return None
        (length,) = _LENGTH.unpack_from(visitor.received)
        if not NONCE_BYTES + MAC_BYTES <= length <= HELLO_BYTES_MAX or len(hello) > length:
            raise NotProven("it does not speak this protocol")
        if len(hello) < length:
            return None
        nonce = hello[:NONCE_BYTES]
        mac = hello[NONCE_BYTES : NONCE_BYTES + MAC_BYTES]
        about = hello[NONCE_BYTES + MAC_BYTES :]
        expected = self._badge.prove(_CALLER, about, visitor.nonce, nonce)
        if not hmac.compare_digest(mac, expected) or not self._welcomes(about):
            visitor.sock.send(_REFUSED)
            raise NotProven("refused")
        visitor.sock.send(self._badge.prove(_LISTENER, about, visitor.nonce, nonce))
        return about

    def _dismiss(self, visitor: _Visitor) -> None:
        del self._visitors[visitor.sock.fileno()]
        # Closing the socket also takes it out of the epoll.
        visitor.sock.close()


# ---- the caller's side


class Call:
    """The caller's side of the handshake: connects to a Gate and authenticates, without blocking.

    Repeat `advance` until it returns True, and poll for `events` in between. `sock` does not block,
    and must be closed whether or not the handshake succeeds. A gate with too many pending
    connections closes some without an answer. In that case the Call reconnects.
    """

    def __init__(self, address: tuple[str, int], badge: Badge) -> None:
        """Resolve the host, which may block, and begin to connect. Raises OSError on failure."""
        try:
            family, _, _, _, target = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
        except UnicodeError as error:
            raise OSError(f"{address[0]!r} is no name of a host") from error
        self._family = family
        self._target = target
        self._badge = badge
        self._tries = 0
        # `time.monotonic()` at which to reconnect after the gate has closed the connection, or 0.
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
        """Go on as far as possible without waiting. Return whether both ends are authenticated.

        Raise OSError if the connection fails, and NotProven if one end has the wrong secret.
        """
        if self._again_at:
            if time.monotonic() < self._again_at:
                return False
            self._connect()
        try:
            return self._go_on()
        except BlockingIOError:
            return False
        except (ConnectionResetError, BrokenPipeError):
            if self._tries >= CALLS_MAX:
                raise
        self.sock.close()
        self._again_at = time.monotonic() + CALL_AGAIN_S * (self._tries - 1)
        return False

    def _connect(self) -> None:
        self._tries += 1
        self._again_at = 0.0
        self._received = b""
        # This is the proof that the listener must send. It is empty until our hello is sent.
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
            self._send_hello(listeners_nonce=self._received)
            self._received = b""
        self._read(MAC_BYTES)
        if self._received == _REFUSED:
            raise NotProven(
                "the other end refuses: it has another job token, or expects somebody else"
            )
        if not hmac.compare_digest(self._received, self._expected):
            raise NotProven("the other end did not prove that it knows the job token")
        return True

    def _send_hello(self, listeners_nonce: bytes) -> None:
        badge = self._badge
        own_nonce = secrets.token_bytes(NONCE_BYTES)
        proof = badge.prove(_CALLER, badge.about, listeners_nonce, own_nonce)
        hello = own_nonce + proof + badge.about
        # The socket takes all of it at once, since nothing was sent before.
        self.sock.send(_LENGTH.pack(len(hello)) + hello)
        self._expected = badge.prove(_LISTENER, badge.about, listeners_nonce, own_nonce)

    def _read(self, count: int) -> None:
        """Fill `_received` up to `count` bytes. Raise BlockingIOError if more must still arrive."""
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
    """Wait until the call is authenticated, and return its socket, which does not block.

    Raise OSError if the call fails, and TimeoutError at `deadline`. `check` is called every few
    milliseconds, and may raise an exception to end the wait.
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
    """Wait until one of these has something to do. Return False after the timeout."""
    # select() would fail for descriptors above 1023.
    poll = select.poll()
    for one in these:
        # A Call's socket is closed, with descriptor -1, during the pause before it reconnects.
        if one.fileno() >= 0:
            poll.register(one, one.events if isinstance(one, Call) else select.POLLIN)
    return bool(poll.poll(timeout_s * 1e3))


def tune(sock: socket.socket | None) -> int:
    """Set TCP_NODELAY, and the keepalive and timeout options that detect a dead connection.

    Return the socket's descriptor, or -1 if `sock` is None, closed or not an IP socket. `sock` may
    also come from `get_extra_info("socket")` of an asyncio transport.
    """
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return -1
    # The other end may have reset the connection already.
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_IDLE_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, KEEPALIVE_INTERVAL_S)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, KEEPALIVE_PROBES)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_MS)
    return sock.fileno()
