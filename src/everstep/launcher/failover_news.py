"""Logs whether a job depends on a single node, and stores the addresses of the job's voters.

The *lighthouse* is the server that coordinates a job. Under failover, the job's agents (its
`everstep run` processes) form a *council*, whose *voters* elect the agent that runs the lighthouse.
Their addresses are stored on this machine, so that a restarted agent can find the job again.
"""

import contextlib
import dataclasses
import logging
import threading
from collections.abc import Iterator

import msgspec

from everstep.core.failover.letters import JobPhase, Peer
from everstep.core.types import host_and_port
from everstep.errors import ConfigError
from everstep.launcher.meeting import Failover
from everstep.launcher.settings import JobSettings
from everstep.lighthouse.failover import FailoverNode, Standing
from everstep.link import known_nodes
from everstep.link.dial import LinkTarget
from everstep.link.known_nodes import KnownNodes

LOOK_S = 0.25
# Voters change one at a time, so they are logged only after this many polls without a change.
STEADY_LOOKS = 4
# A warning is logged once the council has had no leader for this long. An election takes less.
LEADERLESS_S = 4.0

log = logging.getLogger("everstep.launcher")


def say_which_node_is_needed(settings: JobSettings) -> None:
    """Log whether a job of replica groups depends on one node. Call this when the job starts."""
    meeting = settings.meeting
    # `endpoints` are the addresses that the command line gives for a lighthouse within an agent.
    if not meeting.endpoints:
        if settings.said.failover and meeting.lighthouse is not None:
            log.info("failover is off, since this job has a lighthouse of its own")
        return
    if meeting.is_alone or meeting.failover is not Failover.OFF:
        return
    remedy = "give --failover on three or more nodes"
    if not settings.replica_groups and settings.node.max_nodes == 2:
        remedy = "use three or more nodes"
    log.info(
        "this job needs the node %s: if that dies, the others wait until it is back. To avoid "
        "that, %s, or run `everstep lighthouse` elsewhere and give --lighthouse",
        host_and_port(meeting.endpoints[0])[0],
        remedy,
    )


class CouncilNews:
    """Watches this agent's council from a thread, logs what changes, and stores its addresses."""

    def __init__(self, node: FailoverNode, target: LinkTarget, known: KnownNodes) -> None:
        self._node = node
        self._target = target
        self._known = known
        # True while the job has no replica groups, and so has no failover to report.
        self.is_quiet = False
        self._leader: Peer | None = None
        self._voters: tuple[Peer, ...] = ()
        self._steady_for = 0
        self._said_of_voters = ""
        self._said_of_waiting = ""
        self._has_warned_of_disk = False

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        stop = threading.Event()

        def watch() -> None:
            while not stop.wait(LOOK_S):
                self._look(self._node.standing())

        thread = threading.Thread(target=watch, name="everstep-council-news", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join()

    def forget_job(self, *, finished_with: str) -> None:
        """Drop the stored voters, since the job has ended. Call this after the `watching` block.

        `finished_with` is the council's id if the training is complete, and otherwise "".
        """
        self._store(msgspec.structs.replace(self._known, voters=(), finished_with=finished_with))

    def _look(self, standing: Standing) -> None:
        self._steady_for = self._steady_for + 1 if standing.voters == self._voters else 0
        self._voters = standing.voters
        if self.is_quiet or standing.phase is JobPhase.ENDED:
            return
        voters = tuple(voter.address for voter in standing.voters)
        if voters and voters != self._known.voters:
            self._store(msgspec.structs.replace(self._known, voters=voters))
        if standing.leader is None:
            self._say_waiting(standing)
            return
        if self._leader not in (None, standing.leader) or self._said_of_waiting:
            log.info("the lighthouse runs on %s now", standing.leader.address)
        self._leader = standing.leader
        self._said_of_waiting = ""
        if self._steady_for >= STEADY_LOOKS:
            self._say_voters(standing.leader, voters)

    def _say_waiting(self, standing: Standing) -> None:
        why = standing.why_nobody_leads
        is_news = standing.without_leader_s >= LEADERLESS_S and why != self._said_of_waiting
        # `council` is the council's id, or "" while this agent has found none.
        if is_news and standing.council:
            self._said_of_waiting = why
            log.warning("no lighthouse leads: %s", why)

    def _say_voters(self, leader: Peer, voters: tuple[str, ...]) -> None:
        text = (
            f"this job needs the node {leader.address}, which runs its lighthouse. Once it has "
            "three nodes, any of them may fail"
        )
        if len(voters) > 2:
            urls = ",".join(f"http://{address}" for address in voters)
            command = dataclasses.replace(self._target, url=urls).command("status")
            text = f"any node of this job may fail; to see its status, run: {command}"
        if text != self._said_of_voters:
            self._said_of_voters = text
            log.info("%s", text)

    def _store(self, known: KnownNodes) -> None:
        self._known = known
        try:
            known_nodes.remember(known)
        except ConfigError as error:
            if not self._has_warned_of_disk:
                self._has_warned_of_disk = True
                log.warning("this machine cannot remember the job's other nodes: %s", error)
