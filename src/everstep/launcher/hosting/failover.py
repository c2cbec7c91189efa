"""Finds the job's lighthouse for an agent, with failover or without.

`Failover` has three modes:

- OFF: The command line says where the lighthouse is (embedded.py).
- ON: Each agent joins the job's Raft cluster. Agents look for the cluster at the endpoints, and an
  agent that listens at an endpoint creates the cluster if there is none. The cluster elects the
  agent that runs the lighthouse, and elects another if that agent's node is lost. Workers connect
  to their own agent's proxy.
- WITH_GROUPS: The job begins without replica groups. Only the agent at the endpoint is in the
  cluster. The other agents ask the cluster where the lighthouse is, and connect to the lighthouse
  directly. The script may later ask to be restarted as replica groups. Then all agents join the
  cluster (`Access.enable_failover`).

An agent talks to the Raft cluster through a `FailoverNode`. A `ClusterView` is what the agent knows
of the cluster at one moment.
"""

import collections
import contextlib
import dataclasses
import logging
import math
import time
from collections.abc import Callable, Iterator

from everstep.core.failover.cluster_inputs import ClusterConfig
from everstep.core.failover.messages import JobPhase, Peer
from everstep.core.types import host_and_port, joined
from everstep.errors import LighthouseUnreachable
from everstep.launcher.config.automatic_groups import leaving_on_signals
from everstep.launcher.config.endpoints import Endpoints, Failover
from everstep.launcher.config.machine import is_this_host
from everstep.launcher.config.settings import JobSettings
from everstep.launcher.hosting import embedded
from everstep.launcher.hosting.cluster_watch import ClusterWatch
from everstep.launcher.hosting.failover_port import Port, open_port, own_address
from everstep.launcher.hosting.first_call import answering_calls
from everstep.launcher.hosting.listed_nodes import ListedNodes
from everstep.lighthouse.failover import ClusterView, FailoverNode, new_agent_id
from everstep.link.discovery import known_nodes, local_lighthouses
from everstep.link.discovery.known_nodes import KnownNodes
from everstep.link.discovery.nodes_file import NodesFile
from everstep.link.websocket.outage_log import WARN_AFTER_S
from everstep.settings.host_lists import scheduled_hosts
from everstep.settings.hosts import is_loopback

# The agents at several endpoints must not each create a Raft cluster. So the one at the first
# endpoint may do so at once, the second after this delay, the third after twice the delay, and so
# on.
NEW_CLUSTER_DELAY_S = 10.0
POLL_S = 0.02
RESOLVE_RETRY_S = 0.5

log = logging.getLogger("everstep.launcher")


