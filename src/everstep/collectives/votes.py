"""Finds the smallest of all members' numbers over direct connections. Every step's vote uses it.

Gloo passes an operation between threads three times on each member, and on busy cores each time may wait for a tick of
the scheduler. A one-element allreduce took 0.3 ms in the median and 1 ms on average, where two processes that exchanged
24 bytes on their own threads took 0.045 ms.

MIN is idempotent, so dissemination works: in round k each member sends what it has to the one 2**k ranks after it.
After ceil(log2 n) rounds everybody has everything. (The pattern is the dissemination barrier of Hensgen, Finkel and
Manber, 1988.)
"""

import contextlib
import ctypes
import functools
import secrets
import select
import socket
import struct
import time
import zlib
from collections.abc import Callable, Sequence

import msgspec
import torch
from torch import Tensor

from everstep.collectives.process_group import (
    Membership,
    ReconfigurableProcessGroup,
    ReduceOp,
    Work,
    nothing,
)
from everstep.core.types import LocalProtocolError, QuorumId
from everstep.errors import OperationsDiffer, PeerLost, StepInterrupted
from everstep.net.peer_auth import Badge, Call, Gate, wait_for

CONNECT_TIMEOUT_S = 10.0
_LEAVES_WITHIN_MS = 10  # the kernel closes an ended process's connections one after the other
_LOOK_S = 0.005  # how soon connecting notices that it was severed
_BACKLOG = 1024
_PURPOSE = "votes"
# in a frame, whoever sends fewer: so members that are at different operations find out
_NUMBERS = 9
_FRAME = struct.Struct(f"<{_NUMBERS + 1}q")  # the last: so many bytes of content follow
_PLACE = struct.Struct("<q")  # the first
# bytes of all members together; less than a socket takes while nobody reads from it
CONTENT_MAX = 1 << 14
_REMEMBERED_MAX = 1000  # operations
_COMBINE: dict[ReduceOp, Callable[[Tensor, Tensor], Tensor]] = {
    ReduceOp.SUM: torch.add,
    ReduceOp.MIN: torch.minimum,
    ReduceOp.MAX: torch.maximum,
}


class Meeting(msgspec.Struct, frozen=True, array_like=True):
    """Where a member takes the connections for votes, and the secret of those who may make them."""

    host: str = ""
    port: int = 0
    secret: bytes = b""


