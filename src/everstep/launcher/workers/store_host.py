"""Hosts the TCPStores that workers find at MASTER_ADDR and MASTER_PORT.

The stores live in a separate process, since the agent does not import torch. That process is
started when the first store is needed, or in advance on a spare. It stays alive and serves a new
store for each rendezvous round, so a restart need not wait for torch to load again.

`StoreHost` runs in the agent. It binds each store's socket, and passes it to the separate process,
which runs `serve`.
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

from everstep.core.types import joined
from everstep.errors import ConfigError
from everstep.monitor.stop_signals import stop_signals
from everstep.net.threads import start_daemon
from everstep.settings.hosts import is_ipv6, is_loopback

ANY_PORT = 0
ALL_INTERFACES = ""
BACKLOG = 1024
# The timeout for a group's previous store to free its port. It is long, since the process that
# hosts the stores may still be loading torch.
PORT_RELEASE_TIMEOUT_S = 60.0
BIND_RETRY_S = 0.01
MESSAGE_BYTES_MAX = 65536
STDIN_FD = 0


class StoreHost:
    """The agent's side of the process that hosts the stores. Any thread may use it.

    If that process ends unexpectedly, a thread calls `on_end` with the reason.
    """

    def __init__(self, environment: Mapping[str, str], on_end: Callable[[str], None]) -> None:
        self._environment = environment
        self._on_end = on_end
        # The lock guards the process, the socket for commands to it, and the reserved ports.
        self._lock = threading.Lock()
        self._process: subprocess.Popen[bytes] | None = None
        self._channel: socket.socket | None = None
        # The groups that have had a store before. If such a group's port is in use, its old store
        # may not have closed yet, so `listen` waits instead of failing.
        self._groups_with_old_store: set[str] = set()
        # Bound sockets, by group. Each reserves a port for the store that rank 0 will open.
        self._reserved: dict[str, socket.socket] = {}

    @property
    def pid(self) -> int:
        """The id of the process that hosts the stores, or 0 if none runs."""
        return self._process.pid if self._process is not None else 0

    def prepare(self) -> None:
        """Start the process now, so that it has imported torch when the first store is needed."""
        with self._lock:
            if self._process is None:
                self._start()

    def open(self, group: str, host: str, port: int = ANY_PORT) -> str:
        """Open a new store for the group, and return its HOST:PORT. Workers may connect at once.

        Raises ConfigError if this node cannot listen there.
        """
        with self.listen(group, host, port) as listener:
            port = listener.getsockname()[1]
            self._groups_with_old_store.add(group)
            self._send_command(group, host, listener)
        return joined((host, port))

    def reserve(self, group: str, host: str, port: int = ANY_PORT) -> str:
        """Return HOST:PORT for a store that the workers' rank 0 will open itself.

        For ANY_PORT this takes a free port and keeps it bound, so that nobody else is given it.
        """
        if port:
            return joined((host, port))
        with self._lock:
            if (old := self._reserved.pop(group, None)) is not None:
                old.close()
            bound = socket.socket(_family(host))
            self._reserved[group] = bound
            # This socket never listens, so with SO_REUSEADDR rank 0 can still bind the same port.
            bound.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            bound.bind((ALL_INTERFACES, ANY_PORT))
        return joined((host, bound.getsockname()[1]))

    def close(self, group: str) -> None:
        """Close the group's store, if it has one."""
        if self._channel is not None:
            self._send_command(group, host="", listener=None)

    def end(self) -> None:
        """End the process with all its stores, and free the reserved ports."""
        with self._lock:
            process = self._process
            self._process = None
            if self._channel is not None:
                self._channel.close()
            for bound in self._reserved.values():
                bound.close()
        if process is not None:
            process.kill()
            process.wait()

    def _send_command(self, group: str, host: str, listener: socket.socket | None) -> None:
        """Tell the process to serve the group's store on `listener`. None closes the store."""
        message = json.dumps([group, host]).encode()
        with self._lock:
            if listener is not None and self._process is None:
                self._start()
            assert self._channel is not None
            fds = [listener.fileno()] if listener is not None else []
            # If the process has ended, `on_end` reports that.
            with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                socket.send_fds(self._channel, [message], fds)

    def _start(self) -> None:
        if self._channel is not None:
            self._channel.close()
        self._channel, child_end = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with child_end:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "everstep.launcher.workers.store_host"],
                stdin=child_end.fileno(),
                env=dict(self._environment),
                # Ctrl-C must not reach the new process.
                start_new_session=True,
            )
        start_daemon("everstep-store", self._watch, self._process)

    def _watch(self, process: subprocess.Popen[bytes]) -> None:
        code = process.wait()
        with self._lock:
            # If `end` has killed the process, there is nothing to report.
            if self._process is not process:
                return
            self._process = None
        # A process that was only prepared has served no worker.
        if self._groups_with_old_store:
            self._on_end(f"the workers' store exited: exit code {code}")

    def listen(self, group: str, host: str, port: int) -> socket.socket:
        """Return a listening socket for the group's store. Raises ConfigError if binding fails."""
        # Binding `host` itself does not always work, so these cases bind all interfaces:
        # - A host name. The machine may resolve its own name to a loopback address, which no other
        #   node can reach.
        # - An IP address with a fixed port, as from --master-addr and --master-port. It may be a
        #   public address that is on none of the machine's interfaces.
        # Any other IP address is bound as given, and so is a loopback host such as "localhost".
        is_ip_address = ":" in host or host.replace(".", "").isdigit()
        binds_as_given = is_loopback(host) or (is_ip_address and port == ANY_PORT)
        bind = host if binds_as_given else ALL_INTERFACES
        deadline = time.monotonic()
        if port and group in self._groups_with_old_store:
            deadline += PORT_RELEASE_TIMEOUT_S
        while True:
            try:
                return socket.create_server((bind, port), family=_family(host), backlog=BACKLOG)
            except OSError as error:
                if error.errno != errno.EADDRINUSE or time.monotonic() >= deadline:
                    # Python appends the address to the error, and our message has it already.
                    why = str(error.strerror).partition(" (while")[0]
                    raise ConfigError(
                        f"the workers' store cannot listen on {host} port {port}: {why}; use a "
                        "different --master-port, --master-addr or --local-addr"
                    ) from error
            time.sleep(BIND_RETRY_S)


