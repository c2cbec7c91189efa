"""The lighthouse's HTTP client: sends an operator's requests, and reads status and events.

`ask` sends a request such as `drain` or `stop`, and `job_status` reads the status. Both block until
the answer has come. `Subscription` reads the stream of a job's events:

    with Subscription(target) as events:
        for event in events: ...              # blocks, and ends when the subscription is closed
        event = events.next(timeout_s=5.0)    # raises TimeoutError
        async for event in events: ...        # in an event loop

A subscription yields every event once and in order, also across reconnects. A thread of its own
reads from the lighthouse, and pauses while the consumer is slow. If the lighthouse has discarded
the next event meanwhile, the consumer gets a `resync` event, which holds the job's present state.
"""

import asyncio
import collections
import contextlib
import http.client
import logging
import queue
import random
import socket
import threading
import time
from collections.abc import AsyncIterator, Collection, Iterator
from typing import Any, Literal
from urllib.parse import urlencode, urlsplit

import msgspec

from everstep.core.status.alarms import Answer, Ask
from everstep.core.status.events import EventKind, JobEvent
from everstep.errors import ConfigError, EverstepError, LighthouseUnreachable
from everstep.link import auth
from everstep.link.dial import (
    CONNECT_TIMEOUT_S,
    LinkTarget,
    client_tls_context,
    describe_error,
    not_a_lighthouse_message,
)
from everstep.net import fork_guard
from everstep.net.peer_auth import set_tcp_options

EVENTS_PATH = "/api/v1/events"
# This is aiohttp's answer to a path that it does not know.
NO_SUCH_ROUTE = "404: Not Found"
# Under failover, an agent sets this header when it answers a request itself, because it has no
# lighthouse to forward the request to (lighthouse/door.py).
NOBODY_LEADS = "Everstep-Nobody-Leads"
# One line must hold the `resync` event of a very large job.
LINE_BYTES_MAX = 16 << 20
ERROR_TEXT_BYTES_MAX = 500
QUEUE_MAX = 1024
RETRY_FIRST_S = 0.02
RETRY_MAX_S = 2.0
# A stream that is silent for this long is reopened. The lighthouse sends a keepalive every 10 s.
SILENCE_TIMEOUT_S = 30.0
# The interval at which a thread that is blocked on the queue checks whether to stop waiting.
POLL_INTERVAL_S = 1.0
# With several lighthouses, the connect timeout after which the next one is tried.
TRY_NEXT_AFTER_S = 1.5
# These requests do no harm if they arrive twice. Any other might: a second `kill`, for example,
# would hit the workers that were started after the first.
REPEATABLE_REQUESTS = frozenset({"stop", "admit-node", "alarms"})

log = logging.getLogger("everstep.link")
_decode_event = msgspec.json.Decoder(JobEvent).decode


def ask(target: LinkTarget, request: str, **query: str) -> str:
    """Send an operator's request about the target's job, and return the lighthouse's answer.

    - `drain` with `group` lets that group leave at a step boundary.
    - `stop` lets every group leave at a step boundary.
    - `restart` and `kill` with `group` have the group's agent restart or kill its workers. If no
      other group has the job's state, they need `force=1`.
    - `admit-node` with `node` lets that node in, although a script has excluded it.
    - `keep` with `group` keeps that group's state, when groups hold states that have diverged.
    - `force-lead` makes the addressed node run the lighthouse, although most voting nodes are gone.
    - `new-history` gives up the state that the job's members hold.

    Raises ConfigError if there is no such job, group or node, LighthouseRefused for a wrong token,
    and LighthouseUnreachable. The last may also mean that the request has arrived, and only its
    answer was lost. Its message then says so.
    """
    path = f"/api/v1/{request}?{urlencode({'job': target.credentials.job_id, **query})}"
    may_repeat = request in REPEATABLE_REQUESTS
    return _request_in_turn(target, "POST", path, "operate", may_repeat=may_repeat)


def due_alarms(target: LinkTarget, wanted: Ask) -> Answer:
    """Return the job's alarms that are due, which the caller is to send. Raises as `ask` does."""
    text = ask(target, "alarms", ask=msgspec.json.encode(wanted).decode())
    try:
        return msgspec.json.decode(text, type=Answer)
    except msgspec.MsgspecError as error:
        raise ConfigError(f"the alarms from {target.url} cannot be decoded: {error}") from error


