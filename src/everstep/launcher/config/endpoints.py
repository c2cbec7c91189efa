"""Works out where the nodes of a job meet, from `--lighthouse` and torchrun's rendezvous options.

Nodes meet at a lighthouse. `--lighthouse` names one that is running already. Without that option,
one node runs a lighthouse in its agent (`everstep run`):

    which node                when
    the only node             with `--standalone`, or with one node and no address
    node 0                    with the static backend, where nodes have ranks
    the node of the endpoint  otherwise

With failover, that node is only the first host: any other agent may take over
(hosting/failover.py).

The *workers' store* is the TCPStore at which the workers find each other. A job has *explicit
groups* if it is given `--replica-groups N` or `--replica-group-id`. The groups of
`--replica-groups auto` are not explicit.
"""

import enum
from collections.abc import Callable
from dataclasses import dataclass, field, replace

from everstep.core.types import host_and_port, joined
from everstep.errors import ConfigError
from everstep.launcher.config.machine import Machine
from everstep.launcher.config.option_kinds import AUTO
from everstep.launcher.config.options import ParsedOptions
from everstep.settings import addresses
from everstep.settings.hosts import is_ipv6, is_loopback, lighthouse_url
from everstep.settings.spelling import FLAG, unquoted

# With the static backend the given port belongs to the workers' store, as under torchrun. The
# lighthouse listens PORT_DISTANCE below it: on 19500 for 29500. If the given port is at most
# LOW_PORT_MAX, the lighthouse listens above it instead: on 22345 for 12345.
PORT_DISTANCE = 10_000
LOW_PORT_MAX = 20_000
DEFAULT_PORTS = {"static": 29500, "c10d": 29400, "everstep": 29520}
# With fewer nodes, no majority is left when one has died.
FAILOVER_NODES_MIN = 3


class Failover(enum.Enum):
    """Says whether another agent takes the lighthouse over when its node is lost."""

    OFF = enum.auto()
    ON = enum.auto()
    # The job begins without replica groups. It gets failover if it restarts as replica groups.
    WITH_GROUPS = enum.auto()


@dataclass(frozen=True, kw_only=True)
class Endpoints:
    """Says where the lighthouse and the workers' store are, and whether this node hosts them."""

    # The URL to connect to. None stands for this agent's own lighthouse, wherever that listens.
    lighthouse: str | None = None
    # Whether this node runs a lighthouse in its agent, at `lighthouse_bind` and `lighthouse_port`.
    hosts_lighthouse: bool = False
    # If True and the port is taken already, this agent connects to `lighthouse` instead of hosting.
    # This is for a host that is chosen by its machine's address: several agents may run there.
    hosts_only_if_free: bool = False
    # Where a lighthouse in an agent listens. All nodes have these values, not only its host. The
    # port is 0 if a lone node takes any free port, or if the lighthouse runs outside of the agents.
    lighthouse_bind: str = "127.0.0.1"
    lighthouse_port: int = 0
    # The address of the workers' TCPStore. With None, each rendezvous round takes a new free port.
    store: tuple[str, int] | None = None
    # No other node can ever join.
    is_alone: bool = False
    # Each HOST:PORT that the command line gives for a lighthouse that runs in an agent.
    given: tuple[str, ...] = ()
    # The `given` addresses on which this agent may listen. The others belong to other nodes.
    own: tuple[str, ...] = ()
    failover: Failover = Failover.OFF
    # A function that lists this machine's addresses to which other nodes have connected so far.
    # The default returns []. `Access.endpoints` (failover.py) supplies the real function.
    reached_at: Callable[[], list[str]] = field(default=list, compare=False, repr=False)

    @property
    def is_lighthouse_in_an_agent(self) -> bool:
        """Whether the lighthouse runs in one of the job's agents: this one or another."""
        return self.hosts_lighthouse or self.has_agreed_port

    @property
    def has_agreed_port(self) -> bool:
        """Whether the lighthouse runs in an agent, at a port that all nodes know in advance."""
        return self.lighthouse_port != 0


ALONE = Endpoints(hosts_lighthouse=True, is_alone=True)


def where_to_meet(options: ParsedOptions, node_rank: int | None, machine: Machine) -> Endpoints:
    """Return where this node meets the others.

    Raises ConfigError if the options contradict each other, or name no place.
    """
    if options.failover and options.no_failover and _have_equal_precedence(options):
        raise ConfigError(
            f"{options.named('failover')} and {options.named('no_failover')} conflict; specify "
            "only one"
        )
    first, *others = _rdzv_endpoints(options)
    endpoints = _endpoints_at(options, first, node_rank, machine)
    # The rest of this function is about failover. Failover does not apply to a lone node, or to a
    # lighthouse that runs outside of the agents.
    if not endpoints.has_agreed_port or endpoints.is_alone:
        if others:
            raise ConfigError(
                f"{options.named('rdzv_endpoint')} names several nodes, and this job has only "
                "one: pass --nnodes, or one address"
            )
        return endpoints
    assert endpoints.lighthouse is not None
    given = (endpoints.lighthouse.removeprefix("http://"), *others)
    # `--rdzv-conf is_host=0` forbids this node to listen on any of the endpoints.
    may_host = FLAG.parse(options.rdzv_conf.get("is_host") or "1", "--rdzv-conf is_host")
    own_endpoints = [given[0]] if endpoints.hosts_lighthouse else []
    if may_host:
        own_endpoints += [other for other in others if machine.is_here(host_and_port(other)[0])]
    return replace(
        endpoints,
        given=given,
        own=tuple(own_endpoints),
        failover=_failover(options, has_several_endpoints=bool(others)),
    )


