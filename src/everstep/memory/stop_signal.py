"""Turns a SIGTERM to a worker into a request to save and stop.

This applies to an es.MemoryCheckpointer with a directory. The agent requests a stop without a
signal. But a scheduler or a shutdown may signal every process.
"""

import functools
import os
import signal
import threading
import traceback

from torch.utils.data import DataLoader

from everstep.exit_codes import ExitCode
from everstep.memory.saving.saver import Saver


class TrainingStopped(SystemExit):
    """Ends the script at a step boundary, so that the code after its loop does not run."""

    def __init__(self) -> None:
        super().__init__(int(ExitCode.DRAINED))


class StopSignal:
    """The handler of SIGTERM."""

    def __init__(self, saver: Saver) -> None:
        self._saver = saver

    def __call__(self, *_: object) -> None:
        if self._saver.is_running or self._saver.has_stopped:
            self._saver.wants_stop = True
        else:
            _reset()
            signal.raise_signal(signal.SIGTERM)

    def install(self) -> bool:
        """Install the handler. Return False if the script has its own, or off the main thread."""
        if not _is_main_thread() or signal.getsignal(signal.SIGTERM) is not signal.SIG_DFL:
            return False
        signal.signal(signal.SIGTERM, self)
        return True

    def remove(self) -> None:
        """Restore the default handler, and raise a SIGTERM again that has not led to a stop.

        After a stop the handler stays, so that a further SIGTERM does not end the exiting script.
        """
        is_installed = signal.getsignal(signal.SIGTERM) is self
        if is_installed and _is_main_thread() and not self._saver.has_stopped:
            _reset()
            if self._saver.wants_stop:
                signal.raise_signal(signal.SIGTERM)


@functools.cache
def shield_loader_workers() -> None:
    """Let the DataLoader workers that are forked from now on take SIGTERM only from their rank.

    Otherwise a signal to every process would end them, and the rank could not finish its step.
    """
    os.register_at_fork(after_in_child=_shield_if_loader_worker)


def _shield_if_loader_worker() -> None:
    # The script's other loaders need this too, and torch has no hook for all workers.
    modules = [frame.f_globals.get("__name__") for frame, _ in traceback.walk_stack(None)]
    if DataLoader.__module__ in modules:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        threading.Thread(target=_exit_at_sigterm_from, args=(os.getppid(),), daemon=True).start()


def _exit_at_sigterm_from(parent: int) -> None:
    while signal.sigwaitinfo([signal.SIGTERM]).si_pid != parent and os.getppid() == parent:
        pass
    # torch's own handler exits in the same way.
    os._exit(0)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _reset() -> None:
    if isinstance(signal.getsignal(signal.SIGTERM), StopSignal):
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


# `multiprocessing` ends its children with SIGTERM.
os.register_at_fork(after_in_child=_reset)
