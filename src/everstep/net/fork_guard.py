"""Makes a forked child release its parent's sockets, so that peers notice when the parent dies.

A DataLoader worker is a fork of the trainer. It inherits the sockets of the collectives, of the
stores and of the link to the lighthouse, and keeps them open after the trainer is SIGKILLed. Then
no FIN goes out, and every peer waits for a timeout.

So each owner of such descriptors registers a function that lists them, and the child replaces each
with /dev/null. The child must not close them: its copies of C++ objects still use those numbers,
and a closed descriptor's number would soon be reused for another file.
"""

import contextlib
import os
import socket
from collections.abc import Callable, Container, Iterable
from typing import NamedTuple

# These two have no lock, because a fork could copy a lock while it is held. Single operations on a
# dict are atomic under the GIL.
_guards: dict[object, Callable[[], Iterable[int]]] = {}
# This is empty until the first `guard` opens /dev/null. Only its first item is used.
_devnull_fds: list[int] = []


def guard(list_fds: Callable[[], Iterable[int]]) -> Callable[[], None]:
    """Make every child forked from now on replace the descriptors that `list_fds` returns.

    Return a function that removes the guard, and is safe to call more than once.

    `list_fds` runs in the child, right after the fork. Only the forking thread lives on there, so
    `list_fds` must take no lock and wait for nothing. The guard holds a reference to `list_fds`,
    which keeps a bound method's object alive.
    """
    if not _devnull_fds:
        # Open /dev/null in the parent, since a child may have no free descriptor left.
        _devnull_fds.append(os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC))
    key = object()
    _guards[key] = list_fds

    def unguard() -> None:
        _guards.pop(key, None)

    return unguard


def _replace_in_child() -> None:
    guarded_fds: set[int] = set()
    for list_fds in tuple(_guards.values()):
        # An exception in one `list_fds` must not leave the other owners' sockets open.
        with contextlib.suppress(Exception):
            guarded_fds.update(list_fds())
    for fd in guarded_fds | _belonging_to(guarded_fds):
        if fd not in _devnull_fds:
            with contextlib.suppress(OSError):
                os.dup2(_devnull_fds[0], fd, inheritable=False)


def _belonging_to(fds: set[int]) -> set[int]:
    """Return the duplicates of the sockets among `fds`, and the connections to their listeners.

    One thread may fork just as another has duplicated a socket, or has accepted a connection. No
    guard lists that descriptor yet, and it would keep the socket open. So the kernel is asked: a
    duplicate has its original's inode, and an accepted connection has its listener's address.
    """
    guarded = [found for fd in fds if (found := _inspect(fd)) is not None]
    if not guarded:
        return set()
    try:
        open_fds = {int(name) for name in os.listdir("/proc/self/fd")}
    except OSError:
        # There is no /proc, or no descriptor is left to list it with.
        return set()
    inodes = {each.inode for each in guarded}
    listening_at = {each.address for each in guarded if each.is_listening}
    return {
        fd
        for fd in open_fds - fds
        if (found := _inspect(fd)) and (found.inode in inodes or found.is_at_any(listening_at))
    }


class _Socket(NamedTuple):
    inode: int
    # The local host and port of a TCP socket.
    address: tuple[str, int] | None = None
    is_listening: bool = False

    def is_at_any(self, addresses: Container[object]) -> bool:
        """Return whether one of these listening addresses covers this socket's local address."""
        if self.address is None:
            return False
        host, port = self.address
        wildcard = "::" if ":" in host else "0.0.0.0"
        return self.address in addresses or (wildcard, port) in addresses


def _inspect(fd: int) -> _Socket | None:
    """Return a socket's inode and address, or None if the descriptor is not an open socket."""
    try:
        inode = os.fstat(fd).st_ino
        # Without SOCK_NONBLOCK, Python would apply `setdefaulttimeout()` to the parent's socket.
        sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=fd)
    except OSError, OverflowError:
        return None
    try:
        if sock.family not in (socket.AF_INET, socket.AF_INET6) or sock.proto != socket.IPPROTO_TCP:
            return _Socket(inode)
        is_listening = bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
        return _Socket(inode, sock.getsockname()[:2], is_listening)
    finally:
        sock.detach()


os.register_at_fork(after_in_child=_replace_in_child)
