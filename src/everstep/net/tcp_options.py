"""Sets the TCP options of a long-lived connection, so that it fails when its peer's host is gone.

The links to the lighthouse use them, and so do the connections of a restartable function's ranks.
"""

import contextlib
import socket

# An idle connection is probed after 5 s, and then every 2 s, to find out whether its peer is gone.
KEEPALIVE_IDLE_S = 5
KEEPALIVE_INTERVAL_S = 2
KEEPALIVE_PROBES = 3
# The connection fails if sent bytes are not acknowledged within this time.
USER_TIMEOUT_MS = 10_000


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
