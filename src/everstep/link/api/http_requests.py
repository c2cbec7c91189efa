"""Sends one HTTP request to a lighthouse, and turns a bad answer into an error with a remedy.

A *target* (dial.py) has the job's token and the addresses of one or several lighthouses.
`request_in_turn` tries the addresses until one answers. A caller that picks the address and reads
the response itself, such as subscription.py, uses `connect` and `request`. All three functions
block.
"""

import http.client
from urllib.parse import urlsplit

from everstep.errors import ConfigError, LighthouseUnreachable
from everstep.link.websocket import auth, torchft_lighthouse
from everstep.link.websocket.dial import (
    LinkTarget,
    client_tls_context,
    describe_error,
    not_a_lighthouse_message,
)

# This is aiohttp's answer to a path that it does not know.
NO_SUCH_ROUTE = "404: Not Found"
# Under failover, an agent sets this header when it answers a request itself, because it has no
# lighthouse to forward the request to (lighthouse/proxy.py).
NOBODY_LEADS = "Everstep-Nobody-Leads"
# With several lighthouses, the connect timeout after which the next one is tried.
TRY_NEXT_AFTER_S = 1.5


def connect(target: LinkTarget, url: str, timeout_s: float) -> http.client.HTTPConnection:
    """Connect to `url`, which is one of the target's lighthouses.

    `timeout_s` is the socket's timeout. Raises OSError if connecting fails, and ConfigError if the
    target's `tls_ca` is unusable.
    """
    parts = urlsplit(url)
    connection = http.client.HTTPConnection(parts.hostname or "", parts.port, timeout=timeout_s)
    if parts.scheme == "https":
        host = parts.hostname or ""
        connection = http.client.HTTPSConnection(
            host, parts.port, timeout=timeout_s, context=client_tls_context(target)
        )
    connection.connect()
    return connection


def request(
    connection: http.client.HTTPConnection,
    target: LinkTarget,
    method: str,
    path: str,
    scope: str,
    body: bytes | None = None,
) -> http.client.HTTPResponse:
    """Send one request, and return the response.

    `scope` is the permission that the request needs: "read" or "operate".

    Raises OSError or HTTPException, and LighthouseRefused for a wrong token.
    """
    token = target.credentials.token
    headers = {}
    if token is not None:
        headers["Authorization"] = f"Bearer {auth.http_key(token, scope)}"
    connection.request(method, path, body, headers)
    response = connection.getresponse()
    if response.status == http.client.UNAUTHORIZED:
        raise auth.bad_token_error(token)
    return response


def check_that_a_lighthouse_answers(response: http.client.HTTPResponse, url: str) -> None:
    """Raise ConfigError if the response cannot have come from a lighthouse's API."""
    is_empty_404 = response.status == http.client.NOT_FOUND and response.length == 0
    if is_empty_404 and torchft_lighthouse.is_seen_at(url):
        raise ConfigError(torchft_lighthouse.message(url))
    # These two statuses reject the HTTP method. A lighthouse accepts every method that we send.
    if response.status in (http.client.METHOD_NOT_ALLOWED, http.client.NOT_IMPLEMENTED):
        raise ConfigError(not_a_lighthouse_message(url))
    # The API never answers with the type text/html. Even a job's HTML report comes as text/plain.
    # So a web page with status 200 or 404 means a wrong address. A page with another status proves
    # nothing: a proxy may send a 502 page while its lighthouse is down.
    is_web_page = response.headers.get_content_type() == "text/html"
    if is_web_page and response.status in (http.client.OK, http.client.NOT_FOUND):
        raise ConfigError(not_a_lighthouse_message(url))


def request_in_turn(
    target: LinkTarget,
    method: str,
    path: str,
    scope: str,
    *,
    may_repeat: bool = True,
    body: bytes | None = None,
) -> str:
    """Try the target's lighthouses in turn, and return the text of the first that answers.

    Pass `may_repeat=False` for a request that does harm if it arrives twice. If such a request is
    sent and gets no answer, the remaining addresses are not tried.

    Raises LighthouseUnreachable if none answers, or for status 503. Raises LighthouseRefused for a
    wrong token, and ConfigError for any other error status.
    """
    # This says for each address that was tried why it has failed.
    reasons = []
    # This many addresses have had nobody listening.
    closed_ports = 0
    full_timeout_s = target.connect_timeout_s
    for url in target.urls:
        may_have_arrived = False
        try:
            # Connecting gets a short timeout while other addresses are left to try.
            is_last = url == target.urls[-1]
            connection = connect(target, url, full_timeout_s if is_last else TRY_NEXT_AFTER_S)
            # The request itself always gets the full timeout.
            connection.sock.settimeout(full_timeout_s)
            may_have_arrived = True
            try:
                response = request(
                    connection, target, method, urlsplit(url).path + path, scope, body
                )
                check_that_a_lighthouse_answers(response, url)
                text = response.read().decode(errors="replace").strip()
            finally:
                connection.close()
        except (OSError, http.client.HTTPException) as error:
            if may_have_arrived and not may_repeat:
                raise LighthouseUnreachable(
                    f"no answer from {url} ({describe_error(error)}), so it is unknown whether "
                    f"the request has arrived: check with `{target.command('status')}` before you "
                    "repeat it, and remove that address if it remains unresponsive"
                ) from error
            reasons.append(describe_error(error))
            if isinstance(error, ConnectionRefusedError):
                closed_ports += 1
            continue
        if response.getheader(NOBODY_LEADS) is None:
            _check_status(response.status, text, url, path)
            return text
        # The header is set: an agent has answered that it knows no lighthouse. Perhaps that agent
        # is just cut off from the job's other nodes, so try the next address.
        reasons.append(text)
    message = f"no lighthouse at {target.url}: {'; '.join(dict.fromkeys(reasons))}"
    if closed_ports == len(target.urls):
        message += ". The job may have ended: a lighthouse that `everstep run` starts ends with it"
    raise LighthouseUnreachable(message)


def _check_status(status: int, text: str, url: str, path: str) -> None:
    """Raise LighthouseUnreachable for status 503, and ConfigError for any other but 200."""
    if status == http.client.OK:
        return
    if status == http.client.SERVICE_UNAVAILABLE:
        raise LighthouseUnreachable(text)
    if text == NO_SUCH_ROUTE and urlsplit(url).path:
        # The lighthouse's URL has a prefix, as in http://HOST:PORT/PREFIX, which may be wrong.
        raise ConfigError(not_a_lighthouse_message(url))
    if text == NO_SUCH_ROUTE and path.startswith("/api/v1/force-lead"):
        # Only an agent that takes part in failover has this route.
        raise ConfigError(f"the lighthouse at {url} has no failover, so it is already the leader")
    if text == NO_SUCH_ROUTE:
        raise ConfigError(f"the lighthouse at {url} does not support this request: upgrade it")
    raise ConfigError(text or f"HTTP {status}")
