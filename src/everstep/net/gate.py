"""The listener's side of the handshake in peer_auth.py: lets in callers that know the job token.

A server of the job, such as frame_server.py, accepts its connections through a `Gate`. The gate
sends each caller a nonce. The caller answers with a hello, which holds its proof and `about`, a
label that says who calls. The gate answers with a proof of its own.

The gate never blocks on an unauthenticated caller, and keeps at most 4 kB of what that caller
sends.
"""

import hmac
import secrets
import select
import socket
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from everstep.net.peer_auth import (
    CALLER,
    HANDSHAKE_S,
    HELLO_BYTES_MAX,
    HELLO_LENGTH,
    LISTENER,
    MAC_BYTES,
    NONCE_BYTES,
    REFUSED,
    NotProven,
    PeerCredentials,
)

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
    each authenticated caller's `about`, and returns False to refuse it. The proofs are computed
    from `credentials`. The gate owns `listener`. A server at which more than
    PENDING_MAX real callers arrive at once must raise `pending_max`, or they replace each other.
    """

    def __init__(
        self,
        listener: socket.socket,
        credentials: PeerCredentials,
        accepts: Callable[[bytes], bool] = lambda _: True,
    ):
        self.pending_max = PENDING_MAX
        self._listener = listener
        self._credentials = credentials
        self._accepts = accepts
        # The keys are descriptors, and the oldest connection comes first.
        self._pending: dict[int, _PendingConnection] = {}
        self._grace_s = GRACE_S
        # While there is no room for another connection, nobody is accepted until this time.
        self._paused_until: float | None = None
        self._epoll = select.epoll()
        listener.setblocking(False)
        # Connections inherit this option.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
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
        while (oldest := self._oldest_pending()) and now >= oldest.accepted_at + HANDSHAKE_S:
            self._drop(oldest)
        ready = dict(self._epoll.poll(0, len(self._pending) + 1))
        for fd in ready:
            readable = self._pending.get(fd)
            if readable is not None and (about := self._read_hello(readable)) is not None:
                self._grace_s = GRACE_S
                yield readable.sock, about
        # New connections come last, so that none replaces a caller whose hello has arrived.
        if self._listener.fileno() in ready or self._paused_until is not None:
            self._accept(time.monotonic())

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
            # If all places are taken, the new one replaces the oldest.
            oldest = self._oldest_pending() if len(self._pending) >= self.pending_max else None
            if oldest is not None and now < oldest.accepted_at + self._grace_s:
                pause_until = oldest.accepted_at + self._grace_s
                break
            try:
                sock, _ = self._listener.accept()
            except BlockingIOError, ConnectionError:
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
            data = connection.sock.recv(
                HELLO_LENGTH.size + HELLO_BYTES_MAX - len(connection.received)
            )
            connection.received += data
            about = self._answer_hello(connection)
        except BlockingIOError:
            return None
        except OSError:  # includes NotProven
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
        hello = connection.received[HELLO_LENGTH.size :]
        if len(connection.received) < HELLO_LENGTH.size:
            return None
        (length,) = HELLO_LENGTH.unpack_from(connection.received)
        is_length_legal = NONCE_BYTES + MAC_BYTES <= length <= HELLO_BYTES_MAX
        if not is_length_legal or len(hello) > length:
            raise NotProven("it does not speak this protocol")
        if len(hello) < length:
            return None
        listeners_nonce = connection.nonce
        callers_nonce = hello[:NONCE_BYTES]
        mac = hello[NONCE_BYTES : NONCE_BYTES + MAC_BYTES]
        about = hello[NONCE_BYTES + MAC_BYTES :]
        expected = self._credentials.prove(CALLER, about, listeners_nonce, callers_nonce)
        if not hmac.compare_digest(mac, expected) or not self._accepts(about):
            connection.sock.send(REFUSED)
            raise NotProven("refused")
        connection.sock.send(
            self._credentials.prove(LISTENER, about, listeners_nonce, callers_nonce)
        )
        return about

    def _drop(self, connection: _PendingConnection) -> None:
        del self._pending[connection.sock.fileno()]
        # Closing the socket also takes it out of the epoll.
        connection.sock.close()
