"""The handshake by which both ends of a TCP connection prove that they know the job token.

The *job token* is a secret that all of a job's processes share. This file defines the handshake and
its proofs. gate.py performs it for the listener (the server), and call.py for the caller (the
client). It has three messages:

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

After the handshake the traffic is plain TCP, so anybody on the path can read or change it
(docs/concepts/security.md). `seal` and `unseal` protect a single value against such a change.
"""

import hashlib
import hmac
import struct
from dataclasses import dataclass, field

NONCE_BYTES = 16
MAC_BYTES = 32
HELLO_BYTES_MAX = 4096
# The timeout of the whole handshake, counted from when the connection is accepted.
HANDSHAKE_S = 5.0

# A hello begins with the number of bytes that follow.
HELLO_LENGTH = struct.Struct(">H")
# The listener sends this instead of its MAC when it refuses the caller.
REFUSED = bytes(MAC_BYTES)
# Each side's MAC also covers its role, so that neither side can pass by echoing the other's MAC.
CALLER = b"everstep caller"
LISTENER = b"everstep listener"


class NotProven(ConnectionError):
    """The other end does not know our token, or is not the process that we meant."""


@dataclass(frozen=True, kw_only=True)
class PeerCredentials:
    """The credentials of one end of a connection.

    Both ends must have the same `secret` and `purpose`. Only the caller sets `about`, which tells
    the listener who calls and for what.
    """

    secret: bytes = field(repr=False)
    purpose: str
    about: bytes = b""

    def prove(self, side: bytes, about: bytes, *nonces: bytes) -> bytes:
        """Return the MAC that `side`, which is CALLER or LISTENER, sends in the handshake.

        Both sides pass the caller's `about`. The listener takes it from the hello.
        """
        return sign(self.secret, side, self.purpose.encode(), about, *nonces)


def sign(secret: bytes, *parts: bytes) -> bytes:
    """Return the HMAC-SHA256 of the parts.

    Each part is prefixed with its length, so ("ab", "c") is not the same as ("a", "bc").
    """
    message = b"".join([len(part).to_bytes(8, "little") + part for part in parts])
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
