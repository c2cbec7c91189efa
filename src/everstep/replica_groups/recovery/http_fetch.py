"""Fetches the job's state over HTTP for a group that joins, from all its donors at once.

http_transport.py is the donor's side. This file runs one thread for each donor. The thread
connects, gets the donor's description of the state (the *manifest*), and then fetches chunks into
the receive buffer, an `Arrival`. All chunks must match the digests of one donor, the *primary*.
With `slices`, the group's other ranks (*group peers*) each supply a part of the state, and each has
a thread here too.

The requests are in http_requests.py. What the threads share is in donor_pool.py, with its lock.
"""

import http.client
import logging
import math
import threading
import time
from collections.abc import Sequence
from urllib.parse import urlsplit

from everstep.errors import (
    EverstepError,
    RecoveryFailed,
    RemoteProtocolError,
    StepInterrupted,
)
from everstep.net.call import Call, complete
from everstep.net.fork_guard import guard
from everstep.net.peer_auth import NotProven, PeerCredentials
from everstep.net.threads import start_daemon
from everstep.replica_groups.recovery.donor_pool import POLL_S, Donor, DonorPool
from everstep.replica_groups.recovery.http_requests import (
    DonorBusy,
    read_chunk,
    read_digest,
    request_from_group_peer,
    request_manifest,
    request_work,
)
from everstep.replica_groups.recovery.slices import Slices
from everstep.state.arrival import Arrival, FetchReport
from everstep.state.chunk_plan import Work
from everstep.state.manifest import Manifest

# Both ends name this purpose when they authenticate the connection.
PURPOSE = "recovery"
# A donor is dropped after more than RETRIES failures in a row (broken connections, damaged chunks).
RETRIES = 3
# The first retry comes at once. Each later one waits this much longer than the one before.
RETRY_S = 0.05
# A donor is dropped if it sends nothing for this long. One that has nothing to send yet says so
# every second, so this scales with neither the transfer nor the step.
STALL_S = 15.0
# A donor that answers is waited for without a limit. Its offer may be two steps away, or behind
# other transfers. If it fails meanwhile, the lighthouse's notice of that aborts the fetch.
OFFER_S = math.inf
# The pause before a busy donor is asked again.
BUSY_PAUSE_S = 0.5
# A group peer that has not begun its fetch is waited for until the donors have nothing else to
# send, and at least this long. Its script may be elsewhere, and may even wait for this rank's.
GROUP_PEER_OFFER_S = 5.0

log = logging.getLogger("everstep.recovery")


