"""Decides what a signal to the agent means for its workers.

A *notice* is a signal that announces a shutdown in advance (`sbatch --signal=USR1@120`).

The first signal of any kind drains the node: its workers are asked to leave, and are not
restarted. The workers are killed once two signals other than notices have arrived. For example:

    SIGUSR1, a notice   begins the drain
    SIGTERM             lets the drain continue
    a second SIGTERM    kills the workers

There are two exceptions, since one event may bring several signals. SIGHUP counts only if it is the
very first signal. And a SIGTERM that follows another signal within a second does not count, if it
could cost a checkpoint.
"""

import contextlib
import signal
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType

from everstep.core.restarts.restart_events import DrainRequested
from everstep.launcher.config.settings import JobSettings
from everstep.monitor.saves import ONE_SHUTDOWN_S

# If a signal ends a program, a shell reports this base plus the signal's number as the exit code.
SIGNAL_CODE_BASE = 128


class AgentSignals:
    """Handles the agent's signals, remembers them, and passes events to `on_event`."""

    def __init__(self, settings: JobSettings, on_event: Callable[[DrainRequested], None]) -> None:
        self._on_event = on_event
        self._signals_to_handle = settings.options.signals_to_handle
        # Without replica groups, a script may get SIGUSR1 itself, as under torchrun.
        is_taken = (
            signal.SIGUSR1 in self._signals_to_handle
            or signal.getsignal(signal.SIGUSR1) is signal.SIG_IGN
        )
        self._notice_signals = () if is_taken and not settings.replica_groups else (signal.SIGUSR1,)
        # True once a handled signal has arrived, even if it was only a notice.
        self.was_signalled = False
        # The signals that have arrived, without the notices.
        self._non_notice_signals: list[int] = []
        # When the most recent of those arrived.
        self._signalled_at = 0.0
        # A worker has a Checkpointer or a directory. The agent's loop keeps this up to date.
        self.may_workers_save = False

    @property
    def first_stop_signal(self) -> int | None:
        """The first signal other than a notice, or None if none has arrived."""
        return self._non_notice_signals[0] if self._non_notice_signals else None

    @property
    def is_kill_requested(self) -> bool:
        """Whether a second signal has arrived, which kills the workers. Notices do not count."""
        return len(self._non_notice_signals) > 1

    def exit_code_after_kill(self) -> int:
        """Return the agent's exit code for the case that `is_kill_requested` is true.

        It is the code that a shell would report if the most recent signal had killed the agent.
        Notices do not count.
        """
        return SIGNAL_CODE_BASE + self._non_notice_signals[-1]

    @contextlib.contextmanager
    def handled(self) -> Iterator[None]:
        """Let signals drain this node while the block runs, if this is the main thread."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return
        # `nohup` ignores SIGHUP so that training outlives the terminal. It must stay ignored.
        ignored = {signal.SIGHUP} if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else set()
        handled = {*self._signals_to_handle, *self._notice_signals} - ignored
        previous_handlers = {number: signal.signal(number, self._on_signal) for number in handled}
        try:
            yield
        finally:
            for number, handler in previous_handlers.items():
                signal.signal(number, handler)

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        now = time.monotonic()
        is_first = not self.was_signalled
        self.was_signalled = True
        if number == signal.SIGHUP and not is_first:
            # When a terminal closes, the kernel sends one SIGHUP and the shell another. The second
            # must not kill workers that are still saving.
            return
        is_echo = bool(self._non_notice_signals) and now < self._signalled_at + ONE_SHUTDOWN_S
        if number == signal.SIGTERM and is_echo and self.may_workers_save:
            # A shutdown signals every process, and a wrapper around the agent passes its own on.
            return
        if number not in self._notice_signals:
            self._non_notice_signals.append(number)
            self._signalled_at = now
        # The same event serves to drain and to kill. Its receiver (core/restarts/restart_policy.py)
        # asks the workers to leave at the first DrainRequested, and kills them at the second.
        if is_first or self.is_kill_requested:
            self._on_event(DrainRequested(signal.Signals(number).name))
