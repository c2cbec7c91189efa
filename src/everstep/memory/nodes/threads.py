"""Starts the background threads of in-memory checkpoints, and ends them before Python does.

They are daemons, so that they cannot keep a failed worker alive. But Python ends a daemon thread
wherever it next asks for the GIL. If that is within torch's C++ code, the process aborts with
"terminate called without an active exception", although its script has finished.
"""

import atexit
import os
import threading
import time
from collections.abc import Callable

# An exiting worker waits this long for all threads. Only one that copies or hashes a large part
# takes longer, and that work is outside torch.
EXIT_TIMEOUT_S = 2.0

# Each running thread, with the function that makes it end.
_running: dict[threading.Thread, Callable[[], None]] = {}


def start_thread(
    name: str, run: Callable[[], None], *, interrupt: Callable[[], None] = lambda: None
) -> threading.Thread:
    """Call `run` on a new thread. If that is still running at the exit, call `interrupt`."""

    def run_while_listed() -> None:
        _running[thread] = interrupt
        try:
            run()
        finally:
            _running.pop(thread, None)

    thread = threading.Thread(target=run_while_listed, name=name, daemon=True)
    thread.start()
    return thread


@atexit.register
def _end_threads() -> None:
    running = _running.copy()
    for interrupt in running.values():
        interrupt()
    deadline = time.monotonic() + EXIT_TIMEOUT_S
    for thread in running:
        thread.join(max(0.0, deadline - time.monotonic()))


# A forked child has none of the threads, and must not close its parent's connections.
os.register_at_fork(after_in_child=_running.clear)
