"""Where the ranks of a restartable function meet: a process that rank 0 starts, until the last of them leaves.

It has no torch, since it is this file alone: rank 0 may die or hang, and the others go on. A rank proves that it knows
the secret (peer_auth.py), and from then on each side sends one JSON object a line (core/restarts/attempts.py).
"""

import contextlib
import itertools
import json
import secrets
import selectors
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from datetime import timedelta

import msgspec

from everstep.core.restarts.attempts import Attempts, FromRank, Over, Send, Terms, ToRank
from everstep.net.peer_auth import Badge, Call, Gate, complete, tune
from everstep.settings.config import GroupSettings, is_loopback, job_token
from everstep.settings.worker_environment import master_address

PURPOSE = "restartable"
FIRST_WITHIN_S = 60.0  # the rank that has started the server connects at once
LINE_BYTES_MAX = 1 << 16

Hear = Callable[[ToRank], None]


class OneRank:
    """The meeting of a world of one: no server, no connection. `hear` is called within `send`."""

    host = "127.0.0.1"

    def __init__(self, hear: Hear) -> None:
        self._attempts = Attempts(Terms(size=1), 0.0)
        self._hear = hear

    def send(self, message: FromRank) -> None:
        for _, reply in self._attempts.receive(0, message, 0.0):
            self._hear(reply)

    def close(self) -> None:
        pass


class Link:
    """To the server. `hear` is called on the link's own thread."""

    def __init__(self, sock: socket.socket, host: str, hear: Hear) -> None:
        self.host = host
        self._sock = sock
        self._hear = hear
        self._thread = threading.Thread(
            target=self._listen, name="everstep-restartable-link", daemon=True
        )
        self._thread.start()

    def send(self, message: FromRank) -> None:
        with contextlib.suppress(OSError):  # the listening thread says so
            self._sock.sendall(msgspec.json.encode(message) + b"\n")

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._sock.close()

    def _listen(self) -> None:
        with contextlib.suppress(OSError), self._sock.makefile("rb") as lines:
            for line in lines:
                self._hear(msgspec.json.decode(line, type=ToRank))
        self._hear(Over("this rank has lost its connection to the others"))


Meeting = OneRank | Link  # `host`: where the other ranks reach this process


def meet(group: GroupSettings, terms: Terms, hear: Hear) -> tuple[Meeting, object]:
    """This rank's connection to all others, and what must be kept until the first attempt begins.

    Raises OSError, and torch's errors, where ranks do not come in time.
    """
    if group.size == 1:
        return OneRank(hear), None
    from torch.distributed import rendezvous  # type: ignore[attr-defined]  # torch's stubs do not export it

    store, _, _ = next(rendezvous("env://", timeout=timedelta(seconds=terms.join_timeout_s)))
    deadline = time.monotonic() + terms.join_timeout_s
    address = master_address()
    key = f"everstep/restartable/{next(_calls)}"
    # it is there where rank 0's process was started again
    if group.rank == 0 and not store.check([key]):
        store.set(key, json.dumps(_start_server(address, terms)))
    port, nonce = json.loads(store.get(key))
    badge = Badge(secret=_secret(nonce), purpose=PURPOSE, about=str(group.rank).encode())
    sock = complete(Call((address, port), badge), deadline)
    sock.setblocking(True)
    tune(sock)
    own, servers = sock.getsockname()[0], sock.getpeername()[0]
    return Link(sock, address if own == servers else own, hear), store


def _start_server(address: str, terms: Terms) -> tuple[int, str]:
    """Its port, and a nonce without which nobody is let in; nor without the job token, where there is one."""
    nonce = secrets.token_hex(16)
    with listen(address) as listener:
        server = subprocess.Popen(
            [sys.executable, "-m", "everstep.inprocess.meeting", str(listener.fileno())],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,  # an agent waits for the end of its workers' output
            stderr=subprocess.DEVNULL,
            pass_fds=[listener.fileno()],
            start_new_session=True,  # it outlives this rank, and Ctrl-C
        )
        assert server.stdin is not None
        with server.stdin as stdin:
            stdin.write(msgspec.json.encode((terms, _secret(nonce).hex())))
        _servers[:] = [server, *(old for old in _servers if old.poll() is None)]
        return listener.getsockname()[1], nonce


