"""Sends the workers' output to the console, to files, or to both, as torchrun's options say.

`--redirects` sends a stream to a file, and `--tee` to both a file and the console. The files are:

    LOG_DIR/JOB_xxxx/[group_ID/]attempt_N/LOCAL_RANK/{stdout.log,stderr.log,error.json}
    LOG_DIR/JOB_xxxx/[group_ID/]attempt_N/filtered_{stdout,stderr}.log

As under torchrun, N counts the restarts after failures. Workers that start again without a failure,
because nodes came or went, append to the same files. torchrun would overwrite those files.

A redirected stream goes through a pipe to the agent, which writes the file. If the worker wrote the
file itself, a full disk would end it with an OSError. With the pipe the worker only loses its log,
and the agent warns once. If the disk cannot keep up, the pipe fills and the worker blocks.

If the console is a terminal, each worker gets a pseudo-terminal whose output the agent passes on.
That lets the agent record the worker's last words, even without a log file. The lighthouse's
dashboard and the report of a failure show them. With several replica groups, each line on the
terminal begins with the group's name.

This file opens the streams, and output_stream.py has the threads that copy them.
"""

import contextlib
import dataclasses
import fcntl
import logging
import os
import socket
import string
import tempfile
import time
import tty
from pathlib import Path
from typing import NamedTuple

from everstep.launcher.config.settings import JobSettings
from everstep.launcher.workers.output_stream import LineFilter, LogFile, OutputStream
from everstep.launcher.workers.worker_variables import local_rank_on_node

PIPE_BYTES = 1 << 20
# How long `last_words` waits for each stream to deliver the end of a dead worker's output.
LAST_WORDS_TIMEOUT_S = 0.1
# The timeout for copying the remaining output of workers that have ended.
DRAIN_TIMEOUT_S = 2.0
# These are the descriptors of the streams. They are also the bits of the values of `--tee` and
# `--redirects`, where 1 means stdout, 2 means stderr, and 3 means both.
STREAM_NUMBERS = {"stdout": 1, "stderr": 2}

log = logging.getLogger("everstep.launcher")


def make_log_folder(settings: JobSettings, scratch: Path) -> Path | None:
    """Make the folder for this run's logs. Return None if that fails, or for `--log-dir /dev/null`.

    Without any of `--log-dir`, `--tee` and `--redirects`, the folder is made in `scratch`, which
    the agent removes at its end. The folder then holds only error files, whose content is printed.
    """
    if settings.log_dir is not None and str(settings.log_dir) == os.devnull:
        return None
    name = "".join(c if c.isalnum() or c in "-_." else "_" for c in settings.job_id)
    # Each of these two options maps a local rank to its streams (STREAM_NUMBERS), or to 0 for none.
    are_logs_requested = any((*settings.options.redirects.values(), *settings.options.tee.values()))
    try:
        if settings.log_dir is not None:
            settings.log_dir.mkdir(parents=True, exist_ok=True)
            folder = tempfile.mkdtemp(prefix=f"{name}_", dir=settings.log_dir)
        else:
            folder = tempfile.mkdtemp(
                prefix=f"everstep_{name}_", dir=None if are_logs_requested else scratch
            )
    except OSError as error:
        log.warning(
            "no log directory: %s; workers' output goes to the console, tracebacks are lost", error
        )
        return None
    if are_logs_requested:
        log.info("log directory set to: %s", folder)
    # The path is absolute, since a script may change its working folder.
    return Path(folder).absolute()


@dataclasses.dataclass(frozen=True, kw_only=True)
class WorkerFiles:
    """Says where one worker's output goes."""

    # The descriptors that the worker gets. With None it writes to the agent's own stream.
    stdout: int | None = None
    stderr: int | None = None
    # The worker writes the exception that ends it into this file. "" means no file.
    error_file: str = ""
    # The worker's stderr goes to this file. "" means no file.
    log: str = ""
    # Whether the console shows the worker's stderr.
    is_shown: bool = True
    # The worker's streams that pass through the agent. stderr comes last.
    streams: tuple[OutputStream, ...] = ()

    def last_words(self) -> str:
        """Return the end of a dead worker's stderr or, if that is empty, the end of its stdout."""
        for stream in self.streams:
            stream.join(LAST_WORDS_TIMEOUT_S)
        for stream in reversed(self.streams):
            if tail := stream.tail():
                return tail
        return ""


class _Output(NamedTuple):
    """Says where a worker's stdout or stderr goes."""

    # The descriptor that the worker gets. With None it writes to the agent's own stream.
    fd: int | None
    # This is "" if the stream has no log file.
    log_path: str
    is_shown: bool


