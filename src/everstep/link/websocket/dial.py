"""Opens one authenticated WebSocket to a lighthouse."""

import asyncio
import dataclasses
import os
import ssl
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path

import aiohttp

from everstep.core.commands import everstep_command, option_words
from everstep.core.messages import Refused
from everstep.core.types import RefusalCode, RemoteProtocolError
from everstep.errors import ConfigError, LighthouseRefused
from everstep.link.websocket import auth, codec, torchft_lighthouse
from everstep.settings import addresses

# The timeout of one try to connect a socket. client.py adds `auth.HANDSHAKE_S` for the handshakes.
CONNECT_TIMEOUT_S = 5.0
# The ping interval when there are several lighthouses. If no pong arrives within half an interval,
# the connection is closed, since another lighthouse may lead by then.
PING_INTERVAL_S = 3.0
# After one lighthouse has answered, we wait this long for the others. An answer from a second
# lighthouse means a wrong setup, since only one may lead.
SECOND_ANSWER_WAIT_S = 0.1
# The timeout of the WebSocket's closing handshake.
CLOSE_TIMEOUT_S = 0.5

DialTask = asyncio.Task[tuple[aiohttp.ClientWebSocketResponse, auth.Accepted]]


@dataclasses.dataclass(frozen=True, kw_only=True)
class LinkTarget:
    """The lighthouse's address and our credentials.

    `url` is as `config.lighthouse_url` returns it, and may list several URLs with commas. Such a
    list is one of two things:

    - Several lighthouses that share one `--state`. Only the one that leads accepts links.
    - Under failover, agents' proxies, which all forward to the same lighthouse.
    """

    url: str
    credentials: auth.Credentials
    # How long a link keeps trying to open, over all tries. An HTTP request has this timeout too.
    connect_timeout_s: float = 30.0
    # The option or environment variable that `url` came from, for error messages.
    named_by: str = "EVERSTEP_LIGHTHOUSE"
    tls_ca: Path | None = None
    # The file that the token was read from, if any.
    token_file: Path | None = None

    @property
    def urls(self) -> tuple[str, ...]:
        return tuple(self.url.split(","))

    @property
    def options(self) -> dict[str, object]:
        """Return the command-line options that select this lighthouse. Paths are absolute."""
        return {
            "lighthouse": ",".join(map(addresses.shortest, self.urls)),
            "token_file": self.token_file and self.token_file.absolute(),
            "tls_ca": self.tls_ca and self.tls_ca.absolute(),
        }

    def command(self, name: str, *arguments: object) -> str:
        """Return the line that runs `everstep NAME` for this job, for people to copy."""
        options = self.options
        lighthouse = options.pop("lighthouse")
        job = self.credentials.job_id
        return everstep_command(name, *arguments, lighthouse=lighthouse, job=job, **options)


def not_a_lighthouse_message(url: str) -> str:
    """Return the error message for a URL at which something other than a lighthouse's API answers.

    If the URL is that of a job's dashboard, the message says what to give instead.
    """
    dashboard = addresses.parse_dashboard_url(url)
    if dashboard is None:
        return (
            f"the server at {url} is not a lighthouse: check the port, and the path if it has one"
        )
    lighthouse = option_words(lighthouse=addresses.shortest(dashboard.lighthouse))
    return (
        f"{url} is the dashboard of a job, not the lighthouse's own address: give {lighthouse}, "
        f"and name the job by {option_words(job=dashboard.job_id)}, or for `everstep run` by "
        f"{option_words(rdzv_id=dashboard.job_id)}, or by EVERSTEP_JOB_ID"
    )


async def dial(
    session: aiohttp.ClientSession,
    target: LinkTarget,
    on_accepted: Callable[[auth.Accepted], None] = lambda _: None,
) -> aiohttp.ClientWebSocketResponse:
    """Connect to the lighthouse that leads, and return once both sides are authenticated.

    All of the target's URLs are tried at once. If two different lighthouses accept us, the groups
    of one job could end up at different ones, so this raises LighthouseRefused.

    `on_accepted` gets what the lighthouse has said of itself in the handshake.

    Raises LighthouseRefused, RemoteProtocolError, and aiohttp's and the system's errors.
    """
    url_of_task = {asyncio.create_task(_dial_one(session, target, url)): url for url in target.urls}
    pending = set(url_of_task)
    connected: list[DialTask] = []
    errors: list[BaseException] = []
    try:
        while pending and not connected:
            done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
            errors += [error for task in done if (error := task.exception()) is not None]
            connected = [task for task in done if task.exception() is None]
        if not connected:
            # A refusal says more than a failure to connect, so raise it if there is one.
            refusals = [error for error in errors if isinstance(error, LighthouseRefused)]
            raise refusals[0] if refusals else errors[0]
        # Give the other URLs a moment to answer too, and then count again.
        await asyncio.wait(url_of_task.keys(), timeout=SECOND_ANSWER_WAIT_S)
        connected = [task for task in url_of_task if task.done() and task.exception() is None]
        websockets, answers = zip(*(task.result() for task in connected), strict=True)
        # Several answers are fine if they come from one lighthouse, through different proxies.
        # `proxies[0]` is the proxy of the agent that runs the lighthouse, and so identifies it.
        is_one_lighthouse = len(connected) == 1 or all(
            answer.proxies and answer.proxies[0] == answers[0].proxies[0] for answer in answers
        )
        # Keep the first connection if all have reached the same lighthouse, and otherwise none.
        unwanted = websockets[1:] if is_one_lighthouse else websockets
        for websocket in unwanted:
            await websocket.close()
        if not is_one_lighthouse:
            several = " and ".join(url_of_task[task] for task in connected)
            detail = (
                f"{several} are independent lighthouses: start them with one --state that they "
                "share, or name only one of them"
            )
            raise LighthouseRefused(RefusalCode.BAD_CONFIG, detail)
        on_accepted(answers[0])
        first: aiohttp.ClientWebSocketResponse = websockets[0]
        return first
    finally:
        for task in url_of_task:
            task.cancel()