def _secret(nonce: str) -> bytes:
    return nonce.encode() + (job_token() or b"")


_calls = itertools.count()  # of restartable functions: the same on every rank
# of this process. Each ends by itself, and is to be reaped then
_servers: list["subprocess.Popen[bytes]"] = []


def listen(address: str) -> socket.socket:
    """On a free port: on loopback where this `address` of ours is, else on all interfaces, as torch's stores."""
    if is_loopback(address):
        return socket.create_server(
            (address, 0), family=socket.getaddrinfo(address, 0)[0][0], backlog=4096
        )
    if socket.has_dualstack_ipv6():
        return socket.create_server(
            ("", 0), family=socket.AF_INET6, dualstack_ipv6=True, backlog=4096
        )
    return socket.create_server(("", 0), backlog=4096)


# ---- in the server's process


class _Server:
    def __init__(self, listener: socket.socket, terms: Terms, secret: str) -> None:
        self._gate = Gate(
            listener, Badge(secret=bytes.fromhex(secret), purpose=PURPOSE), bytes.isdigit
        )
        self._attempts = Attempts(terms, time.monotonic())
        self._ranks: dict[int, socket.socket] = {}
        self._heard: dict[int, bytes] = {}  # of each, the beginning of a line
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._gate, selectors.EVENT_READ)

    def serve(self) -> None:
        began_at = time.monotonic()
        while self._ranks or (not self._heard and time.monotonic() < began_at + FIRST_WITHIN_S):
            deadline, gate_s = self._attempts.next_deadline(), self._gate.next_s()
            waits = [1.0, *([gate_s] if gate_s is not None else [])]
            waits += [max(0.0, deadline - time.monotonic())] if deadline is not None else []
            for key, _ in self._selector.select(min(waits)):
                if key.data is not None and self._ranks.get(key.data) is key.fileobj:
                    self._hear(key.data)
            for sock, about in self._gate.admit():
                # its process was started again, before the end of the old one was seen
                self._lose(int(about))
                tune(sock)
                self._ranks[int(about)], self._heard[int(about)] = sock, b""
                self._selector.register(sock, selectors.EVENT_READ, int(about))
            now = time.monotonic()
            self._send(self._attempts.tick(now))
            for rank in self._attempts.late(now):
                self._lose(rank)

    def _hear(self, rank: int) -> None:
        try:
            more = self._ranks[rank].recv(LINE_BYTES_MAX)
            *lines, self._heard[rank] = (self._heard[rank] + more).split(b"\n")
            for line in lines:
                self._send(
                    self._attempts.receive(
                        rank, msgspec.json.decode(line, type=FromRank), time.monotonic()
                    )
                )
            if more and len(self._heard[rank]) < LINE_BYTES_MAX:
                return
        except BlockingIOError:
            return
        except (OSError, msgspec.MsgspecError):
            pass
        self._lose(rank)

    def _lose(self, rank: int) -> None:
        if (sock := self._ranks.pop(rank, None)) is not None:
            self._selector.unregister(sock)
            sock.close()
            self._send(self._attempts.lose(rank, time.monotonic()))

    def _send(self, messages: list[Send]) -> None:
        for rank, message in messages:
            with contextlib.suppress(KeyError, OSError):  # it has gone, which is heard soon
                self._ranks[rank].send(msgspec.json.encode(message) + b"\n")


if __name__ == "__main__":
    # not an argument: others read those
    _said = msgspec.json.decode(sys.stdin.buffer.read(), type=tuple[Terms, str])
    _Server(socket.socket(fileno=int(sys.argv[1])), *_said).serve()
