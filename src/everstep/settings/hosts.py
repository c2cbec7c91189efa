"""What an address stands for: a lighthouse's URL, this machine, or a host that needs IPv6.

addresses.py parses the text. Only `is_ipv6` asks the system's resolver.
"""

import contextlib
import ipaddress
import socket
from urllib.parse import urlsplit

from everstep.errors import ConfigError
from everstep.settings import addresses, placeholders, spelling

LIGHTHOUSE_PORT = 29520


def lighthouse_url(address: str, name: str = "lighthouse") -> str:
    """Turn `host:port`, a port alone or an http(s) URL into a URL without a final slash.

    Several addresses are separated by commas. An invalid address raises a ConfigError whose message
    begins with `name`.
    """
    try:
        urls = addresses.lighthouse_urls(str(address), LIGHTHOUSE_PORT)
    except ValueError as error:
        is_explained = isinstance(error, spelling.ValueErrorWithHint)
        advice = error if is_explained else "give host:port or http://host:port"
        shown = addresses.without_secrets(str(address))
        if placeholder := placeholders.first_in(shown):
            advice = spelling.not_replaced(placeholder)
        raise ConfigError(f"{name}={shown!r} is not a valid lighthouse address; {advice}") from None
    addresses.warn_of_missing_ports(str(address), LIGHTHOUSE_PORT, name)
    return ",".join(urls)


def first_address(urls: str) -> tuple[str, int]:
    """Return the host and port of the first of these URLs, which are separated by commas."""
    parts = urlsplit(urls.partition(",")[0])
    return parts.hostname or "", parts.port or 80


def is_ipv6(host: str) -> bool:
    """Return whether the host is an IPv6 address, or a name that has only such addresses."""
    with contextlib.suppress(OSError):
        families = {family for family, *_ in socket.getaddrinfo(host, None)}
        return families == {socket.AF_INET6}
    return ":" in host


def is_loopback(host: str) -> bool:
    """Return whether the host is `localhost` or a loopback address, in any spelling."""
    try:
        name = addresses.host(host)
        return name == "localhost" or ipaddress.ip_address(name).is_loopback
    except ValueError:
        return False
