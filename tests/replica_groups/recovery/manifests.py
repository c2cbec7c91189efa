"""Wraps a manifest in a donor's HTTP response, and builds the state that a manifest describes."""

import xxhash

from everstep.recovery import Arrival
from everstep.replica_groups.recovery.http_requests import ID_BYTES
from everstep.state.manifest import Manifest


def answer(body: bytes, status: str = "200 OK") -> bytes:
    return f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def manifest(data: bytes) -> bytes:
    body = bytes(ID_BYTES) + data
    return answer(xxhash.xxh3_64_digest(body) + body)


def build_whole(manifest: Manifest) -> None:
    """The state that it describes, whatever its payload is."""
    arrival = Arrival()
    arrival.begin(manifest)
    for index in range(arrival.chunk_count):
        arrival.verified(index)
    arrival.state()
