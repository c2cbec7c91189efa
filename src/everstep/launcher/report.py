"""What went wrong, for people: the cause of a worker's end in one line, and torchrun's table of failed workers.

The root cause is the failure that came first: the exception that was written first (error_file.py, torch's `@record`),
or the death that was seen first.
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

from everstep.core.hangs.stacks import own_line
from everstep.launcher.death_watch import ExitStatus
from everstep.launcher.worker_logs import LAST_WORDS_CHARS_MAX, WorkerFiles

ERROR_BYTES_MAX = 1 << 20
CAUSE_CHARS_MAX = 600
NOT_AVAILABLE = "<N/A>"
WIDTH = 60
FRAME = re.compile(r'^[ |]*File "(.+)", line (\d+).*\n', re.MULTILINE)
TRACEBACK = re.compile(r"Traceback \(most recent call last\):.*")
RELAYED = re.compile(r"\W*Caught \w+ in ")  # torch's words for an exception of a worker
MODULE = re.compile(r"^(\w+\.)+(?=[A-Z]\w*(:|$))")  # before the name of an exception
# of a command line that the script does not understand, and of an interpreter without its script
CODE_USAGE = 2
WOULD_FAIL_AGAIN = re.compile(
    r"(SyntaxError|IndentationError|TabError|ImportError|ModuleNotFoundError|NameError|ConfigError)\b"
    r"|.*\bNo module named\b"
)
OF_OTHERS = re.compile(  # exceptions for what a peer, the lighthouse or the network did
    r"connect|network|timed? ?out|unreachable|resol|http|gaierror|peer|lighthouse|rendezvous"
    r"|Dist\w*Error|GroupFailed|RecoveryFailed|StepInterrupted|OperationsDiffer|Node\w+:",
    re.IGNORECASE,
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Raised:
    """An exception that ended a script: "ValueError: bad record, train.py:48", its traceback, and when (epoch)."""

    cause: str
    stack: str
    at: float


@dataclasses.dataclass(frozen=True, kw_only=True)
class Failure:
    """A worker that did not end cleanly, or is about to. `at`: seconds since the epoch."""

    group: str
    rank: int
    local_rank: int
    pid: int = 0  # it never began
    status: ExitStatus = dataclasses.field(default_factory=ExitStatus)
    at: float
    raised: Raised | None = None
    files: WorkerFiles = dataclasses.field(default_factory=WorkerFiles)
    detail: str = ""  # why it never came to be, or was ended, where we know
    was_told: bool = False  # to end, before it failed

    @property
    def since(self) -> float:
        """When it failed: the exception is older than the process's end."""
        return min(self.at, self.raised.at) if self.raised is not None else self.at

    @property
    def cause(self) -> str:
        """In one line."""
        return (
            self.raised.cause if self.raised is not None else self.detail or self.status.describe()
        )

    @property
    def would_fail_again(self) -> bool:
        """On any start, as far as can be told: the mistake is in the script, or in how it was called."""
        return (
            not self.pid
            or self.status.code == CODE_USAGE
            or WOULD_FAIL_AGAIN.match(self.cause) is not None
        )

    @property
    def is_of_the_script(self) -> bool:
        """An exception that is not about others, as far as can be told."""
        return self.raised is not None and OF_OTHERS.search(self.cause) is None


def first_failure(failures: Sequence[Failure]) -> Failure:
    """The root cause, as far as can be told: what was asked to end comes after what failed by itself."""
    return min(failures, key=lambda f: (f.was_told, f.since))


def last_words(failure: Failure) -> str:
    """The traceback, else the end of what the worker wrote: at most LAST_WORDS_CHARS_MAX characters."""
    if failure.raised is not None:
        return failure.raised.stack.strip()[-LAST_WORDS_CHARS_MAX:]
    return failure.files.last_words()


def log_end(path: str) -> str:
    """The last LAST_WORDS_CHARS_MAX characters of this file; "" where it is none, such as a terminal."""
    with contextlib.suppress(OSError):
        if not os.path.isfile(path):
            return ""
        with open(path, "rb") as file:
            file.seek(-min(LAST_WORDS_CHARS_MAX, os.fstat(file.fileno()).st_size), os.SEEK_END)
            return file.read().decode(errors="replace").strip()
    return ""