class WorkerLogs:
    """The output of one attempt of a group's workers.

    Call `files` for each worker, `close_passed_descriptors` once they all run, and `finish` when
    they are gone. `parent` is the folder from `make_log_folder`. `base_rank` is the rank of the
    first worker. `group` is the replica group's name, or "" in a job without replica groups.

    The options, folders and line prefixes name a worker by its *local rank*. That is its
    LOCAL_RANK, unless `--virtual-local-rank` sets that variable to 0.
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
        # This is 0, unless `--replica-groups auto` has made each worker a group of its own. Then
        # the worker of the node's third group, for example, has local rank 2.
        self._first_local_rank = local_rank_on_node(settings, group, 0)
        # The descriptors that the workers will write to. Each worker gets duplicates as it starts,
        # and then `close_passed_descriptors` closes these.
        self._write_ends: list[int] = []
        self._streams: list[OutputStream] = []
        # The filters of --duplicate-stdout-filters and --duplicate-stderr-filters, under the keys
        # "stdout" and "stderr".
        self._filters: dict[str, LineFilter] = {}
        # The workers' ends of the pseudo-terminals. A key is a local rank, and the device number
        # of the real terminal on which the output appears.
        self._terminals: dict[tuple[int, int], int] = {}

    def files(self, index_in_group: int) -> WorkerFiles:
        """Open the streams of one worker, and remove the error file of its previous attempt."""
        local_rank = self._first_local_rank + index_in_group
        folder = self._make_folder(local_rank)
        if folder is not None:
            (folder / "error.json").unlink(missing_ok=True)
        first_stream_index = len(self._streams)
        stdout = self._open(local_rank, folder, "stdout")
        stderr = self._open(local_rank, folder, "stderr")
        error_file = f"{folder}/error.json" if folder is not None else ""
        streams = tuple(self._streams[first_stream_index:])
        return WorkerFiles(
            stdout=stdout.fd,
            stderr=stderr.fd,
            error_file=error_file,
            log=stderr.log_path,
            is_shown=stderr.is_shown,
            streams=streams,
        )

    def _open(self, local_rank: int, folder: Path | None, name: str) -> _Output:
        """Open a worker's "stdout" or "stderr"."""
        options = self._settings.options
        # One number is both the console's descriptor and the stream's bit in the options.
        console = stream_bit = STREAM_NUMBERS[name]
        is_tee = bool(options.tee[local_rank] & stream_bit)
        is_redirected = bool(options.redirects[local_rank] & stream_bit)
        path = f"{folder}/{name}.log" if folder is not None and (is_tee or is_redirected) else ""
        passes_rank_filter = (
            options.local_ranks_filter is None or local_rank in options.local_ranks_filter
        )
        is_shown = passes_rank_filter and (is_tee or not path)
        # With neither a file nor the console, the output is discarded.
        if not path and not is_shown:
            devnull = os.open(os.devnull, os.O_WRONLY | os.O_CLOEXEC)
            self._write_ends.append(devnull)
            return _Output(devnull, log_path="", is_shown=False)
        # Output for the console alone passes through the agent only if the console is a terminal.
        if not path:
            terminal = self._open_terminal(local_rank, console) if os.isatty(console) else None
            return _Output(terminal, log_path="", is_shown=True)
        # Output for a file goes through a pipe. A thread copies it to the file, and to the console
        # if it is shown.
        agent_end, worker_end = os.pipe2(os.O_CLOEXEC)
        # If the system refuses a pipe of this size, the default size will do.
        with contextlib.suppress(OSError):
            fcntl.fcntl(agent_end, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
        self._write_ends.append(worker_end)
        line_filter = self._filter(name) if is_tee else None
        prefix = self._prefix(local_rank, is_tee)
        stream = OutputStream(
            agent_end, LogFile(path), console if is_shown else None, prefix, line_filter
        )
        stream.start()
        self._streams.append(stream)
        return _Output(worker_end, path, is_shown)

    def _open_terminal(self, local_rank: int, console: int) -> int | None:
        """Return a pseudo-terminal for the worker, or None if the system has none left.

        If stdout and stderr go to the same console, they share a pseudo-terminal, which keeps their
        lines in order.
        """
        terminal_key = local_rank, os.fstat(console).st_rdev
        if terminal_key not in self._terminals:
            try:
                agent_end, worker_end = os.openpty()
            except OSError:
                return None
            # Pass the bytes through unchanged.
            tty.setraw(worker_end)
            self._write_ends.append(worker_end)
            self._terminals[terminal_key] = worker_end
            has_several_groups = len(self._settings.replica_groups) > 1
            prefix = self._prefix(local_rank, is_tee=False) if has_several_groups else b""
            stream = OutputStream(agent_end, LogFile(os.devnull), console, prefix, line_filter=None)
            stream.fit_to_terminal()
            stream.start()
            self._streams.append(stream)
        return self._terminals[terminal_key]

    def close_passed_descriptors(self) -> None:
        """Close the agent's copies of the descriptors, now that the workers have theirs."""
        for fd in self._write_ends:
            os.close(fd)
        self._write_ends.clear()

    def finish(self) -> None:
        """Wait until the remaining output is copied. Call this after the workers have ended.

        A worker's leftover child process may keep a stream open, so the wait has a timeout.
        """
        # A stream ends only when the agent's write end is closed too, so close any that are left.
        self.close_passed_descriptors()
        deadline = time.monotonic() + DRAIN_TIMEOUT_S
        for stream in self._streams:
            stream.join(max(0.0, deadline - time.monotonic()))
        for line_filter in self._filters.values():
            line_filter.file.close()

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
        """Return the prefix of the worker's lines on the console."""
        settings = self._settings
        if settings.log_line_prefix:
            index_in_group = local_rank - self._first_local_rank
            fields = {
                "role_name": settings.node.role,
                "rank": self._base_rank + index_in_group,
                "local_rank": local_rank,
                "hostname": socket.gethostname(),
            }
            return string.Template(settings.log_line_prefix).safe_substitute(fields).encode()
        worker = f"{settings.node.role}{local_rank}"
        if not self._group:
            return f"[{worker}]:".encode()
        if is_tee or settings.node.local_world_size > 1:
            return f"[group {self._group}, {worker}]:".encode()
        return f"[group {self._group}]:".encode()

    def _filter(self, name: str) -> LineFilter | None:
        """Return the filter that all workers share for this stream, if the options ask for one."""
        settings = self._settings
        words = (
            settings.options.duplicate_stdout_filters
            if name == "stdout"
            else settings.options.duplicate_stderr_filters
        )
        if words and name not in self._filters:
            file = LogFile(f"{self._folder}/filtered_{name}.log")
            self._filters[name] = LineFilter(file, tuple(word.encode() for word in words))
        return self._filters.get(name)
