"""Works out where the nodes of a job meet, from `--lighthouse` and torchrun's rendezvous options.

With `--lighthouse`, all nodes meet there. Without it, one node runs a lighthouse in its agent:

    the only node             with `--standalone`, or with one node and no address
    node 0                    with the static backend, where nodes have ranks
    the node of the endpoint  otherwise
"""

from dataclasses import dataclass, replace

from everstep.core.types import joined
from everstep.errors import ConfigError
from everstep.launcher.machine import Machine
from everstep.launcher.options import Values
from everstep.settings import addresses
from everstep.settings.config import is_ipv6, is_loopback, lighthouse_url
from everstep.settings.spelling import FLAG

# With the static backend the given port belongs to the workers' store, as under torchrun. The
# lighthouse listens so many ports away from it.
PORT_DISTANCE = 10_000
# Each backend has a default for an address that names no port.
PORTS = {"static": 29500, "c10d": 29400, "everstep": 29520}


@dataclass(frozen=True, kw_only=True)
class Meeting:
    """Says where the lighthouse and the workers' store are, and whether this node hosts them."""

    # The URL to connect to. None stands for this agent's own lighthouse, wherever that listens.
    lighthouse: str | None = None
    # This node runs a lighthouse in its agent, at `lighthouse_bind` and `lighthouse_port`.
    hosts_lighthouse: bool = False
    # If another process has that port already, this node connects to `lighthouse` instead.
    hosts_only_if_free: bool = False
    lighthouse_bind: str = "127.0.0.1"
    lighthouse_port: int = 0  # 0 takes any free port
    # The workers' store listens here. With None it takes another free port in each round.
    store: tuple[str, int] | None = None
    # No other node can ever join.
    is_alone: bool = False


ALONE = Meeting(hosts_lighthouse=True, is_alone=True)


def where_to_meet(values: Values, node_rank: int | None, machine: Machine) -> Meeting:
    """Return where this node meets the others.

    Raises ConfigError if the options contradict each other, or name no place.
    """
    backend = values.rdzv_backend
    endpoint = values.rdzv_endpoint
    nodes_max = values.nnodes[1]
    if backend not in PORTS:
        raise ConfigError(
            f"{values.named('rdzv_backend')}={backend} is not supported; use one of "
            f"{', '.join(PORTS)}, or run `everstep lighthouse` and give --lighthouse HOST:PORT"
        )
    is_static = backend == "static"
    if values.lighthouse:
        found = Meeting(lighthouse=lighthouse_url(values.lighthouse, values.named("lighthouse")))
        if backend == "everstep" and endpoint and lighthouse_url(endpoint) != found.lighthouse:
            raise ConfigError(
                f"{values.named('lighthouse')} and --rdzv-endpoint are two lighthouses; give one "
                "of them"
            )
        is_first = nodes_max == 1 or (node_rank == 0 and values.is_given("master_addr"))
        if is_static and is_first and values.is_given("master_port") and not values.has_groups:
            # The store keeps the given port, since the script may rely on it.
            return replace(found, store=_address(values, ""))
        return found
    has_address = bool(endpoint) or values.is_given("master_port")
    if values.standalone or (is_static and nodes_max == 1 and not has_address):
        if nodes_max > 1:
            raise ConfigError(
                f"{values.named('standalone')} is one node, and {values.named('nnodes')} asks for "
                f"{nodes_max}; leave one of them out"
            )
        return ALONE
    if endpoint.lower().startswith(("http://", "https://")):
        return Meeting(lighthouse=lighthouse_url(endpoint, values.named("rdzv_endpoint")))
    if not is_static and not endpoint and nodes_max > 1:
        raise ConfigError(
            f"--rdzv-backend={backend} needs --rdzv-endpoint=HOST:PORT, the same on every node"
        )
    host, port = _address(values, endpoint)
    if is_static:
        return _static_meeting(values, node_rank, machine, host, port)
    if word := values.rdzv_conf.get("is_host"):
        hosts = FLAG.of(word, "--rdzv-conf is_host")
        return _at_an_agent(values, host, port, hosts=hosts, only_if_free=False)
    return _at_an_agent(values, host, port, hosts=machine.is_here(host), only_if_free=True)


def _static_meeting(
    values: Values, node_rank: int | None, machine: Machine, host: str, port: int
) -> Meeting:
    """Return the meeting of the static backend, whose `port` is that of the workers' store."""
    is_one_node = values.nnodes[1] == 1
    if is_one_node and not values.has_groups:
        return replace(ALONE, store=(host, port))
    hosts = machine.is_here(host) if node_rank is None else node_rank == 0
    lighthouse_port = port - PORT_DISTANCE if port > 2 * PORT_DISTANCE else port + PORT_DISTANCE
    found = _at_an_agent(values, host, lighthouse_port, hosts=hosts, only_if_free=node_rank is None)
    return replace(
        found,
        is_alone=hosts and is_one_node and is_loopback(host),
        store=(host, port) if hosts and not values.has_groups else None,
    )


def _at_an_agent(
    values: Values, host: str, port: int, *, hosts: bool, only_if_free: bool
) -> Meeting:
    """Return the meeting at a lighthouse in one node's agent. If `hosts`, that is this node."""
    is_alone = hosts and values.nnodes[1] == 1 and not values.has_groups
    if port == 0 and is_alone:
        return ALONE
    if port == 0:
        raise ConfigError("port 0 is for a single node; give the port that all nodes use")
    # A world of one node needs no port that is open to the network.
    if is_alone or host == "localhost":
        host = "127.0.0.1"
    return Meeting(
        lighthouse=lighthouse_url(joined((host, port))),
        hosts_lighthouse=hosts,
        hosts_only_if_free=hosts and only_if_free,
        lighthouse_bind=_address_to_bind(host),
        lighthouse_port=port,
        is_alone=is_alone,
    )


def _address_to_bind(host: str) -> str:
    """Return a loopback host as it is, and otherwise the address that stands for all interfaces."""
    if is_loopback(host):
        return host
    return "::" if is_ipv6(host) else "0.0.0.0"


def _address(values: Values, endpoint: str) -> tuple[str, int]:
    """Return the endpoint's host and port, or else those of the static backend's options."""
    default_port = PORTS[values.rdzv_backend]
    if endpoint:
        host, port = addresses.ADDRESS.of(endpoint, values.named("rdzv_endpoint"))
    elif values.rdzv_backend == "static":
        host = addresses.HOST.of(values.master_addr, values.named("master_addr"))
        port = values.master_port
    else:
        host = "localhost"
        port = None
    return host, default_port if port is None else port