class Access:
    """How this agent reaches its job's lighthouse. `access_to_lighthouse` creates this object."""

    def __init__(self, settings: JobSettings, stack: contextlib.ExitStack) -> None:
        self._settings = settings
        self._stack = stack
        # The URL at which the agent and its workers reach the lighthouse.
        self.url = ""
        # The lighthouse that runs in this agent, or may do so after a failover. Otherwise None.
        self.hosted: embedded.Hosted | None = None
        # True if this agent listens at an endpoint or, without failover, runs the lighthouse.
        self.is_at_endpoint = False
        # The caller sets this when the training is complete. This machine then remembers the
        # Raft cluster as finished. If the same command is run again while other agents are still
        # exiting, it begins a new job instead of joining them.
        self.is_complete = False
        # Logs the cluster's changes, and saves the voters' addresses in a file, so that a restarted
        # agent can find the job. It is None unless this agent is in the cluster.
        self._cluster_watch: ClusterWatch | None = None
        # If this agent has found the cluster without joining it, this is the cluster's address.
        self._cluster_address = ""
        # This holds the local entry for a lighthouse in another agent, until this one has a proxy.
        self._remote_entry = stack.enter_context(contextlib.ExitStack())

    @property
    def endpoints(self) -> Endpoints:
        """Return the settings' Endpoints, updated with what this agent has found out in `open`.

        They say where the lighthouse and the workers' store are, and if this node hosts them.
        """
        endpoints = dataclasses.replace(
            self._settings.endpoints,
            # With failover the lighthouse can move between agents. This field stays True for an
            # agent at an endpoint, wherever the lighthouse runs at the moment.
            hosts_lighthouse=self.is_at_endpoint,
            # The function returns this machine's addresses at which others have reached the agent.
            reached_at=lambda: self.hosted.own_hosts if self.hosted is not None else [],
        )
        # `store` is a fixed address, from the command line, at which this node is to open the
        # workers' store. Only node 0 has one. With None, the store gets a free port of its host.
        store = endpoints.store
        if endpoints.failover is not Failover.ON or store is None:
            return endpoints
        store_host, _ = store
        if is_this_host(store_host):
            return endpoints
        # The machine that began as node 0 has died, and this machine has taken its place with the
        # same command line. So `store` still names the dead machine. Drop that address, or the
        # workers would get it as their MASTER_ADDR.
        return dataclasses.replace(endpoints, store=None)

    def open(self) -> None:
        """Wait until there is a lighthouse to connect to. Raises EverstepError."""
        failover = self._settings.endpoints.failover
        if failover is Failover.OFF:
            self.url, self.hosted = self._stack.enter_context(
                embedded.lighthouse_of(self._settings)
            )
            self.is_at_endpoint = self.hosted is not None
        else:
            self._join(has_failover=failover is Failover.ON)
        if self.hosted is None and self._settings.endpoints.is_lighthouse_in_an_agent:
            entry = embedded.registered(self._settings, self.url, is_hosted_here=False)
            self._remote_entry.enter_context(entry)

    def enable_failover(self) -> None:
        """Switch failover on, if the job allows it, when it restarts as replica groups."""
        if self._cluster_watch is not None:
            # This agent is in the Raft cluster already, but its ClusterWatch has been idle so far.
            if self._cluster_watch.is_quiet:
                _log_how_new_machines_find_job(self._settings)
            self._cluster_watch.is_quiet = False
        elif self._cluster_address:
            self._join(has_failover=True)

    def resign(self) -> None:
        """Release this node's vote and lighthouse, since its machine may soon be switched off."""
        if isinstance(self.hosted, FailoverNode):
            self.hosted.resign()

    def watch_for_yield(self, on_yield: Callable[[], None] | None) -> None:
        """Under failover, call `on_yield` if this job drops its state to join a duplicate job."""
        if isinstance(self.hosted, FailoverNode):
            self.hosted.watch_for_yield(on_yield)

    def _join(self, *, has_failover: bool) -> None:
        """Find the cluster, wait for its leader, and set `url`.

        If `has_failover` is False, only an agent at an endpoint stays in the Raft cluster. Any
        other agent runs its FailoverNode just until it has found the lighthouse.
        """
        settings = self._settings
        with contextlib.ExitStack() as stack:
            port = open_port(settings)
            stack.enter_context(port.listener)
            stays_in_cluster = has_failover or port.endpoint is not None
            # This machine may have stored the addresses of the job's nodes in an earlier run.
            known = known_nodes.recall(settings.job_id, settings.endpoints.given)
            file = _nodes_file(settings)
            listed = ListedNodes(file) if file is not None else None
            with leaving_on_signals(settings):
                if listed is not None:
                    stack.enter_context(listed.reading())
                config = self._config(port, known, listed, volunteers=stays_in_cluster)
                url = f"http://{config.me.address}"
                lighthouse_settings = embedded.lighthouse_settings(settings)
                node = FailoverNode(
                    config, port.listener, embedded.target_of(settings, url), lighthouse_settings
                )
                stack.enter_context(node.running())
                if listed is not None:
                    stack.enter_context(listed.serving(node))
                cluster_watch = self._watch(stack, node, config, is_quiet=not has_failover)
                view = _wait_for_leader(node, settings)
            if view.leader is None:
                # There is no cluster, but a server without failover answers at an endpoint.
                self._connect_to_server_without_failover(view)
                return
            if not stays_in_cluster:
                self._connect_to_leader(view.leader, view)
                return
            self.url = url
            self.hosted = node
            self.is_at_endpoint = port.endpoint is not None
            self._cluster_watch = cluster_watch
            stack.enter_context(embedded.announced(settings, url, is_logged=self.is_at_endpoint))
            self._remote_entry.close()
            if has_failover:
                _log_how_new_machines_find_job(settings)

            def end_unless_raised(exception_type: object, *_: object) -> None:
                if exception_type is None:
                    self._end(node)

            stack.push(end_unless_raised)
            # The agent stays in the cluster, so all that was opened here must outlive this block.
            self._stack.enter_context(stack.pop_all())

    def _config(
        self, port: Port, known: KnownNodes, listed: ListedNodes | None, *, volunteers: bool
    ) -> ClusterConfig:
        """Find this agent's own address, and the peers to contact. Raises LighthouseUnreachable.

        `volunteers` says whether this agent offers to be a voter, one of those who elect a leader.
        """
        settings = self._settings
        endpoints = settings.endpoints.given
        found = (self._cluster_address,) if self._cluster_address else ()
        scheduled = _scheduler_addresses(settings)
        callers: collections.deque[str] = collections.deque(maxlen=1)

        def hints() -> tuple[str, ...]:
            return (*scheduled, *(listed.addresses if listed else ()), *callers)

        def find_address() -> str | None:
            # Other agents may be at these addresses. `own_address` takes the first one to which a
            # route leads, and returns this machine's address on that route. So the order matters.
            return own_address(settings, port, (*found, *endpoints, *known.voters, *hints()))

        address = find_address()
        if address is None:
            with answering_calls(settings, port.listener, callers.append):
                address = _wait_for_address(settings, find_address)
        endpoint_index = endpoints.index(port.endpoint) if port.endpoint is not None else None
        return ClusterConfig(
            me=Peer(new_agent_id(), address),
            endpoints=endpoints,
            listed=(*found, *known.others, *hints()),
            remembered=known.voters,
            bootstrap_after_s=(
                None if endpoint_index is None else endpoint_index * NEW_CLUSTER_DELAY_S
            ),
            volunteers=volunteers,
            finished_with=known.finished_with,
        )

    def _watch(
        self, stack: contextlib.ExitStack, node: FailoverNode, config: ClusterConfig, is_quiet: bool
    ) -> ClusterWatch:
        """Log changes in the Raft cluster, and save its voters' addresses, until `stack` closes.

        If the job has ended by then, drop the saved addresses. With `is_quiet`, logging and saving
        begin only at `enable_failover`.
        """
        settings = self._settings
        known = KnownNodes(
            job_id=settings.job_id,
            endpoints=config.endpoints,
            has_own_token=settings.token is not None and local_lighthouses.is_own(settings.token),
        )
        cluster_watch = ClusterWatch(node, embedded.target_of(settings, node.url), known)
        cluster_watch.is_quiet = is_quiet

        def forget_if_ended() -> None:
            view = node.cluster_view()
            if self.is_complete or view.phase is JobPhase.ENDED:
                cluster_watch.forget_job(finished_with=view.cluster if self.is_complete else "")

        stack.callback(forget_if_ended)
        stack.enter_context(cluster_watch.watching())
        return cluster_watch

    def _connect_to_server_without_failover(self, view: ClusterView) -> None:
        endpoints = self._settings.endpoints.given
        # `view.foreign` has the addresses that answer, but not as this job's Raft cluster.
        address = next(endpoint for endpoint in endpoints if endpoint in view.foreign)
        if self._settings.endpoints.failover is Failover.ON:
            log.info("no failover: at %s, %s", address, view.reasons[address])
        self.url = f"http://{address}"
        embedded.warn_of_unused_limits(self._settings, self.url)

    def _connect_to_leader(self, leader: Peer, view: ClusterView) -> None:
        """Connect straight to the cluster's leader, if possible at the address that the user gave.

        This agent stays outside the Raft cluster, and may join it later (`enable_failover`).
        """
        first_endpoint = self._settings.endpoints.given[0]
        # `view.reasons` has an entry for each address at which the job was not found. A dead
        # endpoint gets its entry only after a timeout, and a job that trains may have outlived it.
        is_job_at_endpoint = first_endpoint not in view.reasons and view.phase is JobPhase.NEW
        # The leader is one of the voters, and an agent at an endpoint always offers to be a voter.
        # If the cluster has just one voter, the agent at the endpoint is presumably the leader.
        is_leader_at_endpoint = is_job_at_endpoint and len(view.voters) == 1
        address = first_endpoint if is_leader_at_endpoint else leader.address
        self._cluster_address = address
        self.url = f"http://{address}"

    def _end(self, node: FailoverNode) -> None:
        """If this agent leads, let the others learn of the job's end, and save its dashboard."""
        if node.leads:
            embedded.finish_hosting(node, embedded.target_of(self._settings, node.url))


