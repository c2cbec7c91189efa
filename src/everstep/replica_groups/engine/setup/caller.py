"""The client for the collectives that a converted script calls before its training loop.

There is no quorum yet, so each group's rank 0 sends its value to the *host*, a group that the
lighthouse names. The results go into this group's `Record`, which rejoining groups can read later.

A collective waits for every group that the lighthouse hears from, however long its script takes. It
waits ABSENT_S for an expected group that is absent. With `needs_rank_zero`, which the script's own
collectives have, it waits for rank 0 without a limit.
"""

import select
import socket
import threading
import time
from collections.abc import Callable

import msgspec

from everstep.core.types import host_and_port
from everstep.errors import ConfigError, GroupDrained, GroupFailed
from everstep.net.call import Call, complete
from everstep.net.frames import frame, take_message
from everstep.net.peer_auth import PeerCredentials
from everstep.replica_groups.collectives.store import CONNECT_TIMEOUT_S
from everstep.replica_groups.engine.member.runtime import MemberRuntime
from everstep.replica_groups.engine.setup.host import (
    FRAME_BYTES_MAX,
    PURPOSE,
    Known,
    Lacking,
    Mismatch,
    Request,
)
from everstep.replica_groups.engine.setup.record import END, Operation, Record, Value

ASK_EVERY_S = 1.0
# This counts from a change in the number of groups, so it need not grow with the job's size.
ABSENT_S = 60.0
# A wait is logged after this long, and again whenever it has doubled.
LOG_AFTER_S = 30.0
_POLL_S = 0.05
_READ_BYTES = 1 << 20

JOB_RESTARTED = (
    "the job has restarted since this process ran the code before the training loop. It exits, so "
    "that its next attempt reads the newest checkpoint and joins the other groups"
)
_SCRIPTS_DIFFER = (
    "the replica groups call different collectives before the training loop: {}. Make the same "
    "torch.distributed calls on all ranks"
)

# The host answers with the collective's result (Known), asks for an earlier result that it does not
# have (Lacking), or says that the groups have called different collectives (Mismatch).
Reply = Known | Lacking | Mismatch
_decoder: msgspec.msgpack.Decoder[Reply] = msgspec.msgpack.Decoder(Reply)


class _AskAgain(Exception):
    """The host or the number of groups has changed, so the request is outdated."""


class Attendance:
    """Says how many groups a collective needs, as groups come and go.

    A change in their number restarts the wait for the absent ones only the first time. A group that
    fails at every start would otherwise hold the job up for as long as it is restarted.
    """

    def __init__(self) -> None:
        self._here = 0
        self._changed_at = 0.0
        self._changes: set[tuple[int, int]] = set()

    def collective_begins(self) -> None:
        self._changes.clear()

    def needed(self, here: int, expected: int, now: float) -> int:
        """Return how many groups the collective must wait for now.

        `here` is how many groups the lighthouse hears from, or 0 if it has not said.
        """
        change = (self._here, here)
        if here != self._here and change not in self._changes:
            self._changes.add(change)
            self._changed_at = now
        self._here = here
        has_waited_enough = here > 0 and now >= self._changed_at + ABSENT_S
        return here if has_waited_enough else max(here, expected)


