"""Runs tests with real processes, and the simulator in the time that they spend waiting.

Those tests wait for about a fifth of their time, but a third worker would make them late. The
simulator's time is virtual, so it can run at the lowest priority, and costs hardly any time of its
own. `make test` runs this module, and `make soak` uses it (soak.py).
"""

import contextlib
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, NamedTuple

LOWEST_PRIORITY = 19
PYTEST = ("pytest", "-n", "2", "--dist", "worksteal")
# For soak tests, and for those that get little time at the lowest priority.
NO_TIME_LIMIT = ("-o", "faulthandler_timeout=0")


class Pass(NamedTuple):
    """A Python module with its arguments, and the variables to set for it."""

    name: str
    command: Sequence[str]
    environment: Mapping[str, str]


def run(tests: Sequence[str], simulator: Sequence[str], then: Sequence[Pass] = ()) -> int:
    """Run two Python modules with their arguments, and return 0 if everything has passed.

    The passes in `then` follow `tests`, one after the other. The simulator's output is printed
    last. Whatever runs is ended when this process is interrupted.
    """
    for number in (signal.SIGTERM, signal.SIGHUP):
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda number, _: sys.exit(128 + number))
    # A shell's background job ignores SIGINT, and would hand that on to the two modules.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    began_at = time.monotonic()
    try:
        with tempfile.TemporaryFile() as log, _started(simulator, output=log) as background:
            _lower_priority(background.pid)
            tests_status = 0
            for name, command, environment in (Pass("the tests", tests, {}), *then):
                with _started(command, environment=environment) as foreground:
                    status = foreground.wait()
                _say_end(name, status, began_at)
                tests_status = tests_status or status
            simulator_status = background.wait()
            log.seek(0)
            sys.stdout.write(log.read().decode(errors="replace"))
            _say_end("the simulator", simulator_status, began_at)
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    return tests_status or simulator_status


@contextlib.contextmanager
def _started(
    command: Sequence[str],
    output: IO[bytes] | None = None,
    environment: Mapping[str, str] | None = None,
) -> Iterator[subprocess.Popen[bytes]]:
    """Start a module in a session of its own. Ctrl-C does not reach it, so it is passed on here."""
    # `nohup` is meant for this process, not for the tests.
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)
    process = subprocess.Popen(
        [sys.executable, "-m", *command],
        stdout=output,
        stderr=output,
        env={**os.environ, **(environment or {})},
        start_new_session=True,
    )
    signal.signal(signal.SIGHUP, before)
    try:
        yield process
    finally:
        if process.poll() is None:
            os.killpg(process.pid, signal.SIGINT)
        process.wait()


def _lower_priority(session: int) -> None:
    os.setpriority(os.PRIO_PGRP, session, LOWEST_PRIORITY)
    # Many kernels share the time among sessions first, whatever the priority of their processes.
    with contextlib.suppress(OSError):
        Path(f"/proc/{session}/autogroup").write_text(str(LOWEST_PRIORITY))


def _say_end(what: str, status: int, began_at: float) -> None:
    minutes = (time.monotonic() - began_at) / 60
    sys.stdout.write(f"== {what} ended with status {status} after {minutes:.1f} min\n")
    sys.stdout.flush()


if __name__ == "__main__":
    raise SystemExit(
        run(
            tests=(*PYTEST, "--ignore", "tests/simulator"),
            simulator=(*PYTEST, *NO_TIME_LIMIT, "tests/simulator"),
        )
    )
