"""Classifies a worker's failure for the rules of in-memory checkpoints (core/memory/).

The agent records how each attempt has failed. The next attempt uses that to decide whether the
checkpoint itself may be the cause, and whether to resume from it.
"""

import signal

from everstep.core.error_kinds import ErrorKind, has_child_died, has_kernel_failed, is_outage
from everstep.core.memory.history import (
    FailureKind,
    ScriptLocation,
    WorkerFailure,
    kind_of_exception,
)
from everstep.launcher.workers.report import CODES_OF_SIGNALS, Failure, Raised


def classify(failure: Failure, place: ScriptLocation, *, writes_errors: bool) -> WorkerFailure:
    """Describe the failure of a worker that had come to `place` in its script.

    `writes_errors` is False under `--no-python`, where a worker writes no file about its exception.
    An unexplained exit code is then taken for an exception.
    """
    return WorkerFailure(
        kind=_kind_of(failure, writes_errors=writes_errors),
        place=place,
        rank=failure.rank,
        # From WRONG_VALUE on, the kinds suggest a bug or a full GPU, rather than an outage.
        is_permanent=failure.raised is not None and failure.raised.kind >= ErrorKind.WRONG_VALUE,
        cause=f"rank {failure.rank}: {failure.cause}",
        error=_error_of(failure.raised),
        is_outage=failure.raised is not None and is_outage(failure.raised.stack),
        may_be_innocent=failure.is_caused_by_peer or _is_unexplained_kill(failure),
        has_child_died=failure.raised is not None and has_child_died(failure.raised.stack),
    )


def may_lack_host_memory(failure: Failure) -> bool:
    """Return whether the worker, or a child of it, has ended as the OOM killer would end it."""
    # In both cases the agent has ended the worker. `detail` is its reason for a kill.
    if failure.was_asked_to_end or failure.detail:
        return False
    if failure.raised is not None:
        return has_child_died(failure.raised.stack)
    return _signal_of(failure) == signal.SIGKILL


def _error_of(raised: Raised | None) -> str:
    if raised is None:
        return ""
    return "a CUDA error" if has_kernel_failed(raised.stack) else raised.type_and_line


def _is_unexplained_kill(failure: Failure) -> bool:
    """Return whether neither the agent nor the OOM killer is known to have sent a SIGKILL."""
    is_explained = bool(failure.detail) or failure.status.is_oom_killed
    return _signal_of(failure) == signal.SIGKILL and not is_explained


def _signal_of(failure: Failure) -> int | None:
    """Return the signal that has ended the worker. A shell reports signal N as code 128 + N."""
    code = failure.status.code
    if code is not None and code in CODES_OF_SIGNALS:
        return CODES_OF_SIGNALS.index(code) + 1
    return failure.status.signal


def _kind_of(failure: Failure, *, writes_errors: bool) -> FailureKind:
    if failure.was_asked_to_end:
        return FailureKind.NONE
    # A failure has a detail if the agent has killed the worker, as it does after a hang.
    if failure.detail:
        return FailureKind.KILLED
    number = _signal_of(failure)
    if number in (signal.SIGTERM, signal.SIGINT):
        return FailureKind.EXTERNAL
    if failure.raised is not None and failure.status.code not in CODES_OF_SIGNALS:
        return kind_of_exception(failure.raised.stack)
    # NCCL's watchdog aborts a rank whose collective has failed.
    if failure.is_caused_by_peer or number == signal.SIGABRT:
        return FailureKind.COMMUNICATION
    return FailureKind.KILLED if number or writes_errors else FailureKind.RAISED