class Caller:
    """Gets each collective's result from the host, and adds it to this group's record.

    It exists on the group's rank 0. Only the training thread calls it.
    """

    def __init__(self, runtime: MemberRuntime, record: Record, group: int, expected: int) -> None:
        """`group` is this group's number, and `expected` how many groups the job starts with."""
        self._runtime = runtime
        self._record = record
        self._group = group
        self._expected = expected
        self._has_stopped_asking = threading.Event()
        self._sock: socket.socket | None = None
        # The address of the host that `_sock` leads to, and why the latest connection has failed.
        self._host = ""
        self._error = ""
        self._attendance = Attendance()
        # These three belong to the current collective.
        self._needs_rank_zero = True
        self._wait_began_at = 0.0
        self._log_after_s = LOG_AFTER_S

    def start(self, own_address: str) -> None:
        """Keep asking the lighthouse for the host, which also tells it that this group lives."""

        def keep_asking() -> None:
            while not self._has_stopped_asking.wait(ASK_EVERY_S):
                self._runtime.ask_for_setup_host(own_address)

        self._runtime.ask_for_setup_host(own_address)
        threading.Thread(target=keep_asking, name="everstep-setup-ask", daemon=True).start()

    def close(self) -> None:
        self._has_stopped_asking.set()
        self._disconnect()

    def fetch(
        self, index: int, operation: Operation, value: Value, *, needs_rank_zero: bool
    ) -> None:
        """Wait until the record has this result. From a host that trains, fetch all results."""
        self._attendance.collective_begins()
        self._needs_rank_zero = needs_rank_zero
        self._wait_began_at = time.monotonic()
        self._log_after_s = LOG_AFTER_S
        record = self._record
        known = self._fetch_one(index, operation, value)
        # `history` identifies the running training. A host sets it only once it has reached its
        # loop. A record is complete with the result of END, which every group calls at that point.
        while known.history and not record.is_complete:
            known = self._fetch_one(len(record.results), END, Value())
        if record.history:
            self.close()

    def _fetch_one(self, index: int, operation: Operation, value: Value) -> Known:
        record = self._record
        while True:
            try:
                reply = self._ask(index, operation, value)
            except _AskAgain:
                self._disconnect()
                continue
            except OSError as error:
                # If the host has died, the lighthouse soon names another.
                self._error = f"; the connection to {self._host} has failed: {error}"
                self._disconnect()
                self._runtime.wait_for_event(ASK_EVERY_S)
                continue
            if isinstance(reply, Mismatch):
                raise ConfigError(_SCRIPTS_DIFFER.format(reply.detail))
            # If the earlier results came from a running job, this host must belong to it too.
            if record.history not in ("", reply.history):
                raise GroupFailed(JOB_RESTARTED)
            record.history = reply.history
            record.add(index, reply.result)
            # A group that has been waited for in vain is not waited for again.
            self._expected = reply.result.groups
            return reply

    def _ask(self, index: int, operation: Operation, value: Value) -> Known | Mismatch:
        host, needed = self._look(operation)
        if not host:
            self._runtime.wait_for_event(_POLL_S)
            raise _AskAgain

        def check() -> None:
            if self._look(operation) != (host, needed):
                raise _AskAgain

        if self._sock is None or host != self._host:
            self._disconnect()
            self._host = host
            call = Call(
                host_and_port(host), PeerCredentials(secret=self._runtime.token, purpose=PURPOSE)
            )
            self._sock = complete(call, time.monotonic() + CONNECT_TIMEOUT_S, check)
            self._sock.setblocking(False)
            self._error = ""
        request = frame(
            Request(index, self._group, operation, value, needed, self._needs_rank_zero)
        )
        reply = _exchange(self._sock, request, check)
        # The previous host has died, and the new host lacks results that this group already has.
        while isinstance(reply, Lacking):
            if self._record.history:
                raise GroupFailed(JOB_RESTARTED)
            lacking = Known(reply.index, self._record.results[reply.index])
            reply = _exchange(self._sock, frame(lacking) + request, check)
        return reply

    def _look(self, operation: Operation) -> tuple[str, int]:
        """Return the host's address, and how many groups the collective needs, as things stand."""
        self._runtime.check()
        view = self._runtime.view()
        if view.has_left:
            raise GroupDrained
        now = time.monotonic()
        here = view.setup_host.groups
        needed = self._attendance.needed(here, self._expected, now)
        if now >= self._wait_began_at + self._log_after_s:
            self._log_after_s *= 2
            self._runtime.log.warning(
                "waiting: for %s to reach %s; %d of %d groups have started%s",
                "all ranks, or at least rank 0," if self._needs_rank_zero else "all ranks",
                operation.name if operation.name == END.name else f"the script's {operation.name}",
                here,
                max(here, self._expected),
                self._error,
            )
        return view.setup_host.address, needed

    def _disconnect(self) -> None:
        if self._sock is not None:
            self._sock.close()
            self._sock = None


def _exchange(sock: socket.socket, request: bytes, check: Callable[[], None]) -> Reply:
    """Send the request and return the reply. `check` may raise whenever no byte has moved."""
    unsent = memoryview(request)
    received = bytearray()
    poll = select.poll()
    while (reply := take_message(received, _decoder, FRAME_BYTES_MAX)) is None:
        poll.register(sock, select.POLLOUT if unsent else select.POLLIN)
        if not poll.poll(_POLL_S * 1e3):
            check()
        elif unsent:
            unsent = unsent[sock.send(unsent) :]
        elif more := sock.recv(_READ_BYTES):
            received += more
        else:
            raise ConnectionResetError("its connection closed")
    return reply
