"""Starts a client process, and makes the calls to a bucket through it.

The process has no access to this one's memory. It gets the data of a write through a socket, so a
canceled write has stopped reading its source once its own thread has. The process ends as soon as
this one does. It blocks all signals, since a scheduler may send the one that stops a job to every
process, and the job's last write comes after that.
"""

import contextlib
import json
import logging
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any, BinaryIO

from everstep import __version__
from everstep.net import fork_guard
from everstep.storage.buckets.client import PROTOCOLS, protocol_of
from everstep.storage.buckets.errors import ClientFailed
from everstep.storage.buckets.messages import (
    BLOCK_LENGTH,
    Call,
    Connection,
    Reply,
    Request,
    Settings,
)
from everstep.storage.buckets.pieces import writing_to

# The arguments are this release, and where this process finds its modules.
_PROGRAM = (
    "import sys; sys.path[:] = sys.argv[2:]; "
    "from everstep.storage.buckets.server import serve; serve(sys.argv[1])"
)


log = logging.getLogger("everstep")


class ClientProcess:
    """A client process, which starts with the first call, and again if it has ended."""

    def __init__(self) -> None:
        # The lock guards the process, and the socket through which it gets the calls' sockets.
        self._lock = threading.Lock()
        self._running: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        self._unguard: Callable[[], None] = lambda: None

    def connect(self) -> Connection:
        """Return the connection for one call. Raises ClientFailed."""
        try:
            ours, theirs = _socket_pair(socket.SOCK_STREAM)
            with contextlib.ExitStack() as on_error, theirs, self._lock:
                on_error.enter_context(ours)
                if self._running is None or self._running[0].poll() is not None:
                    self._end()
                    self._running = self._start()
                socket.send_fds(self._running[1], [b"\0"], [theirs.fileno()])
                on_error.pop_all()
        except OSError as error:
            raise ClientFailed(f"no process runs the bucket's client: {error}") from error
        return Connection(ours)

    def close(self) -> None:
        """End the process. The calls that it is making fail."""
        with self._lock:
            self._end()

    def forget_after_fork(self) -> None:
        """Leave the process to the parent. A call in this child starts another."""
        self._lock = threading.Lock()
        if self._running is not None:
            # The process then counts as ended, so `_end` does not kill it.
            self._running[0].returncode = 0

    def _start(self) -> tuple[subprocess.Popen[bytes], socket.socket]:
        control, theirs = _socket_pair(socket.SOCK_SEQPACKET)
        # The process ends when `control` closes, so a loader's workers must not keep that open.
        self._unguard = fork_guard.guard(lambda: [control.fileno()])
        # The process inherits this mask, which protects it from its first instruction on.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        try:
            command = [sys.executable, "-c", _PROGRAM, __version__, *map(str, sys.path)]
            return subprocess.Popen(command, stdin=theirs.fileno()), control
        except BaseException:
            control.close()
            raise
        finally:
            theirs.close()
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _end(self) -> None:
        self._unguard()
        if self._running is not None:
            process, control = self._running
            self._running = None
            control.close()
            process.kill()
            process.wait()


# All of this process's storages share it, unless they have a client of their own.
SHARED_PROCESS = ClientProcess()
os.register_at_fork(after_in_child=SHARED_PROCESS.forget_after_fork)


