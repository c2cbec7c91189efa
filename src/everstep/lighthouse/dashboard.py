"""The lighthouse's dashboard: its three files, and the stream of server-sent events that it shows.

    /, /jobs/NAME              the dashboard, which holds no secret, so anybody may load it
    /api/v1/watch?job=NAME     a summary of the job about once a second; without `job`, of all jobs

However many dashboards are open, they share their summaries. A summary is built when its first
reader connects, and is then rebuilt at most once a second. Rebuilding takes at most CPU_SHARE_MAX
of one core, so with very many groups the dashboards are updated less often. When the lighthouse
ends, each dashboard gets a last summary, which shows how its job has ended.
"""

import asyncio
import collections
import contextlib
import html
import time
from collections.abc import Mapping
from importlib import resources

import msgspec
from aiohttp import web

from everstep.lighthouse.event_stream import open_stream, write
from everstep.lighthouse.jobs import Jobs

INTERVAL_S = 1.0
# A stream without a new summary sends a comment this often, so that the page knows it to be alive.
KEEPALIVE_S = 2.0
# A lighthouse that ends waits this long for its last summaries to be sent.
CLOSE_TIMEOUT_S = 1.0
CPU_SHARE_MAX = 0.01
# The dashboard shows at most this many groups of one job, the unhealthy ones first.
ROWS_MAX = 100
JOBS_MAX = 100
READERS_MAX = 200
FILES = {"page.html": "text/html", "page.js": "text/javascript", "page.css": "text/css"}
HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; "
        "img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}


