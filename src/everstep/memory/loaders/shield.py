"""Lets a DataLoader's workers survive the signals that stop the job.

A scheduler may signal every process. Without its loader's workers, a rank could not finish the step
after which it saves (memory/stop_signal.py).
"""

import functools
import os
import signal
import threading
import traceback

from torch.utils.data import DataLoader

from everstep.monitor.stop_signals import has_default_action, stop_signals


@functools.cache
def shield_loader_workers() -> None:
    """Shield the workers of all DataLoaders that are forked from now on."""
    os.register_at_fork(after_in_child=_shield_if_loader_worker)


def are_loader_workers_shielded() -> bool:
    return shield_loader_workers.cache_info().currsize > 0


def shield_this_worker(rank: int) -> None:
    """Take SIGTERM only from the process `rank`, and ignore the other signals without a handler."""
    for number in stop_signals() - {signal.SIGTERM}:
        if has_default_action(number):
            signal.signal(number, signal.SIG_IGN)
    if signal.SIGTERM not in signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM]):
        pids = (rank, os.getppid())
        threading.Thread(target=_exit_at_sigterm_from, args=pids, daemon=True).start()


def _shield_if_loader_worker() -> None:
    # The script's other loaders need this too, and torch has no hook for all workers.
    modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None)]
    if DataLoader.__module__ in modules:
        shield_this_worker(os.getppid())


def _exit_at_sigterm_from(rank: int, parent: int) -> None:
    while signal.sigwaitinfo([signal.SIGTERM]).si_pid != rank and os.getppid() == parent:
        pass
    # torch's own handler exits in the same way.
    os._exit(0)
