"""Lets other threads end a function that runs on the main thread, wherever that function is.

restartable.py calls the function through an `Interrupter`. Its watching thread uses three means:

- It sends a signal, whose handler raises `Interrupted` in the function. The signal also wakes
  `time.sleep`, a lock or a read.
- It cuts (shuts down) connections, because a signal does not interrupt a collective. The
  collective then fails by itself (connections.py).
- If the function has still not ended after a timeout, faulthandler writes every thread's stack and
  ends the whole process. faulthandler's thread runs in C and needs no GIL.

The rest of the time, the watching thread checks whether the function hangs (progress.py).

`here.words` is the shared memory through which this process and its agent (`everstep run`) exchange
heartbeats and requests (monitor/page.py).
"""

import _thread
import contextlib
import faulthandler
import logging
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator

from everstep.errors import ConfigError
from everstep.inprocess.connections import Connections
from everstep.inprocess.main_stack import (
    Position,
    is_importing,
    main_frame,
    main_stack,
    position_of,
)
from everstep.inprocess.progress import Progress, allowed_stall_s, check_interval_s
from everstep.monitor.beats import attach, here
from everstep.monitor.error_file import handled_error
from everstep.monitor.page import W_ABORT_REQUESTED, W_ABORT_TIMEOUT_MS, W_BEAT
from everstep.running_function import RUNNING
from everstep.torch_private.script_stores import ports_of_stores

SIGNAL = signal.SIGRTMIN + 7
# The interval at which the signal and the cuts are repeated. The function may have caught the
# exception, or may wait for something new.
REPEAT_S = 0.2
# If the function has not ended after this time, its waits for stores and for peers are cut too.
CUT_STORES_AFTER_S = REPEAT_S / 2
# After this time, every connection that the function has opened is cut.
CUT_ALL_AFTER_S = 1.0
_STDERR_FD = 2

_log = logging.getLogger("everstep.restartable")


class Interrupted(BaseException):
    """This is raised in the function to end it.

    It does not derive from Exception, so that the script's `except Exception` does not catch it.
    """