class Dashboard:
    """Serves the dashboard and its stream of summaries. Use it on the server's loop only."""

    def __init__(self, jobs: Jobs) -> None:
        self._jobs = jobs
        folder = resources.files("everstep.lighthouse") / "dashboard_files"
        self._files = {name: (folder / name).read_bytes() for name in FILES}
        # How many dashboards watch each job. The key "" stands for the list of all jobs.
        self._readers: collections.Counter[str] = collections.Counter()
        # The newest summary for each of these keys, in JSON.
        self._summaries: dict[str, bytes] = {}
        # This future is resolved and replaced whenever the summaries are rebuilt. Each dashboard's
        # stream waits for it, and then sends the new summary.
        self._next_rebuild: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._rebuild_task: asyncio.Task[None] | None = None
        self._is_closed = False
        self._has_no_readers = asyncio.Event()

    def add_to(self, app: web.Application) -> None:
        app.router.add_get("/", self._serve_file)
        app.router.add_get("/jobs/{job:.+}", self._serve_file)
        app.router.add_get("/{file:page\\.js|page\\.css}", self._serve_file)

    async def close(self) -> None:
        """Send each reader a last summary, and end its stream. The jobs must still be served."""
        self._is_closed = True
        self._summaries = {job_id: self._build(job_id) for job_id in self._readers}
        if self._rebuild_task is not None:
            self._rebuild_task.cancel()
            await asyncio.wait({self._rebuild_task})
        if self._readers:
            self._has_no_readers.clear()
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self._has_no_readers.wait(), CLOSE_TIMEOUT_S)

    async def _serve_file(self, request: web.Request) -> web.Response:
        name = request.match_info.get("file", "page.html")
        return web.Response(
            body=self._files[name], content_type=FILES[name], charset="utf-8", headers=HEADERS
        )

    def report(self, summary: Mapping[str, object], last_words: Mapping[str, object]) -> str:
        """Return a snapshot of one job's dashboard, as a single HTML file that needs no lighthouse.

        `last_words` has the stack traces of the failures (`EventStreams.all_last_words`).
        """
        document = self._files["page.html"].decode()
        script = self._files["page.js"].decode()
        style = self._files["page.css"].decode()
        data = msgspec.json.encode({"summary": summary, "words": last_words}).decode()
        # With "<" escaped, no text from a training script can end the element that holds the data.
        data = data.replace("<", "\\u003c")
        document = document.replace(
            "<title>Everstep</title>", f"<title>{html.escape(str(summary['job']))}</title>"
        )
        document = document.replace(
            '<link rel="stylesheet" href="/page.css">', f"<style>{style}</style>"
        )
        document = document.replace('    <script src="/page.js" defer></script>\n', "")
        scripts = (
            f'<script type="application/json" id="report">{data}</script><script>{script}</script>'
        )
        return document.replace("</body>", f"{scripts}</body>")

    # ---- the stream

    async def watch(self, request: web.Request, *, may_operate: bool) -> web.StreamResponse:
        """Stream summaries to one browser until it disconnects.

        `may_operate` says whether the browser is authorized to send an operator's requests, such as
        `stop`. If so, the dashboard shows its buttons.
        """
        job_id = request.query.get("job", "")
        if self._readers.total() >= READERS_MAX:
            raise web.HTTPServiceUnavailable(
                text=f"{READERS_MAX} dashboards are open; this is the limit\n"
            )
        response = await open_stream(request)
        self._readers[job_id] += 1
        try:
            access = msgspec.json.encode({"may_operate": may_operate})
            await write(response, b"event: access\ndata: %s\n\n" % access)
            while not self._is_closed:
                if job_id not in self._summaries:
                    self._summaries[job_id] = self._build(job_id)
                if self._rebuild_task is None or self._rebuild_task.done():
                    self._next_rebuild = asyncio.get_running_loop().create_future()
                    self._rebuild_task = asyncio.get_running_loop().create_task(
                        self._rebuild_periodically()
                    )
                # Take the future before writing, so that a rebuild during the write is not missed.
                rebuild = self._next_rebuild
                await write(response, b"data: %s\n\n" % self._summaries[job_id])
                # All streams share this future, and `wait` does not cancel it with a stream.
                while not (await asyncio.wait({rebuild}, timeout=KEEPALIVE_S))[0]:
                    await write(response, b": alive\n\n")
            await self._send_last(response, job_id)
        except TimeoutError, ConnectionError:
            # The reader went away, or does not read.
            pass
        finally:
            self._readers[job_id] -= 1
            if not self._readers[job_id]:
                del self._readers[job_id]
                self._summaries.pop(job_id, None)
            if not self._readers:
                self._has_no_readers.set()
        return response

    async def _send_last(self, response: web.StreamResponse, job_id: str) -> None:
        """Send the last summary, and the tracebacks for which the page can no longer ask."""
        if job_id in self._summaries:
            tracebacks = msgspec.json.encode(self._jobs.streams.all_last_words(job_id))
            await write(response, b"event: tracebacks\ndata: %s\n\n" % tracebacks)
            await write(response, b"data: %s\n\n" % self._summaries[job_id])

    async def _rebuild_periodically(self) -> None:
        """Periodically rebuild the summaries and wake the streams, while any dashboard is open."""
        took_s = 0.0
        try:
            while self._readers:
                # If the last rebuild took 30 ms of CPU time, a share of 1% means a pause of 3 s.
                await asyncio.sleep(max(INTERVAL_S, took_s / CPU_SHARE_MAX))
                began_at = time.thread_time()
                self._summaries = {job_id: self._build(job_id) for job_id in self._readers}
                took_s = time.thread_time() - began_at
                rebuild = self._next_rebuild
                self._next_rebuild = asyncio.get_running_loop().create_future()
                rebuild.set_result(None)
        finally:
            # Wake the streams that still wait. They end if `close` was called, and otherwise they
            # start this task again.
            self._next_rebuild.set_result(None)

    def _build(self, job_id: str) -> bytes:
        """Return the job's summary in JSON, or for "" the list of all jobs."""
        if job_id:
            return msgspec.json.encode(self._jobs.summary(job_id, ROWS_MAX))
        names = self._jobs.names()
        # The list of jobs shows no individual groups.
        jobs = [self._jobs.summary(name, rows_max=0) for name in names[:JOBS_MAX]]
        return msgspec.json.encode(
            {"jobs": [job for job in jobs if job is not None], "count": len(names)}
        )
