"""Ports that a test names: for a server that comes back where it was, or that another process is to open."""

import contextlib
import socket
from collections.abc import Iterator


@contextlib.contextmanager
def reserved_port() -> Iterator[int]:
    """A port where only a listener that names it can bind, until the block ends. Nobody answers there before.

    A port that was merely free a moment ago is not: any of the hundreds of sockets that the processes of this test and
    of others open may get it. Bound and not listening, it is skipped when the kernel picks a port,
    and a listener with SO_REUSEADDR may still have it.
    """
    with socket.socket() as holder:
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", 0))
        yield int(holder.getsockname()[1])
