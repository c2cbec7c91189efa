"""What a client process and its parent send each other.

Each call has a Unix socket of its own. The parent sends a Request, and the client process a Reply.
The data of a write follows the Request, as blocks that each begin with their length. A length of 0
completes the write, and the end of the connection aborts it. The data of a read follows the Reply.
"""

import enum
import socket
import struct
from typing import Any

import msgspec

from everstep.net.frames import frame, read_message
from everstep.storage.buckets.errors import ClientFailed, NoCredentials, WrongSetup

# This has room for the listing of a folder with millions of entries.
MESSAGE_BYTES_MAX = 1 << 30
BLOCK_LENGTH = struct.Struct(">Q")

# An error keeps the first of these classes that it has. Any other becomes ClientFailed.
_ERROR_CLASSES: tuple[type[Exception], ...] = (
    *(FileNotFoundError, FileExistsError, PermissionError, NotADirectoryError, IsADirectoryError),
    *(OSError, NotImplementedError, NoCredentials, WrongSetup),
)


class Call(enum.Enum):
    """OPEN asks whether the process has the parent's client. The others are methods of a Bucket."""

    OPEN = "open"
    LIST = "list"
    SIZE = "size"
    READ = "read"
    READ_INTO = "read_into"
    WRITE = "write"
    COPY = "copy"
    DELETE = "delete"
    DELETE_IF_EMPTY = "delete_if_empty"
    UPLOADS = "uploads"
    ABORT = "abort"


class Settings(msgspec.Struct, frozen=True):
    """What a client in the parent would be made with."""

    environment: dict[bytes, bytes]
    # The entries of `fsspec.config.conf` for buckets, as JSON.
    configuration: str


class Request(msgspec.Struct, frozen=True):
    url: str
    settings: Settings
    call: Call
    arguments: tuple[Any, ...]


class Failure(msgspec.Struct, frozen=True):
    """An error of a call."""

    class_name: str
    text: str
    errno: int | None

    @classmethod
    def of(cls, error: Exception) -> Failure:
        kind = next((it for it in _ERROR_CLASSES if isinstance(error, it)), ClientFailed)
        text = str(error) if kind is type(error) else f"{type(error).__name__}: {error}"
        number = error.errno if isinstance(error, OSError) else None
        text = text.encode(errors="replace").decode()
        return cls(kind.__name__, text, number if isinstance(number, int) else None)

    def error(self) -> Exception:
        kind = next((it for it in _ERROR_CLASSES if it.__name__ == self.class_name), ClientFailed)
        error = kind(self.text)
        if isinstance(error, OSError) and self.errno is not None:
            error.errno = self.errno
        return error


class Reply(msgspec.Struct, frozen=True):
    # For a read, this is the length of the data that follows.
    result: Any = None
    failure: Failure | None = None


class Connection:
    """One end of a call's socket. The methods raise ClientFailed if the other end is closed."""

    def __init__(self, sock: socket.socket) -> None:
        self._socket = sock
        self._reader = sock.makefile("rb")

    def send(self, message: Request | Reply) -> None:
        self.send_data(frame(message))

    def send_data(self, data: bytes | memoryview) -> None:
        try:
            self._socket.sendall(data, socket.MSG_NOSIGNAL)
        except OSError as error:
            raise _ended() from error

    def receive[Message](self, message_type: type[Message]) -> Message:
        decoder = msgspec.msgpack.Decoder(message_type)
        return read_message(self.receive_data, decoder, MESSAGE_BYTES_MAX)

    def receive_data(self, size: int) -> bytes:
        try:
            data = self._reader.read(size)
        except OSError as error:
            raise _ended() from error
        if len(data) != size:
            raise _ended()
        return data

    def receive_into(self, target: memoryview) -> None:
        try:
            size = self._reader.readinto(target)
        except OSError as error:
            raise _ended() from error
        if size != len(target):
            raise _ended()

    def abort(self) -> None:
        """Send nothing more, and wait until the other end has closed."""
        try:
            self._socket.shutdown(socket.SHUT_WR)
            self._reader.read()
        except OSError:
            return

    def close(self) -> None:
        self._reader.close()
        self._socket.close()


def _ended() -> ClientFailed:
    return ClientFailed("the process of the bucket's client has ended")