def lighthouse_status(target: LinkTarget) -> dict[str, Any]:
    """Return the answer of /api/v1/status, in which `at` is the time on the lighthouse's clock.

    Raises as `ask` does.
    """
    text = _request_in_turn(target, "GET", "/api/v1/status", "read")
    with contextlib.suppress(msgspec.DecodeError):
        status = msgspec.json.decode(text, type=dict[str, Any])
        if "jobs" in status:
            return status
    raise ConfigError(not_a_lighthouse_message(target.url))


def job_status(target: LinkTarget) -> dict[str, Any]:
    """Return the entry of the target's job in /api/v1/status.

    Raises ConfigError if there is no such job, and otherwise as `ask` does.
    """
    status = lighthouse_status(target)
    job: dict[str, Any] | None = status["jobs"].get(target.credentials.job_id)
    if job is None:
        known = ", ".join(status["jobs"]) or "none"
        raise ConfigError(f"no job {target.credentials.job_id} at {target.url}; its jobs: {known}")
    return job


def job_report(target: LinkTarget) -> str:
    """Return a snapshot of the job's web page, as a single HTML file that needs no lighthouse.

    Raises as `ask` does.
    """
    return _request_in_turn(
        target, "GET", f"/api/v1/report?{urlencode({'job': target.credentials.job_id})}", "read"
    )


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
    connection: http.client.HTTPConnection, target: LinkTarget, method: str, path: str, scope: str
) -> http.client.HTTPResponse:
    """Send one request with the key for `scope` (see `auth.http_key`), and return the response.

    Raises OSError or HTTPException, and LighthouseRefused for a wrong token.
    """
    token = target.credentials.token
    headers = {}
    if token is not None:
        headers["Authorization"] = f"Bearer {auth.http_key(token, scope)}"
    connection.request(method, path, headers=headers)
    response = connection.getresponse()
    if response.status == http.client.UNAUTHORIZED:
        raise auth.bad_token_error(token)
    return response


def _check_that_a_lighthouse_answers(response: http.client.HTTPResponse, url: str) -> None:
    """Raise ConfigError if the response cannot have come from a lighthouse's API."""
    is_web_page = response.headers.get_content_type() == "text/html"
    # The API never answers with the type text/html: even `job_report` gets text/plain. But a web
    # page with a 5xx status proves nothing, since it may come from a proxy whose lighthouse is
    # temporarily down.
    is_ok_or_not_found = response.status in (http.client.OK, http.client.NOT_FOUND)
    has_no_such_method = response.status in (
        http.client.METHOD_NOT_ALLOWED,
        http.client.NOT_IMPLEMENTED,
    )
    if (is_web_page and is_ok_or_not_found) or has_no_such_method:
        raise ConfigError(not_a_lighthouse_message(url))


def _request_in_turn(
    target: LinkTarget, method: str, path: str, scope: str, *, may_repeat: bool = True
) -> str:
    """Try the target's lighthouses in turn, and return the text of the first that answers.

    If `may_repeat` is False, a request that was sent and got no answer goes to no further address.

    Raises LighthouseUnreachable if none answers, or for status 503. An answer with any other error
    status raises as `ask` describes.
    """
    # This says for each address that was tried why it has failed.
    reasons = []
    for url in target.urls:
        may_have_arrived = False
        try:
            # Connecting gets a short timeout while other addresses are left to try. The request
            # itself always gets the full timeout.
            is_last = url == target.urls[-1]
            connection = connect(
                target, url, target.connect_timeout_s if is_last else TRY_NEXT_AFTER_S
            )
            connection.sock.settimeout(target.connect_timeout_s)
            may_have_arrived = True
            try:
                response = request(connection, target, method, urlsplit(url).path + path, scope)
                _check_that_a_lighthouse_answers(response, url)
                text = response.read().decode(errors="replace").strip()
            finally:
                connection.close()
        except (OSError, http.client.HTTPException) as error:
            if may_have_arrived and not may_repeat:
                raise LighthouseUnreachable(
                    f"no answer from {url} ({describe_error(error)}), so it is unknown whether the "
                    f"request has arrived: check with `{target.command('status')}` before you "
                    "repeat it, and leave that address out if it stays silent"
                ) from error
            reasons.append(describe_error(error))
            continue
        if response.getheader(NOBODY_LEADS) is None:
            _check_status(response.status, text, url, path)
            return text
        # An agent has answered that it knows no lighthouse. Perhaps that agent is just cut off
        # from the job's other nodes, so try the next address.
        reasons.append(text)
    raise LighthouseUnreachable(
        f"no lighthouse at {target.url}: {'; '.join(dict.fromkeys(reasons))}"
    )


