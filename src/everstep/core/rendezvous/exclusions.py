"""The machines that may not join any rendezvous of a job until an operator admits them.

A machine is excluded when its agent asks for that, or after too many *losses*. A loss is an agent
on that machine that vanishes without leaving, as in a crash. A machine is also admitted without an
operator if the failure for which it was excluded recurs on another node
(`WorkersFailed.exonerated`).

Nothing of this is written to the lighthouse's journal (docs/internals/protocol.md). Instead every
node gets the list, and sends it back to a lighthouse that has restarted.
"""

from typing import NamedTuple

from everstep.core.rendezvous.node_messages import ExcludedNode, NodeSpec
from everstep.core.rendezvous.rendezvous_nodes import REASON_CHARS_MAX
from everstep.core.types import REPLICA_ID_CHARS_MAX, BoundedDict

# The maximum number of excluded machines. A further one is not excluded, and the log says so.
EXCLUDED_MAX = 256
# The losses of at most this many machines are remembered.
LOST_KEPT_MAX = 4096
HOUR_S = 3600.0
# A machine that crashes loses its links one after another. Losses within this time count as one.
SAME_LOSS_S = 10.0


class _Loss(NamedTuple):
    at: float
    why: str


class Exclusions:
    """The excluded machines of one job. Each group's rendezvous uses this same object."""

    def __init__(self) -> None:
        self._excluded: dict[str, ExcludedNode] = {}
        # For each machine, the losses of its agents, by the lost process's nonce (its random id).
        self._losses: dict[str, dict[str, _Loss]] = BoundedDict(LOST_KEPT_MAX)
        # This grows with every change of the list.
        self.version = 0

    def add(self, name: str, reason: str, failure: str = "") -> bool:
        """Exclude a machine.

        Return False if it is excluded already, the list is full, or the name is empty or too long.
        """
        if name in self._excluded or len(self._excluded) >= EXCLUDED_MAX:
            return False
        if not 0 < len(name) <= REPLICA_ID_CHARS_MAX:
            return False
        self._excluded[name] = ExcludedNode(
            name, reason[:REASON_CHARS_MAX], failure[:REASON_CHARS_MAX]
        )
        self.version += 1
        return True

    def admit(self, name: str) -> bool:
        """Let a machine in again, and forget its losses. Return False if it was not excluded."""
        if self._excluded.pop(name, None) is None:
            return False
        self._losses.pop(name, None)
        self.version += 1
        return True

    def note_loss(self, node: NodeSpec, why: str, now: float) -> None:
        """Count a loss against the node's machine.

        This excludes nothing yet, since the node may only be cut off for a while. The next time
        that a node on that machine connects, `note_connect` decides whether to exclude the machine.
        """
        losses = self._losses.get(node.machine_name, {})
        recent = {nonce: loss for nonce, loss in losses.items() if now - loss.at < HOUR_S}
        if all(now - loss.at > SAME_LOSS_S for loss in recent.values()):
            recent[node.nonce] = _Loss(now, why)
        self._losses[node.machine_name] = recent

    def note_connect(self, node: NodeSpec, now: float) -> str:
        """Note that a node connects. Return why its machine must be excluded now, or ""."""
        losses = self._losses.get(node.machine_name, {})
        # If the very process that was lost comes back, its machine had not failed.
        losses.pop(node.nonce, None)
        recent = [loss for loss in losses.values() if now - loss.at < HOUR_S]
        # A `failures_max` of 0 sets no limit.
        has_failed_too_often = 0 < node.failures_max <= len(recent)
        if not has_failed_too_often or node.machine_name in self._excluded:
            return ""
        return f"{len(recent)} failures within an hour, the last: {recent[-1].why}"

    def reason_of(self, name: str) -> str:
        return self._excluded[name].reason

    def why_excluded(self, name: str) -> str:
        """Return the error text for an excluded machine's agent, or "" if it is not excluded."""
        if name not in self._excluded:
            return ""
        return f"node {name} is excluded: {self.reason_of(name)}"

    @property
    def nodes(self) -> tuple[ExcludedNode, ...]:
        return tuple(self._excluded.values())
