"""Answers requests from this user's processes on an abstract Unix socket (local_messages.py).

The agent runs this server to take the files of in-memory checkpoints from its workers, and to hand
them back after a restart. An abstract socket has no permissions, so each client's uid is checked.
"""

import contextlib
import os
import socket
import struct
import threading
from collections.abc import Callable

import msgspec

from everstep.net.local_messages import receive_with_file, send_with_file

# A client that has connected sends its request at once, unless it is suspended.
REQUEST_TIMEOUT_S = 30.0
BACKLOG = 1024
_PEER_CREDENTIALS = struct.Struct("iII")


class LocalServer[T]:
    """Serves one request per connection, on a thread."""

    def __init__(
        self,
        name: str,
        request_type: type[T],
        handle: Callable[[T, int | None], tuple[object, int | None]],
    ) -> None:
        """`handle` maps a request and its descriptor, if any, to the answer and its descriptor.

        `handle` owns the descriptor that it gets. The server closes the one that `handle` returns.
        """
        self.name = name
        self._decoder = msgspec.msgpack.Decoder(request_type)
        self._handle = handle
        self._listener: socket.socket | None = None
        self._thread = threading.Thread(target=self._serve, name="everstep-memory", daemon=True)
        self._is_closing = threading.Event()

    @property
    def is_started(self) -> bool:
        return self._listener is not None

    def start(self) -> None:
        """Listen, unless the server does so already."""
        if self._listener is None:
            self._listener = socket.socket(socket.AF_UNIX)
            self._listener.bind(f"\0{self.name}")
            self._listener.listen(BACKLOG)
            self._thread.start()

    def close(self) -> None:
        if self._listener is not None:
            self._is_closing.set()
            self._listener.shutdown(socket.SHUT_RDWR)
            self._thread.join()
            self._listener.close()

    def _serve(self) -> None:
        assert self._listener is not None
        while not self._is_closing.is_set():
            # A client may die at any point of its request.
            with contextlib.suppress(OSError), self._listener.accept()[0] as connection:
                if _user_of(connection) == os.geteuid():
                    self._answer(connection)

    def _answer(self, connection: socket.socket) -> None:
        connection.settimeout(REQUEST_TIMEOUT_S)
        answer, attached = self._handle(*receive_with_file(connection, self._decoder))
        try:
            send_with_file(connection, answer, attached)
        finally:
            if attached is not None:
                os.close(attached)


def _user_of(connection: socket.socket) -> int:
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER_CREDENTIALS.size)
    _, user, _ = _PEER_CREDENTIALS.unpack(packed)
    return int(user)
