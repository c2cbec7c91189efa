"""Starts threads and timers that do not keep the process from exiting."""

import threading
from collections.abc import Callable


def start_daemon[*Args](
    name: str, function: Callable[[*Args], object], *args: *Args
) -> threading.Thread:
    thread = threading.Thread(target=function, args=args, name=name, daemon=True)
    thread.start()
    return thread


def call_later[*Args](
    delay_s: float, function: Callable[[*Args], object], *args: *Args
) -> threading.Timer:
    timer = threading.Timer(delay_s, function, args)
    timer.daemon = True
    timer.start()
    return timer