def _have_equal_precedence(options: ParsedOptions) -> bool:
    """Return whether --failover and --no-failover are both on the command line, or neither is.

    If only one of them is on the command line, that one wins.
    """
    return options.is_on_command_line("failover") == options.is_on_command_line("no_failover")


def _failover(options: ParsedOptions, *, has_several_endpoints: bool) -> Failover:
    """Return what the options say about failover, or else the default for this kind of job."""
    # Both options can be on at once: one on the command line, and the other from elsewhere, such as
    # the environment. Then the one on the command line wins.
    if options.failover and (not options.no_failover or options.is_on_command_line("failover")):
        return Failover.ON
    # The user turns failover off with `--no-failover`, or by giving the option `failover` a false
    # value, as in EVERSTEP_FAILOVER=0.
    if options.no_failover or options.is_given("failover"):
        if has_several_endpoints:
            raise ConfigError(
                f"{options.named('rdzv_endpoint')} names several nodes, which needs failover: "
                "give one address, or enable failover"
            )
        if options.discovery_dir:
            raise ConfigError(
                f"{options.named('discovery_dir')} needs failover: omit it, or enable failover"
            )
        return Failover.OFF
    # The user has made no choice, so the default depends on the kind of job.
    if has_several_endpoints:
        return Failover.ON
    if options.has_explicit_groups:
        return Failover.ON if options.discovery_dir else Failover.OFF
    if options.max_nodes < FAILOVER_NODES_MIN and not options.discovery_dir:
        return Failover.OFF
    # The job has either automatic replica groups, or no replica groups at all.
    return Failover.ON if options.replica_groups == AUTO else Failover.WITH_GROUPS


def _rdzv_endpoints(options: ParsedOptions) -> list[str]:
    """Return each HOST:PORT of an `--rdzv-endpoint` that names several nodes.

    Any other value, even "", is returned unparsed, as the list's only entry.
    """
    text = options.rdzv_endpoint
    if "," not in text or "://" in text or options.lighthouse:
        return [text]
    name = options.named("rdzv_endpoint")
    if options.rdzv_backend not in ("c10d", "everstep"):
        raise ConfigError(f"{name} names several nodes: pass --rdzv-backend c10d too")
    entries = [unquoted(entry) for entry in text.removesuffix(",").split(",")]
    if any(entry.isdecimal() for entry in entries):
        raise ConfigError(f"{name}={text}: write a host before each port")
    parsed = [addresses.ADDRESS.parse(entry, name) for entry in entries]
    # A host without a port gets the last port in the list. In `node0,node1:1234`, both get 1234.
    ports = [address.port for address in parsed if address.port is not None]
    default_port = ports[-1] if ports else DEFAULT_PORTS[options.rdzv_backend]
    if 0 in ports:
        raise ConfigError("port 0 is for a single node; give the port that all nodes use")
    are_loopback = [is_loopback(address.host) for address in parsed]
    if any(are_loopback) and not all(are_loopback):
        raise ConfigError(
            f"{name}={text} names this machine by a loopback address, which other nodes cannot "
            "reach: use its network hostname"
        )
    hosts = [
        "127.0.0.1" if address.host == "localhost" else address.host.lower() for address in parsed
    ]
    endpoints = [
        joined((host, address.port or default_port))
        for host, address in zip(hosts, parsed, strict=True)
    ]
    return list(dict.fromkeys(endpoints))


