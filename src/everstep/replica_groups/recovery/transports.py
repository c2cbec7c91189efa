"""Sends the training state to a joiner over a process group, and picks a Manager's transport.

The donor reads the chunks from a `Snapshot` of its state, and the joiner writes them into its
receive buffer, an `Arrival`. A chunk that the joiner has already, such as one of frozen weights, is
not sent.

With `recovery_transport="process_group"`, one donor and one joiner form a Gloo group of their own,
and send these messages in order:

    both     a proof that they know the job token (an HMAC)
    donor    the size of its manifest, and then the manifest
    joiner   for each chunk, the digest (xxh3_64) of its own copy, or zeros if it lacks the chunk
    donor    a byte for each chunk that says whether the chunk will be sent
    donor    each of those chunks, with its digest
"""

import itertools
import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from everstep.errors import ConfigError, RecoveryFailed, RemoteProtocolError, StepInterrupted
from everstep.net.peer_auth import sign
from everstep.net.threads import start_daemon
from everstep.replica_groups.collectives.gloo import GlooProcessGroup
from everstep.replica_groups.collectives.membership import Membership
from everstep.replica_groups.collectives.process_group import ReduceOp, Work
from everstep.replica_groups.recovery.http_transport import HttpTransport
from everstep.replica_groups.recovery.relay import ArrivingSnapshot
from everstep.replica_groups.recovery.transport import Place, RecoveryTransport, Transfer
from everstep.settings.hosts import is_loopback
from everstep.state.arrival import Arrival, FetchReport
from everstep.state.manifest import DIGEST_BYTES, Limits
from everstep.state.snapshot import Snapshot, digest_of

# The ranks of joiner and donor in their own process group.
JOINER = 0
DONOR = 1
# This many chunks travel while the next one is copied and hashed.
CHUNKS_IN_FLIGHT = 2
# The manifest's size is sent as an integer of this many bytes.
_SIZE_BYTES = 8
# `close` waits this long for each thread that serves a joiner.
_THREAD_JOIN_TIMEOUT_S = 5.0

_log = logging.getLogger("everstep.recovery")


class GroupTransport:
    """A RecoveryTransport (recovery/transport.py) that uses only the first of a joiner's donors."""

    name = "process_group"

    def __init__(self) -> None:
        self._place = Place(host="")
        self._serving: dict[_Pair, threading.Thread] = {}

    def open(self, place: Place) -> str:
        self._place = place
        # No address is needed, since donor and joiner meet in the quorum's store.
        return ""

    def offer(self, snapshot: Snapshot, transfers: Sequence[Transfer]) -> None:
        self._serving = {
            pair: thread for pair, thread in self._serving.items() if thread.is_alive()
        }
        for transfer in transfers:
            # These are ranks in the quorum, and `transfer.rank` is this member's own.
            is_first_donor = transfer.rank == transfer.donors[0].rank
            if is_first_donor:
                pair = _Pair(self._place, transfer, DONOR)
                self._serving[pair] = start_daemon(
                    "everstep-recovery-group", _serve_joiner, pair, snapshot, transfer.joiner.name
                )

    def withdraw(self, key: str) -> None:
        for pair in self._serving:
            if pair.key == key:
                pair.abort()

    def fetch(self, transfer: Transfer, arrival: Arrival) -> GroupFetch:
        return GroupFetch(_Pair(self._place, transfer, JOINER), transfer.donors[0].name, arrival)

    def close(self) -> None:
        for pair in self._serving:
            pair.abort()
        for thread in self._serving.values():
            thread.join(_THREAD_JOIN_TIMEOUT_S)


