"""Chooses among a machine's networks by GLOO_SOCKET_IFNAME and NCCL_SOCKET_IFNAME.

Everstep's own transfers between nodes follow these variables too. Each has the syntax that its
library gives it. A variable that names no usable interface is not an error, since it may be meant
for the script's own process groups only. The default network is then returned with a warning.
"""

import dataclasses
from collections.abc import Mapping

from everstep.settings.hosts import is_loopback

GLOO_INTERFACE = "GLOO_SOCKET_IFNAME"
NCCL_INTERFACE = "NCCL_SOCKET_IFNAME"
_NCCL_FAMILY = "NCCL_SOCKET_FAMILY"
NETWORK_VARIABLES = (GLOO_INTERFACE, NCCL_INTERFACE, _NCCL_FAMILY)


@dataclasses.dataclass(frozen=True)
class Network:
    """A local address at which a process listens, and the reason for that choice."""

    address: str
    # This is empty if the interface is not known, as for a host name.
    interface: str
    reason: str
    warning: str = ""

    def __str__(self) -> str:
        if not self.interface:
            return f"{self.address} ({self.reason})"
        return f"{self.interface} ({self.address}, {self.reason})"


@dataclasses.dataclass(frozen=True)
class Networks:
    """A machine's networks, and what the environment says about them."""

    # Maps each address to the name of its interface, in the kernel's order.
    interfaces: Mapping[str, str]
    environ: Mapping[str, str]
    has_token: bool

    def at(self, address: str, reason: str) -> Network:
        return Network(address, self.interfaces.get(address, ""), reason)

    def chosen_by(self, variable: str, default: Network) -> Network:
        """Return the network that GLOO_INTERFACE or NCCL_INTERFACE names, or else `default`."""
        value = self.environ.get(variable, "").strip()
        is_on_one_host = is_loopback(default.address)
        # A job without a token runs on one host, and must not open its ports to a network.
        if not value or (is_on_one_host and not self.has_token):
            return default
        named = (
            self._named_for_gloo(value)
            if variable == GLOO_INTERFACE
            else self._named_for_nccl(value)
        )
        usable = [address for address in named if is_on_one_host or not is_loopback(address)]
        if not usable:
            names = ", ".join(dict.fromkeys(self.interfaces.values())) or "none that can be listed"
            warning = (
                f"{variable}={value} names no interface that is up and that other machines can "
                f"reach, so Everstep uses {default}. This machine has: {names}"
            )
            return dataclasses.replace(default, warning=warning)
        # An interface may have several addresses. The default one is known to work.
        is_default = default.address in usable and self.interfaces[usable[0]] == default.interface
        return self.at(default.address if is_default else usable[0], f"by {variable}")

    def _named_for_gloo(self, value: str) -> list[str]:
        """Return the addresses for a list of whole names, in the order of that list."""
        return [
            address
            for wanted in value.split(",")
            for address, name in self.interfaces.items()
            if name == wanted.strip()
        ]

    def _named_for_nccl(self, value: str) -> list[str]:
        """Return the addresses for a list of prefixes, in the kernel's order.

        `^` before the list excludes what it names. `=`, after any `^`, asks for whole names.
        """
        is_exclusion = value.startswith("^")
        value = value.removeprefix("^")
        is_exact = value.startswith("=")
        # NCCL allows a port behind each name.
        entries = (entry.partition(":")[0] for entry in value.removeprefix("=").split(","))
        listed = tuple(filter(None, entries))
        wants_ipv6 = {"AF_INET": False, "AF_INET6": True}.get(self.environ.get(_NCCL_FAMILY, ""))
        addresses = []
        for address, name in self.interfaces.items():
            is_listed = name in listed if is_exact else name.startswith(listed)
            has_right_family = wants_ipv6 is None or wants_ipv6 == (":" in address)
            if is_listed != is_exclusion and has_right_family:
                addresses.append(address)
        return addresses
