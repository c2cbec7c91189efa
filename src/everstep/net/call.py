"""The caller's side of the handshake in peer_auth.py: connects to a listener of the same job.

A `Call` reads the listener's nonce, and sends a hello. Then it checks the listener's proof. Both
proofs are computed from its `PeerCredentials`. The listener's side of the handshake is a `Gate`
(gate.py).

`complete` waits for one Call. `wait_for` waits for several Calls and Gates at once.
"""

import errno
import hmac
import os
import secrets
import select
import socket
import time
from collections.abc import Callable, Sequence

from everstep.net.gate import Gate
from everstep.net.peer_auth import (
    CALLER,
    HELLO_LENGTH,
    LISTENER,
    MAC_BYTES,
    NONCE_BYTES,
    REFUSED,
    NotProven,
    PeerCredentials,
)

# A caller connects up to TRIES_MAX times if the listener closes the connection without an answer.
# Each pause between two tries is longer than the last by BACKOFF_STEP_S.
TRIES_MAX = 16
BACKOFF_STEP_S = 0.02
# The bounds of `check_interval_s`.
CHECK_INTERVAL_S = 0.005
CHECK_INTERVAL_MAX_S = 0.1


class Call:
    """The caller's side of the handshake: connects to a Gate and authenticates, without blocking.

    Repeat `advance` until it returns True, and poll for `events` in between. `sock` does not block,
    and must be closed whether or not the handshake succeeds. A gate with too many pending
    connections closes some without an answer. In that case the Call reconnects.
    """

    def __init__(self, address: tuple[str, int], credentials: PeerCredentials) -> None:
        """Resolve the host, which may block, and begin to connect. Raises OSError on failure."""
        try:
            family, _, _, _, target = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0]
        except UnicodeError as error:
            raise OSError(f"{address[0]!r} is not a valid host name") from error
        self._family = family
        self._target = target
        self._credentials = credentials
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
        """Proceed as far as possible without waiting. Return whether both ends are authenticated.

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
        except ConnectionResetError, BrokenPipeError:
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
        """Continue from the stage that the last call has reached: connect, hello, or the answer.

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
        if self._received == REFUSED:
            raise NotProven(
                "the peer rejected the connection: it has a different job token, or expects a "
                "different peer"
            )
        if not hmac.compare_digest(self._received, self._expected_proof):
            raise NotProven("the other end did not prove that it knows the job token")
        return True

    def _send_hello(self, listeners_nonce: bytes) -> None:
        credentials = self._credentials
        own_nonce = secrets.token_bytes(NONCE_BYTES)
        proof = credentials.prove(CALLER, credentials.about, listeners_nonce, own_nonce)
        # `about` tells the listener who calls, and for what.
        hello = own_nonce + proof + credentials.about
        # The socket takes all of it at once, since nothing was sent before.
        self.sock.send(HELLO_LENGTH.pack(len(hello)) + hello)
        self._expected_proof = credentials.prove(
            LISTENER, credentials.about, listeners_nonce, own_nonce
        )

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

    Raise OSError if the call fails, and TimeoutError at `deadline`. `check` is called repeatedly,
    and may raise an exception to end the wait.
    """
    began_at = time.monotonic()
    try:
        while not call.advance():
            check()
            if time.monotonic() >= deadline:
                raise TimeoutError("no answer in time")
            wait_for([call], check_interval_s(began_at))
    except BaseException:
        call.close()
        raise
    return call.sock


def check_interval_s(began_at: float) -> float:
    """Return how long a wait for a handshake may sleep before it looks for an abort.

    The interval grows, so that many callers do not take CPU time from a listener that is busy.
    """
    waited_s = time.monotonic() - began_at
    return min(max(CHECK_INTERVAL_S, waited_s / 4), CHECK_INTERVAL_MAX_S)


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
