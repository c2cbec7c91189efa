"""Reads and writes the frames of a client's open link.

`LinkClient` (client.py) opens one link after the other, and has one `Traffic` for all of them. For
each link it calls `open`, awaits `serve`, and calls `close`. Any thread may use `queue` and
`is_open`. Everything else runs on the link's thread.
"""

import asyncio
import collections
from collections.abc import Callable
from typing import Any

import aiohttp

from everstep.core.types import RemoteProtocolError
from everstep.link.websocket.dial import describe_error

QUEUE_MESSAGES_MAX = 1024


class Traffic[MessageT]:
    """The frames of whichever link is open. `decode` turns a received frame into a message."""

    def __init__(self, decode: Callable[[bytes], MessageT]) -> None:
        self._decode = decode
        # The frames that wait to be sent. Each link has its own outbox, and None means no link.
        self._outbox: collections.deque[bytes] | None = None
        # To end the open link, set this future's result to the reason. It is None without a link.
        self._end_reason: asyncio.Future[str] | None = None
        self._wake_writer = asyncio.Event()
        self._was_stop_called = False

    # ---- any thread

    @property
    def is_open(self) -> bool:
        return self._outbox is not None

    def queue(self, frame: bytes, call: Callable[[Callable[[], object]], None]) -> str:
        """Queue a frame for the open link. Return "", or the reason why it was dropped.

        `call` runs an action on the link's thread.
        """
        outbox = self._outbox
        if outbox is None:
            return "the connection is down"
        if len(outbox) >= QUEUE_MESSAGES_MAX:
            # Drop this link with its queue. The client then connects again.
            self._outbox = None
            reason = (
                f"{QUEUE_MESSAGES_MAX} messages are already queued: the lighthouse is not reading"
            )
            call(lambda: self._request_end(reason))
            return reason
        outbox.append(frame)
        call(self._wake_writer.set)
        return ""

    # ---- the link's thread

    def open(self) -> collections.deque[bytes]:
        """Accept frames for a new link, and return its outbox for `serve`."""
        outbox = self._outbox = collections.deque()
        self._end_reason = asyncio.get_running_loop().create_future()
        self._wake_writer.clear()
        return outbox

    def close(self) -> None:
        """Forget the link that has ended. Frames are dropped until the next `open`."""
        self._outbox = None
        self._end_reason = None

    def stop(self) -> bool:
        """End the open link after its queued frames. Return False if there is no link to end."""
        self._was_stop_called = True
        return self._request_end("closed by this process")

    def _request_end(self, reason: str) -> bool:
        if self._end_reason is None or self._end_reason.done():
            return False
        self._end_reason.set_result(reason)
        return True

    async def serve(
        self,
        websocket: aiohttp.ClientWebSocketResponse,
        outbox: collections.deque[bytes],
        on_message: Callable[[MessageT], None],
    ) -> str:
        """Read and write until the link ends. Return why it ended."""
        assert self._end_reason is not None
        reader = asyncio.create_task(self._read(websocket, on_message))
        writer = asyncio.create_task(self._write(websocket, outbox))
        ends: list[asyncio.Future[Any]] = [reader, writer, self._end_reason]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
            if reader.done():
                return reader.result()
            if writer.done():
                return describe_error(writer.exception())
            # `_end_reason` is set, so this process ends the link. If that is because of `stop`,
            # the queued frames still go out, since one of them may be the Goodbye.
            writer.cancel()
            await asyncio.wait({writer})
            while self._was_stop_called and outbox:
                await websocket.send_bytes(outbox.popleft())
            return self._end_reason.result()
        except ConnectionError as error:
            return describe_error(error)
        finally:
            reader.cancel()
            writer.cancel()
            await asyncio.gather(reader, writer, return_exceptions=True)

    async def _read(
        self, websocket: aiohttp.ClientWebSocketResponse, on_message: Callable[[MessageT], None]
    ) -> str:
        """Pass each message to `on_message` until the link ends. Return why it ended."""
        while True:
            received = await websocket.receive()
            if received.type is aiohttp.WSMsgType.BINARY:
                try:
                    message = self._decode(received.data)
                except RemoteProtocolError as error:
                    return f"the lighthouse sent {error}"
                on_message(message)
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
                # `serve` may cancel this task during the await. That does not lose the popped
                # frame, because aiohttp has taken all of it by then.
                await websocket.send_bytes(outbox.popleft())
