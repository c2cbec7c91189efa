"""Counts the bytes on this process's TCP connections, as the kernel has seen them."""

import contextlib
import socket
import struct
from pathlib import Path

# The offset of `tcpi_bytes_received` in Linux's `struct tcp_info`.
_RECEIVED_AT = 128


def received_by_connection():
    """Map the own and the peer's port of each open connection to the bytes that it has received."""
    found = {}
    for path in list(Path("/proc/self/fd").iterdir()):
        if not path.is_socket():
            continue
        # Only a connected TCP socket answers all of these calls.
        with (
            contextlib.suppress(OSError),
            socket.fromfd(int(path.name), socket.AF_INET, socket.SOCK_STREAM) as connection,
        ):
            info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
            ports = connection.getsockname()[1], connection.getpeername()[1]
            (found[ports],) = struct.unpack_from("Q", info, _RECEIVED_AT)
    return found


def from_outside(ranks):
    """Return what these ranks have received from other processes, given each one's counts."""
    counts = {ports: size for rank in ranks for ports, size in rank.items()}
    return sum(size for ports, size in counts.items() if ports[::-1] not in counts)
