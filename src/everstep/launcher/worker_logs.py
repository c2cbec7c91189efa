"""What workers write: to the console, to files, to both with a prefix; with torchrun's options and file names.

    LOG_DIR/JOB_xxxx/[group_ID/]attempt_N/LOCAL_RANK/{stdout.log,stderr.log,error.json}
    LOG_DIR/JOB_xxxx/[group_ID/]attempt_N/filtered_{stdout,stderr}.log

N counts restarts after failures, as torchrun's. An attempt that begins without one (nodes came or went) goes on in the
same files; torchrun begins them anew.

Streams that are redirected go through a pipe to this process and from here into the file. A worker whose file were its
own stdout would end with an OSError when the disk is full; so it only loses its log, which is said once. A worker that
writes faster than the disk takes it waits, once the pipe is full.

Where the console is a terminal, each worker gets one, too, whose output is passed on: as it is, or, of several replica
groups, line by line after the group's name. So the end of what a worker wrote is known there, too: the lighthouse's
page and the report of a failure show it.
"""

import contextlib
import dataclasses
import fcntl
import logging
import os
import re
import string
import tempfile
import termios
import threading
import time
import tty
from pathlib import Path

from everstep.launcher.settings import JobSettings

LAST_WORDS_CHARS_MAX = 4000
CHUNK_BYTES = 1 << 16
PIPE_BYTES = 1 << 20
LINE_BYTES_MAX = 1 << 16  # of a line that is shown; the rest is shown as another one
# a bar's older state; colours
NOT_SEEN = re.compile(r"^.*\r(?=[^\r\n])|\x1b\[[\d;?]*[A-Za-z]", re.MULTILINE)
LAST_WORDS_S = 0.1  # as long as a restart may wait for them
DRAIN_S = 2.0  # for what ended workers have written to come through

log = logging.getLogger("everstep.launcher")


def make_log_folder(settings: JobSettings, scratch: Path) -> Path | None:
    """Of one run of an agent; None where nothing is written (`--log-dir /dev/null`).

    What nobody has asked for, error files, whose content is printed, is in `scratch`, and goes with that.
    """
    if settings.log_dir is not None and str(settings.log_dir) == os.devnull:
        return None
    name = "".join(c if c.isalnum() or c in "-_." else "_" for c in settings.job_id)
    is_asked_for = any((*settings.said.redirects.values(), *settings.said.tee.values()))
    try:
        if settings.log_dir is not None:
            settings.log_dir.mkdir(parents=True, exist_ok=True)
            folder = tempfile.mkdtemp(prefix=f"{name}_", dir=settings.log_dir)
        else:
            folder = tempfile.mkdtemp(
                prefix=f"everstep_{name}_", dir=None if is_asked_for else scratch
            )
    except OSError as error:
        log.warning(
            "no log directory: %s; workers' output goes to the console, tracebacks are lost", error
        )
        return None
    if is_asked_for:
        log.info("log directory set to: %s", folder)
    return Path(folder).absolute()  # scripts may go to another folder


@dataclasses.dataclass(frozen=True, kw_only=True)
class WorkerFiles:
    """What one worker gets: descriptors (None: the agent's own stream), and where it says what it raised ("": nowhere).

    `log` is the file that its stderr goes to, if any. `is_shown`: the console shows its stderr. `streams`: what passes
    through this agent, stderr last.
    """

    stdout: int | None = None
    stderr: int | None = None
    error_file: str = ""
    log: str = ""
    is_shown: bool = True
    streams: "tuple[_Stream, ...]" = ()

    def last_words(self) -> str:
        """The end of what it wrote: to stderr, if it wrote there. It has ended, and its streams are about to."""
        for stream in self.streams:
            stream.join(LAST_WORDS_S)
        return next(filter(None, (stream.end() for stream in reversed(self.streams))), "")


