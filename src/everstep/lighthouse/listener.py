"""Serves the lighthouse's port, and limits what a client can use up.

It closes new connections when file descriptors run short, and cuts connections that send no
request. It refuses requests that are too large, or that come from other sites' web pages.
"""

import asyncio
import ipaddress
import logging
import math
import os
import resource
import socket
import ssl
import time
from collections.abc import Awaitable, Callable
from urllib.parse import urlsplit

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.typedefs import Middleware

from everstep.net.descriptors import raise_descriptor_limit
from everstep.net.tcp_options import set_tcp_options

BACKLOG = 4096
# aiohttp closes a connection that is idle for this long after a response. In addition, `Connection`
# gives a client twice this time to send each request, including its first one. Neither limit
# applies to event streams, or to links.
KEEPALIVE_TIMEOUT_S = 15.0
# The maximum size of one request. The client of a link may also send only this much until it is
# authenticated.
REQUEST_BYTES_MAX = 32 << 10
TOO_LARGE = (
    f"a request to a lighthouse may have at most {REQUEST_BYTES_MAX >> 10} kB, including its URL "
    "and headers, and needs no body. In a browser, delete the cookies of this host.\n"
)
# After a 413 response, further bytes are read and discarded for this long. Most clients send all of
# a request before they read, and would miss the response if the connection were cut at once.
DISCARD_S = 5.0
# This many descriptors are kept free for the journals and whatever else the process opens later.
FDS_RESERVED = 64
LOG_REPEAT_S = 60.0
# Connections to these paths get no deadline here, since their handlers have their own timeouts.
_LONG_LIVED_PATHS = ("/link", "/api/v1/events", "/api/v1/watch")

log = logging.getLogger("everstep.lighthouse")
_http_log = logging.getLogger("everstep.http")


