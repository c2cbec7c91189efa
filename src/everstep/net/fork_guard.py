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
import stat
from collections.abc import Callable, Iterable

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
    for fd in guarded_fds | _sharing_a_socket_with(guarded_fds):
        if fd not in _devnull_fds:
            with contextlib.suppress(OSError):
                os.dup2(_devnull_fds[0], fd, inheritable=False)


def _sharing_a_socket_with(fds: set[int]) -> set[int]:
    """Return all descriptors of this process that refer to the same socket as one of `fds`.

    Suppose a thread of the parent has duplicated a socket's descriptor to inspect it, just as
    another thread forks. The child inherits that duplicate, which no guard lists, and it would keep
    the socket open. It is found by its inode, which all descriptors of a socket share.
    """
    inodes = {inode for fd in fds if (inode := _socket_inode(fd)) is not None}
    if not inodes:
        return set()
    try:
        open_fds = [int(name) for name in os.listdir("/proc/self/fd")]
    except OSError:
        # There is no /proc, or no descriptor is left to list it with.
        return set()
    return {fd for fd in open_fds if _socket_inode(fd) in inodes}


def _socket_inode(fd: int) -> int | None:
    try:
        status = os.fstat(fd)
    except (OSError, OverflowError):
        return None
    return status.st_ino if stat.S_ISSOCK(status.st_mode) else None


os.register_at_fork(after_in_child=_replace_in_child)
