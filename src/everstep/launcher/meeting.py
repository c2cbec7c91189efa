"""Where the nodes of a job meet: what torchrun's rendezvous options mean with a lighthouse.

Given `--lighthouse`, everything meets there. Else a node of the job has one in its agent: this one alone
(`--standalone`, or one node and no address), the node whose address is the endpoint's, or node 0 of a static job.
"""

from dataclasses import dataclass, replace

from everstep.core.types import joined
from everstep.errors import ConfigError
from everstep.launcher.machine import Machine
from everstep.launcher.options import Values
from everstep.settings import addresses
from everstep.settings.config import is_ipv6, is_loopback, lighthouse_url
from everstep.settings.spelling import FLAG

# the lighthouse's distance from there: that port is the script's, as under torchrun
BESIDE = 10_000
PORTS = {"static": 29500, "c10d": 29400, "everstep": 29520}  # where an address has none


@dataclass(frozen=True, kw_only=True)
class Meeting:
    """The lighthouse, and the workers' store."""

    # base URL to connect to; None: the embedded one, wherever it listens
    lighthouse: str | None = None
    # this node runs one inside its agent, at `lighthouse_bind`:`lighthouse_port`
    hosts_lighthouse: bool = False
    # … unless another process has that port already: then connect to `lighthouse`
    hosts_only_if_free: bool = False
    lighthouse_bind: str = "127.0.0.1"
    lighthouse_port: int = 0  # 0: any free one
    # where the workers' store listens; None: at a free port, another each round
    store: tuple[str, int] | None = None
    is_alone: bool = False  # no other node can ever come


ALONE = Meeting(hosts_lighthouse=True, is_alone=True)


def where_to_meet(values: Values, node_rank: int | None, machine: Machine) -> Meeting:
    """Raises ConfigError for what contradicts itself, or is nowhere."""
    backend = values.rdzv_backend
    endpoint = values.rdzv_endpoint
    nodes_max = values.nnodes[1]
    if backend not in PORTS:
        raise ConfigError(
            f"{values.named('rdzv_backend')}={backend} is not supported; use one of {', '.join(PORTS)}, or run "
            "`everstep lighthouse` and give --lighthouse HOST:PORT"
        )
    is_static = backend == "static"
    if values.lighthouse:
        found = Meeting(lighthouse=lighthouse_url(values.lighthouse, values.named("lighthouse")))
        if backend == "everstep" and endpoint and lighthouse_url(endpoint) != found.lighthouse:
            raise ConfigError(
                f"{values.named('lighthouse')} and --rdzv-endpoint are two lighthouses; give one of them"
            )
        is_first = nodes_max == 1 or (node_rank == 0 and values.is_given("master_addr"))
        if is_static and is_first and values.is_given("master_port") and not values.has_groups:
            return replace(found, store=_address(values, ""))  # the script may know it
        return found
    if values.standalone or (
        is_static and nodes_max == 1 and not endpoint and not values.is_given("master_port")
    ):
        if nodes_max > 1:
            raise ConfigError(
                f"{values.named('standalone')} is one node, and {values.named('nnodes')} asks for {nodes_max}; "
                "leave one of them out"
            )
        return ALONE
    if endpoint.lower().startswith(("http://", "https://")):
        return Meeting(lighthouse=lighthouse_url(endpoint, values.named("rdzv_endpoint")))
    if not is_static and not endpoint and nodes_max > 1:
        raise ConfigError(
            f"--rdzv-backend={backend} needs --rdzv-endpoint=HOST:PORT, the same on every node"
        )
    host, port = _address(values, endpoint)
    if not is_static:
        if word := values.rdzv_conf.get("is_host"):
            return _of_agents(values, host, port, FLAG.of(word, "--rdzv-conf is_host"), False)
        return _of_agents(values, host, port, machine.is_here(host), True)
    if nodes_max == 1 and not values.has_groups:
        return replace(ALONE, store=(host, port))
    hosts = machine.is_here(host) if node_rank is None else node_rank == 0
    beside = port - BESIDE if port > 2 * BESIDE else port + BESIDE
    found = _of_agents(values, host, beside, hosts, node_rank is None)
    is_alone = hosts and nodes_max == 1 and is_loopback(host)
    return replace(
        found, is_alone=is_alone, store=(host, port) if hosts and not values.has_groups else None
    )


def _of_agents(values: Values, host: str, port: int, hosts: bool, only_if_free: bool) -> Meeting:
    """At a lighthouse that one of them has; this one if it `hosts`."""
    is_alone = hosts and values.nnodes[1] == 1 and not values.has_groups
    if port == 0 and is_alone:
        return ALONE
    if port == 0:
        raise ConfigError("port 0 is for a single node; give the port that all nodes use")
    # a world of one node needs no port that is open to the network
    if is_alone or host == "localhost":
        host = "127.0.0.1"
    return Meeting(
        lighthouse=lighthouse_url(joined((host, port))),
        hosts_lighthouse=hosts,
        hosts_only_if_free=hosts and only_if_free,
        lighthouse_bind=host if is_loopback(host) else "::" if is_ipv6(host) else "0.0.0.0",
        lighthouse_port=port,
        is_alone=is_alone,
    )


def _address(values: Values, endpoint: str) -> tuple[str, int]:
    """Return the endpoint's host and port, or else those of the static backend's options."""
    default_port = PORTS[values.rdzv_backend]
    if endpoint:
        host, port = addresses.ADDRESS.of(endpoint, values.named("rdzv_endpoint"))
    elif values.rdzv_backend == "static":
        host = addresses.HOST.of(values.master_addr, values.named("master_addr"))
        port = values.master_port
    else:
        host, port = "localhost", None
    return host, default_port if port is None else port