def _endpoints_at(
    options: ParsedOptions, endpoint: str, node_rank: int | None, machine: Machine
) -> Endpoints:
    """Return the Endpoints, except for `failover`, `given` and `own`.

    `endpoint` is the first address in `--rdzv-endpoint`, or "" if there is none.
    """
    backend = options.rdzv_backend
    nodes_max = options.max_nodes
    if backend not in DEFAULT_PORTS:
        raise ConfigError(
            f"{options.named('rdzv_backend')}={backend} is not supported; use one of "
            f"{', '.join(DEFAULT_PORTS)}, or run `everstep lighthouse` and pass --lighthouse "
            "HOST:PORT"
        )
    is_static = backend == "static"
    if options.lighthouse:
        return _at_given_lighthouse(options, endpoint, node_rank)
    has_address = bool(endpoint) or options.is_given("master_port")
    if options.standalone or (is_static and nodes_max == 1 and not has_address):
        if nodes_max > 1:
            raise ConfigError(
                f"{options.named('standalone')} means one node, but {options.named('nnodes')} "
                f"asks for {nodes_max}; remove one of them"
            )
        return ALONE
    if endpoint.lower().startswith(("http://", "https://")):
        return Endpoints(lighthouse=lighthouse_url(endpoint, options.named("rdzv_endpoint")))
    if not is_static and not endpoint and nodes_max > 1:
        raise ConfigError(
            f"--rdzv-backend={backend} needs --rdzv-endpoint=HOST:PORT, the same on every node"
        )
    host, port = _address(options, endpoint)
    if is_static:
        return _static_endpoints(options, node_rank, machine, host, port)
    # As under torchrun, `--rdzv-conf is_host=...` says whether this node is the host. Without it,
    # this node is the host if the endpoint names its machine.
    if is_host_text := options.rdzv_conf.get("is_host"):
        is_host = FLAG.parse(is_host_text, "--rdzv-conf is_host")
        return _at_an_agent(options, host, port, is_host=is_host, only_if_free=False)
    return _at_an_agent(options, host, port, is_host=machine.is_here(host), only_if_free=True)


def _at_given_lighthouse(options: ParsedOptions, endpoint: str, node_rank: int | None) -> Endpoints:
    """Return the endpoints at the lighthouse that `--lighthouse` names."""
    backend = options.rdzv_backend
    assert options.lighthouse is not None
    endpoints = Endpoints(
        lighthouse=lighthouse_url(options.lighthouse, options.named("lighthouse"))
    )
    if backend == "everstep" and endpoint and lighthouse_url(endpoint) != endpoints.lighthouse:
        raise ConfigError(
            f"{options.named('lighthouse')} and --rdzv-endpoint both specify a lighthouse; "
            "specify only one"
        )
    # A script without replica groups may expect the workers' store at `--master-port`, as under
    # torchrun. So if that option is given with the static backend, node 0 opens the store on that
    # port. With several nodes this also needs `--master-addr`, whose default is a loopback address.
    is_only_node = options.max_nodes == 1
    can_host_store = is_only_node or (node_rank == 0 and options.is_given("master_addr"))
    has_store_port = backend == "static" and options.is_given("master_port")
    if can_host_store and has_store_port and not options.has_explicit_groups:
        return replace(endpoints, store=_address(options, endpoint=""))
    return endpoints


def _static_endpoints(
    options: ParsedOptions, node_rank: int | None, machine: Machine, host: str, port: int
) -> Endpoints:
    """Return the endpoints of the static backend. `port` is the port of the workers' store."""
    is_one_node = options.max_nodes == 1
    if is_one_node and not options.has_explicit_groups:
        return replace(ALONE, store=(host, port))
    is_host = machine.is_here(host) if node_rank is None else node_rank == 0
    lighthouse_port = port - PORT_DISTANCE if port > LOW_PORT_MAX else port + PORT_DISTANCE
    endpoints = _at_an_agent(
        options, host, lighthouse_port, is_host=is_host, only_if_free=node_rank is None
    )
    return replace(
        endpoints,
        is_alone=is_host and is_one_node and is_loopback(host),
        # Each replica group needs a store of its own, so groups cannot use the one given port.
        store=(host, port) if is_host and not options.has_explicit_groups else None,
    )


def _at_an_agent(
    options: ParsedOptions, host: str, port: int, *, is_host: bool, only_if_free: bool
) -> Endpoints:
    """Return the Endpoints for a lighthouse that runs in one of the job's agents."""
    is_alone = is_host and options.max_nodes == 1 and not options.has_explicit_groups
    if port == 0 and is_alone:
        return ALONE
    if port == 0:
        raise ConfigError("port 0 is for a single node; give the port that all nodes use")
    # A single-node job without replica groups needs no port that is open to the network.
    if is_alone or host == "localhost":
        host = "127.0.0.1"
    return Endpoints(
        lighthouse=lighthouse_url(joined((host, port))),
        hosts_lighthouse=is_host,
        hosts_only_if_free=is_host and only_if_free,
        lighthouse_bind=_address_to_bind(host),
        lighthouse_port=port,
        is_alone=is_alone,
    )


def _address_to_bind(host: str) -> str:
    """Return `host` if it is loopback, and otherwise the wildcard address (all interfaces)."""
    if is_loopback(host):
        return host
    return "::" if is_ipv6(host) else "0.0.0.0"


def _address(options: ParsedOptions, endpoint: str) -> tuple[str, int]:
    """Return the host and port of `endpoint`.

    If `endpoint` is empty, the static backend uses `--master-addr` and `--master-port`, and any
    other backend uses localhost.
    """
    default_port = DEFAULT_PORTS[options.rdzv_backend]
    if endpoint:
        host, port = addresses.ADDRESS.parse(endpoint, options.named("rdzv_endpoint"))
    elif options.rdzv_backend == "static":
        host = addresses.HOST.parse(options.master_addr, options.named("master_addr"))
        port = options.master_port
    else:
        host = "localhost"
        port = None
    return host, default_port if port is None else port
