"""The default transport for live state, over HTTP. This file is the donor's side.

A *snapshot* is a view of the donor's state, and its *manifest* describes the tensors in it. A
joiner fetches from all donors at once (http_fetch.py):

    GET /manifest                     200 the snapshot's id and manifest, preceded by their digest
                                      404 nothing is offered yet
    GET /{id}/chunks/{first}-{end}    200 the chunks in [first, end), each followed by its digest
    GET /{id}/digests/{first}-{end}   200 only the digests of those chunks
                                      410 (for both) the snapshot has been withdrawn
    any request                       503 too many are connected; the joiner waits and tries again

A joiner serves the other ranks of its group, and other joiners, in the same way (relay.py). It
answers 404 for chunks that it has yet to fetch, and 410 for those that another rank of its group
serves.

Each snapshot is served under a *key*, a name that donor and joiner both compute, so that the joiner
can ask for it. A later snapshot may have the same key (engine/joining/serving.py). So each also has
a random *id*, which keeps a joiner from reading one snapshot's chunks with another's manifest.

A joiner accepts no chunk without its digest. A donor that pauses revokes its snapshot before it
changes the tensors, and then sends none of that snapshot's digests. A live offer may change while
it is read, so the joiner verifies that copy later.

Before the first request both ends prove that they know the job token (net/peer_auth.py), and the
joiner names one key. The connection can read only that key's snapshot. After that, the digests
protect the data against corruption, but not against an attacker on the path. That would need TLS.

Each joiner is served by a thread of its own, which mostly waits in the kernel. So a slow or dead
joiner costs one idle thread, and delays nobody.
"""

import contextlib
import logging
import re
import socket
import threading
from collections.abc import Callable, Sequence
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from typing import Any, NamedTuple

import xxhash

from everstep.core.types import joined
from everstep.errors import ConfigError
from everstep.net.call import wait_for
from everstep.net.fork_guard import guard
from everstep.net.gate import Gate
from everstep.net.peer_auth import PeerCredentials
from everstep.net.sockets import hang_up
from everstep.net.threads import start_daemon
from everstep.replica_groups.recovery.http_fetch import PURPOSE, Fetch
from everstep.replica_groups.recovery.relay import ArrivingSnapshot
from everstep.replica_groups.recovery.slices import Slices
from everstep.replica_groups.recovery.transport import Place, Transfer
from everstep.state.arrival import Arrival
from everstep.state.manifest import DIGEST_BYTES
from everstep.state.snapshot import Snapshot, blocks_of

# This many connections are served at once, and further ones get a 503 and try again. A donor is
# assigned 16 joiners, whatever the size of the job, and also serves up to 15 ranks of its group.
JOINERS_MAX = 64
# A joiner is disconnected if it sends no request, or reads nothing, for this long. It connects
# again if it wants more, so this limits neither a transfer nor a step.
STALL_S = 60.0
# How long a request waits for an offer, or for chunks to arrive, before it gets 404.
OFFER_S = 1.0
# Digests are sent in batches of this size, so the joiner compares some while more are computed.
DIGESTS_AT_ONCE = 8
_THREAD_JOIN_S = 5.0
_LOCAL_SEND_BYTES = 512 << 10
_BUSY = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n"
_CHUNKS_PATH = re.compile(
    r"/(?P<id>[0-9a-f]{16})/(?P<what>chunks|digests)/(?P<first>\d{1,15})-(?P<end>\d{1,15})"
)

log = logging.getLogger("everstep.recovery")


class _Offer(NamedTuple):
    key: str
    snapshot: Snapshot


