"""Strangers at every open port of a job of real processes, which trains, loses a group and takes it back meanwhile."""

import contextlib
import socket
import statistics
import threading
import time
from pathlib import Path

import pytest

from everstep.net.call import Call, complete
from everstep.net.gate import PENDING_MAX
from everstep.net.peer_auth import Badge
from tests.kit.job import Job, Running, assert_nothing_lost, assert_same_bits
from tests.support.proc import listening_ports, open_descriptors, resident_bytes

NOISE = (
    b"\xff" * 5000,
    b"GET / HTTP/1.1\r\n\r\n",
    b"\0",
    (1 << 31).to_bytes(8, "little"),
    (0).to_bytes(8, "little"),
)
PURPOSES = ("store", "votes", "recovery", "replica group")
MEMORY_GROWTH_MAX = 64 << 20
DESCRIPTORS_GROWTH_MAX = 4 * PENDING_MAX  # for each kind of port: the script can still open files
GOES_ON_WITHIN_S = 10.0
# on a machine that does other things, too; the strangers need a processor themselves
SLOWER_MAX = 1.5


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    path = tmp_path / "token"
    path.write_text("a token of this test's own")
    path.chmod(0o600)
    return path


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

    def __enter__(self) -> "Strangers":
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
        badge = Badge(
            secret=(b"", b"another token")[self.calls % 2], purpose=purpose, about=b"1.1//"
        )
        complete(Call(("127.0.0.1", port), badge), time.monotonic() + 0.05).close()
        self.let_in.append(f"{purpose} at port {port}")


def besiege(token_file: Path, *, idle_max: int, rounds: int) -> None:
    with Job(3, token_file=token_file) as job:
        job.start_all()
        job.until_steps(list(job.running.values()), 10)
        survivors = [job.running[0], job.running[2]]
        before = [held_by(m) for m in survivors]
        with Strangers(job, list(job.running.values()), idle_max) as strangers:
            for _ in range(rounds):
                victim = job.running[1]
                job.until_steps(survivors, survivors[0].step + 10)
                assert victim.process.pid is not None
                victim.process.kill()
                killed_at = time.monotonic()
                job.until_gone(victim)
                job.until(
                    lambda: all(m.participants == 2 for m in survivors), "they go on without it"
                )
                assert time.monotonic() - killed_at < GOES_ON_WITHIN_S
                job.start(1)
                job.until(lambda: all(m.participants == 3 for m in survivors), "it comes back")
                strangers.members = list(job.running.values())
            job.until(lambda: strangers.calls > 10, "the strangers have called")
            after = [held_by(m) for m in survivors]
        job.stop(list(job.running.values()))
        assert not strangers.let_in
        for (memory, descriptors), (memory_before, descriptors_before) in zip(
            after, before, strict=True
        ):
            assert memory - memory_before < MEMORY_GROWTH_MAX
            assert descriptors - descriptors_before < DESCRIPTORS_GROWTH_MAX
        assert_nothing_lost(survivors)
        assert_same_bits(list(job.running.values()))


def held_by(member: Running) -> tuple[int, int]:
    """Its memory in bytes, and its open descriptors."""
    pid = member.process.pid or 0
    return resident_bytes(pid), open_descriptors(pid)


def test_strangers_at_every_port_neither_get_in_nor_hold_up_a_regrouping(token_file: Path) -> None:
    besiege(token_file, idle_max=200, rounds=1)


@pytest.mark.soak
def test_two_thousand_silent_connections_and_a_port_scan_do_not_disturb_a_job(
    token_file: Path,
) -> None:
    besiege(token_file, idle_max=2000, rounds=10)


@pytest.mark.soak
def test_steps_take_no_longer_while_strangers_call_at_every_port(token_file: Path) -> None:
    with Job(3, token_file=token_file) as job:
        job.start_all()
        members = list(job.running.values())
        job.until_steps(members, 50)
        alone, besieged = [], []
        for _ in range(5):
            alone.append(seconds_a_step(job, members))
            with Strangers(job, members, idle_max=2000):
                besieged.append(seconds_a_step(job, members))
        job.stop(members)
    assert statistics.median(besieged) < SLOWER_MAX * statistics.median(alone), (alone, besieged)


def seconds_a_step(job: Job, members: list[Running]) -> float:
    began_at, first = time.monotonic(), members[0].step
    job.until_steps(members, first + 300)
    return (time.monotonic() - began_at) / (members[0].step - first)
