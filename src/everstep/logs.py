"""Formats Everstep's log lines, as text or as one JSON object a line.

A line of text has the time, the level and the message. A worker's lines name its group too. The
library logs to the logger `everstep` and to its children, such as `everstep.link`, and configures
none of them. So a script's own logging set-up decides what is shown, and how. Without one, warnings
and announcements are shown in Everstep's format, and `configure_logging` shows more.
"""

import contextlib
import json
import logging
import os
import sys
from collections.abc import Callable
from typing import Any, Literal

from everstep.core.url_logins import without_login
from everstep.errors import ConfigError
from everstep.settings.redaction import without_url_secrets
from everstep.settings.worker_environment import group_and_rank

LogFormat = Literal["text", "json"]
TEXT_FORMAT = "%(asctime)s %(levelname)s %(message)s"
# On a terminal each line begins with this, which erases a progress bar and resets its colour. By it
# the agent also tells these lines from a script's (launcher/workers/terminal.py).
LINE_START = "\r\x1b[0m\x1b[K"
STDERR_FD = 2
# The library logs to `everstep`, and to its children with these names.
CHILD_LOGGERS = (
    *("collectives.nccl", "collectives.rebuilt", "http", "launcher", "lighthouse", "link"),
    *("monitor", "notify", "recovery", "rendezvous", "restartable", "torchrun"),
)


class JobLog(logging.LoggerAdapter[logging.Logger]):
    """Puts `[group g, rank r, step n]` before every line, and keeps those values for JSON."""

    def __init__(
        self, logger: logging.Logger, get_context: Callable[[], tuple[str, str, int, int]]
    ) -> None:
        """Take a function that returns the job's id, the group, the group rank and the step."""
        super().__init__(logger, {})
        self._get_context = get_context

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        if not self.isEnabledFor(level):
            return
        prefix, kwargs["extra"] = self.describe(str(msg), kwargs.get("extra") or {})
        if args:
            # Only a message with arguments is a format, in which a name's % must be doubled.
            prefix = prefix.replace("%", "%%")
        # The record should name the caller's line, and not this one.
        kwargs["stacklevel"] = kwargs.get("stacklevel", 1) + 1
        self.logger.log(level, f"{prefix} {msg}", *args, **kwargs)

    def describe(self, text: str, extra: dict[str, Any]) -> tuple[str, dict[str, Any]]:
        """Return the prefix of a message, and the `extra` of its record."""
        job_id, group, rank, step = self._get_context()
        context = {"job_id": job_id, "replica_id": group, "group_rank": rank, "step": step}
        # `logging` turns these two keys into attributes of the record, which JsonFormatter reads:
        # the fields for the JSON object, and the message without the prefix.
        attributes = {"everstep": context | extra.get("everstep", {}), "everstep_text": text}
        return f"[{_place(group, rank)}, step {step}]", attributes


def _place(group: str, rank: int) -> str:
    """Name a worker. For rank 0, only the group is named."""
    return f"group {group}, rank {rank}" if rank else f"group {group}"


class TextFormatter(logging.Formatter):
    """Writes a record with its time, its level and, in a worker of an agent, its group."""

    def __init__(self) -> None:
        super().__init__(TEXT_FORMAT)

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        group, rank = group_and_rank()
        is_from_job_log = hasattr(record, "everstep_text")
        place = f"[{_place(group, rank)}] " if group and not is_from_job_log else ""
        return TEXT_FORMAT % (vars(record) | {"message": place + record.message})


class _StderrFormatter(TextFormatter):
    """Formats Everstep's records for stderr, and leaves those of other libraries bare."""

    def format(self, record: logging.LogRecord) -> str:
        if str(record.name).partition(".")[0] != "everstep":
            return logging.Formatter().format(record)
        return for_stream(
            without_url_secrets(super().format(record)), is_terminal=_is_stderr_a_terminal()
        )


def _is_stderr_a_terminal() -> bool:
    # A script may have replaced `sys.stderr` with an object that copies it to a file.
    return sys.stderr is sys.__stderr__ and os.isatty(STDERR_FD)


