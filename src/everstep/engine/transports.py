"""Which recovery transport a Manager uses, and the one over a process group.

There one donor sends flat buffers to one joiner, over a Gloo group of the two:

    both     who they are (an HMAC with the job token)
    donor    the size of its manifest; the manifest
    joiner   for each chunk that it seems to have already its xxh3_64, for the others zeros
    donor    for each chunk whether it follows; then each of those, with its xxh3_64

Chunks go through buffers of their own at both ends. So nothing writes to the joiner's tensors when a fetch has ended,
however it did. A GPU's tensors are copied beside the training's own work (recovery/snapshot.py).
"""

import itertools
import logging
import threading
from collections import deque
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from everstep.collectives.gloo import GlooProcessGroup
from everstep.collectives.process_group import Membership, ReduceOp, Work
from everstep.errors import ConfigError, RecoveryFailed, RemoteProtocolError, StepInterrupted
from everstep.net.peer_auth import sign
from everstep.recovery import (
    Arrival,
    FetchReport,
    HttpTransport,
    Limits,
    Place,
    RecoveryTransport,
    Snapshot,
    Transfer,
)
from everstep.recovery.manifest import DIGEST_BYTES
from everstep.recovery.snapshot import digest_of
from everstep.settings.config import is_loopback

JOINER, DONOR = 0, 1
AHEAD = 2  # chunks on their way while another one is copied and hashed
_SIZE_BYTES = 8
_JOIN_S = 5.0

_log = logging.getLogger("everstep.recovery")


class GroupTransport:
    """A RecoveryTransport (recovery/transport.py). The first of a joiner's donors sends all of the state."""

    name = "process_group"

    def __init__(self) -> None:
        self._place = Place(host="")
        self._giving: dict[_Pair, threading.Thread] = {}

    def open(self, place: Place) -> str:
        self._place = place
        return ""  # they meet in the quorum's store

    def offer(self, snapshot: Snapshot, transfers: Sequence[Transfer]) -> None:
        self._giving = {pair: thread for pair, thread in self._giving.items() if thread.is_alive()}
        for transfer in transfers:
            if transfer.rank == transfer.donors[0].rank:
                pair = _Pair(self._place, transfer, DONOR)
                arguments = pair, snapshot, transfer.joiner.name
                thread = threading.Thread(
                    target=_give, args=arguments, name="everstep-recovery-group", daemon=True
                )
                thread.start()
                self._giving[pair] = thread

    def withdraw(self, key: str) -> None:
        for pair in self._giving:
            if pair.key == key:
                pair.abort()

    def fetch(self, transfer: Transfer, arrival: Arrival) -> "GroupFetch":
        return GroupFetch(_Pair(self._place, transfer, JOINER), transfer.donors[0].name, arrival)

    def close(self) -> None:
        for pair in self._giving:
            pair.abort()
        for thread in self._giving.values():
            thread.join(_JOIN_S)


class _Pair:
    """A joiner and its donor, seen from one of them, and their process group."""

    def __init__(self, place: Place, transfer: Transfer, rank: int) -> None:
        self.key = transfer.key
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

    def meet(self) -> None:
        """Connect, and prove to each other who they are."""
        self.group.configure(self._membership)
        # The key belongs to this transfer only, so a proof from another transfer is worth nothing.
        proofs = [
            sign(self._token, b"live state", self.key.encode(), bytes([rank]))
            for rank in (JOINER, DONOR)
        ]
        said = bytearray(
            b"".join(
                proof if rank == self._rank else bytes(len(proof))
                for rank, proof in enumerate(proofs)
            )
        )
        self.group.allreduce(_as_tensor(said), ReduceOp.MAX).wait()  # of one proof and zeros
        if said != b"".join(proofs):
            raise RemoteProtocolError(
                "the other end of a transfer did not prove that it knows the job token"
            )

    def send(self, buffer: bytearray) -> Work:
        """Do not change the buffer until the operation has been waited for."""
        return self.group.broadcast(_as_tensor(buffer), self._rank)

    def receive(self, size: int) -> tuple[bytearray, Work]:
        """What comes is in the buffer when the operation has been waited for."""
        buffer = bytearray(size)
        return buffer, self.group.broadcast(_as_tensor(buffer), 1 - self._rank)

    def receive_now(self, size: int) -> bytearray:
        buffer, work = self.receive(size)
        work.wait()
        return buffer

    def abort(self) -> None:
        """Any thread. Whatever waits raises StepInterrupted. Does not block."""
        self.group.abort(self._membership.quorum_id)


