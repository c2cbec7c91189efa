"""What a client process runs: it answers its parent's calls, each on a thread (process.py)."""

import contextlib
import functools
import json
import os
import socket
import sys
import threading
from typing import BinaryIO

import fsspec  # type: ignore[import-untyped]

from everstep import __version__
from everstep.storage.buckets.client import PROTOCOLS, BucketClient, protocol_of, protocols_of
from everstep.storage.buckets.errors import ClientFailed
from everstep.storage.buckets.messages import (
    BLOCK_LENGTH,
    Call,
    Connection,
    Failure,
    Reply,
    Request,
    Settings,
)
from everstep.storage.buckets.process import client_class_name

# The data of a write is received in blocks of up to this size.
RECEIVE_BYTES = 1 << 20


def serve(parent_release: str) -> None:
    """Take the calls' sockets from the standard input, until the parent closes it or ends."""
    if parent_release != __version__:
        sys.exit(f"Everstep {__version__} has replaced {parent_release} under a running job")
    control = socket.socket(fileno=os.dup(0))
    # A program that fetches credentials must not inherit the socket.
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    server = Server()
    try:
        while descriptors := socket.recv_fds(control, 1, maxfds=1)[1]:
            connection = Connection(socket.socket(fileno=descriptors[0]))
            threading.Thread(target=server.answer, args=(connection,), daemon=True).start()
    finally:
        # A call may hang, and nobody waits for its answer any more.
        os._exit(0)


class Server:
    """The buckets of a client process. Their clients have the settings of the latest request."""

    def __init__(self) -> None:
        # The names by which fsspec knows the classes before any is imported.
        self._class_names = {it: client_class_name(it) for it in PROTOCOLS}
        # The lock guards the remaining fields.
        self._lock = threading.Lock()
        self._settings: Settings | None = None
        self._buckets: dict[str, BucketClient] = {}

    def answer(self, connection: Connection) -> None:
        with contextlib.closing(connection), contextlib.suppress(ClientFailed):
            request = connection.receive(Request)
            try:
                result = self._perform(request, connection)
            except Exception as error:
                # The parent raises it.
                connection.send(Reply(failure=Failure.of(error)))
                return
            if isinstance(result, bytes | memoryview):
                connection.send(Reply(len(result)))
                connection.send_data(result)
            else:
                connection.send(Reply(result))

    def _perform(self, request: Request, connection: Connection) -> object:
        self._apply(request.settings)
        if request.call is Call.OPEN:
            return self._protocols(protocol_of(request.url), *request.arguments)
        bucket = self._bucket(request.url)
        if request.call is Call.WRITE:
            name, size = request.arguments
            return bucket.write(name, functools.partial(_receive_blocks, connection), size)
        if request.call is Call.READ_INTO:
            name, start, size = request.arguments
            data = memoryview(bytearray(size))
            bucket.read_into(name, start, data)
            return data
        return getattr(bucket, request.call.value)(*request.arguments)

    def _protocols(self, protocol: str, parents_class_name: str) -> list[str]:
        """Return the protocols of this process's class, or none unless it is the parent's too."""
        try:
            client_class = fsspec.get_filesystem_class(protocol)
        except ImportError, ValueError:
            return []
        is_same = parents_class_name in (self._class_names[protocol], client_class_name(protocol))
        return sorted(protocols_of(client_class)) if is_same else []

    def _bucket(self, url: str) -> BucketClient:
        with self._lock:
            if url not in self._buckets:
                client_class = fsspec.get_filesystem_class(protocol_of(url))
                self._buckets[url] = BucketClient(url, client_class)
            return self._buckets[url]

    def _apply(self, settings: Settings) -> None:
        """Take over the parent's settings. If they have changed, the next calls get new clients."""
        with self._lock:
            if settings == self._settings:
                return
            self._settings = settings
            for name in os.environb.keys() - settings.environment.keys():
                del os.environb[name]
            os.environb.update(settings.environment)
            configuration = json.loads(settings.configuration)
            for protocol in PROTOCOLS:
                fsspec.config.conf[protocol] = configuration.get(protocol, {})
                if protocol in fsspec.registry:
                    fsspec.registry[protocol].clear_instance_cache()
            self._buckets.clear()


def _receive_blocks(connection: Connection, file: BinaryIO) -> None:
    buffer = memoryview(bytearray(RECEIVE_BYTES))
    while size := BLOCK_LENGTH.unpack(connection.receive_data(BLOCK_LENGTH.size))[0]:
        for start in range(0, size, RECEIVE_BYTES):
            block = buffer[: size - start]
            connection.receive_into(block)
            file.write(block)