class _Pair:
    """A joiner and its donor, seen from one of them, and their process group."""

    def __init__(self, place: Place, transfer: Transfer, rank: int) -> None:
        self.key = transfer.key
        self.timeout_s = place.timeout_s
        self._token = place.token
        self._rank = rank
        self.group = GlooProcessGroup(bind_host=place.host)
        self._membership = Membership(
            quorum_id=transfer.meeting.quorum_id,
            rank=rank,
            size=2,
            store=transfer.meeting.store,
            timeout_s=place.timeout_s,
            prefix=transfer.meeting.prefix,
            token=place.token,
        )

    def connect(self) -> None:
        """Connect to the other end. Each end proves that it knows the job token."""
        self.group.configure(self._membership)
        # The signed text includes this transfer's key, so another transfer's proof is not valid.
        proofs = [
            sign(self._token, b"live state", self.key.encode(), bytes([rank]))
            for rank in (JOINER, DONOR)
        ]
        # Each end fills in its own proof and leaves zeros for the other, so MAX yields both.
        exchanged = bytearray()
        for rank, proof in enumerate(proofs):
            exchanged += proof if rank == self._rank else bytes(len(proof))
        self.group.allreduce(_as_tensor(exchanged), ReduceOp.MAX).wait()
        if exchanged != b"".join(proofs):
            raise RemoteProtocolError(
                "the other end of a transfer did not prove that it knows the job token"
            )

    def send(self, buffer: bytearray) -> Work:
        """Begin to send the buffer. Do not change it until the work has been waited for."""
        # In a group of two ranks, a broadcast is a message to the other one.
        return self.group.broadcast(_as_tensor(buffer), self._rank)

    def receive(self, size: int) -> tuple[bytearray, Work]:
        """Begin to receive `size` bytes. The buffer has them once the work has completed."""
        buffer = bytearray(size)
        other_end = DONOR if self._rank == JOINER else JOINER
        return buffer, self.group.broadcast(_as_tensor(buffer), other_end)

    def receive_now(self, size: int) -> bytearray:
        buffer, work = self.receive(size)
        work.wait()
        return buffer

    def abort(self) -> None:
        """Make every wait raise StepInterrupted. Any thread may call this, and it never blocks."""
        self.group.abort(self._membership.quorum_id)


def _serve_joiner(pair: _Pair, snapshot: Snapshot, joiner: str) -> None:
    """Send the snapshot to one joiner. This runs on a thread of its own in the donor."""
    try:
        manifest = bytearray(snapshot.manifest_bytes)
        pair.connect()
        pair.send(bytearray(len(manifest).to_bytes(_SIZE_BYTES, "little"))).wait()
        pair.send(manifest).wait()
        if snapshot.chunk_count:
            _send_chunks(pair, snapshot)
    except StepInterrupted:
        # The joiner has the state or is gone, or this donor had to continue without the joiner.
        _log.debug("serving %s over a process group has ended", joiner)
    except (RemoteProtocolError, ConfigError) as error:
        _log.warning("serving %s over a process group failed: %s", joiner, error)
    finally:
        pair.group.close()


def _send_chunks(pair: _Pair, snapshot: Snapshot) -> None:
    """Send the chunks that the joiner does not have already."""
    joiners_digests = pair.receive_now(snapshot.chunk_count * DIGEST_BYTES)
    is_sent = bytearray(snapshot.chunk_count)
    # A donor that is itself still fetching (a relay) can compare only what has reached it. It must
    # answer before the joiner's wait times out, so it sends the chunks that come later without
    # comparing them.
    answer_at = time.monotonic() + pair.timeout_s / 2
    for index in range(snapshot.chunk_count):
        digest = joiners_digests[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]
        has_copy = any(digest)
        can_compare = has_copy and _await_chunk(snapshot, index, answer_at - time.monotonic())
        is_sent[index] = not can_compare or digest != snapshot.digest(index)
    _check_not_revoked(snapshot)
    pair.send(is_sent).wait()
    in_flight = deque[Work]()
    for index in itertools.compress(range(snapshot.chunk_count), is_sent):
        _await_chunk(snapshot, index, timeout_s=None)
        # This copies the chunk. A GPU's tensors are copied to the host on a separate stream, while
        # training continues (state/snapshot.py).
        chunk = b"".join(snapshot.chunk(index))
        buffer = bytearray().join([chunk, digest_of([memoryview(chunk)])])
        # This check must follow the copy. If the snapshot is not revoked even now, no tensor has
        # changed during the copy.
        _check_not_revoked(snapshot)
        in_flight.append(pair.send(buffer))
        if len(in_flight) > CHUNKS_IN_FLIGHT:
            in_flight.popleft().wait()
    for work in in_flight:
        work.wait()


def _await_chunk(snapshot: Snapshot, index: int, timeout_s: float | None) -> bool:
    """Wait until the donor has the chunk or revokes the snapshot. Return whether it has it."""
    if isinstance(snapshot, ArrivingSnapshot):
        return snapshot.wait_for(range(index, index + 1), timeout_s)
    return True


def _check_not_revoked(snapshot: Snapshot) -> None:
    """Raise if the donor has revoked the snapshot, which it does before it changes any tensor."""
    if snapshot.is_revoked:
        raise StepInterrupted("withdrawn during the transfer")


