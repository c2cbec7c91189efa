"""Finds the addresses at which other processes can reach this host.

A MemberRuntime opens its servers there (runtime.py, group_runtime.py).
"""

import dataclasses

from everstep.core.types import joined
from everstep.errors import ConfigError
from everstep.logs import JobLog
from everstep.net.interfaces import interface_by_address, route_to
from everstep.settings.config import ManagerSettings
from everstep.settings.hosts import first_address
from everstep.settings.networks import GLOO_INTERFACE, NCCL_INTERFACE, Network, Networks


@dataclasses.dataclass(frozen=True)
class OwnAddresses:
    # The stores, the votes and Gloo listen here, and so does a group's leader for its followers.
    collectives: str
    # The live state is served here.
    state: str


def choose_addresses(settings: ManagerSettings, host: str | None, log: JobLog) -> OwnAddresses:
    """Choose where this process listens, and log that. `host` wins over the environment."""
    try:
        interfaces = interface_by_address()
    except OSError as error:
        log.info("the network interfaces cannot be listed: %s", error)
        interfaces = {}
    networks = Networks(interfaces, settings.network_environment, has_token=bool(settings.token))
    is_on_gpu = settings.backend == "nccl"
    if host:
        collectives = state = networks.at(host, "by the Manager's `host`")
    else:
        collectives = networks.chosen_by(GLOO_INTERFACE, _default_network(settings, networks))
        state = networks.chosen_by(NCCL_INTERFACE, collectives) if is_on_gpu else collectives
    if settings.group.rank == 0:
        for warning in sorted({collectives.warning, state.warning} - {""}):
            log.warning("%s", warning)
    if is_on_gpu:
        log.info("votes use %s, and the state uses %s", collectives, state)
    else:
        log.info("gradients, votes and the state use %s", collectives)
    return OwnAddresses(collectives.address, state.address)


def _default_network(settings: ManagerSettings, networks: Networks) -> Network:
    if settings.lighthouse is not None:
        return networks.at(address_towards(settings.lighthouse), "the route to the lighthouse")
    # Without a lighthouse, only the group's own ranks have to reach this process.
    if settings.group.store is not None:
        address = address_towards(f"http://{joined(settings.group.store)}")
        return networks.at(address, "the route to the group's store")
    return networks.at("127.0.0.1", "there is no lighthouse")


def address_towards(lighthouse: str) -> str:
    """Return the local address that routes to the lighthouse.

    If `lighthouse` lists several URLs, the first is used.
    """
    host, port = first_address(lighthouse)
    try:
        return route_to((host, port))
    except OSError as error:
        raise ConfigError(
            f"the lighthouse's host {host!r} is unknown or unreachable: {error}"
        ) from error
