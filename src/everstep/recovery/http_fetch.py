"""The joiner's side of a transfer over HTTP: fetches one state from all its donors at once (http_transport.py)."""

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

PURPOSE = "recovery"  # of the connection
ID_BYTES = 8  # of a snapshot
# of a donor, whose connection fails or whose chunks are damaged, since a sound chunk came
RETRIES = 3
RETRY_S = 0.05  # before the second, twice as long before the third
STALL_S = 15.0  # a donor that sends nothing for so long is given up
OFFER_S = 60.0  # and one that offers nothing
LOOK_S = 0.02  # how often a donor's thread that has nothing to do looks for a slow donor to replace
_SIGNALS_S = 0.5  # so that Python runs signal handlers while it waits

log = logging.getLogger("everstep.recovery")


class _Donor:
    """One donor, and the connection to it at the moment."""

    def __init__(self, number: int, url: str) -> None:
        self.number = number
        self.url = url
        self.call: Call | None = None  # while both ends prove who they are
        self.sock: socket.socket | None = None
        self.manifest: Manifest | None = None
        self.snapshot_id = ""
        self.is_lost = False
        self.failures = 0  # since something arrived


class Fetch:
    """One attempt (a Fetching of transport.py). The first donor that answers defines the state.

    Each donor has a thread; `_changed` guards what they share. They move bytes without the lock.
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
        self._plan: ChunkPlan | None = None  # since the first manifest
        self._layout: Manifest | None = None
        self._errors: list[EverstepError | RemoteProtocolError] = []  # why each donor was lost
        self._fault: Exception | None = None  # what no thread of the fetch expects
        self._is_aborted = False
        self._is_over = False

    @property
    def report(self) -> FetchReport:
        """The progress so far. Any thread."""
        return self._arrival.report

    def run(self) -> dict[str, object]:
        """Fetch and verify the whole state.

        Raises StepInterrupted after `abort`; StateMismatch if the state does not fit this member's; RemoteProtocolError
        for what no working donor sends; RecoveryFailed for anything that may go better next time. Then nothing was
        applied, but the arrival's memory may have been written to.
        """
        unguard = guard(self.list_fds)
        threads: list[threading.Thread] = []
        try:
            for donor in self._donors:
                thread = threading.Thread(
                    target=self._work, args=(donor,), name="everstep-fetch", daemon=True
                )
                thread.start()
                threads.append(thread)
            with self._changed:
                while not (self._is_over or self._is_complete):
                    self._changed.wait(_SIGNALS_S)
        finally:
            self._shut()
            for thread in threads:  # none touches the arrival's memory from then on
                thread.join()
            unguard()
        try:
            if self._is_aborted:
                raise StepInterrupted(f"fetching live state from {self._donors[0].url} was aborted")
            if not self._is_complete:
                raise self._fault or _worst_of(self._errors)
            return self._arrival.state()
        finally:
            # Errors hold the frames where they were raised, and those this; it holds the state no more.
            self._errors, self._fault = [], None
            self._arrival.discard()

    def abort(self) -> None:
        """Make `run` raise StepInterrupted now, or as soon as it is called."""
        self._is_aborted = True
        self._shut()

    def list_fds(self) -> list[int]:
        """For the fork guard. Takes no lock: a forked child may find it held by a thread that it does not have."""
        ends = [
            end for donor in self._donors for end in (donor.call, donor.sock) if end is not None
        ]
        return [end.fileno() for end in ends if end.fileno() >= 0]

    @property
    def _is_complete(self) -> bool:
        return self._plan is not None and self._plan.is_complete

    def _shut(self) -> None:
        """It is over: whatever a donor's thread waits for fails."""
        with self._changed:
            self._is_over = True
            for donor in self._donors:
                _cut(donor)
            self._changed.notify_all()

    # ---- a donor's thread

    def _work(self, donor: _Donor) -> None:
        try:
            while not (self._is_over or self._is_complete or donor.is_lost):
                self._try(donor)
        except (EverstepError, RemoteProtocolError) as error:
            self._lose(donor, error)
        except http.client.HTTPException as error:
            self._lose(
                donor, RemoteProtocolError(f"{donor.url} does not speak our HTTP: {error!r}")
            )
        except Exception as error:  # boundary of a thread: raised by who waits for the fetch
            self._fault = self._fault or error
            self._shut()
        finally:
            self._disconnect(donor)

    def _try(self, donor: _Donor) -> None:
        """One connection. Returns when the fetch is over, or the connection broke and may be made again."""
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
                self.report.retries += not (self._is_over or donor.is_lost)
                self._changed.wait_for(lambda: self._is_over, RETRY_S * (donor.failures - 1))

    def _fetch_from(self, donor: _Donor) -> None:
        """Returns when the fetch is over."""
        connection = self._connect(donor)
        if donor.manifest is None:
            self._admit(donor, *self._manifest(donor, connection))
        while (work := self._next_work(donor)) is not None:
            chunks, what = work.chunks, "digests" if work.is_check else "chunks"
            size = len(chunks) * DIGEST_BYTES
            if not work.is_check:
                size += self._arrival.chunks.size(chunks.start, chunks.stop)
            answer = _ask(
                connection, f"/{donor.snapshot_id}/{what}/{chunks.start}-{chunks.stop}", size
            )
            if answer.status != http.HTTPStatus.OK:
                raise RecoveryFailed(f"{donor.url} has withdrawn the state")
            if answer.length != size:
                raise RemoteProtocolError(
                    f"{donor.url} sends {answer.length} bytes instead of {size}"
                )
            (self._check if work.is_check else self._receive)(donor, answer, chunks)

    def _connect(self, donor: _Donor) -> http.client.HTTPConnection:
        """Both ends have proved that they know the job token when it returns."""
        try:
            place = urlsplit(donor.url)
            connection = http.client.HTTPConnection(place.hostname or "", place.port)
        except ValueError as error:
            raise RecoveryFailed(f"the donor's address is {donor.url!r}: {error}") from error
        try:
            donor.call = Call((connection.host, connection.port), self._badge)
            sock = complete(
                donor.call, time.monotonic() + self._stall_s, lambda: self._check_wanted(donor)
            )
        except NotProven as error:
            raise RecoveryFailed(
                f"{donor.url} is no member of this job, as it seems: {error}"
            ) from error
        with self._changed:
            donor.call, donor.sock = None, sock
            self._check_wanted(donor)
        sock.settimeout(self._stall_s)
        connection.sock = sock
        return connection

    def _check_wanted(self, donor: _Donor) -> None:
        if self._is_over or donor.is_lost:
            raise ConnectionAbortedError("cut off")

    def _manifest(
        self, donor: _Donor, connection: http.client.HTTPConnection
    ) -> tuple[Manifest, str]:
        """As soon as the donor offers the state."""
        limits, give_up_at = Limits(), time.monotonic() + self._offer_s
        while (
            answer := _ask(connection, "/manifest", limits.manifest_bytes)
        ).status == http.HTTPStatus.NOT_FOUND:
            if time.monotonic() >= give_up_at:
                raise RecoveryFailed(f"{donor.url} does not offer the state")
            with self._changed:  # one that does not wait itself is not asked in a busy loop
                self._changed.wait_for(lambda: self._is_over, LOOK_S)
        if answer.status != http.HTTPStatus.OK:
            raise RemoteProtocolError(f"{donor.url} answers with status {answer.status}")
        body = _read(answer, answer.length or 0)
        if xxhash.xxh3_64_digest(body[DIGEST_BYTES:]) != body[:DIGEST_BYTES]:
            raise ConnectionError("the manifest arrived damaged")
        begin = DIGEST_BYTES + ID_BYTES
        return decode(body[begin:], limits), body[DIGEST_BYTES:begin].hex()

    def _receive(self, donor: _Donor, answer: http.client.HTTPResponse, chunks: range) -> None:
        plan, report = self._plan, self.report
        assert plan is not None
        for chunk in chunks:
            computed = xxhash.xxh3_64()
            for piece in blocks_of(self._arrival.chunk(chunk)):
                _fill(answer, piece)
                computed.update(piece)
            sent, digest = _read(answer, DIGEST_BYTES), computed.digest()
            if sent == digest:
                self._arrival.filled(chunk)
            with self._changed:
                if sent == digest:
                    donor.failures = 0
                    size = self._arrival.chunks.size(chunk)
                    report.bytes_from[donor.url] = report.bytes_from.get(donor.url, 0) + size
                    self._tell(chunk, plan.landed(donor.number, chunk, digest, time.monotonic()))
                    continue
                plan.damaged(donor.number, chunk, time.monotonic())
                report.digest_errors += 1
                donor.failures += 1
                log.warning(
                    "recovery: chunk %d from %s arrived damaged; fetching it again",
                    chunk,
                    donor.url,
                )
                if donor.failures > self._retries:
                    raise RecoveryFailed(
                        f"chunk {chunk} from {donor.url} arrived damaged, and so did those before it"
                    )

    def _check(self, donor: _Donor, answer: http.client.HTTPResponse, chunks: range) -> None:
        """Compare what other donors have sent, or this member already had, with the primary's digests."""
        plan = self._plan
        assert plan is not None
        for chunk in chunks:
            # while the donor computes its own
            digest = plan.digests.get(chunk) or self._arrival.own_digest(chunk)
            truth = _read(answer, DIGEST_BYTES)
            with self._changed:
                donor.failures = 0
                self._tell(
                    chunk, plan.checked(donor.number, chunk, digest, truth, time.monotonic())
                )

    def _tell(self, chunk: int, is_done: bool) -> None:
        """Under the lock."""
        if is_done:
            self._arrival.verified(chunk)
        # who has nothing to do looks by himself; waking anybody each time costs the rate
        if self._is_complete:
            self._changed.notify_all()

    # ---- what the donors' threads share

    def _admit(self, donor: _Donor, manifest: Manifest, snapshot_id: str) -> None:
        """The donor offers this state. The first donor that does so is the primary."""
        with self._changed:
            self._check_wanted(donor)
            donor.manifest, donor.snapshot_id = manifest, snapshot_id
            if self._plan is None or self._layout is None:
                self._arrival.begin(manifest)
                self._layout = manifest
                count = self._arrival.chunk_count
                held = [chunk for chunk in range(count) if self._arrival.may_have(chunk)]
                self._plan = ChunkPlan(count, len(self._donors), held)
                self._appoint(donor)
            elif not manifest.is_laid_out_as(self._layout):
                raise RecoveryFailed(f"{donor.url} offers a state of another layout")
            elif self._donors[self._plan.primary].is_lost:
                self._appoint(donor)

    def _appoint(self, donor: _Donor) -> None:
        """Make it the primary. Chunks stay where it has the same digests."""
        assert self._plan is not None
        assert donor.manifest is not None
        self._plan.appoint(donor.number)
        self._arrival.adopt(donor.manifest)
        self._changed.notify_all()

    def _next_work(self, donor: _Donor) -> Work | None:
        """Wait for work. None when the fetch is over."""
        plan = self._plan
        assert plan is not None
        with self._changed:
            while not (self._is_over or plan.is_complete):
                self._check_wanted(donor)
                now = time.monotonic()
                if (work := plan.claim(donor.number, now)) is not None:
                    return work
                if (slow := plan.slow_beside(donor.number, now)) is not None:
                    error = RecoveryFailed(
                        f"{self._donors[slow].url} is slow; others fetch what it was asked for"
                    )
                    self._lose(self._donors[slow], error)
                self._changed.wait(LOOK_S)
            return None

    def _disconnect(self, donor: _Donor) -> None:
        """Others may fetch, and write, what this donor was asked for from then on."""
        with self._changed:
            if donor.sock is not None:
                donor.sock.close()
            if self._plan is not None:
                self._plan.give_back(donor.number)
            self._changed.notify_all()

    def _lose(self, donor: _Donor, error: EverstepError | RemoteProtocolError) -> None:
        with self._changed:
            if self._is_over or self._is_complete or donor.is_lost:
                return  # what is complete stays that of its primary
            donor.is_lost = True
            self.report.lost[donor.url] = str(error)
            self._errors.append(error)
            _cut(donor)
            left = [other for other in self._donors if not other.is_lost]
            if not left or isinstance(error, StateMismatch):
                self._shut()
                return
            # no frames for handlers
            log.warning("recovery: %s serves no more: %s", donor.url, str(error))
            heirs = [other for other in left if other.manifest is not None]
            if self._plan is not None and self._plan.primary == donor.number and heirs:
                self._appoint(heirs[0])  # else who offers the state next


