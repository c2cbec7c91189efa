"""Writes the exception that ended a script to the file that torch's `@record` uses, before the script cleans up.

The agent that started the process reads it (launcher/report.py). Without an agent nothing is written. It imports next
to nothing, since every worker needs it.
"""

import contextlib
import os
import time
from types import TracebackType

from everstep.settings.worker_environment import error_path


def write_error(error: BaseException | None, trace: TracebackType | None) -> None:
    """Write the exception that ends the script. Call it again with more of its traceback, or for a later exception.

    The file's time stays that of the first call for an exception: the first rank that failed is the root cause.
    """
    path = error_path()
    if error is None or not path or isinstance(error, KeyboardInterrupt) or not is_failure(error):
        return
    if os.getpid() != os.getpgrp():  # a child of the script: a worker leads its process group
        return
    import json
    import traceback

    raised_at = vars(error).setdefault("_everstep_raised_at", time.time_ns())
    stack = "".join(traceback.format_exception(type(error), error, trace))
    # what the script exits for says more
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        exit_only = "".join(traceback.format_exception(type(error), error, trace, chain=False))
        if said := _said_by_argparse(trace):
            stack = exit_only.replace(f"SystemExit: {error.code}", said)
        elif error.__context__ is not None:
            error = error.__context__
            stack = f"{exit_only}\nIt exits because of this:\n{''.join(traceback.format_exception(error))}"
        elif os.path.exists(path):
            return
    extra = {"py_callstack": stack, "timestamp": str(raised_at // 10**9)}
    content = {"message": {"message": f"{type(error).__name__}: {error}", "extraInfo": extra}}
    with contextlib.suppress(OSError):  # a full disk; the traceback is on stderr, too
        with open(f"{path}.new", "w", encoding="utf-8") as file:
            json.dump(content, file)
        os.utime(f"{path}.new", ns=(raised_at, raised_at))
        os.replace(f"{path}.new", path)


class Hang(Exception):
    """Why a process was ended whose main thread stood still. Nobody raises it: it is written as if that thread had."""


def write_hang(why: str) -> None:
    """Write where the main thread stands, as if the script ended there. Another thread, before it ends the process."""
    import sys
    import threading

    frame, trace = sys._current_frames().get(threading.main_thread().ident or 0), None
    while frame is not None:
        trace = TracebackType(trace, frame, max(0, frame.f_lasti), frame.f_lineno or 0)
        frame = frame.f_back
    write_error(Hang(why), trace)


def forget_error() -> None:
    """The script has caught the exception and goes on."""
    with contextlib.suppress(OSError):
        os.unlink(error_path())


def handled_error() -> BaseException | None:
    """The exception that the main thread is handling in an `except` or `finally`. Any thread."""
    import sys
    import threading

    found = sys._current_exceptions().get(threading.main_thread().ident or 0)
    return found[1] if isinstance(found, tuple) else found  # before Python 3.12: as sys.exc_info()


def _said_by_argparse(trace: TracebackType | None) -> str:
    """argparse prints an error and raises a bare SystemExit(2). This finds the printed text."""
    while trace is not None and trace.tb_next is not None:
        trace = trace.tb_next
    is_argparse = trace is not None and trace.tb_frame.f_globals.get("__name__") == "argparse"
    return (
        str(trace.tb_frame.f_locals.get("message") or "")
        if trace is not None and is_argparse
        else ""
    )


def is_failure(error: BaseException) -> bool:
    """Whether a process that ends with this exception has another exit code than 0."""
    return not isinstance(error, SystemExit) or error.code not in (None, 0)
