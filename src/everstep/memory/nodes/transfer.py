"""Copies a part from one node to another, without sending what the receiver holds already.

A part is one file of an in-memory checkpoint. Workers copy parts to replicate each save, and to
supply a node that lacks them at a resume. After a resize, they read ranges of each other's parts.

A file is compared in *chunks*. Frozen weights equal those in the previous replica, and under HSDP a
partner's shards may equal the receiver's own.
"""

import contextlib
import os
import socket
import struct
from collections.abc import Callable, Iterable

import msgspec

from everstep.core.memory.messages import Keep
from everstep.core.memory.parts import Contents, PartId
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.buffers import Buffer, checksum
from everstep.memory.nodes.mapped_parts import MappedParts
from everstep.net.frames import frame, read_exactly, read_message
from everstep.net.memory_file import free_memory_bytes

# A transfer fails if it moves no byte within this time. So neither side may do any work that grows
# with the part while the other waits for it.
TIMEOUT_S = 60
# Each chunk costs a wait for the GIL, so their number is limited however large the file is.
CHUNKS_MAX = 256
CHUNK_BYTES_MIN = 256 << 10
MESSAGE_BYTES_MAX = 1 << 20


class UnusablePart(OSError):
    """The connection works, but the part is damaged or does not fit. A retry would not help."""


def contents_with_chunks(buffer: Buffer) -> Contents:
    chunks = tuple(checksum(buffer.data[span]) for span in _spans(len(buffer.data)))
    return msgspec.structs.replace(buffer.contents(), chunks=chunks)


def send_part(sock: socket.socket, agent: AgentClient, timeout_s: int = TIMEOUT_S) -> None:
    # The receiver reports a transfer that has failed.
    with sock, contextlib.suppress(OSError):
        _limit_waits(sock, timeout_s)
        with agent.open(_read(sock, PartId)) as file:
            sock.sendall(frame(file.contents))
            for start, end in _read(sock, list[tuple[int, int]]):
                offset = start
                while sent := os.sendfile(sock.fileno(), file.descriptor, offset, end - offset):
                    offset += sent


def send_ranges(sock: socket.socket, parts: MappedParts) -> None:
    """Serve a RemotePart. Each range comes with its checksum."""
    # The receiver closes the connection when it needs no more, and reports any failure.
    with sock, contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        data = parts.get(_read(sock, PartId))
        sock.sendall(frame(len(data)))
        while True:
            start, stop = _read(sock, tuple[int, int])
            sock.sendall(data[start:stop])
            sock.sendall(frame(checksum(data[start:stop])))


class RemotePart:
    """A part on another node, which has verified it. It can be sliced like a memoryview."""

    def __init__(self, sock: socket.socket, part: PartId) -> None:
        self._sock = sock
        _limit_waits(sock)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.sendall(frame(part))
        self._size = _read(sock, int)

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, span: slice) -> memoryview:
        start, stop, _ = span.indices(self._size)
        data = memoryview(bytearray(max(stop - start, 0)))
        self.read_into(start, data)
        return data

    def read_into(self, start: int, target: memoryview) -> None:
        self._sock.sendall(frame((start, start + len(target))))
        _receive_into(self._sock, target)
        if checksum(target) != _read(self._sock, int):
            raise UnusablePart("the checksum of a range is wrong")


def receive_part(
    connect: Callable[[], socket.socket],
    agent: AgentClient,
    part: PartId,
    buffer: Buffer,
    similar: Iterable[PartId],
    local_size: int,
    timeout_s: int = TIMEOUT_S,
) -> None:
    """Fetch and verify a part, and give it to the agent. Reuse chunks of `similar` parts.

    The allocation and the local copies may take minutes, so no connection is open meanwhile.
    """

    def fetch(ranges: list[tuple[int, int]]) -> Contents:
        with connect() as sock:
            _limit_waits(sock, timeout_s)
            sock.sendall(frame(part) + frame(ranges))
            described = _read(sock, Contents)
            for start, end in ranges:
                _receive_into(sock, buffer.data[start:end])
        return described

    contents = fetch([])
    if buffer.reserve(contents.size) * local_size > free_memory_bytes():
        raise UnusablePart("host memory is too small")
    buffer.resize(contents.size)
    missing = dict(enumerate(_spans(contents.size)))
    for other in similar:
        with contextlib.suppress(FileNotFoundError), agent.open(other) as file:
            held = dict(zip(file.contents.chunks, _spans(file.contents.size), strict=False))
            for index, chunk in enumerate(contents.chunks):
                if index in missing and chunk in held:
                    os.preadv(file.descriptor, [buffer.data[missing.pop(index)]], held[chunk].start)

    if missing:
        fetch(_joined(missing.values()))
    if checksum(buffer.data) != contents.checksum:
        raise UnusablePart("its checksum is wrong")
    agent.tell(Keep(part, contents), buffer.descriptor)


def _spans(size: int) -> list[slice]:
    # With a power of two, files of nearly equal sizes have the same boundaries.
    length = max(CHUNK_BYTES_MIN, 1 << (size // CHUNKS_MAX).bit_length())
    return [slice(start, min(start + length, size)) for start in range(0, size, length)]


def _joined(spans: Iterable[slice]) -> list[tuple[int, int]]:
    ranges: list[tuple[int, int]] = []
    for span in spans:
        is_adjacent = bool(ranges) and ranges[-1][1] == span.start
        start = ranges.pop()[0] if is_adjacent else span.start
        ranges.append((start, span.stop))
    return ranges


def _receive_into(sock: socket.socket, missing: memoryview) -> None:
    # Even with MSG_WAITALL, a signal or the timeout can end a call with only some of the bytes.
    while missing:
        received = sock.recv_into(missing, 0, socket.MSG_WAITALL)
        if not received:
            raise ConnectionResetError("its connection closed")
        missing = missing[received:]


def _read[T](sock: socket.socket, message_type: type[T]) -> T:
    decoder = msgspec.msgpack.Decoder(message_type)
    return read_message(lambda count: read_exactly(sock, count), decoder, MESSAGE_BYTES_MAX)


def _limit_waits(sock: socket.socket, timeout_s: int = TIMEOUT_S) -> None:
    """Set the kernel's timeouts. With Python's, a transfer would take the GIL for each packet."""
    for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
        sock.setsockopt(socket.SOL_SOCKET, option, struct.pack("ll", timeout_s, 0))
