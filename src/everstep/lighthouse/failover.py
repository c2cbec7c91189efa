"""Lets this node run the lighthouse if the present host fails.

The job's agents form a Raft cluster, which elects a leader (core/failover/raft_cluster.py). While
this agent leads, it runs a lighthouse, which starts from the job state that Raft has replicated.
Each Raft term gets a new lighthouse. The agent's port forwards to the lighthouse, wherever that
runs (proxy.py). All of this runs on one thread of the agent.
"""

import asyncio
import contextlib
import dataclasses
import logging
import secrets
import socket
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from typing import Any

from aiohttp import web

from everstep.core.failover.cluster_inputs import (
    ClusterConfig,
    Event,
    ForceLead,
    Leave,
    Listed,
    Resign,
)
from everstep.core.failover.messages import ClusterMessage, JobPhase, Peer, Post
from everstep.core.failover.raft_cluster import RaftCluster
from everstep.core.messages import JournalRecord
from everstep.lighthouse.app import STOP_TIMEOUT_S, Lighthouse, running_on_thread
from everstep.lighthouse.cluster_links import ClusterLinks
from everstep.lighthouse.cluster_state import ClusterState
from everstep.lighthouse.endpoint_names import EndpointNames
from everstep.lighthouse.listener import enforce_limits, protocol_factory, refuse_foreign_pages
from everstep.lighthouse.proxy import FORCE_LEAD_PATH, Here, Proxy
from everstep.link.api.http_requests import NOBODY_LEADS
from everstep.link.driver import Driver
from everstep.link.websocket import auth
from everstep.link.websocket.dial import LinkTarget
from everstep.settings.config import LighthouseSettings

# An exiting agent waits at most this long for the other agents to stop needing its vote.
LEAVE_TIMEOUT_S = 3.0
# Meanwhile it checks at this interval whether they still need it.
POLL_INTERVAL_S = 0.01
# At this interval a leader tells its lighthouse of a duplicate job, and its cluster of the job's
# `Course`: how far it has trained. Two duplicate jobs compare that to decide which continues.
COURSE_INTERVAL_S = 0.5

log = logging.getLogger("everstep.lighthouse")


@dataclasses.dataclass(frozen=True, kw_only=True)
class ClusterView:
    """What an agent knows of its cluster at one moment. Addresses are host:port."""

    # The cluster's id, or "" while this agent has found none.
    cluster: str
    leader: Peer | None
    voters: tuple[Peer, ...]
    # The live nodes, oldest first. In a large job, an agent that is no voter learns of them late.
    nodes: tuple[str, ...]
    # This agent is one of the `voters`.
    is_voter: bool
    # Whether the job is new, trains or has ended.
    phase: JobPhase
    without_leader_s: float
    # A message for the operator: why there is no leader, and what to do. It is "" while there is a
    # leader, and while nothing is known of the job.
    why_nobody_leads: str
    # The address of a second job with this name and endpoint that holds training state, or "".
    duplicate_address: str
    # True once every known address has been tried.
    has_searched: bool
    # The addresses at which something other than a failover agent of this job answers.
    foreign: frozenset[str]
    # Why the last attempt to find this job at each address has failed.
    reasons: dict[str, str]


