"""Connects the ranks of a restartable function to the server that coordinates their restarts.

Rank 0 starts the server, which runs until the last rank has left. The server is a process of its
own, so the others can continue when rank 0 dies or hangs. It runs this file, without importing
torch.

A connecting rank first proves that it knows the server's secret (net/peer_auth.py). From then on
both sides send frames (net/frames.py). core/restarts/attempt_coordinator.py has the messages and
the rules. Its `Terms` say how many ranks an attempt needs, and how long they are waited for.
"""

import contextlib
import functools
import itertools
import json
import secrets
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from datetime import timedelta

import msgspec

from everstep.core.restarts.attempt_coordinator import (
    AttemptCoordinator,
    FromRank,
    Over,
    Send,
    Terms,
    ToRank,
)
from everstep.net.call import Call, complete
from everstep.net.frame_server import Connection, FrameServer
from everstep.net.frames import frame, read_exactly, read_message
from everstep.net.gate import Gate
from everstep.net.peer_auth import PeerCredentials
from everstep.net.sockets import hang_up
from everstep.net.tcp_options import set_tcp_options
from everstep.net.threads import start_daemon
from everstep.settings.config import GroupSettings, job_token
from everstep.settings.hosts import is_loopback
from everstep.settings.worker_environment import master_address

# Both ends name this in the handshake (net/peer_auth.py).
PURPOSE = "restartable"
# The server ends if no rank connects within this time. The rank that starts it connects at once.
FIRST_RANK_TIMEOUT_S = 60.0
FRAME_BYTES_MAX = 16 * 1024 * 1024
_BACKLOG = 4096
_POLL_INTERVAL_S = 1.0

MessageHandler = Callable[[ToRank], None]
_to_rank_decoder: msgspec.msgpack.Decoder[ToRank] = msgspec.msgpack.Decoder(ToRank)
_from_rank_decoder: msgspec.msgpack.Decoder[FromRank] = msgspec.msgpack.Decoder(FromRank)

# Counts how often the script has invoked a restartable function. It is the same on every rank.
_invocations = itertools.count()
# The server processes that this process has started. Each exits by itself, and is reaped later.
_servers: list[subprocess.Popen[bytes]] = []


class OneRank:
    """Stands in for the server in a world of one rank. It calls `on_message` within `send`."""

    host = "127.0.0.1"

    def __init__(self, on_message: MessageHandler) -> None:
        self._coordinator = AttemptCoordinator(Terms(size=1), now=0.0)
        self._on_message = on_message

    def send(self, message: FromRank) -> None:
        for _, reply in self._coordinator.receive(0, message, now=0.0):
            self._on_message(reply)

    def close(self) -> None:
        pass


class Link:
    """A rank's connection to the server. It calls `on_message` on a thread of its own."""

    def __init__(self, sock: socket.socket, host: str, on_message: MessageHandler) -> None:
        self.host = host
        self._sock = sock
        self._on_message = on_message
        self._thread = start_daemon("everstep-restartable-link", self._receive_messages)

    def send(self, message: FromRank) -> None:
        # The receiving thread reports a lost connection.
        with contextlib.suppress(OSError):
            self._sock.sendall(frame(message))

    def close(self) -> None:
        hang_up(self._sock)
        self._thread.join()
        self._sock.close()

    def _receive_messages(self) -> None:
        read = functools.partial(read_exactly, self._sock)
        with contextlib.suppress(OSError):
            while True:
                self._on_message(read_message(read, _to_rank_decoder, FRAME_BYTES_MAX))
        self._on_message(Over("this rank has lost its connection to the others"))


# Both classes have `host`, the address at which the other ranks reach this process.
ServerConnection = OneRank | Link


def connect_to_server(
    group: GroupSettings, terms: Terms, on_message: MessageHandler
) -> tuple[ServerConnection, object]:
    """Connect this rank to the server, which rank 0 starts.

    Rank 0 publishes the server's port in the launcher's store, the TCPStore at MASTER_ADDR and
    MASTER_PORT. Return the connection and that store. Raise OSError or one of torch's errors if
    ranks do not come in time.

    The caller must keep a reference to the store until the function's first attempt begins. Rank 0
    may be hosting the store, and slower ranks still have to read the port from it.
    """
    if group.size == 1:
        return OneRank(on_message), None
    # The import is here because the server's process runs this file, and must not import torch.
    # torch's stubs do not export this name.
    from torch.distributed import rendezvous  # type: ignore[attr-defined]

    timeout = timedelta(seconds=terms.join_timeout_s)
    # RANK and WORLD_SIZE may cover the whole job, while the store is the group's.
    store, _, _ = next(rendezvous("env://", group.rank, group.size, timeout=timeout))
    deadline = time.monotonic() + terms.join_timeout_s
    master_addr = master_address()
    key = f"everstep/restartable/{next(_invocations)}"
    # If rank 0's process has been started again, the key and the server are there already.
    if group.rank == 0 and not store.check([key]):
        store.set(key, json.dumps(_start_server(master_addr, terms)))
    port, nonce = json.loads(store.get(key))
    credentials = PeerCredentials(
        secret=_secret(nonce), purpose=PURPOSE, about=str(group.rank).encode()
    )
    # This connects to the server, and waits until both ends have proved that they know the secret.
    sock = complete(Call((master_addr, port), credentials), deadline)
    sock.setblocking(True)
    # Set TCP_NODELAY, and the options that detect a dead connection.
    set_tcp_options(sock)
    # This rank may later host the TCPStore for the function's process groups, so it needs the
    # address at which the others reach it. Usually that is the local end of `sock`. But on the
    # server's host the local end may be 127.0.0.1, so a rank there uses MASTER_ADDR.
    own_host = master_addr if _is_on_servers_host(sock) else sock.getsockname()[0]
    return Link(sock, own_host, on_message), store