class Connection(web.RequestHandler):
    """One HTTP connection, which is cut if it sends too much or begins no request in time.

    The client has `2 * keepalive_s` seconds to send each request. If it stays idle after a
    response, aiohttp closes the connection sooner, after `keepalive_s` seconds.
    """

    __slots__ = ("_bytes_left", "_keepalive_s", "_timer", "is_refused", "is_relayed", "lost")

    def __init__(self, server: web.Server, keepalive_s: float) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]
            logger=_http_log,
            keepalive_timeout=keepalive_s,
            lingering_time=0.0,  # nothing here reads a body
            max_line_size=REQUEST_BYTES_MAX,
            max_field_size=REQUEST_BYTES_MAX,
        )
        self._keepalive_s = keepalive_s
        # This timer cuts the connection at its deadline. Links and event streams have none.
        self._timer: asyncio.TimerHandle | None = None
        self._bytes_left: float = REQUEST_BYTES_MAX
        # True once the client has been sent a 413. Whatever it sends after that is discarded.
        self.is_refused = False
        # True if another agent relays this connection (proxy.py), so the real client is unknown.
        self.is_relayed = False
        self.lost = asyncio.Event()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        set_tcp_options(transport.get_extra_info("socket"))
        super().connection_made(transport)
        self.expect_request()

    def connection_lost(self, exc: BaseException | None) -> None:
        self.cancel_deadline()
        self.lost.set()
        super().connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        if self.is_refused:
            return
        self._bytes_left -= len(data)
        if self._bytes_left >= 0:
            super().data_received(data)
        elif self._timer is not None:
            self.refuse_as_too_large()
        elif self.transport is not None:
            # There is no timer, so this is a link or an event stream. Its response has begun
            # already, and it is too late for a 413.
            self.transport.abort()

    def refuse_as_too_large(self) -> None:
        """Answer with status 413, and take no further request from this connection."""
        if self.transport is None or self.is_refused:
            return
        self.is_refused = True
        head = (
            "HTTP/1.1 413 Content Too Large\r\nContent-Type: text/plain\r\n"
            f"Content-Length: {len(TOO_LARGE)}\r\nConnection: close\r\n\r\n"
        )
        self.transport.write((head + TOO_LARGE).encode())
        self.cancel_deadline()
        self._timer = asyncio.get_running_loop().call_later(DISCARD_S, self.transport.abort)

    def lift_byte_limit(self) -> None:
        """Lift the limit on bytes for an authenticated link. Its frames have their own limit."""
        self._bytes_left = math.inf

    def cancel_deadline(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def expect_request(self) -> None:
        """Give the client a new allowance of bytes, and a new deadline for its next request.

        The client must also have read the response to its last request by then.
        """
        if self.is_refused:
            return
        self.cancel_deadline()
        self._bytes_left = REQUEST_BYTES_MAX
        if self.transport is not None:
            self._timer = asyncio.get_running_loop().call_later(
                2 * self._keepalive_s, self.transport.abort
            )


def protocol_factory(
    runner: web.AppRunner, keepalive_s: float = KEEPALIVE_TIMEOUT_S
) -> Callable[[], asyncio.Protocol]:
    """Return the protocol factory for new connections to the runner's app.

    The factory closes a new connection at once if the process is short of file descriptors.
    """
    server = runner.server
    assert server is not None
    raise_descriptor_limit()
    fds_max, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    fds_in_use = len(os.listdir("/proc/self/fd"))
    connections_max = max(1, fds_max - fds_in_use - FDS_RESERVED)
    warned_at = -math.inf

    def connection() -> asyncio.Protocol:
        nonlocal warned_at
        if len(server.connections) < connections_max:
            return Connection(server, keepalive_s)
        if time.monotonic() >= warned_at + LOG_REPEAT_S:
            warned_at = time.monotonic()
            log.warning(
                "no room for more connections open=%d remedy='raise the limit: ulimit -n'",
                connections_max,
            )
        return _Refusal()

    return connection


async def listen(
    runner: web.AppRunner,
    listener: socket.socket,
    tls: ssl.SSLContext | None,
    keepalive_s: float = KEEPALIVE_TIMEOUT_S,
) -> asyncio.Server:
    """Serve the runner's app on a socket that is bound."""
    handshake_s = keepalive_s if tls is not None else None
    # asyncio uses `backlog` for two things: the length of the kernel's queue, and the number of
    # connections that it accepts in one go. It accepts all of those before `protocol_factory` can
    # count or refuse the first, so a large batch could use up the reserved descriptors. We
    # therefore give asyncio a small number, and lengthen the kernel's queue with `listener.listen`.
    serving = await asyncio.get_running_loop().create_server(
        protocol_factory(runner, keepalive_s),
        sock=listener,
        ssl=tls,
        backlog=FDS_RESERVED // 8,
        ssl_handshake_timeout=handshake_s,
    )
    listener.listen(BACKLOG)
    return serving


class _Refusal(asyncio.Protocol):
    """Closes a connection for which there is no room."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport.close()


@web.middleware
async def enforce_limits(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Refuse a request that is too large, and renew its connection's deadline (a middleware)."""
    connection = request.protocol
    if not isinstance(connection, Connection):
        return await handler(request)
    if (request.content_length or 0) > REQUEST_BYTES_MAX:
        connection.refuse_as_too_large()
    if connection.is_refused:
        # The 413 has been sent. If we returned now, aiohttp would send a second response and close
        # the connection. So wait until the client closes it, or until it is cut after DISCARD_S.
        await connection.lost.wait()
        return web.Response()
    # The deadline is renewed twice. Here it limits the time that the handler may take, and in
    # `finally` it limits the wait for the next request.
    if request.path in _LONG_LIVED_PATHS:
        connection.cancel_deadline()
    else:
        connection.expect_request()
    try:
        return await handler(request)
    finally:
        connection.expect_request()


def lift_byte_limit(request: web.Request) -> None:
    """Lift the limit on bytes for a client that has proved that it knows the job token."""
    if isinstance(request.protocol, Connection):
        request.protocol.lift_byte_limit()


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Filter out log records about clients that send invalid HTTP, or disconnect mid-request."""
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, HttpProcessingError | ConnectionError)


_http_log.addFilter(_is_worth_logging)


def refuse_foreign_pages(*, has_token: bool) -> Middleware:
    """Return a middleware that refuses a browser's requests from other sites' pages.

    Suppose a page of evil.example makes its visitor's browser send a request here. There are two
    cases, and a check for each:

    - The page uses our address. Then `Origin` names evil.example, and differs from `Host`.
    - The page uses its own host name, and has made that resolve to this machine (DNS rebinding).
      Then `Origin` and `Host` match, but `Host` is not a name of this machine. This is checked only
      if there is no job token. A token keeps the page out by itself, since the page cannot know it.
    """

    @web.middleware
    async def check(
        request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
    ) -> web.StreamResponse:
        host = request.headers.get("Host")
        origin = request.headers.get("Origin")
        if origin is not None and urlsplit(origin).netloc != host:
            raise web.HTTPForbidden(text="requests from pages of other sites are not allowed\n")
        # Every browser sends a Host header, so a request without one comes from no page.
        if not has_token and host is not None and not _is_local_name_or_ip(host):
            text = (
                "without a job token this lighthouse must be addressed as localhost, by its "
                "machine's name, or by an IP address\n"
            )
            raise web.HTTPForbidden(text=text)
        return await handler(request)

    return check


def _is_local_name_or_ip(host: str) -> bool:
    """Return whether a Host header is an IP address, or names localhost or this machine."""
    try:
        name = urlsplit(f"//{host}").hostname or ""
        if name in ("localhost", socket.gethostname().lower()) or name.endswith(".localhost"):
            return True
        ipaddress.ip_address(name)
    except ValueError:
        return False
    return True