def _give(pair: _Pair, snapshot: Snapshot, joiner: str) -> None:
    """The donor's thread."""
    try:
        manifest = bytearray(snapshot.manifest_bytes)
        pair.meet()
        pair.send(bytearray(len(manifest).to_bytes(_SIZE_BYTES, "little"))).wait()
        pair.send(manifest).wait()
        if snapshot.chunk_count:
            _send_chunks(pair, snapshot)
    except (
        StepInterrupted
    ):  # the joiner has the state, or is gone, or this donor had to go on without it
        _log.debug("serving %s over a process group has ended", joiner)
    except (RemoteProtocolError, ConfigError) as error:
        _log.warning("serving %s over a process group failed: %s", joiner, error)
    finally:
        pair.group.close()


def _send_chunks(pair: _Pair, snapshot: Snapshot) -> None:
    held, follows = (
        pair.receive_now(snapshot.chunk_count * DIGEST_BYTES),
        bytearray(snapshot.chunk_count),
    )
    for index in range(snapshot.chunk_count):
        digest = held[index * DIGEST_BYTES : (index + 1) * DIGEST_BYTES]
        follows[index] = not any(digest) or digest != snapshot.digest(index)
    _check_lent(snapshot)
    pair.send(follows).wait()
    sending = deque[Work]()
    for index in itertools.compress(range(snapshot.chunk_count), follows):
        chunk = b"".join(snapshot.chunk(index))
        buffer = bytearray().join([chunk, digest_of([memoryview(chunk)])])
        _check_lent(snapshot)  # after the last look at its memory
        sending.append(pair.send(buffer))
        if len(sending) > AHEAD:
            sending.popleft().wait()
    for work in sending:
        work.wait()


def _check_lent(snapshot: Snapshot) -> None:
    if snapshot.is_revoked:
        raise StepInterrupted("withdrawn in the middle")


class GroupFetch:
    """One attempt; a Fetching (recovery/transport.py)."""

    def __init__(self, pair: _Pair, donor: str, arrival: Arrival) -> None:
        self._pair = pair
        self._donor = donor
        self._arrival = arrival
        self._is_aborted = False

    @property
    def report(self) -> FetchReport:
        return self._arrival.report

    def run(self) -> dict[str, object]:
        try:
            self._pair.meet()
            size = int.from_bytes(self._pair.receive_now(_SIZE_BYTES), "little")
            if not 0 < size <= Limits().manifest_bytes:
                raise RemoteProtocolError(
                    f"a manifest of {size} bytes; at most {Limits().manifest_bytes} are accepted"
                )
            self._arrival.begin(self._pair.receive_now(size))
            if self._arrival.chunk_count:
                self._receive_chunks()
            return self._arrival.state()
        except StepInterrupted as error:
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
        arrival, count = self._arrival, self._arrival.chunk_count
        held = [
            arrival.own_digest(i) if arrival.may_have(i) else bytes(DIGEST_BYTES)
            for i in range(count)
        ]
        self._pair.send(bytearray(b"".join(held))).wait()
        coming = deque[tuple[int, bytearray, Work]]()
        for index, does_follow in enumerate(self._pair.receive_now(count)):
            if not does_follow:
                arrival.verified(index)
                continue
            coming.append((index, *self._pair.receive(arrival.chunks.size(index) + DIGEST_BYTES)))
            if len(coming) > AHEAD:
                self._land(*coming.popleft())
        for each in coming:
            self._land(*each)

    def _land(self, index: int, buffer: bytearray, work: Work) -> None:
        work.wait()
        begin = 0
        for piece in self._arrival.chunk(index):
            piece[:] = memoryview(buffer)[begin : begin + len(piece)]
            begin += len(piece)
        if not self._arrival.landed(index, bytes(buffer[begin:])):
            raise RecoveryFailed(f"chunk {index} from {self._donor} arrived damaged")
        self.report.bytes_from[self._donor] = self.report.bytes_from.get(self._donor, 0) + begin


def _as_tensor(buffer: bytearray) -> Tensor:
    """The same memory."""
    return torch.frombuffer(buffer, dtype=torch.uint8)


_OURS: dict[str, Callable[[], RecoveryTransport]] = {
    "http": HttpTransport,
    "process_group": GroupTransport,
}


def transport_for(choice: object) -> RecoveryTransport:
    """The value of `Manager(recovery_transport=...)`: a name of ours, or an object that is one."""
    if isinstance(choice, RecoveryTransport):
        return choice
    if not isinstance(choice, str) or choice not in _OURS:
        raise ConfigError(
            f"recovery_transport={choice!r} is unknown; use {' or '.join(map(repr, _OURS))}, or an object of your own "
            "with name, open, offer, withdraw, fetch and close (docs/recovery.md)"
        )
    return _OURS[choice]()


def open_transport(transport: RecoveryTransport, place: Place) -> str:
    """Where it is reached."""
    if not place.token and not is_loopback(place.host):
        raise ConfigError(
            f"recovery would give the model to anyone who reaches {place.host}; set a job token (EVERSTEP_TOKEN_FILE), "
            "or use 127.0.0.1"
        )
    return transport.open(place)
