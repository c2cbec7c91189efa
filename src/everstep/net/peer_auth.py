"""Authenticates the TCP connections of a job: both ends prove that they know the job token.

The *job token* is a secret that all of a job's processes share. The listener (the server) uses a
`Gate`, and the caller (the client) uses a `Call`. Their handshake has three messages:

    listener   its nonce                                       16 bytes
    caller     the hello: length, its nonce, MAC and `about`   up to 4 kB
    listener   MAC, or zeros if it refuses                     32 bytes

`about` is a label by which the caller identifies itself, such as its quorum and its member id.

A nonce is a random number that is new for each connection. A MAC is an HMAC whose key is the token,
so it proves that its sender knows the token, which itself is never sent. Without a token the key is
empty, which settings/config.py allows for loopback only.

Both MACs cover both nonces, `about`, and the *purpose* of the connection, such as "recovery". So
recorded traffic is useless on another connection, and a proof for one purpose or quorum does not
count for another.

The listener never blocks on an unauthenticated caller, and keeps at most 4 kB of what that caller
sends. After the handshake the traffic is plain TCP, so anybody on the path can read or change it
(docs/lighthouse.md).

This file also has `seal` and `unseal`, which sign single values, and `set_tcp_options`.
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
# A connection is pending until its caller is authenticated.
PENDING_MAX = 64
# Suppose a port scanner fills all PENDING_MAX places with silent connections. Real callers must
# still get in. So a new connection replaces the oldest pending one, once that has had a *grace
# period* to authenticate. The period begins as GRACE_S, and each replacement halves it, down to
# GRACE_S_MIN, so that a flood is cleared quickly. A successful handshake resets it to GRACE_S. A
# real caller that was replaced connects again.
GRACE_S = 0.1
GRACE_S_MIN = 0.005
# The listener's pause when the process has no descriptors left.
ACCEPT_PAUSE_S = 0.1

# A caller connects up to TRIES_MAX times if the listener closes the connection without an answer.
# Each pause between two tries is longer than the last by BACKOFF_STEP_S.
TRIES_MAX = 16
BACKOFF_STEP_S = 0.02
# The interval at which `complete` calls its `check`.
CHECK_INTERVAL_S = 0.005

# An idle connection is probed after 5 s, and then every 2 s, to find out whether its peer is gone.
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
        raise NotProven(f"{name} was not signed by a member of this job")
    return value


# ---- the listener's side


@dataclass(eq=False)
class _PendingConnection:
    """A connection whose caller is not authenticated yet."""

    sock: socket.socket
    accepted_at: float
    nonce: bytes
    received: bytes = b""


class Gate:
    """A listener that lets only authenticated callers in. One thread uses it, and nothing blocks.

    Call `admit` when `fileno()` is readable, or after `next_s()` seconds. `accepts` is called with
    each authenticated caller's `about`, and returns False to refuse it. The gate owns `listener`.
    """

    def __init__(
        self,
        listener: socket.socket,
        badge: Badge,
        accepts: Callable[[bytes], bool] = lambda _: True,
    ):
        self._listener = listener
        self._badge = badge
        self._accepts = accepts
        # The keys are descriptors, and the oldest connection comes first.
        self._pending: dict[int, _PendingConnection] = {}
        self._grace_s = GRACE_S
        # While there is no room for another connection, nobody is accepted until this time.
        self._paused_until: float | None = None
        self._epoll = select.epoll()
        listener.setblocking(False)
        self._epoll.register(listener, select.EPOLLIN)

    def fileno(self) -> int:
        return self._epoll.fileno()

    def fds(self) -> list[int]:
        """List the gate's open sockets. fork_guard.py makes a forked child release them."""
        return [fd for fd in (self._listener.fileno(), *self._pending) if fd >= 0]

    def next_s(self) -> float | None:
        """Return the seconds until `admit` is due even without input, or None for no deadline."""
        deadlines = []
        if self._paused_until is not None:
            deadlines.append(self._paused_until)
        if (oldest := self._oldest_pending()) is not None:
            deadlines.append(oldest.accepted_at + HANDSHAKE_S)
        return max(0.0, min(deadlines) - time.monotonic()) if deadlines else None

    def admit(self) -> Iterator[tuple[socket.socket, bytes]]:
        """Yield each newly authenticated connection with its caller's `about`.

        The sockets do not block. Iterate to the end, since the handshakes advance only as you do.
        """
        now = time.monotonic()
        # Drop the connections whose handshake has timed out. They are the oldest, and come first.
        for connection in tuple(self._pending.values()):
            if now < connection.accepted_at + HANDSHAKE_S:
                break
            self._drop(connection)
        self._accept(now)
        for fd, _ in self._epoll.poll(0):
            readable = self._pending.get(fd)
            if readable is not None and (about := self._read_hello(readable)) is not None:
                self._grace_s = GRACE_S
                yield readable.sock, about

    def close(self) -> None:
        for connection in tuple(self._pending.values()):
            self._drop(connection)
        self._listener.close()
        self._epoll.close()

    def _oldest_pending(self) -> _PendingConnection | None:
        return next(iter(self._pending.values()), None)

    def _accept(self, now: float) -> None:
        """Accept the connections that wait, as far as there is room for them."""
        pause_until = None
        for _ in range(PENDING_MAX):
            # If PENDING_MAX connections are pending, the new one replaces the oldest.
            oldest = self._oldest_pending() if len(self._pending) >= PENDING_MAX else None
            if oldest is not None and now < oldest.accepted_at + self._grace_s:
                pause_until = oldest.accepted_at + self._grace_s
                break
            try:
                sock, _ = self._listener.accept()
            except (BlockingIOError, ConnectionError):
                # No connection is waiting, or its caller has already disconnected.
                break
            except OSError:  # no descriptors left
                pause_until = now + ACCEPT_PAUSE_S
                break
            if oldest is not None:
                self._drop(oldest)
                self._grace_s = max(GRACE_S_MIN, self._grace_s / 2)
            self._send_nonce(sock, now)
        # During a pause, new connections wait in the kernel's backlog. They would keep `fileno()`
        # readable, and the thread that polls it would spin. So the epoll ignores the listener then.
        was_paused = self._paused_until is not None
        is_paused = pause_until is not None
        if is_paused != was_paused:
            self._epoll.modify(self._listener, 0 if is_paused else select.EPOLLIN)
        self._paused_until = pause_until

    def _send_nonce(self, sock: socket.socket, now: float) -> None:
        sock.setblocking(False)
        connection = _PendingConnection(sock, now, secrets.token_bytes(NONCE_BYTES))
        try:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            sock.send(connection.nonce)
        except OSError:
            sock.close()
            return
        self._pending[sock.fileno()] = connection
        self._epoll.register(sock, select.EPOLLIN)

    def _read_hello(self, connection: _PendingConnection) -> bytes | None:
        """Read from a pending connection, and return its `about` once it is authenticated.

        A caller that fails is disconnected.
        """
        try:
            data = connection.sock.recv(_LENGTH.size + HELLO_BYTES_MAX - len(connection.received))
            connection.received += data
            about = self._answer_hello(connection)
        except BlockingIOError:
            return None
        except OSError:  # also NotProven
            self._drop(connection)
            return None
        if about is None:
            # The hello is incomplete. If the stream has ended, the rest will never come.
            if not data:
                self._drop(connection)
            return None
        del self._pending[connection.sock.fileno()]
        self._epoll.unregister(connection.sock)
        return about

    def _answer_hello(self, connection: _PendingConnection) -> bytes | None:
        """Answer a complete hello and return its `about`, or None if more bytes must come.

        Raise NotProven if the caller is refused.
        """
        hello = connection.received[_LENGTH.size :]
        if len(connection.received) < _LENGTH.size:
            return None
        (length,) = _LENGTH.unpack_from(connection.received)
        is_length_legal = NONCE_BYTES + MAC_BYTES <= length <= HELLO_BYTES_MAX
        if not is_length_legal or len(hello) > length:
            raise NotProven("it does not speak this protocol")
        if len(hello) < length:
            return None
        listeners_nonce = connection.nonce
        callers_nonce = hello[:NONCE_BYTES]
        mac = hello[NONCE_BYTES : NONCE_BYTES + MAC_BYTES]
        about = hello[NONCE_BYTES + MAC_BYTES :]
        expected = self._badge.prove(_CALLER, about, listeners_nonce, callers_nonce)
        if not hmac.compare_digest(mac, expected) or not self._accepts(about):
            connection.sock.send(_REFUSED)
            raise NotProven("refused")
        connection.sock.send(self._badge.prove(_LISTENER, about, listeners_nonce, callers_nonce))
        return about

    def _drop(self, connection: _PendingConnection) -> None:
        del self._pending[connection.sock.fileno()]
        # Closing the socket also takes it out of the epoll.
        connection.sock.close()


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
            raise OSError(f"{address[0]!r} is not a valid host name") from error
        self._family = family
        self._target = target
        self._badge = badge
        self._tries = 0
        # When to connect again after the gate has closed the connection, on the monotonic clock.
        # It is 0 at all other times.
        self._reconnect_at = 0.0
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
        if self._reconnect_at:
            if time.monotonic() < self._reconnect_at:
                return False
            self._connect()
        try:
            return self._continue_handshake()
        except BlockingIOError:
            return False
        except (ConnectionResetError, BrokenPipeError):
            if self._tries >= TRIES_MAX:
                raise
            self.sock.close()
            self._reconnect_at = time.monotonic() + BACKOFF_STEP_S * (self._tries - 1)
            return False

    def _connect(self) -> None:
        self._tries += 1
        self._reconnect_at = 0.0
        self._received = b""
        # The MAC that the listener must answer with. It is empty until our hello is sent.
        self._expected_proof = b""
        self._is_connecting = True
        self.sock = socket.socket(self._family, socket.SOCK_STREAM)
        self.sock.setblocking(False)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connect_errno = self.sock.connect_ex(self._target)

    def _continue_handshake(self) -> bool:
        """Go on from the stage that the last call has reached: connect, hello, or the answer.

        While bytes are missing, `_read` raises BlockingIOError, and the next call resumes there.
        """
        if self._is_connecting:
            if self._connect_errno == errno.EINPROGRESS:
                if not wait_for([self], 0.0):
                    return False
                self._connect_errno = self.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if self._connect_errno:
                raise OSError(self._connect_errno, os.strerror(self._connect_errno))
            self._is_connecting = False
        if not self._expected_proof:
            self._read(NONCE_BYTES)
            self._send_hello(listeners_nonce=self._received)
            self._received = b""
        self._read(MAC_BYTES)
        if self._received == _REFUSED:
            raise NotProven(
                "the other end refuses: it has another job token, or expects somebody else"
            )
        if not hmac.compare_digest(self._received, self._expected_proof):
            raise NotProven("the other end did not prove that it knows the job token")
        return True

    def _send_hello(self, listeners_nonce: bytes) -> None:
        badge = self._badge
        own_nonce = secrets.token_bytes(NONCE_BYTES)
        proof = badge.prove(_CALLER, badge.about, listeners_nonce, own_nonce)
        hello = own_nonce + proof + badge.about
        # The socket takes all of it at once, since nothing was sent before.
        self.sock.send(_LENGTH.pack(len(hello)) + hello)
        self._expected_proof = badge.prove(_LISTENER, badge.about, listeners_nonce, own_nonce)

    def _read(self, count: int) -> None:
        """Fill `_received` up to `count` bytes. Raise BlockingIOError if more must still arrive."""
        while len(self._received) < count:
            more = self.sock.recv(count - len(self._received))
            if not more:
                raise ConnectionResetError(
                    "the other end closed the connection during the handshake"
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
            wait_for([call], CHECK_INTERVAL_S)
    except BaseException:
        call.close()
        raise
    return call.sock


def wait_for(endpoints: Sequence[Call | Gate], timeout_s: float) -> bool:
    """Wait until one of these has something to do. Return False after the timeout."""
    # select() would fail for descriptors above 1023.
    poll = select.poll()
    for endpoint in endpoints:
        # A Call's socket is closed, with descriptor -1, during the pause before it reconnects.
        if endpoint.fileno() >= 0:
            poll.register(
                endpoint, endpoint.events if isinstance(endpoint, Call) else select.POLLIN
            )
    return bool(poll.poll(timeout_s * 1e3))


def set_tcp_options(sock: socket.socket | None) -> int:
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
