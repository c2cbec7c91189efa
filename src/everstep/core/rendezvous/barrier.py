"""Decides when enough nodes have arrived for a rendezvous round.

With `--replica-groups auto`, group_assignments.py uses the same rules to decide when to number the
groups.

The *survivors* are the nodes of the last round that are still alive. The *last call* is the wait
for more nodes once `min_nodes` are here. All times are on the lighthouse's clock.

    nodes that have arrived      survivors         the round
    fewer than min_nodes         (do not matter)   fails after the join timeout
    min_nodes or more            all are back      is complete at once
    min_nodes or more            some are absent   is complete after a longer last call
    min_nodes to max_nodes - 1   there are none    is complete after the last call (`last_call_s`)
    max_nodes or more            there are none    is complete at once

An absent survivor's workers may still be exiting, which takes longer the more memory they have. So
that last call begins anew with each survivor that comes back. While most survivors are absent, no
single node is at fault, and it lasts until the join timeout.
"""

import enum

from everstep.core.rendezvous.node_messages import NodeSpec
from everstep.core.types import OrderedSet

# The last call lasts at least this long if a survivor is absent. That node's workers may still be
# cleaning up, or its agent may be pausing before a restart.
RECONNECT_TIMEOUT_S = 60.0


class Turnout(enum.Enum):
    """The barrier's decision: keep waiting, complete the round, or fail it."""

    WAIT = enum.auto()
    ENOUGH = enum.auto()
    FAIL = enum.auto()


class Barrier:
    """Tracks which nodes have arrived and which are expected, and decides if they are enough.

    A node that comes while a complete round is running also counts as arrived, for the next round.
    """

    def __init__(self) -> None:
        # These nodes wait, in the order in which they came.
        self.arrived: OrderedSet[str] = OrderedSet()
        # These are the survivors, with their ranks in the last round.
        self.previous_ranks: dict[str, int] = {}
        # These survivors have not come back yet.
        self.absent: OrderedSet[str] = OrderedSet()
        # When the join timeout ends.
        self.fail_at: float | None = None
        self.last_call_ends_at: float | None = None

    def arrive(self, node_id: str) -> None:
        self.arrived.add(node_id)
        self._stop_expecting(node_id)

    def remove(self, node_id: str) -> None:
        """Forget a node that is dead, has left, or was refused."""
        self.arrived.discard(node_id)
        self._stop_expecting(node_id)
        self.previous_ranks.pop(node_id, None)

    def _stop_expecting(self, node_id: str) -> None:
        if node_id in self.absent:
            self.absent.discard(node_id)
            self.last_call_ends_at = None

    def reopen(self, previous_ranks: dict[str, int]) -> None:
        """Begin to wait for the next round, and expect these survivors back."""
        self.previous_ranks = dict(previous_ranks)
        self.absent = OrderedSet(
            node_id for node_id in previous_ranks if node_id not in self.arrived
        )
        self._drop_deadlines()

    def stop_waiting(self) -> None:
        """Stop waiting for absent nodes, and drop the deadlines, since a round is complete."""
        self.absent.clear()
        self._drop_deadlines()

    def clear(self) -> tuple[str, ...]:
        """Remove all waiting nodes, since no round will take them, and return their ids."""
        removed = tuple(self.arrived)
        self.arrived.clear()
        self._drop_deadlines()
        return removed

    def turnout(self, spec: NodeSpec, now: float) -> Turnout:
        """Follow the table at the top of this file, and set the deadline that applies."""
        count = len(self.arrived)
        if not count:
            self._drop_deadlines()
            return Turnout.WAIT
        if self.fail_at is None:
            self.fail_at = now + spec.join_timeout_s
        if count < spec.min_nodes:
            self.last_call_ends_at = None
            return Turnout.FAIL if now >= self.fail_at else Turnout.WAIT
        is_full = count >= spec.max_nodes
        has_survivors = bool(self.previous_ranks)
        if not self.absent and (is_full or has_survivors):
            return Turnout.ENOUGH
        if self.last_call_ends_at is None:
            wait_s = max(spec.last_call_s, RECONNECT_TIMEOUT_S) if self.absent else spec.last_call_s
            self.last_call_ends_at = now + wait_s
            if self._are_most_absent():
                self.last_call_ends_at = max(self.last_call_ends_at, self.fail_at)
        return Turnout.ENOUGH if now >= self.last_call_ends_at else Turnout.WAIT

    def _are_most_absent(self) -> bool:
        return 2 * len(self.absent) > len(self.previous_ranks)

    def next_deadline(self) -> float | None:
        """Return the time at which `turnout` will change unless a node arrives or leaves."""
        return self.last_call_ends_at if self.last_call_ends_at is not None else self.fail_at

    def extend_deadlines(self, seconds: float) -> None:
        """Give the nodes back the time in which the lighthouse itself was paused."""
        if self.fail_at is not None:
            self.fail_at += seconds
        if self.last_call_ends_at is not None:
            self.last_call_ends_at += seconds

    def _drop_deadlines(self) -> None:
        self.fail_at = None
        self.last_call_ends_at = None


def too_few(count: int, spec: NodeSpec) -> str:
    """Return the error text for nodes whose join timeout has passed."""
    return (
        f"{count} of at least {spec.min_nodes} nodes joined within {spec.join_timeout_s:g} s: "
        "check that the other nodes are running with the same rendezvous id and endpoint"
    )
