"""Makes a joiner's HTTP requests to one donor, and reads the answers.

http_transport.py is the donor's side, and lists the requests. Each chunk is followed by its digest.
The chunks of the state go into the joiner's receive buffer, an `Arrival`.

The threads of a fetch (http_fetch.py) call these functions, which block and take no lock. They
raise OSError if a new connection may help, and RemoteProtocolError for an answer that no working
donor would send.
"""

import http.client

import xxhash

from everstep.errors import RecoveryFailed, RemoteProtocolError
from everstep.state.arrival import Arrival
from everstep.state.chunk_plan import Work
from everstep.state.manifest import DIGEST_BYTES, Limits, Manifest, decode
from everstep.state.snapshot import blocks_of

# The length of a snapshot's id (snapshot.py).
ID_BYTES = 8


class DonorBusy(ConnectionError):
    """The donor serves as many connections as it can, and has closed this one."""


def request_manifest(
    connection: http.client.HTTPConnection, url: str
) -> tuple[Manifest, str] | None:
    """Return the donor's manifest and its snapshot's id, or None if it offers nothing yet."""
    limits = Limits()
    response = _get(connection, "/manifest", limits.manifest_bytes)
    if response.status == http.HTTPStatus.NOT_FOUND:
        return None
    if response.status != http.HTTPStatus.OK:
        raise RemoteProtocolError(f"{url} returned status {response.status}")
    # The body consists of a digest of the rest, the snapshot's id, and the manifest.
    body = _read(response, response.length or 0)
    if xxhash.xxh3_64_digest(body[DIGEST_BYTES:]) != body[:DIGEST_BYTES]:
        raise ConnectionError("the manifest arrived corrupted")
    manifest_start = DIGEST_BYTES + ID_BYTES
    snapshot_id = body[DIGEST_BYTES:manifest_start].hex()
    manifest = decode(body[manifest_start:], limits)
    return manifest, snapshot_id


def request_work(
    connection: http.client.HTTPConnection, url: str, snapshot_id: str, work: Work, arrival: Arrival
) -> http.client.HTTPResponse | None:
    """Ask for the range of chunks in `work`, and return the answer with its body still unread.

    With `work.is_check`, only the chunks' digests are asked for. `arrival` knows the chunks' sizes.
    Return None if the donor is itself a joiner (a relay), and has yet to fetch them. Raises
    RecoveryFailed if the snapshot has been withdrawn.
    """
    chunks = work.chunks
    resource = "digests" if work.is_check else "chunks"
    size = len(chunks) * DIGEST_BYTES
    if not work.is_check:
        size += arrival.chunks.size(chunks.start, chunks.stop)
    path = f"/{snapshot_id}/{resource}/{chunks.start}-{chunks.stop}"
    response = _get(connection, path, size)
    return _checked(response, url, size)


def request_from_group_peer(
    connection: http.client.HTTPConnection, url: str, snapshot_id: str, chunk: int, chunk_bytes: int
) -> http.client.HTTPResponse | None:
    """Ask another rank of this group for one chunk. Return None if it has yet to fetch it."""
    size = chunk_bytes + DIGEST_BYTES
    response = _get(connection, f"/{snapshot_id}/chunks/{chunk}-{chunk + 1}", size)
    return _checked(response, url, size)


def _checked(
    response: http.client.HTTPResponse, url: str, size: int
) -> http.client.HTTPResponse | None:
    """Return an answer of `size` bytes, or None if the sender has yet to fetch the chunks."""
    if response.status == http.HTTPStatus.NOT_FOUND:
        return None
    if response.status != http.HTTPStatus.OK:
        raise RecoveryFailed(f"{url} has withdrawn the state")
    if response.length != size:
        raise RemoteProtocolError(f"{url} sends {response.length} bytes instead of {size}")
    return response


def read_chunk(response: http.client.HTTPResponse, arrival: Arrival, chunk: int) -> bytes | None:
    """Read the next chunk into the arrival. Return its digest, or None if it arrived damaged."""
    computed = xxhash.xxh3_64()
    for piece in blocks_of(arrival.chunk(chunk)):
        _read_into(response, piece)
        computed.update(piece)
    digest = computed.digest()
    return digest if read_digest(response) == digest else None


def read_digest(response: http.client.HTTPResponse) -> bytes:
    return _read(response, DIGEST_BYTES)


def _get(
    connection: http.client.HTTPConnection, path: str, bytes_max: int
) -> http.client.HTTPResponse:
    connection.request("GET", path)
    response = connection.getresponse()
    if response.length is None or response.length > bytes_max:
        raise RemoteProtocolError(
            f"the donor's answer has {response.length} bytes; at most {bytes_max} are accepted"
        )
    if response.status != http.HTTPStatus.OK:
        # Discard the body, so that the connection can take the next request.
        response.read()
    if response.status == http.HTTPStatus.SERVICE_UNAVAILABLE:
        raise DonorBusy("it is serving too many other groups")
    return response


def _read_into(response: http.client.HTTPResponse, buffer: memoryview) -> None:
    if response.readinto(buffer) != len(buffer):
        raise ConnectionResetError("the connection was closed in the middle of an answer")


def _read(response: http.client.HTTPResponse, size: int) -> bytes:
    data = bytearray(size)
    _read_into(response, memoryview(data))
    return bytes(data)
