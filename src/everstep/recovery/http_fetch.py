"""Fetches the job's state over HTTP for a group that joins, from all its donors at once.

A *donor* is a member that sends the state. http_transport.py is its side, and lists the requests.
chunk_plan.py decides which donor is asked for which chunks. Where donors differ, the bytes of the
*primary* donor count. The chunks are written into an `Arrival` (arrival.py), which holds the
joining group's memory for the state.
"""

import contextlib
import http.client
import logging
import socket
import threading
import time
from collections.abc import Sequence
from urllib.parse import urlsplit

import xxhash

from everstep.errors import (
    ConfigError,
    EverstepError,
    RecoveryFailed,
    RemoteProtocolError,
    StateMismatch,
    StepInterrupted,
)
from everstep.net.fork_guard import guard
from everstep.net.peer_auth import Badge, Call, NotProven, complete
from everstep.recovery.arrival import Arrival, FetchReport
from everstep.recovery.chunk_plan import ChunkPlan, Work
from everstep.recovery.manifest import DIGEST_BYTES, Limits, Manifest, decode
from everstep.recovery.snapshot import blocks_of

# Both ends name this purpose when they authenticate the connection.
PURPOSE = "recovery"
# The length of the id of a *snapshot*: the state as one donor offers it (snapshot.py).
ID_BYTES = 8
# A donor is dropped after more than RETRIES failures in a row (broken connections, damaged chunks).
RETRIES = 3
# The first retry comes at once. Each later one waits this much longer than the one before.
RETRY_S = 0.05
# A donor is dropped if it sends nothing for STALL_S, or offers no state within OFFER_S.
STALL_S = 15.0
OFFER_S = 60.0
# The interval at which an idle donor's thread polls for work, and for a slow donor to replace.
POLL_S = 0.02
# The interval at which the training thread wakes, so that Python can run signal handlers.
_SIGNAL_POLL_S = 0.5

log = logging.getLogger("everstep.recovery")


class _Donor:
    """One donor, and the current connection to it."""

    def __init__(self, number: int, url: str) -> None:
        self.number = number
        self.url = url
        # The connection is in `call` during the authentication, and in `sock` afterwards.
        self.call: Call | None = None
        self.sock: socket.socket | None = None
        self.manifest: Manifest | None = None
        self.snapshot_id = ""
        # Whether the fetch has dropped this donor for good.
        self.is_lost = False
        # Whether the donor's thread has stopped, and so writes to the arrival's memory no more.
        self.has_stopped = False
        # The number of failures since the last intact chunk or digest.
        self.failures = 0


