"""Lets a test enter the hosts that `Hosts` makes, and says whether there can be any (root only)."""

import contextlib
import ctypes
import os
import shutil
import socket
import subprocess
from collections.abc import Iterator

from everstep.commands.fault_injection.network import Hosts

__all__ = ["Hosts", "enter", "inside", "only_loopback", "why_not"]

_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


def why_not() -> str:
    """Why namespaces cannot be made here; "" where they can."""
    if os.geteuid() != 0:
        return "network namespaces need root"
    if shutil.which("ip") is None:
        return "network namespaces need the `ip` command (iproute2)"
    probe = subprocess.run(["unshare", "--net", "true"], capture_output=True, text=True)
    return (
        f"this kernel gives no network namespaces: {probe.stderr.strip()}"
        if probe.returncode
        else ""
    )


def enter(namespace: str) -> None:
    """Move the calling thread, and the threads that it starts from here on, into a namespace given by its file."""
    fd = os.open(namespace, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if _libc.setns(fd, _CLONE_NEWNET) != 0:
            raise OSError(ctypes.get_errno(), f"setns {namespace}")
    finally:
        os.close(fd)


@contextlib.contextmanager
def inside(namespace: str) -> Iterator[None]:
    """The calling thread is in this namespace until the block ends."""
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        enter(namespace)
        try:
            yield
        finally:
            enter(f"/proc/self/fd/{home}")
    finally:
        os.close(home)


@contextlib.contextmanager
def only_loopback() -> Iterator[None]:
    """The calling thread, and each process that it starts, can reach no other machine."""
    command = ["unshare", "--net", "sh", "-c", "ip link set lo up && echo up && exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        assert holder.stdout.readline() == b"up\n"
        with inside(f"/proc/{holder.pid}/ns/net"):
            assert [name for _, name in socket.if_nameindex()] == ["lo"]
            yield