class FailoverNode:
    """One agent in its job's cluster. Within `with running():`, any thread may use it.

    `listener` is the socket of this agent's proxy. `target` has the proxy's address and the job's
    credentials. `settings` configure the lighthouse that runs here while this agent leads.
    """

    def __init__(
        self,
        config: ClusterConfig,
        listener: socket.socket,
        target: LinkTarget,
        settings: LighthouseSettings,
    ) -> None:
        self._config = config
        self._listener = listener
        self._target = target
        self._settings = settings
        # This sends and receives the messages between the job's agents.
        self._links = ClusterLinks(
            target.credentials.job_id, settings.token, self._on_network_event
        )
        self._endpoint_names = EndpointNames(config.endpoints, self._receive)
        # These two are set only while this agent leads, and are new in each Raft term.
        # The lighthouse writes its journal to `_state`, which replicates the journal through Raft.
        self._state: ClusterState | None = None
        self._lighthouse: Lighthouse | None = None
        # This is set when this agent has won or lost the lead, so a lighthouse must start or stop.
        self._lead_changed = asyncio.Event()
        # A job *yields* when it drops its state to join a duplicate job. These are the callback for
        # that, and the cluster's count of yields as `_perform` last saw it.
        self._on_yield: Callable[[], None] | None = None
        self._times_yielded = 0

    @property
    def url(self) -> str:
        return self._target.url

    @property
    def links(self) -> int:
        """The number of members and nodes that are connected to a lighthouse in this agent."""
        lighthouse = self._lighthouse
        return lighthouse.links if lighthouse is not None else 0

    @property
    def own_hosts(self) -> list[str]:
        """The local IP addresses that other nodes have connected to."""
        lighthouse = self._lighthouse
        return [*self._links.own_hosts, *(lighthouse.own_hosts if lighthouse else ())]

    @property
    def leads(self) -> bool:
        return self._lighthouse is not None

    def cluster_view(self) -> ClusterView:
        return self._on_loop(self._cluster_view())

    def ask_at(self, addresses: tuple[str, ...]) -> None:
        """Look for the job's nodes at these addresses too, in place of those of the last call."""
        self._loop.call_soon_threadsafe(self._receive, Listed(addresses))

    def resign(self) -> None:
        """Begin to hand the roles of voter and leader to other nodes. The proxy keeps working."""
        self._loop.call_soon_threadsafe(self._receive, Resign())

    def watch_for_yield(self, on_yield: Callable[[], None] | None) -> None:
        """Have `on_yield` called if the job drops its state to join a duplicate job.

        The node's workers then hold a state that is discarded, under names that the duplicate uses
        too. So the proxy refuses their links until this is called again.
        """

        async def watch() -> None:
            self._on_yield = on_yield
            self._proxy.refuses_links = False

        self._on_loop(watch())

    @contextlib.contextmanager
    def running(self) -> Iterator[FailoverNode]:
        """Be in the cluster until the block ends. Then hand the lead over, and stop voting."""
        with running_on_thread(self._run, LEAVE_TIMEOUT_S + STOP_TIMEOUT_S):
            yield self

    def _on_loop[Result](self, work: Coroutine[None, None, Result]) -> Result:
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    # ---- the thread

    async def _run(self, wait_for_stop: Callable[[], Awaitable[object]]) -> None:
        self._loop = asyncio.get_running_loop()
        async with contextlib.AsyncExitStack() as stack:
            runner = web.AppRunner(self._agent_http_app(), access_log=None, shutdown_timeout=0.1)
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            self._proxy = Proxy(self._listener, self._links.protocol, protocol_factory(runner))
            self._links.start()
            stack.push_async_callback(self._links.close)
            self._begin_cluster(self._config)
            # The lambda looks the driver up at the end, because `_handle_crash` may have replaced
            # it.
            stack.callback(lambda: self._driver.close())
            stack.push_async_callback(self._endpoint_names.close)
            await self._proxy.open()
            stack.push_async_callback(self._proxy.close)
            leading = self._loop.create_task(self._lead_whenever_elected())
            stack.push_async_callback(self._stop_leading, leading)
            await wait_for_stop()
            await self._leave()

    async def _leave(self) -> None:
        """Hand over the lead and the vote, and wait until the others can do without this agent."""
        self._receive(Leave())
        deadline = time.monotonic() + LEAVE_TIMEOUT_S
        while (now := time.monotonic()) < deadline:
            if self._cluster.may_exit(now):
                return
            await asyncio.sleep(POLL_INTERVAL_S)

    # ---- the cluster

    def _begin_cluster(self, config: ClusterConfig) -> None:
        self._cluster = RaftCluster(config, time.monotonic())
        # The driver is typed for the effects of members and lighthouses, not for the cluster's.
        # `Any` is safe here, since the driver only passes effects on.
        machine: Any = self._cluster
        perform: Any = self._perform
        self._driver: Driver[Event] = Driver(machine, perform, on_crash=self._handle_crash)
        self._driver.attach(self._loop)

    def _on_network_event(self, event: Event) -> None:
        """Pass an event from the network to the cluster.

        The cluster tells jobs apart by the text of `--rdzv-endpoint`. Suppose that one node was
        given `node0` and another `10.0.0.1`, which is the same host. They would stay in two
        clusters. So for a message from another cluster, both sides' names are resolved and
        compared.
        """
        self._receive(event)
        cluster = self._cluster
        if not isinstance(event, ClusterMessage):
            return
        is_from_another_cluster = event.cluster not in ("", cluster.id)
        if is_from_another_cluster:
            self._endpoint_names.compare(event)

    def _receive(self, event: Event) -> None:
        self._call_cluster(lambda now: self._cluster.receive(event, now))

    def _propose(self, record: JournalRecord) -> None:
        self._call_cluster(lambda now: self._cluster.write(record, now))

    def _call_cluster(self, call: Callable[[float], Any]) -> None:
        try:
            self._driver.run(call)
        except Exception as error:
            # A bug in the cluster must not end this node's workers.
            self._handle_crash(error)

    def _handle_crash(self, error: Exception) -> None:
        """Start over after a bug, as a new agent that remembers only the voters' addresses."""
        log.error("internal error in the failover; this node rejoins it", exc_info=error)
        self._driver.close()
        if self._state is not None:
            self._state.close()
        me = Peer(new_agent_id(), self._config.me.address)
        remembered = tuple(voter.address for voter in self._cluster.voters)
        self._begin_cluster(dataclasses.replace(self._config, me=me, remembered=remembered))
        # There is nothing to send, but the proxy and the lighthouse must follow the new cluster.
        self._perform([])

    def _perform(self, posts: list[Post]) -> None:
        """Send the cluster's messages, and adjust the proxy and the lighthouse to who leads now."""
        for post in posts:
            self._links.send(post.address, post.message)
        if self._cluster.times_yielded > self._times_yielded and self._on_yield is not None:
            self._proxy.refuses_links = True
            self._on_yield()
        self._times_yielded = self._cluster.times_yielded
        raft = self._cluster.raft
        state = self._state
        if state is not None and raft.leads:
            state.settle_writes()
        elif state is not None:
            # This agent has lost the lead. `state` must be told so: if the agent has joined another
            # cluster, `state` still watches the former cluster's Raft, and would see no change.
            state.close()
        # If this agent leads, `_lead_one_term` sets the destination once the lighthouse runs.
        if not raft.leads:
            self._proxy.set_destination(raft.leader)
        has_lost_lead = state is not None and not state.leads
        has_won_lead = state is None and raft.leads
        if has_lost_lead or has_won_lead:
            self._lead_changed.set()

    # ---- the lighthouse

    async def _lead_whenever_elected(self) -> None:
        while True:
            await self._lead_changed.wait()
            self._lead_changed.clear()
            while self._cluster.raft.leads:
                await self._lead_one_term()

    async def _lead_one_term(self) -> None:
        state = self._state = ClusterState(self._cluster.raft, self._propose)
        lighthouse = Lighthouse(self._settings)
        try:
            # `behind_door` runs the lighthouse without a port of its own, behind this agent's
            # proxy.
            async with lighthouse.behind_door(state, self._proxy_addresses) as serve:
                exchanging = self._loop.create_task(self._exchange_courses(lighthouse, state))
                try:
                    if state.leads:
                        self._lighthouse = lighthouse
                        # From now on the proxy hands its connections to this agent's lighthouse.
                        self._proxy.set_destination(Here(serve))
                    while state.leads:
                        await self._lead_changed.wait()
                        self._lead_changed.clear()
                finally:
                    exchanging.cancel()
                    # Fail the pending journal writes, or the lighthouse could not shut down.
                    state.close()
                    self._lighthouse = None
                    raft = self._cluster.raft
                    # This agent may lead again already, in a newer term. New connections then wait
                    # for that term's lighthouse.
                    self._proxy.set_destination(None if raft.leads else raft.leader)
        finally:
            self._state = None

    async def _exchange_courses(self, lighthouse: Lighthouse, state: ClusterState) -> None:
        """While leading, pass any duplicate to the job, and the job's progress to the cluster."""
        job_id = self._target.credentials.job_id
        while state.leads:
            duplicates = self._cluster.duplicates
            duplicates.course = lighthouse.exchange_courses(
                job_id, duplicates.undecided(time.monotonic())
            )
            await asyncio.sleep(COURSE_INTERVAL_S)

    async def _stop_leading(self, leading: asyncio.Task[None]) -> None:
        leading.cancel()
        await asyncio.wait({leading})

    def _proxy_addresses(self) -> tuple[str, ...]:
        """Return the addresses of the job's proxies: first this agent's, and then the voters'."""
        peers = (self._cluster.me, *self._cluster.voters)
        return tuple(dict.fromkeys(peer.address for peer in peers))

    # ---- for people

    async def _cluster_view(self) -> ClusterView:
        cluster = self._cluster
        has_leader = cluster.raft.leader is not None
        other_jobs = {
            address: f"the node there belongs to a job with --rdzv-endpoint {','.join(endpoints)}"
            for address, endpoints in cluster.other_jobs.items()
        }
        return ClusterView(
            cluster=cluster.id,
            leader=cluster.raft.leader,
            voters=cluster.voters,
            nodes=cluster.nodes.living,
            is_voter=cluster.me in cluster.voters,
            phase=cluster.phase,
            without_leader_s=0.0 if has_leader else time.monotonic() - cluster.leader_known_at,
            why_nobody_leads="" if has_leader else self._why_nobody_leads(),
            duplicate_address=cluster.duplicates.address_to_warn_of(time.monotonic()),
            has_searched=cluster.search.is_complete,
            foreign=frozenset(self._links.foreign),
            reasons=other_jobs | self._links.reasons,
        )

    def _why_nobody_leads(self) -> str:
        cluster = self._cluster
        command = self._target.command("force-lead")
        if not cluster.id:
            # This agent has found no cluster yet. `silent` are the addresses at which it remembers
            # voters of this job, and where a cluster may still exist.
            silent = cluster.search.silent_voters
            # `bootstrap_after_s` is None if this node is not at an address of `--rdzv-endpoint`.
            # Such a node never starts a cluster of its own accord.
            if self._config.bootstrap_after_s is None or not silent:
                return ""
            return (
                f"this job has run at {', '.join(silent)}, and may still be running there. "
                "Training will not start here until those nodes respond, or more nodes join. If "
                f"they are permanently down, run `{command}`"
            )
        missing = [voter.address for voter in cluster.missing_voters]
        voters = ", ".join(voter.address for voter in cluster.voters)
        has_majority = 2 * len(missing) < len(cluster.voters)
        if has_majority:
            return "the nodes are electing a new leader"
        return (
            f"too few of the job's voting nodes {voters} can be reached (missing: "
            f"{', '.join(missing)}). This node waits, since the others may still be training. "
            f"Restart them, or if they are permanently down, run this once: `{command}`"
        )

    def _agent_http_app(self) -> web.Application:
        """Return the app that answers `force-lead`, and any request that reaches no lighthouse."""
        has_token = self._settings.token is not None
        app = web.Application(
            middlewares=[enforce_limits, refuse_foreign_pages(has_token=has_token)]
        )
        app.router.add_post(FORCE_LEAD_PATH, self._force_lead)
        app.router.add_route("*", "/{path:.*}", self._answer_nobody_leads)
        return app

    def _has_access(self, request: web.Request, scope: str) -> bool:
        bearer = request.headers.get("Authorization", "").removeprefix("Bearer ")
        return auth.is_authorized(self._settings.token, bearer, scope)

    async def _answer_nobody_leads(self, request: web.Request) -> web.Response:
        """Answer a request that reaches no lighthouse. Only an authorized client learns why."""
        leader = self._cluster.raft.leader
        why = f"{leader.address} cannot be reached" if leader else self._why_nobody_leads()
        details = f": {why}" if why and self._has_access(request, "read") else ""
        response = _closing_response(503, f"there is no leader{details}")
        # This header makes the client try its next address.
        response.headers[NOBODY_LEADS] = "1"
        return response

    async def _force_lead(self, request: web.Request) -> web.Response:
        """Answer `everstep force-lead`: make this agent the leader, if the cluster has none."""
        if not self._has_access(request, "operate"):
            return _closing_response(401, "the job token is missing or wrong")
        job = self._target.credentials.job_id
        if request.query.get("job", "default") != job:
            return _closing_response(
                404, f"this node belongs to job {job!r}: specify it with --job"
            )
        leader = self._cluster.raft.leader
        if leader is not None:
            return _closing_response(
                409, f"{leader.address} is the leader, so there is nothing to force"
            )
        self._receive(ForceLead())
        return _closing_response(
            200,
            f"{self._config.me.address} is now the leader, and the nodes that reach it continue. "
            f"`{self._target.command('status')}` shows whether the job still waits for a group",
        )


def _closing_response(status: int, text: str) -> web.Response:
    """Return a response that closes its connection.

    The proxy routes a connection only once. If this one stayed open, the client's next requests
    would come to this agent's own handlers again, even when there is a lighthouse.
    """
    response = web.Response(status=status, text=text + "\n")
    response.force_close()
    return response


def new_agent_id() -> str:
    return secrets.token_hex(8)
