"""Tells people why workers failed: each cause in one line, and torchrun's table of failures.

The *root cause* is the earliest failure, preferably of a worker that the agent had not asked to
end. The time of an exception is when the worker wrote its error file (monitor/error_file.py, or
torch's `@record`). The time of any other death is when the agent saw it.
"""

import contextlib
import dataclasses
import datetime
import itertools
import json
import os
import re
import shutil
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from everstep.core.error_kinds import ErrorKind, classify_error
from everstep.core.hangs.stacks import own_line
from everstep.core.restarts.restart_events import ScriptError
from everstep.core.restarts.script_note import ScriptNote
from everstep.exit_codes import ExitCode
from everstep.launcher.workers.death_watch import ExitStatus
from everstep.launcher.workers.output_stream import LAST_WORDS_CHARS_MAX
from everstep.launcher.workers.worker_logs import WorkerFiles
from everstep.monitor.error_file import shortened

# torch's `@record` writes an exception's message twice, and in full.
ERROR_BYTES_MAX = 64 << 20
LINE_CHARS_MAX = 2000
CAUSE_CHARS_MAX = 600
NOT_AVAILABLE = "<N/A>"
TABLE_WIDTH = 60
FRAME = re.compile(r'^[ |]*File "(?P<file>.+)", line (?P<line>\d+).*\n', re.MULTILINE)
TRACEBACK_HEADING = re.compile(r"Traceback \(most recent call last\):.*")
# torch's message begins with these words when it re-raises the exception of a DataLoader's worker.
DATALOADER_RERAISE = re.compile(r"\W*Caught \w+ in ")
# This matches the module before the name of an exception, as in "json.decoder.JSONDecodeError".
MODULE_PREFIX = re.compile(r"^(\w+\.)+(?=[A-Z]\w*(:|$))")
# A script exits with this code if it does not understand its command line. So does an interpreter
# that cannot find its script.
CODE_USAGE = 2
# A shell, or a script's signal handler, exits with one of these codes after a signal.
CODES_OF_SIGNALS = range(129, 193)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Raised:
    """An exception that has ended a script."""

    # This is one line, such as "ValueError: bad record, train.py:48". It is for people.
    cause: str
    # This is the same without the exception's message, which may differ each time.
    type_and_line: str
    kind: ErrorKind
    # A ConfigError's message is a paragraph with a remedy, which the table need not repeat.
    is_config_error: bool = False
    # This is the same as in ScriptError.
    needs_correction: bool = False
    # The script has called `sys.exit` while it was handling no exception.
    is_exit: bool = False
    stack: str
    at: float  # seconds since the epoch


@dataclasses.dataclass(frozen=True, kw_only=True)
class Failure:
    """Describes a worker that has ended badly, or is about to."""

    group: str
    rank: int
    local_rank: int
    # It is 0 for a worker that could not be started.
    pid: int = 0
    status: ExitStatus = dataclasses.field(default_factory=ExitStatus)
    # When the agent saw the process end, in seconds since the epoch. See also `began_at`.
    at: float
    raised: Raised | None = None
    files: WorkerFiles = dataclasses.field(default_factory=WorkerFiles)
    # Why the worker could not be started, or why the agent ended it. It is "" in all other cases.
    detail: str = ""
    # The agent had sent the worker a signal before the worker failed.
    was_asked_to_end: bool = False
    # The worker has only waited for another rank, or has lost its connection to one.
    is_caused_by_peer: bool = False
    # If a collective has timed out, this says which rank was missing.
    diagnosis: str = ""

    @property
    def began_at(self) -> float:
        """The time of the failure: when the worker raised, or else when its process ended."""
        return min(self.at, self.raised.at) if self.raised is not None else self.at

    @property
    def cause(self) -> str:
        """The cause of the failure, in one line."""
        if self.diagnosis:
            return f"{self.detail or 'a collective timed out'}: {self.diagnosis}"
        if self.raised is not None:
            return self.raised.cause
        return self.detail or self.status.describe()

    @property
    def is_deliberate(self) -> bool:
        """Whether the script has chosen to exit with this code."""
        code = self.status.code
        if not code or self.was_asked_to_end or self.detail or code in CODES_OF_SIGNALS:
            return False
        if code == CODE_USAGE or code not in list(ExitCode):
            return True
        # Python exits with 1 after any exception, and so do wrappers such as Hydra that catch it.
        return self.raised is not None and self.raised.is_exit

    def as_script_error(self, note: ScriptNote) -> ScriptError | None:
        """Return what the restart policy is told of the exception, or None if there was none."""
        if self.status.code == CODE_USAGE:
            kind = ErrorKind.CANNOT_START
        elif self.raised is not None:
            kind = self.raised.kind
        else:
            return None
        where = self.raised.type_and_line if self.raised is not None else self.cause
        return ScriptError(
            kind=kind,
            type_and_line=where,
            rank=self.rank,
            note=note,
            needs_correction=self.raised is not None and self.raised.needs_correction,
        )