class HttpTransport:
    """The RecoveryTransport (transport.py) over HTTP. It serves snapshots in two ways.

    - An *offer* is what every transport has: the donor calls `offer` and pauses, and the joiner
      calls `fetch`. There is one offer at a time, so a new one replaces the old one.
    - A *live offer* is read while the donor trains (pieces.py): the donor calls `offer_live`, and
      the joiner calls `read`. Several may be open at once. Only this transport has them.

    `withdraw` ends either kind.
    """

    name = "http"

    def __init__(self, stall_s: float = STALL_S) -> None:
        self.stall_s = stall_s
        self._token = b""
        # This is the lock for the offers and the joiners.
        self._changed = threading.Condition()
        # Joiners ask for a manifest at the same moment, and that of a large state takes seconds to
        # make. With this lock one thread makes it, and the others find it cached.
        self._manifest_lock = threading.Lock()
        self._offer: _Offer | None = None
        # The snapshots of `offer_live`, by key. They are served in addition to the offer.
        self._live_offers: dict[str, Snapshot] = {}
        # Maps each joiner's connection to the key that it may ask for, and its serving thread.
        self._joiners: dict[socket.socket, tuple[str, threading.Thread]] = {}
        self._listener: socket.socket | None = None
        # The gate accepts connections, and admits those that prove that they know the job token.
        self._gate: Gate | None = None
        self._acceptor = threading.Thread(
            target=self._accept, name="everstep-recovery", daemon=True
        )
        self._is_closed = False
        self._unguard: Callable[[], None] = lambda: None

    def open(self, place: Place) -> str:
        try:
            family, *_ = socket.getaddrinfo(place.host, 0, type=socket.SOCK_STREAM)[0]
            self._listener = socket.create_server((place.host, 0), family=family, backlog=128)
        except (OSError, UnicodeError) as error:
            # A malformed host name raises UnicodeError.
            raise ConfigError(
                f"recovery cannot listen on {place.host}: {error}; choose another address"
            ) from error
        self._token = place.token
        self._gate = Gate(self._listener, PeerCredentials(secret=place.token, purpose=PURPOSE))
        # The fork guard makes a forked child, such as a DataLoader worker, release these sockets.
        # Otherwise they would stay open after this process has died.
        self._unguard = guard(self.list_fds)
        self._acceptor.start()
        port = self._listener.getsockname()[1]
        host_and_port = joined((place.host, port))
        return f"http://{host_and_port}"

    def offer(self, snapshot: Snapshot, transfers: Sequence[Transfer]) -> None:
        # All transfers of one offer have the same key.
        self._replace_offer(_Offer(transfers[0].key, snapshot))

    def withdraw(self, key: str) -> None:
        if self._offer is not None and self._offer.key == key:
            self._replace_offer(None)
        with self._changed:
            if key in self._live_offers:
                self._live_offers.pop(key).revoke()
                self._disconnect(lambda other: other == key)

    def offer_live(self, key: str, snapshot: Snapshot) -> None:
        """Serve this snapshot under `key` until it is withdrawn. Other snapshots stay available."""
        with self._changed:
            self._live_offers[key] = snapshot
            self._changed.notify_all()

    def is_asked_for(self, key: str) -> bool:
        """Return whether a joiner is connected for this key. This takes no lock."""
        return any(joiner_key == key for joiner_key, _ in tuple(self._joiners.values()))

    def read(self, address: str, key: str, arrival: Arrival, slices: Slices | None = None) -> Fetch:
        """Return a fetch of what one donor serves under this key. It writes into `arrival`."""
        return Fetch([address], key, self._token, arrival, slices=slices)

    def fetch(self, transfer: Transfer, arrival: Arrival, slices: Slices | None = None) -> Fetch:
        addresses = [donor.address for donor in transfer.donors]
        return Fetch(addresses, transfer.key, self._token, arrival, slices=slices)

    def close(self) -> None:
        self._is_closed = True
        self._replace_offer(None)
        for key in tuple(self._live_offers):
            self.withdraw(key)
        if self._listener is None or self._gate is None:
            return
        hang_up(self._listener)  # wakes the acceptor
        # `open` may have failed to start it.
        if self._acceptor.is_alive():
            self._acceptor.join(_THREAD_JOIN_S)
        self._gate.close()
        with self._changed:
            threads = [thread for _, thread in self._joiners.values()]
            self._disconnect(lambda _: True)
        for thread in threads:
            thread.join(_THREAD_JOIN_S)
        self._unguard()

    def offered(self, key: str, wait_s: float = 0.0) -> Snapshot | None:
        """Return the offer under this key, or None if none comes within `wait_s`."""
        with self._changed:
            self._changed.wait_for(lambda: self._is_closed or self._snapshot_for(key), wait_s)
            return self._snapshot_for(key)

    def manifest_of(self, snapshot: Snapshot) -> bytes:
        with self._manifest_lock:
            return snapshot.manifest_bytes

    def _snapshot_for(self, key: str) -> Snapshot | None:
        if self._offer is not None and self._offer.key == key:
            return self._offer.snapshot
        return self._live_offers.get(key)

    def list_fds(self) -> list[int]:
        """List the sockets for the fork guard.

        This takes no lock, since in a forked child the lock's holder may not exist.
        """
        fds = [sock.fileno() for sock in tuple(self._joiners)]
        if self._gate is not None:
            fds += self._gate.fds()
        return [fd for fd in fds if fd >= 0]

    def _replace_offer(self, offer: _Offer | None) -> None:
        """Replace the offer, and disconnect the old offer's readers: its tensors may change now."""
        with self._changed:
            old_offer = self._offer
            self._offer = offer
            if old_offer is not None:
                old_offer.snapshot.revoke()
                self._disconnect(lambda key: key == old_offer.key)
            self._changed.notify_all()

    def _disconnect(self, matches: Callable[[str], bool]) -> None:
        """Shut down each joiner's connection for which `matches(key)` returns True.

        The caller must hold the lock. Without it, `_serve` could close a socket meanwhile, and the
        shutdown could hit another connection that has been given the same file descriptor.
        """
        for sock, (key, _) in self._joiners.items():
            if matches(key):
                hang_up(sock)

    def _accept(self) -> None:
        assert self._gate is not None
        while not self._is_closed:
            next_s = self._gate.next_s()
            wait_for([self._gate], STALL_S if next_s is None else next_s)
            # The joiner has named the key in the handshake.
            for sock, key in self._gate.admit():
                self._admit(sock, key.decode(errors="replace"))

    def _admit(self, sock: socket.socket, key: str) -> None:
        with self._changed:
            if len(self._joiners) >= JOINERS_MAX or self._is_closed:
                # This answers the joiner's first request, which need not be read for that.
                with sock, contextlib.suppress(OSError):
                    sock.send(_BUSY)
                return
            try:
                thread = start_daemon("everstep-recovery", self._serve, sock, key)
            except RuntimeError as error:
                # No more threads can be started. The joiner retries, or uses another donor.
                log.warning("cannot send the live state to a joining group: %s", error)
                sock.close()
                return
            # The thread removes this entry when it ends. It cannot do so yet, as we hold the lock.
            self._joiners[sock] = key, thread

    def _serve(self, sock: socket.socket, key: str) -> None:
        """Answer one joiner's requests. Each connection runs this on a thread of its own."""
        try:
            tune_if_same_host(sock)
            # The constructor answers requests until the connection ends.
            _RequestHandler(sock, key, self)
        except OSError as error:
            # This is normal: a joiner that catches up (pieces.py) disconnects in every step.
            log.debug("recovery: the connection of a joiner ended: %s", error)
        finally:
            with self._changed:
                del self._joiners[sock]
                sock.close()