class AttemptLogs:
    """Of one start of a group's workers: `files` for each, `started` once they run, `finish` when they are gone.

    `parent`: what `make_log_folder` made; `base_rank`: of local rank 0.
    """

    def __init__(
        self, settings: JobSettings, parent: Path | None, group: str, restarts: int, base_rank: int
    ) -> None:
        self._settings = settings
        if parent is not None and group:
            parent /= f"group_{group.replace('/', '_')}"
        self._folder = parent / f"attempt_{restarts}" if parent is not None else None
        self._group = group
        self._base_rank = base_rank
        self._ours: list[int] = []  # write ends, until the workers have theirs
        self._streams: list[_Stream] = []
        self._filters: dict[str, _Filter] = {}  # by stream
        # the workers' ends, by local rank and the console's device
        self._terminals: dict[tuple[int, int], int] = {}

    def files(self, local_rank: int) -> WorkerFiles:
        folder = self._make_folder(local_rank)
        if folder is not None:
            (folder / "error.json").unlink(missing_ok=True)
        others = len(self._streams)
        stdout, _, _ = self._open(local_rank, folder, "stdout")
        stderr, path, is_shown = self._open(local_rank, folder, "stderr")
        error_file = f"{folder}/error.json" if folder is not None else ""
        streams = tuple(self._streams[others:])
        return WorkerFiles(
            stdout=stdout,
            stderr=stderr,
            error_file=error_file,
            log=path,
            is_shown=is_shown,
            streams=streams,
        )

    def _open(
        self, local_rank: int, folder: Path | None, name: str
    ) -> tuple[int | None, str, bool]:
        """What the worker gets, the file that this stream goes to, and whether the console shows it."""
        settings = self._settings
        console = 1 if name == "stdout" else 2  # and so torchrun counts the streams
        is_tee, is_redirected = (
            bool(of[local_rank] & console) for of in (settings.said.tee, settings.said.redirects)
        )
        path = f"{folder}/{name}.log" if folder is not None and (is_tee or is_redirected) else ""
        is_wanted = (
            settings.said.local_ranks_filter is None
            or local_rank in settings.said.local_ranks_filter
        )
        is_shown = is_wanted and (is_tee or not path)
        if not path and not is_shown:
            self._ours.append(os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC))
            return self._ours[-1], "", False
        if not path:
            return (
                self._open_terminal(local_rank, console) if os.isatty(console) else None,
                "",
                True,
            )
        ours, theirs = os.pipe2(os.O_CLOEXEC)
        with contextlib.suppress(OSError):  # beyond what this user may have: the usual size does
            fcntl.fcntl(ours, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        self._ours.append(theirs)
        found = self._filter(name) if is_tee else None
        shown = console if is_shown else None
        stream = _Stream(ours, _File(path), shown, self._prefix(local_rank, is_tee), found)
        stream.start()
        self._streams.append(stream)
        return theirs, path, is_shown

    def _open_terminal(self, local_rank: int, console: int) -> int | None:
        """What a worker takes for the agent's terminal: one for both streams, which keeps their order."""
        where = local_rank, os.fstat(console).st_rdev
        if where not in self._terminals:
            try:
                ours, theirs = os.openpty()
            except OSError:  # the system has none left: the agent's own does
                return None
            tty.setraw(theirs)
            fcntl.ioctl(
                theirs, termios.TIOCSWINSZ, fcntl.ioctl(console, termios.TIOCGWINSZ, bytes(8))
            )
            self._ours.append(theirs)
            self._terminals[where] = theirs
            prefix = (
                self._prefix(local_rank, False) if len(self._settings.replica_groups) > 1 else b""
            )
            stream = _Stream(ours, _File(os.devnull), console, prefix, None)
            stream.start()
            self._streams.append(stream)
        return self._terminals[where]

    def started(self) -> None:
        """The workers have their ends of the pipes: let go of ours."""
        for fd in self._ours:
            os.close(fd)
        self._ours.clear()

    def finish(self) -> None:
        """Let through what ended workers have written; a process that one of them left behind is not waited for."""
        self.started()
        deadline = time.monotonic() + DRAIN_S
        for stream in self._streams:
            stream.join(max(0.0, deadline - time.monotonic()))
        for file, _ in self._filters.values():
            file.close()

    def _make_folder(self, local_rank: int) -> Path | None:
        if self._folder is None:
            return None
        folder = self._folder / str(local_rank)
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            log.warning("no logs of local rank %d: %s", local_rank, error)
            return None
        return folder

    def _prefix(self, local_rank: int, is_tee: bool) -> bytes:
        settings = self._settings
        if settings.log_line_prefix:
            fields = {
                "role_name": settings.node.role,
                "rank": self._base_rank + local_rank,
                "local_rank": local_rank,
            }
            return string.Template(settings.log_line_prefix).safe_substitute(fields).encode()
        worker = f"{settings.node.role}{local_rank}"
        if self._group:
            worker = f"group {self._group}" + f", {worker}" * (
                is_tee or settings.node.local_world_size > 1
            )
        return f"[{worker}]:".encode()

    def _filter(self, name: str) -> "_Filter | None":
        settings = self._settings
        words = (
            settings.said.duplicate_stdout_filters
            if name == "stdout"
            else settings.said.duplicate_stderr_filters
        )
        if words and name not in self._filters:
            file = _File(f"{self._folder}/filtered_{name}.log")
            self._filters[name] = file, tuple(word.encode() for word in words)
        return self._filters.get(name)


class _File:
    """A log file that may fail: then it is said once, and what would follow is let go."""

    def __init__(self, path: str) -> None:
        self.path = path
        self._fd = -1
        try:
            self._fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o666)
        except OSError as error:
            self._fail(error)

    def write(self, data: bytes) -> None:
        try:
            while data and self._fd >= 0:
                data = data[os.write(self._fd, data) :]
        except OSError as error:
            self._fail(error)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _fail(self, error: OSError) -> None:
        log.warning("log file given up, training goes on: %s: %s", self.path, error.strerror)
        self.close()


