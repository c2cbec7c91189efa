"""The default transport: live state over HTTP, from all donors at once (http_fetch.py). This is the donor's side.

    GET /manifest                        200 an xxh3_64, the snapshot's id, and the manifest | 404 not offered yet
    GET /{id}/chunks/{first}-{end}       200 for each chunk of [first, end) its bytes, then its xxh3_64 | 410 withdrawn
    GET /{id}/digests/{first}-{end}      200 for each of those chunks its xxh3_64 | 410 withdrawn

Before the first request both ends prove that they know the job token (peer_auth.py), for one transfer's key. What
follows is guarded against damage, not against an attacker on the path: that needs TLS.

Each joiner has a thread, which mostly waits in the kernel. So a slow or dead reader costs one idle thread and delays
nobody. Snapshots are read in place (snapshot.py); their digests are sent only while the memory has not changed.
"""

import contextlib
import logging
import re
import socket
import threading
from collections.abc import Callable, Sequence
from http.server import BaseHTTPRequestHandler
from typing import Any

import xxhash

from everstep.core.types import joined
from everstep.errors import ConfigError
from everstep.net.fork_guard import guard
from everstep.net.peer_auth import Badge, Gate, wait_for
from everstep.recovery.arrival import Arrival
from everstep.recovery.http_fetch import PURPOSE, Fetch
from everstep.recovery.manifest import DIGEST_BYTES
from everstep.recovery.snapshot import Snapshot, blocks_of
from everstep.recovery.transport import Place, Transfer

JOINERS_MAX = 64
STALL_S = 60.0  # a joiner that asks for nothing, or takes nothing, for so long is cut off
OFFER_S = 1.0  # that a joiner waits for an answer when there is no offer yet
DIGESTS_AT_ONCE = 8  # so that the joiner can compare some while others are computed
_JOIN_S = 5.0
_LOCAL_SEND_BYTES = 512 << 10
_CHUNKS = re.compile(r"/([0-9a-f]{16})/(chunks|digests)/(\d{1,15})-(\d{1,15})")

log = logging.getLogger("everstep.recovery")


class HttpTransport:
    """A RecoveryTransport (transport.py). It offers one snapshot at a time."""

    name = "http"

    def __init__(self, stall_s: float = STALL_S) -> None:
        self.stall_s = stall_s
        self._token = b""
        self._changed = threading.Condition()  # guards the offer and the joiners
        self._offer: tuple[str, Snapshot] | None = None
        # with the key that each may ask for
        self._joiners: dict[socket.socket, tuple[str, threading.Thread]] = {}
        self._listener: socket.socket | None = None
        self._gate: Gate | None = None
        self._acceptor = threading.Thread(
            target=self._accept, name="everstep-recovery", daemon=True
        )
        self._is_closed = False
        self._unguard: Callable[[], None] = lambda: None

    def open(self, place: Place) -> str:
        try:
            family = socket.getaddrinfo(place.host, 0, type=socket.SOCK_STREAM)[0][0]
            self._listener = socket.create_server((place.host, 0), family=family, backlog=128)
        except (OSError, UnicodeError) as error:  # UnicodeError: of a host name
            raise ConfigError(
                f"recovery cannot listen on {place.host}: {error}; choose another address"
            ) from error
        self._token = place.token
        self._gate = Gate(self._listener, Badge(secret=place.token, purpose=PURPOSE))
        self._unguard = guard(self.list_fds)
        self._acceptor.start()
        return f"http://{joined((place.host, self._listener.getsockname()[1]))}"

    def offer(self, snapshot: Snapshot, transfers: Sequence[Transfer]) -> None:
        self._replace((transfers[0].key, snapshot))

    def withdraw(self, key: str) -> None:
        if self._offer is not None and self._offer[0] == key:
            self._replace(None)

    def fetch(self, transfer: Transfer, arrival: Arrival) -> Fetch:
        return Fetch(
            [donor.address for donor in transfer.donors], transfer.key, self._token, arrival
        )

    def close(self) -> None:
        self._is_closed = True
        self._replace(None)
        if self._listener is None or self._gate is None:
            return
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # wakes the acceptor
        # `open` may have failed to start it.
        if self._acceptor.is_alive():
            self._acceptor.join(_JOIN_S)
        self._gate.close()
        with self._changed:
            threads = [thread for _, thread in self._joiners.values()]
            self._cut(lambda _: True)
        for thread in threads:
            thread.join(_JOIN_S)
        self._unguard()

    def offered(self, key: str, wait_s: float = 0.0) -> Snapshot | None:
        """What is offered under this key, as soon as there is something."""
        with self._changed:
            self._changed.wait_for(
                lambda: self._is_closed or (self._offer and self._offer[0] == key), wait_s
            )
            return self._offer[1] if self._offer is not None and self._offer[0] == key else None

    def list_fds(self) -> list[int]:
        """For the fork guard. Takes no lock: a forked child may find it held by a thread that it does not have."""
        fds = [sock.fileno() for sock in tuple(self._joiners)] + (
            self._gate.fds() if self._gate is not None else []
        )
        return [fd for fd in fds if fd >= 0]

    def _replace(self, offer: tuple[str, Snapshot] | None) -> None:
        """Whoever reads what was offered before is cut off: it may change from now on."""
        with self._changed:
            gone, self._offer = self._offer, offer
            if gone is not None:
                gone[1].revoke()
                self._cut(lambda key: key == gone[0])
            self._changed.notify_all()

    def _cut(self, is_meant: Callable[[str], bool]) -> None:
        """Under the lock, or a socket could have been closed, and another one have its number."""
        for sock, (key, _) in self._joiners.items():
            if is_meant(key):
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        assert self._gate is not None
        while not self._is_closed:
            next_s = self._gate.next_s()
            wait_for([self._gate], STALL_S if next_s is None else next_s)
            for sock, about in self._gate.admit():
                self._admit(sock, about.decode(errors="replace"))

    def _admit(self, sock: socket.socket, key: str) -> None:
        thread = threading.Thread(
            target=self._serve, args=(sock, key), name="everstep-recovery", daemon=True
        )
        with self._changed:
            if len(self._joiners) >= JOINERS_MAX or self._is_closed:
                sock.close()
                return
            try:
                thread.start()
            except RuntimeError as error:
                # The process is at its limit of threads. The joiner asks again, or asks another.
                log.warning("a joiner cannot be given the live state: %s", error)
                sock.close()
                return
            # The thread needs this lock before it takes itself out again.
            self._joiners[sock] = key, thread

    def _serve(self, sock: socket.socket, key: str) -> None:
        """A joiner's thread."""
        try:
            suit_one_host(sock)
            _Requests(sock, key, self)
        except OSError as error:
            log.info("recovery: the connection of a joiner ended: %s", error)
        finally:
            with self._changed:
                del self._joiners[sock]
                sock.close()


