"""The store through which a quorum's members build their process group.

This small server does for Everstep's process groups what torch's TCPStore does for the script's
own, but it has its own protocol, so neither can serve the other's clients.

Its main operation is an all-gather or *gathering*: each member sends some bytes under a key,
and gets everybody's, or only those that it asks for. To build a group, a member asks for the
addresses of log2(size) others, and learns the rest from them (wires.py).

torch's TCPStore is not suitable here. Both ends of each connection do a reverse DNS lookup of the
other end (torch 2.13). That takes 5 s whenever a DNS reply is lost, and the server answers nobody
meanwhile. Also, aborting a wait on a TCPStore prints pages of warnings.

A member first proves that it knows the job token (net/peer_auth.py), and names the prefix of all
keys that it will use. Then both sides send frames (net/frames.py):

    member   Bring(key, rank, size, value, …) once for each key
    store    Gathered(values)                 when all `size` members have sent their values
             Left(rank)                       if a member disconnects while it waits for Gathered
    member   AskMissing(key)
    store    Missing(ranks)                   the ranks that have not sent a value yet

The ranks of a group also have *boards*, to exchange values without blocking. A
board keeps the values in the order of their arrival, even after their senders have disconnected.

    member   Post(key, values, start)         appends the values, if there are any
    store    Gathered(values)                 at once: the board's values from index `start` on
"""

import select
import socket
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Sequence

import msgspec

from everstep.core.types import QUORUM_SIZE_MAX, Address, joined
from everstep.errors import PeerLost, StepInterrupted
from everstep.net import fork_guard
from everstep.net.call import Call, complete
from everstep.net.frame_server import Connection, FrameServer
from everstep.net.frames import FrameTooLong, IllegalFrame, frame, read_message
from everstep.net.gate import Gate
from everstep.net.peer_auth import NotProven, PeerCredentials, seal, unseal
from everstep.net.sockets import hang_up
from everstep.net.threads import start_daemon

MEMBERS_MAX = QUORUM_SIZE_MAX
# A member that asks for only some values gets a reply of its own, which must stay small.
WANTED_MAX = MEMBERS_MAX.bit_length()
# Every rank of every member may connect to the same store, all at about the same time.
CONNECTIONS_MAX = 256 * 1024
REQUEST_BYTES_MAX = 256 * 1024
REPLY_BYTES_MAX = 256 * 1024 * 1024
# The maximum total size of the values in unfinished gatherings.
HELD_BYTES_MAX = REPLY_BYTES_MAX
# This many gatherings may be open at once. Each rank of a group gathers with its peers in the other
# groups.
GATHERINGS_MAX = 32 * 1024
# How many failed gatherings the store remembers, so that a late member learns which rank left.
FAILED_GATHERINGS_KEPT = 256
# A group uses one board for each checkpoint, and at most two values on it for each rank.
BOARDS_KEPT = 4
BOARD_VALUES_MAX = 2 * MEMBERS_MAX
CLOSE_TIMEOUT_S = 5.0
# Both ends sign this word in the handshake, so a proof for another kind of connection fails here.
PURPOSE = "store"
CONNECT_TIMEOUT_S = 10.0
ASK_MISSING_TIMEOUT_S = 1.0
# A socket's timeout must stay above 0, since 0 would make the socket non-blocking.
_SOCKET_TIMEOUT_MIN_S = 0.001

_PATIENT_POLL_S = 0.05


class Bring(msgspec.Struct, frozen=True, tag="bring"):
    key: str
    rank: int
    size: int
    value: bytes
    # The ranks whose values the reply is to hold, in this order. None asks for all.
    wanted: tuple[int, ...] | None = None


class AskMissing(msgspec.Struct, frozen=True, tag="ask-missing"):
    key: str


class Post(msgspec.Struct, frozen=True, tag="post"):
    key: str
    values: list[bytes]
    start: int