_Filter = tuple[_File, tuple[bytes, ...]]  # lines with one of the words go to this file, too


class _Stream(threading.Thread):
    """One of a worker's streams, from its pipe to the file, and to the console if there is one."""

    def __init__(
        self, fd: int, file: _File, console: int | None, prefix: bytes, found: _Filter | None
    ) -> None:
        super().__init__(name="everstep-logs", daemon=True)
        self._fd = fd
        self._file = file
        self.goes_to = "the console" if file.path == os.devnull else file.path
        self._console = console
        self._prefix = prefix
        self._filter = found
        self._rest = b""
        self._is_terminal = console is not None and os.isatty(console)
        self._end = b""

    def end(self) -> str:
        """The last LAST_WORDS_CHARS_MAX characters, as a terminal shows them, without colours. Any thread."""
        return NOT_SEEN.sub("", self._end.decode(errors="replace")).strip()

    def run(self) -> None:
        """Until nobody has the other end."""
        while chunk := self._read():
            self._end = (self._end + chunk)[-LAST_WORDS_CHARS_MAX:]
            self._file.write(chunk)
            if self._console is not None or self._filter is not None:
                self._show(chunk)
        if self._rest:
            self._show(b"\n")
        self._file.close()
        os.close(self._fd)

    def _read(self) -> bytes:
        try:
            return os.read(self._fd, CHUNK_BYTES)
        except OSError:  # of a terminal nobody has the other end
            return b""

    def _show(self, chunk: bytes) -> None:
        if not self._prefix and self._filter is None and self._console is not None:
            # colours, progress bars and debuggers work as without us
            _write_console(self._console, chunk)
            return
        lines = (self._rest + chunk).splitlines(keepends=True)
        # A carriage return at the end may be half of a line's end.
        is_whole = not lines or lines[-1].endswith(b"\n") or len(lines[-1]) > LINE_BYTES_MAX
        self._rest = b"" if is_whole else lines.pop()
        shown = [self._prefix + line.rstrip(b"\r\n") + self._end_of(line) for line in lines]
        if self._console is not None and shown:
            _write_console(self._console, b"".join(shown))
        if self._filter is not None:
            file, words = self._filter
            found = [
                told
                for line, told in zip(lines, shown, strict=True)
                if any(word in line for word in words)
            ]
            file.write(b"".join(found))

    def _end_of(self, line: bytes) -> bytes:
        """A progress bar stays one line of a terminal."""
        return b"\r" if self._is_terminal and line.endswith(b"\r") else b"\n"


_console = threading.Lock()  # a large write is not one piece


def _write_console(fd: int, data: bytes) -> None:
    with _console, contextlib.suppress(OSError):  # whoever read it has gone: training goes on
        while data:
            data = data[os.write(fd, data) :]
