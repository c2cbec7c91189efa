"""What `--rdzv-conf` and the scheduler say of a node, for torchrun's handler and for `everstep run`."""

import dataclasses
import difflib
from collections.abc import Collection, Mapping
from typing import Any

from everstep.core.rendezvous.node_messages import NodeSpec
from everstep.core.rendezvous.ranks import RankPolicy
from everstep.core.rendezvous.rendezvous_nodes import DURATION_MAX_S
from everstep.errors import ConfigError
from everstep.settings import spelling
from everstep.settings.config import count_in

# Of torch's backends. The first one is for `everstep run`; what the others set is there no longer.
OF_TORCH = (
    *("is_host", "store_type", "read_timeout", "heartbeat_timeout"),
    *("keep_alive_interval", "keep_alive_max_attempt"),
)
TORCHRUN_TIMEOUT_S = 900  # torch puts it into every configuration
KINDS: dict[str, spelling.Kind[Any]] = {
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
    """The keys of `--rdzv-conf`, as docs/command-line.md explains them. Durations are in seconds; "": not given."""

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

    def spec(
        self, *, node_id: str, nonce: str, nodes: tuple[int, int], number: "NodeNumber"
    ) -> NodeSpec:
        ranks = _policy(self.ranks, number, nodes[1])
        return NodeSpec(
            node_id=self.node_id or node_id,
            nonce=nonce,
            min_nodes=nodes[0],
            max_nodes=nodes[1],
            join_timeout_s=self.join_timeout,
            last_call_s=self.last_call_timeout,
            ranks=ranks,
            infrastructure_rank=number.number if ranks is RankPolicy.INFRASTRUCTURE else None,
            domain=self.topology,
            domain_size=self.topology_size,
        )


def rendezvous_conf(said: Mapping[str, Any]) -> RendezvousConf:
    """Raises ConfigError for a key that neither Everstep nor torch's backends have, and names the nearest one."""
    written = {spelling.key(key): str(value) for key, value in said.items()}
    timeout = written.pop("timeout", str(TORCHRUN_TIMEOUT_S))
    if timeout != str(TORCHRUN_TIMEOUT_S):
        written.setdefault("join_timeout", timeout)
    values = {key: _value(key, text) for key, text in written.items() if key not in OF_TORCH}
    return RendezvousConf(**values)


@dataclasses.dataclass(frozen=True, kw_only=True)
class NodeNumber:
    """What the scheduler, or the command line, says about this node."""

    number: int | None = None
    tasks: int = 0  # nodes that it started in all, spares too; 0: not known
    is_default: bool = False  # ranks are these numbers where nobody asks for another policy


def scheduled(environ: Mapping[str, str]) -> NodeNumber:
    """As Slurm and others tell each node that they start."""
    variable = next(
        (
            name
            for name in ("SLURM_PROCID", "JOB_COMPLETION_INDEX", "GROUP_RANK", "SLURM_NODEID")
            if spelling.variable(environ, name)
        ),
        "",
    )
    return NodeNumber(
        number=count_in(environ, variable) if variable else None,
        tasks=count_in(environ, "SLURM_NTASKS") if variable == "SLURM_PROCID" else 0,
        is_default=variable == "SLURM_PROCID",
    )


def _policy(name: str, node: NodeNumber, nodes_max: int) -> RankPolicy:
    if not name:
        is_numbered = node.is_default and node.number is not None and node.number < nodes_max
        return (
            RankPolicy.INFRASTRUCTURE
            if is_numbered and node.tasks <= nodes_max
            else RankPolicy.PREVIOUS
        )
    if name not in [*RankPolicy]:
        known = ", ".join(policy.value for policy in RankPolicy)
        raise ConfigError(f"--rdzv-conf ranks={name!r} is unknown; use one of {known}")
    if name == RankPolicy.INFRASTRUCTURE and node.number is None:
        raise ConfigError(
            "--rdzv-conf ranks=infrastructure needs the node's number in SLURM_PROCID or GROUP_RANK (`everstep run` "
            "also takes --node-rank); none is set"
        )
    if name == RankPolicy.INFRASTRUCTURE and node.tasks > nodes_max:
        raise ConfigError(
            f"--rdzv-conf ranks=infrastructure refuses spares: Slurm started {node.tasks} nodes, at most "
            f"{nodes_max} take part (--nnodes), so a spare's number could never be its rank; use ranks=previous"
        )
    return RankPolicy(name)


def check_key(prefix: str, key: str, known: Collection[str]) -> None:
    """Raises ConfigError with the nearest known key, or with all of them."""
    if key not in known:
        nearest = difflib.get_close_matches(key, known, n=1, cutoff=0.4)
        hint = f"did you mean {nearest[0]}?" if nearest else f"known: {', '.join(known)}"
        raise ConfigError(f"{prefix}{key} is unknown; {hint}")


def _value(key: str, text: str) -> Any:
    check_key("--rdzv-conf ", key, KINDS)
    if key == "topology_size" and not text:
        return 0
    value = KINDS[key].of(text, f"--rdzv-conf {key}")
    if KINDS[key] is spelling.SECONDS:
        may_be_zero = key == "last_call_timeout"
        if value > DURATION_MAX_S or (value == 0 and not may_be_zero):
            raise ConfigError(
                f"--rdzv-conf {key}={text!r} is no duration: give seconds, up to {DURATION_MAX_S:g}"
            )
    return value
