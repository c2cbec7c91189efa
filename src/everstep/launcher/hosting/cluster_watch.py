"""Logs whether a job depends on a single node, and stores the addresses of the job's voters.

Under failover, the voters' addresses are stored on this machine, so that a restarted agent can find
the job again.
"""

import contextlib
import dataclasses
import logging
import threading
from collections.abc import Iterator

import msgspec

from everstep.core.failover import node_list
from everstep.core.failover.messages import JobPhase, Peer
from everstep.core.types import host_and_port
from everstep.errors import ConfigError
from everstep.launcher.config.endpoints import FAILOVER_NODES_MIN, Failover
from everstep.launcher.config.settings import JobSettings
from everstep.lighthouse.failover import ClusterView, FailoverNode
from everstep.link.discovery import known_nodes
from everstep.link.discovery.known_nodes import KnownNodes
from everstep.link.websocket.dial import LinkTarget
from everstep.net.threads import start_daemon

POLL_S = 0.25
# Voters change one at a time, so they are logged only after this many polls without a change.
STEADY_POLLS = 4
# A warning is logged once the Raft cluster has had no leader for this long. An election takes less.
WARN_LEADERLESS_AFTER_S = 4.0
# This many nodes without a vote are stored beside the voters. A starting agent asks them all.
OTHERS_STORED = 16

log = logging.getLogger("everstep.launcher")


def log_which_node_is_needed(settings: JobSettings) -> None:
    """Log whether a job of replica groups depends on one node. Call this when the job starts."""
    endpoints = settings.endpoints
    # `given` has the addresses at which an agent runs the lighthouse for other nodes.
    if not endpoints.given:
        # Either the lighthouse runs outside of the agents, or this is the job's only node.
        asks_for_failover = settings.options.failover or settings.options.discovery_dir
        if asks_for_failover and endpoints.lighthouse is not None:
            log.info("failover is off, since this job has a standalone lighthouse")
        return
    # The message below is for a job of several nodes without failover. With failover, the answer
    # depends on the current voters, so ClusterWatch logs it.
    if endpoints.is_alone or endpoints.failover is not Failover.OFF:
        return
    remedy = "pass --failover on three or more nodes"
    # At this point, automatic groups are not yet listed in `settings.replica_groups`.
    are_groups_automatic = not settings.replica_groups
    # With automatic groups, failover is the default from three nodes on, and needs no option.
    if are_groups_automatic and settings.node.max_nodes == 2:
        remedy = "use three or more nodes"
    host, _ = host_and_port(endpoints.given[0])
    log.info(
        "this job needs the node %s: if it fails, the others wait until it is back. To avoid "
        "that, %s, or run `everstep lighthouse` elsewhere and pass --lighthouse",
        host,
        remedy,
    )


class ClusterWatch:
    """Watches this agent's Raft cluster from a thread, logs changes, and stores its addresses."""

    def __init__(self, node: FailoverNode, target: LinkTarget, known: KnownNodes) -> None:
        self._node = node
        self._target = target
        # The job's entry in link/discovery/known_nodes.py. It is written again whenever the nodes
        # change.
        self._known = known
        # A job may begin without replica groups, and get failover only if it restarts as groups.
        # Until that restart, launcher/hosting/failover.py keeps this True: nothing is logged, and
        # no voter is stored.
        self.is_quiet = False
        self._leader: Peer | None = None
        self._voters: tuple[Peer, ...] = ()
        self._polls_without_change = 0
        self._logged_voters_line = ""
        self._logged_why_leaderless = ""
        self._has_warned_of_disk = False
        # The previous poll has seen a second job with this name and endpoint (a split brain).
        self._has_duplicate = False

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        stop = threading.Event()

        def watch() -> None:
            while not stop.wait(POLL_S):
                self._poll(self._node.cluster_view())

        thread = start_daemon("everstep-cluster-watch", watch)
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def forget_job(self, *, finished_with: str) -> None:
        """Drop the stored voters, since the job has ended. Call this after the `watching` block.

        `finished_with` is the Raft cluster's id if the training is complete, and "" otherwise. The
        id is stored, so that the next agent on this machine stays out of the finished cluster.
        """
        self._store(
            msgspec.structs.replace(self._known, voters=(), others=(), finished_with=finished_with)
        )

    def _poll(self, view: ClusterView) -> None:
        """Store the nodes' addresses if they have changed, and log what is new in the cluster."""
        if view.voters == self._voters:
            self._polls_without_change += 1
        else:
            self._polls_without_change = 0
        self._voters = view.voters
        if self.is_quiet or view.phase is JobPhase.ENDED:
            return
        voters = tuple(voter.address for voter in view.voters)
        others = node_list.sample(tuple(a for a in view.nodes if a not in voters), OTHERS_STORED)
        known = msgspec.structs.replace(self._known, voters=voters, others=others)
        if voters and known != self._known:
            self._store(known)
        if view.duplicate_address and not self._has_duplicate:
            url = f"http://{view.duplicate_address}"
            command = dataclasses.replace(self._target, url=url).command("status")
            log.warning(
                "a second job has this one's name and endpoint; to see it, run: %s", command
            )
        self._has_duplicate = bool(view.duplicate_address)
        if view.leader is None:
            self._warn_if_leaderless(view)
            return
        has_leader_changed = self._leader not in (None, view.leader)
        has_warned_of_no_leader = bool(self._logged_why_leaderless)
        if has_leader_changed or has_warned_of_no_leader:
            log.info("the lighthouse runs on %s now", view.leader.address)
        self._leader = view.leader
        self._logged_why_leaderless = ""
        if self._polls_without_change >= STEADY_POLLS:
            self._log_voters(view.leader, voters)

    def _warn_if_leaderless(self, view: ClusterView) -> None:
        why = view.why_nobody_leads
        is_warning_due = (
            view.without_leader_s >= WARN_LEADERLESS_AFTER_S and why != self._logged_why_leaderless
        )
        has_found_cluster = bool(view.cluster)
        if is_warning_due and has_found_cluster:
            self._logged_why_leaderless = why
            log.warning("the lighthouse has no leader: %s", why)

    def _log_voters(self, leader: Peer, voters: tuple[str, ...]) -> None:
        """Log whether the job depends on a single node, unless the message is unchanged."""
        text = (
            f"this job needs the node {leader.address}, which runs its lighthouse. Once the job "
            "has three nodes, any of them may fail"
        )
        if len(voters) >= FAILOVER_NODES_MIN:
            urls = ",".join(f"http://{address}" for address in voters)
            command = dataclasses.replace(self._target, url=urls).command("status")
            text = f"any node of this job may fail; to see its status, run: {command}"
        if text != self._logged_voters_line:
            self._logged_voters_line = text
            log.info("%s", text)

    def _store(self, known: KnownNodes) -> None:
        self._known = known
        try:
            known_nodes.remember(known)
        except ConfigError as error:
            if not self._has_warned_of_disk:
                self._has_warned_of_disk = True
                log.warning("this machine cannot save the list of the job's other nodes: %s", error)
