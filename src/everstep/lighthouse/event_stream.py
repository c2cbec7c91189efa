"""Keeps the event log of each job, and serves it as server-sent events.

    GET /api/v1/events?job=default               the present state, and then each new event
    GET /api/v1/events?job=default&after=CURSOR  the events after that position in the log
    GET /api/v1/events?job=default&after=oldest  all events that are kept, and then the new ones

The header Last-Event-ID does the same as `after`. With `&follow=0` the stream does not wait for new
events. The format is defined in the HTML standard, under "Server-sent events".

For each reader the lighthouse keeps a cursor (core/events.py), and no queue. So a slow reader costs
only the write buffer of one connection. If the log has already discarded a reader's next event, the
reader gets a `resync` event with the job's present state.
"""

import asyncio
import contextlib
import secrets
import time
from collections.abc import Callable

import msgspec
from aiohttp import web

from everstep.core.events import EventLog, JobEvent
from everstep.core.status.group_tracker import GroupTracker
from everstep.core.status.incidents import Reason
from everstep.core.status.summary import INCIDENTS_MAX, summary

READERS_MAX = 1000
EVENTS_PER_WRITE_MAX = 256
KEEPALIVE_S = 10.0
# A reader that reads no data for this long is disconnected.
WRITE_TIMEOUT_S = 30.0

# Returns the status of the job with this id, or None if the job is not served.
Snapshot = Callable[[str], "dict[str, object] | None"]


class Feed:
    """One job's event log and its readers. When the job starts again, only `log` is replaced."""

    def __init__(self) -> None:
        # This is None if a reader has subscribed before the job has started.
        self.log: EventLog | None = None
        # Each group's state, timeline and failures, as derived from the events.
        self.tracker = GroupTracker()
        self.readers = 0
        self._next_change: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def append(self, event: JobEvent) -> None:
        assert self.log is not None
        self.tracker.record_event(self.log.append(event, time.time()))
        self.wake()

    async def wait_for_change(self, timeout_s: float) -> bool:
        """Wait until `wake` is called, or return False after `timeout_s`."""
        done, _ = await asyncio.wait({self._next_change}, timeout=timeout_s)
        return bool(done)

    def wake(self) -> None:
        change = self._next_change
        self._next_change = asyncio.get_running_loop().create_future()
        change.set_result(None)