async def _dial_one(
    session: aiohttp.ClientSession, target: LinkTarget, url: str
) -> tuple[aiohttp.ClientWebSocketResponse, auth.Accepted]:
    try:
        websocket = await session.ws_connect(
            url + "/link",
            max_msg_size=codec.FRAME_BYTES_MAX,
            timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_TIMEOUT_S),
            heartbeat=PING_INTERVAL_S if len(target.urls) > 1 else None,
        )
    except aiohttp.WSServerHandshakeError as error:
        # Status 200 means that we got a web page where we asked for a WebSocket.
        if error.status == HTTPStatus.OK and addresses.parse_dashboard_url(url) is not None:
            raise LighthouseRefused(
                RefusalCode.BAD_CONFIG, not_a_lighthouse_message(url)
            ) from error
        is_not_found = error.status == HTTPStatus.NOT_FOUND
        if is_not_found and await torchft_lighthouse.is_seen_by(session, url):
            detail = torchft_lighthouse.message(url)
            raise LighthouseRefused(RefusalCode.BAD_CONFIG, detail) from error
        if error.status == HTTPStatus.FORBIDDEN:
            raise LighthouseRefused(RefusalCode.BAD_CONFIG, _forbidden_message(url)) from error
        raise
    try:
        return websocket, await _shake_hands(websocket, target.credentials)
    except BaseException:
        await websocket.close()
        raise


def _forbidden_message(url: str) -> str:
    """Return the possible causes of an HTTP 403. aiohttp does not expose the response's body."""
    return (
        f"{url} answers, but forbids this connection (HTTP 403). A lighthouse without a job token "
        "does so when it is addressed by a host name other than localhost or its machine's own: "
        "give its IP address, or give both it and this process a token (EVERSTEP_TOKEN_FILE). If "
        "that is not the cause, a proxy in between forbids the connection"
    )


async def _shake_hands(
    websocket: aiohttp.ClientWebSocketResponse, credentials: auth.Credentials
) -> auth.Accepted:
    challenge = auth.decode_from_server(await _receive_binary(websocket))
    if isinstance(challenge, Refused):
        raise LighthouseRefused(challenge.code, challenge.detail)
    if isinstance(challenge, auth.Accepted):
        raise RemoteProtocolError("Accepted before a Challenge")
    answer = auth.make_answer(challenge, credentials)
    await websocket.send_bytes(auth.encode(answer))
    reply = auth.decode_from_server(await _receive_binary(websocket))
    if isinstance(reply, auth.Challenge):
        raise RemoteProtocolError("a second Challenge")
    # This raises LighthouseRefused if the reply is a refusal, or if its MAC is wrong.
    auth.check_reply(reply, challenge, answer, credentials)
    assert isinstance(reply, auth.Accepted), "a refusal has raised"
    return reply


async def _receive_binary(websocket: aiohttp.ClientWebSocketResponse) -> bytes:
    received = await websocket.receive()
    if received.type is not aiohttp.WSMsgType.BINARY:
        raise RemoteProtocolError("the connection closed during the handshake")
    data: bytes = received.data
    return data


def client_tls_context(target: LinkTarget) -> ssl.SSLContext | None:
    """Return a TLS context that trusts `tls_ca`, or None if `tls_ca` is not set.

    Raises ConfigError if the file is unreadable or has no certificates.
    """
    if target.tls_ca is None:
        return None
    try:
        return ssl.create_default_context(cafile=target.tls_ca)
    except OSError as error:  # includes ssl.SSLError
        raise ConfigError(
            f"tls_ca {target.tls_ca} is not a readable file of PEM certificates in ASCII: {error}"
        ) from error


def describe_error(error: BaseException | None) -> str:
    """Return the error in words, for the log and for LighthouseUnreachable."""
    match error:
        case aiohttp.WSServerHandshakeError(status=503):
            return "the lighthouse has reached its connection limit (HTTP 503)"
        case aiohttp.WSServerHandshakeError(status=status):
            return f"the server there is not a lighthouse (HTTP {status})"
        case aiohttp.ClientConnectorCertificateError(certificate_error=cause):
            return f"its certificate is not trusted: {cause}"
        case ssl.SSLCertVerificationError():
            return f"its certificate is not trusted: {error}"
        case asyncio.TimeoutError() | TimeoutError():
            return "no answer in time"
        case OSError(errno=int(number)) if number > 0:
            return os.strerror(number).lower()
        case ConnectionResetError():  # aiohttp's own, which has no errno
            return "the connection closed"
        case _:
            return str(error) or type(error).__name__