def _check_status(status: int, text: str, url: str, path: str) -> None:
    """Raise LighthouseUnreachable for status 503, and ConfigError for any other but 200."""
    if status == http.client.OK:
        return
    if status == http.client.SERVICE_UNAVAILABLE:
        raise LighthouseUnreachable(text)
    if text == NO_SUCH_ROUTE and urlsplit(url).path:
        # The configured URL has a path after HOST:PORT, and that path may be wrong.
        raise ConfigError(not_a_lighthouse_message(url))
    if text == NO_SUCH_ROUTE and path.startswith("/api/v1/force-lead"):
        raise ConfigError(f"the lighthouse at {url} has no failover, so it leads already")
    if text == NO_SUCH_ROUTE:
        raise ConfigError(f"the lighthouse at {url} does not know this request: upgrade it")
    raise ConfigError(text or f"HTTP {status}")


class Subscription:
    """The events of a job, as a context manager and an iterator.

    Iterate it from one thread or one event loop. Any thread may call `close`.

    Asking for the first event may raise LighthouseRefused, or LighthouseUnreachable if there is no
    answer within the target's connect timeout. After that it reconnects for as long as it takes.
    """

    def __init__(
        self,
        target: LinkTarget,
        *,
        after: str = "",
        follow: bool = True,
        kinds: Collection[EventKind] | None = None,
    ) -> None:
        self._target = target
        self._urls = collections.deque(target.urls)  # the first is tried next
        # If `follow` is False, the subscription ends instead of waiting for new events.
        self._follow = follow
        self._kinds = frozenset(kinds) if kinds is not None else None
        self._cursor = after
        # A None in the queue marks the end of the subscription.
        self._queue: queue.Queue[JobEvent | None] = queue.Queue(QUEUE_MAX)
        self._error: EverstepError | None = None
        self._closed = threading.Event()
        self._socket: socket.socket | None = None
        self._thread = threading.Thread(target=self._run, name="everstep-events", daemon=True)

    @property
    def cursor(self) -> str:
        """The position after the last event that was returned. Pass it as `after` to continue."""
        return self._cursor

    # ---- opening and closing

    def open(self) -> "Subscription":
        self._thread.start()
        return self

    def close(self) -> None:
        """End the iteration, also one that is waiting. Events that have arrived are dropped."""
        self._closed.set()
        with contextlib.suppress(queue.Empty):
            while True:
                self._queue.get_nowait()
        if self._socket is not None:
            with contextlib.suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
        if self._thread.ident is not None:
            self._thread.join(CONNECT_TIMEOUT_S)
        # The end marker may have been dropped with the events.
        with contextlib.suppress(queue.Full):
            self._queue.put_nowait(None)

    def __enter__(self) -> "Subscription":
        return self.open()

    def __exit__(self, *_: object) -> None:
        self.close()

    # ---- readers

    def next(self, timeout_s: float | None = None) -> JobEvent:
        """Return the next event.

        Raises TimeoutError after `timeout_s`, and StopIteration when the subscription is over.
        """
        try:
            event = self._queue.get(timeout=timeout_s)
        except queue.Empty:
            raise TimeoutError(f"no event within {timeout_s:g} s") from None
        if event is None:
            # Put the end marker back, so that the next call finds it too.
            self._queue.put(None)
            raise self._error or StopIteration
        self._cursor = event.cursor
        return event

    def __iter__(self) -> Iterator[JobEvent]:
        return self

    def __next__(self) -> JobEvent:
        return self.next()

    async def __aiter__(self) -> AsyncIterator[JobEvent]:
        while True:
            event = await asyncio.to_thread(self._poll)
            if event is None:
                return
            # False means that no event has arrived yet.
            if event:
                yield event

    def _poll(self) -> JobEvent | Literal[False] | None:
        """Return the next event, False if there is none yet, or None if there will be no more."""
        try:
            return self.next(POLL_INTERVAL_S)
        except TimeoutError:
            return False
        except StopIteration:
            # A future cannot carry this exception to the event loop.
            return None

    # ---- the thread

    def _run(self) -> None:
        unguard = fork_guard.guard(self._fds)
        try:
            self._read_and_reconnect()
        except EverstepError as error:
            self._error = error
        finally:
            unguard()
            self._deliver(None)

    def _deliver(self, event: JobEvent | None) -> None:
        """Wait for room in the queue, and put the event in.

        After `close`, an event is dropped. The end marker None is always put in, so that a consumer
        that waits in `next` wakes up.
        """
        while not self._closed.is_set() or event is None:
            with contextlib.suppress(queue.Full):
                self._queue.put(event, timeout=POLL_INTERVAL_S)
                return

    def _read_and_reconnect(self) -> None:
        """Deliver the events of one connection after the other, until the subscription ends."""
        give_up_at: float | None = time.monotonic() + self._target.connect_timeout_s
        backoff_s = RETRY_FIRST_S
        cursor = self._cursor
        last_reason = ""
        while not self._closed.is_set():
            try:
                for event in self._read_stream(cursor):
                    # Once an event has arrived, the subscription reconnects without a time limit.
                    give_up_at = None
                    backoff_s = RETRY_FIRST_S
                    last_reason = ""
                    cursor = event.cursor
                    if self._kinds is None or event.kind in self._kinds:
                        self._deliver(event)
                if not self._follow:
                    return
                reason = "the lighthouse ended the stream"
            except (http.client.HTTPException, OSError, msgspec.MsgspecError, ValueError) as error:
                reason = describe_error(error)
            if reason != last_reason and not self._closed.is_set():
                log.info("no events lighthouse=%s reason=%s", self._target.url, reason)
            last_reason = reason
            if give_up_at is not None and time.monotonic() >= give_up_at:
                raise LighthouseUnreachable(f"no events from {self._target.url}: {reason}")
            self._urls.rotate(-1)
            self._closed.wait(backoff_s * random.uniform(0.5, 1.0))
            backoff_s = min(2 * backoff_s, RETRY_MAX_S)

    def _read_stream(self, cursor: str) -> Iterator[JobEvent]:
        """Open one connection, and yield its events after `cursor`.

        The format is server-sent events. Only the `data:` lines matter, and each event has one.
        """
        query = {"job": self._target.credentials.job_id, "follow": str(int(self._follow))}
        if cursor:
            query["after"] = cursor
        url = self._urls[0]
        with contextlib.closing(connect(self._target, url, CONNECT_TIMEOUT_S)) as connection:
            self._socket = connection.sock
            set_tcp_options(connection.sock)
            connection.sock.settimeout(SILENCE_TIMEOUT_S)
            if self._closed.is_set():
                return
            path = f"{urlsplit(url).path}{EVENTS_PATH}?{urlencode(query)}"
            with request(connection, self._target, "GET", path, "read") as response:
                _check_that_a_lighthouse_answers(response, url)
                if response.status != http.client.OK:
                    text = response.read(ERROR_TEXT_BYTES_MAX).decode(errors="replace").strip()
                    if response.status == http.client.NOT_FOUND:
                        raise ConfigError(
                            text or "no such page: is this a lighthouse of the same release?"
                        )
                    raise http.client.HTTPException(f"HTTP {response.status} {text}")
                while line := response.readline(LINE_BYTES_MAX):
                    if line.startswith(b"data:"):
                        yield _decode_event(line.removeprefix(b"data:"))

    def _fds(self) -> list[int]:
        """Return the descriptors that a forked child must not keep."""
        if self._socket is None or self._socket.fileno() < 0:
            return []
        return [self._socket.fileno()]
