"""Connects the ranks of a restartable function to the server that coordinates their restarts.

Rank 0 starts the server, which runs until the last rank has left. The server is a process of its
own, so the others can go on when rank 0 dies or hangs. It runs this file, without importing torch.

A connecting rank first proves that it knows the server's secret (net/peer_auth.py). From then on
both sides send frames (net/frames.py). core/restarts/calls.py has the messages and the rules.
"""

import contextlib
import functools
import itertools
import json
import secrets
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta

import msgspec

from everstep.core.restarts.calls import Calls, FromRank, Over, Send, Terms, ToRank
from everstep.net.frame_server import Connection, FrameServer
from everstep.net.frames import frame, read_exactly, read_message
from everstep.net.peer_auth import Badge, Call, Gate, complete, tune
from everstep.settings.config import GroupSettings, is_loopback, job_token
from everstep.settings.worker_environment import master_address

PURPOSE = "restartable"
# The server ends if no rank connects within this time. The rank that starts it connects at once.
FIRST_WITHIN_S = 60.0
FRAME_BYTES_MAX = 16 * 1024 * 1024
_BACKLOG = 4096
_POLL_S = 1.0

# The callback that gets each message from the server.
Hear = Callable[[ToRank], None]
_to_rank: msgspec.msgpack.Decoder[ToRank] = msgspec.msgpack.Decoder(ToRank)
_from_rank: msgspec.msgpack.Decoder[FromRank] = msgspec.msgpack.Decoder(FromRank)

# Counts how often the script has invoked a restartable function. It is the same on every rank.
_calls = itertools.count()
# The server processes that this process has started. Each exits by itself, and is reaped later.
_servers: list["subprocess.Popen[bytes]"] = []


class OneRank:
    """Stands in for the server in a world of one rank. It calls `hear` within `send`."""

    host = "127.0.0.1"

    def __init__(self, hear: Hear) -> None:
        self._calls = Calls(Terms(size=1), 0.0)
        self._hear = hear

    def send(self, message: FromRank) -> None:
        for _, reply in self._calls.receive(0, message, 0.0):
            self._hear(reply)

    def close(self) -> None:
        pass


class Link:
    """A rank's connection to the server. It calls `hear` on a thread of its own."""

    def __init__(self, sock: socket.socket, host: str, hear: Hear) -> None:
        self.host = host
        self._sock = sock
        self._hear = hear
        self._thread = threading.Thread(
            target=self._listen, name="everstep-restartable-link", daemon=True
        )
        self._thread.start()

    def send(self, message: FromRank) -> None:
        # The listening thread reports a lost connection.
        with contextlib.suppress(OSError):
            self._sock.sendall(frame(message))

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._sock.close()

    def _listen(self) -> None:
        read = functools.partial(read_exactly, self._sock)
        with contextlib.suppress(OSError):
            while True:
                self._hear(read_message(read, _to_rank, FRAME_BYTES_MAX))
        self._hear(Over("this rank has lost its connection to the others"))


# Both classes have `host`, the address at which the other ranks reach this process.
Meeting = OneRank | Link


def meet(group: GroupSettings, terms: Terms, hear: Hear) -> tuple[Meeting, object]:
    """Connect this rank to the server, which rank 0 starts.

    Return the connection, and the launcher's store, through which the ranks find the server. The
    caller must keep a reference to that store until the function's first run begins. Raise OSError
    or one of torch's errors if ranks do not come in time.
    """
    if group.size == 1:
        return OneRank(hear), None
    # The server's process must not import torch. torch's stubs do not export this name.
    from torch.distributed import rendezvous  # type: ignore[attr-defined]

    store, _, _ = next(rendezvous("env://", timeout=timedelta(seconds=terms.join_timeout_s)))
    deadline = time.monotonic() + terms.join_timeout_s
    address = master_address()
    key = f"everstep/restartable/{next(_calls)}"
    # If rank 0's process has been started again, the key and the server are there already.
    if group.rank == 0 and not store.check([key]):
        store.set(key, json.dumps(_start_server(address, terms)))
    port, nonce = json.loads(store.get(key))
    badge = Badge(secret=_secret(nonce), purpose=PURPOSE, about=str(group.rank).encode())
    # This connects to the server, and waits until both ends have proved that they know the secret.
    sock = complete(Call((address, port), badge), deadline)
    sock.setblocking(True)
    # Set TCP_NODELAY, and the options that detect a dead connection.
    tune(sock)
    # On the server's host, other ranks reach this one at the server's address. Elsewhere they use
    # the local address of this connection.
    own_host = sock.getsockname()[0]
    is_on_servers_host = own_host == sock.getpeername()[0]
    return Link(sock, address if is_on_servers_host else own_host, hear), store


