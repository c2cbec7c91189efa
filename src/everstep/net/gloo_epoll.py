"""Finds Gloo's sockets through this process's epolls, and stops Gloo from polling them (Linux).

Each Gloo device has a thread that waits for its sockets in an epoll. torch gives no access to that
epoll, but /proc lists the sockets that are registered in it.
"""

import contextlib
import ctypes
import os
import select
from collections.abc import Iterable, Iterator

import msgspec

from everstep.net.sockets import OpenSocket

_EPOLL_CTL_MOD = 3  # linux/eventpoll.h
_GLOO_EVENTS = select.EPOLLIN | select.EPOLLERR | select.EPOLLHUP
_libc = ctypes.CDLL(None, use_errno=True)


class _Event(ctypes.Structure):
    """This is `struct epoll_event` of linux/eventpoll.h, which is packed on x86-64 alone."""

    _pack_ = 1 if os.uname().machine == "x86_64" else 0
    # ctypes warns of a packed structure that does not name this layout.
    _layout_ = "ms"
    _fields_ = (("events", ctypes.c_uint32), ("data", ctypes.c_uint64))


class _Entry(msgspec.Struct, frozen=True):
    """One socket that an epoll waits for."""

    epoll_fd: int
    opened: OpenSocket
    events: int
    # The user data that the epoll's owner registered with the socket. It must be preserved.
    data: int


def stop_polling(sockets: Iterable[OpenSocket]) -> None:
    """Stop every epoll of this process from reporting these sockets.

    Otherwise Gloo's thread would spin on a connection that it no longer reads, because an epoll
    reports a readable socket at every call. Each socket is still reported one last time, when it is
    closed or reset.

    Each socket stays registered, with an empty event mask. Gloo unregisters it later, and would end
    the process if that failed.
    """
    to_mute = set(sockets)
    for entry in tuple(_entries()):
        if entry.opened in to_mute:
            _mute(entry)


def stop_polling_device(listener: OpenSocket) -> None:
    """Do as `stop_polling` for all that the Gloo device with this listener waits for."""
    # The listener comes first, so that no new connection takes the descriptor of a listed one.
    stop_polling([listener])
    entries = tuple(_entries())
    epolls = {entry.epoll_fd for entry in entries if entry.opened == listener}
    for entry in entries:
        # A connection that is still being made is reported only once anyway. It must be left
        # alone, since Gloo is about to replace its user data.
        if entry.epoll_fd in epolls and not entry.events & select.EPOLLONESHOT:
            _mute(entry)


def _mute(entry: _Entry) -> None:
    # An epoll reports errors and hang-ups even with an empty mask. EPOLLONESHOT makes it do so only
    # once.
    event = _Event(select.EPOLLONESHOT, entry.data)
    # This fails if the owner has removed the entry meanwhile. Then there is nothing to do.
    _libc.epoll_ctl(entry.epoll_fd, _EPOLL_CTL_MOD, entry.opened.fd, ctypes.byref(event))


def watched_by_gloo() -> list[OpenSocket]:
    """Return the listeners and connections of every Gloo group in this process, ours or not.

    Gloo's entries in an epoll are recognised by two signs. They wait for exactly _GLOO_EVENTS. And
    their user data is a pointer (Gloo's loop.cc), whereas libuv and Python use the descriptor.
    """
    return [
        entry.opened
        for entry in _entries()
        if entry.events == _GLOO_EVENTS and entry.data != entry.opened.fd
    ]


def _entries() -> Iterator[_Entry]:
    """Yield what each epoll of this process waits for."""
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # closed since it was listed
            if os.readlink(f"/proc/self/fd/{name}") != "anon_inode:[eventpoll]":
                continue
            with open(f"/proc/self/fdinfo/{name}") as info:
                lines = [line for line in info if line.startswith("tfd:")]
            for line in lines:
                yield _parse_entry(int(name), line)


def _parse_entry(epoll_fd: int, line: str) -> _Entry:
    """Parse a line of /proc such as `tfd: 12 events: 19 data: 5639 pos:0 ino:723d4e sdev:9`."""
    words = line.replace(":", " ").split()
    fields = dict(zip(words[::2], words[1::2], strict=False))
    opened = OpenSocket(fd=int(fields["tfd"]), inode=int(fields["ino"], 16))
    return _Entry(epoll_fd, opened, events=int(fields["events"], 16), data=int(fields["data"], 16))
