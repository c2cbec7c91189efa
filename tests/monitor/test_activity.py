"""A worker is busy if it, or any process that it has started, uses CPU time or I/O."""

import contextlib
import subprocess
import sys
import time

import pytest

from everstep.core.hangs.stalls import Activity
from everstep.monitor.activity import ActivityMeter
from tests.support.waiting import wait_until

WORKER = """
import os, select, socket, sys
if {is_child} and os.fork():
    os.wait()
    sys.exit()
os.setsid()
server = socket.create_server(("127.0.0.1", 0))
sender = socket.create_connection(server.getsockname())
receiver, _ = server.accept()
file = open(os.devnull, "wb", buffering=0)
print(flush=True)
while not select.select([sys.stdin], [], [], {pause_s})[0]:
    {work}
"""


@contextlib.contextmanager
def worker(work, *, pause_s=0.02, is_child=False):
    command = [sys.executable, "-c", WORKER.format(work=work, pause_s=pause_s, is_child=is_child)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        yield process.pid


def activity_of(pid, waiting=()):
    meter = ActivityMeter(0.5)
    wait_until(lambda: meter.measure([pid], time.monotonic(), waiting) is not None)
    return meter.measure([pid], time.monotonic(), waiting)


@pytest.mark.parametrize(
    ("work", "expected"),
    [
        ("pass", Activity.IDLE),
        ("sum(range(10**6))", Activity.BUSY),
        ("file.write(bytes(30_000))", Activity.BUSY),
        ("receiver.recv(sender.send(bytes(30_000)))", Activity.BUSY),
        ("receiver.recv(sender.send(bytes(100)))", Activity.IDLE),
    ],
)
def test_the_work_of_a_child_with_its_own_session_counts(work, expected):
    with worker(work, is_child=True) as pid:
        assert activity_of(pid) is expected


def test_a_rank_that_spins_while_it_waits_for_others_is_idle():
    with worker("pass", pause_s=0) as pid:
        assert activity_of(pid, waiting=[pid]) is Activity.IDLE


@pytest.mark.parametrize(("size", "expected"), [(200_000, Activity.IDLE), (10**7, Activity.BUSY)])
def test_a_short_burst_does_not_end_a_long_idle_time(size, expected):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as process:
        meter = ActivityMeter(1.0)
        for now in (0.0, 20.0):
            meter.measure([process.pid], now)
        process.stdin.write(bytes(size))
        assert meter.measure([process.pid], 21.0) is expected


def test_a_process_that_cannot_be_seen_is_not_idle():
    with worker("pass") as pid:
        pass
    assert activity_of(pid) is Activity.UNKNOWN
