"""Lets a DataLoader's workers survive the signals that stop the job.

A scheduler may signal every process. Without its loader's workers, a rank could not finish the step
after which it saves (memory/stop_signal.py).

The workers handle these signals, and neither block nor ignore them. A program that a dataset starts
would inherit that, and could not be stopped. A blocked signal would also still reach the threads
that libraries have started in a spawned worker.

A rank ends its own workers with SIGTERM too, and a handler in Python cannot see the sender. So a
worker survives SIGTERM only while its rank is training, and has not shut the loader down. The rank
shows whether it is training in a file in memory, the *flag*.
"""

import functools
import multiprocessing.util
import os
import signal
import sys
import threading
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from torch.utils.data import DataLoader, get_worker_info

from everstep.monitor.fork_server import set_up_fork_server
from everstep.monitor.stop_signals import has_default_action, stop_signals
from everstep.net.memory_file import memory_file

_LOADER_PACKAGES = ("torch.utils.data.", "torchdata.stateful_dataloader.")
_LOADER_MODULES = (DataLoader.__module__, "torchdata.stateful_dataloader.stateful_dataloader")
_TRAINING = b"1"
_NOT_TRAINING = b"0"

# In a shielded worker, these are the handlers that the shield has replaced.
_replaced: dict[int, Any] = {}


@functools.cache
def _flag(_pid: int) -> int:
    """Return the descriptor of the flag in this process. A forked child makes its own."""
    # At the exit, `multiprocessing` calls this before it ends its children and waits for them.
    multiprocessing.util.Finalize(None, note_training, args=(False,), exitpriority=0)
    return memory_file("everstep-shield")


def note_training(is_training: bool) -> None:
    """Tell the workers of this rank whether they must survive SIGTERM."""
    os.pwrite(_flag(os.getpid()), _TRAINING if is_training else _NOT_TRAINING, 0)


@functools.cache
def shield_loader_workers() -> None:
    """Shield the workers of all DataLoaders that start from now on. torch has no hook for that."""
    os.register_at_fork(before=lambda: _flag(os.getpid()), after_in_child=_shield_forked_worker)
    # Each new Process copies this dict, and is pickled with it unless it is forked.
    vars(multiprocessing.current_process())["_config"]["everstep"] = _ShieldForSpawnedWorker()
    set_up_fork_server()


class _ShieldForSpawnedWorker:
    """Shields the process that unpickles it, if that is to be a loader's worker."""

    def __reduce__(self) -> tuple[Any, ...]:
        if not _is_starting_worker():
            return bool, ()
        return _shield_once_started, (_flag_path(os.getpid()),)


def _shield_forked_worker() -> None:
    if _is_starting_worker():
        # Until the shield is there, a signal waits.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, stop_signals())
        _shield_once_started(_flag_path(os.getppid()), mask)


def _flag_path(rank: int) -> str:
    return f"/proc/{rank}/fd/{_flag(rank)}"


def _is_starting_worker() -> bool:
    """Return whether a loader is starting this process, rather than a dataset or the script."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(None))
    # A loader calls its dataset through another module of its package.
    return next((it for it in modules if it.startswith(_LOADER_PACKAGES)), "") in _LOADER_MODULES


def _shield_once_started(flag: str, mask: Iterable[int] | None = None) -> None:
    """Shield this worker between torch's setup and the dataset's code, and then set this mask."""
    profiler = sys.getprofile()

    # torch installs its handler of SIGTERM, and then sets the worker's info.
    def on_call(*_: object) -> None:
        if get_worker_info() is not None:
            sys.setprofile(profiler if callable(profiler) else None)
            _shield_this_worker(flag)
            if mask is not None:
                signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    sys.setprofile(on_call)


def _shield_this_worker(flag: str) -> None:
    """Handle SIGTERM, and the other stop signals that have no handler. `flag` is the flag's path."""
    for number in stop_signals() - {signal.SIGTERM}:
        if has_default_action(number):
            _replaced[number] = signal.signal(number, lambda *_: None)
    signal.signal(signal.SIGTERM, lambda *_: _exit_unless_training(flag))
    _replaced[signal.SIGTERM] = signal.SIG_DFL
    for replaced in _replaced:
        # A decoder in C may not expect its system calls to be interrupted.
        signal.siginterrupt(replaced, False)
    os.register_at_fork(after_in_child=_remove_shield)

    # No handler runs while the main thread is stuck in C code, so a thread gets the signals too.
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    signal.set_wakeup_fd(writing, warn_on_full_buffer=False)
    threading.Thread(target=_watch, args=(reading, flag, _shutdown_event()), daemon=True).start()


def _remove_shield() -> None:
    """Give a process that a worker has forked the usual handlers."""
    signal.set_wakeup_fd(-1)
    while _replaced:
        signal.signal(*_replaced.popitem())


def _shutdown_event() -> Any:
    """Return the event that the rank sets when it shuts this worker's loader down."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    events = (it.f_locals["done_event"] for it in frames if "done_event" in it.f_code.co_varnames)
    return next(events, threading.Event())


def _watch(signals: int, flag: str, shutdown: Any) -> None:
    while True:
        if os.read(signals, 1)[0] == signal.SIGTERM:
            _exit_unless_training(flag)
            if shutdown.is_set():
                os._exit(0)


def _exit_unless_training(flag: str) -> None:
    try:
        is_training = Path(flag).read_bytes() == _TRAINING
    except FileNotFoundError:
        # The rank has died.
        is_training = False
    if not is_training:
        # torch's own handler exits in the same way.
        os._exit(0)
