"""Recognizes torchft's own lighthouse, which a user may have left running at the job's address.

It answers all our paths with an empty 404. Only the title of its dashboard says what it is. It has
no TLS, and the request for that page carries no token.
"""

import asyncio
import contextlib
import http.client
from urllib.parse import urlsplit

import aiohttp

_TITLE = b"Lighthouse Dashboard - torchft"
_PAGE_START_BYTES = 256
# A slower answer only costs the more precise error message.
_TIMEOUT_S = 2.0


def message(url: str) -> str:
    return (
        f"{url} is torchft's lighthouse, which Everstep cannot use: stop it, and start `everstep "
        f"lighthouse --port {urlsplit(url).port}`, which takes the same flags"
    )


def is_seen_at(url: str) -> bool:
    """Return whether torchft's dashboard can be read at `url` right now."""
    parts = urlsplit(url)
    if parts.scheme != "http":
        return False
    connection = http.client.HTTPConnection(parts.hostname or "", parts.port, timeout=_TIMEOUT_S)
    with contextlib.suppress(OSError, http.client.HTTPException), contextlib.closing(connection):
        connection.request("GET", f"{parts.path}/")
        with connection.getresponse() as response:
            return _TITLE in response.read(_PAGE_START_BYTES)
    return False


async def is_seen_by(session: aiohttp.ClientSession, url: str) -> bool:
    """Do what `is_seen_at` does, on an event loop."""
    timeout = aiohttp.ClientTimeout(total=_TIMEOUT_S)
    with contextlib.suppress(aiohttp.ClientError, asyncio.TimeoutError):
        async with session.get(f"{url}/", timeout=timeout, allow_redirects=False) as response:
            return _TITLE in await response.content.read(_PAGE_START_BYTES)
    return False