class Interrupter:
    """Calls a function on the main thread, and ends the attempt on request or when it hangs.

    Only the main thread may enter and exit this context manager, or use `call`, `atomic`,
    `begin_clean_up` and `finish_clean_up`. Any thread may call the rest.
    """

    def __init__(
        self,
        *,
        hang_timeout_s: float | None,
        end_timeout_s: float,
        on_failure: Callable[[str], None],
        abort: Callable[[], None],
    ) -> None:
        """Set the limits and the callbacks.

        - `hang_timeout_s` is how long the function may make no progress. None means no limit.
        - `end_timeout_s` is how long ending the function may take.
        - `on_failure` is called with the reason for a failure that the function cannot report
          itself, such as a hang. It runs on another thread.
        - `abort` is called once for each attempt that ends early, on any thread.
        """
        self._hang_timeout_s = hang_timeout_s
        self._end_timeout_s = end_timeout_s
        self._on_failure = on_failure
        self._abort = abort
        self.connections = Connections()
        # These callbacks clean up after the function if it ends without a result.
        self.early_end_callbacks: list[Callable[[BaseException], object]] = []

        # This wakes the watching thread when one of the next three fields changes.
        self._changed = threading.Condition()
        # This says why the function is to end. It is empty while the function may run on.
        self._end_reason = ""
        self._is_running = False
        self._is_closed = False

        # A thread holds this lock while it cuts connections or sends the signal. The function holds
        # the lock within an `atomic` block, so nothing interrupts such a block.
        self._atomic_lock = threading.RLock()
        self._atomic_depth = 0
        self._has_called_abort = False
        # This is the exception that the function was handling when it was told to end, if any.
        # `_is_cleaning_up` says why that matters.
        self._handled_before_end: BaseException | None = None

        self._progress = Progress()
        self._thread = threading.Thread(
            target=self._watch, name="everstep-restartable", daemon=True
        )

    def __enter__(self) -> Interrupter:
        if threading.current_thread() is not threading.main_thread():
            raise ConfigError(
                "call a restartable function on the main thread: a signal can interrupt it only there"
            )
        if RUNNING:
            raise ConfigError(
                "a restartable function was called within another one: "
                "make only the outer one restartable"
            )
        RUNNING.append(self)
        signal.signal(SIGNAL, self._on_signal)
        # Tell the agent that this process can end its function, and how long that may take.
        attach()
        here.words[W_ABORT_TIMEOUT_MS] = int(self._end_timeout_s * 1e3)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        self._thread.join()
        self.connections.close_cut_connections()
        faulthandler.cancel_dump_traceback_later()
        here.words[W_ABORT_TIMEOUT_MS] = 0
        # The agent kills a process that leaves its request open, even if the function has returned.
        here.words[W_ABORT_REQUESTED] = 0
        _let_agent_watch_again()
        signal.signal(SIGNAL, signal.SIG_DFL)
        RUNNING.clear()

    # ---- asking for the function's end

    def clear_end_reason(self) -> None:
        """Forget why the last attempt ended, so that the reason does not end the next one.

        A server tells all ranks when to begin an attempt and when to end it (restart_server.py).
        Call this when it says to begin, on the thread that receives its messages. An order to end
        may follow at once, and if the main thread did the clearing, it could erase that new reason.
        """
        with self._changed:
            self._end_reason = ""

    def interrupt(self, why: str) -> None:
        """End the function, even if it is only about to begin."""
        with self._changed:
            self._end_reason = self._end_reason or why
            self._changed.notify_all()

    def fail(self, why: str) -> bool:
        """Report a failure that the function cannot see, such as a hang, and end the function.

        Return False if no function is running.
        """
        with self._changed:
            if not self._is_running:
                return False
            # Report before interrupting. Once the connections are cut, other ranks fail too, and
            # the server takes the first failure that it hears of for the cause.
            if not self._end_reason:
                self._on_failure(why)
            self.interrupt(why)
            return True

    # ---- the main thread

    def call[Result](self, function: Callable[[], Result]) -> Result:
        """Call the function, and pass on what it returns or raises.

        If the function was told to end, this raises Interrupted, even if the function caught it.
        """
        # The connections that were cut may be closed only when no peer sends into them any more.
        # That is so now, because all ranks have left their last attempt.
        self.connections.close_cut_connections()
        self._has_called_abort = False
        _let_agent_watch_again()
        self.connections.note_open_sockets()
        self._progress.note_new_attempt()
        try:
            with self._changed:
                self._is_running = True
                self._changed.notify_all()
            self._renew_process_deadline()
            result = function()
            self._leave()
        except KeyboardInterrupt:
            # Ctrl-C is meant for the whole process, whatever else has ended the function.
            with contextlib.suppress(Interrupted):
                self._leave()
            raise
        except BaseException:
            self._leave()
            raise
        return result

    def _leave(self) -> None:
        """Note that the function has ended. Raise Interrupted if it was told to."""
        # This keeps the signal's handler from raising. Do it before taking the lock, because an
        # exception at the wrong moment could leave the lock held.
        self._is_running = False
        # This rank will wait for the others now, and the agent must not take that for a hang.
        here.turn_monitoring_off()
        with self._changed:
            self._changed.notify_all()
            faulthandler.cancel_dump_traceback_later()
            if self._end_reason:
                raise Interrupted(self._end_reason)

    @contextlib.contextmanager
    def atomic(self) -> Iterator[None]:
        """Defer any interruption of the function until the block has ended."""
        # The count keeps the signal's handler from raising. It must enclose the lock, because an
        # exception just after the lock is taken would leave it held.
        self._atomic_depth += 1
        try:
            with self._atomic_lock:
                yield
        finally:
            self._atomic_depth -= 1
        self._raise_if_must_end()

    def begin_clean_up(self) -> None:
        """Begin the clean-up after an early end: fail collectives, reconnect the script's stores.

        The process ends unless `finish_clean_up` follows within `end_timeout_s`.
        """
        _end_process_after(self._end_timeout_s)
        with self._atomic_lock:
            # Drop the exception, since its frames keep the function's locals (a TCPStore) alive.
            self._handled_before_end = None
            self._cut()
            self.connections.reconnect_stores()

    def finish_clean_up(self) -> None:
        """Cancel the deadline that `begin_clean_up` has set."""
        # If the agent has asked for the end of this attempt, that request is now fulfilled.
        here.words[W_ABORT_REQUESTED] = 0
        faulthandler.cancel_dump_traceback_later()
        self.connections.forget_cuts()

    def _on_signal(self, _number: int, _frame: object) -> None:
        self._progress.note_python_ran()
        self._raise_if_must_end()

    def _raise_if_must_end(self) -> None:
        """Raise Interrupted if the function must end.

        It is not raised within an `atomic` block, an import, or the function's own clean-up.
        """
        if not self._must_end() or self._atomic_depth > 0:
            return
        _, handled, _ = sys.exc_info()
        if self._is_cleaning_up(handled):
            return
        # A package that is left half imported would fail in every later attempt. Imports can come
        # late: torch imports its compiler only when the first optimizer is made, for example.
        if is_importing(below=Interrupter.call.__code__):
            return
        raise Interrupted(self._end_reason)

    # ---- both threads

    def _must_end(self) -> bool:
        return self._is_running and bool(self._end_reason)

    def _is_cleaning_up(self, handled: BaseException | None) -> bool:
        """Return whether the function has reacted to being ended, and is cleaning up.

        It has reacted if it is in an `except` or `finally` block for an exception that came after
        it was told to end. That block may run for `end_timeout_s`. A block for an earlier exception
        does not count, because it may be the very place where the function hangs.

        `handled` is the exception that the main thread is handling now, if any.
        """
        return handled is not None and handled is not self._handled_before_end

    def _cut(self, *, stores_too: bool = False, all_new: bool = False) -> None:
        """Make every collective of this process fail. The caller holds `_atomic_lock`.

        `stores_too` also cuts the waits for stores and peers that occur in `init_process_group`.
        `all_new` also cuts every connection that the function has opened.
        """
        gloo_sockets = self.connections.cut_collectives()
        if stores_too:
            # Hold `_changed` while reading the main thread's frames. `_position` says why.
            with self._changed:
                ports_in_use = ports_of_stores(main_frame())
            self.connections.cut_stores(ports_in_use)
            self.connections.cut_waits_for_peers(gloo_sockets)
        if all_new:
            self.connections.cut_all_new()
        if not self._has_called_abort:
            self._has_called_abort = True
            self._abort()

    def _renew_process_deadline(self) -> None:
        """Have the process end unless this is called again in time.

        This catches a hang in a C call that holds the GIL. Such a call stops every Python thread,
        so the watching thread could not notice it.
        """
        # `_leave` cancels the deadline under the same lock, so none is set after the attempt's end.
        with self._changed:
            if self._is_running and self._hang_timeout_s is not None:
                timeout_s = self._progress.timeout_s(self._hang_timeout_s)
                _end_process_after(timeout_s + self._end_timeout_s)

    # ---- the watching thread

    def _watch(self) -> None:
        interval_s = check_interval_s(self._hang_timeout_s)
        while True:
            with self._changed:
                must_end = self._changed.wait_for(
                    lambda: self._is_closed or self._must_end(), interval_s
                )
                if self._is_closed:
                    return
                if must_end:
                    _end_process_after(self._end_timeout_s)
            if must_end:
                self._end_function()
            elif self._is_running:
                self._check_for_hang()

    def _check_for_hang(self) -> None:
        """Make the function fail if it hangs, whether the agent or this process detects that."""
        if here.words[W_ABORT_REQUESTED]:
            self.fail(f"it hangs{self._position().at_line}, according to its agent")
        if self._hang_timeout_s is None:
            return
        self._renew_process_deadline()
        # This only simulates the signal, so it interrupts no blocking call. The handler runs as
        # soon as the main thread executes Python code, and records that time.
        _thread.interrupt_main(SIGNAL)  # type: ignore[arg-type]  # any number will do
        progress_at = self._progress.last_at()
        position = self._position()
        timeout_s = self._progress.timeout_s(self._hang_timeout_s)
        if time.monotonic() - progress_at >= allowed_stall_s(timeout_s, position.stack):
            self.fail(
                f"it hangs{position.at_line}: no progress for {timeout_s:g} s (hang_timeout_s)"
            )

    def _position(self) -> Position:
        """Return where the main thread is now."""
        # The lock makes `_leave` wait while this thread holds the main thread's frames. Otherwise
        # the frames could keep the function's local variables alive during the clean-up.
        with self._changed:
            calls = main_stack()
        return position_of(calls)

    def _end_function(self) -> None:
        """Cut connections and send the signal until the function ends. Cut more as time passes."""
        began_at = time.monotonic()
        with self._atomic_lock:
            if not self._must_end():
                return
            self._handled_before_end = handled_error()
        _log.info("interrupting the function%s: %s", self._position().at_line, self._end_reason)
        while True:
            with self._atomic_lock:
                if not self._must_end():
                    return
                # A function that is cleaning up may need its stores and its other connections.
                has_reacted = self._is_cleaning_up(handled_error())
                elapsed_s = time.monotonic() - began_at
                self._cut(
                    stores_too=not has_reacted and elapsed_s > CUT_STORES_AFTER_S,
                    all_new=not has_reacted and elapsed_s > CUT_ALL_AFTER_S,
                )
                signal.pthread_kill(threading.main_thread().ident or 0, SIGNAL)
            with self._changed:
                self._changed.wait_for(lambda: not self._must_end(), REPEAT_S)


def _end_process_after(timeout_s: float) -> None:
    """Have faulthandler write all stacks to the log and end the process. That needs no GIL.

    A later call replaces the deadline, and `cancel_dump_traceback_later` removes it.
    """
    faulthandler.dump_traceback_later(timeout_s, exit=True, file=_STDERR_FD)


def _let_agent_watch_again() -> None:
    """Let the agent watch for hangs again.

    The last heartbeat is moved to now, so that the wait for other ranks does not count as a hang.
    """
    here.turn_monitoring_on()
    if here.words[W_BEAT]:
        here.words[W_BEAT] = time.monotonic_ns()