@contextlib.contextmanager
def access_to_lighthouse(settings: JobSettings) -> Iterator[Access]:
    """Find or start the lighthouse, and keep it within reach until the block ends.

    Raises ConfigError or LighthouseUnreachable.
    """
    with contextlib.ExitStack() as stack:
        access = Access(settings, stack)
        access.open()
        yield access


def _scheduler_addresses(settings: JobSettings) -> list[str]:
    """Return the addresses of the job's first few nodes, as Slurm or Kubernetes names them."""
    endpoints = settings.endpoints
    if is_loopback(endpoints.lighthouse_bind):
        return []
    host, port = host_and_port(endpoints.given[0])
    nodes = max(settings.node.max_nodes, settings.replica_groups_total)
    return [joined((name, port)) for name in scheduled_hosts(settings.environment, host, nodes)]


def _nodes_file(settings: JobSettings) -> NodesFile | None:
    folder = settings.options.discovery_dir
    return NodesFile(folder, settings.job_id, settings.endpoints.given[0]) if folder else None


def _log_how_new_machines_find_job(settings: JobSettings) -> None:
    if (file := _nodes_file(settings)) is not None:
        log.info(
            "new machines find this job through %s, even if its original nodes are lost", file.url
        )
    elif not is_loopback(settings.endpoints.lighthouse_bind):
        addresses = (*settings.endpoints.given, *_scheduler_addresses(settings))
        hosts = dict.fromkeys(host for host, _ in map(host_and_port, addresses))
        log.info(
            "a machine with a new address finds this job only while it has a node at %s. To lift "
            "that limit, give every node --discovery-dir with a directory or URL that all of them "
            "share",
            " or ".join(hosts),
        )


