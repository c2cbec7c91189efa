"""Turns a small state into bytes, in the format in which a joiner gets the training state.

This stores values such as a loader's `state_dict()` without pickle. It runs both ends of a transfer
locally: a `Snapshot` gives a description of the state (the manifest) and its tensors' bytes, and an
`Arrival` rebuilds the state from them.
"""

from typing import Any

import msgspec

from everstep.state.arrival import Arrival
from everstep.state.snapshot import Snapshot


def pack(state: object) -> bytes:
    """Return the state as bytes. Raises ConfigError for a value that cannot be sent."""
    # Checkpoints have this key, since loaders' states were the first to be packed.
    snapshot = Snapshot.lend({"loader": state})
    pieces = (piece for index in range(snapshot.chunk_count) for piece in snapshot.chunk(index))
    return msgspec.msgpack.encode((snapshot.manifest_bytes, b"".join(pieces)))


def unpack(content: bytes) -> Any:
    """Return what `pack` has packed."""
    manifest, payload = msgspec.msgpack.decode(content)
    arrival = Arrival()
    arrival.begin(manifest)
    offset = 0
    for index in range(arrival.chunk_count):
        for piece in arrival.chunk(index):
            piece[:] = payload[offset : offset + len(piece)]
            offset += len(piece)
        arrival.verified(index)
    return arrival.state()["loader"]