class RemoteBucket:
    """A Bucket whose client is in a client process."""

    def __init__(self, process: ClientProcess, url: str, configuration: str) -> None:
        self._process = process
        self._url = url
        self._configuration = configuration
        self.is_s3 = False

    @classmethod
    def open(cls, process: ClientProcess, url: str) -> RemoteBucket | None:
        """Return None unless the URL is a bucket's, and the process can make the same client.

        It cannot if the script has registered its own class with fsspec, or has put an object into
        fsspec's configuration.
        """
        protocol = protocol_of(url)
        if protocol not in PROTOCOLS or (configuration := _configuration()) is None:
            return None
        bucket = cls(process, url, configuration)
        try:
            protocols = bucket._call(Call.OPEN, client_class_name(protocol))
        except ClientFailed as error:
            log.warning("%s. This process uses a client of its own", error)
            return None
        bucket.is_s3 = "s3" in protocols
        return None if PROTOCOLS.isdisjoint(protocols) else bucket

    def list(self, folder: str, entries_max: int | None) -> dict[str, int]:
        return dict(self._call(Call.LIST, folder, entries_max))

    def size(self, name: str) -> int:
        return int(self._call(Call.SIZE, name))

    def read(self, name: str, start: int | None, end: int | None) -> bytes:
        with self._calling(Call.READ, name, start, end) as connection:
            return connection.receive_data(_result(connection))

    def read_into(self, name: str, start: int, target: memoryview) -> None:
        with self._calling(Call.READ_INTO, name, start, len(target)) as connection:
            _result(connection)
            connection.receive_into(target)

    def write[Result](
        self, name: str, fill: Callable[[BinaryIO], Result], size: int | None
    ) -> Result:
        def send(block: memoryview) -> None:
            try:
                connection.send_data(BLOCK_LENGTH.pack(len(block)))
                if block:
                    connection.send_data(block)
            except ClientFailed:
                # If the upload has failed, the reply says why.
                _result(connection)
                raise

        with self._calling(Call.WRITE, name, size) as connection:
            try:
                result = fill(writing_to(send))
            except Exception:
                # S3 would keep the pieces if the process ended before it has aborted the upload.
                connection.abort()
                raise
            send(memoryview(b""))
            _result(connection)
        return result

    def copy(self, name: str, new_name: str) -> None:
        self._call(Call.COPY, name, new_name)

    def delete(self, name: str) -> None:
        self._call(Call.DELETE, name)

    def delete_if_empty(self, folder: str) -> None:
        self._call(Call.DELETE_IF_EMPTY, folder)

    def uploads(self, prefix: str, count_max: int) -> Sequence[tuple[str, str]]:
        return [(name, id_) for name, id_ in self._call(Call.UPLOADS, prefix, count_max)]

    def abort(self, name: str, upload_id: str) -> None:
        self._call(Call.ABORT, name, upload_id)

    def _call(self, call: Call, *arguments: object) -> Any:
        with self._calling(call, *arguments) as connection:
            return _result(connection)

    @contextlib.contextmanager
    def _calling(self, call: Call, *arguments: object) -> Iterator[Connection]:
        # A script may put renewed credentials into its environment, or into fsspec's configuration.
        settings = Settings(os.environb.copy(), _configuration() or self._configuration)
        with contextlib.closing(self._process.connect()) as connection:
            connection.send(Request(self._url, settings, call, arguments))
            yield connection


def client_class_name(protocol: str) -> str:
    """Return the name of the class that fsspec would use in this process, without importing it."""
    from fsspec.registry import known_implementations, registry  # type: ignore[import-untyped]

    if protocol in registry:
        return f"{registry[protocol].__module__}.{registry[protocol].__qualname__}"
    return str(known_implementations.get(protocol, {}).get("class"))


def _configuration() -> str | None:
    """Return fsspec's configuration for buckets as JSON, or None if JSON cannot hold it."""
    from fsspec.config import conf  # type: ignore[import-untyped]

    entries = {protocol: conf[protocol] for protocol in sorted(PROTOCOLS) if protocol in conf}
    try:
        return json.dumps(entries)
    except TypeError, ValueError:
        return None


def _result(connection: Connection) -> Any:
    reply = connection.receive(Reply)
    if reply.failure is not None:
        raise reply.failure.error()
    return reply.result


def _socket_pair(kind: int) -> tuple[socket.socket, socket.socket]:
    pair = socket.socketpair(socket.AF_UNIX, kind)
    for end in pair:
        # The script may have set a default timeout.
        end.settimeout(None)
    return pair