class _RequestHandler(BaseHTTPRequestHandler):
    """Answers one joiner until its connection ends. It serves only the snapshot under `key`."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def __init__(self, sock: socket.socket, key: str, transport: HttpTransport) -> None:
        self.timeout = transport.stall_s  # type: ignore[misc]
        self._key = key
        self._transport = transport
        super().__init__(sock, None, None)  # type: ignore[arg-type]

    def do_GET(self) -> None:
        if self.path == "/manifest":
            self._send_manifest()
            return
        request = _CHUNKS_PATH.fullmatch(self.path)
        if request is None:
            self._send_header_lines(HTTPStatus.BAD_REQUEST, length=0)
            return
        snapshot = self._transport.offered(self._key)
        if snapshot is None or snapshot.id != request["id"]:
            self._send_header_lines(HTTPStatus.GONE, length=0)
            return
        chunks = range(int(request["first"]), int(request["end"]))
        # An ArrivingSnapshot is served by a joiner, which may still be fetching it (relay.py).
        if not chunks or chunks.stop > snapshot.chunk_count:
            self._send_header_lines(HTTPStatus.BAD_REQUEST, length=0)
        elif isinstance(snapshot, ArrivingSnapshot) and not snapshot.serves(chunks):
            self._send_header_lines(HTTPStatus.GONE, length=0)
        elif isinstance(snapshot, ArrivingSnapshot) and not snapshot.wait_for(chunks, OFFER_S):
            self._send_header_lines(HTTPStatus.NOT_FOUND, length=0)
        elif request["what"] == "digests":
            self._send_digests(snapshot, chunks)
        else:
            self._send_chunks(snapshot, chunks)

    def _send_manifest(self) -> None:
        snapshot = self._transport.offered(self._key, OFFER_S)
        if snapshot is None:
            self._send_header_lines(HTTPStatus.NOT_FOUND, length=0)
            return
        body = bytes.fromhex(snapshot.id) + self._transport.manifest_of(snapshot)
        self._send_header_lines(HTTPStatus.OK, DIGEST_BYTES + len(body))
        self.wfile.write(xxhash.xxh3_64_digest(body) + body)

    def _send_header_lines(self, status: int, length: int) -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(length))
        self.end_headers()

    def _send_chunks(self, snapshot: Snapshot, chunks: range) -> None:
        payload_bytes = snapshot.chunks.size(chunks.start, chunks.stop)
        self._send_header_lines(HTTPStatus.OK, payload_bytes + len(chunks) * DIGEST_BYTES)
        for index in chunks:
            views = snapshot.chunk(index)
            # A chunk may span many small tensors. Join their bytes, to avoid one write for each.
            if len(views) != 1:
                views = [memoryview(b"".join(views))]
            computed = xxhash.xxh3_64()
            # Each block is sent while it is still in the processor's cache from hashing.
            for block in blocks_of(views):
                computed.update(block)
                self.wfile.write(block)
            self._send_unless_revoked(snapshot, computed.digest())

    def _send_digests(self, snapshot: Snapshot, chunks: range) -> None:
        self._send_header_lines(HTTPStatus.OK, len(chunks) * DIGEST_BYTES)
        for start in range(0, len(chunks), DIGESTS_AT_ONCE):
            batch = chunks[start : start + DIGESTS_AT_ONCE]
            self._send_unless_revoked(snapshot, b"".join(map(snapshot.digest, batch)))

    def _send_unless_revoked(self, snapshot: Snapshot, digests: bytes) -> None:
        """Send the digests of chunks just read. Raise instead if the snapshot has been revoked."""
        if snapshot.is_revoked:
            raise ConnectionAbortedError("the state was withdrawn while it was being sent")
        self.wfile.write(digests)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
        log.debug("recovery: " + format, *args)


def tune_if_same_host(sock: socket.socket) -> None:
    """Tune a sending socket if its reader is on the same host.

    The congestion control is set to Reno, because BBR, the default of many hosts, paces its sending
    even within one host. The send buffer is made smaller, so that bytes are read while still in the
    CPU's cache. A default buffer holds up to 4 MiB. When several donors on one host send at once,
    their default buffers together can overflow the cache.
    """
    if sock.getsockname()[0] != sock.getpeername()[0]:
        return
    # Nearly all hosts allow Reno. On the others the default stays.
    with contextlib.suppress(OSError):
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _LOCAL_SEND_BYTES)
