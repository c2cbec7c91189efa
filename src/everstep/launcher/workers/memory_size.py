"""Fits a job with a range of nodes to its in-memory checkpoints.

A resizable job grows at a step boundary. One whose checkpoints fit only their own number of ranks
keeps its size, or goes back to it if only the resize has shown that. Without a directory and without
`resizable`, the script resumes by itself on any size.
"""

import logging
import time
from collections.abc import Callable

from everstep.core.memory.history import StagePhase
from everstep.core.memory.messages import BeginGeneration, KeepSize, LogOnce, ReturnToSize, Update
from everstep.core.rendezvous.node_messages import NodeSpec
from everstep.core.restarts.growth import Growth
from everstep.errors import EverstepError
from everstep.launcher.workers.memory_log import MemoryLog
from everstep.link.node import NodeClient
from everstep.monitor.progress_file import RankProgress

_KEEPS_SIZE = (
    "the job keeps its size of {nodes} despite --nnodes {node.min_nodes}:{node.max_nodes}, since its "
    "checkpoints fit no other. A further node waits as a spare, and a lost one is awaited. To "
    "change the size, pass resizable=True to es.MemoryCheckpointer (`everstep help resize`)"
)
_GROWS_LATER = (
    "other nodes are waiting. The job grows if they stay for %.0f s, since it has lost a new node "
    "soon after its last growth"
)

log = logging.getLogger("everstep.launcher")


class MemorySize:
    """The memory server's thread calls `note`, and the agent's loop calls the rest."""

    def __init__(
        self, node: NodeSpec, memory_log: MemoryLog, progress: Callable[[], list[RankProgress]]
    ) -> None:
        self._node = node
        self._log = memory_log
        self._progress = progress
        # `note` sets these. A restart passes through all stages, so one can fix the size for good.
        self.is_resizable = False
        self._must_keep_size = False
        # The size to keep, or 0 for the present one.
        self._size_to_keep = 0
        # The current workers have refused a resize, and fail so that the job gets that size.
        self.is_returning = False
        # The job has begun a training on these numbers of nodes, by their numbers of ranks.
        self._sizes: dict[int, int] = {}
        self._nodes: frozenset[str] = frozenset()
        self._size = 0
        self._growth = Growth()
        self._has_logged_wait = False
        # The current workers are asked to stop, so that the job can grow.
        self.is_growing = False

    @property
    def decides_growth(self) -> bool:
        """Whether nodes that wait are left to `poll`. Otherwise the workers restart at once."""
        return self.is_resizable or self._must_keep_size

    @property
    def former_sizes(self) -> dict[int, int]:
        return {ranks: nodes for ranks, nodes in self._sizes.items() if nodes != self._size}

    def note_round(self, size: int) -> None:
        """Note that workers start on this many nodes."""
        self._size = size
        self._growth.note_round(time.monotonic())
        self._has_logged_wait = False
        self.is_growing = False
        self.is_returning = False

    def note(self, update: Update) -> None:
        if isinstance(update, KeepSize):
            self._must_keep_size = True
        elif isinstance(update, ReturnToSize):
            self._size_to_keep = update.nodes
            self._must_keep_size = True
            self.is_returning = True
        elif isinstance(update, BeginGeneration):
            self._sizes[update.world_size] = self._size
            self._nodes = update.nodes
            self.is_resizable |= update.is_resizable
            if update.choice.history.directory and not update.is_resizable:
                self._must_keep_size = True
                self._warn_of_range()

    def _warn_of_range(self) -> None:
        if self._node.min_nodes < self._node.max_nodes:
            nodes = "1 node" if self._size == 1 else f"{self._size:,} nodes"
            text = _KEEPS_SIZE.format(nodes=nodes, node=self._node)
            self._log.note("", LogOnce(text, is_warning=True))

    def poll(self, rendezvous: NodeClient, *, is_running: bool) -> bool:
        """Return whether the workers are to stop now, so that the job can grow."""
        if self._node.min_nodes == self._node.max_nodes:
            return False
        if self._must_keep_size:
            rendezvous.keep_size(self._size_to_keep)
            return False
        if not self.is_resizable or not is_running:
            return False
        now = time.monotonic()
        progress = self._progress()
        if progress:
            self._growth.note_nodes(self._nodes, now)
        if any(it.can_stop for it in progress):
            self._growth.note_training(now)
        do_nodes_wait = not any(map(_would_repeat_steps, progress)) and _do_nodes_wait(rendezvous)
        if self._growth.is_due(now, do_nodes_wait=do_nodes_wait):
            self.is_growing = True
        elif do_nodes_wait and self._growth.wait_s and not self._has_logged_wait:
            self._has_logged_wait = True
            log.info(_GROWS_LATER, self._growth.wait_s)
        return self.is_growing


def _would_repeat_steps(rank: RankProgress) -> bool:
    """Return whether a restart finds the rank unable to save: after its loop, or if saving is off."""
    return rank.has_left_loop or (rank.phase is StagePhase.TRAINING and not rank.can_stop)


def _do_nodes_wait(rendezvous: NodeClient) -> bool:
    try:
        return rendezvous.waiting > 0
    except EverstepError:
        # The link has failed for good. The thread that watches the round reports that.
        return False
