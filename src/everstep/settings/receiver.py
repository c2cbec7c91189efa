"""Reads `--notify`: the URL or the command that gets a job's notifications.

The text is a secret, since whoever has a webhook's URL can post there. No message repeats it.
"""

import dataclasses
import hashlib
import re
from urllib.parse import urlsplit

from everstep.errors import ConfigError
from everstep.settings import spelling

VARIABLE = "EVERSTEP_NOTIFY"
HIDDEN = "(secret)"
_SCHEME = re.compile(r"([a-zA-Z][a-zA-Z0-9+.-]*)://")
_URL_WITHOUT_SCHEME = re.compile(r"[\w-]+(\.[\w-]+)+(:\d+)?/\S*|[\w.-]+:\d+(/\S*)?")
_MAIL_ADDRESS = re.compile(r"(mailto:)?[\w.+-]+@[\w.-]+")
# This maps each pair of typographic quotes to the straight pair that a shell understands.
_STRAIGHT_QUOTES = {"\u201c\u201d": '""', "\u2018\u2019": "''"}


@dataclasses.dataclass(frozen=True)
class Receiver:
    """The destination of notifications. Exactly one of `url` and `command` is set."""

    url: str = dataclasses.field(default="", repr=False)
    command: str = dataclasses.field(default="", repr=False)

    @property
    def digest(self) -> str:
        """A hash that identifies the receiver on every node, without revealing the secret."""
        return hashlib.sha256((self.url or self.command).encode(errors="replace")).hexdigest()[:16]


def receiver(text: str, where: str = "--notify") -> Receiver | None:
    """Parse the text. Return None if it is empty or "off", and raise ConfigError if invalid."""
    target = spelling.unquoted(text)
    if target.lower() in ("", spelling.OFF, "none", "null"):
        return None
    scheme = _SCHEME.match(target)
    if scheme is not None:
        _check_url(target, scheme[1].lower(), where)
        return Receiver(url=target)
    if _URL_WITHOUT_SCHEME.fullmatch(target):
        raise ConfigError(
            f"{where} looks like a URL without its scheme: begin it with https://, or with ./ if "
            "it is the path of a program"
        )
    if _MAIL_ADDRESS.fullmatch(target):
        raise ConfigError(
            f"{where} is a mail address: give a command that sends the mail, such as "
            "'mail -s everstep ADDRESS'"
        )
    return Receiver(command=_command(text))


def _command(text: str) -> str:
    """Return the shell command, without the quotes that an env file may have left around it.

    Quotes that the shell may need stay:

        "mail -s job me"          loses its quotes
        "/opt/my tools/notify"    keeps them, since its first word is a path
        "notify" "my job"         keeps them, since they are not one pair

    If the text begins and ends with typographic quotes, those count as straight ones.
    """
    trimmed = spelling.trimmed(text)
    ends = trimmed[0] + trimmed[-1]
    if ends in _STRAIGHT_QUOTES:
        trimmed = trimmed.translate(str.maketrans(ends, _STRAIGHT_QUOTES[ends]))
    unquoted = spelling.unquoted(trimmed)
    if unquoted == trimmed:
        return trimmed
    quote = trimmed[0]
    has_one_pair_of_quotes = trimmed.count(quote) == 2
    begins_with_path = "/" in unquoted.partition(" ")[0]
    return unquoted if has_one_pair_of_quotes and not begins_with_path else trimmed


def _check_url(url: str, scheme: str, where: str) -> None:
    if scheme not in ("http", "https"):
        raise ConfigError(f"{where} must be an http:// or https:// URL, or a command")
    try:
        parts = urlsplit(url)
        is_usable = bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_usable = False
    if not is_usable or not url.isascii() or not url.isprintable() or " " in url:
        raise ConfigError(
            f"{where} has no usable URL: a URL needs a host, its port (if any) must be from 1 to "
            "65535, and spaces and special characters must be percent-encoded, as in %20"
        )


def _share(text: str) -> float:
    digits = spelling.unquoted(text)
    is_percent = digits.endswith("%")
    share = spelling.number(digits.removesuffix("%")) / (100 if is_percent else 1)
    if share > 1:
        raise ValueError(text)
    return share


# The parser for the value of --notify-goodput.
SHARE = spelling.Kind("a share from 0 to 1, such as 0.8 or 80%", _share)
