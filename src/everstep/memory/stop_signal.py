"""Turns a signal that stops the agent into a request to save and stop, if a worker gets it too.

This applies to an es.MemoryCheckpointer with a directory. The agent requests a stop without a
signal. But a scheduler or a shutdown may signal every process.
"""

import os
import signal
import threading
from types import FrameType
from typing import Any

from everstep.exit_codes import ExitCode
from everstep.memory.loaders.shield import note_training
from everstep.memory.saving.saver import Saver
from everstep.monitor.stop_signals import has_default_action, stop_signals


class TrainingStopped(SystemExit):
    """Ends the script at a step boundary, so that the code after its loop does not run."""

    def __init__(self) -> None:
        super().__init__(int(ExitCode.DRAINED))


class StopSignal:
    """The handler of those `stop_signals` for which the script has none."""

    def __init__(self, saver: Saver) -> None:
        self._saver = saver
        # The default handler of each signal that this one has taken over.
        self._replaced: dict[int, Any] = {}
        self._received: int | None = None

    def __call__(self, number: int = signal.SIGTERM, frame: FrameType | None = None) -> None:
        if number != signal.SIGTERM and signal.getsignal(number) is not self:
            # The script has its own use for this signal, and passes it on to the earlier handler.
            if callable(default := self._replaced.get(number)):
                default(number, frame)
        elif self._saver.is_running or self._saver.has_stopped:
            self._received = number
            self._saver.wants_stop = True
        else:
            self.put_back_defaults()
            signal.raise_signal(number)

    def install(self) -> bool:
        """Install the handler, if this is the main thread. Return whether it has got SIGTERM."""
        note_training(True)
        for number in stop_signals() if _is_main_thread() else ():
            # A library's handler in C would end the process at SIGTERM, so that one is replaced.
            is_sigterm = number == signal.SIGTERM and signal.getsignal(number) is signal.SIG_DFL
            if is_sigterm or has_default_action(number):
                self._replaced[number] = signal.signal(number, self)
        return signal.SIGTERM in self._replaced

    def remove(self) -> None:
        """Restore the default handlers, and raise a signal again that has not led to a stop.

        After a stop the handler stays, so that a further signal does not end the exiting script.
        """
        note_training(False)
        if not _is_main_thread() or self._saver.has_stopped:
            return
        received = self._received
        is_unanswered = received is not None and signal.getsignal(received) is self
        self.put_back_defaults()
        if received is not None and is_unanswered:
            signal.raise_signal(received)

    def put_back_defaults(self) -> None:
        for number, default in self._replaced.items():
            if signal.getsignal(number) is self:
                signal.signal(number, default)


def _is_main_thread() -> bool:
    return threading.current_thread() is threading.main_thread()


def _reset_in_child() -> None:
    for number in stop_signals():
        if isinstance(handler := signal.getsignal(number), StopSignal):
            handler.put_back_defaults()


# `multiprocessing` ends its children with SIGTERM. This runs before the hook of loaders/shield.py,
# which is registered later.
os.register_at_fork(after_in_child=_reset_in_child)
