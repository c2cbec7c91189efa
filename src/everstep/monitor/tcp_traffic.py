"""Reads how many bytes a process's TCP connections have moved, as `ss --info` does.

The agent uses this to tell a worker that transfers data from one that hangs. /proc/PID/io does not
count `send` and `recv`, so it misses an upload from memory. The kernel has these counters only in
sock_diag(7). Reading them needs no privilege, and touches no connection.
"""

import contextlib
import os
import socket
import struct
from collections.abc import Iterator

REPLY_TIMEOUT_S = 1.0

_NETLINK_SOCK_DIAG = 4
_SOCK_DIAG_BY_FAMILY = 20
_DUMP_REQUEST = 0x301
_INET_DIAG_INFO = 2
_ESTABLISHED = 1 << 1
# These are nlmsghdr, inet_diag_req_v2, the inode in inet_diag_msg, and rtattr.
_HEADER = struct.Struct("=IHH8x")
_REQUEST = struct.Struct("=BBBxI48x")
_INODE = struct.Struct("=68xI")
_ATTRIBUTE = struct.Struct("=HH")
# These are tcpi_bytes_acked and tcpi_bytes_received in tcp_info.
_COUNTERS = struct.Struct("=120xQQ")


def socket_inodes(pid: int) -> list[int]:
    """Return the inodes of a process's sockets. Raises OSError if /proc does not show them."""
    inodes = []
    for name in os.listdir(f"/proc/{pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            target = os.readlink(f"/proc/{pid}/fd/{name}")
            if target.startswith("socket:["):
                inodes.append(int(target.removeprefix("socket:[").removesuffix("]")))
    return inodes


def bytes_by_inode() -> dict[int, int]:
    """Return the bytes sent and received by each connection for which the kernel counts them."""
    counts: dict[int, int] = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        with contextlib.suppress(OSError, struct.error):
            for message in _dump(family):
                (inode,) = _INODE.unpack_from(message)
                for kind, value in _records(message[_INODE.size :], _ATTRIBUTE):
                    if kind == _INET_DIAG_INFO:
                        counts[inode] = sum(_COUNTERS.unpack_from(value))
    return counts


def _dump(family: int) -> Iterator[bytes]:
    """Yield the kernel's description of each established TCP connection of this address family."""
    request = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_INET_DIAG_INFO - 1), _ESTABLISHED)
    header = _HEADER.pack(_HEADER.size + len(request), _SOCK_DIAG_BY_FAMILY, _DUMP_REQUEST)
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, _NETLINK_SOCK_DIAG) as kernel:
        kernel.settimeout(REPLY_TIMEOUT_S)
        kernel.send(header + request)
        while True:
            for kind, message in _records(kernel.recv(1 << 16), _HEADER):
                if kind != _SOCK_DIAG_BY_FAMILY:
                    # This is the end of the list (NLMSG_DONE), or an error.
                    return
                yield message


def _records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Yield the type and the content of netlink's records, which are aligned to four bytes."""
    offset = 0
    while offset < len(data):
        length, kind, *_ = header.unpack_from(data, offset)
        yield kind, data[offset + header.size : offset + length]
        offset += max(header.size, length + -length % 4)
