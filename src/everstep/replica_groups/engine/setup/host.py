"""The server for the collectives that a converted script calls before its training loop.

Every group's rank 0 runs one for as long as it lives. The lighthouse names one as the *host*, which
reduces the groups' values. Its *record* keeps the results for groups that rejoin. A caller first
proves that it knows the job token.

    caller   Request(index, …)   asks for result `index`, and offers its own value for that
    host     Known(result)       at once if the record has it, or else when enough groups have asked
             Lacking(index)      the caller is ahead of this host, since an earlier host has died
             Mismatch(detail)    the groups' scripts make different collectives
    caller   Known(result)       the answer to Lacking, after which it asks again
"""

import collections
import socket
import threading

import msgspec

from everstep.core.types import joined
from everstep.net import fork_guard
from everstep.net.frame_server import Connection, FrameServer
from everstep.net.frames import frame
from everstep.net.gate import Gate
from everstep.net.peer_auth import PeerCredentials
from everstep.replica_groups.collectives.store import CLOSE_TIMEOUT_S, MEMBERS_MAX
from everstep.replica_groups.engine.setup.record import (
    BARRIER,
    Operation,
    Record,
    Result,
    Value,
    combine,
)

PURPOSE = "setup"
# Each node keeps the record in its memory, so a script's setup may reduce this much in all.
RECORD_BYTES_MAX = 2 << 30
FRAME_BYTES_MAX = RECORD_BYTES_MAX + (1 << 20)
# The host holds the values of all groups for one collective.
VALUES_BYTES_MAX = 16 << 30


class Request(msgspec.Struct, frozen=True, tag="request"):
    index: int
    group: int
    operation: Operation
    value: Value
    # The collective is complete with this many groups.
    groups_needed: int
    # Whether to wait for group 0 even if enough others have asked. Rank 0 may have died halfway
    # through work that they depend on, such as preparing the data.
    needs_group_zero: bool


class Known(msgspec.Struct, frozen=True, tag="known"):
    index: int
    result: Result
    # As `Record.history`. If it is set, the sender trains, and its record is complete.
    history: str = ""


class Lacking(msgspec.Struct, frozen=True, tag="lacking"):
    index: int


class Mismatch(msgspec.Struct, frozen=True, tag="mismatch"):
    detail: str


class SetupServer:
    """Serves the recorded results, and reduces the groups' values if this group is the host.

    Listens on a free port. The `on_` methods run on the server's own thread.
    """

    def __init__(self, record: Record, bind_host: str, token: bytes) -> None:
        self._record = record
        # The requests for the first result that the record lacks, by their group's number.
        self._requests: dict[int, tuple[Connection, Request]] = {}
        family, *_ = socket.getaddrinfo(bind_host, 0, type=socket.SOCK_STREAM)[0]
        listener = socket.create_server((bind_host, 0), family=family, backlog=MEMBERS_MAX)
        self.address = joined(listener.getsockname()[:2])
        self._gate = Gate(listener, PeerCredentials(secret=token, purpose=PURPOSE))
        decoder: msgspec.msgpack.Decoder[Request | Known] = msgspec.msgpack.Decoder(Request | Known)
        self._server = FrameServer(self._gate, self, decoder, FRAME_BYTES_MAX, 2 * VALUES_BYTES_MAX)
        self._stop_writer, self._stop_reader = socket.socketpair()
        self._remove_fork_guard = fork_guard.guard(self._server.fds)
        self._thread = threading.Thread(target=self._serve, name="everstep-setup", daemon=True)
        self._thread.start()

    def close(self) -> None:
        # A DataLoader's workers have inherited this socket, so closing it would not be noticed.
        self._stop_writer.shutdown(socket.SHUT_WR)
        self._stop_writer.close()
        self._thread.join(CLOSE_TIMEOUT_S)
        self._remove_fork_guard()

    def _serve(self) -> None:
        with self._stop_reader:
            self._server.serve_until_readable(self._stop_reader)
            self._server.close()

    def on_connect(self, connection: Connection) -> None:
        """Do nothing, since the caller speaks first."""

    def on_disconnect(self, connection: Connection) -> None:
        for group, (caller, _) in list(self._requests.items()):
            if caller is connection:
                del self._requests[group]

    def on_message(self, connection: Connection, message: Request | Known) -> None:
        if isinstance(message, Known):
            self._record.add(message.index, message.result)
        # The training thread may have got the awaited result from another host.
        known = len(self._record.results)
        self._answer_if_below(known)
        if isinstance(message, Known):
            return
        if message.index < known:
            self._server.send(connection, frame(self._known(message.index)))
        elif message.index > known:
            self._server.send(connection, frame(Lacking(known)))
        else:
            self._add_request(connection, message)

    def _add_request(self, connection: Connection, request: Request) -> None:
        # The other groups are all calling now, so allow that many pending handshakes.
        self._gate.pending_max = max(self._gate.pending_max, request.groups_needed)
        self._requests[request.group] = (connection, request)
        if len(self._requests) < request.groups_needed:
            return
        requests = [each for _, (_, each) in sorted(self._requests.items())]
        if 0 not in self._requests and any(each.needs_group_zero for each in requests):
            return
        operations = collections.Counter(each.operation for each in requests)
        if BARRIER in operations:
            # A restarted group may skip a barrier, as when it finds the data prepared. It has come
            # at least that far, so the others pass. That group then asks again.
            result = Result(BARRIER, Value(), len(requests))
        elif len(operations) == 1:
            result = combine(request.operation, [each.value for each in requests])
        else:
            detail = ", and ".join(f"{count} at {it}" for it, count in operations.most_common(2))
            self._answer_all(Mismatch(detail))
            return
        self._record.add(request.index, result)
        self._answer_all(self._known(request.index))

    def _answer_if_below(self, known: int) -> None:
        """Answer the waiting requests if their result is among the record's first `known`."""
        if self._requests:
            _, request = next(iter(self._requests.values()))
            if request.index < known:
                self._answer_all(self._known(request.index))

    def _answer_all(self, reply: Known | Mismatch) -> None:
        encoded = frame(reply)
        for connection, _ in self._requests.values():
            self._server.send(connection, encoded)
        self._requests.clear()

    def _known(self, index: int) -> Known:
        record = self._record
        return Known(index, record.results[index], record.history)
