"""Agrees on the checkpoint to resume from, and brings its parts to the nodes that need them."""

import contextlib

import msgspec

from everstep.core.memory.choice import NONE_LEFT, choose, needed_parts
from everstep.core.memory.messages import Begin, Choice, GetHoldings, Holdings, Part
from everstep.memory.agent import Agent
from everstep.memory.buffers import Buffer, checksum
from everstep.memory.peers import Peers

# A part is requested from at most this many nodes. All nodes have the shared state.
SOURCES_MAX = 3


def begin(
    agent: Agent, peers: Peers, step_file: int, *, is_restart: bool
) -> tuple[Choice, list[Part]]:
    """Return how the training begins, and this rank's part followed by the shared state's slices.

    All ranks call this. When it returns, the checkpoint is replicated again, so it survives the
    next failure too. If a rank dies meanwhile, this raises OSError and nothing is lost.
    """
    is_first = peers.local_rank == 0
    own = {peers.node: agent.ask(GetHoldings(), Holdings)} if is_first else {}
    by_node = peers.all_reduce(own, lambda one, other: one | other, dict[int, Holdings])
    holdings = [by_node[node] for node in range(len(by_node))]
    choice = choose(holdings, peers.world_size)

    parts = []
    if choice.checkpoint is not None:
        parts = needed_parts(choice.checkpoint, peers.node, peers.ranks_by_node, holdings)
        problems = []
        for part in parts[peers.local_rank :: peers.local_size]:
            problem = _obtain(part, agent, peers, holdings)
            if part.slices or part.index in peers.ranks_by_node[peers.node]:
                problems.append(problem)
            elif problem:
                agent.warn(f"a replica is missing until the next in-memory checkpoint: {problem}")
        if problem := peers.all_reduce(max(problems, default=""), max):
            choice = msgspec.structs.replace(choice, checkpoint=None, reason=problem, reached=0)
            parts = []
    elif is_restart and not choice.reason:
        choice = msgspec.structs.replace(choice, reason=NONE_LEFT)

    if is_first:
        agent.tell(Begin(choice, frozenset(parts)), step_file)
    peers.barrier()
    return choice, [part for part in parts if part.slices or part.index == peers.rank]


def _obtain(part: Part, agent: Agent, peers: Peers, holdings: list[Holdings]) -> str:
    """Make sure that this node has an intact copy of the part. Return "", or why it has none."""
    if part in holdings[peers.node].parts:
        with agent.open(part) as file:
            if checksum(file.map()) == file.contents.checksum:
                return ""
    problem = "its checksum is wrong"
    # Each node begins with its successor, so that several spares ask different nodes.
    others = [*range(peers.node + 1, len(holdings)), *range(peers.node)]
    for node in [node for node in others if part in holdings[node].parts][:SOURCES_MAX]:
        ranks = peers.ranks_by_node[node]
        with contextlib.closing(Buffer()) as buffer:
            try:
                peers.fetch(part, ranks[peers.local_rank % len(ranks)], buffer)
                return ""
            except OSError as error:
                problem = str(error)
    return f"rank {peers.rank} cannot get a part of the checkpoint ({problem})"
