"""A real etcd of several members, each of which a test may kill, stop and start again."""

import json
import socket
import urllib.request
from pathlib import Path
from typing import Any

from tests.support.processes import Spawned, Spawner
from tests.support.waiting import wait_until

RUN = "import os, sys; os.execvp('etcd', ['etcd', *sys.argv[1:]])"
READY_S = 30.0


def free_ports(count: int) -> list[int]:
    """That nobody listens on just now."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports: list[int] = [sock.getsockname()[1] for sock in sockets]
    for sock in sockets:
        sock.close()
    return ports


class EtcdCluster:
    """`members` are its processes; `state(name)` is a place in it for a lighthouse's --state."""

    def __init__(self, spawn: Spawner, folder: Path, size: int = 3) -> None:
        self._spawn = spawn
        self._folder = folder
        ports = free_ports(2 * size)
        self._clients, self._peers = ports[:size], ports[size:]
        self.members = [self._start(n) for n in range(size)]
        wait_until(lambda: self.leader is not None, READY_S, what="etcd elects a leader")

    def state(self, name: str) -> str:
        return f"etcd://{','.join(f'127.0.0.1:{port}' for port in self._clients)}/{name}"

    @property
    def leader(self) -> int | None:
        """The number of the member that leads the others."""
        for number, port in enumerate(self._clients):
            status = self._ask(port, "maintenance/status")
            if status.get("leader") and status["leader"] == status["header"]["member_id"]:
                return number
        return None

    def restart(self, number: int) -> None:
        self.members[number] = self._start(number)

    def _start(self, number: int) -> Spawned:
        client, peer = (
            f"http://127.0.0.1:{ports[number]}" for ports in (self._clients, self._peers)
        )
        everyone = ",".join(f"m{n}=http://127.0.0.1:{port}" for n, port in enumerate(self._peers))
        options = {
            "name": f"m{number}",
            "data-dir": self._folder / f"m{number}",
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": everyone,
        }
        return self._spawn(
            ["-c", RUN, *(f"--{name}={value}" for name, value in options.items())],
            until_teardown=True,
        )

    def _ask(self, port: int, method: str) -> dict[str, Any]:
        try:
            with urllib.request.urlopen(
                f"http://127.0.0.1:{port}/v3/{method}", b"{}", timeout=1.0
            ) as response:
                answer: dict[str, Any] = json.load(response)
                return answer
        except OSError:
            return {}
