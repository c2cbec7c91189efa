"""The client's end of a *link*: a WebSocket to the lighthouse, reopened whenever it is lost.

The link has its own thread and event loop, so that it answers while the training thread computes.

Messages that are sent while the link is down are dropped. They need no queue, because each
connection begins with a Hello, which tells the lighthouse all that it needs to know of this client.
"""

import asyncio
import collections
import contextlib
import dataclasses
import logging
import random
import selectors
import threading
import time
from collections.abc import Callable
from typing import Any, Generic, Protocol, TypeVar

import aiohttp

from everstep.core.messages import Goodbye, Refused
from everstep.core.rendezvous.node_messages import NodeRefused
from everstep.core.types import RefusalCode, RemoteProtocolError
from everstep.errors import ConfigError, LighthouseRefused, LighthouseUnreachable
from everstep.link import auth, codec
from everstep.link.dial import (
    CLOSE_TIMEOUT_S,
    CONNECT_TIMEOUT_S,
    LinkTarget,
    client_tls_context,
    describe_error,
    dial,
)
from everstep.net import fork_guard
from everstep.net.peer_auth import set_tcp_options

# The pause between connection attempts begins at RETRY_FIRST_S and doubles up to RETRY_MAX_S.
RETRY_FIRST_S = 0.02
RETRY_MAX_S = 2.0
# This replaces RETRY_MAX_S if the client knows several addresses. A lighthouse that takes over
# from another may have to handle a failure at once, so its clients must find it quickly.
RETRY_MAX_OF_SEVERAL_S = 0.25
# After a link that has lived this long, the pauses begin at RETRY_FIRST_S again.
STABLE_LINK_S = 1.0
# Even just before the overall connect timeout, an attempt gets this long. A shorter one could only
# time out, and would hide the real error. So the overall timeout may be exceeded by this much.
DIAL_TIMEOUT_MIN_S = 1.0
QUEUE_MESSAGES_MAX = 1024
# Under failover the client also tries the job's other nodes, up to this many addresses in all.
URLS_MAX = 16
# A warning is logged after this long without a link. The delay gives a lighthouse that starts
# together with this process the time to begin listening.
WARN_AFTER_S = 2.0

log = logging.getLogger("everstep.link")

MessageT = TypeVar("MessageT", contravariant=True)


class LinkHandler(Protocol[MessageT]):
    """The user of a link.

    Every method runs on the link's thread and must not block. Calls of `on_open` and `on_close`
    alternate.
    """

    def on_start(self, loop: asyncio.AbstractEventLoop) -> None:
        """The thread has started; nothing is connected yet."""

    def on_open(self) -> None:
        """The link is open and authenticated. What is sent now goes out on it, or is lost."""

    def on_message(self, message: MessageT) -> None: ...

    def on_close(self, detail: str) -> None: ...

    def on_failed(self, error: Exception) -> None:
        """The link and its thread have ended for good.

        The client gives up only before its first connection, with LighthouseRefused,
        LighthouseUnreachable or ConfigError. Later it logs a refusal and tries again. Any other
        error is a bug, and may come at any time.
        """


