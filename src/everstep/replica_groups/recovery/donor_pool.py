"""Holds what the threads of one fetch share: which donors are left, and which chunks have come.

A joining rank fetches the state with one thread for each donor (http_fetch.py). A thread asks the
pool for work, and reports what came of it. chunk_plan.py decides which donor is asked for which
chunks. The chunks are written into the `Arrival`, the joiner's receive buffer. Where donors differ,
the bytes of one of them count: the *primary*.

The joiner's own state may already contain some chunks. The arrival takes such a *held* chunk from
there, and it is checked against the primary's digest. It is fetched only if the check fails.

With `slices`, the ranks of the joining group (*group peers*) each fetch a part and exchange the
parts. The first donor is then the primary from start to end, and its loss fails the fetch. Groups
may differ, as DiLoCo's inner optimizers do, and all ranks must get the state of the same one. A
rank cannot choose another by itself, since its group peers may have finished already. A joiner that
relays the state to other joiners keeps its primary too, since it has passed that donor's manifest
and bytes on.

The pool's lock guards the plan and the arrival's record of verified chunks. The threads receive the
bytes without it, since each writes only the chunks that it has claimed.
"""

import logging
import socket
import threading
import time
from collections.abc import Container, Sequence

from everstep.errors import (
    ConfigError,
    EverstepError,
    RecoveryFailed,
    RemoteProtocolError,
    StateMismatch,
)
from everstep.net.call import Call
from everstep.net.sockets import hang_up
from everstep.replica_groups.recovery.relay import RelayedArrival
from everstep.replica_groups.recovery.slices import Slices
from everstep.state.arrival import Arrival
from everstep.state.chunk_plan import ChunkPlan, Work
from everstep.state.manifest import Manifest

# The interval at which an idle donor's thread polls for work, and for a slow donor to replace.
POLL_S = 0.02
# The interval at which the training thread wakes, so that Python can run signal handlers.
_SIGNAL_POLL_S = 0.5

log = logging.getLogger("everstep.recovery")


class Donor:
    """One donor or group peer, and the current connection to it."""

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


