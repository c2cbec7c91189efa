"""GPUs and NCCL, emulated on the CPU (docs/internals/testing.md). Tests look into them from here."""

import contextlib
import ctypes
import dataclasses
import functools
import os
import threading
import traceback
from collections.abc import Iterator

IS_EMULATED = "FAKEGPU_LIBRARY" in os.environ


@dataclasses.dataclass(frozen=True)
class Wait:
    """The host has waited for work that a real GPU may not have finished yet."""

    cause: str
    # The innermost function outside torch and the emulation, such as "header.py: read".
    place: str


@contextlib.contextmanager
def host_waits() -> Iterator[list[Wait]]:
    """Collect every call within the block, on any thread, that blocks until a GPU has caught up."""
    waits: list[Wait] = []

    @ctypes.CFUNCTYPE(None, ctypes.c_char_p)
    def note(cause: bytes) -> None:
        frames = traceback.extract_stack()[:-1]
        outside = [f for f in frames if "/torch/" not in f.filename and "fakegpu" not in f.filename]
        place = f"{os.path.basename(outside[-1].filename)}: {outside[-1].name}" if outside else ""
        waits.append(Wait(cause.decode(), place))

    _library().fakegpu_listen_to_waits(note)
    try:
        yield waits
    finally:
        _library().fakegpu_listen_to_waits(None)


@dataclasses.dataclass(frozen=True)
class Pinning:
    """A call that has pinned this many bytes, or has unpinned memory if that is 0."""

    size: int
    is_on_main_thread: bool


@contextlib.contextmanager
def pinnings() -> Iterator[list[Pinning]]:
    """Collect every call within the block, on any thread, that pins or unpins memory."""
    calls: list[Pinning] = []

    @ctypes.CFUNCTYPE(None, ctypes.c_size_t)
    def note(size: int) -> None:
        calls.append(Pinning(size, threading.current_thread() is threading.main_thread()))

    _library().fakegpu_listen_to_pinning(note)
    try:
        yield calls
    finally:
        _library().fakegpu_listen_to_pinning(None)


@contextlib.contextmanager
def capture() -> Iterator[None]:
    """Act as if this thread captured a CUDA graph. Raise if any thread's call would break that."""
    before = _library().fakegpu_capture(1)
    try:
        yield
    finally:
        after = _library().fakegpu_capture(0)
    if after > before:
        raise RuntimeError("operation failed due to a previous error during capture")


@contextlib.contextmanager
def aborts_held() -> Iterator[None]:
    """Within the block `ncclCommAbort` does not return, and its communicator's kernels wait on."""
    _library().fakegpu_hold_aborts(1)
    try:
        yield
    finally:
        _library().fakegpu_hold_aborts(0)


@contextlib.contextmanager
def pinning_refused() -> Iterator[None]:
    """Within the block `cudaHostRegister` fails."""
    _library().fakegpu_refuse_to_pin(1)
    try:
        yield
    finally:
        _library().fakegpu_refuse_to_pin(0)


def take_last_error() -> int:
    """Return and clear the error that torch would raise after this thread's next real kernel."""
    return _library().cudaGetLastError()


def aborts_waiting() -> int:
    """Return how many calls of `ncclCommAbort` are being held."""
    return _library().fakegpu_aborts_waiting()


def break_connections() -> None:
    """Cut the connections of this process's newest communicator, as a fault of the network does."""
    _library().fakegpu_break_connections()


def lose_packets() -> None:
    """Make this process's newest communicator meet an error of which its peers notice nothing."""
    _library().fakegpu_lose_packets()


def take_network_down(is_down: bool = True) -> None:
    """Make every new communicator of this process fail, as on a node whose InfiniBand is down."""
    _library().fakegpu_take_network_down(is_down)


def fail_gpu() -> None:
    """Have a kernel of this process meet an illegal address. The error sticks."""
    _library().fakegpu_fail()


def spoiled_kernels() -> int:
    """Return how many kernels of this process have ended with rubbish because a peer aborted."""
    return _library().fakegpu_spoiled_kernels()


def contexts() -> list[int]:
    """Return the GPUs on which this process has a CUDA context."""
    bits = _library().fakegpu_contexts()
    return [device for device in range(bits.bit_length()) if bits >> device & 1]


def algorithms_connected() -> int:
    """Return how often a communicator has used an algorithm for the first time."""
    return _library().fakegpu_algorithms_connected()


def queries_with_gil() -> int:
    """Return how often a thread has held the GIL while it asked whether an event is reached."""
    return _library().fakegpu_queries_with_gil()


def communicators_made() -> int:
    return _library().fakegpu_communicators_made()


def nccl_calls() -> int:
    """Return how many collectives this process has issued, on all its communicators."""
    return _library().fakegpu_collectives_called()


@functools.cache
def _library() -> ctypes.CDLL:
    return ctypes.CDLL(os.environ["FAKEGPU_LIBRARY"])
