"""Finds this machine's addresses: those of its interfaces, and the one that leads to a host.

Workers and agents choose among them the address at which their peers connect.
"""

import contextlib
import ipaddress
import socket
from typing import Any

import psutil

# A route is found by connecting a UDP socket. Any port will do, since nothing is sent.
PROBE_PORT = 9


def interface_by_address() -> dict[str, str]:
    """Map each usable address to its interface's name, in the kernel's order, which has IPv4 first.

    Raise OSError if the system does not tell.
    """
    running = {name for name, status in psutil.net_if_stats().items() if status.isup}
    interfaces = psutil.net_if_addrs()
    found: dict[str, str] = {}
    for family in (socket.AF_INET, socket.AF_INET6):
        for name, entries in interfaces.items():
            # A second address of an interface may have a label, such as "eth0:1".
            is_running = name.partition(":")[0] in running
            for address in (
                ipaddress.ip_address(it.address) for it in entries if it.family == family
            ):
                # A peer can use such an address only together with the name of its own interface.
                needs_scope = family == socket.AF_INET6 and address.is_link_local
                if is_running and not needs_scope:
                    found.setdefault(str(address), name)
    return found


def route_to(address: tuple[str, int], family: socket.AddressFamily = socket.AF_UNSPEC) -> str:
    """Return the numeric local address from which this host reaches `address`. Nothing is sent.

    Raise OSError if the name is unknown, or if there is no route.
    """
    family, _, _, _, target = socket.getaddrinfo(*address, family, socket.SOCK_DGRAM)[0]
    # A dual-stack socket reports an IPv4 address in IPv6 form.
    return _source_address(family, target).removeprefix("::ffff:")


def has_local_address(host: str) -> bool:
    """Return whether `host` resolves to an address of this machine. Raise OSError if unknown."""
    for family, _, _, _, target in socket.getaddrinfo(host, PROBE_PORT, type=socket.SOCK_DGRAM):
        with contextlib.suppress(OSError):
            # Only the route to an own address has that same address as its source.
            if _source_address(family, target) == target[0]:
                return True
    return False


def _source_address(family: socket.AddressFamily, target: Any) -> str:
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(target)
        return str(probe.getsockname()[0])
