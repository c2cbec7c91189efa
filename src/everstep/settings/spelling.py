"""Parses the values of options, environment variables and config keys.

Each type of value, such as a count or a duration, is a `Kind`.

Text arrives as editors, shells and container runtimes leave it: with blanks or a carriage return
around it, with a byte-order mark, or inside the quotes that Docker's `--env-file` keeps. Most kinds
strip these, but NAME keeps quotes, and VERBATIM keeps everything. An ambiguous value is refused,
with an error that says what to write instead. Addresses are read in addresses.py.
"""

import dataclasses
import logging
import math
import os
import re
from collections.abc import Callable, Mapping
from typing import Any

from everstep.errors import ConfigError
from everstep.settings import placeholders

# A value before it is parsed. Only a config file can give a list or a table.
Written = str | tuple[str, ...] | Mapping[str, str]

# The byte-order mark, and the zero-width space that comes along when a web page is copied.
INVISIBLE = "\ufeff\u200b"
NO_BREAK_SPACE = "\xa0"
# Word processors and chat programs turn straight quotes into typographic ones.
QUOTES = ('""', "''", "\u201c\u201d", "\u2018\u2019")
FLAG_WORDS = {"true": True, "yes": True, "on": True, "false": False, "no": False, "off": False}
# This word turns a feature off, when it is given in place of a health check or a `--notify` target.
OFF = "off"
SHOWN_CHARS_MAX = 200
_TIME_CHARS_MAX = 200

# Maps the length of each unit of time, in seconds, to the unit's names.
UNITS = {
    86400.0: ("d", "day", "days"),
    3600.0: ("h", "hr", "hrs", "hour", "hours"),
    60.0: ("m", "min", "mins", "minute", "minutes"),
    1.0: ("s", "sec", "secs", "second", "seconds"),
    0.001: ("ms", "msec", "millisecond", "milliseconds"),
}
# A final number without a unit takes the next smaller unit: 1m30 is 1m30s, and 1h30 is 1h30m.
NEXT_SMALLER = {86400.0: 3600.0, 3600.0: 60.0, 60.0: 1.0}
HOW_TO_WRITE_A_TIME = "write a duration as 90, 0.5, 10s, 1m30s or 2h"

log = logging.getLogger("everstep")


class ValueErrorWithHint(ValueError):
    """A parse error whose message tells the user what to write instead."""


@dataclasses.dataclass(frozen=True)
class Kind[T]:
    """One type of value, such as a count or a duration, with the functions that parse it.

    `expected` completes the sentence "it must be ...". The functions raise ValueError for what they
    cannot read. A kind without `read_list` or `read_table` takes no list or table from a file.

    Some kinds accept almost any text. `warning_for` looks at the parsed value, and returns a
    warning if the user has probably meant something else. Such a value still counts, since jobs may
    rely on it.
    """

    expected: str
    read: Callable[[str], T]
    read_list: Callable[[tuple[str, ...]], T] | None = None
    read_table: Callable[[Mapping[str, str]], T] | None = None
    warning_for: Callable[[Any], str] | None = None

    def parse(self, written: Written, where: str) -> T:
        """Parse the value, or raise ConfigError. `where` names its source in the message."""
        value = self._read_any(written, where)
        if self.warning_for is not None and (warning := self.warning_for(value)):
            log.warning("%s: %s", where, warning)
        return value

    def _read_any(self, written: Written, where: str) -> T:
        try:
            if isinstance(written, str):
                return self.read(written)
            if isinstance(written, tuple) and self.read_list is not None:
                return self.read_list(written)
            if isinstance(written, Mapping) and self.read_table is not None:
                return self.read_table(written)
            # The value is a list or a table, and this kind does not accept that.
            advice = ""
        except ValueError as error:
            advice = f"; {error}" if isinstance(error, ValueErrorWithHint) else ""
        if placeholder := placeholders.first_in(str(written)):
            advice = f"; {not_replaced(placeholder)}"
        raise ConfigError(f"{where}={written!r:.{SHOWN_CHARS_MAX}} must be {self.expected}{advice}")


# ---- text


def trimmed(text: str) -> str:
    """Return the text without the blanks and invisible marks around it."""
    return text.strip().strip(INVISIBLE).strip()


def unquoted(text: str) -> str:
    """Return the text without the blanks, invisible marks and quotes around it.

    Nested quotes are all removed. An agent may pass the result to its workers in a variable, and
    they must get the same value when they unquote it again.
    """
    text = trimmed(text)
    while len(text) >= 2 and text[0] + text[-1] in QUOTES:
        text = trimmed(text[1:-1])
    return text


