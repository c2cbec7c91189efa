"""A process that is asked to leave, or told to end, does so though nobody reads its stderr."""

import os
import signal
import subprocess
import sys

import pytest

from everstep.exit_codes import ExitCode

LIMIT_S = 60.0

ASKED = """
import os, signal
from everstep.replica_groups.engine.member.drain_on_sigterm import DrainOnSigterm
DrainOnSigterm(lambda: os.write(1, b"asked")).install()
os.close(2)
os.kill(os.getpid(), signal.SIGTERM)
os.write(1, b" and continues")
"""

HANDLES_IT_LATER = """
import os, signal
from everstep.replica_groups.engine.member.drain_on_sigterm import DrainOnSigterm
drain = DrainOnSigterm(print)
drain.install()
signal.signal(signal.SIGTERM, lambda *_: os.write(1, b"its own"))
drain.remove()
signal.raise_signal(signal.SIGTERM)
"""

PUTS_OURS_BACK = """
import signal
from everstep.replica_groups.engine.member.drain_on_sigterm import DrainOnSigterm
drain = DrainOnSigterm(print)
drain.install()
ours = signal.getsignal(signal.SIGTERM)
drain.remove()
signal.signal(signal.SIGTERM, ours)
signal.raise_signal(signal.SIGTERM)
"""

STUCK = """
from everstep.replica_groups.engine.member.stuck_exit import end_stuck_script
end_stuck_script("of " + "x" * 200_000)
"""


@pytest.mark.soak
def test_sigterm_asks_to_leave_though_stderr_is_closed() -> None:
    asked = subprocess.run(
        [sys.executable, "-c", ASKED], stdout=subprocess.PIPE, timeout=LIMIT_S, check=True
    )
    assert asked.stdout == b"asked and continues"


@pytest.mark.soak
def test_a_handler_that_the_script_has_installed_since_is_not_removed_with_ours() -> None:
    command = [sys.executable, "-c", HANDLES_IT_LATER]
    assert subprocess.check_output(command, timeout=LIMIT_S) == b"its own"


@pytest.mark.soak
def test_sigterm_ends_the_process_though_a_library_has_put_our_removed_handler_back() -> None:
    ended = subprocess.run([sys.executable, "-c", PUTS_OURS_BACK], timeout=LIMIT_S, check=False)
    assert ended.returncode == -signal.SIGTERM


@pytest.mark.soak
def test_a_stuck_process_ends_though_nobody_reads_its_stderr() -> None:
    reading, writing = os.pipe()
    try:
        ended = subprocess.run(
            [sys.executable, "-c", STUCK], stderr=writing, timeout=LIMIT_S, check=False
        )
    finally:
        os.close(reading)
        os.close(writing)
    assert ended.returncode == ExitCode.STUCK