class Wires:
    """The connections of one quorum. In round k, send to `ahead[k]` and receive from `behind[k]`.

    Use them from one thread at a time; any may `sever` them.
    """

    def __init__(self, membership: Membership) -> None:
        self.membership = membership
        self.rounds = (membership.size - 1).bit_length()
        self.ahead: list[socket.socket] = []
        self.behind: list[socket.socket | None] = [None] * self.rounds
        self.is_severed = False
        self.operations = 0
        self._meeting = Meeting()
        self._connecting: list[socket.socket | Gate | Call] = []

    def rank_ahead(self, round_: int) -> int:
        return (self.membership.rank + (1 << round_)) % self.membership.size

    def rank_behind(self, round_: int) -> int:
        return (self.membership.rank - (1 << round_)) % self.membership.size

    def fds(self) -> list[int]:
        """For a forked child; takes no lock."""
        known = [one for one in (*self._connecting, *self.ahead, *self.behind) if one is not None]
        return [
            fd
            for one in known
            for fd in (one.fds() if isinstance(one, Gate) else [one.fileno()])
            if fd >= 0
        ]

    def sever(self) -> None:
        """Sockets are shut down, not closed: the owner may be using them, and a closed number may be reused."""
        self.is_severed = True
        for sock in (*self.ahead, *self.behind):
            if sock is not None:
                with contextlib.suppress(OSError):
                    sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for one in (*self._connecting, *self.ahead, *self.behind):
            if one is not None:
                one.close()

    def who_left(self) -> int | None:
        """The rank of a member whose process has ended, of those that this one is connected to."""
        ranks = {sock.fileno(): self.rank_ahead(k) for k, sock in enumerate(self.ahead)}
        ranks |= {
            sock.fileno(): self.rank_behind(k)
            for k, sock in enumerate(self.behind)
            if sock is not None
        }
        poll = select.poll()
        for fd in ranks.keys() - {-1}:
            poll.register(fd, select.POLLRDHUP)
        return next((ranks[fd] for fd, _ in poll.poll(_LEAVES_WITHIN_MS)), None)

    def check(self) -> None:
        if self.is_severed:
            raise StepInterrupted(f"quorum {self.membership.quorum_id} was aborted")

    def open(self, host: str) -> Meeting:
        """Listen on a free port. Tell the other members what this returns, and then `connect`."""
        listener = socket.create_server(
            (host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET, backlog=_BACKLOG
        )
        self._connecting = [listener]
        self._meeting = Meeting(host, listener.getsockname()[1], secrets.token_bytes(16))
        return self._meeting

    def connect(self, members: Sequence[Meeting]) -> None:
        """Make all connections at once: each of the `members` (by rank) calls some others and is called by some.

        Raises StepInterrupted, PeerLost.
        """
        (listener,) = self._connecting
        assert isinstance(listener, socket.socket)
        me = self.membership
        expected = {_connection(me, self.rank_behind(k), me.rank, k): k for k in range(self.rounds)}
        badge = Badge(secret=me.token + self._meeting.secret, purpose=_PURPOSE)
        gate = Gate(listener, badge, expected.__contains__)
        calls: dict[int, Call] = {}
        deadline = time.monotonic() + CONNECT_TIMEOUT_S
        self._connecting = [gate]
        try:
            for round_ in range(self.rounds):
                calls[round_] = self._call(round_, members[self.rank_ahead(round_)])
            waiting = dict(calls)
            self._connecting += calls.values()
            while waiting or None in self.behind:
                wait_for([gate, *waiting.values()], _LOOK_S)
                self.check()
                for sock, about in gate.admit():
                    _tune(sock, me.timeout_s)
                    self.behind[expected.pop(about)] = sock
                waiting = {k: call for k, call in waiting.items() if not self._has_arrived(k, call)}
                if time.monotonic() >= deadline:
                    missing = [self.rank_ahead(k) for k in waiting]
                    missing += [
                        self.rank_behind(k) for k, sock in enumerate(self.behind) if sock is None
                    ]
                    raise PeerLost(
                        f"ranks {sorted(set(missing))} did not connect for votes in time",
                        missing[0],
                    )
        finally:
            gate.close()
        self.ahead = [calls[round_].sock for round_ in range(self.rounds)]
        self._connecting = []
        for sock in self.ahead:
            _tune(sock, me.timeout_s)

    def _call(self, round_: int, called: Meeting) -> Call:
        me, peer = self.membership, self.rank_ahead(round_)
        about = _connection(me, me.rank, peer, round_)
        badge = Badge(secret=me.token + called.secret, purpose=_PURPOSE, about=about)
        try:
            return Call((called.host, called.port), badge)
        except OSError as error:
            raise PeerLost(f"cannot connect to rank {peer} for votes: {error}", peer) from None

    def _has_arrived(self, round_: int, call: Call) -> bool:
        try:
            return call.advance()
        except OSError as error:
            self.check()
            peer = self.rank_ahead(round_)
            raise PeerLost(f"cannot connect to rank {peer} for votes: {error}", peer) from None

    def exchange(
        self, what: str, numbers: Sequence[int], content: bytes = b"", *, is_patient: bool = False
    ) -> tuple[list[int], bytes]:
        """The smallest of all members' first numbers, of their second ones, …; and everybody's content.

        Of that each member brings as many bytes; this rank's comes first, then that of the one before, … `is_patient`:
        it ends with its members, or when it is severed. Raises StepInterrupted, PeerLost, and in all members
        OperationsDiffer unless all of them are at the same operation, and have called it the same.
        """
        self.operations += 1
        place = self.operations << 32 | zlib.crc32(what.encode())
        least = [place, -place, *numbers, *[0] * (_NUMBERS - 2 - len(numbers))]
        size = len(content)
        for round_ in range(self.rounds):
            self._send(round_, least, content[: size * (self.membership.size - (1 << round_))])
            theirs, more = self._receive(round_, is_patient=is_patient)
            least = list(map(min, least, theirs))
            content += more
        lowest, highest = least[0], -least[1]
        self.operations = highest >> 32
        if lowest != highest:
            raise OperationsDiffer(what)
        return least[2 : 2 + len(numbers)], content

    def is_asked(self, operation: int) -> bool:
        """Another member has not begun this operation: it is in an exchange instead, and waits for this member."""
        for sock in self.behind:
            assert sock is not None
            with contextlib.suppress(OSError):  # nothing has come
                begin = sock.recv(_PLACE.size, socket.MSG_PEEK | socket.MSG_DONTWAIT)
                if len(begin) == _PLACE.size and _PLACE.unpack(begin)[0] >> 32 <= operation:
                    return True
        return False

    def _send(self, round_: int, numbers: list[int], content: bytes) -> None:
        try:
            self.ahead[round_].sendall(_FRAME.pack(*numbers, len(content)) + content)
        except OSError as error:
            raise self._lost(self.rank_ahead(round_), error) from None

    def _receive(self, round_: int, *, is_patient: bool) -> tuple[list[int], bytes]:
        *numbers, length = _FRAME.unpack(self._read(round_, _FRAME.size, is_patient))
        if not 0 <= length <= CONTENT_MAX:
            raise LocalProtocolError(
                f"rank {self.rank_behind(round_)} sends {length} bytes with a vote"
            )
        return numbers, self._read(round_, length, is_patient)

    def _read(self, round_: int, length: int, is_patient: bool) -> bytes:
        sock, peer = self.behind[round_], self.rank_behind(round_)
        assert sock is not None
        found = b""
        while len(found) < length:
            try:
                part = sock.recv(length - len(found))
            except BlockingIOError as error:
                if not is_patient:
                    raise self._lost(peer, error) from None
                self.check()
                continue
            except OSError as error:
                raise self._lost(peer, error) from None
            if not part:
                raise self._lost(peer, ConnectionResetError("closed by peer"))
            found += part
        return found

    def _lost(self, peer: int, error: OSError) -> StepInterrupted:
        self.check()
        return PeerLost(
            f"quorum {self.membership.quorum_id}: the vote's connection failed: {error}", peer
        )


def _connection(membership: Membership, caller: int, called: int, round_: int) -> bytes:
    return f"{membership.keys}{caller} to {called} round {round_}".encode()


def _tune(sock: socket.socket, timeout_s: float) -> None:
    """Make the socket block with the kernel's timeout. With Python's own, every call would poll first."""
    sock.setblocking(True)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    seconds = struct.pack("ll", int(timeout_s), 0)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, seconds)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, seconds)


