"""The stores of the workers (MASTER_ADDR, MASTER_PORT): in a process of their own, since the agent has no torch.

It is started with the first store and serves a new one for each round, so that a restart need not load torch again.
"""

import contextlib
import errno
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping

from everstep.errors import ConfigError
from everstep.settings.config import is_ipv6, is_loopback

BACKLOG = 1024
FREED_S = 60.0  # for the port of the store before, whose host may still be loading torch
LOOK_S = 0.01
MESSAGE_BYTES_MAX = 65536


class StoreHost:
    """Any thread may use it. `on_end`, from a thread of its own: the process has ended, uncalled for."""

    def __init__(self, environment: Mapping[str, str], on_end: Callable[[str], None]) -> None:
        self._environment = environment
        self._on_end = on_end
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None  # these two under the lock
        self._orders: socket.socket | None = None
        self._opened: set[str] = set()
        self._reserved: dict[str, socket.socket] = {}

    @property
    def pid(self) -> int:
        return self._process.pid if self._process is not None else 0

    def open(self, group: str, host: str, port: int = 0) -> str:
        """HOST:PORT of a new store for this group; workers may connect at once. `host` is what this node binds.

        Port 0 takes any free one. Raises ConfigError where it cannot listen there.
        """
        with self.listen(group, host, port) as listener:
            port = listener.getsockname()[1]
            self._order(group, host, listener)
        self._opened.add(group)
        return _joined(host, port)

    def reserve(self, group: str, host: str, port: int = 0) -> str:
        """HOST:PORT for a store that the workers' rank 0 opens itself. Nobody else gets a free port that this took."""
        if port:
            return _joined(host, port)
        with self._lock:
            if (old := self._reserved.pop(group, None)) is not None:
                old.close()
            bound = self._reserved[group] = socket.socket(_family(host))
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            bound.bind(("", 0))
        return _joined(host, bound.getsockname()[1])

    def close(self, group: str) -> None:
        """This group's, if there is one."""
        if self._orders is not None:
            self._order(group, "", None)

    def end(self) -> None:
        """All of them."""
        with self._lock:
            process, self._process = self._process, None
            if self._orders is not None:
                self._orders.close()
            for bound in self._reserved.values():
                bound.close()
        if process is not None:
            process.kill()
            process.wait()

    def _order(self, group: str, host: str, listener: socket.socket | None) -> None:
        message = json.dumps([group, host]).encode()
        with self._lock:
            if listener is not None and self._process is None:
                self._start()
            assert self._orders is not None
            # it has ended: `on_end` says so
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                socket.send_fds(
                    self._orders, [message], [listener.fileno()] if listener is not None else []
                )

    def _start(self) -> None:
        if self._orders is not None:
            self._orders.close()
        self._orders, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "everstep.launcher.store_host"],
                stdin=theirs.fileno(),
                env=dict(self._environment),
                start_new_session=True,  # Ctrl-C is not for it
            )
        threading.Thread(
            target=self._watch, args=(self._process,), name="everstep-store", daemon=True
        ).start()

    def _watch(self, process: "subprocess.Popen[bytes]") -> None:
        code = process.wait()
        with self._lock:
            if self._process is not process:
                return
            self._process = None
        self._on_end(f"the workers' store ended: exit code {code}")

    def listen(self, group: str, host: str, port: int) -> socket.socket:
        # This host may know its own name as one of loopback, and not have the address by which others reach it.
        is_own_address = ":" in host or host.replace(".", "").isdigit()
        bind = host if is_loopback(host) or (is_own_address and not port) else ""
        deadline = time.monotonic() + (FREED_S if port and group in self._opened else 0.0)
        while True:
            try:
                return socket.create_server((bind, port), family=_family(host), backlog=BACKLOG)
            except OSError as error:  # each time is 10 ms apart
                if error.errno != errno.EADDRINUSE or time.monotonic() >= deadline:
                    # the address is in it once more
                    why = str(error.strerror).partition(" (while")[0]
                    raise ConfigError(
                        f"the workers' store cannot listen on {host} port {port}: {why}; give another --master-port, "
                        "--master-addr or --local-addr"
                    ) from error
            time.sleep(LOOK_S)


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if is_ipv6(host) else socket.AF_INET


def _joined(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def serve() -> None:
    """In that process: until its stdin ends, a socket. Each message names a group and the host that its store binds.

    With it comes the socket to listen on, which the agent has bound: the address is known, and connections wait, from
    the start. Without one the store is closed.
    """
    from torch.distributed import TCPStore  # type: ignore[attr-defined]  # torch's stubs do not export it

    orders = socket.socket(fileno=os.dup(0))
    stores: dict[str, TCPStore] = {}
    while True:
        message, fds, _, _ = socket.recv_fds(orders, MESSAGE_BYTES_MAX, 1)
        if not message:
            # the interpreter's finish would wait for the stores' threads
            os.kill(os.getpid(), signal.SIGKILL)
        group, host = json.loads(message)
        stores.pop(group, None)
        for fd in fds:
            port = socket.socket(fileno=os.dup(fd)).getsockname()[1]
            stores[group] = TCPStore(
                host, port, is_master=True, wait_for_workers=False, master_listen_fd=fd
            )


if __name__ == "__main__":
    serve()
