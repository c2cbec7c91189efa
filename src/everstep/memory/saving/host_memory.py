"""Checks that every node has enough host memory for in-memory checkpoints.

The workers check at their first save, and again when the state has grown. A node holds the state
that is equal on all ranks once, the rest of its ranks' state, and a replica of another node's.
"""

from everstep.core.memory.history import Holdings
from everstep.core.memory.messages import GetHoldings
from everstep.core.memory.parts import replicated_node
from everstep.memory.nodes import pinning
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.peers import Peers
from everstep.net.memory_file import free_memory_bytes

# The previous checkpoint stays until the next one is complete.
COPIES = 2
# The rest of the available memory is left to the script, and to a state that grows.
USABLE_SHARE = 0.8
# The check is repeated when a rank's state has grown by this share, plus this many bytes.
GROWTH_SHARE = 0.02
GROWTH_BYTES = 4 << 20


def allowing_growth(size: int) -> int:
    return int(size * (1 + GROWTH_SHARE)) + GROWTH_BYTES


def why_too_small(agent: AgentClient, peers: Peers, own_bytes: int, shared_bytes: int) -> str:
    """Say how much memory a node lacks, or return "". All ranks call this, and get the same."""
    by_node = peers.all_reduce({peers.node: own_bytes}, _add, dict[int, int])
    partner = replicated_node(peers.node, len(by_node))
    replica_bytes = 0 if partner is None else by_node[partner]
    needed = COPIES * (shared_bytes + by_node[peers.node] + replica_bytes)
    holdings = agent.ask(GetHoldings(), Holdings)
    held = holdings.total_bytes + holdings.unused_bytes
    free = free_memory_bytes()
    retired = peers.all_reduce({peers.node: pinning.retired_bytes()}, _add, dict[int, int])
    usable = int((free + held + retired[peers.node]) * USABLE_SHARE)
    reason = ""
    if needed > usable:
        reason = (
            f"they need {_in_units(needed)} of host memory on the node of rank {peers.rank}, and "
            f"only {_in_units(usable)} is available. Give the job more memory"
        )
    return peers.all_reduce(reason, max)


def _add(one: dict[int, int], other: dict[int, int]) -> dict[int, int]:
    return one | {node: one.get(node, 0) + size for node, size in other.items()}


def _in_units(size: int) -> str:
    return f"{size / (1 << 30):,.1f} GiB" if size >= 1 << 30 else f"{size >> 20} MiB"
