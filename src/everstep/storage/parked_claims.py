"""Lets one heartbeat stand for a job's claims on all the stages that it has finished.

A sweep may have hundreds of them. The claim of such a stage is *parked*: its file is no longer
replaced, and its content names the *anchor*, a directory in which the same agent renews its claim.
A parked claim counts as renewed whenever that one is.

The anchor is the job's first stage.
"""

import itertools

import msgspec

from everstep.storage.file_system import Storage, StorageFailed
from everstep.storage.locations import is_url

# This takes the place of the phase in the name of a parked claim's file.
PARKED = "parked"
# The first parts of a URL are its protocol, an empty one, and its bucket.
_PARTS_OF_BUCKET = 3


class _Pointer(msgspec.Struct, frozen=True):
    """The content of a parked claim. Both paths begin at the folder that contains both directories.

    So it holds under another mount point, and not for a copy of one of the directories.
    """

    own: tuple[str, ...]
    anchor: tuple[str, ...]


def pointer_to(anchor: str, own: str) -> bytes | None:
    """Return the content of a parked claim in `own`, or None if the storages differ."""
    anchor_parts, own_parts = anchor.split("/"), own.split("/")
    pairs = zip(anchor_parts, own_parts, strict=False)
    common = len(list(itertools.takewhile(lambda pair: pair[0] == pair[1], pairs)))
    if common < (_PARTS_OF_BUCKET if is_url(own) else 1):
        return None
    return msgspec.json.encode(_Pointer(tuple(own_parts[common:]), tuple(anchor_parts[common:])))


def names_at_anchor(storage: Storage, claim: str, folder: str) -> set[str]:
    """List a folder in the anchor of the parked claim with this path. Raises StorageFailed."""
    try:
        pointer = msgspec.json.decode(storage.read(claim) or b"", type=_Pointer)
    except msgspec.DecodeError:
        # The file is being written, or was just deleted.
        return set()
    parts = storage.url.split("/")
    common = len(parts) - len(pointer.own)
    if common < 1 or tuple(parts[common:]) != pointer.own:
        return set()
    anchor = storage.beside("/".join([*parts[:common], *pointer.anchor]))
    try:
        # A missing folder would get all tries.
        return anchor.with_retries(0.0).names(folder)
    except StorageFailed as error:
        if isinstance(error.__cause__, FileNotFoundError | NotADirectoryError):
            return set()
    return anchor.names(folder)
