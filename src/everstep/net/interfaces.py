"""Finds this machine's addresses: those of its interfaces, and the one that leads to a host.

Workers and agents choose among them the address at which their peers connect. Python's standard
library has the interfaces' names, but not their addresses. psutil has both, but sees only
IFF_RUNNING, which a new container's interface gets up to a second after its carrier.
"""

import contextlib
import ctypes
import ipaddress
import os
import socket
from typing import Any

# A route is found by connecting a UDP socket. Any port will do, since nothing is sent.
PROBE_PORT = 9
# These flags come from linux/if.h. With either, the interface is up and has a carrier.
_IFF_RUNNING = 0x40
_IFF_LOWER_UP = 0x10000
# Where the address lies in `struct sockaddr_in` and `struct sockaddr_in6`, and its length.
_OFFSET_AND_LENGTH: dict[int, tuple[int, int]] = {socket.AF_INET: (4, 4), socket.AF_INET6: (8, 16)}


class _Entry(ctypes.Structure):
    """This is the beginning of `struct ifaddrs`, an entry of a linked list."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("sockaddr", ctypes.c_void_p),
    )


def interface_by_address() -> dict[str, str]:
    """Map each usable address to its interface's name, in the kernel's order, which has IPv4 first.

    Raise OSError if the system does not tell.
    """
    libc = ctypes.CDLL(None, use_errno=True)
    first = ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(first)) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    found: dict[str, str] = {}
    try:
        pointer = first.value
        while pointer:
            entry = _Entry.from_address(pointer)
            if address := _usable_address(entry):
                found.setdefault(address, os.fsdecode(entry.name))
            pointer = entry.next
    finally:
        libc.freeifaddrs(first)
    return found


def _usable_address(entry: _Entry) -> str | None:
    if not entry.sockaddr or not entry.flags & (_IFF_RUNNING | _IFF_LOWER_UP):
        return None
    family = ctypes.c_ushort.from_address(entry.sockaddr).value
    if family not in _OFFSET_AND_LENGTH:
        return None
    offset, length = _OFFSET_AND_LENGTH[family]
    address = ipaddress.ip_address(ctypes.string_at(entry.sockaddr + offset, length))
    # A peer can use such an address only together with the name of an interface of its own.
    needs_scope = family == socket.AF_INET6 and address.is_link_local
    return None if needs_scope else str(address)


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
