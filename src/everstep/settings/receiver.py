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
    # `spelling.trimmed` strips the blanks around a text, and `spelling.bare` strips quotes too.
    bare = spelling.bare(text)
    if bare.lower() in ("", spelling.OFF, "none", "null"):
        return None
    scheme = _SCHEME.match(bare)
    if scheme is not None:
        _check_url(bare, scheme[1].lower(), where)
        return Receiver(url=bare)
    if _URL_WITHOUT_SCHEME.fullmatch(bare):
        raise ConfigError(
            f"{where} looks like a URL without its scheme: begin it with https://, or with ./ if "
            "it is the path of a program"
        )
    if _MAIL_ADDRESS.fullmatch(bare):
        raise ConfigError(
            f"{where} is a mail address: give a command that sends the mail, such as "
            "'mail -s everstep ADDRESS'"
        )
    # Quotes around a whole command are left over from an env file, and are removed. They stay if
    # they quote the path of a program. A text counts as quoted once if its first character, the
    # quote, occurs exactly twice. For a text without quotes, both choices below are the same.
    is_quoted_once = spelling.trimmed(text).count(spelling.trimmed(text)[0]) == 2
    is_one_program = "/" in bare.partition(" ")[0]
    return Receiver(
        command=bare if is_quoted_once and not is_one_program else spelling.trimmed(text)
    )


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
            f"{where} is no usable URL: it needs a host, a port below 65536 if it has one, and "
            "%20 or the like for each blank or special character"
        )


def _share(text: str) -> float:
    said = spelling.bare(text)
    share = spelling.number(said[:-1]) / 100 if said.endswith("%") else spelling.number(said)
    if share > 1:
        raise ValueError(text)
    return share


# The parser for the value of --notify-goodput.
SHARE = spelling.Kind("a share from 0 to 1, such as 0.8 or 80%", _share)
