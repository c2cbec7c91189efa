"""A meeting place for a quorum's members before they have a group: each brings some bytes and gets everybody's.

torch's TCPStore does not serve here. For each connection to one, both ends ask the DNS for the other's name (torch
2.13). That takes 5 s whenever an answer is lost, and the server answers nobody meanwhile. And aborting a wait on it
prints pages of warnings. Building a group needs no more of a store than one gather, in one round trip.

A member first proves that it knows the job token (peer_auth.py), for one prefix of keys. Then both sides send frames: a
length (4 bytes, big endian) and a MessagePack value.

    member   Bring(key, rank, size, value)    once per key
    store    Gathered(values)                 when all `size` members have brought theirs
             Left(rank)                       a member that had brought its value left before that
    member   AskMissing(key)
    store    Missing(ranks)                   who has not brought anything yet
"""

import contextlib
import selectors
import socket
import struct
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable

import msgspec

from everstep.core.types import Address, joined
from everstep.errors import PeerLost, StepInterrupted
from everstep.net import fork_guard
from everstep.net.peer_auth import Badge, Call, Gate, NotProven, complete, seal, unseal

MEMBERS_MAX = 4096
CONNECTIONS_MAX = 4 * MEMBERS_MAX
REQUEST_BYTES_MAX = 256 * 1024
REPLY_BYTES_MAX = 256 * 1024 * 1024
HELD_BYTES_MAX = REPLY_BYTES_MAX  # what all members together have brought, and is not given out yet
MEETINGS_MAX = 1024  # open at once
ENDED_KEPT = 256  # whose `Left` is still told to those who come late
CLOSE_TIMEOUT_S = 5.0
LENGTH = struct.Struct(">I")
PURPOSE = "store"
CONNECT_TIMEOUT_S = 10.0
MISSING_TIMEOUT_S = 1.0


class Bring(msgspec.Struct, frozen=True, tag="bring"):
    key: str
    rank: int
    size: int
    value: bytes


class AskMissing(msgspec.Struct, frozen=True, tag="ask-missing"):
    key: str


class Gathered(msgspec.Struct, frozen=True, tag="gathered"):
    values: list[bytes]


class Left(msgspec.Struct, frozen=True, tag="left"):
    rank: int


class Missing(msgspec.Struct, frozen=True, tag="missing"):
    ranks: list[int]


Request = Bring | AskMissing
Reply = Gathered | Left | Missing

_encoder = msgspec.msgpack.Encoder()
_requests: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)


def frame(message: Request | Reply) -> bytes:
    payload = _encoder.encode(message)
    return LENGTH.pack(len(payload)) + payload