class Gathered(msgspec.Struct, frozen=True, tag="gathered"):
    values: list[bytes]


class Left(msgspec.Struct, frozen=True, tag="left"):
    rank: int


class Missing(msgspec.Struct, frozen=True, tag="missing"):
    ranks: list[int]


Request = Bring | AskMissing | Post
Reply = Gathered | Left | Missing

_request_decoder: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)


class HostedStore:
    """A store server in this process. It listens on one address, and serves from one thread."""

    def __init__(self, bind_host: str = "127.0.0.1", token: bytes = b"") -> None:
        """Listen on a free port. Raise OSError if `bind_host` is not an address of this host."""
        # The host's first address decides between IPv4 and IPv6.
        family, *_ = socket.getaddrinfo(bind_host, 0, type=socket.SOCK_STREAM)[0]
        listener = socket.create_server((bind_host, 0), family=family, backlog=MEMBERS_MAX)
        # The `host:port` to which members connect.
        self.address = joined(listener.getsockname()[:2])
        # Closing the writer makes the reader readable, which stops the server's thread.
        self._stop_writer, stop_reader = socket.socketpair()
        # The Gate accepts only callers that prove that they know the job token.
        gatherings = _Gatherings(Gate(listener, PeerCredentials(secret=token, purpose=PURPOSE)))
        # A forked child that kept these sockets open would hide this process's death, and `close`.
        self._remove_fork_guard = fork_guard.guard(
            lambda: [self._stop_writer.fileno(), *gatherings.server.fds()]
        )
        self._thread = start_daemon("everstep-store", gatherings.serve, stop_reader)

    def close(self) -> None:
        """Stop serving. Members that still wait get PeerLost. It is safe to call this twice."""
        self._stop_writer.close()
        self._thread.join(CLOSE_TIMEOUT_S)
        self._remove_fork_guard()

    def __enter__(self) -> HostedStore:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class _Gathering(msgspec.Struct):
    """The all-gather under one key: the values received so far, and their connections, by rank."""

    size: int
    # msgspec gives each instance new dicts, so these defaults are not shared.
    values: dict[int, bytes] = {}
    members: dict[int, Connection] = {}
    # This has an entry for each member that wants only some of the values.
    wanted: dict[int, tuple[int, ...]] = {}