def _start_server(address: str, terms: Terms) -> tuple[int, str]:
    """Start the server's process, and return its port and a nonce.

    The server lets in only callers that know the nonce, and the job token if there is one.
    """
    nonce = secrets.token_hex(16)
    with listen(address) as listener:
        server = subprocess.Popen(
            [sys.executable, "-m", "everstep.inprocess.meeting", str(listener.fileno())],
            stdin=subprocess.PIPE,
            # The server must not inherit this rank's output pipes: the agent waits for their EOF.
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            # The server outlives this rank, and Ctrl-C does not reach it.
            start_new_session=True,
        )
        assert server.stdin is not None
        with server.stdin as stdin:
            stdin.write(msgspec.json.encode((terms, _secret(nonce).hex())))
        # `poll` reaps the earlier servers that have exited.
        _servers[:] = [server, *(old for old in _servers if old.poll() is None)]
        return listener.getsockname()[1], nonce


def _secret(nonce: str) -> bytes:
    return nonce.encode() + (job_token() or b"")


def listen(address: str) -> socket.socket:
    """Listen on a free port, for ranks that reach this host at `address`.

    If that is a loopback address, listen there alone. Otherwise listen on all interfaces, as
    torch's stores do.
    """
    if is_loopback(address):
        family = socket.getaddrinfo(address, 0)[0][0]
        return socket.create_server((address, 0), family=family, backlog=_BACKLOG)
    if socket.has_dualstack_ipv6():
        return socket.create_server(
            ("", 0), family=socket.AF_INET6, dualstack_ipv6=True, backlog=_BACKLOG
        )
    return socket.create_server(("", 0), backlog=_BACKLOG)


# ---- in the server's process


class _Server:
    """Passes the ranks' messages to the rules of calls.py, and sends out their answers.

    Each rank sends its number in the handshake, so `connection.about` is the rank.
    """

    def __init__(self, listener: socket.socket, terms: Terms, secret: str) -> None:
        # The gate admits only callers that know the secret, and whose `about` is a number.
        gate = Gate(listener, Badge(secret=bytes.fromhex(secret), purpose=PURPOSE), bytes.isdigit)
        self._server = FrameServer(gate, self, _from_rank, FRAME_BYTES_MAX)
        self._calls = Calls(terms, time.monotonic())
        self._ranks: dict[int, Connection] = {}
        # The deadline for the first rank to connect. Until then the server runs even without ranks.
        self._first_rank_by = time.monotonic() + FIRST_WITHIN_S

    def serve(self) -> None:
        """Serve until the last rank has left."""
        while self._ranks or time.monotonic() < self._first_rank_by:
            wait_s = _POLL_S
            if (deadline := self._calls.next_deadline()) is not None:
                wait_s = min(wait_s, max(0.0, deadline - time.monotonic()))
            self._server.poll(wait_s)
            now = time.monotonic()
            self._send(self._calls.tick(now))
            # Drop the ranks that have not left the restartable function in time.
            for rank in self._calls.late(now):
                self._disconnect(rank)

    def on_connect(self, connection: Connection) -> None:
        rank = int(connection.about)
        # A restarted rank may connect before the server has noticed that its old connection died.
        self._disconnect(rank)
        tune(connection.sock)
        self._ranks[rank] = connection
        # From now on, the server ends as soon as no rank is connected.
        self._first_rank_by = 0.0

    def on_message(self, connection: Connection, message: FromRank) -> None:
        self._send(self._calls.receive(int(connection.about), message, time.monotonic()))

    def on_disconnect(self, connection: Connection) -> None:
        rank = int(connection.about)
        del self._ranks[rank]
        self._send(self._calls.lose(rank, time.monotonic()))

    def _disconnect(self, rank: int) -> None:
        if rank in self._ranks:
            self._server.disconnect(self._ranks[rank])

    def _send(self, messages: list[Send]) -> None:
        for rank, message in messages:
            if rank in self._ranks:
                self._server.send(self._ranks[rank], frame(message))


if __name__ == "__main__":
    # The secret comes through stdin, because other users can read a process's arguments.
    _terms, _hex_secret = msgspec.json.decode(sys.stdin.buffer.read(), type=tuple[Terms, str])
    _Server(socket.socket(fileno=int(sys.argv[1])), _terms, _hex_secret).serve()
