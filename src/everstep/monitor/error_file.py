"""Writes the exception that ends a script to the file that torch's `@record` uses.

The file is written before the script cleans up. The agent (`everstep run`) that started the process
reads it (launcher/workers/report.py). Nothing is written unless a launcher has set
TORCHELASTIC_ERROR_FILE. Every worker imports this module, so its slower imports are inside the
functions.
"""

import contextlib
import os
import sys
import time
from types import TracebackType
from typing import NoReturn

from everstep.settings.worker_environment import error_path

# A longer message or traceback is cut in the middle, so that the agent can read the file.
TEXT_CHARS_MAX = 200_000
# These modules raise the errors of the script's dataset again, if that runs in another process.
_LOADERS = ("torch.utils.data.", "torchdata.")


def write_error(error: BaseException | None, trace: TracebackType | None) -> None:
    """Write the exception that ends the script.

    This may be called again, with more of the traceback or for a later exception.

    The agent compares the mtimes of the ranks' files, and takes the rank that failed first for the
    root cause. So a second call for the same exception keeps the mtime of the first call.
    """
    path = error_path()
    if error is None or not path or isinstance(error, KeyboardInterrupt) or not is_failure(error):
        return
    # The script's children inherit the path, but must not write the file. The agent starts each
    # worker in a new POSIX process group, so only the worker itself has the group's id as its pid.
    is_worker = os.getpid() == os.getpgrp()
    if not is_worker:
        return
    import traceback

    # The time is stored on the exception, so that a later call for it finds the same time.
    raised_at_ns = vars(error).setdefault("_everstep_raised_at", time.time_ns())
    stack = "".join(traceback.format_exception(type(error), error, shown_frames(error, trace)))
    reported = error
    # "SystemExit: 2" says little, so look for the reason: argparse's message, or the exception that
    # the script was handling when it called `sys.exit`.
    if isinstance(error, SystemExit) and isinstance(error.code, int):
        stack_of_exit = "".join(traceback.format_exception(type(error), error, trace, chain=False))
        if message := _argparse_message(trace):
            stack = stack_of_exit.replace(f"SystemExit: {error.code}", message)
        elif error.__context__ is not None:
            reported = error.__context__
            reason = "".join(traceback.format_exception(reported))
            stack = f"{stack_of_exit}\nThe exit was caused by:\n{reason}"
        elif os.path.exists(path):
            # Keep the exception that was written before, which is more informative.
            return
    _write_file(path, reported, stack, raised_at_ns)


def exit_at_once(error: BaseException, code: int) -> NoReturn:
    """End the process for this exception, where raising it would not set the exit code."""
    write_error(error, trace=None)
    for stream in (sys.stdout, sys.stderr):
        # The script may have closed or replaced it.
        with contextlib.suppress(OSError, ValueError, AttributeError):
            stream.flush()
    os._exit(code)


def shown_frames(error: BaseException, trace: TracebackType | None) -> TracebackType | None:
    """Return the part of the traceback that helps the user.

    Everstep's own frames are omitted up to the last frame of the script or of a data loader, since
    they have only called that code. The later ones stay, since the error may be ours. A ConfigError
    says what to change in the script, so it has none of them.
    """
    from everstep.core.hangs.stacks import is_library
    from everstep.errors import ConfigError

    entries: list[TracebackType] = []
    while trace is not None:
        is_of_script = not is_library(trace.tb_frame.f_code.co_filename)
        entries.append(trace)
        if is_of_script or _module_of(trace).startswith(_LOADERS) or isinstance(error, ConfigError):
            entries = [it for it in entries if not _module_of(it).startswith("everstep.")]
        trace = trace.tb_next
    shown = None
    for entry in reversed(entries):
        shown = TracebackType(shown, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return shown


def _module_of(trace: TracebackType) -> str:
    return str(trace.tb_frame.f_globals.get("__name__"))


def _write_file(path: str, error: BaseException, stack: str, raised_at_ns: int) -> None:
    """Replace the file atomically, in torch's format."""
    import json

    from everstep.core.error_kinds import classify_error
    from everstep.errors import ConfigError, needs_correction

    extra = {
        "py_callstack": shortened(stack),
        "timestamp": str(raised_at_ns // 10**9),
        # These keys are ours, and torch ignores them.
        "everstep_kind": classify_error(error).name,
        "everstep_is_config_error": isinstance(error, ConfigError),
        "everstep_needs_correction": needs_correction(error),
        "everstep_is_exit": type(error) is SystemExit,
    }
    content = {
        "message": {"message": shortened(f"{type(error).__name__}: {error}"), "extraInfo": extra}
    }
    new_path = f"{path}.new"
    # The disk may be full. The traceback is on stderr, too.
    with contextlib.suppress(OSError):
        with open(new_path, "w", encoding="utf-8") as file:
            json.dump(content, file)
        os.utime(new_path, ns=(raised_at_ns, raised_at_ns))
        os.replace(new_path, path)


def shortened(text: str, chars_max: int = TEXT_CHARS_MAX) -> str:
    """Cut a long text in the middle: its start has the problem, and its end the remedy."""
    half = chars_max // 2
    return text if len(text) <= chars_max else f"{text[:half]} … {text[-half:]}"


class Hang(Exception):
    """The reason for ending a process whose main thread was stuck.

    This exception is never raised. `write_hang` only writes it to the error file.
    """


def write_hang(why: str) -> None:
    """Write the main thread's current stack, as if the script had raised an exception there.

    A thread other than the main thread calls this, just before it ends the process.
    """
    import threading

    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    # Build a traceback from the stack. Each caller is put in front, so the outermost comes first.
    trace = None
    while frame is not None:
        trace = TracebackType(trace, frame, max(0, frame.f_lasti), frame.f_lineno or 0)
        frame = frame.f_back
    write_error(Hang(why), trace)


def forget_error() -> None:
    """Remove the file, since the script has caught the exception and continues."""
    with contextlib.suppress(OSError):
        os.unlink(error_path())


def handled_error() -> BaseException | None:
    """Return the exception that the main thread is handling in an `except` or a `finally`.

    Any thread may call this.
    """
    import threading

    return sys._current_exceptions().get(threading.main_thread().ident or 0)


def _argparse_message(trace: TracebackType | None) -> str:
    """Return argparse's error message if argparse raised the SystemExit of `trace`, or else "".

    The exception has only the exit code. The text is a local variable of the innermost frame.
    """
    if trace is None:
        return ""
    while trace.tb_next is not None:
        trace = trace.tb_next
    frame = trace.tb_frame
    if frame.f_globals.get("__name__") != "argparse":
        return ""
    return str(frame.f_locals.get("message") or "")


def is_failure(error: BaseException) -> bool:
    """Return whether this exception ends a process with a non-zero exit code."""
    return not isinstance(error, SystemExit) or error.code not in (None, 0)
