"""The lighthouse, the server that coordinates jobs. It is one aiohttp app on one port.

Its clients are replica groups (*members*) and *agents*, which are the nodes' `everstep run`.

    /link                 the WebSockets (*links*) of members and agents
    /api/v1/status        JSON with every job's quorum, round and members
    /api/v1/events        a job's event log, as server-sent events
    /api/v1/watch         summaries for the web page, as server-sent events
    /api/v1/report        ?job=: the job's web page in one file
    /api/v1/log           ?job=&group=: the stack traces of a group that failed, or with &now=1 the
                          latest output of its running workers
    /api/v1/drain         POST ?job=&group=: let a group leave at a step boundary
    /api/v1/stop          POST ?job=: let every group leave at one step boundary
    /api/v1/restart       POST ?job=&group=: have the group's agent restart it
    /api/v1/kill          POST ?job=&group=: have the group's agent kill one of its workers
    /api/v1/alarms        POST ?job=&ask=: take the notifications that are due, for an agent to send
    /api/v1/keep          POST ?job=&group=: if groups' states have diverged, keep this group's
    /api/v1/admit-node    POST ?job=&node=: let an excluded node join again
    /api/v1/new-history   POST ?job=: give up the state that the job's members hold
    /metrics              the jobs' figures for Prometheus
    /, /jobs/NAME         the web page (lighthouse/site.py)
    /healthz              "ok" to anybody

If a job token is set, /api and /metrics need the token or a key made from it (link/auth.py). A
read-only key is not enough for a POST, or for a log with &now=1. With the setting `own_user_reads`,
local processes of the user who runs the lighthouse may read without a key (same_user.py).

In a process that has an event loop, use `Lighthouse` as an async context manager. Otherwise
`Lighthouse.in_thread` runs it on a thread of its own.
"""

import asyncio
import concurrent.futures
import contextlib
import errno
import functools
import ipaddress
import logging
import resource
import signal
import socket
import ssl
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from typing import NoReturn

import msgspec
from aiohttp import web

from everstep import __version__
from everstep.compat.releases import NO_CRASH_LOOPS
from everstep.core.lighthouse.successor import Successor
from everstep.core.messages import PROTOCOL_VERSION
from everstep.core.status.alarms import Ask
from everstep.errors import ConfigError
from everstep.lighthouse.announcer import announce
from everstep.lighthouse.etcd import EtcdState
from everstep.lighthouse.job import make_machine
from everstep.lighthouse.jobs import Jobs, NewMachine, NotDurable
from everstep.lighthouse.journal import Journals, StateDir
from everstep.lighthouse.listener import (
    enforce_limits,
    lift_byte_limit,
    listen,
    protocol_factory,
    refuse_foreign_pages,
)
from everstep.lighthouse.metrics import exposition
from everstep.lighthouse.same_user import is_of_this_user
from everstep.lighthouse.site import Site
from everstep.link import auth, pem_files
from everstep.link.server import LinkServer
from everstep.net import fork_guard
from everstep.settings.config import LighthouseSettings

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 10.0

log = logging.getLogger("everstep.lighthouse")


