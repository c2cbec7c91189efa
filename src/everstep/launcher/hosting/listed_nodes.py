"""Keeps the file in `--discovery-dir` up to date, and tells this agent's Raft cluster what it lists.

The file lets a new machine find a job whose original nodes are gone. The agent that leads writes
the file. An agent reads it while it knows no leader. All others leave the storage alone, so its
load does not grow with the job.

The storage may fail or hang, and the job must not. So only one thread touches it, and the agent
waits for that thread only with a timeout: for the first read, and at the end.
"""

import contextlib
import logging
import threading
import time
from collections.abc import Iterator

from everstep.core.failover.messages import JobPhase
from everstep.lighthouse.failover import ClusterView, FailoverNode
from everstep.link.discovery.nodes_file import NODES_MAX, NodesFile, NodesFileFailed
from everstep.net.threads import start_daemon

POLL_S = 0.5
# A starting agent waits this long for the storage, and then looks for the job without the file.
FIRST_READ_TIMEOUT_S = 10.0
# The interval of reads while no leader is known, and of tries after a failure.
RETRY_S = 3.0
# At this interval the leader checks that nobody has deleted or replaced the file.
CHECK_S = 30.0

log = logging.getLogger("everstep.launcher")


class ListedNodes:
    """Reads the job's file in `--discovery-dir` on a thread, and writes it if this agent leads."""

    def __init__(self, file: NodesFile) -> None:
        self._file = file
        # What the file listed when it was last read. Any thread may read this field.
        self.addresses: tuple[str, ...] = ()
        # This is set once a read has succeeded, or has failed twice.
        self._has_tried = threading.Event()
        # The lock keeps `_node` running while the thread calls it.
        self._lock = threading.Lock()
        self._node: FailoverNode | None = None
        # The nodes that this agent has last tried to list. There are none unless it leads.
        self._own_nodes: tuple[str, ...] = ()
        self._due_at = 0.0
        self._failures_in_a_row = 0

    @contextlib.contextmanager
    def reading(self) -> Iterator[None]:
        """Read the file, and keep doing so until the block ends. Raises ConfigError."""
        self._file.check_protocol()
        stop = threading.Event()

        def keep_up() -> None:
            while not stop.is_set():
                self._poll()
                stop.wait(POLL_S)

        thread = start_daemon("everstep-listed-nodes", keep_up)
        try:
            if not self._has_tried.wait(FIRST_READ_TIMEOUT_S):
                log.warning(
                    "%s does not answer yet; this node continues without it", self._file.url
                )
            yield
        finally:
            stop.set()
            thread.join(POLL_S)

    @contextlib.contextmanager
    def serving(self, node: FailoverNode) -> Iterator[None]:
        """Pass the addresses to this running node, and write the file whenever it leads."""
        self._node = node
        try:
            yield
        finally:
            with self._lock:
                self._node = None

    def _poll(self) -> None:
        with self._lock:
            view = self._node.cluster_view() if self._node is not None else None
            leads = self._node is not None and self._node.leads
        try:
            if view is not None and leads and view.phase is not JobPhase.ENDED:
                self._write_if_due(view)
            elif view is None or view.leader is None:
                self._read_if_due()
            else:
                # Keep postponing the read, so that a short election does not make all agents read.
                self._due_at = time.monotonic() + RETRY_S
                self._own_nodes = ()
        except NodesFileFailed as error:
            self._note_failure(error)

    def _read_if_due(self) -> None:
        if time.monotonic() >= self._due_at:
            self.addresses = self._file.read()
            self._ask_at(self.addresses)
            self._note_success(again_in_s=RETRY_S)

    def _write_if_due(self, view: ClusterView) -> None:
        voters = [voter.address for voter in view.voters]
        living = dict.fromkeys((*voters, *view.nodes))
        own_nodes = tuple(living)[:NODES_MAX]
        if own_nodes == self._own_nodes and time.monotonic() < self._due_at:
            return
        self._own_nodes = own_nodes
        in_file = None
        # A file that cannot be read may be damaged, and is written anew.
        with contextlib.suppress(NodesFileFailed):
            in_file = self.addresses = self._file.read()
        # These nodes are gone, or they are a part of this job that was out of reach at its start.
        others = tuple(address for address in self.addresses if address not in living)
        self._ask_at(others)
        wanted = own_nodes
        if view.phase is JobPhase.NEW:
            # The others may train, while these nodes hold no state yet. So both stay listed.
            kept = others[: NODES_MAX // 2]
            wanted = (*own_nodes[: NODES_MAX - len(kept)], *kept)
        if wanted != in_file:
            self._file.write(wanted)
        self._note_success(again_in_s=CHECK_S)

    def _ask_at(self, addresses: tuple[str, ...]) -> None:
        """Have the FailoverNode look for the job's nodes at these addresses too."""
        with self._lock:
            if self._node is not None:
                self._node.ask_at(addresses)

    def _note_success(self, *, again_in_s: float) -> None:
        self._due_at = time.monotonic() + again_in_s
        self._failures_in_a_row = 0
        self._has_tried.set()

    def _note_failure(self, error: NodesFileFailed) -> None:
        self._failures_in_a_row += 1
        # A first failure may only have met a file that was half written, so it is retried at once.
        is_first = self._failures_in_a_row == 1
        self._due_at = time.monotonic() + (0.0 if is_first else RETRY_S)
        if self._failures_in_a_row == 2:
            log.warning(
                "%s. Until it can, new machines may not find this job: check --discovery-dir", error
            )
            self._has_tried.set()