class _Gatherings:
    """The store's side of the protocol. `server` calls the `on_` methods, on the store's thread."""

    def __init__(self, gate: Gate) -> None:
        self._gate = gate
        self.server = FrameServer(gate, self, _request_decoder, REQUEST_BYTES_MAX)
        self._gatherings: dict[str, _Gathering] = {}
        # Maps every open connection to the keys of the gatherings in which it waits.
        self._awaited_keys: dict[Connection, set[str]] = {}
        # Maps the key of each failed gathering to the rank whose leaving made it fail.
        self._failed: OrderedDict[str, int] = OrderedDict()
        self._held_bytes = 0
        self._boards: OrderedDict[str, list[bytes]] = OrderedDict()

    def serve(self, stop: socket.socket) -> None:
        with stop:
            self.server.serve_until_readable(stop)
            self.server.close()

    def on_connect(self, connection: Connection) -> None:
        self._awaited_keys[connection] = set()
        if len(self._awaited_keys) > CONNECTIONS_MAX:
            self.server.disconnect(connection)

    def on_message(self, connection: Connection, message: Request) -> None:
        # `about` is the key prefix that the member has named in its handshake (`connect_store`).
        key_prefix = connection.about.decode(errors="replace")
        if not message.key.startswith(key_prefix):
            raise IllegalFrame("the key does not begin with this member's prefix")
        if isinstance(message, Bring):
            self._add_value(connection, message)
        elif isinstance(message, Post):
            self._post(connection, message)
        else:
            self.server.send(connection, frame(Missing(self._missing_ranks(message.key))))

    def on_disconnect(self, connection: Connection) -> None:
        """Fail each gathering in which this member waits, and send Left to its other members."""
        for key in tuple(self._awaited_keys[connection]):
            members = self._gatherings[key].members
            rank = next(rank for rank, member in members.items() if member is connection)
            self._failed[key] = rank
            if len(self._failed) > FAILED_GATHERINGS_KEPT:
                self._failed.popitem(last=False)
            self._finish(key, Left(rank))
        del self._awaited_keys[connection]

    def _post(self, member: Connection, request: Post) -> None:
        """Append to a board and reply at once. A new board may displace the oldest one."""
        board = self._boards.get(request.key, []) + request.values
        if len(board) > BOARD_VALUES_MAX or sum(map(len, board)) > HELD_BYTES_MAX // BOARDS_KEPT:
            raise IllegalFrame("the board is full")
        self._boards[request.key] = board
        if len(self._boards) > BOARDS_KEPT:
            self._boards.popitem(last=False)
        self.server.send(member, frame(Gathered(board[request.start :])))

    def _missing_ranks(self, key: str) -> list[int]:
        gathering = self._gatherings.get(key)
        if gathering is None:
            return []
        return [rank for rank in range(gathering.size) if rank not in gathering.values]

    def _add_value(self, member: Connection, request: Bring) -> None:
        if not 0 <= request.rank < request.size <= MEMBERS_MAX:
            raise IllegalFrame("the rank or the size is out of range")
        if request.wanted and not _are_few_ranks(request.wanted, request.size):
            raise IllegalFrame("the requested ranks are too many, repeated or out of range")
        if request.key in self._failed:
            self.server.send(member, frame(Left(self._failed[request.key])))
            return
        if self._held_bytes + len(request.value) > HELD_BYTES_MAX:
            raise IllegalFrame("the store is full")
        gathering = self._gatherings.get(request.key)
        if gathering is None:
            if len(self._gatherings) >= GATHERINGS_MAX:
                raise IllegalFrame("too many gatherings are open")
            gathering = self._gatherings[request.key] = _Gathering(request.size)
            # The other members are all calling now, and must not replace each other at the gate.
            self._gate.pending_max = max(self._gate.pending_max, request.size)
        if gathering.size != request.size or request.rank in gathering.values:
            raise IllegalFrame("the rank or the size contradicts another member's")
        self._held_bytes += len(request.value)
        gathering.values[request.rank] = request.value
        gathering.members[request.rank] = member
        if request.wanted is not None:
            gathering.wanted[request.rank] = request.wanted
        self._awaited_keys[member].add(request.key)
        if len(gathering.values) == gathering.size:
            values = [gathering.values[rank] for rank in range(gathering.size)]
            self._finish(request.key, Gathered(values))

    def _finish(self, key: str, reply: Reply) -> None:
        """End a gathering, and send the reply to all its members that are still connected."""
        gathering = self._gatherings.pop(key)
        self._held_bytes -= sum(map(len, gathering.values.values()))
        encoded = frame(reply)
        for rank, member in gathering.members.items():
            self._awaited_keys[member].discard(key)
            if isinstance(reply, Gathered) and rank in gathering.wanted:
                values = [reply.values[wanted] for wanted in gathering.wanted[rank]]
                self.server.send(member, frame(Gathered(values)))
            else:
                self.server.send(member, encoded)


def _are_few_ranks(ranks: Sequence[int], size: int) -> bool:
    return len(set(ranks)) == len(ranks) <= WANTED_MAX and min(ranks) >= 0 and max(ranks) < size


_reply_decoder: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(Reply)


