"""Parses `--rdzv-conf`, and reads a node's number from the variables of the cluster's scheduler.

The two decide how nodes get their ranks. Both `everstep run` and Everstep's rendezvous handler for
torchrun use this file.
"""

import dataclasses
import difflib
from collections.abc import Collection, Mapping
from typing import Any

from everstep.core.rendezvous.node_messages import NodeSpec, RankPolicy
from everstep.core.rendezvous.rendezvous_nodes import DURATION_MAX_S
from everstep.errors import ConfigError
from everstep.settings import spelling
from everstep.settings.config import count_in
from everstep.settings.slurm import slurm_task

# These keys of torch's own backends are accepted. `everstep run` reads `is_host`. The others
# configure things that Everstep does not have.
TORCH_KEYS = (
    "is_host",
    "store_type",
    "read_timeout",
    "heartbeat_timeout",
    "keep_alive_interval",
    "keep_alive_max_attempt",
)
# torch's key `timeout` is read as `join_timeout`. But torch adds `timeout=900` by itself if the
# user gives none, so a `timeout` of exactly 900 is ignored.
TORCHRUN_TIMEOUT_S = 900
# The first of these variables that is set gives the node's number. Slurm's are skipped if they are
# 0 in a single task (see `scheduled`).
NUMBER_VARIABLES = ("SLURM_PROCID", "JOB_COMPLETION_INDEX", "GROUP_RANK", "SLURM_NODEID")
KIND_BY_KEY: dict[str, spelling.Kind[Any]] = {
    "join_timeout": spelling.SECONDS,
    "last_call_timeout": spelling.SECONDS,
    "close_timeout": spelling.SECONDS,
    "connect_timeout": spelling.SECONDS,
    "ranks": spelling.WORD,
    "node_id": spelling.NAME,
    "group": spelling.NAME,
    "topology": spelling.NAME,
    "topology_size": spelling.COUNT,
    "token_file": spelling.PATH,
    "tls_ca": spelling.PATH,
}


@dataclasses.dataclass(frozen=True, kw_only=True)
class RendezvousConf:
    """The keys of `--rdzv-conf`, which docs/reference/command-line.md explains.

    Durations are in seconds. An empty text means that the key was not given.
    """

    join_timeout: float = 600.0
    last_call_timeout: float = 5.0
    close_timeout: float = 30.0
    connect_timeout: float = 60.0
    ranks: str = ""
    node_id: str = ""
    group: str = ""
    topology: str = ""
    topology_size: int = 0
    token_file: str = ""
    tls_ca: str = ""
    # This field is not a key. Unless the user has set `join_timeout`, a node may wait beyond it for
    # a job that is known to be running.
    is_join_timeout_given: bool = False

    def spec(
        self, *, node_id: str, nonce: str, nodes: tuple[int, int], placement: NodePlacement
    ) -> NodeSpec:
        """Return the description that this node sends to the lighthouse.

        `node_id` is the node's name if `--rdzv-conf` gives none. `nonce` names the node's process.
        `nodes` is the (MIN, MAX) of `--nnodes`.

        Raises ConfigError if `ranks` is unknown, or cannot work with the way the node was started.
        """
        min_nodes, max_nodes = nodes
        ranks = _rank_policy(self.ranks, placement, max_nodes)
        return NodeSpec(
            node_id=self.node_id or node_id,
            nonce=nonce,
            min_nodes=min_nodes,
            max_nodes=max_nodes,
            join_timeout_s=self.join_timeout,
            last_call_s=self.last_call_timeout,
            ranks=ranks,
            infrastructure_rank=placement.number if ranks is RankPolicy.INFRASTRUCTURE else None,
            domain=self.topology,
            domain_size=self.topology_size,
        )


def rendezvous_conf(given: Mapping[str, Any]) -> RendezvousConf:
    """Read the keys and values of `--rdzv-conf`.

    Raises ConfigError for a wrong value, and for a key that neither Everstep nor torch has.
    """
    written = {spelling.key(key): str(value) for key, value in given.items()}
    timeout = written.pop("timeout", str(TORCHRUN_TIMEOUT_S))
    if timeout != str(TORCHRUN_TIMEOUT_S):
        written.setdefault("join_timeout", timeout)
    values = {
        key: _parse_value(key, text) for key, text in written.items() if key not in TORCH_KEYS
    }
    return RendezvousConf(**values, is_join_timeout_given="join_timeout" in values)


