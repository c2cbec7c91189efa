"""The message framing that a job's internal servers and their clients use.

A frame is a length (4 bytes, big endian), followed by a MessagePack value of that length. Over TCP,
frames follow the handshake of peer_auth.py. They are used by a quorum's key-value store, between
the ranks of a replica group or of an `es.restartable` function, for collectives before the loop,
and for in-memory checkpoints. local_messages.py sends them over a Unix socket, with no handshake.
"""

import socket
import struct
from collections.abc import Callable

import msgspec

LENGTH = struct.Struct(">I")

_encode = msgspec.msgpack.Encoder().encode


class IllegalFrame(ConnectionError):
    """The other end has sent what the protocol does not allow, so the connection must end."""


class FrameTooLong(IllegalFrame):
    """A frame announces more bytes than its receiver accepts."""


def frame(message: object) -> bytes:
    """Return the bytes to send for a message."""
    payload = _encode(message)
    return LENGTH.pack(len(payload)) + payload


def read_message[MessageT](
    read: Callable[[int], bytes], decoder: msgspec.msgpack.Decoder[MessageT], bytes_max: int
) -> MessageT:
    """Wait for the next message. `read(count)` must return exactly `count` bytes, or raise."""
    length = _checked_length(read(LENGTH.size), bytes_max)
    return _decode(read(length), decoder)


def read_exactly(sock: socket.socket, count: int) -> bytes:
    """Read `count` bytes from a blocking socket. Raise OSError if the connection ends first."""
    data = b""
    while len(data) < count:
        more = sock.recv(count - len(data))
        if not more:
            raise ConnectionResetError("its connection closed")
        data += more
    return data


def take_message[MessageT](
    received: bytearray, decoder: msgspec.msgpack.Decoder[MessageT], bytes_max: int
) -> MessageT | None:
    """Remove the first frame from `received` and return its message, or None if it is partial."""
    if len(received) < LENGTH.size:
        return None
    end = LENGTH.size + _checked_length(received, bytes_max)
    if len(received) < end:
        return None
    message = _decode(bytes(received[LENGTH.size : end]), decoder)
    del received[:end]
    return message


def _checked_length(head: bytes | bytearray, bytes_max: int) -> int:
    length: int = LENGTH.unpack_from(head)[0]
    if length > bytes_max:
        raise FrameTooLong(f"a frame of {length} bytes")
    return length


def _decode[MessageT](payload: bytes, decoder: msgspec.msgpack.Decoder[MessageT]) -> MessageT:
    try:
        return decoder.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise IllegalFrame(str(error)) from None
