"""Changes a job's list of excluded machines for one group's rendezvous, and tells its nodes.

An *excluded* machine may join no rendezvous of the job until an operator *admits* it. All groups
share one list (exclusions.py), but each group's rendezvous (rendezvous.py) reaches only its own
nodes. So each rendezvous has a GroupExclusions, which sends its nodes the list after every change.
"""

from everstep.core.events import EventKind, JobEvent, Publish
from everstep.core.messages import Effect, SendToNodes
from everstep.core.rendezvous.exclusions import Exclusions
from everstep.core.rendezvous.node_messages import NodeHello, NodesExcluded
from everstep.core.rendezvous.rendezvous_nodes import REASON_CHARS_MAX, NodeRoster
from everstep.core.types import Log


class GroupExclusions:
    """Turns changes of the job's `Exclusions` into events, and into messages to a group's nodes."""

    def __init__(self, group: str, roster: NodeRoster, exclusions: Exclusions) -> None:
        self._group = group
        self._roster = roster
        self._exclusions = exclusions
        # The version of the list that `announce` has seen last.
        self._announced_version = exclusions.version

    def exclude(self, name: str, reason: str, failure: str = "") -> list[Effect]:
        if not self._exclusions.add(name, reason, failure):
            why = "it is excluded already, or the list of excluded nodes is full"
            return [Log("node not excluded", {"node": name, "why": why})]
        event = JobEvent(
            kind=EventKind.NODE_EXCLUDED,
            group=self._group,
            node=name,
            evidence=reason[:REASON_CHARS_MAX],
        )
        return [Publish(event)]

    def admit(self, name: str) -> list[Effect]:
        # This is called for every group, but succeeds only for the first one.
        if not self._exclusions.admit(name):
            return []
        return [Publish(JobEvent(kind=EventKind.NODE_ADMITTED, node=name))]

    def on_hello(
        self, hello: NodeHello, now: float, *, is_from_before_restart: bool
    ) -> list[Effect]:
        """Restore the list after a restart of the lighthouse. Exclude a node that keeps failing."""
        if is_from_before_restart:
            # The Hello has the node's copy of the list, which it received before the restart.
            for excluded in hello.excluded:
                self._exclusions.add(excluded.machine, excluded.reason, excluded.failure)
        if why := self._exclusions.note_connect(hello.node, now):
            return self.exclude(hello.node.machine_name, why)
        return []

    def announce(self) -> list[Effect]:
        """Send the list of excluded machines to all nodes, if it has changed."""
        if self._announced_version == self._exclusions.version:
            return []
        self._announced_version = self._exclusions.version
        links = self._roster.links(self._roster.nodes)
        return [SendToNodes(NodesExcluded(self._exclusions.nodes), links)] if links else []
