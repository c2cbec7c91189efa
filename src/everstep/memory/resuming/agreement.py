"""Agrees on the checkpoint to resume from, and brings its parts to the nodes that need them.

Every worker calls `begin` when its MemoryCheckpointer starts. A *part* is one file of a checkpoint:
a rank's own state, or a slice of the state that is equal on all ranks. A node's `Holdings` list the
parts that its agent has in memory. A new spare has none, and fetches its parts from other nodes.
Each node also keeps a *replica* of the parts of another node's ranks, its `partner_ranks`.

`choose` decides from the holdings and the `Situation`, which is what the new workers know, such as
their number and their directory. RESUME means to resume from memory. START means that nothing is
restored from there, so the directory is tried next. REFUSE ends the job with an error, and must
leave all checkpoints as they are.
"""

import contextlib
import threading

from msgspec.structs import replace

from everstep.core.memory.choice import Choice, ResumeAction, Situation, Stored, choose
from everstep.core.memory.history import Holdings
from everstep.core.memory.messages import BeginGeneration, GetHoldings, Retain
from everstep.core.memory.parts import CheckpointId, PartId, home_of, parts_at, shared_parts
from everstep.core.status.conditions import ConditionKind
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.peers import Peers
from everstep.memory.nodes.threads import start_thread
from everstep.memory.nodes.transfer import UnusablePart
from everstep.memory.options import Options
from everstep.memory.resuming import stored
from everstep.memory.resuming.first_directory import check_named_directory, with_first_directory

# A part is requested from at most this many nodes. All nodes have the shared state.
SOURCES_MAX = 3


def begin(
    agent: AgentClient, peers: Peers, options: Options, situation: Situation
) -> tuple[Choice, list[PartId]]:
    """Return how the training begins, and this rank's part followed by the shared state's slices.

    After a resize, the parts of the former ranks whose home it is take the place of its own.

    All ranks call this. If a rank dies or a connection fails, it raises OSError and nothing is lost.
    """
    is_first = peers.local_rank == 0
    # Memory is tried first, so `choose` gets an empty `Stored`, the directory's listing.
    own = {peers.node: agent.ask(GetHoldings(), Holdings)} if is_first else {}
    by_node = peers.all_reduce(own, lambda one, other: one | other, dict[int, Holdings])
    holdings = [by_node[node] for node in range(len(by_node))]
    situation = with_first_directory(peers.all_reduce(situation, _merge), holdings)
    choice = choose(holdings, situation, Stored())
    if situation.directory and any(node.may_roll_back for node in holdings):
        start = stored.DirectoryStart(agent, peers, options, situation, choice)
        if why := max(node.why_rollback_failed for node in holdings):
            start.withdraw_rollback(why)
        situation = replace(situation, is_rolled_back=start.has_rollback())
        choice = choose(holdings, situation, Stored())

    parts = []
    if choice.action is ResumeAction.RESUME:
        assert choice.checkpoint is not None
        parts = _parts_of_node(choice.checkpoint, peers, holdings)
        share = parts[peers.local_rank :: peers.local_size]
        damage = max((_obtain(part, peers, holdings) for part in share), default="")
        if damage := peers.all_reduce(damage, max):
            situation = replace(situation, damage=damage)
            choice = choose(holdings, situation, Stored())
            parts = []
            peers.mapped_parts.clear()
    if situation.directory and choice.action is not ResumeAction.REFUSE:
        start = stored.DirectoryStart(agent, peers, options, situation, choice)
        choice = start.claim()
        if choice.action is ResumeAction.START:
            choice, parts = start.load(holdings)
        choice = check_named_directory(agent, peers, options.directory, choice)

    if is_first and choice.action is not ResumeAction.REFUSE:
        begin = BeginGeneration(
            choice,
            ranks=tuple(peers.local_ranks),
            world_size=peers.world_size,
            nodes=peers.node_ids,
            is_resizable=situation.is_resizable,
        )
        agent.tell(begin)
    peers.barrier()
    own_parts = parts_at([peers.rank], parts[0].checkpoint, peers.world_size) if parts else []
    return choice, own_parts + [part for part in parts if part.slices]


