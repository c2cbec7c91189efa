"""The client's end of a *link*: a WebSocket to the lighthouse, reopened whenever it is lost.

The link has its own thread and event loop, so that it answers while the training thread computes.
While the link is down nothing is queued, since Hello, the first message on the next connection,
tells the lighthouse all that it needs to know about this client.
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
from everstep.link.dial import CLOSE_S, CONNECT_S, LinkTarget, dial, trust, why
from everstep.net import fork_guard
from everstep.net.peer_auth import tune

# The pause between connection attempts begins at RETRY_FIRST_S and doubles up to RETRY_MAX_S.
RETRY_FIRST_S = 0.02
RETRY_MAX_S = 2.0
# The maximum pause with several lighthouses. It is shorter, since the one that takes over may have
# to handle a failure at once.
RETRY_MAX_OF_SEVERAL_S = 0.25
# After a link that has lived this long, the pauses begin at RETRY_FIRST_S again.
STABLE_S = 1.0
# The minimum timeout of one connection attempt, so that we learn why it fails. The overall connect
# timeout may be exceeded by this much.
LAST_DIAL_S = 1.0
QUEUE_MESSAGES_MAX = 1024
URLS_MAX = 16
# A warning is logged after this long without a link. The delay gives a lighthouse that starts
# together with this process the time to begin listening.
SAY_AFTER_S = 2.0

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

        Before the first connection the error is LighthouseRefused, LighthouseUnreachable or
        ConfigError, and any other is a bug. After the first connection the client never gives up:
        it logs a refusal and tries again.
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
        # To end the open link, set the result of this future to the reason.
        self._ending: asyncio.Future[str] | None = None
        self._was_open = False
        # True once the lighthouse has refused our protocol version. The client keeps trying.
        self.waits_for_upgrade = False
        # True if the last message was a refusal. The handler reports that, so the disconnect that
        # follows is not logged.
        self._is_refused = False
        # This is set when the first link is open, or when there will never be one.
        self._first = threading.Event()
        self._error: Exception | None = None
        self._last_reason = ""
        # When to log a warning if the lost link has not reopened.
        self._say_lost_at: float | None = None
        self._has_said_lost = False
        self._thread: threading.Thread | None = None
        self._selector: selectors.BaseSelector | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wake = asyncio.Event()
        self._connecting: asyncio.Task[None] | None = None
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
        # connecting. We create the selector ourselves, since it can list them all.
        self._selector = selectors.DefaultSelector()
        self._loop = asyncio.SelectorEventLoop(self._selector)
        thread = threading.Thread(target=self._thread_main, name="everstep-link", daemon=True)
        thread.start()
        self._thread = thread

    def wait_open(self, timeout_s: float) -> bool:
        """Return whether a link opened within `timeout_s`. Raises if the client has given up."""
        self._first.wait(timeout_s)
        if self._error is not None:
            raise self._error
        return self._was_open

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
            self._outbox = None
            reason = f"{QUEUE_MESSAGES_MAX} messages wait already: the lighthouse does not read"
            self.call(lambda: self._end_link(reason))
            return reason
        outbox.append(frame)
        self.call(self._wake.set)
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
        self.call(self._cancel)
        self._thread.join(CLOSE_S)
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
            self._connecting = asyncio.ensure_future(self._keep_connected())
            await self._connecting
        except asyncio.CancelledError:
            if not self._is_stopping:
                raise
        except (ConfigError, LighthouseRefused, LighthouseUnreachable) as error:
            self._fail(error)
        finally:
            unguard()
            self._first.set()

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
            if left := asyncio.all_tasks(self._loop):
                self._cancel()
                self._loop.run_until_complete(asyncio.wait(left))
            self._loop.close()

    def _fail(self, error: Exception) -> None:
        self._error = error
        self._first.set()
        self._handler.on_failed(error)

    async def _keep_connected(self) -> None:
        """Connect, and reconnect whenever the link ends. This raises only before the first link."""
        give_up_at = time.monotonic() + self._target.connect_timeout_s
        say_at = min(give_up_at, time.monotonic() + SAY_AFTER_S)
        delay = RETRY_FIRST_S
        delay_max = RETRY_MAX_OF_SEVERAL_S if len(self._target.urls) > 1 else RETRY_MAX_S
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_S)
        # `trust` returns None unless `tls_ca` is set. True then selects the default TLS checks.
        connector = aiohttp.TCPConnector(ssl=trust(self._target) or True, force_close=True)
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as session:
            while not self._is_stopping:
                began_at = time.monotonic()
                try:
                    await self._connect_once(session, None if self._was_open else say_at)
                except LighthouseRefused as error:
                    if error.code is RefusalCode.BAD_VERSION:
                        # An upgrade is under way. Giving up would use up the job's restarts.
                        self.waits_for_upgrade = True
                        give_up_at = say_at = time.monotonic() + self._target.connect_timeout_s
                    elif not self._was_open and error.code is not RefusalCode.BUSY:
                        raise
                    self._report_once(
                        f"the lighthouse refuses this process ({error.code.value}): {error}",
                        is_warning=self._was_open or error.code is RefusalCode.BAD_VERSION,
                    )
                except (
                    aiohttp.ClientError,
                    OSError,
                    asyncio.TimeoutError,
                    RemoteProtocolError,
                ) as error:
                    self._report_once(why(error))
                    if isinstance(error, aiohttp.ClientConnectorError | aiohttp.ServerTimeoutError):
                        self._try_other_doors()
                now = time.monotonic()
                if not self._was_open:
                    if now >= give_up_at:
                        limit_s = self._target.connect_timeout_s
                        raise LighthouseUnreachable(self._unreachable(f"within {limit_s:g} s"))
                    if now >= say_at:
                        say_at = give_up_at
                        log.warning(
                            "%s; it is tried for %.0f s more",
                            self._unreachable("yet"),
                            give_up_at - now,
                        )
                if now - began_at > STABLE_S and self._was_open:
                    delay = RETRY_FIRST_S
                pause = delay * random.uniform(0.5, 1.0)
                await asyncio.sleep(pause if self._was_open else min(pause, say_at - now))
                delay = min(delay * 2, delay_max)

    def _note_doors(self, doors: tuple[str, ...]) -> None:
        self._doors = doors

    def _try_other_doors(self) -> None:
        """Add the job's other nodes to the addresses to try, after a connection has failed."""
        if not self._doors:
            return
        urls = dict.fromkeys((*(f"http://{door}" for door in self._doors), *self._target.urls))
        self._target = dataclasses.replace(self._target, url=",".join([*urls][:URLS_MAX]))

    async def _connect_once(self, session: aiohttp.ClientSession, until: float | None) -> None:
        """Open one link and serve it until it ends. `until` is a soft deadline for connecting."""
        limit = CONNECT_S + auth.HANDSHAKE_S
        if until is not None:
            limit = min(limit, max(LAST_DIAL_S, until - time.monotonic()))
        websocket = await asyncio.wait_for(dial(session, self._target, self._note_doors), limit)
        # `tune` sets the socket's TCP options, and returns its descriptor.
        self._fd = tune(websocket.get_extra_info("socket"))
        self.local_host = (websocket.get_extra_info("sockname") or ("",))[0]
        detail = "closed by this process"
        try:
            detail = await self._serve(websocket, self._begin())
        finally:
            self._end(detail)
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(websocket.close(), 2 * CLOSE_S)

    async def _serve(
        self, websocket: aiohttp.ClientWebSocketResponse, outbox: collections.deque[bytes]
    ) -> str:
        """Read and write until the link ends. Return why it ended."""
        assert self._ending is not None
        reader = asyncio.create_task(self._read(websocket))
        writer = asyncio.create_task(self._write(websocket, outbox))
        ends: list[asyncio.Future[Any]] = [reader, writer, self._ending]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if reader.done():
                return reader.result()
            if writer.done():
                return why(writer.exception())
            # This side ends the link. If the client is closing, its last frames still go out.
            writer.cancel()
            await asyncio.wait({writer})
            while self._is_stopping and outbox:
                await websocket.send_bytes(outbox.popleft())
            return self._ending.result()
        except ConnectionError as error:
            return why(error)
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
                self._is_refused = isinstance(message, Refused | NodeRefused)
                self._handler.on_message(message)
            elif received.type is aiohttp.WSMsgType.TEXT:
                return "the lighthouse sent a text frame"
            elif received.type is aiohttp.WSMsgType.CLOSE:
                return f"closed by the lighthouse: {received.extra or received.data}"
            else:
                error_ = websocket.exception()
                return (
                    why(error_) if error_ is not None else "the connection to the lighthouse closed"
                )

    async def _write(
        self, websocket: aiohttp.ClientWebSocketResponse, outbox: collections.deque[bytes]
    ) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            while outbox:
                # If the task is cancelled in this await, the frame has been handed over whole.
                await websocket.send_bytes(outbox.popleft())

    def _begin(self) -> collections.deque[bytes]:
        """Tell the handler that a link is open, and return the link's new outbox."""
        outbox = self._outbox = collections.deque()
        self._ending = asyncio.get_running_loop().create_future()
        if self._is_stopping:
            # `close` was called while this link was connecting, so end the link at once.
            self._begin_stop()
        self._wake.clear()
        self._was_open = True
        self._is_refused = False
        self._last_reason = ""
        self._say_lost_at = None
        if self._has_said_lost:
            self._has_said_lost = False
            log.warning("the lighthouse is back")
        self._first.set()
        self._handler.on_open()
        return outbox

    def _end(self, detail: str) -> None:
        self._outbox = None
        self._say_lost_at = time.monotonic() + SAY_AFTER_S
        if not self._is_stopping and not self._is_refused:
            self._report_once(detail)
        self._handler.on_close(detail)

    def _begin_stop(self) -> None:
        self._is_stopping = True
        if self._ending is not None and not self._ending.done():
            self._end_link("closed by this process")
        elif self._connecting is not None:
            self._connecting.cancel()

    def _end_link(self, reason: str) -> None:
        if self._ending is not None and not self._ending.done():
            self._ending.set_result(reason)

    def _report_once(self, reason: str, is_warning: bool = False) -> None:
        """Log why there is no link. Warn once if a lost link stays down for SAY_AFTER_S."""
        if self._is_stopping:
            return
        if reason != self._last_reason:
            level = logging.WARNING if is_warning else logging.DEBUG
            log.log(level, "not connected to the lighthouse at %s: %s", self._target.url, reason)
        self._last_reason = reason
        if self._say_lost_at is not None and time.monotonic() >= self._say_lost_at:
            self._say_lost_at = None
            self._has_said_lost = True
            log.warning(
                "the lighthouse at %s is gone (%s). This process goes on, and connects again when "
                "it is back; until then no failure is handled",
                self._target.url,
                reason,
            )

    def _unreachable(self, how_long: str) -> str:
        return (
            f"no lighthouse at {self._target.url} {how_long} ({self._last_reason}): "
            f"start one with `everstep lighthouse`, or correct {self._target.named_by}"
        )

    # ---- threads and forks

    def call(self, action: Callable[[], object]) -> None:
        """Run `action` on the link's thread soon. Call it from any thread or signal handler."""
        with contextlib.suppress(RuntimeError):  # the loop has ended
            if self._loop is not None:
                self._loop.call_soon_threadsafe(action)

    def _cancel(self) -> None:
        for task in asyncio.all_tasks(self._loop):
            task.cancel()

    def _fds(self) -> list[int]:
        """Return the descriptors that a forked child must not keep."""
        if self._selector is not None:
            return list(self._selector.get_map() or ())  # type: ignore[arg-type]
        return [self._fd] if self.is_open and self._fd >= 0 else []