def _wait_for_address(settings: JobSettings, find_address: Callable[[], str | None]) -> str:
    """Try until this agent's own address is known. Raises LighthouseUnreachable."""
    deadline = time.monotonic() + settings.rendezvous.connect_timeout
    warn_at = time.monotonic() + WARN_AFTER_S
    has_warned = False
    while (address := find_address()) is None:
        why = "its hostname cannot be resolved, or there is no route to it"
        if time.monotonic() >= deadline:
            raise _unreachable(settings, why)
        if time.monotonic() >= warn_at and not has_warned:
            has_warned = True
            _warn_of_waiting(settings, why, deadline)
        time.sleep(RESOLVE_RETRY_S)
    return address


def _wait_for_leader(node: FailoverNode, settings: JobSettings) -> ClusterView:
    """Wait until the Raft cluster has a leader, or until an endpoint turns out to have no failover.

    A node that has found its job's Raft cluster waits as long as the cluster's other nodes do,
    unless the user has given a join timeout. One that only remembers a cluster waits for the join
    timeout, and one that knows of none for the connect timeout. Raises LighthouseUnreachable.
    """
    began_at = time.monotonic()
    endpoints = settings.endpoints.given
    has_warned = False
    while (view := node.cluster_view()).leader is None:
        # An endpoint is *foreign* if something other than this job's cluster answers there, such as
        # an `everstep lighthouse`. Use that server only if the search has found no cluster.
        is_foreign = any(endpoint in view.foreign for endpoint in endpoints)
        if is_foreign and view.has_searched and not view.cluster:
            break
        has_found_job = bool(view.cluster) and view.phase is not JobPhase.ENDED
        if has_found_job and not settings.rendezvous.is_join_timeout_given:
            # The missing voters may be in repair, and the survivors need this node's vote then.
            why = view.why_nobody_leads
            deadline = math.inf
        elif view.why_nobody_leads:
            why = view.why_nobody_leads
            deadline = began_at + settings.node.join_timeout_s
        else:
            # Nothing is known of the job yet.
            reasons = (view.reasons.get(endpoint, "no job yet") for endpoint in endpoints)
            why = "; ".join(dict.fromkeys(reasons))
            deadline = began_at + settings.rendezvous.connect_timeout
        if time.monotonic() >= deadline:
            raise _unreachable(settings, why)
        is_warning_due = not view.cluster and time.monotonic() >= began_at + WARN_AFTER_S
        # The warning is held back until every known address has been tried.
        if is_warning_due and view.has_searched and not has_warned:
            has_warned = True
            _warn_of_waiting(settings, why, deadline)
        time.sleep(POLL_S)
    return view


def _warn_of_waiting(settings: JobSettings, why: str, deadline: float) -> None:
    where = ",".join(settings.endpoints.given)
    left_s = deadline - time.monotonic()
    log.warning("no lighthouse at %s yet (%s); retrying for another %.0f s", where, why, left_s)


def _unreachable(settings: JobSettings, why: str) -> LighthouseUnreachable:
    if (file := _nodes_file(settings)) is not None:
        why += f"; none was found through {file.url} either"
    return LighthouseUnreachable(
        f"no lighthouse at {','.join(settings.endpoints.given)} ({why}): start the job's node "
        "there, or correct --rdzv-endpoint. If that node is dead but the job is still running, "
        "add a running node to --rdzv-endpoint, after a comma"
    )