def for_stream(text: str, *, is_terminal: bool) -> str:
    """Return the text of a record such that it does not land behind a progress bar."""
    return LINE_START + text.replace("\n", "\n" + LINE_START) if is_terminal else text


def write_line(level: int, text: str, fd: int = STDERR_FD) -> None:
    """Write a line in the log's format, however logging is set up.

    This takes no lock, so a signal handler or a stuck process may call it.
    """
    record = logging.LogRecord("everstep", level, "", 0, without_url_secrets(text), None, None)
    line = for_stream(TextFormatter().format(record), is_terminal=os.isatty(fd)) + "\n"
    data = line.encode(errors="backslashreplace")
    # The disk may be full, or the reader may have gone.
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(fd, data) :]


def announce(log: logging.Logger | JobLog, text: str, *values: object) -> None:
    """Log a message that every user should see, such as that a group has rejoined.

    The level is INFO, but Python's default level, WARNING, does not hide the line. A level that the
    script has given to the logger `everstep` does.
    """
    logger: logging.Logger = log.logger if isinstance(log, JobLog) else log
    is_silenced = logging.getLogger("everstep").level > logging.INFO
    if is_silenced or not logger.isEnabledFor(logging.WARNING):
        return
    if values:
        text %= values
    extra = None
    if isinstance(log, JobLog):
        prefix, extra = log.describe(text, {})
        text = f"{prefix} {text}"
    record = logger.makeRecord(logger.name, logging.INFO, __file__, 0, text, (), None, extra=extra)
    if logger.hasHandlers():
        logger.handle(record)
    elif logging.lastResort is not None and logger.filter(record):
        logging.lastResort.handle(record)


class JsonFormatter(logging.Formatter):
    """Writes a record as one JSON object on one line.

    The object has the Unix time, the level, the logger, the message, and the record's own fields.
    """

    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, object] = {
            "time": round(record.created, 6),
            "level": record.levelname.lower(),
            "logger": record.name,
        }
        line |= getattr(record, "everstep", {})
        # Prefer the message without JobLog's prefix, since the prefix repeats the fields above.
        text = getattr(record, "everstep_text", None)
        if text is None:
            text = record.getMessage()
        elif record.args:
            text = text % record.args
        line["message"] = text
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        shown = {
            key: without_url_secrets(it) if isinstance(it, str) else it for key, it in line.items()
        }
        return json.dumps(shown, default=str)


def configure_logging(log_format: LogFormat = "text", level: int | str = logging.INFO) -> None:
    """Write Everstep's log to stderr. `log_format` is "text" or "json".

    A second call replaces the earlier configuration. Other loggers are not affected.
    """
    if log_format not in ("text", "json"):
        raise ConfigError(f"log format {log_format!r} is unknown; use text or json")
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonFormatter() if log_format == "json" else _StderrFormatter())
    log_to(handler, level)


def log_to(handler: logging.Handler, level: int | str = logging.INFO) -> None:
    """Send Everstep's records to this handler, in place of that of an earlier call."""
    handler.set_name("everstep")
    logger = logging.getLogger("everstep")
    for old in list(logger.handlers):
        if old.get_name() == "everstep":
            logger.removeHandler(old)
    logger.addHandler(handler)
    logger.setLevel(level)
    logger.propagate = False


def _remove_logins(record: logging.LogRecord) -> bool:
    """Take the passwords out of a record's URLs, since it may go to the script's own handlers."""
    message = record.getMessage()
    if (shown := without_login(message)) != message:
        if (text := getattr(record, "everstep_text", None)) is not None:
            record.everstep_text = without_login(text % record.args if record.args else text)
        record.msg, record.args = shown, ()
    return True


# A logger's filters do not see the records of its children.
for _name in ("everstep", *(f"everstep.{it}" for it in CHILD_LOGGERS)):
    logging.getLogger(_name).addFilter(_remove_logins)

# Python gives a record to `lastResort` if the script has set up no handler. A handler of our own
# would not do, since scripts look at a logger's handlers to see whether it is set up.
if logging.lastResort is not None and logging.lastResort.formatter is None:
    logging.lastResort.setFormatter(_StderrFormatter())