def name(text: str) -> str:
    """Return a name, such as a job's id, without the blanks around it.

    Quotes stay, with a warning. A job may already be stored under the name with its quotes, and
    would not be found without them.
    """
    found = trimmed(text)
    if unquoted(found) != found:
        log.warning(
            "the quotes of %s are part of that name; remove them if they should not be", found
        )
    return found


def word(text: str) -> str:
    """Return a case-insensitive word in lower case, without surrounding blanks and quotes."""
    return unquoted(text).lower()


def key(text: str) -> str:
    """Return the name of a setting as the code spells it: `Max-Restarts` is `max_restarts`."""
    return word(text).lstrip("-").replace("-", "_")


def variable(environ: Mapping[str, str], variable_name: str) -> str:
    """Return a variable's text unchanged, or "" if it is missing, blank or only quotes."""
    text = environ.get(variable_name, "")
    return text if unquoted(text) else ""


def variable_or_torchfts(environ: Mapping[str, str], ours: str) -> str:
    """Return the name of the variable to read: EVERSTEP_X, or TORCHFT_X if only that is set."""
    theirs = ours.replace("EVERSTEP_", "TORCHFT_")
    return theirs if variable(environ, theirs) and not variable(environ, ours) else ours


def path(text: str) -> str:
    """Return a path with `~` expanded. Blanks and quotes stay only if a file has that very name."""
    return os.path.expanduser(text if os.path.lexists(text) else unquoted(text))


def choice(*choices: str) -> Kind[str]:
    """Return the kind whose values are these words, in any case, with dashes or underscores."""
    by_key = {key(each): each for each in choices}

    def read(text: str) -> str:
        if key(text) not in by_key:
            raise ValueError(text)
        return by_key[key(text)]

    return Kind(f"one of {', '.join(choices)}", read)


# ---- text that was probably meant otherwise


def not_replaced(placeholder: str) -> str:
    """Return the advice for a placeholder that is left in a value."""
    return f"{placeholder} was not expanded: write its value, or check that it is set"


def _warning_about_name(text: str) -> str:
    if placeholder := placeholders.first_in(text):
        return (
            f"{placeholder} is not expanded in a name, so the name is {text!r}. Give it on the "
            "command line, where your shell expands variables"
        )
    return _warning_about_comment(text)


def warning_about_path(text: str) -> str:
    """Return a warning if this local path looks like a variable, a URL or a switch, or else ""."""
    taken = f"{text!r} is treated as the name of a local file or directory"
    if placeholder := placeholders.first_in(text):
        if os.path.lexists(text):
            return f"{taken}, which exists. If {placeholder} is a variable, write its value"
        return f"{taken}, since {not_replaced(placeholder)}"
    if scheme := re.match(r"\w{2,}:/", text):
        return f"a value that begins with {scheme[0]} is treated as a local path here, and not as a URL"
    if text.lower() in (*FLAG_WORDS, "none", "null"):
        return f"{taken}. Give a path, or omit it"
    return _warning_about_comment(text)


def _warning_about_comment(text: str) -> str:
    # Docker's --env-file keeps a comment that follows a value.
    return f"the comment in {text!r} is part of the value" if " # " in text else ""


# ---- numbers


def count(text: str) -> int:
    """Read a whole number, 0 or more."""
    found = int(unquoted(text))
    if found < 0:
        raise ValueError(text)
    return found


def flag(text: str) -> bool:
    """Read yes or no. As under torchrun, any number but 0 is a yes."""
    cleaned = word(text)
    if cleaned in FLAG_WORDS:
        return FLAG_WORDS[cleaned]
    return int(cleaned) != 0


def number(text: str) -> float:
    """Read a finite number, 0 or more, with a decimal point or a decimal comma."""
    digits = unquoted(text)
    # A number such as `1,500` is ambiguous: it could mean 1500 or 1.5.
    if re.fullmatch(r"[1-9]\d{0,2},\d{3}", digits):
        raise ValueErrorWithHint(f"write {digits.replace(',', '')} or {digits.replace(',', '.')}")
    found = float(digits.replace(",", "."))
    if not 0 <= found < math.inf:
        raise ValueError(text)
    return found