@dataclasses.dataclass(frozen=True, kw_only=True)
class NodePlacement:
    """This node's place in the job, as given by the scheduler or on the command line."""

    # The node's index among the job's nodes, from 0.
    number: int | None = None
    # The number of nodes that the scheduler has started, spares included, or 0 if unknown.
    nodes_started: int = 0
    # Whether `number` is used as the node's rank when `--rdzv-conf ranks` is not given.
    is_meant_as_rank: bool = False
    slurm_job_id: str = ""


def scheduled(environ: Mapping[str, str]) -> NodePlacement:
    """Return the place that Slurm or another scheduler has given this node, if any."""
    slurm = slurm_task(environ)
    for variable in NUMBER_VARIABLES:
        if not spelling.variable(environ, variable):
            continue
        number = count_in(environ, variable)
        if variable.startswith("SLURM_") and number == 0 and slurm.tasks == 1:
            # If each node is started as a single task of its own, Slurm gives all of them the
            # number 0. So this number cannot tell the nodes apart.
            continue
        if variable == "SLURM_PROCID":
            # `srun` has numbered its tasks. Each task is taken to be one node.
            return NodePlacement(
                number=number,
                nodes_started=slurm.tasks,
                is_meant_as_rank=True,
                slurm_job_id=slurm.job,
            )
        # The other variables give a number, and say nothing of how many nodes were started.
        return NodePlacement(number=number)
    # The node has no number. It may still be the only task of a Slurm job.
    return NodePlacement(nodes_started=slurm.tasks, slurm_job_id=slurm.job)


def _rank_policy(name: str, node: NodePlacement, nodes_max: int) -> RankPolicy:
    """Return how nodes get their ranks. `name` is the value of `--rdzv-conf ranks`, or "".

    With INFRASTRUCTURE the scheduler's numbers order the nodes. With PREVIOUS the surviving nodes
    keep their ranks, and new ones fill the gaps.
    """
    if not name:
        has_valid_rank = node.number is not None and node.number < nodes_max
        has_spares = node.nodes_started > nodes_max
        if node.is_meant_as_rank and has_valid_rank and not has_spares:
            return RankPolicy.INFRASTRUCTURE
        return RankPolicy.PREVIOUS
    if name not in [*RankPolicy]:
        known = ", ".join(policy.value for policy in RankPolicy)
        raise ConfigError(f"--rdzv-conf ranks={name!r} is unknown; use one of {known}")
    if name == RankPolicy.INFRASTRUCTURE and node.number is None:
        if node.nodes_started == nodes_max == 1:
            # The only node has rank 0 under every policy.
            return RankPolicy.PREVIOUS
        raise ConfigError(
            "--rdzv-conf ranks=infrastructure needs the node's number in SLURM_PROCID or "
            "GROUP_RANK: start all nodes with one `srun`, or give `everstep run` a --node-rank"
        )
    if name == RankPolicy.INFRASTRUCTURE and node.nodes_started > nodes_max:
        raise ConfigError(
            "--rdzv-conf ranks=infrastructure does not support spares: Slurm started "
            f"{node.nodes_started} nodes, at most {nodes_max} take part (--nnodes), so a spare's "
            "number could never be its rank; use ranks=previous"
        )
    return RankPolicy(name)


def check_key(prefix: str, key: str, known: Collection[str]) -> None:
    """Raise ConfigError for an unknown key, and suggest the nearest known one, or list them all."""
    if key not in known:
        nearest = difflib.get_close_matches(key, known, n=1, cutoff=0.4)
        hint = f"did you mean {nearest[0]}?" if nearest else f"known: {', '.join(known)}"
        raise ConfigError(f"{prefix}{key} is unknown; {hint}")


def _parse_value(key: str, text: str) -> Any:
    check_key("--rdzv-conf ", key, KIND_BY_KEY)
    if key == "topology_size" and not text:
        return 0
    value = KIND_BY_KEY[key].parse(text, f"--rdzv-conf {key}")
    if KIND_BY_KEY[key] is spelling.SECONDS:
        may_be_zero = key == "last_call_timeout"
        if value > DURATION_MAX_S or (value == 0 and not may_be_zero):
            lowest = "0 or more" if may_be_zero else "above 0"
            raise ConfigError(
                f"--rdzv-conf {key}={text!r} is out of range: give seconds, {lowest} and up to "
                f"{DURATION_MAX_S:g}"
            )
    return value