def _family(host: str) -> socket.AddressFamily:
    return socket.AF_INET6 if is_ipv6(host) else socket.AF_INET


def serve() -> None:
    """Run the process that hosts the stores, until the agent closes the socket that is its stdin.

    Each message names a group and a host. A message that carries a listening socket opens a new
    store for the group. A message without a socket closes the group's store. The agent has bound
    the socket, so the address is known from the start, and connections wait until torch has loaded.
    """
    # A scheduler may signal every process of the job. The workers need their store while they save.
    for number in stop_signals():
        signal.signal(number, signal.SIG_IGN)
    # torch's type stubs do not export this name.
    from torch.distributed import TCPStore  # type: ignore[attr-defined]

    channel = socket.socket(fileno=os.dup(STDIN_FD))
    stores: dict[str, TCPStore] = {}
    while True:
        message, fds, _, _ = socket.recv_fds(channel, MESSAGE_BYTES_MAX, maxfds=1)
        if not message:
            # The agent has closed the socket. A normal exit would wait for the stores' threads.
            os.kill(os.getpid(), signal.SIGKILL)
        group, host = json.loads(message)
        # Dropping the last reference closes the group's old store.
        stores.pop(group, None)
        for fd in fds:
            port = socket.socket(fileno=os.dup(fd)).getsockname()[1]
            stores[group] = TCPStore(
                host, port, is_master=True, wait_for_workers=False, master_listen_fd=fd
            )


if __name__ == "__main__":
    serve()
