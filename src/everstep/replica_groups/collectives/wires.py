"""Plain TCP connections between members (*wires*), for a fast MIN-allreduce of a few integers.

The vote on whether a step commits uses them, because Gloo is slow for tiny messages. Gloo passes
an operation between threads three times on each member, and on busy cores each pass may wait for a
tick of the scheduler. A one-element allreduce took 0.3 ms in the median and 1 ms on average. Two
processes that exchanged 24 bytes on their own threads took 0.045 ms.

An *exchange* runs in *hops*. In hop k each member sends its minima so far to the member 2**k
ranks after it, wrapping around at the last rank. After ceil(log2 n) hops everybody has the minima
over all n members. With five members, for example, rank 4 hears from rank 3, then 2, then 0. Some
numbers reach a member twice, which does not change a minimum. The pattern is the dissemination
barrier of Hensgen, Finkel and Manber (1988).

An exchange can also all-gather a few bytes from each member, which are called its *content*.
`all_gather` takes the same hops with values of any size. The members use it to introduce themselves
while they build a group, so no process has to serve all the others.

All of that flows from the member that opened a connection (the *caller*) to the one that accepted.
The other direction of a connection carries only the notice that a member is lost (`pass_on_loss`).
A member that has such a notice also makes it the last bytes on its other wires. So its peers can
tell it from the lost one, whose wires close without a notice.
"""

import contextlib
import math
import secrets
import select
import socket
import struct
import threading
import time
import zlib
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from everstep.core.types import LocalProtocolError
from everstep.errors import OperationsDiffer, PeerLost, StepInterrupted
from everstep.net.call import Call, check_interval_s, wait_for
from everstep.net.gate import Gate
from everstep.net.peer_auth import NotProven, PeerCredentials, seal, unseal
from everstep.net.sockets import hang_up
from everstep.replica_groups.collectives.membership import Membership

CONNECT_TIMEOUT_S = 10.0
# `who_left` has to wait, since the kernel closes a dead process's connections one by one, and may
# run other processes in between.
_WHO_LEFT_TIMEOUT_MS = 250
# What `fileno()` returns for a socket that this process has closed.
_CLOSED_FD = -1
_BACKLOG = 1024
_PURPOSE = "votes"

# A frame consists of 64-bit numbers and some content:
#
#     stamp, -stamp, seven numbers of the caller's, the length of the content, the content
#
# The stamp says which operation this is. Its upper half counts the operations, and its lower half
# is a checksum of the operation's name. An exchange computes the minimum of both stamp and -stamp.
# So every member learns the lowest and the highest stamp, and sees whether they differ.
#
# If the caller has fewer than seven numbers, the rest are zero. The part before the content thus
# always has the same size, and members at different operations can still read each other's frames.
_STAMPS = 2
_NUMBERS = 7
_FRAME = struct.Struct(f"<{_STAMPS + _NUMBERS + 1}q")
_STAMP = struct.Struct("<q")
_COUNT_SHIFT = 32
_PORT = struct.Struct("<H")
# The maximum bytes of content in one exchange, over all members. A socket's buffer holds more than
# that, so a send never blocks.
CONTENT_MAX = 1 << 14
# The maximum bytes in one hop of `all_gather`. A hop has the values of at most 2,048 members.
_GATHERED_BYTES_MAX = 256 * 1024 * 1024
_LENGTH = struct.Struct("<Q")
_decode_values = msgspec.msgpack.Decoder(list[bytes]).decode
# A loss notice is a mark and the lost rank. It is shorter than a frame, and its mark is above every
# stamp.
_LOSS_NOTICE = struct.Struct("<qq")
_LOSS_MARK = 0x7FFF_FFFF_4C4F_5354
_UNKNOWN_RANK = -1
# A caller is at most one exchange ahead, so two frames and a notice are all that can be unread.
_UNREAD_MAX = 2 * (_FRAME.size + CONTENT_MAX) + _LOSS_NOTICE.size


class VotePort(msgspec.Struct, frozen=True, array_like=True):
    """The port where a member accepts connections for votes, and the secret for its callers."""

    host: str = ""
    port: int = 0
    secret: bytes = b""


