"""Reads `--notify`: the URL or the command that gets a job's notifications.

The text is a secret, since whoever has a webhook's URL can post there. No message repeats it.
"""

import dataclasses
import hashlib
import logging
import re
from collections.abc import Mapping
from urllib.parse import urlsplit

from everstep.errors import ConfigError
from everstep.settings import placeholders, shell_commands, spelling
from everstep.settings.hosts import is_loopback

VARIABLE = "EVERSTEP_NOTIFY"
# Messages name the option thus if it comes from the command line, and add its origin otherwise.
OPTION = "--notify"
HIDDEN = "(secret)"
_SCHEME = re.compile(r"([a-zA-Z][a-zA-Z0-9+.-]*)://")
_URL_WITHOUT_SCHEME = re.compile(r"[\w-]+(\.[\w-]+)+(:\d+)?/\S*|[\w.-]+:\d+(/\S*)?")
_MAIL_ADDRESS = re.compile(r"(mailto:)?[\w.+-]+@[\w.-]+")

log = logging.getLogger("everstep")


@dataclasses.dataclass(frozen=True)
class Receiver:
    """The destination of notifications. Exactly one of `url` and `command` is set."""

    url: str = dataclasses.field(default="", repr=False)
    command: str = dataclasses.field(default="", repr=False)

    @property
    def digest(self) -> str:
        """A hash that identifies the receiver on every node, without revealing the secret."""
        return hashlib.sha256((self.url or self.command).encode(errors="replace")).hexdigest()[:16]


def receiver(
    text: str, where: str = "--notify", environ: Mapping[str, str] | None = None
) -> Receiver | None:
    """Parse the text. Return None if it names no receiver, and raise ConfigError if it is invalid.

    The variables of `environ` are replaced in a URL. A command leaves that to its shell.
    """
    target = spelling.unquoted(placeholders.expanded(text, environ or {}))
    if target.lower() in (*shell_commands.WORDS_FOR_OFF, *shell_commands.WORDS_FOR_UNSET):
        return None
    if target.lower() in shell_commands.WORDS_FOR_ON:
        log.warning(
            "%s is %s, so no notifications are sent: give a webhook's URL or a command",
            where,
            target,
        )
        return None
    # Chat and mail programs put a URL into angle brackets.
    url = target[1:-1] if target.startswith("<") and target.endswith(">") else target
    scheme = _SCHEME.match(url)
    if scheme is not None:
        _check_url(url, scheme[1].lower(), where)
        if where == OPTION:
            _check_shows_no_secret(spelling.unquoted(text), urlsplit(url).hostname or "")
        if placeholders.VARIABLE.search(url):
            log.warning(
                "%s has a variable that is not set, so it stays unexpanded in the URL", where
            )
        if re.search(r"[,;]https?://", url):
            log.warning("%s is treated as one URL: for several receivers, give a command", where)
        return Receiver(url=url)
    # A variable may hold a program's path that looks like one of the next two.
    written = spelling.unquoted(text)
    if _URL_WITHOUT_SCHEME.fullmatch(written):
        raise ConfigError(
            f"{where} looks like a URL without its scheme: begin it with https://, or with ./ if "
            "it is the path of a program"
        )
    if _MAIL_ADDRESS.fullmatch(written):
        raise ConfigError(
            f"{where} is a mail address: give a command that sends the mail, such as "
            "'mail -s everstep ADDRESS'"
        )
    command = shell_commands.command(text)
    _warn_unless_runnable(placeholders.expanded(command, environ or {}), where)
    return Receiver(command=command)


def _check_shows_no_secret(written: str, host: str) -> None:
    """Refuse a URL of the command line that may show a secret. A variable shows nothing."""
    after_scheme = placeholders.VARIABLE.sub("", written).partition("://")[2]
    # The path of a public webhook is its secret. That of a local server only names a route.
    secret_parts = r"[?#@]" if is_loopback(host) else r"[/?#@]"
    if re.search(secret_parts, after_scheme.rstrip("/>")):
        raise ConfigError(
            f"every user of this machine can read the URL of {OPTION} with `ps`, and its path, query "
            f"or login may be a secret: set {VARIABLE} instead, or `notify` in the configuration "
            "file of `everstep run`"
        )


def _warn_unless_runnable(command: str, where: str) -> None:
    placeholder = placeholders.first_in(command)
    # The shell itself fills in a command such as $(which mail).
    is_for_shell = re.match(r"`|\$\([a-z]", command) is not None
    if placeholder and command.startswith(placeholder) and not is_for_shell:
        log.warning(
            "%s begins with a variable that is not set, so notifications may not be delivered",
            where,
        )
    elif shell_commands.lacks_program(command):
        log.warning(
            "%s is neither an https:// URL nor a program on this machine, so notifications may "
            "not be delivered",
            where,
        )


def _check_url(url: str, scheme: str, where: str) -> None:
    if scheme not in ("http", "https"):
        raise ConfigError(f"{where} must be an http:// or https:// URL, or a command")
    try:
        parts = urlsplit(url)
        # Reading `port` raises ValueError unless it is absent, or a number from 0 to 65535.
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
SHARE = spelling.Kind("a fraction from 0 to 1, such as 0.8 or 80%", _share)
