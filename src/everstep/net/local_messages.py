"""Sends a message over a Unix socket, optionally with a file descriptor attached.

A worker and its agent pass the files of in-memory checkpoints this way, without copying them.
"""

import functools
import os
import socket

import msgspec

from everstep.net.frames import frame, read_exactly, read_message

MESSAGE_BYTES_MAX = 16 << 20


def send_with_file(sock: socket.socket, message: object, descriptor: int | None = None) -> None:
    # A descriptor needs at least one byte to travel with.
    socket.send_fds(sock, [b"\0"], [] if descriptor is None else [descriptor])
    sock.sendall(frame(message))


def receive_with_file[T](
    sock: socket.socket, decoder: msgspec.msgpack.Decoder[T]
) -> tuple[T, int | None]:
    """Return the next message and its descriptor, which the caller must close."""
    _, descriptors, flags, _ = socket.recv_fds(sock, 1, maxfds=1)
    if flags & socket.MSG_CTRUNC and not descriptors:
        raise OSError("this process has too many open files")
    descriptor = descriptors[0] if descriptors else None
    try:
        if descriptor is not None:
            os.set_inheritable(descriptor, False)
        read = functools.partial(read_exactly, sock)
        return read_message(read, decoder, MESSAGE_BYTES_MAX), descriptor
    except OSError:
        if descriptor is not None:
            os.close(descriptor)
        raise