class Lighthouse:
    """`async with Lighthouse(settings) as lighthouse:` serves until the block ends, at `address`.

    Raises ConfigError if the port is taken, the state directory is in use, or the certificate
    is unusable.
    """

    def __init__(self, settings: LighthouseSettings) -> None:
        self._settings = settings
        # Where the jobs' journals are stored: in a directory, in etcd, or nowhere.
        self._state: StateDir | EtcdState | None = None
        if settings.state:
            self._state = EtcdState(settings.state)
        elif settings.state_dir is not None:
            self._state = StateDir(settings.state_dir)
        self._jobs: Jobs | None = None
        self._server: LinkServer | None = None
        self._exit_stack = contextlib.AsyncExitStack()
        self.address = ""  # the host:port to set EVERSTEP_LIGHTHOUSE to

    @property
    def links(self) -> int:
        """The number of connected members and nodes. Any thread may read it."""
        return self._server.links if self._server is not None else 0

    @property
    def own_hosts(self) -> list[str]:
        """The local IP addresses that members and nodes connected to. Any thread may read them."""
        return self._server.own_hosts if self._server is not None else []

    @property
    def url(self) -> str:
        return f"{'https' if self._settings.tls_cert else 'http'}://{self.address}"

    async def __aenter__(self) -> "Lighthouse":
        tls = _tls_context(self._settings)
        listener = _bind_socket(self._settings)
        try:
            host, port = listener.getsockname()[:2]
            self.address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
            if self._state is not None:
                self._exit_stack.callback(self._state.close)
                # Lock the directory, or wait until this lighthouse is elected in etcd.
                await self._state.lead(f"{socket.gethostname()}:{port}")
            await self._serve(listener, tls)
        except BaseException:
            listener.close()
            await self._exit_stack.aclose()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._exit_stack.aclose()

    @classmethod
    @contextlib.contextmanager
    def in_thread(cls, settings: LighthouseSettings) -> Iterator["Lighthouse"]:
        """Serve on a thread of its own until the block ends."""
        lighthouse = cls(settings)
        ready: concurrent.futures.Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = (
            concurrent.futures.Future()
        )

        async def serve() -> None:
            stop = asyncio.Event()
            async with lighthouse:
                ready.set_result((asyncio.get_running_loop(), stop))
                await stop.wait()

        def thread_main() -> None:
            try:
                run_until_complete(serve)
            except BaseException as error:
                # An error during the start goes to the thread that waits for it. A later one is a
                # bug, and is printed.
                if ready.done():
                    raise
                ready.set_exception(error)

        thread = threading.Thread(target=thread_main, name="everstep-lighthouse", daemon=True)
        thread.start()
        loop, stop = ready.result(START_TIMEOUT_S)
        try:
            yield lighthouse
        finally:
            with contextlib.suppress(RuntimeError):  # the loop has ended
                loop.call_soon_threadsafe(stop.set)
            thread.join(STOP_TIMEOUT_S)

    @contextlib.asynccontextmanager
    async def behind_door(
        self, state: Journals, doors: Callable[[], tuple[str, ...]]
    ) -> AsyncIterator[Callable[[], asyncio.Protocol]]:
        """Serve under failover, where the agent's door (door.py) owns the port.

        This yields a factory of asyncio protocols. The door calls it for each connection that it
        hands to this lighthouse.

        `doors` returns each agent's HOST:PORT, beginning with the agent that runs this lighthouse.
        """
        self.address = doors()[0]
        # Under failover, each job's state machine is a Successor. That class gives up on absent
        # members sooner, since a failover most likely means that a node has died.
        new_machine = functools.partial(make_machine, address=self.address, kind=Successor)
        async with self._exit_stack:
            yield protocol_factory(await self._build_app(state, new_machine, doors))

    async def _serve(self, listener: socket.socket, tls: ssl.SSLContext | None) -> None:
        exit_stack = self._exit_stack
        # A forked child that kept listening would take this port's connections and answer none.
        exit_stack.callback(
            fork_guard.guard(lambda: [listener.fileno()] if listener.fileno() >= 0 else [])
        )
        new_machine = functools.partial(make_machine, address=self._address_for_people(listener))
        # Without failover there are no doors.
        runner = await self._build_app(self._state, new_machine, doors=lambda: ())
        if self._settings.notify is not None:
            assert self._jobs is not None
            announcing = announce(self._settings, self._jobs, self._address_for_people(listener))
            exit_stack.callback(asyncio.create_task(announcing).cancel)
        try:
            tcp_server = await listen(runner, listener, tls)
            exit_stack.callback(tcp_server.close)
        except OSError as error:
            raise _cannot_listen(error, self._settings) from error

    async def _build_app(
        self, state: Journals | None, new_machine: NewMachine, doors: Callable[[], tuple[str, ...]]
    ) -> web.AppRunner:
        """Build the aiohttp app, and register the shutdown of its parts.

        The exit stack runs in reverse, so at shutdown the jobs' state machines stop before the
        links are cut. The journals then stay as a crash of the lighthouse would leave them. If the
        links were cut first, it would look to the machines as if all members were lost.
        """
        token = self._settings.token
        exit_stack = self._exit_stack
        jobs = self._jobs = Jobs(self._settings, state, new_machine, doors)
        app = web.Application(
            middlewares=[enforce_limits, refuse_foreign_pages(has_token=token is not None)]
        )
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        exit_stack.push_async_callback(runner.cleanup)
        self._server = LinkServer(
            jobs,
            token,
            nodes=jobs.rendezvous,
            on_authenticated=lift_byte_limit,
            is_leading=lambda: state is None or state.leads,
            doors=doors,
        )
        exit_stack.callback(self._server.close)
        jobs.attach(self._server)
        exit_stack.push_async_callback(jobs.close)
        site = Site(jobs)
        exit_stack.push_async_callback(site.close)
        app.router.add_get("/link", self._server.handle)
        _HttpApi(self._settings, jobs, site).add_to(app)
        site.add_to(app)
        await runner.setup()
        return runner

    def _address_for_people(self, listener: socket.socket) -> str:
        """Return the address to print as `--lighthouse` when a message suggests a command."""
        host, port = listener.getsockname()[:2]
        is_wildcard = ipaddress.ip_address(host).is_unspecified
        address = f"{socket.gethostname()}:{port}" if is_wildcard else self.address
        return f"https://{address}" if self._settings.tls_cert else address

    async def deposed(self) -> str:
        """Wait until this lighthouse loses the lead, and return why. It then sends nothing.

        Only with etcd can the lead be lost. With a state directory, or with no stored state, this
        waits until it is cancelled.
        """
        if self._state is not None:
            return await self._state.deposed()
        never: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        return await never