class StoreClient:
    """A member's connection to a store. One thread at a time uses it, but any may call `shut_down`.

    The values, such as the addresses where Gloo listens, are signed with the job token. So the
    store can pass them on, but cannot change them.
    """

    def __init__(self, sock: socket.socket, token: bytes = b"") -> None:
        self._sock = sock
        self._token = token
        # The lock keeps `shut_down` from using a closed descriptor, which may be another file's by
        # now.
        self._lock = threading.Lock()
        self._is_closed = False

    def gather(
        self,
        key: str,
        rank: int,
        size: int,
        value: bytes,
        timeout_s: float,
        *,
        wanted: tuple[int, ...] | None = None,
    ) -> list[bytes]:
        """Send `value`, wait for all members, and return the values of the `wanted` ranks, or all.

        Raise PeerLost if a member disconnects or sends nothing in time. The error names the rank,
        if the store has reported it.
        """
        deadline = time.monotonic() + timeout_s
        try:
            self.bring(key, rank, size, value, timeout_s, wanted=wanted)
            return self.take(key, size, deadline - time.monotonic(), wanted=wanted)
        except TimeoutError:
            missing = self._ask_missing(key)
            if not missing:
                raise PeerLost(
                    f"the members did not all connect within {timeout_s:g} s, and the store did "
                    "not report which ranks are missing"
                ) from None
            raise PeerLost(
                f"ranks {missing} did not connect within {timeout_s:g} s", missing[0]
            ) from None

    def gather_patiently(
        self,
        key: str,
        rank: int,
        size: int,
        value: bytes,
        timeout_s: float,
        meanwhile: Callable[[], object],
    ) -> list[bytes]:
        """Do as `gather`, but wait for the others until `meanwhile` raises. It is called often.

        `timeout_s` only limits the store's own answers.
        """
        self.bring(key, rank, size, value, timeout_s)
        while not self.has_reply(_PATIENT_POLL_S):
            meanwhile()
        return self.take(key, size, timeout_s)

    def has_reply(self, timeout_s: float) -> bool:
        """Wait at most this long for the reply to `bring`, and return whether it has come."""
        poll = select.poll()
        poll.register(self.fileno(), select.POLLIN)
        return bool(poll.poll(timeout_s * 1e3))

    def bring(
        self,
        key: str,
        rank: int,
        size: int,
        value: bytes,
        timeout_s: float,
        *,
        wanted: tuple[int, ...] | None = None,
    ) -> None:
        """Do the first half of `gather`: send the value, without waiting for the others.

        Raise TimeoutError after `timeout_s`, and PeerLost if the store is gone.
        """
        # The signature also covers the key, rank and size, so the store cannot swap two values.
        sealed = seal(self._token, f"{key} {rank}/{size}", value)
        self._send(Bring(key, rank, size, sealed, wanted), time.monotonic() + timeout_s)

    def take(
        self, key: str, size: int, timeout_s: float, *, wanted: tuple[int, ...] | None = None
    ) -> list[bytes]:
        """Do the second half of `gather`: wait for the values that `bring` has asked for.

        `fileno()` becomes readable when the reply arrives. Raise TimeoutError after `timeout_s`,
        and PeerLost if a member has left, the store is gone, or the reply is invalid.
        """
        reply = self._receive(time.monotonic() + timeout_s)
        if isinstance(reply, Left):
            raise PeerLost(f"rank {reply.rank} left while the group was being built", reply.rank)
        ranks = range(size) if wanted is None else wanted
        if not isinstance(reply, Gathered) or len(reply.values) != len(ranks):
            raise PeerLost("the store's reply does not match the request")
        return [
            self._unseal(f"{key} {rank}/{size}", it)
            for rank, it in zip(ranks, reply.values, strict=True)
        ]

    def post(self, key: str, values: list[bytes], start: int, timeout_s: float) -> list[bytes]:
        """Append `values` to a board, and return that board's values from index `start` on.

        Raise TimeoutError after `timeout_s`, and PeerLost if the store is gone.
        """
        deadline = time.monotonic() + timeout_s
        self._send(Post(key, [seal(self._token, key, it) for it in values], start), deadline)
        reply = self._receive(deadline)
        if not isinstance(reply, Gathered):
            raise PeerLost("the store's reply does not match the request")
        return [self._unseal(key, it) for it in reply.values]

    def _unseal(self, label: str, sealed: bytes) -> bytes:
        try:
            return unseal(self._token, label, sealed)
        except NotProven as error:
            raise PeerLost(f"the store sent a value with a wrong signature: {error}") from None

    def shut_down(self) -> None:
        """End the connection: whoever waits for an answer gets PeerLost at once."""
        with self._lock:
            if not self._is_closed:
                hang_up(self._sock)

    def close(self) -> None:
        """Close the connection, which no thread may be using. A second call does nothing."""
        with self._lock:
            self._is_closed = True
            self._sock.close()

    def fileno(self) -> int:
        """Return the connection's descriptor, or -1 once it is closed."""
        return self._sock.fileno()

    def missing(self, key: str, timeout_s: float) -> list[int]:
        """Return the ranks that a gathering still waits for, or [] if nobody waits in it.

        Raise TimeoutError after `timeout_s`, and PeerLost if the store is gone.
        """
        deadline = time.monotonic() + timeout_s
        self._send(AskMissing(key), deadline)
        reply = self._receive(deadline)
        return reply.ranks if isinstance(reply, Missing) else []

    def _ask_missing(self, key: str) -> list[int]:
        """Return the ranks that have sent no value, or [] if the store does not answer."""
        try:
            return self.missing(key, ASK_MISSING_TIMEOUT_S)
        except TimeoutError, PeerLost:
            return []

    def _send(self, request: Request, deadline: float) -> None:
        self._sock.settimeout(max(_SOCKET_TIMEOUT_MIN_S, deadline - time.monotonic()))
        try:
            self._sock.sendall(frame(request))
        except TimeoutError:
            # This is an OSError too, but it does not mean that the store is gone.
            raise
        except OSError as error:
            raise PeerLost(f"the store is gone: {error.strerror or error}") from None

    def _receive(self, deadline: float) -> Reply:
        try:
            return read_message(
                lambda count: self._read(count, deadline), _reply_decoder, REPLY_BYTES_MAX
            )
        except FrameTooLong:
            raise PeerLost(f"the store's reply is longer than {REPLY_BYTES_MAX} bytes") from None
        except IllegalFrame as error:
            raise PeerLost(f"the store's reply cannot be decoded: {error}") from None

    def _read(self, count: int, deadline: float) -> bytes:
        """Read exactly `count` bytes. Raise TimeoutError, or PeerLost if the store is gone."""
        data = bytearray()
        while len(data) < count:
            self._sock.settimeout(max(_SOCKET_TIMEOUT_MIN_S, deadline - time.monotonic()))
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
    address: Address, is_aborted: Callable[[], bool], *, token: bytes = b"", key_prefix: str = ""
) -> StoreClient:
    """Connect to the store. The client may use only keys that begin with `key_prefix`.

    Raise StepInterrupted soon after `is_aborted` returns True, and PeerLost if the job has no store
    at that address.
    """

    def check() -> None:
        if is_aborted():
            raise StepInterrupted("aborted while connecting to the store")

    credentials = PeerCredentials(secret=token, purpose=PURPOSE, about=key_prefix.encode())
    try:
        call = Call(address, credentials)
        # `complete` waits for the handshake, and calls `check` meanwhile.
        sock = complete(call, time.monotonic() + CONNECT_TIMEOUT_S, check)
        return StoreClient(sock, token)
    except socket.gaierror as error:
        raise PeerLost(f"the store's host {address[0]} is unknown: {error.strerror}") from None
    except TimeoutError:
        raise PeerLost(
            f"the store at {joined(address)} did not answer within {CONNECT_TIMEOUT_S:g} s"
        ) from None
    except NotProven as error:
        raise PeerLost(
            f"the store at {joined(address)} does not belong to this job: {error}"
        ) from None
    except OSError as error:
        raise PeerLost(
            f"nothing is listening at the store's address {joined(address)}: {error.strerror or error}"
        ) from None
