"""Tells people why an attempt of a restartable function has failed, and that it is called again.

restartable.py uses this. `Begin` is the message that announces an attempt
(core/restarts/attempt_coordinator.py). `Begin.culprit` is the rank whose failure has ended the
previous attempt.
"""

import logging
import time
import traceback
from types import TracebackType

from everstep.core.hangs.stacks import OURS, own_line
from everstep.core.restarts.attempt_coordinator import WHY_CHARS_MAX, Begin

_log = logging.getLogger("everstep.restartable")


def describe_failure(error: BaseException) -> str:
    """Return the error's type, its text and the script's line, for the other ranks."""
    frames = reversed(traceback.extract_tb(error.__traceback__))
    where = own_line([(frame.filename, str(frame.lineno)) for frame in frames])
    text = f"{type(error).__name__}: {error}"[:WHY_CHARS_MAX]
    return f"{text} at {where}" if where else text


def cause_of_restart(begin: Begin, size: int) -> str:
    """Return what has ended the last attempt. The culprit is named if there are several ranks."""
    return f"rank {begin.culprit}: {begin.why}" if size > 1 else begin.why


def log_restart(begin: Begin, *, rank: int, size: int, limit: int | None, ended_at: float) -> None:
    """Log that another attempt begins. One rank logs a warning, and the others only inform.

    `rank` and `size` are those that the process was started with. `limit` is `max_restarts`.
    `ended_at` is when the last attempt ended, on the monotonic clock.
    """
    logs_for_all = rank == begin.ranks[0]
    _log.log(
        logging.WARNING if logs_for_all else logging.INFO,
        "restart %d%s after %.0f ms%s; %s",
        begin.number,
        "" if limit is None else f" of {limit}",
        (time.monotonic() - ended_at) * 1e3,
        f", on {len(begin.ranks)} of {size} ranks" if size > 1 else "",
        cause_of_restart(begin, size),
    )


def log_failure(level: int, attempt_number: int, error: BaseException | None) -> None:
    """Log what this rank's function has raised, if anything, with the script's traceback."""
    if error is not None:
        exc_info = (type(error), error, _scripts_traceback(error))
        _log.log(level, "attempt %d failed here", attempt_number, exc_info=exc_info)


def _scripts_traceback(error: BaseException) -> TracebackType | None:
    """Return the error's traceback without Everstep's frames above the script's function."""
    trace = error.__traceback__
    while (
        trace is not None
        and trace.tb_next is not None
        and trace.tb_frame.f_code.co_filename.startswith(OURS)
    ):
        trace = trace.tb_next
    return trace
