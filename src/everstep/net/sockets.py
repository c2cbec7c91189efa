"""Finds this process's TCP sockets through /proc, and shuts down some of them. It needs Linux.

That is how a worker interrupts a Gloo collective or a wait for a TCPStore after a failure.

torch does not expose the descriptors of its sockets. So a socket is recognised by its two *ends*,
the local and the remote address. It is remembered by descriptor and inode, because the descriptor
alone may have been reused for another file.

To inspect a socket we `dup()` it, and close the duplicate at once. An open duplicate would delay
the FIN by which a peer learns that the connection has ended. Only `shut_down` wants that delay.
"""

import contextlib
import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterable, Iterator

import msgspec

from everstep.core.types import Address

# These numbers come from linux/tcp_states.h.
TCP_CLOSE = 7
TCP_CLOSE_WAIT = 8
# How many times at most `open_and_identify` opens its socket.
OPEN_TRIES_MAX = 20
# How many times at most, and at what interval, we poll for duplicates to be closed.
POLLS_MAX = 200
POLL_INTERVAL_S = 0.001
_KNOCK_TIMEOUT_S = 0.05


class OpenSocket(msgspec.Struct, frozen=True):
    """A socket's descriptor and inode. Together they name it for as long as it is open."""

    fd: int
    inode: int


class Ends(msgspec.Struct, frozen=True, kw_only=True):
    """The two ends of a TCP socket; `remote` is None while it is not connected."""

    local: Address
    remote: Address | None
    is_listening: bool


def open_sockets() -> set[OpenSocket]:
    """Return every socket that this process has open now."""
    return set(_each_socket())


def find_sockets(
    matches: Callable[[Ends], bool], among: Iterable[OpenSocket] | None = None
) -> list[OpenSocket]:
    """Return the TCP sockets whose ends match. Search `among`, or by default the whole process.

    This takes no lock, so a forked child may call it.
    """
    found = []
    for candidate in _each_socket() if among is None else among:
        ends = ends_of(candidate)
        if ends is not None and matches(ends):
            found.append(candidate)
    return found


def find_without_duplicates(
    matches: Callable[[Ends], bool], among: Iterable[OpenSocket]
) -> list[OpenSocket]:
    """Do as `find_sockets`, but ignore short-lived duplicates.

    Suppose another thread inspects a socket through a `dup()` at this instant. Then we find two
    descriptors with one inode. If the caller kept both, it would see one of them close a moment
    later, and think that a connection has ended. So we wait until only one of the two is open.
    """
    found = find_sockets(matches, among)
    for _ in range(POLLS_MAX):
        has_duplicates = len({opened.inode for opened in found}) < len(found)
        if not has_duplicates:
            break
        time.sleep(POLL_INTERVAL_S)
        found = [opened for opened in found if is_open(opened)]
    return found


def ends_of(opened: OpenSocket) -> Ends | None:
    """Return the socket's two ends, or None if it is gone or is not a TCP socket."""
    sock = _duplicate(opened)
    if sock is None:
        return None
    with sock:
        try:
            local = _to_address(sock.getsockname())
            is_listening = bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN))
        except OSError:
            return None
        try:
            remote = _to_address(sock.getpeername())
        except OSError:
            remote = None
        return Ends(local=local, remote=remote, is_listening=is_listening)


def is_open(opened: OpenSocket) -> bool:
    try:
        return os.fstat(opened.fd).st_ino == opened.inode
    except OSError:
        return False


def hang_up(sock: socket.socket | None) -> None:
    """Shut down both directions, so that whoever waits on the socket wakes. It may have ended."""
    if sock is not None:
        with contextlib.suppress(OSError):
            sock.shutdown(socket.SHUT_RDWR)


def shut_down(sockets: Iterable[OpenSocket], how: int = socket.SHUT_RD) -> list[socket.socket]:
    """Shut down each connected socket, so that whoever waits on it wakes at once.

    By default only the receiving side is shut down. Return duplicates of the sockets.

    The duplicates keep the connections open until the caller closes them, even if Gloo closes the
    originals. This matters because a peer may still be sending. On a closed connection that peer
    would get a reset, and its Gloo might then wait for the send until the operation's timeout.

    Listening sockets are left alone, because Gloo ends the process when its listener is shut down.
    """
    duplicates = []
    for opened in sockets:
        sock = _duplicate(opened)
        if sock is not None:
            try:
                sock.getpeername()  # raises unless the socket is connected
                sock.shutdown(how)
                duplicates.append(sock)
            except OSError:
                # The socket listens, or the peer has reset it.
                sock.close()
    return duplicates


