"""Works out where an agent listens under failover, and by which address the others reach it.

Every agent listens on a port, its proxy. Suppose that the job has `--rdzv-endpoint node0:29400`.
Then there are three cases:

- An agent on node0 takes port 29400, and so *serves* the endpoint. The others look for it there.
- An agent on another machine takes port 29400 too, or any free port if that one is in use.
- A further agent on node0 takes any free port, and leaves 29400 to the one that serves it.
"""

import dataclasses
import socket
from collections.abc import Iterable

from everstep.core.types import host_and_port, joined
from everstep.errors import ConfigError
from everstep.launcher.config.machine import is_this_host
from everstep.launcher.config.settings import JobSettings
from everstep.lighthouse.listener import BACKLOG
from everstep.net.interfaces import PROBE_PORT, route_to
from everstep.settings.hosts import is_loopback

ANY_PORT = 0


@dataclasses.dataclass(frozen=True)
class Port:
    """A socket that listens, and the endpoint that it serves, if any."""

    listener: socket.socket
    endpoint: str | None

    @property
    def number(self) -> int:
        return int(self.listener.getsockname()[1])


def open_port(settings: JobSettings) -> Port:
    """Listen for the job's other nodes. Raises ConfigError."""
    endpoints = settings.endpoints
    bind = endpoints.lighthouse_bind
    # First try the endpoints that name this machine, and that this agent may serve.
    for endpoint in endpoints.own:
        host, number = host_and_port(endpoint)
        # `bind` is either the wildcard address, or a loopback address. In the second case listen
        # on the endpoint's host, which may be another loopback address, such as 127.0.0.2.
        listen_on = host if is_loopback(bind) else bind
        try:
            return Port(_listener(listen_on, number), endpoint)
        except OSError as error:
            # This is an error only if this node must host the lighthouse.
            if endpoints.hosts_lighthouse and not endpoints.hosts_only_if_free:
                raise _cannot_listen(bind, number, error) from error
    hosts = [_host_of(endpoint) for endpoint in endpoints.given]
    # On an endpoint's machine, leave the usual port to the agent that serves the endpoint.
    if not any(map(is_this_host, hosts)):
        try:
            return Port(_listener(bind, endpoints.lighthouse_port), endpoint=None)
        except OSError:
            # Another job uses that port here. Any port will do, since the agent announces its port.
            pass
    try:
        return Port(_listener(bind, ANY_PORT), endpoint=None)
    except OSError as error:
        raise _cannot_listen(bind, ANY_PORT, error) from error


def own_address(settings: JobSettings, port: Port, others: Iterable[str]) -> str | None:
    """Return the host:port at which other agents reach this one, or None if it is not known yet.

    `others` are addresses at which other agents may be. This agent's host is the local address from
    which this machine would reach them. Workers choose their address in the same way.
    """
    bound = str(port.listener.getsockname()[0])
    if is_loopback(bound):
        return joined((bound, port.number))
    local_addresses = (
        _local_address_towards(_host_of(address), port.listener.family) for address in others
    )
    # `--local-addr` takes precedence. Otherwise the first route that is found decides.
    host = settings.options.local_addr or next(filter(None, local_addresses), None)
    if host is not None:
        return joined((host, port.number))
    # No route was found, or only over loopback: on Debian and Ubuntu a machine resolves its own
    # name to a loopback address. Other machines resolve it correctly. So if an endpoint names this
    # machine, use that name.
    if port.endpoint:
        return joined((_host_of(port.endpoint), port.number))
    for endpoint in settings.endpoints.given:
        if is_this_host(_host_of(endpoint)):
            return joined((_host_of(endpoint), port.number))
    return None


def _host_of(address: str) -> str:
    host, _ = host_and_port(address)
    return host


def _local_address_towards(host: str, family: socket.AddressFamily) -> str | None:
    """Return the local address that routes to `host`, or None if there is none or it is loopback.

    No packet is sent.
    """
    try:
        local_address = route_to((host, PROBE_PORT), family)
    except OSError, UnicodeError:
        return None
    return None if is_loopback(local_address) else local_address


def _listener(host: str, port: int) -> socket.socket:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, port), family=family, backlog=BACKLOG)
    listener.setblocking(False)
    return listener


def _cannot_listen(bind: str, port: int, error: OSError) -> ConfigError:
    # Python appends the address to the error, and our message has it already.
    why = str(error.strerror).partition(" (while")[0].lower()
    return ConfigError(
        f"cannot listen on {bind} port {port} ({why}): use a different --master-port or "
        "--rdzv-endpoint"
    )
