"""Encodes and decodes the file of a job's journal.

A journal begins with a line that names its format. A record is a JournalRecord in MessagePack.
Give a new field of JournalRecord a default, so that no new format is needed.

After the first line come:

- In format 3: a checksum (8 bytes), the time of writing (8), and one record.
- In format 1: one *frame* for each record that was appended. Only the last record counts. A frame
  has the record's length (4 bytes), a checksum of that length (4), a checksum of the record (8),
  and the record.

This release reads both formats, and writes format 3. No release wrote format 2.
"""

import re
import struct
from collections.abc import Callable

import msgspec
import xxhash

from everstep.core.messages import JournalRecord
from everstep.core.types import QuorumId

VERSION = 3
FORMAT = b"everstep journal 3\n"
RECORD_BYTES_MAX = 64 << 20

_FIRST_LINE = re.compile(rb"everstep journal (\d{1,9})\n")
_FORMAT_3_HEADER = struct.Struct("<Qd")
_FORMAT_1_FRAME_HEADER = struct.Struct("<IIQ")
_decoder = msgspec.msgpack.Decoder(JournalRecord)

encode_record: Callable[[JournalRecord], bytes] = msgspec.msgpack.Encoder().encode


class Unreadable(Exception):
    """No release could read this journal. The message says what is wrong with it."""


class TooNew(Exception):
    """A newer release wrote this journal. The message names both formats."""


def encode_file(payload: bytes, written_at: float) -> bytes:
    """Return a journal's file in format 3. `payload` is the result of `encode_record`.

    `written_at` is only informative: `read_file` does not return it.
    """
    return FORMAT + _FORMAT_3_HEADER.pack(_checksum(written_at, payload), written_at) + payload


def read_file(content: bytes) -> JournalRecord:
    """Return the record in a journal's file.

    Raises Unreadable if the file is damaged, and TooNew if a newer release has written it.
    """
    version, body = split_version(content)
    if version == 1:
        return _with_newest_id(decode_record(_last_frame(body)))
    if version != VERSION:
        raise Unreadable(f"it has format {version}, which no release wrote")
    if len(body) < _FORMAT_3_HEADER.size:
        raise Unreadable("it is damaged: its header is truncated")
    checksum, written_at = _FORMAT_3_HEADER.unpack_from(body)
    payload = body[_FORMAT_3_HEADER.size :]
    if _checksum(written_at, payload) != checksum:
        raise Unreadable("it is damaged: its checksum is wrong")
    return decode_record(payload)


def split_version(content: bytes) -> tuple[int, bytes]:
    """Return the format's number, and the bytes after the first line. Raises like `read_file`."""
    line = _FIRST_LINE.match(content)
    if line is None:
        raise Unreadable(f"it is damaged, or not a journal: it begins with {content[:24]!r}")
    version = int(line[1])
    if version > VERSION:
        raise TooNew(
            f"was written by a newer release of everstep (journal format {version}; "
            f"this release reads up to {VERSION})"
        )
    return version, content[line.end() :]


def decode_record(payload: bytes) -> JournalRecord:
    """Decode one record. Raises Unreadable if the bytes are no valid record."""
    try:
        return _decoder.decode(payload)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable(f"it is damaged: its record cannot be decoded ({error})") from error


def _checksum(written_at: float, payload: bytes) -> int:
    return xxhash.xxh3_64_intdigest(struct.pack("<d", written_at) + payload)


# ---- format 1


def _last_frame(body: bytes) -> bytes:
    """Return the last whole record.

    A crash during an append may have left a partly written frame at the end. It is safe to ignore
    that frame: the lighthouse sends the messages that depend on a record only once the record is on
    disk, so nobody has acted on it. Damage anywhere else cannot come from a crash, and raises
    Unreadable.
    """
    last = None
    offset = 0
    while len(body) - offset >= _FORMAT_1_FRAME_HEADER.size:
        length, length_checksum, checksum = _FORMAT_1_FRAME_HEADER.unpack_from(body, offset)
        # The length has a 32-bit checksum of its own.
        length_bytes = body[offset : offset + 4]
        if xxhash.xxh3_64_intdigest(length_bytes) & 0xFFFFFFFF != length_checksum:
            if body[offset:].strip(b"\0"):
                raise Unreadable("it is damaged: the checksum of a length is wrong")
            # Only zeros follow: the crash came after the file grew, before its data was written.
            break
        begin = offset + _FORMAT_1_FRAME_HEADER.size
        offset = begin + length
        payload = body[begin:offset]
        if xxhash.xxh3_64_intdigest(payload) == checksum:
            last = payload
        # A wrong checksum is tolerated only in the last frame, which a crash may have torn.
        elif offset < len(body):
            raise Unreadable("it is damaged: the checksum of a record is wrong")
    if last is None:
        raise Unreadable("it is damaged: it has no complete record")
    return last


def _with_newest_id(record: JournalRecord) -> JournalRecord:
    """Fill in `newest`, the highest quorum id that was issued, which format 1 does not store."""
    quorums = list(record.proposals)
    if record.current is not None:
        quorums.append(record.current)
    newest = max((quorum.id for quorum in quorums), default=QuorumId(record.epoch, 0))
    return msgspec.structs.replace(record, newest=newest)
