"""Finds this rank's agent and the other ranks, or says why there can be no in-memory checkpoints.

Each worker does this when its MemoryCheckpointer starts, at `restore()` or at the loop.
"""

import logging

import torch.distributed as dist
from torch.distributed import PrefixStore  # type: ignore[attr-defined]

from everstep.core.memory.history import Holdings
from everstep.core.memory.messages import Drop, GetHoldings, GetNode, LogOnce, NodeInfo
from everstep.core.memory.parts import CheckpointId
from everstep.core.status.conditions import ConditionKind
from everstep.errors import ConfigError, PeerLost
from everstep.logs import announce
from everstep.memory.nodes.agent_client import AgentClient
from everstep.memory.nodes.peers import Peers, Unreachable
from everstep.memory.options import Options
from everstep.monitor.steps_file import is_manager_running
from everstep.net.threads import call_later
from everstep.settings.worker_environment import agent_folder, memory_server_address, place_in_group
from everstep.torch_private.script_groups import default_store

# A rank that has waited this long for the others says so.
EXPLAIN_WAIT_AFTER_S = 60.0

_HAS_MANAGER = (
    "es.MemoryCheckpointer is for scripts that keep torch's own process group, and this one has an "
    "es.Manager. Its replica groups recover from each other; use es.Checkpointer for checkpoints"
)
_NO_PROCESS_GROUP = (
    "es.MemoryCheckpointer finds the other ranks through torch's process group. Call "
    "torch.distributed.init_process_group() before restore() and the loop"
)
_NEEDS_AGENT = (
    "nothing would be written to {}, since {}. Start the script with `everstep run` and without "
    "replica groups, or pass directory=None"
)
_WAITING = (
    "waiting for all ranks to call restore() or enter the loop of their es.MemoryCheckpointer"
)

log = logging.getLogger("everstep")


def refuse_manager() -> None:
    if is_manager_running():
        raise ConfigError(_HAS_MANAGER)


def find_node(agent: AgentClient) -> NodeInfo | str:
    """Return what the agent says of its node, or else why this process cannot use an agent."""
    if not memory_server_address():
        if agent_folder():
            return "the job has replica groups"
        return "the script does not run under `everstep run`"
    try:
        return agent.ask(GetNode(), NodeInfo)
    except OSError as error:
        return f"this worker cannot reach its agent ({error})"


def _warn_without_checkpoints(agent: AgentClient, why: str) -> None:
    text = f"training continues without in-memory checkpoints: {why}"
    try:
        agent.open_condition(ConditionKind.SAVES_FAIL, text)
    except OSError:
        log.warning("%s", text)


def connect(agent: AgentClient, options: Options) -> tuple[NodeInfo, Peers] | None:
    """Meet the other ranks. Return None, after saying why, if nothing can be saved.

    With a directory, this raises ConfigError or PeerLost instead of returning None.
    """
    refuse_manager()
    has_group = dist.is_available() and dist.is_initialized()
    rank, size = (dist.get_rank(), dist.get_world_size()) if has_group else place_in_group()
    node = find_node(agent)
    if isinstance(node, str):
        if options.directory:
            raise ConfigError(_NEEDS_AGENT.format(options.directory, node))
        if memory_server_address():
            # The user expects checkpoints here, so a line of information is not enough.
            _warn_without_checkpoints(agent, node)
        elif rank == 0:
            also = ", and so is max_skips" if options.max_skips else ""
            announce(log, "in-memory checkpoints are off%s: %s", also, node)
        return None
    if size > 1 and not has_group:
        raise ConfigError(_NO_PROCESS_GROUP)

    peers = Peers(agent, node, rank, size)
    timer = call_later(EXPLAIN_WAIT_AFTER_S, agent.tell, LogOnce(_WAITING))
    try:
        if size > 1:
            peers.connect(PrefixStore(f"everstep/memory/{agent.name}", default_store()))
    except Unreachable as error:
        peers.close()
        if options.directory:
            raise PeerLost(f"nothing could be written to {options.directory}: {error}") from None
        # Drop all earlier checkpoints, or a later restart would resume from an outdated one.
        generation = agent.ask(GetHoldings(), Holdings).attempt.generation
        agent.tell(Drop(CheckpointId(generation + 1)))
        _warn_without_checkpoints(agent, str(error))
        return None
    except BaseException:
        # The process may continue, as under `es.restartable`.
        peers.close()
        raise
    finally:
        timer.cancel()
    return node, peers