class Fetch:
    """One try at fetching a state. The first donor that answers is the primary.

    It implements the protocol `Fetching`. `key` names the transfer, and `token` is the job token.
    `run` starts a thread for each donor. The lock of `_changed` guards what those threads share.
    They receive the bytes without that lock, since each writes only the chunks that it has claimed.
    """

    def __init__(
        self,
        urls: Sequence[str],
        key: str,
        token: bytes,
        arrival: Arrival,
        *,
        stall_s: float = STALL_S,
        offer_s: float = OFFER_S,
        retries: int = RETRIES,
    ) -> None:
        self._badge = Badge(secret=token, purpose=PURPOSE, about=key.encode())
        self._arrival = arrival
        self._stall_s = stall_s
        self._offer_s = offer_s
        self._retries = retries
        self._changed = threading.Condition(threading.RLock())
        self._donors = [_Donor(number, url) for number, url in enumerate(dict.fromkeys(urls))]
        # These two are set when the first manifest (a donor's description of its state) arrives.
        # Each later manifest must have its tensors in the same places.
        self._plan: ChunkPlan | None = None
        self._first_manifest: Manifest | None = None
        # For each donor that was dropped, the error that caused it.
        self._errors: list[EverstepError | RemoteProtocolError] = []
        # `run` raises this, if a donor's thread has set it.
        self._unexpected_error: Exception | None = None
        self._is_aborted = False
        # This tells all threads to stop, whether the fetch has succeeded, failed or was aborted.
        # Only `_is_complete` says that the whole state has arrived.
        self._is_over = False

    @property
    def report(self) -> FetchReport:
        """The progress so far. Any thread may read it."""
        return self._arrival.report

    def run(self) -> dict[str, object]:
        """Fetch and verify the whole state.

        After an error no state has been loaded, but the arrival's memory may have been written to.
        The errors are:

        - StepInterrupted after `abort`.
        - StateMismatch if the state does not fit this member's.
        - RemoteProtocolError for bytes that no working donor would send.
        - RecoveryFailed if a retry may succeed.
        """
        # The fork guard makes a forked child, such as a DataLoader worker, release these sockets.
        unguard = guard(self.list_fds)
        threads: list[threading.Thread] = []
        try:
            for donor in self._donors:
                thread = threading.Thread(
                    target=self._run_donor, args=(donor,), name="everstep-fetch", daemon=True
                )
                thread.start()
                threads.append(thread)
            with self._changed:
                while not (self._is_over or self._is_complete):
                    self._changed.wait(_SIGNAL_POLL_S)
        finally:
            self._end_fetch()
            # After this no thread touches the arrival's memory any more.
            for thread in threads:
                thread.join()
            unguard()
        try:
            if self._is_aborted:
                raise StepInterrupted(f"fetching live state from {self._donors[0].url} was aborted")
            if not self._is_complete:
                raise self._unexpected_error or _most_severe(self._errors)
            return self._arrival.state()
        finally:
            # This object refers to the errors, and their tracebacks refer back to it. That cycle
            # would keep the state's memory alive until the garbage collector runs. So drop the
            # errors, and the arrival's references to that memory.
            self._errors = []
            self._unexpected_error = None
            self._arrival.discard()

    def abort(self) -> None:
        """Make `run` raise StepInterrupted now, or as soon as it is called."""
        self._is_aborted = True
        self._end_fetch()

    def list_fds(self) -> list[int]:
        """List the sockets for the fork guard.

        This takes no lock, since in a forked child the lock's holder may not exist.
        """
        sockets = [
            sock for donor in self._donors for sock in (donor.call, donor.sock) if sock is not None
        ]
        return [sock.fileno() for sock in sockets if sock.fileno() >= 0]

    @property
    def _is_complete(self) -> bool:
        return self._plan is not None and self._plan.is_complete

    def _end_fetch(self) -> None:
        """End the fetch. Shut down all connections, and wake the donors' threads."""
        with self._changed:
            self._is_over = True
            for donor in self._donors:
                _shut_down_socket(donor)
            self._changed.notify_all()

    # ---- a donor's thread

    def _run_donor(self, donor: _Donor) -> None:
        try:
            while not (self._is_over or self._is_complete or donor.is_lost):
                self._use_connection(donor)
        except (EverstepError, RemoteProtocolError) as error:
            self._drop_donor(donor, error)
        except http.client.HTTPException as error:
            self._drop_donor(
                donor, RemoteProtocolError(f"{donor.url} sent an invalid HTTP response: {error!r}")
            )
        except Exception as error:
            # Nothing may escape this thread. `run` raises the error on the training thread.
            self._unexpected_error = self._unexpected_error or error
            self._end_fetch()
        finally:
            self._disconnect(donor)
            self._note_stopped(donor)

    def _use_connection(self, donor: _Donor) -> None:
        """Use one connection, until the fetch is over or the connection breaks.

        If it breaks, return so that the caller reconnects. Raise RecoveryFailed instead after a
        timeout, or when no retry is left.
        """
        try:
            self._fetch_from(donor)
        except OSError as error:
            self._disconnect(donor)
            donor.failures += 1
            if isinstance(error, TimeoutError) or donor.failures > self._retries:
                raise RecoveryFailed(
                    f"fetching live state from {donor.url} failed: {error}"
                ) from error
            with self._changed:
                if not (self._is_over or donor.is_lost):
                    self.report.retries += 1
                self._changed.wait_for(lambda: self._is_over, RETRY_S * (donor.failures - 1))

    def _fetch_from(self, donor: _Donor) -> None:
        """Connect to the donor, and ask it for chunks and digests until the fetch is over."""
        connection = self._connect(donor)
        if donor.manifest is None:
            self._add_manifest(donor, *self._await_manifest(donor, connection))
        while (work := self._next_work(donor)) is not None:
            chunks = work.chunks
            resource = "digests" if work.is_check else "chunks"
            # A check asks only for each chunk's digest. Other work asks for the bytes too.
            size = len(chunks) * DIGEST_BYTES
            if not work.is_check:
                size += self._arrival.chunks.size(chunks.start, chunks.stop)
            path = f"/{donor.snapshot_id}/{resource}/{chunks.start}-{chunks.stop}"
            response = _get(connection, path, size)
            if response.status != http.HTTPStatus.OK:
                raise RecoveryFailed(f"{donor.url} has withdrawn the state")
            if response.length != size:
                raise RemoteProtocolError(
                    f"{donor.url} sends {response.length} bytes instead of {size}"
                )
            if work.is_check:
                self._check_digests(donor, response, chunks)
            else:
                self._receive(donor, response, chunks)

    def _connect(self, donor: _Donor) -> http.client.HTTPConnection:
        """Return a connection whose two ends have proved that they know the job token."""
        try:
            url = urlsplit(donor.url)
            connection = http.client.HTTPConnection(url.hostname or "", url.port)
        except ValueError as error:
            raise RecoveryFailed(
                f"the donor's address {donor.url!r} is invalid: {error}"
            ) from error
        try:
            donor.call = Call((connection.host, connection.port), self._badge)
            sock = complete(
                donor.call, time.monotonic() + self._stall_s, lambda: self._raise_if_cut_off(donor)
            )
        except NotProven as error:
            raise RecoveryFailed(
                f"{donor.url} seems to be no member of this job: {error}"
            ) from error
        with self._changed:
            donor.sock = sock
            donor.call = None
            self._raise_if_cut_off(donor)
        sock.settimeout(self._stall_s)
        # With a socket in place, http.client uses it instead of connecting by itself.
        connection.sock = sock
        return connection

    def _raise_if_cut_off(self, donor: _Donor) -> None:
        """Make the donor's thread stop if the fetch is over, or the donor has been dropped."""
        if self._is_over or donor.is_lost:
            raise ConnectionAbortedError("cut off")

    def _await_manifest(
        self, donor: _Donor, connection: http.client.HTTPConnection
    ) -> tuple[Manifest, str]:
        """Wait until the donor offers the state. Return its manifest and its snapshot's id."""
        limits = Limits()
        deadline = time.monotonic() + self._offer_s
        while True:
            response = _get(connection, "/manifest", limits.manifest_bytes)
            if response.status != http.HTTPStatus.NOT_FOUND:
                break
            if time.monotonic() >= deadline:
                raise RecoveryFailed(f"{donor.url} does not offer the state")
            # 404 means that nothing is offered yet. A donor normally waits a second before it says
            # so. This pause avoids a busy loop with a donor that says so at once.
            with self._changed:
                self._changed.wait_for(lambda: self._is_over, POLL_S)
        if response.status != http.HTTPStatus.OK:
            raise RemoteProtocolError(f"{donor.url} answers with status {response.status}")
        # The body consists of a digest of the rest, the snapshot's id, and the manifest.
        body = _read(response, response.length or 0)
        if xxhash.xxh3_64_digest(body[DIGEST_BYTES:]) != body[:DIGEST_BYTES]:
            raise ConnectionError("the manifest arrived damaged")
        manifest_start = DIGEST_BYTES + ID_BYTES
        return decode(body[manifest_start:], limits), body[DIGEST_BYTES:manifest_start].hex()

    def _receive(self, donor: _Donor, response: http.client.HTTPResponse, chunks: range) -> None:
        """Read the chunks into the arrival, and compare each with the digest that follows it."""
        for chunk in chunks:
            computed = xxhash.xxh3_64()
            for piece in blocks_of(self._arrival.chunk(chunk)):
                _read_into(response, piece)
                computed.update(piece)
            digest = computed.digest()
            if _read(response, DIGEST_BYTES) == digest:
                self._arrival.filled(chunk)
                self._note_intact(donor, chunk, digest)
            else:
                self._note_damaged(donor, chunk)

    def _note_intact(self, donor: _Donor, chunk: int, digest: bytes) -> None:
        assert self._plan is not None
        with self._changed:
            donor.failures = 0
            bytes_from = self.report.bytes_from
            bytes_from[donor.url] = bytes_from.get(donor.url, 0) + self._arrival.chunks.size(chunk)
            is_done = self._plan.arrived_intact(donor.number, chunk, digest, time.monotonic())
            self._note_progress(chunk, is_done)

    def _note_damaged(self, donor: _Donor, chunk: int) -> None:
        assert self._plan is not None
        with self._changed:
            self._plan.damaged(donor.number, chunk, time.monotonic())
            self.report.digest_errors += 1
            donor.failures += 1
            log.warning(
                "recovery: chunk %d from %s arrived damaged; fetching it again", chunk, donor.url
            )
            if donor.failures > self._retries:
                raise RecoveryFailed(
                    f"chunk {chunk} from {donor.url} arrived damaged, and so did those before it"
                )

    def _check_digests(
        self, donor: _Donor, response: http.client.HTTPResponse, chunks: range
    ) -> None:
        """Use the primary's digests to check the chunks that have not come from the primary.

        Such a chunk has come from another donor, or the joiner seems to hold it already. In the
        second case `own_digest` copies the joiner's own bytes into the arrival.
        """
        plan = self._plan
        assert plan is not None
        for chunk in chunks:
            # If the chunk was not fetched, the plan may have no digest for it yet. Compute that
            # digest before reading the primary's, so that both sides hash at the same time.
            digest = plan.digests.get(chunk) or self._arrival.own_digest(chunk)
            primary_digest = _read(response, DIGEST_BYTES)
            with self._changed:
                donor.failures = 0
                is_done = plan.checked(
                    donor.number, chunk, digest, primary_digest, time.monotonic()
                )
                self._note_progress(chunk, is_done)

    def _note_progress(self, chunk: int, is_done: bool) -> None:
        """Pass the plan's verdict on a chunk to the arrival. The caller holds the lock."""
        if is_done:
            self._arrival.verified(chunk)
        # Wake the other threads only at the end, since doing so for each chunk would slow the
        # fetch. Idle threads look for new work every POLL_S anyway.
        if self._is_complete:
            self._changed.notify_all()

    # ---- what the donors' threads share

    def _add_manifest(self, donor: _Donor, manifest: Manifest, snapshot_id: str) -> None:
        """Record a donor's manifest. The first donor to send one becomes the primary."""
        with self._changed:
            self._raise_if_cut_off(donor)
            donor.manifest = manifest
            donor.snapshot_id = snapshot_id
            if self._plan is None or self._first_manifest is None:
                self._arrival.begin(manifest)
                self._first_manifest = manifest
                wanted = self._arrival.wanted()
                # The joiner seems to have these chunks already, judging by their first bytes.
                held = [chunk for chunk in wanted if self._arrival.may_have(chunk)]
                self._plan = ChunkPlan(wanted, len(self._donors), held)
                self._make_primary(donor)
            elif not manifest.is_laid_out_as(self._first_manifest):
                raise RecoveryFailed(f"{donor.url} offers a state with a different layout")
            elif self._donors[self._plan.primary].has_stopped:
                self._make_primary(donor)

    def _make_primary(self, donor: _Donor) -> None:
        """Make the donor the primary. Fetched chunks are kept if they match its digests."""
        assert self._plan is not None
        assert donor.manifest is not None
        self._plan.appoint(donor.number)
        self._arrival.adopt(donor.manifest)
        self._changed.notify_all()

    def _next_work(self, donor: _Donor) -> Work | None:
        """Wait for the donor's next work. Return None when the fetch is over."""
        plan = self._plan
        assert plan is not None
        with self._changed:
            while not (self._is_over or plan.is_complete):
                self._raise_if_cut_off(donor)
                now = time.monotonic()
                if (work := plan.claim(donor.number, now)) is not None:
                    return work
                # This donor is idle. If another is slow, drop that one. Its thread then gives its
                # chunks back to the plan, and this donor can claim them.
                if (slow := plan.find_slow_donor(donor.number, now)) is not None:
                    error = RecoveryFailed(
                        f"{self._donors[slow].url} is slow; others fetch what it was asked for"
                    )
                    self._drop_donor(self._donors[slow], error)
                self._changed.wait(POLL_S)
            return None

    def _disconnect(self, donor: _Donor) -> None:
        """Close the donor's connection, and let others fetch the chunks that it was asked for."""
        with self._changed:
            if donor.sock is not None:
                donor.sock.close()
            if self._plan is not None:
                self._plan.give_back(donor.number)
            self._changed.notify_all()

    def _drop_donor(self, donor: _Donor, error: EverstepError | RemoteProtocolError) -> None:
        """Drop the donor for good. End the fetch if none is left, or if the state does not fit."""
        with self._changed:
            # Once the state is complete, a lost donor does not matter.
            if self._is_over or self._is_complete or donor.is_lost:
                return
            donor.is_lost = True
            self.report.lost[donor.url] = str(error)
            self._errors.append(error)
            _shut_down_socket(donor)
            remaining = [other for other in self._donors if not other.is_lost]
            if not remaining or isinstance(error, StateMismatch):
                self._end_fetch()
                return
            # Log only the error's text, so that no log handler keeps the error's traceback alive.
            log.warning("recovery: %s is no longer used as a donor: %s", donor.url, str(error))

    def _note_stopped(self, donor: _Donor) -> None:
        """Note that the donor's thread has stopped. If it was the primary, appoint another.

        A dropped primary must not be replaced any earlier. Its thread may still be in
        `_check_digests`, which copies the joiner's own bytes into chunks. With a new primary,
        another thread could fetch such a chunk first, and the copy would overwrite what it fetched.
        """
        with self._changed:
            donor.has_stopped = True
            if self._is_over or self._is_complete:
                return
            successors = [
                other for other in self._donors if other.manifest is not None and not other.is_lost
            ]
            # If no other donor has sent its manifest yet, the next to do so is the primary.
            if self._plan is not None and self._plan.primary == donor.number and successors:
                self._make_primary(successors[0])


def _shut_down_socket(donor: _Donor) -> None:
    """Shut down the donor's connection.

    The caller holds the lock. Otherwise the socket could be closed, and its number reused.
    """
    if donor.sock is not None:
        with contextlib.suppress(OSError):
            donor.sock.shutdown(socket.SHUT_RDWR)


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
    return response


def _read_into(response: http.client.HTTPResponse, buffer: memoryview) -> None:
    if response.readinto(buffer) != len(buffer):
        raise ConnectionResetError("the connection was closed in the middle of an answer")


def _read(response: http.client.HTTPResponse, size: int) -> bytes:
    data = bytearray(size)
    _read_into(response, memoryview(data))
    return bytes(data)


def _most_severe(errors: "list[EverstepError | RemoteProtocolError]") -> Exception:
    """Choose the error to raise from the reasons why the donors were lost.

    The three kinds below come before RecoveryFailed, which tells the caller that a retry may help.
    """
    for kind in (StateMismatch, ConfigError, RemoteProtocolError):
        for error in errors:
            if isinstance(error, kind):
                return error
    return errors[0] if errors else RecoveryFailed("no donor")
