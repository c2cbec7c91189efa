"""Tells people which network the workers of this node's replica groups will use.

Each worker chooses for itself, by the same rules (replica_groups/engine/member/own_address.py). But its log line
shows only if the script has set up logging.
"""

import logging
from collections.abc import Mapping

from everstep.net.interfaces import interface_by_address, route_to
from everstep.settings.hosts import first_address, is_loopback
from everstep.settings.networks import GLOO_INTERFACE, NCCL_INTERFACE, Networks

log = logging.getLogger("everstep.launcher")


def log_network(lighthouse_url: str, environ: Mapping[str, str], *, has_token: bool) -> None:
    """Log the workers' network interface, unless the job stays on loopback."""
    try:
        networks = Networks(interface_by_address(), environ, has_token)
        default = networks.at(
            route_to(first_address(lighthouse_url)), "the route to the lighthouse"
        )
    except OSError as error:
        log.debug("the workers' network is not known yet: %s", error)
        return
    chosen = networks.chosen_by(GLOO_INTERFACE, default)
    if is_loopback(chosen.address):
        return
    on_gpus = networks.chosen_by(NCCL_INTERFACE, chosen)
    state = f"; on GPUs the state uses {on_gpus}" if on_gpus.address != chosen.address else ""
    log.info("replica groups use %s, unless the script gives `host`%s", chosen, state)
