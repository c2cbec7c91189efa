"""Finds out whether a request comes from a local process of the user who runs the lighthouse.

`everstep run` makes a token for its lighthouse to keep other users out. The user who started it may
read the status with curl without the token, since that user can read the token's file anyway.

The kernel lists the TCP sockets of this machine, each with its owner, in /proc/net/tcp. We look
there for the client's end of the connection.
"""

import ipaddress
import os
import sys
from pathlib import Path
from urllib.parse import urlsplit

from aiohttp import web

from everstep.lighthouse.listener import Connection
from everstep.settings.hosts import is_loopback

# This is how /proc/net/tcp writes the state of an open connection.
ESTABLISHED = "01"
# These are column numbers in that file. Columns 1 to 3 have a socket's own address, its peer's
# address and its state.
ADDRESSES_AND_STATE = slice(1, 4)
OWNER_UID = 7


def is_of_this_user(request: web.Request) -> bool:
    """Return whether the client's socket is on this machine, and belongs to this process's user."""
    # Another site's page could make this user's browser send the request, if the site's host name
    # resolves to this machine (DNS rebinding). The Host header then still names that site.
    if request.transport is None or not _names_loopback(request.headers.get("Host", "")):
        return False
    # If another agent relays the connection, the socket is that agent's, and the client is unknown.
    if isinstance(request.protocol, Connection) and request.protocol.is_relayed:
        return False
    client_address = request.transport.get_extra_info("peername")
    server_address = request.transport.get_extra_info("sockname")
    if not client_address:
        return False
    client_host, client_port, *_ = client_address
    if not is_loopback(client_host):
        return False
    try:
        table = Path("/proc/net/tcp6" if ":" in client_host else "/proc/net/tcp").read_text()
    except OSError:
        return False
    server_host, server_port, *_ = server_address
    client_socket = [
        _as_in_table(client_host, client_port),
        _as_in_table(server_host, server_port),
        ESTABLISHED,
    ]
    rows = (line.split() for line in table.splitlines())
    return any(
        row[ADDRESSES_AND_STATE] == client_socket and row[OWNER_UID] == str(os.getuid())
        for row in rows
    )


def _names_loopback(host: str) -> bool:
    try:
        return is_loopback(urlsplit(f"//{host}").hostname or "")
    except ValueError:
        return False


def _as_in_table(host: str, port: int) -> str:
    """Write an address as the kernel does: in hex, as four-byte words in the machine's order."""
    packed = ipaddress.ip_address(host).packed
    words = (int.from_bytes(packed[at : at + 4], sys.byteorder) for at in range(0, len(packed), 4))
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"