def _is_on_servers_host(sock: socket.socket) -> bool:
    """Return whether this rank runs on the server's host. `sock` is connected to the server."""
    local_ip: str = sock.getsockname()[0]
    server_ip: str = sock.getpeername()[0]
    # Comparing the two addresses is not enough. Debian resolves the host's own name to 127.0.1.1,
    # and a connection to that address comes from 127.0.0.1.
    return local_ip == server_ip or is_loopback(server_ip)


def _start_server(address: str, terms: Terms) -> tuple[int, str]:
    """Start the server's process, and return its port and a nonce.

    The server lets in only callers that know the nonce, and the job token if there is one.
    """
    nonce = secrets.token_hex(16)
    with listen(address) as listener:
        server = subprocess.Popen(
            [sys.executable, "-m", "everstep.inprocess.restart_server", str(listener.fileno())],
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
        _, port, *_ = listener.getsockname()
        return port, nonce


def _secret(nonce: str) -> bytes:
    return nonce.encode() + (job_token() or b"")


def listen(address: str) -> socket.socket:
    """Listen on a free port, for ranks that reach this host at `address`.

    If that is a loopback address, listen there alone. Otherwise listen on all interfaces, as
    torch's stores do.
    """
    if is_loopback(address):
        family, *_ = socket.getaddrinfo(address, 0)[0]
        return socket.create_server((address, 0), family=family, backlog=_BACKLOG)
    if socket.has_dualstack_ipv6():
        return socket.create_server(
            ("", 0), family=socket.AF_INET6, dualstack_ipv6=True, backlog=_BACKLOG
        )
    return socket.create_server(("", 0), backlog=_BACKLOG)


# ---- in the server's process


class _Server:
    """Passes the ranks' messages to the AttemptCoordinator, and sends out its answers."""

    def __init__(self, listener: socket.socket, terms: Terms, secret: str) -> None:
        credentials = PeerCredentials(secret=bytes.fromhex(secret), purpose=PURPOSE)
        # The gate admits only callers that know the secret. Each names its rank in the handshake's
        # field `about`, which must therefore consist of digits.
        gate = Gate(listener, credentials, accepts=bytes.isdigit)
        self._server = FrameServer(gate, self, _from_rank_decoder, FRAME_BYTES_MAX)
        self._coordinator = AttemptCoordinator(terms, time.monotonic())
        self._connections: dict[int, Connection] = {}
        # Until this time the server runs even without ranks.
        self._first_rank_deadline = time.monotonic() + FIRST_RANK_TIMEOUT_S

    def serve(self) -> None:
        """Serve until the last rank has left."""
        while self._connections or time.monotonic() < self._first_rank_deadline:
            wait_s = _POLL_INTERVAL_S
            if (deadline := self._coordinator.next_deadline()) is not None:
                wait_s = min(wait_s, max(0.0, deadline - time.monotonic()))
            self._server.poll(wait_s)
            now = time.monotonic()
            self._send(self._coordinator.tick(now))
            # Drop the ranks that were told to end their function, and have not done so in time.
            for rank in self._coordinator.late(now):
                self._disconnect(rank)

    def on_connect(self, connection: Connection) -> None:
        rank = _rank_of(connection)
        # A restarted rank may connect before the server has noticed that its old connection died.
        self._disconnect(rank)
        set_tcp_options(connection.sock)
        self._connections[rank] = connection
        # From now on, the server ends as soon as no rank is connected.
        self._first_rank_deadline = 0.0

    def on_message(self, connection: Connection, message: FromRank) -> None:
        self._send(self._coordinator.receive(_rank_of(connection), message, time.monotonic()))

    def on_disconnect(self, connection: Connection) -> None:
        rank = _rank_of(connection)
        del self._connections[rank]
        self._send(self._coordinator.lose(rank, time.monotonic()))

    def _disconnect(self, rank: int) -> None:
        if rank in self._connections:
            self._server.disconnect(self._connections[rank])

    def _send(self, messages: list[Send]) -> None:
        for rank, message in messages:
            if rank in self._connections:
                self._server.send(self._connections[rank], frame(message))


def _rank_of(connection: Connection) -> int:
    """Return the rank that the caller has named in its handshake."""
    return int(connection.about)


if __name__ == "__main__":
    # The secret comes through stdin, because other users can read a process's arguments.
    _terms, _hex_secret = msgspec.json.decode(sys.stdin.buffer.read(), type=tuple[Terms, str])
    _Server(socket.socket(fileno=int(sys.argv[1])), _terms, _hex_secret).serve()