def seconds(text: str) -> float:
    """Read a time, 0 or more: a number of seconds, or numbers with units, as in `1m30s`."""
    cleaned = word(text)
    # `1:30` is ambiguous: it could mean 90 seconds or 90 minutes. `1:30:00` is clear.
    if clock := re.fullmatch(r"(\d+):(\d\d)", cleaned):
        first, second = clock.groups()
        raise ValueErrorWithHint(f"write {first}m{second}s or {first}h{second}m")
    if clock := re.fullmatch(r"(\d+):(\d\d):(\d\d)", cleaned):
        cleaned = "{}h{}m{}s".format(*clock.groups())
    try:
        has_unit = re.match(r"[\d.,]+\s*[dhms]", cleaned) is not None
        return _with_units(cleaned) if has_unit else number(cleaned)
    except ValueErrorWithHint:
        raise
    except ValueError:
        raise ValueErrorWithHint(HOW_TO_WRITE_A_TIME) from None


def _with_units(text: str) -> float:
    """Add up parts such as `1h`, `30 min` and a last bare number. Larger units come first."""
    part = re.compile(r"([\d.,]+)\s*([a-z]*)\s*")
    # The text is invalid if anything is left after all its parts are removed.
    if len(text) > _TIME_CHARS_MAX or part.sub("", text):
        raise ValueError(text)
    seconds_by_unit = {unit: size for size, units in UNITS.items() for unit in units}
    total = 0.0
    last_size = math.inf
    for digits, unit in part.findall(text):
        size = seconds_by_unit.get(unit) if unit else NEXT_SMALLER.get(last_size)
        if size is None or size >= last_size:
            raise ValueError(text)
        total += number(digits) * size
        last_size = size
    if not math.isfinite(total):
        raise ValueError(text)
    return total


def size(text: str) -> int:
    """Parse a number of bytes above 0, such as 5GB or 512MiB."""
    parts = re.fullmatch(r"(\d{1,20}(?:\.\d{1,20})?) ?(?:([KMGT])(I?))?B?", unquoted(text).upper())
    if parts is None:
        raise ValueError(text)
    amount, prefix, is_binary = parts.groups()
    value = int(float(amount) * (1024 if is_binary else 1000) ** " KMGT".index(prefix or " "))
    if not value:
        raise ValueError(text)
    return value


def limit(text: str) -> float | None:
    """Read a time above 0, or None for the words that mean no limit."""
    if word(text) in ("null", "none", ""):
        return None
    found = seconds(text)
    if found == 0:
        raise ValueErrorWithHint("write null for no timeout")
    return found


# ---- several values in one text


def items(text: str) -> tuple[str, ...]:
    """Read words that are separated by commas or whitespace."""
    found = (unquoted(item) for item in re.split(r"[,\s]+", unquoted(text)))
    return tuple(item for item in found if item)


def pairs(text: str, separator: str) -> dict[str, str]:
    """Read `NAME=VALUE,NAME=VALUE`, with `separator` in place of `=`. Names must be unique."""
    # Split at every comma but a decimal one, so `a=0,5s,b=2` gives `a=0,5s` and `b=2`. A comma is
    # decimal if a digit precedes it, and if all that follows, up to the next comma or the end, is
    # digits and perhaps a unit.
    decimals_and_unit = r"\d+ ?[a-z]*\s*(?:,|$)"
    comma_not_after_digit = r"(?<!\d),"
    comma_not_before_decimals = rf",(?!{decimals_and_unit})"
    parts = re.split(f"{comma_not_after_digit}|{comma_not_before_decimals}", unquoted(text))
    found: dict[str, str] = {}
    for part in filter(str.strip, parts):
        # Split at the first "=", since a value may contain more of them. If the separator is ":",
        # split at the last one, since a name may contain colons.
        pair_name, has_separator, value = (
            part.partition(separator) if separator == "=" else part.rpartition(separator)
        )
        pair_name = pair_name.strip()
        if not has_separator or not pair_name or pair_name in found:
            raise ValueError(text)
        found[pair_name] = value.strip()
    return found


def listed[T](expected: str, read: Callable[[str], T]) -> Kind[T]:
    """Return a Kind that accepts comma-separated text or, from a config file, a list."""
    return Kind(expected, read, read_list=lambda written: read(",".join(written)))


# The first four kinds differ in what they change. VERBATIM changes nothing. NAME strips blanks,
# BARE also strips quotes, and WORD also turns the text into lower case.
VERBATIM = Kind("a string", str)
NAME = Kind("a string", name, warning_for=_warning_about_name)
BARE = Kind("a string", unquoted)
WORD = Kind("one word", word)
PATH = Kind("a path", path, warning_for=warning_about_path)
FLAG = Kind("1 or 0", flag)
COUNT = Kind("an integer, 0 or more", count)
NUMBER = Kind("a number, 0 or more", number)
SIZE = Kind("a size such as 5GB or 500MB", size)
SECONDS = Kind("a number of seconds", seconds)
LIMIT = Kind("a number of seconds, or null", limit)
ITEMS = listed("a list", items)
