"""The lighthouse, the server that coordinates jobs. It is one aiohttp app on one port.

Its clients are members and agents.

    /link                           the links of members and agents (link/websocket/server.py)
    /api/v1/, /metrics, /healthz    status, events and an operator's requests (http_api.py)
    /, /jobs/NAME                   the dashboard (dashboard.py)

This file puts these parts together, and starts and stops them. In a process that has an event loop,
use `Lighthouse` as an async context manager. Otherwise `Lighthouse.in_thread` runs it on a thread
of its own. The command `everstep lighthouse` calls `serve`.
"""

import asyncio
import concurrent.futures
import contextlib
import functools
import ipaddress
import logging
import signal
import socket
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from typing import NoReturn

from aiohttp import web

from everstep.core.failover.messages import Course, DuplicateJob
from everstep.core.lighthouse.successor import Successor
from everstep.core.types import joined
from everstep.lighthouse.announcer import announce
from everstep.lighthouse.dashboard import Dashboard
from everstep.lighthouse.etcd import EtcdState
from everstep.lighthouse.http_api import HttpApi
from everstep.lighthouse.job import make_machine
from everstep.lighthouse.jobs import Jobs, NewMachine
from everstep.lighthouse.journal import Journals, StateDir
from everstep.lighthouse.listener import (
    enforce_limits,
    lift_byte_limit,
    listen,
    protocol_factory,
    refuse_foreign_pages,
)
from everstep.lighthouse.own_port import bind_socket, cannot_listen, tls_context
from everstep.link.websocket.server import LinkServer
from everstep.net import fork_guard
from everstep.net.threads import start_daemon
from everstep.settings.config import LighthouseSettings

START_TIMEOUT_S = 30.0
STOP_TIMEOUT_S = 10.0

log = logging.getLogger("everstep.lighthouse")


class Lighthouse:
    """Runs a lighthouse in this process: `async with es.Lighthouse(settings) as lighthouse:`.

    It listens at `address`, a HOST:PORT string, until the block ends. `url` is its URL.

    Raises ConfigError if the port is taken, the state directory is in use, or the certificate is
    unusable.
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

    def exchange_courses(self, job_id: str, twin: DuplicateJob | None) -> Course | None:
        """Tell the job of a duplicate, and return how far it has trained (see jobs.py).

        Call this on the lighthouse's event loop.
        """
        assert self._jobs is not None
        # `twin` is the released name of this argument.
        return self._jobs.exchange_courses(job_id, twin)

    @property
    def url(self) -> str:
        return f"{'https' if self._settings.tls_cert else 'http'}://{self.address}"

    async def __aenter__(self) -> Lighthouse:
        tls = tls_context(self._settings)
        listener = bind_socket(self._settings)
        try:
            host, port = listener.getsockname()[:2]
            self.address = joined((host, port))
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
    def in_thread(cls, settings: LighthouseSettings) -> Iterator[Lighthouse]:
        """Return a context manager that runs a Lighthouse on a background thread, and yields it."""
        lighthouse = cls(settings)

        async def until_stopped(wait_for_stop: Callable[[], Awaitable[object]]) -> None:
            async with lighthouse:
                await wait_for_stop()

        with running_on_thread(until_stopped, STOP_TIMEOUT_S):
            yield lighthouse

    @contextlib.asynccontextmanager
    async def behind_door(
        self, state: Journals, doors: Callable[[], tuple[str, ...]]
    ) -> AsyncIterator[Callable[[], asyncio.Protocol]]:
        """Serve under failover, where the agent's proxy (proxy.py) owns the port.

        This yields a factory of asyncio protocols. The proxy calls it for each connection that it
        hands to this lighthouse.

        `doors` returns the HOST:PORT of each agent's proxy, beginning with the agent that runs this
        lighthouse.
        """
        self.address = doors()[0]
        # Under failover, each job's state machine is a Successor. That class stops waiting for
        # absent members sooner, since a failover most likely means that a node has died.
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
        # Without failover there are no proxies.
        runner = await self._build_app(self._state, new_machine, proxies=lambda: ())
        if self._settings.notify is not None:
            assert self._jobs is not None
            announcing = announce(self._settings, self._jobs, self._address_for_people(listener))
            exit_stack.callback(asyncio.create_task(announcing).cancel)
        try:
            tcp_server = await listen(runner, listener, tls)
            exit_stack.callback(tcp_server.close)
        except OSError as error:
            raise cannot_listen(error, self._settings) from error

    async def _build_app(
        self,
        state: Journals | None,
        new_machine: NewMachine,
        proxies: Callable[[], tuple[str, ...]],
    ) -> web.AppRunner:
        """Build the aiohttp app, and register the shutdown of its parts.

        The exit stack runs in reverse, so at shutdown the jobs' state machines stop before the
        links are cut. The journals then stay as a crash of the lighthouse would leave them. If the
        links were cut first, it would look to the machines as if all members were lost.
        """
        token = self._settings.token
        exit_stack = self._exit_stack
        jobs = self._jobs = Jobs(self._settings, state, new_machine, proxies)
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
            proxies=proxies,
        )
        exit_stack.callback(self._server.close)
        jobs.attach(self._server)
        exit_stack.push_async_callback(jobs.close)
        dashboard = Dashboard(jobs)
        exit_stack.push_async_callback(dashboard.close)
        app.router.add_get("/link", self._server.handle)
        HttpApi(self._settings, jobs, dashboard).add_to(app)
        dashboard.add_to(app)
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

    run_until_complete(until_signalled)


async def _serve_whenever_leading(
    settings: LighthouseSettings, on_ready: Callable[[Lighthouse], None]
) -> NoReturn:
    while True:
        async with Lighthouse(settings) as lighthouse:
            on_ready(lighthouse)
            why = await lighthouse.deposed()
        log.warning("this lighthouse is no longer the leader: %s; it is now on standby", why)


@contextlib.contextmanager
def running_on_thread(
    main: Callable[[Callable[[], Awaitable[object]]], Coroutine[None, None, None]],
    stop_timeout_s: float,
) -> Iterator[None]:
    """Run `main` on a thread. The block begins when `main` awaits its argument, and ends that wait."""
    ready = concurrent.futures.Future[Callable[[], object]]()

    async def wait_for_stop() -> None:
        stop = asyncio.Event()
        loop = asyncio.get_running_loop()
        ready.set_result(lambda: loop.call_soon_threadsafe(stop.set))
        await stop.wait()

    def thread_main() -> None:
        try:
            run_until_complete(lambda: main(wait_for_stop))
        except BaseException as error:
            # An error during the start goes to the thread that waits for it. A later one is a bug,
            # and is printed.
            if ready.done():
                raise
            ready.set_exception(error)

    thread = start_daemon("everstep-lighthouse", thread_main)
    ask_to_stop = ready.result(START_TIMEOUT_S)
    try:
        yield
    finally:
        with contextlib.suppress(RuntimeError):  # the loop has ended
            ask_to_stop()
        thread.join(stop_timeout_s)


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