class _HttpApi:
    """Answers all HTTP requests except those for links and for the web page itself."""

    def __init__(self, settings: LighthouseSettings, jobs: Jobs, site: Site) -> None:
        self._token = settings.token
        self._own_user_reads = settings.own_user_reads
        self._jobs = jobs
        self._site = site
        self._started_at = time.monotonic()

    def add_to(self, app: web.Application) -> None:
        app.router.add_get("/api/v1/status", self._status)
        app.router.add_get("/api/v1/events", self._events)
        app.router.add_get("/api/v1/watch", self._watch)
        app.router.add_get("/api/v1/log", self._log)
        app.router.add_get("/api/v1/report", self._report)
        app.router.add_post(
            "/api/v1/{request:drain|stop|restart|kill|keep|admit-node|new-history}", self._operate
        )
        app.router.add_post("/api/v1/alarms", self._alarms)
        app.router.add_post("/api/v1/admit", self._admit_group)
        app.router.add_get("/metrics", self._metrics)
        app.router.add_get("/healthz", self._healthz)

    async def _healthz(self, _: web.Request) -> web.Response:
        return web.Response(text="ok\n")

    async def _status(self, request: web.Request) -> web.Response:
        self._require_access(request, "read")
        status = {
            "version": __version__,
            "protocol_version": PROTOCOL_VERSION,
            "at": time.time(),
            "uptime_s": round(time.monotonic() - self._started_at, 3),
            "jobs": self._jobs.status(),
        }
        return web.Response(body=msgspec.json.encode(status), content_type="application/json")

    async def _events(self, request: web.Request) -> web.StreamResponse:
        self._require_access(request, "read")
        return await self._jobs.streams.handle(request)

    async def _metrics(self, request: web.Request) -> web.Response:
        self._require_access(request, "read")
        text = exposition(self._jobs.status())
        return web.Response(
            body=text.encode(), headers={"Content-Type": "text/plain; version=0.0.4"}
        )

    async def _watch(self, request: web.Request) -> web.StreamResponse:
        self._require_access(request, "read")
        return await self._site.watch(request, may_operate=self._has_access(request, "operate"))

    async def _log(self, request: web.Request) -> web.Response:
        wants_live_output = "now" in request.query
        group = request.query.get("group", "")
        self._require_access(request, "operate" if wants_live_output else "read")
        with _errors_as_responses():
            if wants_live_output:
                return web.Response(text=await self._jobs.rendezvous.logs(_job_id(request), group))
            # A group's last words are the stack traces of its last failure.
            return web.Response(text=self._jobs.streams.last_words(_job_id(request), group))

    async def _report(self, request: web.Request) -> web.Response:
        self._require_access(request, "read")
        job = _job_id(request)
        summary = self._jobs.summary(job, rows_max=None)
        if summary is None:
            raise web.HTTPNotFound(
                text=f"no job {job!r} here; jobs: {', '.join(self._jobs.names()) or 'none'}\n"
            )
        return web.Response(text=self._site.report(summary, self._jobs.streams.all_last_words(job)))

    async def _admit_group(self, request: web.Request) -> web.Response:
        """Answer /api/v1/admit, a request of release 0.1.0 that no longer has any effect."""
        self._require_access(request, "operate")
        return web.Response(text=f"nothing to do: {NO_CRASH_LOOPS}\n")

    async def _operate(self, request: web.Request) -> web.Response:
        self._require_access(request, "operate")
        name = request.query.get("group", "") or request.query.get("node", "")
        with _errors_as_responses():
            answer = await self._jobs.operate(
                request.match_info["request"],
                _job_id(request),
                name,
                is_forced=request.query.get("force") == "1",
            )
        return web.Response(text=answer + "\n")

    async def _alarms(self, request: web.Request) -> web.Response:
        self._require_access(request, "operate")
        try:
            ask = msgspec.json.decode(request.query.get("ask", ""), type=Ask)
        except msgspec.MsgspecError as error:
            raise web.HTTPBadRequest(text=f"the parameter `ask` is invalid: {error}\n") from error
        with _errors_as_responses():
            answer = self._jobs.alarms(_job_id(request), ask)
        return web.Response(body=msgspec.json.encode(answer), content_type="application/json")

    def _require_access(self, request: web.Request, scope: str) -> None:
        if not self._has_access(request, scope):
            text = "the job token is missing or wrong: send it as Authorization: Bearer <token>\n"
            raise web.HTTPUnauthorized(text=text, headers={"WWW-Authenticate": "Bearer"})

    def _has_access(self, request: web.Request, scope: str) -> bool:
        bearer = request.headers.get("Authorization", "").removeprefix("Bearer ")
        if auth.is_authorized(self._token, bearer, scope):
            return True
        return scope == "read" and self._own_user_reads and is_of_this_user(request)