class DonorPool:
    """The donors of one fetch, and its progress. Any thread may call it."""

    def __init__(
        self, urls: Sequence[str], arrival: Arrival, retries: int, slices: Slices | None = None
    ) -> None:
        """A donor is dropped after more than `retries` failures in a row."""
        self._arrival = arrival
        self._retries = retries
        self._changed = threading.Condition(threading.RLock())
        self.donors = [Donor(number, url) for number, url in enumerate(dict.fromkeys(urls))]
        self._slices = slices
        addresses = {} if slices is None else slices.group_peers
        self.group_peers = [Donor(position, url) for position, url in addresses.items()]
        # These two are set when the first manifest (a donor's description of its state) arrives.
        # Each later manifest must lay out the tensors as the first one does.
        self._plan: ChunkPlan | None = None
        self._first_manifest: Manifest | None = None
        # For each donor that was dropped, the error that caused it.
        self._errors: list[EverstepError | RemoteProtocolError] = []
        # An error of a donor's thread that is not the donor's fault. It ends the fetch.
        self._unexpected_error: Exception | None = None
        # This tells all threads to stop, whether the fetch has succeeded, failed or was aborted.
        # Only `is_complete` says that the whole state has arrived.
        self.is_over = False

    @property
    def is_complete(self) -> bool:
        return self._plan is not None and self._plan.is_complete

    # ---- the end of the fetch

    def wait_for_end(self) -> None:
        """Block until the whole state has arrived, or the fetch is over."""
        with self._changed:
            while not (self.is_over or self.is_complete):
                self._changed.wait(_SIGNAL_POLL_S)

    def end_fetch(self) -> None:
        """End the fetch. Shut down all connections, and wake the donors' threads."""
        with self._changed:
            self.is_over = True
            for donor in (*self.donors, *self.group_peers):
                _shut_down_socket(donor)
            self._changed.notify_all()

    def fail(self, error: Exception) -> None:
        """End the fetch with an unexpected error of a donor's thread."""
        self._unexpected_error = self._unexpected_error or error
        self.end_fetch()

    def failure(self) -> Exception:
        """Return the error that says why the fetch has ended without the whole state."""
        return self._unexpected_error or _most_severe(self._errors)

    def forget_errors(self) -> None:
        """Drop the errors, whose tracebacks would keep the state's memory alive."""
        self._errors = []
        self._unexpected_error = None

    # ---- a donor's connection

    def note_connected(self, donor: Donor, sock: socket.socket) -> None:
        """Keep the authenticated socket, so that the end of the fetch can shut it down."""
        with self._changed:
            donor.sock = sock
            donor.call = None
            self.raise_if_cut_off(donor)

    def raise_if_cut_off(self, donor: Donor) -> None:
        """Make the donor's thread stop if the fetch is over, or the donor has been dropped."""
        if self.is_over or donor.is_lost:
            raise ConnectionAbortedError("cut off")

    def pause(self, seconds: float) -> None:
        """Wait this long, or until the fetch is over."""
        with self._changed:
            self._changed.wait_for(lambda: self.is_over, seconds)

    def pause_for_retry(self, donor: Donor, seconds: float) -> None:
        """Count a retry in the fetch's report. Then wait this long, or until the fetch is over."""
        with self._changed:
            # No retry follows if the fetch is over, or the donor has been dropped.
            if not (self.is_over or donor.is_lost):
                self._arrival.report.retries += 1
            self._changed.wait_for(lambda: self.is_over, seconds)

    def disconnect(self, donor: Donor) -> None:
        """Close the donor's connection, and let others fetch the chunks that it was asked for."""
        with self._changed:
            if donor.sock is not None:
                donor.sock.close()
            if self._plan is not None and donor not in self.group_peers:
                self._plan.give_back(donor.number)
            self._changed.notify_all()

    def drop(self, donor: Donor, error: EverstepError | RemoteProtocolError) -> None:
        """Drop the donor for good. End the fetch if it cannot succeed any more."""
        with self._changed:
            # Once the state is complete, a lost donor does not matter.
            if self.is_over or self.is_complete or donor.is_lost:
                return
            donor.is_lost = True
            self._arrival.report.lost[donor.url] = str(error)
            self._errors.append(error)
            _shut_down_socket(donor)
            remaining = [other for other in self.donors if not other.is_lost]
            if (
                not remaining
                or self._is_irreplaceable(donor.number)
                or isinstance(error, StateMismatch)
            ):
                self.end_fetch()
                return
            # Log only the error's text, so that no log handler keeps the error's traceback alive.
            log.warning("recovery: %s is no longer used as a donor: %s", donor.url, str(error))

    def _is_irreplaceable(self, donor_number: int) -> bool:
        """Return whether this donor is a primary that must not change: with slices, or a relay."""
        if self._slices is not None:
            return donor_number == 0
        is_primary = self._plan is not None and donor_number == self._plan.primary
        return is_primary and isinstance(self._arrival, RelayedArrival)

    def note_stopped(self, donor: Donor) -> None:
        """Note that the donor's thread has stopped. If the donor was the primary, appoint another.

        Appointing the new primary earlier, in `drop`, would allow this race:

        1. The old primary's thread begins to copy a held chunk into the arrival (`digest_here`).
        2. The old primary is dropped, and a new one is appointed.
        3. The chunk fails the new primary's check, and is fetched.
        4. The copy of step 1 is still running, and overwrites the fetched bytes.
        """
        with self._changed:
            donor.has_stopped = True
            if self.is_over or self.is_complete:
                return
            successors = [
                other for other in self.donors if other.manifest is not None and not other.is_lost
            ]
            # Without a successor, `add_manifest` appoints the next donor that sends its manifest.
            if self._plan is not None and self._plan.primary == donor.number and successors:
                self._make_primary(successors[0])

    # ---- manifests and chunks

    def add_manifest(self, donor: Donor, manifest: Manifest, snapshot_id: str) -> None:
        """Record a donor's manifest. Without slices, the first to send one becomes the primary."""
        with self._changed:
            if self._slices is not None and donor.number > 0:
                self._changed.wait_for(lambda: self._plan is not None or self.is_over)
            self.raise_if_cut_off(donor)
            donor.manifest = manifest
            donor.snapshot_id = snapshot_id
            if self._plan is None or self._first_manifest is None:
                self._arrival.begin(manifest)
                self._first_manifest = manifest
                wanted = self._arrival.wanted()
                # `may_have` guesses from a chunk's first bytes whether the joiner holds the chunk.
                held = [chunk for chunk in wanted if self._arrival.may_have(chunk)]
                group_peer_of = None
                if self._slices is not None:
                    group_peer_of = self._slices.begin(manifest, self._arrival, wanted)
                self._plan = ChunkPlan(wanted, len(self.donors), held, group_peer_of)
                self._make_primary(donor)
            elif not manifest.is_laid_out_as(self._first_manifest):
                raise RecoveryFailed(f"{donor.url} offers a state with a different layout")
            elif self.donors[self._plan.primary].has_stopped and not self.is_complete:
                # The primary has stopped, and `note_stopped` has found no successor.
                self._make_primary(donor)

    def _make_primary(self, donor: Donor) -> None:
        """Make the donor the primary. The chunks fetched so far are kept if they pass its check."""
        assert self._plan is not None
        assert donor.manifest is not None
        self._plan.appoint(donor.number)
        self._arrival.adopt(donor.manifest)
        self._changed.notify_all()

    def next_work(self, donor: Donor) -> Work | None:
        """Wait for the donor's next work. Return None when the fetch is over."""
        plan = self._plan
        assert plan is not None
        with self._changed:
            while not (self.is_over or plan.is_complete):
                self.raise_if_cut_off(donor)
                now = time.monotonic()
                if (work := plan.claim(donor.number, now)) is not None:
                    return work
                # This donor is idle. If another is slow, drop that one. Its thread then gives its
                # chunks back to the plan, and this donor can claim them.
                slow = plan.find_slow_donor(donor.number, now)
                if slow is not None and not self._is_irreplaceable(slow):
                    error = RecoveryFailed(
                        f"{self.donors[slow].url} is slow; fetching its chunks from other donors"
                    )
                    self.drop(self.donors[slow], error)
                self._changed.wait(POLL_S)
            return None

    def note_intact(self, donor: Donor, chunk: int, digest: bytes) -> None:
        """Note that the chunk has arrived from this donor, and matches the digest it came with."""
        assert self._plan is not None
        with self._changed:
            donor.failures = 0
            bytes_from = self._arrival.report.bytes_from
            bytes_from[donor.url] = bytes_from.get(donor.url, 0) + self._arrival.chunks.size(chunk)
            is_done = self._plan.record_intact(donor.number, chunk, digest, time.monotonic())
            self._note_progress(chunk, is_done)

    def note_damaged(self, donor: Donor, chunk: int) -> None:
        """Have the chunk fetched again. Raises RecoveryFailed if the donor has no retry left."""
        assert self._plan is not None
        with self._changed:
            self._plan.record_damaged(donor.number, chunk, time.monotonic())
            self._arrival.report.digest_errors += 1
            donor.failures += 1
            log.warning(
                "recovery: chunk %d from %s arrived corrupted; fetching it again", chunk, donor.url
            )
            if donor.failures > self._retries:
                raise RecoveryFailed(
                    f"chunk {chunk} from {donor.url} arrived corrupted, and so did those before it"
                )

    def digest_here(self, chunk: int) -> bytes:
        """Return the joiner's digest of the chunk, for a check. This takes no lock."""
        assert self._plan is not None
        # The plan knows the digest of each chunk that has been fetched, or has passed a check.
        if known_digest := self._plan.digests.get(chunk):
            return known_digest
        # This is a held chunk. `own_digest` hashes it, and may first copy it into the arrival.
        return self._arrival.own_digest(chunk)

    def note_checked(self, donor: Donor, chunk: int, digest: bytes, primary_digest: bytes) -> None:
        """Check the chunk: compare the joiner's `digest` with the primary's."""
        assert self._plan is not None
        with self._changed:
            donor.failures = 0
            is_done = self._plan.record_checked(
                donor.number, chunk, digest, primary_digest, time.monotonic()
            )
            self._note_progress(chunk, is_done)

    def _note_progress(self, chunk: int, is_done: bool) -> None:
        """Tell the arrival if the chunk is done, which means that it has the primary's bytes.

        The caller holds the lock.
        """
        if is_done:
            self._arrival.verified(chunk)
            if self._slices is not None:
                self._slices.note_done(chunk)
        # Wake the other threads only at the end, since doing so for each chunk would slow the
        # fetch. Idle threads look for new work every POLL_S anyway.
        if self.is_complete:
            self._changed.notify_all()

    # ---- group peers

    @property
    def has_work_for_donors(self) -> bool:
        return self._plan is not None and self._plan.has_free_chunks

    def next_from(self, group_peer: Donor) -> int | None:
        """Wait for the next chunk to ask this group peer for. Return None if the fetch ends."""
        with self._changed:
            while not (self.is_over or self.is_complete):
                chunk = None if self._plan is None else self._plan.next_from(group_peer.number)
                if chunk is not None:
                    return chunk
                self._changed.wait(POLL_S)
            return None

    def note_from_group_peer(self, group_peer: Donor, chunk: int, digest: bytes) -> None:
        """Note that the chunk of `next_from` has arrived, and matches the digest it came with."""
        assert self._plan is not None
        assert self._slices is not None
        needs_check = self._slices.needs_check
        with self._changed:
            group_peer.failures = 0
            self._plan.record_arrival_from(group_peer.number, digest, needs_check=needs_check)
            self._note_progress(chunk, is_done=not needs_check)

    def limit_group_peer(self, group_peer: Donor, available: Container[int]) -> None:
        """Ask the group peer only for these chunks. Only that group peer's thread may call this."""
        assert self._plan is not None
        with self._changed:
            self._plan.limit_group_peer(group_peer.number, available)
            self._changed.notify_all()


def _shut_down_socket(donor: Donor) -> None:
    """Shut down the donor's connection.

    The caller holds the lock. Otherwise the socket could be closed, and its number reused.
    """
    hang_up(donor.sock)


def _most_severe(errors: list[EverstepError | RemoteProtocolError]) -> Exception:
    """Choose the error to raise from the reasons why the donors were lost.

    The three kinds below come before RecoveryFailed, which tells the caller that a retry may help.
    """
    for kind in (StateMismatch, ConfigError, RemoteProtocolError):
        for error in errors:
            if isinstance(error, kind):
                return error
    return errors[0] if errors else RecoveryFailed("no donor")
