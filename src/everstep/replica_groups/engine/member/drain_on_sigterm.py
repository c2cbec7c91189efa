"""Turns SIGTERM and SIGUSR1 into a request to leave the job at the next step boundary."""

import logging
import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType

from everstep.logs import write_line
from everstep.monitor import saves
from everstep.settings.worker_environment import agent_folder

_SIGNALS = (signal.SIGTERM, signal.SIGUSR1)


class DrainOnSigterm:
    """Calls `request_leave` on each of the two signals, unless the script handles it itself.

    A second SIGTERM ends the process as usual. SIGUSR1 is an early warning, and may come again.

    One shutdown may bring several SIGTERMs: systemd and Slurm signal every process of a job, and a
    launcher passes its own signal on. So the agent's SIGTERM is never the second one, and neither
    is one that follows another within a second.
    """

    def __init__(self, request_leave: Callable[[], None]) -> None:
        self._request_leave = request_leave
        # The signals that this object handles now, and the process that installed the handlers.
        self._installed: list[int] = []
        self._pid = 0
        # When each SIGTERM came, without those that belong to the same shutdown as an earlier one.
        self._sigterms_at: list[float] = []
        self._has_asked_for_agent = False

    def install(self) -> None:
        """Install the handlers. Only the main thread may do so, and on others this does nothing."""
        if threading.current_thread() is threading.main_thread():
            self._installed = [signum for signum in _SIGNALS if self._has_default_action(signum)]
            self._pid = os.getpid()
            self._sigterms_at = []
            self._has_asked_for_agent = False
            for signum in self._installed:
                signal.signal(signum, self._on_signal)

    @staticmethod
    def _has_default_action(signum: int) -> bool:
        """Return whether the signal has no handler.

        That also holds if a library has put back the handler of a Manager that has ended.
        """
        handler = signal.getsignal(signum)
        owner = getattr(handler, "__self__", None)
        is_stale = isinstance(owner, DrainOnSigterm) and signum not in owner._installed
        return handler is signal.SIG_DFL or is_stale

    def remove(self) -> None:
        """Remove the handlers, but leave any that the script has installed since."""
        if threading.current_thread() is threading.main_thread():
            while self._installed:
                signum = self._installed.pop()
                if signal.getsignal(signum) == self._on_signal:
                    signal.signal(signum, signal.SIG_DFL)

    def poll(self) -> None:
        """Act on the agent's SIGTERM if its handler has not run yet. Any thread may call this.

        Python runs handlers on the main thread only. During a backward pass on a GPU, that thread
        stays inside of torch, also while the pass waits for groups that are gone.
        """
        is_unhandled = saves.has_agent_signalled() and not self._sigterms_at
        is_ours = signal.getsignal(signal.SIGTERM) == self._on_signal
        if is_unhandled and is_ours and not self._has_asked_for_agent:
            self._has_asked_for_agent = True
            self._request_leave()

    def _on_signal(self, signum: int, _frame: FrameType | None) -> None:
        if signum not in self._installed:
            # This object no longer handles the signal, as after the Manager's end. It can still be
            # called in two ways. The script's own handler may pass the signal on, and then there is
            # nothing to do. Or a library such as Lightning has saved this handler earlier, and has
            # installed it again. Then the signal must have its default action, and end the process.
            if signal.getsignal(signum) == self._on_signal:
                _die_of(signum)
            return
        if os.getpid() != self._pid:
            # A forked child inherits the handler, but it is no member. SIGTERM ends it as usual.
            if signum == signal.SIGTERM:
                _die_of(signum)
            return
        if signum == signal.SIGTERM:
            is_first = not self._sigterms_at
            if self._count_sigterm() > 1:
                _die_of(signum)
            if not is_first:
                return
        self._request_leave()
        write_line(logging.INFO, f"{signal.Signals(signum).name}: {_consequence()}")

    def _count_sigterm(self) -> int:
        """Note a SIGTERM, and return how many separate ones have come that are not the agent's."""
        now = time.monotonic()
        if not self._sigterms_at or now >= self._sigterms_at[-1] + saves.ONE_SHUTDOWN_S:
            self._sigterms_at.append(now)
        return len(self._sigterms_at) - saves.has_agent_signalled()


def is_handled_by_script() -> bool:
    """Return whether SIGTERM has a handler that is not Everstep's. Any thread may call this."""
    handler = signal.getsignal(signal.SIGTERM)
    return callable(handler) and not isinstance(getattr(handler, "__self__", None), DrainOnSigterm)


def _die_of(signum: int) -> None:
    signal.signal(signum, signal.SIG_DFL)
    signal.raise_signal(signum)


def _consequence() -> str:
    """Return what the user is told will follow the signal."""
    has_agent = bool(agent_folder())
    if has_agent:
        # Promise no step boundary here. The agent also sends the signal to the remaining ranks of a
        # group that has failed, and those never reach one. The agent's own log gives the reason.
        return "this worker was asked to exit"
    return "this group leaves at the next step boundary"
