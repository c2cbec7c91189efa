"""Parses hosts, ports and lighthouse URLs. Nothing here queries DNS or opens a connection.

A request must never go to a host that the user did not mean. The system's resolver reads `29777` as
0.0.116.81 and `010.0.0.1` as 8.0.0.1. It takes the text `None`, which a template writes for a
missing value, for a host's name. So this module reads a bare number as a port on this machine, and
accepts as a host only a proper name or a complete IP address.
"""

import contextlib
import ipaddress
import logging
import re
import socket
import unicodedata
from typing import NamedTuple
from urllib.parse import unquote, urlsplit

from everstep.settings.redaction import redacted
from everstep.settings.spelling import SHOWN_CHARS_MAX, Kind, ValueErrorWithHint, count, unquoted

THIS_MACHINE = "127.0.0.1"
PORT_MAX = 65535
# This leaves room for leading zeros. Longer text is refused before it reaches `int`, which raises
# an error of its own for thousands of digits.
PORT_DIGITS_MAX = 10
# Docker's host name for a container is this many hexadecimal digits. By chance they may all be
# from 0 to 9, and the name then looks like a number.
CONTAINER_NAME_CHARS = 12
# Programs and templates write these words in place of a missing value.
WORDS_FOR_NOTHING = ("none", "null", "nil", "undefined", "false", "off")
# The resolver reads text of this form as an IPv4 address, whose parts may be octal or hexadecimal.
NUMBERS_WITH_DOTS = re.compile(r"(\d+|0x[\da-f]*)(\.(\d+|0x[\da-f]*))*\.?", re.IGNORECASE)

log = logging.getLogger("everstep")


class Address(NamedTuple):
    """A host, without brackets, and its port. The port is None where none was written."""

    host: str
    port: int | None


class DashboardUrl(NamedTuple):
    """The two parts of the URL of a job's dashboard: the lighthouse's URL, and the job's id."""

    lighthouse: str
    job_id: str


def host(text: str) -> str:
    """Parse a host's name or IP address. Raises ValueError if the text is neither."""
    name = _normalized(text)
    if name.startswith("[") and name.endswith("]"):
        name = name[1:-1].strip()
    if ":" in name:
        return _ipv6(name)
    if name.lower() in WORDS_FOR_NOTHING:
        raise ValueErrorWithHint("omit it if there is none")
    if name.lower() in ("http", "https"):
        raise ValueErrorWithHint("a URL must begin with http:// or https://")
    if name.lower().removesuffix(".") == "localhost":
        return "localhost"
    if NUMBERS_WITH_DOTS.fullmatch(name):
        return _ipv4(name)
    if not re.fullmatch(r"\w[\w-]{0,62}(\.\w[\w-]{0,62})*\.?", name):
        raise ValueErrorWithHint("a hostname may contain only letters, digits, dashes and dots")
    return name


def address(text: str) -> Address:
    """Parse HOST:PORT, a host alone, or a port of this machine. Other text raises ValueError."""
    cleaned = _normalized(text)
    if cleaned.isdecimal():
        return Address(THIS_MACHINE, _port_in_address(cleaned))
    if "://" in cleaned:
        raise ValueErrorWithHint(f"remove {cleaned.partition('://')[0]}://")
    is_ipv6_without_brackets = cleaned.count(":") > 1 and not cleaned.startswith("[")
    if ":" not in cleaned or cleaned.endswith("]") or is_ipv6_without_brackets:
        return Address(host(cleaned), None)
    name, _, digits = cleaned.rpartition(":")
    if not name:
        raise ValueErrorWithHint(
            f"the host is missing; on this machine it is {THIS_MACHINE}:{digits}"
        )
    return Address(host(name), _port_in_address(digits) if digits else None)


def lighthouse_urls(text: str, default_port: int) -> list[str]:
    """Parse comma-separated addresses or URLs. Raises ValueError if one is invalid.

    Return them as URLs, without duplicates and without trailing slashes.
    """
    entries = [unquoted(entry) for entry in unquoted(text).removesuffix(",").split(",")]
    ports = [entry for entry in entries if entry.isdecimal()]
    if ports and len(ports) < len(entries):
        # In `node1:29520,29521`, the user is unlikely to mean port 29521 of this machine.
        raise ValueErrorWithHint(f"write the host before {ports[0]}, too")
    return list(dict.fromkeys(_lighthouse_url(entry, default_port) for entry in entries))


def warn_of_missing_ports(text: str, default_port: int, where: str) -> None:
    """Warn of a list like `a,b,c:29400`, in which `a` and `b` get `default_port`.

    --rdzv-endpoint gives all three the last port. Other lists cannot follow it, because they may
    name servers on different ports, and omit the usual one.
    """
    parsed = []
    for entry in unquoted(text).split(","):
        # Skip URLs, which `address` rejects. Their scheme implies a port.
        with contextlib.suppress(ValueError):
            parsed.append(address(entry))
    without_port = [each.host for each in parsed if each.port is None]
    ports = [each.port for each in parsed if each.port is not None]
    if without_port and ports and ports[-1] != default_port:
        log.warning(
            "%s: the port of %s is %d, and not %d. Write a port after each host",
            where,
            " and ".join(without_port),
            default_port,
            ports[-1],
        )


