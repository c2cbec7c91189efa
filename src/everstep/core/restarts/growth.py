"""Decides when a resizable job restarts to take in nodes that wait.

Each change of size costs a restart. If the job keeps losing the nodes that it has just taken in, as
with a node that comes and goes, new nodes must wait for longer and longer before it grows again.
The waits are multiples of the time that a restart takes, so they suit a job of any size.
"""

import math

# A growth is in vain if a new node is lost within this many times the duration of a restart. That
# is also the longest wait, so such restarts take at most a tenth of the time.
RESTARTS_MAX = 20
# After a growth, the job trains for this many times the duration of a restart before the next one.
# Otherwise nodes that return one by one would keep it from making any step.
RESTARTS_BETWEEN_GROWTHS = 2
# A restart counts as taking at least this long.
RESTART_S_MIN = 1.0


class Growth:
    """One node's view of its job's changes of size. Times are on the monotonic clock."""

    def __init__(self) -> None:
        self._nodes: frozenset[str] = frozenset()
        # The latest change has added these nodes.
        self._newcomers: frozenset[str] = frozenset()
        self._grown_at = -math.inf
        # This many growths in a row were in vain.
        self._failures = 0
        # The current workers are asked to stop for a growth. Or earlier ones were, and the nodes of
        # the next round are not known yet.
        self._is_growing = False
        self._was_growing = False
        self._waiting_since: float | None = None
        # When the round has begun, until its workers train.
        self._starting_since: float | None = None
        self._restart_s = RESTART_S_MIN
        self._may_grow_at = -math.inf

    @property
    def wait_s(self) -> float:
        """How long nodes must have waited before the job grows."""
        return float(self._restart_s * min(2**self._failures - 1, RESTARTS_MAX))

    def note_round(self, now: float) -> None:
        """Note that new workers start."""
        self._may_grow_at = math.inf if self._is_growing else -math.inf
        self._was_growing |= self._is_growing
        self._is_growing = False
        self._waiting_since = None
        self._starting_since = now

    def note_nodes(self, nodes: frozenset[str], now: float) -> None:
        """Note the ids of the nodes whose workers have begun the training. It may be repeated."""
        if self._is_growing or (nodes == self._nodes and not self._was_growing):
            return
        has_lasted = now > self._grown_at + RESTARTS_MAX * self._restart_s
        has_lost_newcomer = not self._newcomers <= nodes and not has_lasted
        has_missed_newcomer = self._was_growing and nodes <= self._nodes
        if has_lost_newcomer or has_missed_newcomer:
            self._failures += 1
        elif self._newcomers and not self._nodes <= nodes:
            self._failures = 0
        has_grown = 0 < len(self._nodes) < len(nodes)
        self._newcomers = nodes - self._nodes if has_grown else frozenset()
        self._grown_at = now
        self._nodes = nodes
        self._was_growing = False

    def note_training(self, now: float) -> None:
        """Note that the workers have reached their loop."""
        if self._starting_since is not None:
            self._restart_s = max(now - self._starting_since, RESTART_S_MIN)
            self._starting_since = None
            self._may_grow_at = min(
                self._may_grow_at, now + RESTARTS_BETWEEN_GROWTHS * self._restart_s
            )

    def is_due(self, now: float, *, do_nodes_wait: bool) -> bool:
        """Return True, once in a round, if the workers are to stop for the nodes that wait."""
        if not do_nodes_wait:
            self._waiting_since = None
            return False
        if self._waiting_since is None:
            self._waiting_since = now
        if self._is_growing or now < max(self._waiting_since + self.wait_s, self._may_grow_at):
            return False
        self._is_growing = True
        return True
