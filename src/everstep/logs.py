"""Formats Everstep's log lines, as text or as one JSON object a line.

A worker's lines name its job, its group and its step. The library logs to the logger `everstep`
and to its children, such as `everstep.link`, and configures none of them. A script that has no
logging set-up of its own can call `configure_logging`.
"""

import json
import logging
import sys
from collections.abc import Callable
from typing import Any, Literal

from everstep.errors import ConfigError

LogFormat = Literal["text", "json"]
TEXT_FORMAT = "%(asctime)s %(levelname)s %(message)s"


# Before Python 3.11, LoggerAdapter is generic only in the type stubs.
class JobLog(logging.LoggerAdapter):  # type: ignore[type-arg]
    """Puts `[job group/rank - step n]` before every line, and keeps those values for JSON."""

    def __init__(
        self, logger: logging.Logger, get_context: Callable[[], tuple[str, str, int, int]]
    ) -> None:
        """Take a function that returns the job's id, the group, the group rank and the step."""
        super().__init__(logger, {})
        self._get_context = get_context

    def log(self, level: int, msg: object, *args: object, **kwargs: Any) -> None:
        if not self.isEnabledFor(level):
            return
        job_id, group, rank, step = self._get_context()
        context = {"job_id": job_id, "replica_id": group, "group_rank": rank, "step": step}
        extra = kwargs.get("extra") or {}
        # `logging` turns these two keys into attributes of the record, which JsonFormatter reads:
        # the fields for the JSON object, and the message without the prefix.
        kwargs["extra"] = {
            "everstep": context | extra.get("everstep", {}),
            "everstep_text": str(msg),
        }
        prefix = f"[{job_id} {group}/{rank} - step {step}]"
        if args:
            # Only a message with arguments is a format, in which a name's % must be doubled.
            prefix = prefix.replace("%", "%%")
        # The record should name the caller's line, and not this one.
        kwargs["stacklevel"] = kwargs.get("stacklevel", 1) + 1
        self.logger.log(level, f"{prefix} {msg}", *args, **kwargs)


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
        return json.dumps(line, default=str)


def configure_logging(log_format: LogFormat = "text", level: int | str = logging.INFO) -> None:
    """Show Everstep's log lines on stderr.

    A second call replaces what the first one set. Other loggers stay as they are.
    """
    if log_format not in ("text", "json"):
        raise ConfigError(f"log format {log_format!r} is unknown; use text or json")
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(
        JsonFormatter() if log_format == "json" else logging.Formatter(TEXT_FORMAT)
    )
    handler.set_name("everstep")
    logger = logging.getLogger("everstep")
    for old in list(logger.handlers):
        if old.get_name() == "everstep":
            logger.removeHandler(old)
    logger.addHandler(handler)
    logger.setLevel(level)
    logger.propagate = False
