"""Reads the stream of a job's events from the lighthouse, over HTTP.

`everstep.subscribe_events` (subscribe.py) returns a `Subscription`, and `everstep events` uses one:

    with Subscription(target) as events:
        for event in events: ...              # blocks, and ends when the subscription is closed
        event = events.next(timeout_s=5.0)    # raises TimeoutError
        async for event in events: ...        # in an event loop

A subscription yields the events in order and never twice, also across reconnects. A thread of its
own reads from the lighthouse, and pauses while the consumer is slow. The lighthouse keeps only the
latest events. In place of discarded events, the consumer gets a `resync` event, which holds the
job's present state.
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
from typing import Literal
from urllib.parse import urlencode, urlsplit

import msgspec

from everstep.core.events import EventKind, JobEvent
from everstep.errors import ConfigError, EverstepError, LighthouseUnreachable
from everstep.link.api.http_requests import check_that_a_lighthouse_answers, connect, request
from everstep.link.websocket.dial import CONNECT_TIMEOUT_S, LinkTarget, describe_error
from everstep.net import fork_guard
from everstep.net.sockets import hang_up
from everstep.net.tcp_options import set_tcp_options
from everstep.settings.checks import one_or_several

EVENTS_PATH = "/api/v1/events"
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

log = logging.getLogger("everstep.link")
_decode_event = msgspec.json.Decoder(JobEvent).decode


class Subscription:
    """The events of a job, as a context manager and an iterator.

    Iterate it from one thread or one event loop. Any thread may call `close`.

    Reading the first event may raise LighthouseRefused, or LighthouseUnreachable if there is no
    answer within `connect_timeout_s`. After that it reconnects indefinitely.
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
        self._kinds = frozenset(one_or_several(kinds)) if kinds is not None else None
        self._cursor = after
        self._queue: queue.Queue[JobEvent] = queue.Queue(QUEUE_MAX)
        self._error: EverstepError | None = None
        self._closed = threading.Event()
        self._socket: socket.socket | None = None
        self._thread = threading.Thread(target=self._run, name="everstep-events", daemon=True)

    @property
    def cursor(self) -> str:
        """The position after the last event that was returned. Pass it as `after` to continue."""
        return self._cursor

    # ---- opening and closing

    def open(self) -> Subscription:
        self._thread.start()
        return self

    def close(self) -> None:
        """Stop the iteration, even if it is blocked. Unread events are dropped."""
        self._closed.set()
        self._queue.shutdown(immediate=True)
        hang_up(self._socket)
        if self._thread.ident is not None:
            self._thread.join(CONNECT_TIMEOUT_S)

    def __enter__(self) -> Subscription:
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
        except queue.ShutDown:
            if self._error is not None:
                raise self._error from self._error.__cause__
            raise StopIteration from None
        self._cursor = event.cursor
        return event

    def __iter__(self) -> Iterator[JobEvent]:
        return self

    def __next__(self) -> JobEvent:
        return self.next()

    async def __aiter__(self) -> AsyncIterator[JobEvent]:
        while True:
            event = await asyncio.to_thread(self._poll)
            if event is None:  # The subscription is over.
                return
            if event is False:  # No event has arrived yet.
                continue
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
            with contextlib.suppress(queue.ShutDown):
                self._read_and_reconnect()
        except EverstepError as error:
            self._error = error
        finally:
            unguard()
            self._queue.shutdown()

    def _read_and_reconnect(self) -> None:
        """Deliver the events of one connection after the other, until the subscription ends."""
        timeout_at: float | None = time.monotonic() + self._target.connect_timeout_s
        backoff_s = RETRY_FIRST_S
        cursor = self._cursor
        last_reason = ""
        while not self._closed.is_set():
            try:
                for event in self._read_stream(cursor):
                    # Once an event has arrived, the subscription reconnects without a time limit.
                    timeout_at = None
                    backoff_s = RETRY_FIRST_S
                    last_reason = ""
                    cursor = event.cursor
                    if self._kinds is None or event.kind in self._kinds:
                        self._queue.put(event)
                if not self._follow:
                    return
                reason = "the lighthouse ended the stream"
            except (http.client.HTTPException, OSError, msgspec.MsgspecError, ValueError) as error:
                reason = describe_error(error)
            if reason != last_reason and not self._closed.is_set():
                log.info("no events lighthouse=%s reason=%s", self._target.url, reason)
            last_reason = reason
            if timeout_at is not None and time.monotonic() >= timeout_at:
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
            with request(connection, self._target, "GET", path, scope="read") as response:
                check_that_a_lighthouse_answers(response, url)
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