def read_error(path: str) -> Raised | None:
    """What a worker has written of its end; None without it, or where it is no such thing."""
    try:
        with open(path, encoding="utf-8", errors="replace") as file:
            at = os.fstat(file.fileno()).st_mtime
            content: Any = json.loads(file.read(ERROR_BYTES_MAX))
        message = content["message"]
        text = ""
        if isinstance(message, dict):
            text = str(message.get("message")).partition(": ")[2]
            extra = message.get("extraInfo")
            stack = extra.get("py_callstack") if isinstance(extra, dict) else None
            message = stack or message.get("message") or NOT_AVAILABLE
        cause = _cause_in(_without_quoted_frames(str(message), text))
        return Raised(cause=cause, stack=str(message), at=at)
    except (OSError, ValueError, KeyError, TypeError):
        return None


def _without_quoted_frames(stack: str, text: str) -> str:
    """Return the stack without the frames that the exception's own `text` quotes.

    Such frames would make the quoted exception look like the last one, and what the script's
    exception says before them (which file it could not read, say) would be lost. Only a
    DataLoader's exception says nothing of its own.
    """
    stack, text = stack.rstrip(), text.rstrip()
    frames = [*FRAME.finditer(text)]
    if not frames or not stack.endswith(text) or RELAYED.match(text):
        return stack
    before = TRACEBACK.sub("", text[: frames[0].start()])
    lines = itertools.dropwhile(lambda line: line[:1] == " ", text[frames[-1].end() :].splitlines())
    return stack.removesuffix(text) + " ".join([before, *lines])


def _cause_in(stack: str) -> str:
    """The exception that a traceback ends with, and the innermost line of the script's own.

    A DataLoader's worker sends its traceback in the message of another exception: that one is the last here, too.
    """
    frames = [*FRAME.finditer(stack)]
    lines = stack[frames[-1].end() :].splitlines() if frames else stack.splitlines()
    while lines and (not lines[0].strip() or lines[0][0] == " "):  # source, and marks under it
        del lines[0]
    said = " ".join(" ".join(lines).split())
    said = MODULE.sub("", said).removeprefix("SystemExit: ")
    said = f"exit code {said}" if said.isdigit() else said
    if len(said) > CAUSE_CHARS_MAX:  # what is wrong comes first in a message, and what to do last
        said = f"{said[: CAUSE_CHARS_MAX // 2]} … {said[-CAUSE_CHARS_MAX // 2 :]}"
    where = own_line([(frame[1], frame[2]) for frame in reversed(frames)])
    return f"{said}, {where}" if where else said


def failure_table(name: str, failures: Sequence[Failure]) -> str:
    """In the form of torchrun's; `name` is what was run."""
    first = first_failure(failures)
    others = [
        _described(number, failure, first)
        for number, failure in enumerate(failures)
        if failure is not first
    ]
    return "\n".join(
        [
            "=" * WIDTH,
            f"{name} FAILED",
            "-" * WIDTH,
            "Failures:",
            *(others or ["  <NO_OTHER_FAILURES>"]),
            "-" * WIDTH,
            "Root Cause (first observed failure):",
            _described(failures.index(first), first, None),
            "=" * WIDTH,
        ]
    )


def hand_on_error_file(failure: Failure, target: str) -> None:
    """Where somebody above wants it (TORCHELASTIC_ERROR_FILE of the agent itself): the root cause's error file."""
    with contextlib.suppress(OSError):
        if failure.files.error_file and target and Path(failure.files.error_file).exists():
            shutil.copyfile(failure.files.error_file, target)


def _described(number: int, failure: Failure, root: Failure | None) -> str:
    """`root`: None for the root cause itself. Only that one's traceback is told, where the console lacks it."""
    status = failure.status
    code = -status.signal if status.signal is not None else status.code
    stack = (
        failure.raised.stack.strip()
        if failure.raised is not None and not failure.files.is_shown
        else ""
    )
    lines = {
        "cause": "the same" if root is not None and failure.cause == root.cause else failure.cause,
        "time": datetime.datetime.fromtimestamp(int(failure.since)).isoformat(sep="_"),
        "host": socket.gethostname(),
        "group": failure.group,
        "rank": f"{failure.rank} (local_rank: {failure.local_rank})",
        "exitcode": f"{NOT_AVAILABLE if code is None else code} (pid: {failure.pid}) {status.signal_name}".rstrip(),
        "log": failure.files.log,
        "traceback": stack.replace("\n", "\n  ") if root is None else "",
    }
    return "\n".join(
        [f"[{number}]:", *(f"  {name:10}: {said}" for name, said in lines.items() if said)]
    )