class HostedStore:
    """A store in this process: one listening address, and one thread that sleeps while nobody meets."""

    def __init__(self, bind_host: str = "127.0.0.1", token: bytes = b"") -> None:
        """Listen on a free port. Raises OSError when `bind_host` is not an address of this host."""
        family = socket.getaddrinfo(bind_host, 0, type=socket.SOCK_STREAM)[0][0]
        listener = socket.create_server((bind_host, 0), family=family, backlog=MEMBERS_MAX)
        self.address = joined(listener.getsockname()[:2])  # for `Membership.store`
        self._wake, wake = socket.socketpair()
        server = _Server(Gate(listener, Badge(secret=token, purpose=PURPOSE)), wake)
        self._lift_guard = fork_guard.guard(server.fds)
        self._thread = threading.Thread(target=server.serve, name="everstep-store", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop serving. Members that are still meeting there fail. Idempotent."""
        self._wake.close()
        self._thread.join(CLOSE_TIMEOUT_S)
        self._lift_guard()

    def __enter__(self) -> "HostedStore":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Member(msgspec.Struct, eq=False):
    """One connection."""

    sock: socket.socket
    keys: str  # how all its keys begin
    received: bytearray = msgspec.field(default_factory=bytearray)
    # one copy for all members of a meeting
    unsent: deque[memoryview] = msgspec.field(default_factory=deque)
    meetings: set[str] = set()  # where it is awaited that the others come


class _Meeting(msgspec.Struct):
    size: int
    values: dict[int, bytes] = {}
    members: dict[int, _Member] = {}


class _Server:
    """The state of the store's thread. Only `fds` is for others, namely a forked child."""

    def __init__(self, gate: Gate, wake: socket.socket) -> None:
        self._gate = gate
        self._wake = wake
        self._members: dict[int, _Member] = {}  # by descriptor
        self._meetings: dict[str, _Meeting] = {}
        self._ended: OrderedDict[str, int] = OrderedDict()  # key -> the rank that left
        self._held_bytes = 0
        self._selector = selectors.DefaultSelector()

    def fds(self) -> list[int]:
        return [*self._gate.fds(), *self._members]

    def serve(self) -> None:
        self._selector.register(self._gate, selectors.EVENT_READ)
        self._selector.register(self._wake, selectors.EVENT_READ)
        while True:
            ready = self._selector.select(self._gate.next_s())
            for sock, about in self._gate.admit():
                self._accept(sock, about)
            for key, events in ready:
                if key.fileobj is self._wake:
                    return self._end()
                if (member := self._members.get(key.fd)) is not None:
                    self._attend(member, events)

    def _end(self) -> None:
        for member in tuple(self._members.values()):
            self._dismiss(member)
        self._gate.close()
        self._wake.close()
        self._selector.close()

    def _accept(self, sock: socket.socket, about: bytes) -> None:
        if len(self._members) >= CONNECTIONS_MAX:
            sock.close()
            return
        self._members[sock.fileno()] = _Member(sock, about.decode(errors="replace"))
        self._selector.register(sock, selectors.EVENT_READ)

    def _attend(self, member: _Member, events: int) -> None:
        try:
            if events & selectors.EVENT_WRITE:
                self._flush(member)
            if events & selectors.EVENT_READ:
                data = member.sock.recv(64 * 1024)
                if not data:
                    self._dismiss(member)
                    return
                self._hold(len(data))
                member.received += data
                self._take_requests(member)
        except BlockingIOError:
            return
        except (OSError, msgspec.DecodeError, UnicodeDecodeError, RecursionError, _Illegal):
            self._dismiss(member)

    def _hold(self, count: int) -> None:
        if self._held_bytes + count > HELD_BYTES_MAX:
            raise _Illegal
        self._held_bytes += count

    def _take_requests(self, member: _Member) -> None:
        received = member.received
        while len(received) >= LENGTH.size:
            (length,) = LENGTH.unpack_from(received)
            if length > REQUEST_BYTES_MAX:
                raise _Illegal
            if len(received) < LENGTH.size + length:
                return
            request = _requests.decode(bytes(received[LENGTH.size : LENGTH.size + length]))
            del received[: LENGTH.size + length]
            self._held_bytes -= LENGTH.size + length
            if not request.key.startswith(member.keys):
                raise _Illegal
            if isinstance(request, Bring):
                self._bring(member, request)
            else:
                meeting = self._meetings.get(request.key)
                missing = (
                    []
                    if meeting is None
                    else [r for r in range(meeting.size) if r not in meeting.values]
                )
                self._send(member, frame(Missing(missing)))

    def _bring(self, member: _Member, brought: Bring) -> None:
        if not 0 <= brought.rank < brought.size <= MEMBERS_MAX:
            raise _Illegal
        if brought.key in self._ended:
            self._send(member, frame(Left(self._ended[brought.key])))
            return
        meeting = self._meetings.get(brought.key)
        if meeting is None:
            if len(self._meetings) >= MEETINGS_MAX:
                raise _Illegal
            meeting = self._meetings[brought.key] = _Meeting(brought.size)
        if meeting.size != brought.size or brought.rank in meeting.values:
            raise _Illegal
        self._hold(len(brought.value))
        meeting.values[brought.rank] = brought.value
        meeting.members[brought.rank] = member
        member.meetings.add(brought.key)
        if len(meeting.values) == meeting.size:
            self._conclude(
                brought.key, Gathered([meeting.values[rank] for rank in range(meeting.size)])
            )

    def _conclude(self, key: str, reply: Reply) -> None:
        meeting = self._meetings.pop(key)
        self._held_bytes -= sum(map(len, meeting.values.values()))
        for other in meeting.members.values():
            other.meetings.discard(key)
        encoded = frame(reply)
        for other in meeting.members.values():
            self._send(other, encoded)

    def _dismiss(self, member: _Member) -> None:
        if self._members.pop(member.sock.fileno(), None) is None:
            return
        self._selector.unregister(member.sock)
        member.sock.close()
        self._held_bytes -= len(member.received)
        for key in tuple(member.meetings):
            meeting = self._meetings[key]
            rank = next(rank for rank, other in meeting.members.items() if other is member)
            del meeting.members[rank]
            self._ended[key] = rank
            if len(self._ended) > ENDED_KEPT:
                self._ended.popitem(last=False)
            self._conclude(key, Left(rank))

    def _send(self, member: _Member, encoded: bytes) -> None:
        if member.sock.fileno() not in self._members:
            return
        if sum(map(len, member.unsent)) + len(encoded) > REPLY_BYTES_MAX:
            self._dismiss(member)
            return
        member.unsent.append(memoryview(encoded))
        try:
            self._flush(member)
        except OSError:
            self._dismiss(member)

    def _flush(self, member: _Member) -> None:
        while member.unsent:
            try:
                sent = member.sock.send(member.unsent[0])
            except BlockingIOError:
                break
            rest = member.unsent.popleft()[sent:]
            if rest:
                member.unsent.appendleft(rest)
        wanted = selectors.EVENT_READ | (selectors.EVENT_WRITE if member.unsent else 0)
        if self._selector.get_key(member.sock).events != wanted:
            self._selector.modify(member.sock, wanted)


class _Illegal(Exception):
    """The protocol does not allow this request: disconnect the member."""


_replies: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(Reply)


class StoreClient:
    """A member's connection. One thread at a time uses it; `sever` may be called from any.

    The values, such as the addresses where Gloo listens, are sealed with the job token. So the store can pass them on,
    but not change them.
    """

    def __init__(self, sock: socket.socket, token: bytes = b"") -> None:
        self._sock = sock
        self._token = token
        # held for an instant: a descriptor that was closed may be another's by now
        self._lock = threading.Lock()
        self._is_closed = False

    def gather(self, key: str, rank: int, size: int, value: bytes, timeout_s: float) -> list[bytes]:
        """Bring `value`, and wait for everybody's, in rank order.

        Raises PeerLost with the rank that left or did not come.
        """
        deadline = time.monotonic() + timeout_s
        try:
            self.bring(key, rank, size, value, timeout_s)
            return self.take(key, size, deadline - time.monotonic())
        except TimeoutError:
            missing = self._ask_missing(key)
            peer = missing[0] if missing else None
            raise PeerLost(f"ranks {missing} did not come within {timeout_s:g} s", peer) from None

    def bring(self, key: str, rank: int, size: int, value: bytes, timeout_s: float) -> None:
        """The first half of `gather`: it does not wait for the others. Raises TimeoutError, PeerLost."""
        sealed = seal(self._token, f"{key} {rank}/{size}", value)
        self._send(Bring(key, rank, size, sealed), time.monotonic() + timeout_s)

    def take(self, key: str, size: int, timeout_s: float) -> list[bytes]:
        """The second half; `fileno()` is readable when it need not wait. Raises TimeoutError, PeerLost."""
        reply = self._receive(time.monotonic() + timeout_s)
        if isinstance(reply, Left):
            raise PeerLost(f"rank {reply.rank} left while the group was being built", reply.rank)
        if not isinstance(reply, Gathered) or len(reply.values) != size:
            raise PeerLost("the store sent something else than it was asked for")
        try:
            return [
                unseal(self._token, f"{key} {other}/{size}", said)
                for other, said in enumerate(reply.values)
            ]
        except NotProven as error:
            raise PeerLost(f"the store sent what no member said: {error}") from None

    def sever(self) -> None:
        """End the connection: whoever waits for an answer gets PeerLost at once."""
        with self._lock:
            if not self._is_closed:
                with contextlib.suppress(OSError):
                    self._sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Call it only while no thread uses the connection. Idempotent."""
        with self._lock:
            self._is_closed = True
            self._sock.close()

    def fileno(self) -> int:
        """-1 once it is closed."""
        return self._sock.fileno()

    def _ask_missing(self, key: str) -> list[int]:
        deadline = time.monotonic() + MISSING_TIMEOUT_S
        try:
            self._send(AskMissing(key), deadline)
            reply = self._receive(deadline)
        except (TimeoutError, PeerLost):
            return []
        return reply.ranks if isinstance(reply, Missing) else []

    def _send(self, request: Request, deadline: float) -> None:
        self._sock.settimeout(max(0.001, deadline - time.monotonic()))
        try:
            self._sock.sendall(frame(request))
        except TimeoutError:
            raise
        except OSError as error:
            raise PeerLost(f"the store is gone: {error.strerror or error}") from None

    def _receive(self, deadline: float) -> Reply:
        (length,) = LENGTH.unpack(self._read(LENGTH.size, deadline))
        if length > REPLY_BYTES_MAX:
            raise PeerLost("the store sent something that is too long")
        try:
            return _replies.decode(self._read(length, deadline))
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            raise PeerLost(f"the store sent something illegible: {error}") from None

    def _read(self, count: int, deadline: float) -> bytes:
        data = bytearray()
        while len(data) < count:
            self._sock.settimeout(max(0.001, deadline - time.monotonic()))
            try:
                more = self._sock.recv(count - len(data))
            except TimeoutError:
                raise
            except OSError as error:
                raise PeerLost(f"the store is gone: {error.strerror or error}") from None
            if not more:
                raise PeerLost("the store is gone: it closed the connection")
            data += more
        return bytes(data)


def connect_store(
    address: Address, is_severed: Callable[[], bool], *, token: bytes = b"", keys: str = ""
) -> StoreClient:
    """Connect. Raises StepInterrupted soon after `is_severed`, and PeerLost if the job has no store there.

    `keys` is the prefix of all keys of this client.
    """

    def check() -> None:
        if is_severed():
            raise StepInterrupted("aborted while connecting to the store")

    badge = Badge(secret=token, purpose=PURPOSE, about=keys.encode())
    try:
        return StoreClient(
            complete(Call(address, badge), time.monotonic() + CONNECT_TIMEOUT_S, check), token
        )
    except socket.gaierror as error:
        raise PeerLost(f"the store's host {address[0]} is unknown: {error.strerror}") from None
    except TimeoutError:
        raise PeerLost(
            f"the store at {joined(address)} did not answer within {CONNECT_TIMEOUT_S:g} s"
        ) from None
    except NotProven as error:
        raise PeerLost(f"the store at {joined(address)} is none of this job: {error}") from None
    except OSError as error:
        raise PeerLost(
            f"nothing listens at the store's address {joined(address)}: {error.strerror or error}"
        ) from None