def knock(listener: Address, ranks: Iterable[int]) -> None:
    """Wake Gloo by connecting to our own Gloo listener, posing as peers that will never connect.

    While Gloo waits for a peer to connect, there is no socket to shut down. Gloo recognises a peer
    by the first number that the peer sends, which is its rank. So for each of `ranks` we connect,
    send the rank and disconnect. Gloo concludes that this peer has died.
    """
    for rank in ranks:
        with contextlib.suppress(OSError):
            with socket.create_connection(listener, timeout=_KNOCK_TIMEOUT_S) as fake_peer:
                fake_peer.sendall(struct.pack("=q", rank))


def has_peer_disconnected(opened: OpenSocket) -> bool:
    """Return whether the far end has closed or reset the connection.

    This asks the kernel, since the socket's reader in this process may not have seen the EOF yet.
    """
    sock = _duplicate(opened)
    if sock is None:
        return True
    with sock:
        try:
            # The first byte of the kernel's `struct tcp_info` is the connection's state.
            state = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
        except OSError:
            return True
    return state in (TCP_CLOSE, TCP_CLOSE_WAIT)


def open_and_identify[ResultT](
    open_it: Callable[[], ResultT], matches: Callable[[Ends], bool]
) -> tuple[ResultT, OpenSocket]:
    """Call `open_it`, which opens a socket internally. Return its result and that socket.

    The socket is recognised by being new and passing `matches`. A lock keeps calls of this function
    apart, but other code may open a matching socket at the same instant. Then we cannot tell which
    is ours, and call `open_it` again. Raise OSError after OPEN_TRIES_MAX tries.
    """
    for _ in range(OPEN_TRIES_MAX):
        with _opening_lock:
            before = open_sockets()
            result = open_it()
            found = find_sockets(matches, among=open_sockets() - before)
        if len(found) == 1:
            close_on_exec(found)
            return result, found[0]
        # Drop the result before the next try, so that its socket is closed.
        del result
    raise OSError(f"could not identify the newly opened socket {OPEN_TRIES_MAX} times in a row")


def close_on_exec(sockets: Iterable[OpenSocket]) -> None:
    """Set close-on-exec on the sockets. torch leaves them inheritable by child programs."""
    for opened in sockets:
        with contextlib.suppress(OSError):
            os.set_inheritable(opened.fd, False)


def _each_socket() -> Iterator[OpenSocket]:
    for name in os.listdir("/proc/self/fd"):
        try:
            target = os.readlink(f"/proc/self/fd/{name}")
        except OSError:  # closed since it was listed
            continue
        if target.startswith("socket:["):
            inode = target.removeprefix("socket:[").removesuffix("]")
            yield OpenSocket(int(name), int(inode))


def _duplicate(opened: OpenSocket) -> socket.socket | None:
    """Return a `dup()` for the caller to close, or None if the socket is gone or is not TCP."""
    try:
        fd = os.dup(opened.fd)
    except OSError:
        return None
    try:
        if os.fstat(fd).st_ino == opened.inode:
            # If the script has called `setdefaulttimeout()`, Python makes each new socket object
            # non-blocking. That would also change the original, which shares its blocking mode with
            # the duplicate. Passing SOCK_NONBLOCK keeps Python from touching the mode.
            sock = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=fd)
            # `sock` owns the descriptor now, so the `finally` below must not close it.
            fd = -1
            if sock.proto == socket.IPPROTO_TCP:
                return sock
            sock.close()
    except OSError:
        pass
    finally:
        if fd >= 0:
            os.close(fd)
    return None


def _to_address(name: tuple[str, int] | tuple[str, int, int, int]) -> Address:
    """Convert the result of `getsockname` or `getpeername` to a host and a port."""
    host, port = name[:2]
    # A dual-stack socket reports an IPv4 address in IPv6 form. Convert it back to IPv4.
    return host.removeprefix("::ffff:"), port


# This serializes `open_and_identify`, so that our threads never see each other's new sockets.
_opening_lock = threading.Lock()


def _renew_lock() -> None:
    """Give a forked child a new lock, since a thread of the parent may have held the old one."""
    global _opening_lock
    _opening_lock = threading.Lock()


os.register_at_fork(after_in_child=_renew_lock)
