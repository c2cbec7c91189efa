"""Raw connections for tests whose far end is one of our listeners, or one of our callers: the proofs are done."""

import socket
import time

from everstep.net.call import Call, complete, wait_for
from everstep.net.gate import Gate
from everstep.net.peer_auth import PeerCredentials

DEADLINE_S = 10.0


def proven(
    address: tuple[str, int], purpose: str, about: bytes = b"", secret: bytes = b""
) -> socket.socket:
    """A blocking connection to a listener that believes us."""
    credentials = PeerCredentials(secret=secret, purpose=purpose, about=about)
    sock = complete(Call(address, credentials), time.monotonic() + DEADLINE_S)
    sock.settimeout(DEADLINE_S)
    return sock


def accept_proven(listener: socket.socket, purpose: str, secret: bytes = b"") -> socket.socket:
    """The next caller that we believe, blocking. Closes the listener. Raises OSError when it was shut down."""
    gate = Gate(listener, PeerCredentials(secret=secret, purpose=purpose))
    try:
        deadline = time.monotonic() + DEADLINE_S
        while time.monotonic() < deadline:
            wait_for([gate], 0.1)
            for sock, _ in gate.admit():
                sock.settimeout(DEADLINE_S)
                return sock
    finally:
        gate.close()
    raise TimeoutError("nobody came")
