"""Callers without the token, at every open port of a job that a test has started."""

import contextlib
import socket
import threading
import time

from everstep.net.call import Call, complete
from everstep.net.peer_auth import PeerCredentials
from tests.support.kit.job import Job, Running
from tests.support.proc import listening_ports

NOISE = (
    b"\xff" * 5000,
    b"GET / HTTP/1.1\r\n\r\n",
    b"\0",
    (1 << 31).to_bytes(8, "little"),
    (0).to_bytes(8, "little"),
)
PURPOSES = ("store", "votes", "recovery", "replica group")


class Strangers:
    """Until the block ends they call at every port of the lighthouse and of the members, again and again."""

    def __init__(self, job: Job, members: list[Running], idle_max: int) -> None:
        self.members = members
        self._lighthouse = int(job.address.rpartition(":")[2])
        self.let_in: list[str] = []
        self.calls = 0
        self._idle_max = idle_max
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, name="strangers")

    def __enter__(self) -> Strangers:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join(30.0)

    def _run(self) -> None:
        with contextlib.ExitStack() as stack:
            idle: list[socket.socket] = []
            while not self._is_over.wait(0.002):
                theirs = (listening_ports(member.process.pid or 0) for member in self.members)
                for port in sorted({self._lighthouse}.union(*theirs)):
                    with contextlib.suppress(OSError):
                        self._call_at(port)
                    with contextlib.suppress(OSError):
                        if len(idle) < self._idle_max:
                            idle.append(
                                stack.enter_context(
                                    socket.create_connection(("127.0.0.1", port), 1.0)
                                )
                            )
                        # the next byte of a hello that never ends
                        idle[self.calls % len(idle)].send(b"\1")

    def _call_at(self, port: int) -> None:
        self.calls += 1
        purpose = PURPOSES[self.calls % len(PURPOSES)]
        with socket.create_connection(("127.0.0.1", port), 1.0) as rude:
            rude.sendall(NOISE[self.calls % len(NOISE)])
        credentials = PeerCredentials(
            secret=(b"", b"another token")[self.calls % 2], purpose=purpose, about=b"1.1//"
        )
        complete(Call(("127.0.0.1", port), credentials), time.monotonic() + 0.05).close()
        self.let_in.append(f"{purpose} at port {port}")
