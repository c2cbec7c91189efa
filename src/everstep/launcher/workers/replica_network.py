"""Chooses the network over which nodes exchange the replicas of in-memory checkpoints."""

import logging

from everstep.launcher.config.machine import cuda_devices, torch_accelerator
from everstep.launcher.config.settings import JobSettings
from everstep.net.interfaces import interface_by_address
from everstep.settings.hosts import is_loopback
from everstep.settings.networks import GLOO_INTERFACE, NCCL_INTERFACE, Network, Networks

log = logging.getLogger("everstep.launcher")


def choose_replica_network(settings: JobSettings, agent_address: str) -> Network:
    """Return the network that the variables of NCCL or Gloo name, or else the agent's. Log it."""
    try:
        interfaces = interface_by_address()
    except OSError as error:
        log.info("the network interfaces cannot be listed: %s", error)
        interfaces = {}
    networks = Networks(interfaces, settings.environment, has_token=bool(settings.token))
    default = networks.at(agent_address, "the agent's address")
    if is_loopback(agent_address):
        return default
    chosen = networks.chosen_by(GLOO_INTERFACE, default)
    accelerator = torch_accelerator()
    if accelerator == "hip" or (accelerator == "cuda" and cuda_devices(settings.environment)):
        chosen = networks.chosen_by(NCCL_INTERFACE, chosen)
    if chosen.warning:
        log.warning("%s", chosen.warning)
    else:
        log.info("the replicas of in-memory checkpoints use %s", chosen)
    return chosen