def first_failure(failures: Sequence[Failure]) -> Failure:
    """Return the likely root cause: the earliest failure.

    A worker that the agent had asked to end has probably failed because of that. So it is chosen
    only if there is no other.
    """
    return min(failures, key=lambda failure: (failure.was_asked_to_end, failure.began_at))


def last_words(failure: Failure) -> str:
    """Return the end of the worker's traceback or, if it has none, the end of its output."""
    if failure.raised is not None:
        return failure.raised.stack.strip()[-LAST_WORDS_CHARS_MAX:]
    return failure.files.last_words()


def log_tail(path: str) -> str:
    """Return the end of a file, or "" if it is unreadable or is no regular file."""
    with contextlib.suppress(OSError):
        if not os.path.isfile(path):
            return ""
        with open(path, "rb") as file:
            size = os.fstat(file.fileno()).st_size
            file.seek(-min(LAST_WORDS_CHARS_MAX, size), os.SEEK_END)
            return file.read().decode(errors="replace").strip()
    return ""


def read_error(path: str) -> Raised | None:
    """Return the exception in a worker's error file, or None if that is missing or malformed."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            at = os.fstat(file.fileno()).st_mtime
            content: Any = json.loads(file.read(ERROR_BYTES_MAX))
        # In torch's format this entry is either a string, or a table such as
        # {"message": "ValueError: bad record", "extraInfo": {"py_callstack": "Traceback ..."}}.
        entry = content["message"]
        if isinstance(entry, dict):
            type_and_text = entry.get("message")
            exception_text = str(type_and_text).partition(": ")[2]
            extra = entry.get("extraInfo")
            if not isinstance(extra, dict):
                extra = {}
            stack = extra.get("py_callstack") or type_and_text or NOT_AVAILABLE
            kind = ErrorKind.__members__.get(str(extra.get("everstep_kind")))
        else:
            exception_text = ""
            stack = entry
            kind = None
            extra = {}
        printed, where = _last_exception(_without_quoted_frames(str(stack), exception_text))
        stack = "\n".join(shortened(line, LINE_CHARS_MAX) for line in str(stack).split("\n"))
        is_config_error = extra.get("everstep_is_config_error") is True
        # The remedy of a ConfigError may be anywhere in its message.
        chars_max = LINE_CHARS_MAX if is_config_error else CAUSE_CHARS_MAX
        return Raised(
            cause=_cause_line(printed, where, chars_max),
            type_and_line=f"{printed.partition(':')[0][:CAUSE_CHARS_MAX]}, {where}",
            # Only the worker has seen the exception itself. Another writer leaves just its text.
            kind=classify_error(str(stack)) if kind is None else kind,
            is_config_error=is_config_error,
            needs_correction=extra.get("everstep_needs_correction") is True,
            is_exit=extra.get("everstep_is_exit") is True,
            stack=str(stack),
            at=at,
        )
    except OSError, ValueError, KeyError, TypeError:
        return None


def _without_quoted_frames(stack: str, text: str) -> str:
    """Return the stack without the frames that the exception's own `text` quotes.

    Suppose that a script raises `OSError(f"cannot read a.bin: {traceback.format_exc()}")`. Then the
    last frames in `stack` are part of that message. `_last_exception` takes what follows the last
    frame, so it would find only the quoted exception, and "cannot read a.bin" would be lost.

    When a DataLoader re-raises its worker's exception, the quoted exception is the one that
    matters. So in that case the frames stay.
    """
    stack = stack.rstrip()
    text = text.rstrip()
    frames = [*FRAME.finditer(text)]
    if not frames or not stack.endswith(text) or DATALOADER_RERAISE.match(text):
        return stack
    before_frames = TRACEBACK_HEADING.sub("", text[: frames[0].start()])
    after_frames = text[frames[-1].end() :].splitlines()
    # Skip the last frame's source code, which is indented.
    quoted_exception = itertools.dropwhile(lambda line: line.startswith(" "), after_frames)
    return stack.removesuffix(text) + " ".join([before_frames, *quoted_exception])


def _last_exception(stack: str) -> tuple[str, str]:
    """Return the exception that a traceback ends with, and the script's own innermost line.

    A DataLoader re-raises its worker's exception with the original traceback in the message. The
    original exception then comes last in `stack`, so it is the one that is returned.
    """
    frames = [*FRAME.finditer(stack)]
    lines = stack[frames[-1].end() :].splitlines() if frames else stack.splitlines()
    # Skip the last frame's source line, and the ^^^ markers under it.
    while lines and (not lines[0].strip() or lines[0].startswith(" ")):
        del lines[0]
    printed = " ".join(" ".join(lines).split())
    printed = MODULE_PREFIX.sub("", printed).removeprefix("SystemExit: ")
    where = own_line([(frame["file"], frame["line"]) for frame in reversed(frames)])
    return printed, where


def _cause_line(message: str, where: str, chars_max: int = CAUSE_CHARS_MAX) -> str:
    """Return the line that tells people of an exception, and where in the script it was raised."""
    if message.isdigit():
        message = f"exit code {message}"
    message = shortened(message, chars_max)
    return f"{message}, {where}" if where else message


def failure_table(name: str, failures: Sequence[Failure]) -> str:
    """Return a table of the failures, in torchrun's form. `name` is the script that was run."""
    first = first_failure(failures)
    others = [
        _table_entry(number, failure, root=first)
        for number, failure in enumerate(failures)
        if failure is not first
    ]
    return "\n".join(
        [
            "=" * TABLE_WIDTH,
            f"{name} FAILED",
            "-" * TABLE_WIDTH,
            "Failures:",
            *(others or ["  <NO_OTHER_FAILURES>"]),
            "-" * TABLE_WIDTH,
            "Root Cause (first observed failure):",
            _table_entry(failures.index(first), first, root=first),
            "=" * TABLE_WIDTH,
        ]
    )