class Fetch:
    """One try at fetching a state. donor_pool.py says which donor is the primary.

    It implements the protocol `Fetching`. `key` names the transfer, and `token` is the job token.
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
        slices: Slices | None = None,
    ) -> None:
        self._key = key
        self._token = token
        self._slices = slices
        self._arrival = arrival
        self._stall_s = stall_s
        self._offer_s = offer_s
        self._retries = retries
        self._pool = DonorPool(urls, arrival, retries, slices)
        self._is_aborted = False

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
            for donor in (*self._pool.donors, *self._pool.group_peers):
                run = self._run_group_peer if donor in self._pool.group_peers else self._run_donor
                thread = start_daemon("everstep-fetch", run, donor)
                threads.append(thread)
            self._pool.wait_for_end()
        finally:
            self._pool.end_fetch()
            # After this no thread touches the arrival's memory any more.
            for thread in threads:
                thread.join()
            unguard()
        try:
            if self._is_aborted:
                raise StepInterrupted(
                    f"fetching live state from {self._pool.donors[0].url} was aborted"
                )
            if not self._pool.is_complete:
                if self._slices is not None:
                    # The group peers must not wait for the rest of this rank's slice.
                    self._slices.withdraw()
                raise self._pool.failure()
            return self._arrival.state()
        finally:
            # The pool refers to the errors, and their tracebacks refer back to it. That cycle would
            # keep the state's memory alive until the garbage collector runs. So drop the errors,
            # and the arrival's references to that memory.
            self._pool.forget_errors()
            self._arrival.discard()

    def abort(self) -> None:
        """Make `run` raise StepInterrupted now, or as soon as it is called."""
        self._is_aborted = True
        self._pool.end_fetch()

    def list_fds(self) -> list[int]:
        """List the sockets for the fork guard.

        This takes no lock, since in a forked child the lock's holder may not exist.
        """
        sockets = [
            sock
            for donor in (*self._pool.donors, *self._pool.group_peers)
            for sock in (donor.call, donor.sock)
            if sock is not None
        ]
        return [sock.fileno() for sock in sockets if sock.fileno() >= 0]

    # ---- a donor's thread

    def _run_donor(self, donor: Donor) -> None:
        try:
            while not (self._pool.is_over or self._pool.is_complete or donor.is_lost):
                self._use_connection(donor)
        except (EverstepError, RemoteProtocolError) as error:
            self._pool.drop(donor, error)
        except http.client.HTTPException as error:
            self._pool.drop(
                donor, RemoteProtocolError(f"{donor.url} sent an invalid HTTP response: {error!r}")
            )
        except Exception as error:
            # Nothing may escape this thread. `run` raises the error on the training thread.
            self._pool.fail(error)
        finally:
            self._pool.disconnect(donor)
            self._pool.note_stopped(donor)

    def _use_connection(self, donor: Donor) -> None:
        """Use one connection, until the fetch is over or the connection breaks.

        If it breaks, return so that the caller reconnects. Raise RecoveryFailed instead after a
        timeout, or when no retry is left.
        """
        try:
            self._fetch_from(donor)
        except DonorBusy:
            self._pool.disconnect(donor)
            donor.failures = 0
            self._pool.pause(BUSY_PAUSE_S)
        except OSError as error:
            self._pool.disconnect(donor)
            donor.failures += 1
            if isinstance(error, TimeoutError) or donor.failures > self._retries:
                raise RecoveryFailed(
                    f"fetching live state from {donor.url} failed: {error}"
                ) from error
            self._pool.pause_for_retry(donor, RETRY_S * (donor.failures - 1))

    def _fetch_from(self, donor: Donor) -> None:
        """Connect to the donor, and ask it for chunks and digests until the fetch is over."""
        connection = self._connect(donor, self._key)
        if donor.manifest is None:
            self._pool.add_manifest(donor, *self._await_manifest(donor, connection))
        while (work := self._pool.next_work(donor)) is not None:
            response = self._await_work(donor, connection, work)
            if work.is_check:
                self._check_digests(donor, response, work.chunks)
            else:
                self._receive(donor, response, work.chunks)

    def _connect(self, donor: Donor, key: str) -> http.client.HTTPConnection:
        """Return a connection whose two ends have proved that they know the job token."""
        try:
            url = urlsplit(donor.url)
            connection = http.client.HTTPConnection(url.hostname or "", url.port)
        except ValueError as error:
            raise RecoveryFailed(
                f"the donor's address {donor.url!r} is invalid: {error}"
            ) from error
        try:
            credentials = PeerCredentials(secret=self._token, purpose=PURPOSE, about=key.encode())
            donor.call = Call((connection.host, connection.port), credentials)
            sock = complete(
                donor.call,
                time.monotonic() + self._stall_s,
                lambda: self._pool.raise_if_cut_off(donor),
            )
        except NotProven as error:
            raise RecoveryFailed(
                f"{donor.url} does not appear to be a member of this job: {error}"
            ) from error
        self._pool.note_connected(donor, sock)
        sock.settimeout(self._stall_s)
        # With a socket in place, http.client uses it instead of connecting by itself.
        connection.sock = sock
        return connection

    def _await_manifest(
        self, donor: Donor, connection: http.client.HTTPConnection
    ) -> tuple[Manifest, str]:
        """Wait until the donor offers the state. Return its manifest and its snapshot's id."""
        deadline = time.monotonic() + self._offer_s
        while (offer := request_manifest(connection, donor.url)) is None:
            if time.monotonic() >= deadline:
                raise RecoveryFailed(f"{donor.url} does not offer the state")
            # A donor normally waits a second before it says that it offers nothing yet. This pause
            # avoids a busy loop with a donor that says so at once.
            self._pool.pause(POLL_S)
        return offer

    def _await_work(
        self, donor: Donor, connection: http.client.HTTPConnection, work: Work
    ) -> http.client.HTTPResponse:
        """Ask until the donor has the chunks. A relay whose own fetch fails withdraws its offer."""
        while True:
            response = request_work(connection, donor.url, donor.snapshot_id, work, self._arrival)
            if response is not None:
                return response
            self._pool.pause(POLL_S)

    def _receive(self, donor: Donor, response: http.client.HTTPResponse, chunks: range) -> None:
        """Read the chunks into the arrival, and tell the pool which of them are intact."""
        for chunk in chunks:
            digest = read_chunk(response, self._arrival, chunk)
            # `digest` is None if the chunk has arrived damaged.
            if digest is not None:
                self._arrival.filled(chunk)
                self._pool.note_intact(donor, chunk, digest)
            else:
                self._pool.note_damaged(donor, chunk)

    def _check_digests(
        self, primary: Donor, response: http.client.HTTPResponse, chunks: range
    ) -> None:
        """Check the chunks against the primary's digests, which `response` holds."""
        for chunk in chunks:
            # Compute this digest before reading the primary's, so that both sides hash at the same
            # time.
            digest = self._pool.digest_here(chunk)
            self._pool.note_checked(primary, chunk, digest, read_digest(response))

    # ---- a group peer's thread

    def _run_group_peer(self, group_peer: Donor) -> None:
        """Fetch the group peer's slice from it. If that fails, leave the rest to the donors."""
        try:
            while self._pool.next_from(group_peer) is not None:
                self._use_group_peers_connection(group_peer)
        except (OSError, EverstepError, RemoteProtocolError, http.client.HTTPException) as error:
            if not self._pool.is_over:
                log.info(
                    "recovery: the donors send the slice of %s: %s", group_peer.url, str(error)
                )
                self._pool.limit_group_peer(group_peer, available=())
        except Exception as error:
            # Nothing may escape this thread. `run` raises the error on the training thread.
            self._pool.fail(error)

    def _use_group_peers_connection(self, group_peer: Donor) -> None:
        try:
            self._fetch_slice(group_peer)
        except ConnectionError:
            # The group peer also closes a connection that has merely been idle for long.
            group_peer.failures += 1
            if group_peer.failures > self._retries:
                raise
        finally:
            self._pool.disconnect(group_peer)

    def _fetch_slice(self, group_peer: Donor) -> None:
        assert self._slices is not None
        connection = self._connect(group_peer, self._slices.key)
        if group_peer.manifest is None:
            group_peer.manifest, group_peer.snapshot_id = self._await_slice(group_peer, connection)
        numbers = self._slices.numbers_in(group_peer.manifest)
        self._pool.limit_group_peer(group_peer, available=numbers)
        while (chunk := self._pool.next_from(group_peer)) is not None:
            size = self._arrival.chunks.size(chunk)
            response = request_from_group_peer(
                connection, group_peer.url, group_peer.snapshot_id, numbers[chunk], size
            )
            if response is None:
                # The group peer's own fetch has timeouts, and withdraws the slice if it fails.
                self._pool.pause(POLL_S)
                continue
            digest = read_chunk(response, self._arrival, chunk)
            if digest is None:
                raise ConnectionError(f"chunk {chunk} arrived corrupted")
            self._arrival.filled(chunk)
            self._pool.note_from_group_peer(group_peer, chunk, digest)

    def _await_slice(
        self, group_peer: Donor, connection: http.client.HTTPConnection
    ) -> tuple[Manifest, str]:
        """Wait for the group peer's manifest and snapshot id. GROUP_PEER_OFFER_S says how long."""
        deadline = time.monotonic() + min(GROUP_PEER_OFFER_S, self._offer_s)
        while (offer := request_manifest(connection, group_peer.url)) is None:
            if time.monotonic() >= deadline and not self._pool.has_work_for_donors:
                raise RecoveryFailed("that rank is not fetching the state")
            self._pool.pause(POLL_S)
        return offer