class Wires:
    """One member's connections for the exchanges of one quorum, such as votes.

    There is an outgoing and an incoming connection for each hop. One thread at a time uses them,
    but any thread may call `shut_down`.
    """

    def __init__(self, membership: Membership) -> None:
        self.membership = membership
        self.hops = (membership.size - 1).bit_length()  # ceil(log2(size))
        self.outgoing: list[socket.socket] = []
        self.incoming: list[socket.socket | None] = [None] * self.hops
        self.is_shut_down = False
        # The number of operations so far. Each `exchange` adds 1. Before a reduction over Gloo or
        # NCCL, votes.py normally runs an exchange to check that all members issue the same one. If
        # it can predict the reduction, votes.py skips that exchange and adds the 1 itself.
        self.operations = 0
        self._loss_notice = b""
        # Keeps `shut_down` from writing the loss notice into the middle of a frame.
        self._write_lock = threading.Lock()
        self._own_port = VotePort()
        self._ports: Mapping[int, VotePort] = {}
        # The listener and the pending connections, from `open` until the end of `connect`.
        self._connecting: list[socket.socket | Gate | Call] = []

    @property
    def called_ranks(self) -> tuple[int, ...]:
        """The members that this one connects to, by hop."""
        return tuple(map(self.rank_ahead, range(self.hops)))

    def rank_ahead(self, hop: int) -> int:
        """Return the rank to which this member sends in this hop."""
        return (self.membership.rank + (1 << hop)) % self.membership.size

    def rank_behind(self, hop: int) -> int:
        """Return the rank from which this member receives in this hop."""
        return (self.membership.rank - (1 << hop)) % self.membership.size

    def fds(self) -> list[int]:
        """List the descriptors that a forked child must release, without taking a lock."""
        fds = []
        for endpoint in (*self._connecting, *self.outgoing, *self.incoming):
            if isinstance(endpoint, Gate):
                fds += endpoint.fds()
            elif endpoint is not None:
                fds.append(endpoint.fileno())
        return [fd for fd in fds if fd >= 0]

    def shut_down(self) -> None:
        """Make every wait on the connections fail.

        The sockets are shut down but not closed. Another thread may be using them, and the
        descriptor of a closed socket may be reused.
        """
        self.is_shut_down = True
        if self._loss_notice and self._write_lock.acquire(blocking=False):
            for outgoing in self.outgoing:
                with contextlib.suppress(OSError):
                    outgoing.send(self._loss_notice, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)
                with contextlib.suppress(OSError):
                    outgoing.shutdown(socket.SHUT_WR)
            self._write_lock.release()
        for sock in (*self.outgoing, *self.incoming):
            hang_up(sock)

    def close(self) -> None:
        for endpoint in (*self._connecting, *self.outgoing, *self.incoming):
            if endpoint is not None:
                endpoint.close()

    def pass_on_loss(self, rank: int | None) -> None:
        """Tell this member's callers that the group has lost `rank`, or an unknown member.

        Few members have a connection to the lost one. If each that hears of the loss passes it on,
        all know of it after log2(size) hops, even while the lighthouse is down.
        """
        self._loss_notice = _LOSS_NOTICE.pack(_LOSS_MARK, _UNKNOWN_RANK if rank is None else rank)
        for sock in filter(None, self.incoming):
            with contextlib.suppress(OSError):
                sock.send(self._loss_notice, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL)

    def has_loss_notice(self) -> bool:
        """Return whether a member that this one has called has passed on a loss."""
        return any(map(_peek, self.outgoing))

    def has_closed_connection(self) -> bool:
        """Return whether a member that this one has called has disconnected without a notice."""
        return b"" in map(_peek, self.outgoing)

    def who_left(self) -> int | None:
        """Return the rank of a member whose process has ended, or None if none is known."""
        peers = {sock: self.rank_ahead(k) for k, sock in enumerate(self.outgoing)}
        peers |= {sock: self.rank_behind(k) for k, sock in enumerate(self.incoming) if sock}
        poll = select.poll()
        for fd in {sock.fileno() for sock in peers} - {_CLOSED_FD}:
            poll.register(fd, select.POLLRDHUP)
        ended = dict(poll.poll(0 if self.has_loss_notice() else _WHO_LEFT_TIMEOUT_MS))
        # A loss notice comes before the end of its wire, so it has to be read after the poll.
        unread = {sock: _peek(sock) or b"" for sock in peers}
        named = [self._named_by(it, None) for it in unread.values()]
        named += [self._named_by(unread[it], peers[it]) for it in peers if it.fileno() in ended]
        return next((rank for rank in named if rank is not None), None)

    def _named_by(self, last_bytes: bytes, otherwise: int | None) -> int | None:
        """Return the lost rank if a wire's last bytes are a loss notice, and else `otherwise`."""
        mark, rank = _LOSS_NOTICE.unpack(
            last_bytes[-_LOSS_NOTICE.size :].rjust(_LOSS_NOTICE.size, b"\0")
        )
        if mark != _LOSS_MARK:
            return otherwise
        return rank if 0 <= rank < self.membership.size else None

    def check(self) -> None:
        """Raise StepInterrupted if the wires have been shut down."""
        if self.is_shut_down:
            raise StepInterrupted(f"quorum {self.membership.quorum_id} was aborted")

    def open(self, host: str, secret: bytes = b"") -> VotePort:
        """Listen on a free port. Send the result to the members that call, then `connect`."""
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        listener = socket.create_server((host, 0), family=family, backlog=_BACKLOG)
        self._connecting = [listener]
        _, port, *_ = listener.getsockname()
        self._own_port = VotePort(host, port, secret or secrets.token_bytes(16))
        return self._own_port

    def connect(self, members: Mapping[int, VotePort]) -> None:
        """Make all connections at once: each member calls some others, and is called by some.

        `members` has the result of `open` for each of `called_ranks`. Raise StepInterrupted if the
        wires are shut down, and PeerLost if a connection fails or takes over CONNECT_TIMEOUT_S.
        """
        self._ports = members
        (listener,) = self._connecting
        assert isinstance(listener, socket.socket)
        me = self.membership
        hop_by_name = {
            _name_of_connection(me, self.rank_behind(k), me.rank, k): k for k in range(self.hops)
        }
        # A Gate accepts connections and a Call makes one. Each end proves that it knows the
        # secret. The gate admits only a caller whose connection name is still in `hop_by_name`.
        credentials = PeerCredentials(secret=me.token + self._own_port.secret, purpose=_PURPOSE)
        gate = Gate(listener, credentials, hop_by_name.__contains__)
        calls: dict[int, Call] = {}
        began_at = time.monotonic()
        self._connecting = [gate]
        try:
            for hop in range(self.hops):
                calls[hop] = self._call(hop, members[self.rank_ahead(hop)])
            waiting = dict(calls)
            self._connecting += calls.values()
            while waiting or None in self.incoming:
                wait_for([gate, *waiting.values()], check_interval_s(began_at))
                self.check()
                for sock, name in gate.admit():
                    _set_blocking_with_timeout(sock, me.timeout_s)
                    self.incoming[hop_by_name.pop(name)] = sock
                waiting = {
                    k: call for k, call in waiting.items() if not self._is_connected(k, call)
                }
                if time.monotonic() >= began_at + CONNECT_TIMEOUT_S:
                    raise self._timeout_error(waiting)
        finally:
            gate.close()
        self.outgoing = [calls[hop].sock for hop in range(self.hops)]
        self._connecting = []
        for sock in self.outgoing:
            _set_blocking_with_timeout(sock, me.timeout_s)
        # A call of `shut_down` since the last check may have missed some of the sockets.
        self.check()

    def connect_beside(self, other: Wires) -> None:
        """Open and connect, between the members that `other` connects already.

        The members keep their hosts and secrets, so that one exchange has room for all their ports.
        """
        me = self.membership
        own = self.open(other._own_port.host, other._own_port.secret)
        _, content = other.exchange("the ports of new wires", (), _PORT.pack(own.port))
        ports = [port for (port,) in _PORT.iter_unpack(content)]
        members = {
            rank: msgspec.structs.replace(member, port=ports[(me.rank - rank) % me.size])
            for rank, member in other._ports.items()
        }
        self.connect(members)

    def _timeout_error(self, unanswered_hops: Iterable[int]) -> PeerLost:
        """Return an error that names the ranks we could not reach, or that never called us."""
        missing = [self.rank_ahead(k) for k in unanswered_hops]
        missing += [self.rank_behind(k) for k, sock in enumerate(self.incoming) if sock is None]
        return PeerLost(
            f"ranks {sorted(set(missing))} did not connect for votes in time", missing[0]
        )

    def _call(self, hop: int, called: VotePort) -> Call:
        me = self.membership
        peer = self.rank_ahead(hop)
        about = _name_of_connection(me, me.rank, peer, hop)
        credentials = PeerCredentials(
            secret=me.token + called.secret, purpose=_PURPOSE, about=about
        )
        try:
            return Call((called.host, called.port), credentials)
        except OSError as error:
            raise PeerLost(f"cannot connect to rank {peer} for votes: {error}", peer) from None

    def _is_connected(self, hop: int, call: Call) -> bool:
        try:
            return call.advance()
        except OSError as error:
            self.check()
            peer = self.rank_ahead(hop)
            raise PeerLost(f"cannot connect to rank {peer} for votes: {error}", peer) from None

    def exchange(
        self, what: str, numbers: Sequence[int], content: bytes = b"", *, is_patient: bool = False
    ) -> tuple[list[int], bytes]:
        """Return the minimum over all members of each of the `numbers`, and everybody's content.

        All members pass the same amount of content. The result has this rank's content first, then
        the previous rank's, and so on. With `is_patient` the wait for the others has no timeout.

        Raise StepInterrupted if the wires are shut down, and PeerLost if a connection fails or
        times out. All members raise OperationsDiffer if they have counted different numbers of
        operations, or pass different names as `what`.
        """
        self.operations += 1
        stamp = self.operations << _COUNT_SHIFT | zlib.crc32(what.encode())
        padding = [0] * (_NUMBERS - len(numbers))
        minima = [stamp, -stamp, *numbers, *padding]
        bytes_per_member = len(content)
        for hop in range(self.hops):
            # The receiver has the content of 2**hop members already, and is sent no more than
            # it lacks. With five members it has four contents before the last hop, and gets one.
            contents_missing = self.membership.size - (1 << hop)
            self._send(hop, minima, content[: bytes_per_member * contents_missing])
            peer_minima, peer_content = self._receive(hop, is_patient=is_patient)
            minima = list(map(min, minima, peer_minima, strict=True))
            content += peer_content
        lowest_stamp, lowest_negated_stamp, *padded_minima = minima
        highest_stamp = -lowest_negated_stamp
        # All members adopt the highest count, so that their counts agree again after a mismatch.
        self.operations = highest_stamp >> _COUNT_SHIFT
        if lowest_stamp != highest_stamp:
            raise OperationsDiffer(what)
        return padded_minima[: len(numbers)], content

    def all_gather(self, what: str, value: bytes) -> list[bytes]:
        """Return every member's value, by rank. The values may differ in length.

        Unlike `exchange`, this cannot cope with members that are at different operations, so it is
        only for the fixed sequence of a build. It too raises StepInterrupted and PeerLost.
        """
        me = self.membership
        # The list has this rank's value first, then that of the rank before it, and so on.
        values = [value]
        for hop in range(self.hops):
            missing = values[: me.size - len(values)]
            # The members' values are much alike, so they shrink to a few bytes each.
            packed = zlib.compress(msgspec.msgpack.encode(missing), level=1)
            # They hold addresses to which members will connect, so they are signed.
            label = f"{me.key_prefix}{what}, hop {hop}, from"
            received = self._send_and_receive(hop, seal(me.token, f"{label} {me.rank}", packed))
            sender = self.rank_behind(hop)
            try:
                packed = unseal(me.token, f"{label} {sender}", received)
            except NotProven as error:
                raise self._connection_error(sender, error) from None
            values += _decode_values(zlib.decompress(packed))
        return [values[(me.rank - rank) % me.size] for rank in range(me.size)]

    def _send_and_receive(self, hop: int, sent: bytes) -> bytes:
        """Send any number of bytes to the member ahead, and return those of the member behind.

        All members send at once, so they would block each other with more than a socket's buffer
        holds. Therefore each sends and receives pieces in turn.
        """
        self._write(hop, _LENGTH.pack(len(sent)))
        (length,) = _LENGTH.unpack(self._read(hop, _LENGTH.size, is_patient=False))
        if length > _GATHERED_BYTES_MAX:
            error = ConnectionError(f"{length} bytes were announced, which is too many")
            raise self._connection_error(self.rank_behind(hop), error)
        received = bytearray()
        for start in range(0, max(len(sent), length), CONTENT_MAX):
            if start < len(sent):
                self._write(hop, sent[start : start + CONTENT_MAX])
            received += self._read(hop, min(CONTENT_MAX, length - len(received)), is_patient=False)
        return bytes(received)

    def has_pending_exchange(self, operation: int) -> bool:
        """Return whether another member waits in an exchange numbered `operation` or lower.

        Call this while waiting for a reduction that was issued without an exchange before it.
        `operation` is the reduction's number. A frame with that number or a lower one shows that
        its sender is in an exchange instead of the reduction. A higher number is normal: its sender
        is ahead of us. We only peek at the frame, so a later `exchange` can still read it.
        """
        for sock in self.incoming:
            assert sock is not None
            with contextlib.suppress(OSError):  # nothing has come
                head = sock.recv(_STAMP.size, socket.MSG_PEEK | socket.MSG_DONTWAIT)
                if len(head) == _STAMP.size:
                    (stamp,) = _STAMP.unpack(head)
                    if stamp >> _COUNT_SHIFT <= operation:
                        return True
        return False

    def _send(self, hop: int, numbers: list[int], content: bytes) -> None:
        self._write(hop, _FRAME.pack(*numbers, len(content)) + content)

    def _write(self, hop: int, data: bytes) -> None:
        sock = self.outgoing[hop]
        try:
            with self._write_lock:
                sock.sendall(data)
        except OSError as error:
            lost = self._named_by(_peek(sock) or b"", self.rank_ahead(hop))
            raise self._connection_error(lost, error) from None

    def _receive(self, hop: int, *, is_patient: bool) -> tuple[list[int], bytes]:
        *numbers, length = _FRAME.unpack(self._read(hop, _FRAME.size, is_patient))
        if not 0 <= length <= CONTENT_MAX:
            raise LocalProtocolError(
                f"rank {self.rank_behind(hop)} announced {length} bytes of content with a vote, "
                f"but only 0 to {CONTENT_MAX} are allowed"
            )
        return numbers, self._read(hop, length, is_patient)

    def _read(self, hop: int, length: int, is_patient: bool) -> bytes:
        sock = self.incoming[hop]
        peer = self.rank_behind(hop)
        assert sock is not None
        data = b""
        while len(data) < length:
            try:
                part = sock.recv(length - len(data))
            except BlockingIOError as error:
                # The kernel's timeout has run out (see `_set_blocking_with_timeout`).
                if not is_patient:
                    raise self._connection_error(peer, error) from None
                self.check()
                continue
            except OSError as error:
                raise self._connection_error(self._named_by(data, peer), error) from None
            if not part:
                closed = ConnectionResetError("closed by peer")
                raise self._connection_error(self._named_by(data, peer), closed)
            data += part
        return data

    def _connection_error(self, peer: int | None, error: OSError) -> StepInterrupted:
        """Return PeerLost for a failed connection. After `shut_down`, raise StepInterrupted."""
        self.check()
        # Other members may have got through this exchange, and wait in the next reduction.
        self.pass_on_loss(peer)
        return PeerLost(
            f"quorum {self.membership.quorum_id}: the vote's connection failed: {error}", peer
        )


def _peek(wire: socket.socket) -> bytes | None:
    """Return the unread bytes: None if there are none yet, and no bytes if the wire has ended."""
    try:
        return wire.recv(_UNREAD_MAX, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except BlockingIOError:
        return None
    except OSError:
        return b""


def _name_of_connection(membership: Membership, caller: int, called: int, hop: int) -> bytes:
    quorum_prefix = membership.key_prefix
    # The name is part of the handshake.
    return f"{quorum_prefix}{caller} to {called} round {hop}".encode()


def _set_blocking_with_timeout(sock: socket.socket, timeout_s: float) -> None:
    """Make the socket blocking, with a timeout that the kernel enforces.

    Python's own `settimeout` would be slower, since it adds a poll to every send and receive.
    """
    sock.setblocking(True)
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    timeval = struct.pack("ll", *divmod(math.ceil(timeout_s * 1e6), 1_000_000))
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, timeval)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDTIMEO, timeval)