def _job_id(request: web.Request) -> str:
    return request.query.get("job", "default")


@contextlib.contextmanager
def _errors_as_responses() -> Iterator[None]:
    """Turn the errors of an operator's request into HTTP responses that carry their text."""
    try:
        yield
    except LookupError as error:
        raise web.HTTPNotFound(text=f"{error}\n") from error
    except NotDurable as error:
        raise web.HTTPServiceUnavailable(text=f"{error}\n") from error


def serve(settings: LighthouseSettings, on_ready: Callable[[Lighthouse], None]) -> None:
    """Serve until SIGTERM or SIGINT. Call this on the main thread of a process.

    `on_ready` is called each time the lighthouse begins to listen. If several lighthouses share
    their state in etcd, only the elected one serves. The others wait as standbys, and so does one
    that has lost the lead.

    A scheduler sends SIGTERM to all processes of a job, but the groups still need the lighthouse
    then, to leave at a step boundary. So a batch script may start the lighthouse with SIGTERM
    ignored (`trap '' TERM`). In that case the signal stays ignored.
    """
    ignores_sigterm = signal.getsignal(signal.SIGTERM) is signal.SIG_IGN

    async def until_signalled() -> None:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()
        stop_signals = (signal.SIGINT,) if ignores_sigterm else (signal.SIGTERM, signal.SIGINT)
        for number in stop_signals:
            loop.add_signal_handler(number, stop.set)
        stopped = loop.create_task(stop.wait())
        serving = loop.create_task(_serve_whenever_leading(settings, on_ready))
        await asyncio.wait({stopped, serving}, return_when=asyncio.FIRST_COMPLETED)
        for task in (stopped, serving):
            task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await serving

    # Each member needs a descriptor, and the soft limit is usually 1024.
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    run_until_complete(until_signalled)


async def _serve_whenever_leading(
    settings: LighthouseSettings, on_ready: Callable[[Lighthouse], None]
) -> NoReturn:
    while True:
        async with Lighthouse(settings) as lighthouse:
            on_ready(lighthouse)
            why = await lighthouse.deposed()
        log.warning("this lighthouse is no longer the leader: %s; it stands by", why)


def run_until_complete(main: Callable[[], Coroutine[None, None, None]]) -> None:
    """Run on a new event loop, uvloop's when it is installed."""
    try:
        import uvloop

        loop: asyncio.AbstractEventLoop = uvloop.new_event_loop()
    except ImportError:
        loop = asyncio.new_event_loop()
    try:
        loop.run_until_complete(main())
    finally:
        loop.run_until_complete(loop.shutdown_asyncgens())
        loop.close()


def _bind_socket(settings: LighthouseSettings) -> socket.socket:
    """Return a socket that is bound, but does not listen yet.

    So a port that is in use is noticed at once, and a lighthouse that waits for its election in
    etcd refuses connections meanwhile.
    """
    family = socket.AF_INET6 if ":" in settings.bind else socket.AF_INET
    sock = socket.socket(family, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.bind((settings.bind, settings.port))
        sock.setblocking(False)
    except OSError as error:
        sock.close()
        raise _cannot_listen(error, settings) from error
    return sock


class CannotListen(ConfigError):
    """The lighthouse cannot listen on its address. `problem` is the message without the remedy."""

    def __init__(self, problem: str, remedy: str = "") -> None:
        super().__init__(f"{problem}: {remedy}" if remedy else problem)
        self.problem = problem


def _cannot_listen(error: OSError, settings: LighthouseSettings) -> CannotListen:
    if error.errno == errno.EADDRINUSE:
        return CannotListen(
            f"port {settings.port} of {settings.bind} is in use",
            "choose another with --port (0 takes any free one), or stop what listens there",
        )
    return CannotListen(f"cannot listen on {settings.bind} port {settings.port}: {error.strerror}")


def _tls_context(settings: LighthouseSettings) -> ssl.SSLContext | None:
    if settings.tls_cert is None or settings.tls_key is None:
        return None
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    try:
        pem_files.load_certificate(context, settings.tls_cert, settings.tls_key)
    except OSError as error:  # includes ssl.SSLError
        raise ConfigError(
            f"--tls-cert {settings.tls_cert} and --tls-key {settings.tls_key} are no usable pair "
            f"of PEM files: {error}"
        ) from error
    return context