class Replicas:
    """Replicates the resumed checkpoint again, while the script continues."""

    def __init__(
        self, agent: AgentClient, peers: Peers, choice: Choice, parts: list[PartId]
    ) -> None:
        self._agent = agent
        self._peers = peers
        self._checkpoint = choice.checkpoint if choice.action is ResumeAction.RESUME else None
        self._parts = parts
        self._thread: threading.Thread | None = None
        self._problem = ""

    def start(self) -> None:
        """Begin the transfers, unless they have begun."""
        self._thread = self._thread or start_thread("everstep-memory", self._fetch)

    def finish(self) -> None:
        """Wait for all ranks' replicas. Only then may a node drop the parts of its former ranks."""
        peers = self._peers
        assert self._thread is not None
        # The resume is over. Unmapping takes a while, so it is left to this background thread.
        peers.mapped_parts.clear()
        self._thread.join()
        if problem := peers.all_reduce(self._problem, max):
            text = f"a replica is missing until the next in-memory checkpoint: {problem}"
            self._agent.open_condition(ConditionKind.REPLICA_MISSING, text)
        elif self._checkpoint is not None and peers.local_rank == 0:
            # The first step may yet refuse a resize. The former nodes must then have all parts, and
            # with their replicas they do only if they are at least half of the job.
            if peers.world_size > 2 * self._checkpoint.world_size:
                return
            ranks = peers.local_ranks + peers.partner_ranks
            needed = parts_at(ranks, self._checkpoint, peers.world_size)
            self._agent.tell(Retain(frozenset(needed + self._parts)))

    def _fetch(self) -> None:
        """Fetch this rank's share of the replicas that the node lacks, or has only damaged."""
        peers = self._peers
        if self._checkpoint is None:
            return
        try:
            parts = parts_at(peers.partner_ranks, self._checkpoint, peers.world_size)
            for part in parts[peers.local_rank :: peers.local_size]:
                if not peers.mapped_parts.is_intact(part):
                    home = home_of(part.index, self._checkpoint.world_size, peers.world_size)
                    with contextlib.closing(peers.new_buffer()) as buffer:
                        peers.fetch(part, home, buffer)
        except OSError as error:
            self._problem = f"rank {peers.rank} cannot fetch it ({error})"


def _merge(one: Situation, other: Situation) -> Situation:
    """Return the situation of the lower rank, with what any single rank may know."""
    return replace(
        one,
        directory=one.directory or other.directory,
        is_restart=one.is_restart or other.is_restart,
        has_discarded=one.has_discarded or other.has_discarded,
        is_resizable=one.is_resizable and other.is_resizable,
    )


def _parts_of_node(
    checkpoint: CheckpointId, peers: Peers, holdings: list[Holdings]
) -> list[PartId]:
    shared = shared_parts(checkpoint, holdings[peers.node].parts)
    if not shared:
        shared = shared_parts(checkpoint, {part for node in holdings for part in node.parts})
    return [*parts_at(peers.local_ranks, checkpoint, peers.world_size), *shared]


def _obtain(part: PartId, peers: Peers, holdings: list[Holdings]) -> str:
    """Make sure that this node has an intact copy of the part. Return "", or why there is none."""
    if peers.mapped_parts.is_intact(part, will_be_loaded=True):
        return ""
    problem = "its checksum is wrong"
    # Each node begins with its successor, so that several spares ask different nodes.
    others = [*range(peers.node + 1, len(holdings)), *range(peers.node)]
    for node in [node for node in others if part in holdings[node].parts][:SOURCES_MAX]:
        ranks = peers.ranks_by_node[node]
        with contextlib.closing(peers.new_buffer()) as buffer:
            try:
                peers.fetch(part, ranks[peers.local_rank % len(ranks)], buffer)
                return ""
            except UnusablePart as error:
                problem = str(error)
    return f"rank {peers.rank} cannot get a part of the checkpoint ({problem})"