def copy_error_file(failure: Failure, target: str) -> None:
    """Copy the failure's error file, if it has one, to the path `target`, unless that is "".

    Whoever starts the agent can ask for this copy by setting the agent's TORCHELASTIC_ERROR_FILE.
    """
    with contextlib.suppress(OSError):
        if failure.files.error_file and target and Path(failure.files.error_file).exists():
            shutil.copyfile(failure.files.error_file, target)


def _table_entry(number: int, failure: Failure, root: Failure) -> str:
    """Return the table's entry for `failure`. `root` is the root cause among all failures."""
    is_root = failure is root
    status = failure.status
    # As in torchrun's table, a death by signal N is shown as the exit code -N.
    code = -status.signal if status.signal is not None else status.code
    shown_code = NOT_AVAILABLE if code is None else code
    # Only the root cause has its traceback here, and only if the console has not shown it.
    stack = ""
    if is_root and failure.raised is not None and not failure.files.is_shown:
        stack = failure.raised.stack.strip()
    cause = failure.cause
    if not is_root and cause == root.cause:
        cause = "the same"
    elif is_root and failure.raised is not None and failure.raised.is_config_error:
        # The traceback, on the console or in this table, has the message.
        cause = failure.raised.type_and_line
    fields = {
        "cause": cause,
        "time": datetime.datetime.fromtimestamp(int(failure.began_at)).isoformat(sep="_"),
        "host": socket.gethostname(),
        "group": failure.group,
        "rank": f"{failure.rank} (local_rank: {failure.local_rank})",
        "exitcode": f"{shown_code} (pid: {failure.pid}) {status.signal_name}".rstrip(),
        "log": failure.files.log,
        "traceback": stack.replace("\n", "\n  "),
    }
    lines = [f"  {name:10}: {text}" for name, text in fields.items() if text]
    return "\n".join([f"[{number}]:", *lines])