class Ended:
    """Work that is done."""

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        pass

    def is_completed(self) -> bool:
        return True


class Expected:
    """Work that began without asking the others, for all of them did the same the last time."""

    def __init__(self, work: Work, wires: Wires, what: str) -> None:
        wires.operations += 1
        self._work = work
        self._wires = wires
        self._operation = wires.operations
        self._what = what

    def wait(self, meanwhile: Callable[[], object] = nothing) -> None:
        def look() -> None:
            meanwhile()
            if self._wires.is_asked(self._operation):
                # so that whoever waits for this, too, is asked as well
                self._wires.operations = self._operation - 1
                self._wires.exchange(self._what, ())  # raises OperationsDiffer, there and here

        self._work.wait(look)

    def is_completed(self) -> bool:
        return self._work.is_completed()


class ProcessGroupWithVotes(ReconfigurableProcessGroup):
    """`inner` does all large reductions, and has the connections for votes."""

    def __init__(self, inner: ReconfigurableProcessGroup) -> None:
        self._inner = inner
        # large operations: what came after each, the last time in this quorum
        self._next: dict[str, str] = {}
        self._last = ""

    def configure(self, membership: Membership, said: bytes = b"") -> list[bytes]:
        self._next, self._last = {}, ""  # a new member remembers nothing
        return self._inner.configure(membership, said)

    def abort(self, up_to: QuorumId) -> None:
        self._inner.abort(up_to)

    def warm_up(self) -> None:
        self._inner.warm_up()

    def release_previous(self) -> None:
        self._inner.release_previous()

    def allreduce(
        self, tensor: Tensor, op: ReduceOp = ReduceOp.SUM, what: str | None = "a reduction"
    ) -> Work:
        """The members compare what they are about to issue; raises OperationsDiffer in all if it is not the same.

        Gloo would end the process that is sent more than it expects, and wait for ever, or add up nonsense, otherwise.
        But an operation that came next the last time, too, begins at once: all members have seen the same before. One
        that is about to do something else asks; those who wait for the operation notice that, and `wait` raises.

        Small tensors travel with the comparison.
        """
        size = self.size
        is_small = 0 < tensor.nbytes * size <= CONTENT_MAX and tensor.device.type == "cpu"
        if size == 1 or (what is None and not is_small):
            return self._inner.allreduce(tensor, op)
        what = f"{what} of {tensor.numel()} numbers ({tensor.dtype}, {op.value})"
        if is_small:
            tensor.copy_(functools.reduce(_COMBINE[op], self._gather(tensor, what)))
            return Ended()
        before, self._last = self._last, what
        if self._next.get(before) == what:
            return Expected(self._inner.allreduce(tensor, op), self._inner.wires, what)
        self._inner.wires.exchange(what, ())
        if len(self._next) >= _REMEMBERED_MAX:
            self._next.clear()
        self._next[before] = what
        return self._inner.allreduce(tensor, op)

    def least(
        self, what: str, numbers: Sequence[int], *, is_patient: bool = False
    ) -> Sequence[int]:
        """The smallest of all members' first numbers, of their second ones, and so on; up to seven, 64 bits each.

        `what` it is for. `is_patient`: wait for the others however long it takes. Raises as `allreduce` does.
        """
        return (
            numbers
            if self.size == 1
            else self._inner.wires.exchange(what, numbers, is_patient=is_patient)[0]
        )

    def allgather(self, tensor: Tensor) -> Tensor:
        """Over the connections for votes: when operations differ, Gloo waits for one that some members never begin."""
        if self.size == 1:
            return tensor.unsqueeze(0)
        content = tensor.cpu().contiguous().view(-1).view(torch.uint8)
        pieces = torch.split(content, max(1, CONTENT_MAX // self.size))
        rows = [
            torch.stack(self._gather(piece, f"an all-gather of {tensor.numel()} numbers"))
            for piece in pieces
        ]
        return torch.cat(rows, dim=1).view(tensor.dtype).view(self.size, *tensor.shape)

    def _gather(self, tensor: Tensor, what: str) -> list[Tensor]:
        """Every member's, by rank: so they are combined in the same order, thus to the same bits, everywhere."""
        _, content = self._inner.wires.exchange(
            what, (), ctypes.string_at(tensor.data_ptr(), tensor.nbytes)
        )
        rows = (
            torch.frombuffer(bytearray(content), dtype=tensor.dtype)
            .view(-1, *tensor.shape)
            .unbind()
        )
        own, size = self.rank, len(rows)
        return [rows[(own - rank) % size] for rank in range(size)]

    def meet(self, *, is_patient: bool) -> None:
        self.least("the barrier", (), is_patient=is_patient)

    @property
    def membership(self) -> Membership | None:
        return self._inner.membership

    def close(self) -> None:
        self._inner.close()
