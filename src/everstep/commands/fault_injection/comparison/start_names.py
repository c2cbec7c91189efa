"""Recognizes the names that a script gives to its files anew at each start.

Hydra names its output folder after the time, and Lightning's loggers count versions. So each run of
a campaign has other paths, and the run with faults has one for each restart. The paths are compared
with a placeholder instead, also where a file's content mentions them.
"""

import re
import time

DAY_S = 86400
TIME = "TIME"
_VERSION = re.compile(r"\bversion_\d+(?=/)")
_TIME_OF_DAY = r"[-_/T ]?\d\d[-_:]?\d\d(?:[-_:]?\d\d)?"
_UNIX_TIME = re.compile(r"(?<![\d.])(\d{10})(?:\d{3}){0,3}(?!\d)")


class StartNames:
    """Replaces the times of one run. Other dates are left alone, since they may be results."""

    def __init__(self, ended_at: float) -> None:
        """`ended_at` is when the run wrote its last file, in seconds since the epoch."""
        self._ended_at = ended_at
        days = (time.localtime(ended_at + it * DAY_S) for it in (-1, 0, 1))
        # The second form is that of the Hugging Face Trainer, as in "Jan04_13-05-59".
        dates = (time.strftime("(?:20)?%y[-_/]?%m[-_/]?%d|%b%d", it) for it in days)
        self._date_and_time = re.compile(rf"(?<!\d)(?:{'|'.join(dates)}){_TIME_OF_DAY}")

    def replaced(self, text: str) -> str:
        text = _UNIX_TIME.sub(self._replace_if_recent, text)
        return _VERSION.sub("version_N", self._date_and_time.sub(TIME, text))

    def _replace_if_recent(self, match: re.Match[str]) -> str:
        return TIME if 0 <= self._ended_at - int(match[1]) <= DAY_S else match[0]