class _Requests(BaseHTTPRequestHandler):
    """Answers one joiner until the connection ends, which may ask for this key only."""

    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def __init__(self, sock: socket.socket, key: str, transport: HttpTransport) -> None:
        self.timeout = transport.stall_s  # type: ignore[misc]
        self._key = key
        self._transport = transport
        super().__init__(sock, None, None)  # type: ignore[arg-type]

    def do_GET(self) -> None:
        if self.path == "/manifest":
            snapshot = self._transport.offered(self._key, OFFER_S)
            if snapshot is None:
                self._begin(404, 0)
                return
            body = bytes.fromhex(snapshot.id) + snapshot.manifest_bytes
            self._begin(200, DIGEST_BYTES + len(body))
            self.wfile.write(xxhash.xxh3_64_digest(body) + body)
            return
        asked, snapshot = _CHUNKS.fullmatch(self.path), self._transport.offered(self._key)
        if asked is None or snapshot is None or snapshot.id != asked[1]:
            self._begin(410 if asked is not None else 400, 0)
            return
        chunks = range(int(asked[3]), int(asked[4]))
        if not chunks or chunks.stop > snapshot.chunk_count:
            self._begin(400, 0)
        elif asked[2] == "digests":
            self._send_digests(snapshot, chunks)
        else:
            self._send_chunks(snapshot, chunks)

    def _begin(self, status: int, length: int) -> None:
        self.send_response_only(status)
        self.send_header("Content-Length", str(length))
        self.end_headers()

    def _send_chunks(self, snapshot: Snapshot, chunks: range) -> None:
        self._begin(
            200, snapshot.chunks.size(chunks.start, chunks.stop) + len(chunks) * DIGEST_BYTES
        )
        for index in chunks:
            pieces, computed = snapshot.chunk(index), xxhash.xxh3_64()
            for block in blocks_of(pieces if len(pieces) == 1 else [memoryview(b"".join(pieces))]):
                computed.update(block)
                self.wfile.write(block)  # while it is in the processor's cache
            self._vouch(snapshot, computed.digest())

    def _send_digests(self, snapshot: Snapshot, chunks: range) -> None:
        self._begin(200, len(chunks) * DIGEST_BYTES)
        for at in range(0, len(chunks), DIGESTS_AT_ONCE):
            self._vouch(snapshot, b"".join(map(snapshot.digest, chunks[at : at + DIGESTS_AT_ONCE])))

    def _vouch(self, snapshot: Snapshot, digests: bytes) -> None:
        if snapshot.is_revoked:  # looked at after the chunks were read
            raise ConnectionAbortedError("withdrawn in the middle")
        self.wfile.write(digests)

    def log_message(self, format: str, *args: Any) -> None:  # noqa: A002 - as http.server has it
        log.debug("recovery: " + format, *args)


def suit_one_host(sock: socket.socket) -> None:
    """Set a sender's options where its reader has the same address.

    There is no network to be spared then: BBR, the default of many hosts, paces what it sends by its estimate of one.
    And what is on its way is best read while it is in the processor's cache: the system lets up to 4 MiB wait at a
    sender, and what three of them have waiting goes to memory and comes from there.
    """
    if sock.getsockname()[0] != sock.getpeername()[0]:
        return
    with contextlib.suppress(OSError):  # allowed everywhere as a rule, but a host may forbid it
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b"reno")
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _LOCAL_SEND_BYTES)
