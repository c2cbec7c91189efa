"""Reads the names of a stored checkpoint's objects without torch, for `everstep checkpoints`.

The names are the keys of the manifest's tree, at the end of rank 0's file (state_files.py). Only the
fields that lead there are decoded, and those are the same in every version of the files.
"""

import struct

import msgspec

from everstep.storage.files import DamagedFile, PartFile

_LENGTH = struct.Struct("<Q")
# This is the MessagePack extension type of a value with a tag (state/manifest.py).
_TAGGED = 15
# An entry with one of these tags is not an object that the script has passed (state/contents/tags.py).
_OTHER_TAGS = ("elsewhere", "found")


class _Description(msgspec.Struct):
    manifest: bytes


class _Manifest(msgspec.Struct):
    tree: bytes


class _Tag(msgspec.Struct):
    type: str


def object_names(file: PartFile) -> list[str]:
    """Return the names of the passed objects whose state is in a rank's file. Raises DamagedFile."""
    decode = msgspec.msgpack.decode
    end = file.size - _LENGTH.size
    (length,) = _LENGTH.unpack(_read(file, end, _LENGTH.size))
    try:
        description = decode(_read(file, end - length, length), type=_Description)
        tree = decode(decode(description.manifest, type=_Manifest).tree, type=dict[str, object])
        return [name for name, value in tree.items() if _is_passed_object(value)]
    except msgspec.MsgspecError as error:
        raise DamagedFile(f"the description in {file.url} cannot be decoded: {error}") from error


def _read(file: PartFile, start: int, size: int) -> memoryview:
    if start < 0:
        raise DamagedFile(f"{file.url} does not end with a description of its state")
    data = memoryview(bytearray(size))
    file.read_range(start, data)
    return data


def _is_passed_object(value: object) -> bool:
    if not isinstance(value, msgspec.msgpack.Ext) or value.code != _TAGGED:
        return False
    tag, _ = msgspec.msgpack.decode(value.data, type=tuple[bytes, msgspec.Raw])
    return msgspec.msgpack.decode(tag, type=_Tag).type not in _OTHER_TAGS