class GroupFetch:
    """One fetch of the state from a donor. It is a Fetching (recovery/transport.py)."""

    def __init__(self, pair: _Pair, donor: str, arrival: Arrival) -> None:
        self._pair = pair
        self._donor = donor
        # The received state is written into this object, chunk by chunk.
        self._arrival = arrival
        self._is_aborted = False

    @property
    def report(self) -> FetchReport:
        return self._arrival.report

    def run(self) -> dict[str, object]:
        try:
            self._pair.connect()
            size = int.from_bytes(self._pair.receive_now(_SIZE_BYTES), "little")
            if not 0 < size <= Limits().manifest_bytes:
                raise RemoteProtocolError(
                    f"the donor has announced a manifest of {size} bytes; from 1 to "
                    f"{Limits().manifest_bytes} are accepted"
                )
            self._arrival.begin(self._pair.receive_now(size))
            if self._arrival.chunk_count:
                self._receive_chunks()
            return self._arrival.state()
        except StepInterrupted as error:
            # The process group raises this after our own `abort`, but also if the donor is lost.
            if self._is_aborted:
                raise
            raise RecoveryFailed(f"the connection to {self._donor} is lost: {error}") from error
        finally:
            self._arrival.discard()
            self._pair.group.close()

    def abort(self) -> None:
        self._is_aborted = True
        self._pair.abort()

    def _receive_chunks(self) -> None:
        """Send the digests of the chunks that this joiner may have, and receive all it lacks."""
        arrival = self._arrival
        count = arrival.chunk_count
        joiners_digests = [
            arrival.own_digest(i) if arrival.may_have(i) else bytes(DIGEST_BYTES)
            for i in range(count)
        ]
        self._pair.send(bytearray(b"".join(joiners_digests))).wait()
        in_flight = deque[tuple[int, bytearray, Work]]()
        for index, is_sent in enumerate(self._pair.receive_now(count)):
            if not is_sent:
                # The donor has found that this joiner's own copy of the chunk has the right digest.
                arrival.verified(index)
                continue
            # Gloo receives into a buffer, and never straight into the joiner's tensors. So a
            # receive that is still pending when the fetch ends cannot overwrite them later.
            buffer, work = self._pair.receive(arrival.chunks.size(index) + DIGEST_BYTES)
            in_flight.append((index, buffer, work))
            if len(in_flight) > CHUNKS_IN_FLIGHT:
                self._store_chunk(*in_flight.popleft())
        for each in in_flight:
            self._store_chunk(*each)

    def _store_chunk(self, index: int, buffer: bytearray, work: Work) -> None:
        """Wait for a chunk, copy it to its place, and verify it by the digest that follows it."""
        work.wait()
        size = 0
        for piece in self._arrival.chunk(index):
            piece[:] = memoryview(buffer)[size : size + len(piece)]
            size += len(piece)
        digest = bytes(buffer[size:])
        if not self._arrival.landed(index, digest):
            raise RecoveryFailed(f"chunk {index} from {self._donor} arrived corrupted")
        self.report.bytes_from[self._donor] = self.report.bytes_from.get(self._donor, 0) + size


def _as_tensor(buffer: bytearray) -> Tensor:
    """Return a tensor that shares the buffer's memory."""
    return torch.frombuffer(buffer, dtype=torch.uint8)


_BUILT_IN: dict[str, Callable[[], RecoveryTransport]] = {
    "http": HttpTransport,
    "process_group": GroupTransport,
}


def transport_for(choice: object) -> RecoveryTransport:
    """Return the transport for `Manager(recovery_transport=choice)`, which is a name or an object.

    Raises ConfigError if it is neither the name of one of ours nor a RecoveryTransport.
    """
    if isinstance(choice, RecoveryTransport):
        return choice
    if not isinstance(choice, str) or choice not in _BUILT_IN:
        raise ConfigError(
            f"recovery_transport={choice!r} is unknown; use {' or '.join(map(repr, _BUILT_IN))}, "
            "or a custom object with name, open, offer, withdraw, fetch and close "
            "(`everstep help recovery`)"
        )
    return _BUILT_IN[choice]()


def can_relay(transport: RecoveryTransport) -> bool:
    """Return whether the transport can serve a state that is still arriving (relay.py)."""
    # A subclass with an `offer` of its own may read chunks that have yet to arrive.
    return getattr(type(transport), "offer", None) in (HttpTransport.offer, GroupTransport.offer)


def open_transport(transport: RecoveryTransport, place: Place) -> str:
    """Open the transport, and return the address at which other members reach it."""
    if not place.token and not is_loopback(place.host):
        raise ConfigError(
            f"recovery would expose the model to anyone who can reach {place.host}; set a job "
            "token (EVERSTEP_TOKEN_FILE), or use 127.0.0.1"
        )
    return transport.open(place)
