"""Counts a process's peak memory, TCP traffic and processor time. They hardly depend on the load."""

import contextlib
import ctypes
import os
import socket
import socketserver
import struct
from pathlib import Path

_M_MMAP_THRESHOLD = -3
# Where `tcpi_bytes_acked` and `tcpi_bytes_received` lie in Linux's `struct tcp_info`.
_COUNTS_OFFSET = 120

# The own port of a connection, and the peer's.
Ports = tuple[int, int]


class PeakMemory:
    """The most bytes that the process has gained since this object was made."""

    def __init__(self) -> None:
        # Each large block gets a mapping of its own, so that a freed tensor leaves at once.
        libc = ctypes.CDLL(None)
        libc.mallopt(_M_MMAP_THRESHOLD, 64 << 10)
        libc.malloc_trim(0)
        self._base = _status()["RssAnon"]

    def reset(self) -> None:
        Path("/proc/self/clear_refs").write_text("5")

    def read(self) -> int:
        status = _status()
        return status["VmHWM"] - status["RssFile"] - status["RssShmem"] - self._base


def _status() -> dict[str, int]:
    lines = map(str.split, Path("/proc/self/status").read_text().splitlines())
    return {words[0].rstrip(":"): 1024 * int(words[1]) for words in lines if words[-1] == "kB"}


def processor_s(pid: int) -> float:
    """Return the processor time of all of a process's threads, with that in the kernel."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def received_bytes() -> dict[Ports, int]:
    """Return what each open TCP connection has received."""
    found = {}
    for entry in Path("/proc/self/fd").iterdir():
        with contextlib.suppress(OSError):
            if not entry.is_socket():
                continue
            with socket.socket(fileno=os.dup(int(entry.name))) as connection:
                _, received = sent_and_received(connection)
                ports = connection.getsockname()[1], connection.getpeername()[1]
                found[ports] = received
    return found


def sent_and_received(connection: socket.socket) -> tuple[int, ...]:
    info = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 256)
    return struct.unpack_from("QQ", info, _COUNTS_OFFSET)


def count_served() -> list[int]:
    """Return a list that gets the bytes sent on each HTTP connection that this process serves."""
    sent = []
    finish = socketserver.StreamRequestHandler.finish

    def count_and_finish(self: socketserver.StreamRequestHandler) -> None:
        with contextlib.suppress(OSError):
            sent.append(sent_and_received(self.connection)[0])
        finish(self)

    socketserver.StreamRequestHandler.finish = count_and_finish  # type: ignore[method-assign]
    return sent


def between_groups(by_process: list[dict[Ports, int]], ranks: int) -> int:
    """Return what the first group, which is the first `ranks` processes, has from the others."""
    of_others = {(peer, own) for counts in by_process[ranks:] for own, peer in counts}
    return sum(counts.get(ports, 0) for counts in by_process[:ranks] for ports in of_others)