class EventStreams:
    """The feeds of all jobs. Use it on the server's loop only.

    `kept_max` limits the events in each job's log.
    """

    def __init__(self, snapshot: Snapshot, kept_max: int) -> None:
        self._snapshot = snapshot
        self._kept_max = kept_max
        self._feeds: dict[str, Feed] = {}
        self._readers = 0
        self._is_closed = False

    def begin(self, job_id: str) -> Callable[[JobEvent], None]:
        """Begin a new log for a job that starts, and return the function that appends to it.

        Readers of the job's earlier log get a `resync` event, and continue in the new log.
        """
        feed = self._feeds.setdefault(job_id, Feed())
        feed.log = EventLog(job_id, secrets.token_hex(4), self._kept_max)
        feed.wake()
        return feed.append

    def publish(self, job_id: str, event: JobEvent) -> None:
        """Append an event to the job's log, unless the job has been dropped."""
        feed = self._feeds.get(job_id)
        if feed is not None and feed.log is not None:
            feed.append(event)

    def note_restart(self, job_id: str, group: str, reason: Reason) -> None:
        """Note that an operator restarts a group of a served job."""
        self._feeds[job_id].tracker.note_restart(group, time.time(), reason)

    def left_behind(self, job_id: str) -> set[str]:
        """Return the stuck groups that have neither come back nor been killed yet."""
        records = self._feeds[job_id].tracker.groups.values()
        return {record.name for record in records if record.is_left_behind}

    def summary(
        self, job_id: str, status: dict[str, object], rows_max: int | None = None
    ) -> dict[str, object]:
        """Return a served job's summary (core/status/summary.py), with at most `rows_max` groups.

        `status` is as in /api/v1/status.
        """
        return summary(job_id, status, self._feeds[job_id].tracker, time.time(), rows_max)

    def take_replaced(self, job_id: str) -> list[str]:
        """Return the groups that `summary` has found to be replaced since the last call."""
        return self._feeds[job_id].tracker.take_replaced()

    def last_words(self, job_id: str, group: str) -> str:
        """Return the stack traces of the group's last failure.

        Raises LookupError if the job or the group is unknown.
        """
        feed = self._feeds.get(job_id)
        record = feed.tracker.groups.get(group) if feed is not None else None
        if record is None:
            raise LookupError(f"no group {group!r} is known in job {job_id!r}")
        return record.last_words

    def all_last_words(self, job_id: str) -> dict[str, dict[str, str]]:
        """Return the stack traces of each group's last failure, and of the listed incidents."""
        feed = self._feeds.get(job_id)
        tracker = GroupTracker() if feed is None else feed.tracker
        listed = list(tracker.incidents)[-INCIDENTS_MAX:]
        return {
            "groups": {name: record.last_words for name, record in tracker.groups.items()},
            "incidents": {str(it.number): it.last_words for it in listed},
        }

    def forget(self, job_id: str) -> None:
        """Delete a dropped job's log. If it has readers, `handle` deletes it once they are gone."""
        feed = self._feeds.get(job_id)
        if feed is not None and not feed.readers:
            del self._feeds[job_id]

    def close(self) -> None:
        """End every stream."""
        self._is_closed = True
        for feed in self._feeds.values():
            feed.wake()

    async def handle(self, request: web.Request) -> web.StreamResponse:
        """Serve one reader of /api/v1/events until its stream ends."""
        job_id = request.query.get("job", "default")
        follow = request.query.get("follow", "1") not in ("0", "false", "no")
        cursor = request.headers.get("Last-Event-ID") or request.query.get("after", "")
        feed = self._feeds.get(job_id)
        if not follow and (feed is None or feed.log is None):
            served = [name for name, other in self._feeds.items() if other.log is not None]
            known = ", ".join(served) or "none"
            raise web.HTTPNotFound(text=f"no job {job_id!r} here; jobs: {known}\n")
        if self._readers >= READERS_MAX:
            raise web.HTTPServiceUnavailable(
                text=f"{READERS_MAX} readers are subscribed; this is the limit\n"
            )
        feed = self._feeds.setdefault(job_id, Feed())
        # Count the reader before the first `await`, so that nobody deletes its feed meanwhile.
        self._readers += 1
        feed.readers += 1
        try:
            response = await open_stream(request)
            # These errors mean that the reader went away, or does not read.
            with contextlib.suppress(ConnectionError, asyncio.TimeoutError):
                await self._stream(feed, job_id, response, cursor, follow)
        finally:
            self._readers -= 1
            feed.readers -= 1
            was_last_reader = not feed.readers and self._feeds.get(job_id) is feed
            if was_last_reader and self._snapshot(job_id) is None:
                del self._feeds[job_id]
        return response

    async def _stream(
        self, feed: Feed, job_id: str, response: web.StreamResponse, cursor: str, follow: bool
    ) -> None:
        """Write the events after `cursor`, or a `resync` if the log does not have that cursor."""
        # A line that begins with a colon is a comment, which the reader ignores.
        await write(response, b": everstep events\n\n")
        # A `resync` event says why it was sent. If the first read needs a `resync`, the reader has
        # come with no cursor, or with an unknown one. If a later read needs a `resync`, the log has
        # been replaced, or has discarded the reader's next event.
        first_reason = "the requested events are no longer in the log" if cursor else "subscribed"
        later_reason = "the lighthouse reloaded this job, or the reader fell behind"
        is_first_read = True
        while not self._is_closed:
            log = feed.log
            if log is not None:
                cursor = log.oldest_cursor if cursor == "oldest" else cursor
                events = log.after(cursor, EVENTS_PER_WRITE_MAX)
                if events is None:
                    reason = first_reason if is_first_read else later_reason
                    events = [log.resync(reason, self._snapshot(job_id) or {}, time.time())]
                is_first_read = False
                if events:
                    cursor = events[-1].cursor
                    await write(response, b"".join(map(encode, events)))
                    continue
                if not follow:
                    return
            if not await feed.wait_for_change(KEEPALIVE_S):
                await write(response, b": alive\n\n")


def encode(event: JobEvent) -> bytes:
    """Return one server-sent event. JSON has no raw line breaks, so one data line holds it."""
    data = msgspec.json.encode(event)
    return b"id: %s\nevent: %s\ndata: %s\n\n" % (
        event.cursor.encode(),
        event.kind.value.encode(),
        data,
    )


async def open_stream(request: web.Request) -> web.StreamResponse:
    response = web.StreamResponse(
        headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"}
    )
    await response.prepare(request)
    return response


async def write(response: web.StreamResponse, data: bytes) -> None:
    await asyncio.wait_for(response.write(data), WRITE_TIMEOUT_S)