def _cut(donor: _Donor) -> None:
    """Under the lock, or the socket could have been closed, and another one have its number."""
    if donor.sock is not None:
        with contextlib.suppress(OSError):
            donor.sock.shutdown(socket.SHUT_RDWR)


def _ask(
    connection: http.client.HTTPConnection, path: str, bytes_max: int
) -> http.client.HTTPResponse:
    connection.request("GET", path)
    answer = connection.getresponse()
    if answer.length is None or answer.length > bytes_max:
        raise RemoteProtocolError(
            f"an answer of {answer.length} bytes; at most {bytes_max} are accepted"
        )
    if answer.status != http.HTTPStatus.OK:
        answer.read()
    return answer


def _fill(answer: http.client.HTTPResponse, buffer: memoryview) -> None:
    if answer.readinto(buffer) != len(buffer):
        raise ConnectionResetError("the connection was closed in the middle")


def _read(answer: http.client.HTTPResponse, size: int) -> bytes:
    data = bytearray(size)
    _fill(answer, memoryview(data))
    return bytes(data)


def _worst_of(errors: "list[EverstepError | RemoteProtocolError]") -> Exception:
    """The error to raise, chosen from why each donor was lost."""
    for kind in (StateMismatch, ConfigError, RemoteProtocolError):
        for error in errors:
            if isinstance(error, kind):
                return error
    return errors[0] if errors else RecoveryFailed("no donor")