def parse_dashboard_url(url: str) -> DashboardUrl | None:
    """Return the lighthouse and the job if the URL has the form of a job's dashboard.

    A match does not prove that the URL is a dashboard: a proxy may serve a lighthouse at that path.
    """
    found = re.fullmatch(r"(https?://[^/,]+(?:/[^,]*)?)/jobs/([^/,]+)", url)
    return DashboardUrl(found[1], unquote(found[2])) if found else None


def shortest(url: str) -> str:
    """Shorten `http://HOST:PORT` to `HOST:PORT`. Return any other URL unchanged."""
    return url.removeprefix("http://") if re.fullmatch(r"http://[^/]+:\d+", url) else url


def without_secrets(text: str) -> str:
    """Return the address for a message: truncated, and without a password or a `#key=` value."""
    return re.sub(r"(?<=#key=)[^,]*|(?<=://)[^/@]*(?=@)", "...", redacted(text))[:SHOWN_CHARS_MAX]


def _lighthouse_url(text: str, default_port: int) -> str:
    # The URL of a job's dashboard may end in `#key=...`, which only the browser needs.
    url = text.partition("#key=")[0]
    has_scheme = "://" in url
    parts = urlsplit(url if has_scheme else f"http://{url}")
    has_extra_parts = "@" in parts.netloc or parts.query or parts.fragment or re.search(r"\s", url)
    if parts.scheme not in ("http", "https") or has_extra_parts:
        raise ValueError(text)
    if has_scheme and parts.netloc.isdecimal():
        raise ValueErrorWithHint(
            f"on this machine it is {parts.scheme}://{THIS_MACHINE}:{parts.netloc}"
        )
    # In `::1:8080`, the last number could be a port or the end of the IPv6 address. With four or
    # more digits it looks like a port, so the user must say which it is.
    before, _, last = parts.netloc.rpartition(":")
    is_ipv6_without_brackets = ":" in before and not before.startswith("[")
    looks_like_port = last.isdecimal() and len(last) >= 4
    if is_ipv6_without_brackets and looks_like_port:
        raise ValueErrorWithHint("an IPv6 address needs brackets, as in [::1]:29520")
    name, port = address(parts.netloc)
    if port == 0:
        raise ValueErrorWithHint("give the port that the lighthouse has printed, not 0")
    # A URL without a port, such as `https://host`, keeps its scheme's own port.
    if port is None and not has_scheme:
        port = default_port
    # An IPv6 address is not lower-cased, since an interface name after its % is case-sensitive.
    netloc = f"[{name}]" if ":" in name else name.lower()
    if port is not None:
        netloc += f":{port}"
    return f"{parts.scheme}://{netloc}{parts.path.rstrip('/')}"


def _normalized(text: str) -> str:
    """Normalize Unicode as the resolver does, so that a full-width digit counts as a digit."""
    # U+3002 is the ideographic full stop. It counts as a dot in a host's name, but NFKC keeps it.
    return unquoted(unicodedata.normalize("NFKC", text).replace("\u3002", "."))


def _port_in_address(digits: str) -> int:
    """Parse the port within an address."""
    if not digits.isdecimal() or len(digits) > PORT_DIGITS_MAX or int(digits) > PORT_MAX:
        raise ValueErrorWithHint(f"a port is a number up to {PORT_MAX}")
    return int(digits)


def _port_setting(text: str) -> int:
    """Parse a port that is a setting of its own, and so may have quotes or blanks around it."""
    port = count(text)
    if port > PORT_MAX:
        raise ValueError(text)
    return port


def _ipv6(name: str) -> str:
    try:
        ipaddress.IPv6Address(name)
    except ValueError:
        raise ValueErrorWithHint(
            "a host cannot contain a colon, unless it is an IPv6 address"
        ) from None
    return name


def _ipv4(name: str) -> str:
    """Accept a numeric host only if the resolver would read it as the user meant it.

    The user means decimal numbers, but the resolver takes a leading zero for octal. So `010.0.0.1`
    is refused, since it would be 8.0.0.1. `10.0.0.01` is 10.0.0.1 either way, which is returned.
    """
    # `resolved` is the resolver's reading, or "" if it does not take the name for an address.
    try:
        resolved = socket.inet_ntoa(socket.inet_aton(name))
    except OSError:
        resolved = ""
    is_container_name = not resolved and len(name) >= CONTAINER_NAME_CHARS and name.isdecimal()
    if is_container_name:
        return name
    # `int` raises for a part that is hexadecimal or empty. Such a name is refused below.
    with contextlib.suppress(ValueError):
        in_decimal = ".".join(str(int(part)) for part in name.split("."))
        # `0` and `127.1` are usual short forms, and both stay on this machine.
        is_local_short_form = in_decimal == "0" or name.startswith("127.")
        if resolved and (in_decimal == resolved or is_local_short_form):
            return resolved
    if name.isdecimal():
        raise ValueErrorWithHint("a number alone is a port, not a host")
    raise ValueErrorWithHint("an IPv4 address has four numbers up to 255, without leading zeros")


PORT = Kind(f"a port, up to {PORT_MAX}", _port_setting)
HOST = Kind("a hostname or address", host)
ADDRESS = Kind("HOST:PORT", address)