class LinkClient(Generic[MessageT]):
    """Keeps a link to the lighthouse open.

    `start` returns at once. Call `send` from any thread, and `close` from any but the link's own.

    `decode` turns a frame into a message. The default decodes the messages that a member gets.
    """

    def __init__(
        self,
        target: LinkTarget,
        handler: LinkHandler[MessageT],
        decode: Callable[[bytes], MessageT] = codec.decode_to_member,  # type: ignore[assignment]
    ) -> None:
        self._target = target
        self._handler = handler
        self._decode = decode
        # The frames that wait to be sent. Each link has its own outbox, and None means no link.
        self._outbox: collections.deque[bytes] | None = None
        # To end the open link, set this future's result to the reason. It is None without a link.
        self._end_reason: asyncio.Future[str] | None = None
        self._has_ever_opened = False
        # True once the lighthouse has refused our protocol version. The client keeps trying.
        self.waits_for_upgrade = False
        # The lighthouse may close a link after it has sent a refusal. The handler reports the
        # refusal, so we do not log that disconnect as well.
        self._last_message_was_refusal = False
        self._opened_or_gave_up = threading.Event()
        self._error: Exception | None = None
        self._why_no_link = ""
        # After a link is lost, this is when to warn that the lighthouse is gone, unless it is back.
        self._warn_of_loss_at: float | None = None
        self._has_warned_of_loss = False
        self._thread: threading.Thread | None = None
        self._selector: selectors.BaseSelector | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wake_writer = asyncio.Event()
        self._connect_task: asyncio.Task[None] | None = None
        self._is_stopping = False
        # The descriptor of the socket of the link that was opened last, or -1.
        self._fd = -1
        # This host's address on the link that was opened last.
        self.local_host = ""
        # Under failover, the addresses of the agents' ports (*doors*), which forward to the
        # lighthouse. The lighthouse sends this list in the handshake.
        self._doors: tuple[str, ...] = ()

    def __enter__(self) -> "LinkClient[MessageT]":
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    # ---- any thread

    def start(self) -> None:
        assert self._thread is None, "a LinkClient starts once"
        # A forked child must not keep our sockets (net/fork_guard.py), not even one that is still
        # connecting. Only the loop's selector knows them all. We create the selector ourselves, so
        # that `_fds` can ask it for them.
        self._selector = selectors.DefaultSelector()
        self._loop = asyncio.SelectorEventLoop(self._selector)
        thread = threading.Thread(target=self._thread_main, name="everstep-link", daemon=True)
        thread.start()
        self._thread = thread

    def wait_open(self, timeout_s: float) -> bool:
        """Return whether a link opened within `timeout_s`. Raises if the client has given up."""
        self._opened_or_gave_up.wait(timeout_s)
        if self._error is not None:
            raise self._error
        return self._has_ever_opened

    @property
    def is_open(self) -> bool:
        return self._outbox is not None

    def send(self, message: codec.LinkMessage) -> str:
        """Queue a message for the open link. Return "", or the reason why it was dropped."""
        frame = codec.encode(message)
        outbox = self._outbox
        if outbox is None:
            return "the link is down"
        if len(outbox) >= QUEUE_MESSAGES_MAX:
            # Give up this link with its queue. The client then connects again.
            self._outbox = None
            reason = f"{QUEUE_MESSAGES_MAX} messages wait already: the lighthouse does not read"
            self.call(lambda: self._request_link_end(reason))
            return reason
        outbox.append(frame)
        self.call(self._wake_writer.set)
        return ""

    def close(self, goodbye: Goodbye | None = None, timeout_s: float = 2.0) -> bool:
        """Send `goodbye` if the link is open, and end the link and its thread.

        Return False if the link did not close within `timeout_s` and had to be cut.
        """
        if self._thread is None:
            return True
        if goodbye is not None:
            self.send(goodbye)
        self.call(self._begin_stop)
        self._thread.join(timeout_s)
        if not self._thread.is_alive():
            return True
        log.warning("link cut: it did not close in time")
        self.call(self._cancel_all_tasks)
        self._thread.join(CLOSE_TIMEOUT_S)
        return False

    # ---- the link's thread

    async def run(self) -> None:
        """Keep the link open until it is closed.

        `start` runs this on the link's thread. You may await it on your own event loop instead.
        """
        self._loop = asyncio.get_running_loop()
        unguard = fork_guard.guard(self._fds)
        try:
            self._handler.on_start(self._loop)
            self._connect_task = asyncio.ensure_future(self._keep_connected())
            await self._connect_task
        except asyncio.CancelledError:
            if not self._is_stopping:
                raise
        except (ConfigError, LighthouseRefused, LighthouseUnreachable) as error:
            self._fail(error)
        finally:
            unguard()
            self._opened_or_gave_up.set()

    def _thread_main(self) -> None:
        assert self._loop is not None
        try:
            self._loop.run_until_complete(self.run())
        except Exception as error:
            # A bug in a callback must reach the training thread, and not end the link silently.
            log.exception("the link thread failed")
            self._fail(error)
        finally:
            # The handler may have left tasks of its own on the loop.
            if leftover_tasks := asyncio.all_tasks(self._loop):
                self._cancel_all_tasks()
                self._loop.run_until_complete(asyncio.wait(leftover_tasks))
            self._loop.close()

    def _fail(self, error: Exception) -> None:
        self._error = error
        self._opened_or_gave_up.set()
        self._handler.on_failed(error)

    async def _keep_connected(self) -> None:
        """Connect, and reconnect whenever the link ends. This raises only before the first link."""
        give_up_at = time.monotonic() + self._target.connect_timeout_s
        # Until the first link opens, this loop has two things to do on time: to warn at
        # WARN_AFTER_S, and to raise at `give_up_at`. Attempts and pauses are cut short at whichever
        # comes next.
        next_deadline = min(give_up_at, time.monotonic() + WARN_AFTER_S)
        backoff_s = RETRY_FIRST_S
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S)
        # Without a context of ours, True selects the default TLS checks.
        connector = aiohttp.TCPConnector(
            ssl=client_tls_context(self._target) or True, force_close=True
        )
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
            while not self._is_stopping:
                began_at = time.monotonic()
                try:
                    await self._connect_once(
                        session, None if self._has_ever_opened else next_deadline
                    )
                except LighthouseRefused as error:
                    if error.code is RefusalCode.BAD_VERSION:
                        # Assume that an upgrade is under way, and restart the timeout. If we gave
                        # up, each failed start of this process would use up one restart of the job.
                        self.waits_for_upgrade = True
                        give_up_at = next_deadline = (
                            time.monotonic() + self._target.connect_timeout_s
                        )
                    elif not self._has_ever_opened and error.code is not RefusalCode.BUSY:
                        raise
                    self._log_no_link(
                        f"the lighthouse refuses this process ({error.code.value}): {error}",
                        is_warning=self._has_ever_opened or error.code is RefusalCode.BAD_VERSION,
                    )
                except (
                    aiohttp.ClientError,
                    OSError,
                    asyncio.TimeoutError,
                    RemoteProtocolError,
                ) as error:
                    self._log_no_link(describe_error(error))
                    could_not_connect = isinstance(
                        error, aiohttp.ClientConnectorError | aiohttp.ServerTimeoutError
                    )
                    if could_not_connect:
                        self._try_other_doors()
                now = time.monotonic()
                if not self._has_ever_opened:
                    if now >= give_up_at:
                        limit_s = self._target.connect_timeout_s
                        raise LighthouseUnreachable(
                            self._unreachable_message(f"within {limit_s:g} s")
                        )
                    if now >= next_deadline:
                        next_deadline = give_up_at
                        log.warning(
                            "%s; retrying for another %.0f s",
                            self._unreachable_message("yet"),
                            give_up_at - now,
                        )
                # The time since `began_at` covers the attempt, and the link's life if one opened.
                if now - began_at > STABLE_LINK_S and self._has_ever_opened:
                    backoff_s = RETRY_FIRST_S
                pause_s = backoff_s * random.uniform(0.5, 1.0)
                await asyncio.sleep(
                    pause_s if self._has_ever_opened else min(pause_s, next_deadline - now)
                )
                backoff_s = min(backoff_s * 2, self._backoff_max_s)

    @property
    def _backoff_max_s(self) -> float:
        """The longest pause between attempts. It shrinks if `_try_other_doors` adds addresses."""
        return RETRY_MAX_OF_SEVERAL_S if len(self._target.urls) > 1 else RETRY_MAX_S

    def _note_doors(self, doors: tuple[str, ...]) -> None:
        self._doors = doors

    def _try_other_doors(self) -> None:
        """Add the job's other nodes to the addresses to try, after a connection has failed."""
        if not self._doors:
            return
        door_urls = [f"http://{door}" for door in self._doors]
        urls = list(dict.fromkeys([*door_urls, *self._target.urls]))
        self._target = dataclasses.replace(self._target, url=",".join(urls[:URLS_MAX]))

    async def _connect_once(
        self, session: aiohttp.ClientSession, soft_deadline: float | None
    ) -> None:
        """Open one link and serve it until it ends.

        `soft_deadline` can shorten the timeout for connecting, but not below DIAL_TIMEOUT_MIN_S.
        """
        timeout_s = CONNECT_TIMEOUT_S + auth.HANDSHAKE_S
        if soft_deadline is not None:
            timeout_s = min(timeout_s, max(DIAL_TIMEOUT_MIN_S, soft_deadline - time.monotonic()))
        websocket = await asyncio.wait_for(dial(session, self._target, self._note_doors), timeout_s)
        # `set_tcp_options` also returns the socket's descriptor.
        self._fd = set_tcp_options(websocket.get_extra_info("socket"))
        self.local_host, *_ = websocket.get_extra_info("sockname") or ("",)
        detail = "closed by this process"
        try:
            outbox = self._on_link_opened()
            detail = await self._serve(websocket, outbox)
        finally:
            self._on_link_closed(detail)
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(websocket.close(), 2 * CLOSE_TIMEOUT_S)

    async def _serve(
        self, websocket: aiohttp.ClientWebSocketResponse, outbox: collections.deque[bytes]
    ) -> str:
        """Read and write until the link ends. Return why it ended."""
        assert self._end_reason is not None
        reader = asyncio.create_task(self._read(websocket))
        writer = asyncio.create_task(self._write(websocket, outbox))
        ends: list[asyncio.Future[Any]] = [reader, writer, self._end_reason]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if reader.done():
                return reader.result()
            if writer.done():
                return describe_error(writer.exception())
            # `_end_reason` is set, so this process ends the link. If that is because of `close`,
            # the queued frames still go out, since one of them may be the Goodbye.
            writer.cancel()
            await asyncio.wait({writer})
            while self._is_stopping and outbox:
                await websocket.send_bytes(outbox.popleft())
            return self._end_reason.result()
        except ConnectionError as error:
            return describe_error(error)
        finally:
            reader.cancel()
            writer.cancel()
            await asyncio.gather(reader, writer, return_exceptions=True)

    async def _read(self, websocket: aiohttp.ClientWebSocketResponse) -> str:
        """Pass each message to the handler until the link ends. Return why it ended."""
        while True:
            received = await websocket.receive()
            if received.type is aiohttp.WSMsgType.BINARY:
                try:
                    message = self._decode(received.data)
                except RemoteProtocolError as error:
                    return f"the lighthouse sent {error}"
                self._last_message_was_refusal = isinstance(message, Refused | NodeRefused)
                self._handler.on_message(message)
            elif received.type is aiohttp.WSMsgType.TEXT:
                return "the lighthouse sent a text frame"
            elif received.type is aiohttp.WSMsgType.CLOSE:
                return f"closed by the lighthouse: {received.extra or received.data}"
            else:
                cause = websocket.exception()
                if cause is not None:
                    return describe_error(cause)
                return "the connection to the lighthouse closed"

    async def _write(
        self, websocket: aiohttp.ClientWebSocketResponse, outbox: collections.deque[bytes]
    ) -> None:
        while True:
            await self._wake_writer.wait()
            self._wake_writer.clear()
            while outbox:
                # `_serve` may cancel this task during the await. That does not lose the popped
                # frame, because aiohttp has taken all of it by then.
                await websocket.send_bytes(outbox.popleft())

    def _on_link_opened(self) -> collections.deque[bytes]:
        """Tell the handler that a link is open, and return the link's new outbox."""
        outbox = self._outbox = collections.deque()
        self._end_reason = asyncio.get_running_loop().create_future()
        if self._is_stopping:
            # `close` was called while this link was connecting, so end the link at once.
            self._begin_stop()
        self._wake_writer.clear()
        self._has_ever_opened = True
        self._last_message_was_refusal = False
        self._why_no_link = ""
        self._warn_of_loss_at = None
        if self._has_warned_of_loss:
            self._has_warned_of_loss = False
            log.warning("the lighthouse is back")
        self._opened_or_gave_up.set()
        self._handler.on_open()
        return outbox

    def _on_link_closed(self, detail: str) -> None:
        self._outbox = None
        self._end_reason = None
        self._warn_of_loss_at = time.monotonic() + WARN_AFTER_S
        if not self._is_stopping and not self._last_message_was_refusal:
            self._log_no_link(detail)
        self._handler.on_close(detail)

    def _begin_stop(self) -> None:
        """End the open link in good order, or cancel the attempts to connect if none is open."""
        self._is_stopping = True
        if self._end_reason is not None and not self._end_reason.done():
            self._request_link_end("closed by this process")
        elif self._connect_task is not None:
            self._connect_task.cancel()

    def _request_link_end(self, reason: str) -> None:
        if self._end_reason is not None and not self._end_reason.done():
            self._end_reason.set_result(reason)

    def _log_no_link(self, reason: str, is_warning: bool = False) -> None:
        """Log why there is no link. Warn once if a lost link stays down for WARN_AFTER_S."""
        if self._is_stopping:
            return
        if reason != self._why_no_link:
            level = logging.WARNING if is_warning else logging.DEBUG
            log.log(level, "not connected to the lighthouse at %s: %s", self._target.url, reason)
        self._why_no_link = reason
        if self._warn_of_loss_at is not None and time.monotonic() >= self._warn_of_loss_at:
            self._warn_of_loss_at = None
            self._has_warned_of_loss = True
            log.warning(
                "the lighthouse at %s is gone (%s). This process goes on, and connects again when "
                "it is back; until then no failure is handled",
                self._target.url,
                reason,
            )

    def _unreachable_message(self, how_long: str) -> str:
        return (
            f"no lighthouse at {self._target.url} {how_long} ({self._why_no_link}): "
            f"start one with `everstep lighthouse`, or correct {self._target.named_by}"
        )

    # ---- threads and forks

    def call(self, action: Callable[[], object]) -> None:
        """Run `action` on the link's thread soon. Call it from any thread or signal handler."""
        with contextlib.suppress(RuntimeError):  # the loop has ended
            if self._loop is not None:
                self._loop.call_soon_threadsafe(action)

    def _cancel_all_tasks(self) -> None:
        for task in asyncio.all_tasks(self._loop):
            task.cancel()

    def _fds(self) -> list[int]:
        """Return the descriptors that a forked child must not keep."""
        if self._selector is not None:
            return list(self._selector.get_map() or ())  # type: ignore[arg-type]
        # `run` is awaited on the caller's own loop, so we know only the socket of the open link.
        return [self._fd] if self.is_open and self._fd >= 0 else []
