"""Finds the address at which other processes can reach this host.

A MemberRuntime opens its servers there (runtime.py, group_runtime.py).
"""

from urllib.parse import urlsplit

from everstep.collectives.sockets import route_to
from everstep.errors import ConfigError


def address_towards(lighthouse: str) -> str:
    """Return the local address that routes to the lighthouse. Other members connect to it too.

    If `lighthouse` lists several URLs, the first is used.
    """
    first_url, *_ = lighthouse.split(",")
    parts = urlsplit(first_url)
    host = parts.hostname or ""
    try:
        return route_to((host, parts.port or 80))
    except OSError as error:
        raise ConfigError(
            f"the lighthouse's host {host!r} is unknown or unreachable: {error}"
        ) from error
