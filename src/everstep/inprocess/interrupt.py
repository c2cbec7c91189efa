"""Ends a function that runs on the main thread, wherever it is, from other threads.

Python code ends by an exception, which a signal's handler raises in it. The signal also wakes `time.sleep`, a lock, or
a read. A collective hears no signal: its connections are cut, and it fails by itself. What neither ends, within a
limit, ends the process: faulthandler writes every thread's stack, from a thread in C that needs no GIL.
"""

import _thread
import contextlib
import faulthandler
import logging
import signal
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import TypeVar

from everstep.collectives import torch_private
from everstep.collectives.sockets import (
    Ends,
    OpenSocket,
    ends_of,
    find_sockets,
    knock,
    open_sockets,
    sever,
    watched_by_gloo,
)
from everstep.core.hangs.stacks import own_line, waits_for_others
from everstep.core.types import Address
from everstep.errors import ConfigError
from everstep.monitor.beats import attach, here
from everstep.monitor.error_file import handled_error
from everstep.monitor.page import W_ASKED, W_BEAT, W_ENDS_MS

SIGNAL = signal.SIGRTMIN + 7
AGAIN_S = 0.2  # for a function that has caught the exception, or waits for something new
CONNECT_S = 5.0  # to a store
CUT_ALL_S = 1.0  # from then on every connection that the function has opened is cut
LOOKS = 20  # for a hang, within its limit
LOOK_S = 1.0  # at most between two: the agent may say that it hangs
# of its limit for a rank in a collective: the one that it waits for is to be named
WAITING_SHARE = 1.15

_log = logging.getLogger("everstep.restartable")
_Result = TypeVar("_Result")


class Interrupted(BaseException):
    """Raised in the function, to end it. Not an Exception: code that handles its own errors lets it pass."""


class Interrupter:
    """`call`, `atomic`, `settle` and `finish` are for the main thread, the rest for any.

    hang_s: how long the function may make no progress; None: for ever. limit_s: how long ending it may take.
    `on_failure` hears of a hang, on another thread. `abort` is called once for each call that ends early, on any.
    """

    def __init__(
        self,
        *,
        hang_s: float | None,
        limit_s: float,
        on_failure: Callable[[str], None],
        abort: Callable[[], None],
    ) -> None:
        self._hang_s = hang_s
        self._limit_s = limit_s
        self._on_failure = on_failure
        self._abort = abort
        self.store_port = 0
        self.world_size = 1
        self.ends: list[Callable[[BaseException], object]] = []  # of what the function has begun
        self._changed = threading.Condition()
        self._why = ""  # it is to end
        self._is_inside = False  # the function runs
        self._is_closed = False
        self._is_aborted = False
        self._atomic = threading.RLock()
        self._atomic_depth = 0
        # what the function was handling when it was told to end
        self._handled: BaseException | None = None
        self._begun_at = self._alive_at = 0.0
        self._sockets_before: set[OpenSocket] = set()
        self._cut: list[socket.socket] = []
        self._severed: set[int] = set()  # inodes: a duplicate is the same connection
        self._knocked: set[int] = set()
        # made before the call, and severed: the next needs them
        self._kept_stores: dict[OpenSocket, Address] = {}
        self._thread = threading.Thread(
            target=self._watch, name="everstep-restartable", daemon=True
        )

    def __enter__(self) -> "Interrupter":
        if threading.current_thread() is not threading.main_thread():
            raise ConfigError(
                "call a restartable function on the main thread: only there a signal can end it"
            )
        if _running:
            raise ConfigError(
                "a restartable function was called within another one: make only the outer restartable"
            )
        _running.append(self)
        signal.signal(SIGNAL, self._on_signal)
        attach()
        here.words[W_ENDS_MS] = int(self._limit_s * 1e3)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()
        self._thread.join()
        self._let_go()
        faulthandler.cancel_dump_traceback_later()
        here.words[W_ENDS_MS] = 0
        _be_watched()
        signal.signal(SIGNAL, signal.SIG_DFL)
        _running.clear()

    # ---- what ends it

    def renew(self) -> None:
        """What has ended the last attempt does not end the next. On the thread that hears of both, in their order."""
        with self._changed:
            self._why = ""

    def interrupt(self, why: str) -> None:
        """End the function; also one that begins only now."""
        with self._changed:
            self._why = self._why or why
            self._changed.notify_all()

    def fail(self, why: str) -> bool:
        """The function has failed, and does not know it. False where none runs."""
        with self._changed:
            if not self._is_inside:
                return False
            if not self._why:
                self._on_failure(why)  # before its connections are cut, and others fail for that
            self.interrupt(why)
            return True

    # ---- the main thread

    def call(self, function: Callable[[], _Result]) -> _Result:
        """What it returns or raises; Interrupted where it was ended, whatever it made of that."""
        self._let_go()  # all ranks have left their last call
        self._is_aborted = False
        _be_watched()
        self._sockets_before = open_sockets()
        self._begun_at = self._alive_at = time.monotonic()
        try:
            with self._changed:
                self._is_inside = True
                self._changed.notify_all()
            self._limit_silence()
            result = function()
            self._leave()
        except KeyboardInterrupt:  # meant for the process, whatever else has ended the function
            with contextlib.suppress(Interrupted):
                self._leave()
            raise
        except BaseException:
            self._leave()
            raise
        return result

    def _leave(self) -> None:
        self._is_inside = False  # first: no lock while the signal may still raise
        here.say_over(True)  # it will wait for the others
        with self._changed:
            self._changed.notify_all()
            faulthandler.cancel_dump_traceback_later()
            if self._why:
                raise Interrupted(self._why)

    @contextlib.contextmanager
    def atomic(self) -> Iterator[None]:
        """The function is not ended within the block, but right after it."""
        with self._atomic:
            self._atomic_depth += 1
            try:
                yield
            finally:
                self._atomic_depth -= 1
        self._raise_if_ended()

    def settle(self) -> None:
        """The function has ended early: let go of it, and of its connections. Then `finish` within `limit_s`."""
        _end_process_after(self._limit_s)
        with self._atomic:
            # its frames hold whatever the function had, such as a store at a port
            self._handled = None
            self.cut()
            while self._kept_stores:
                opened, address = self._kept_stores.popitem()
                try:
                    torch_private.reconnect_store(opened, address, CONNECT_S)
                except (OSError, RuntimeError) as error:
                    _log.warning(
                        "a store that was made before the call cannot be used any more: %s", error
                    )

    def cut(self, *, meeting: bool = False, all_new: bool = False) -> None:
        """Let every collective of this process fail; `meeting`: and what waits for peers to make a process group."""
        with self._atomic:  # the interrupter's thread may be about to do the same
            torch_private.abort_nccl_groups()
            of_gloo = watched_by_gloo()
            self.sever(of_gloo)
            if meeting:
                with self._changed:  # as in `_where`
                    of_script = torch_private.ports_of_stores(_main_frame()) - {self.store_port}
                kept = find_sockets(_is_to(of_script), self._sockets_before)
                self._kept_stores |= {
                    one: ends.remote for one in kept if (ends := ends_of(one)) and ends.remote
                }
                # Both ways: a reply that comes soon is still read from one that is severed, and it would seem to work.
                self.sever([*kept, *find_sockets(_is_to({self.store_port}))], socket.SHUT_RDWR)
                for opened in of_gloo:
                    ends = ends_of(opened)
                    if ends is not None and ends.is_listening and opened.inode not in self._knocked:
                        self._knocked.add(opened.inode)
                        knock(ends.local, range(self.world_size))
            if all_new:
                new = open_sockets() - self._sockets_before
                self.sever(find_sockets(lambda ends: not ends.is_listening, new))
            if not self._is_aborted:
                self._is_aborted = True
                self._abort()

    def sever(self, sockets: Iterable[OpenSocket], how: int = socket.SHUT_RD) -> None:
        """Until the next `call` the process keeps duplicates: a peer that has not left yet may still send into them.

        Were they closed, Gloo there could lose track of that very send, and wait for its end for ever.
        """
        new = [opened for opened in sockets if opened.inode not in self._severed]
        self._severed |= {opened.inode for opened in new}
        self._cut += sever(new, how)

    def finish(self) -> None:
        """Nothing of the function is left."""
        here.words[W_ASKED] = 0
        faulthandler.cancel_dump_traceback_later()
        self._severed.clear()
        self._knocked.clear()

    def _let_go(self) -> None:
        while self._cut:
            self._cut.pop().close()

    def _limit_silence(self) -> None:
        """A call in C that keeps the GIL stops every thread of Python, so nobody here could find that it hangs."""
        with self._changed:  # `_leave` takes it to end the limit
            if self._is_inside and self._hang_s is not None:
                _end_process_after(self._hang_s + self._limit_s)

    def _on_signal(self, _number: int, _frame: object) -> None:
        self._alive_at = time.monotonic()
        self._raise_if_ended()

    def _raise_if_ended(self) -> None:
        if not self._must_end() or self._atomic_depth or self._cleans_up(sys.exc_info()[1]):
            return
        if not _imports():
            raise Interrupted(self._why)

    # ---- its own thread

    def _must_end(self) -> bool:
        return self._is_inside and bool(self._why)

    def _cleans_up(self, handled: BaseException | None) -> bool:
        """The function is at its `except` and `finally` blocks: let it, within the limit."""
        return handled is not None and handled is not self._handled

    def _watch(self) -> None:
        look_s = LOOK_S if self._hang_s is None else min(LOOK_S, self._hang_s / LOOKS)
        while True:
            with self._changed:
                is_due = self._changed.wait_for(lambda: self._is_closed or self._must_end(), look_s)
                if self._is_closed:
                    return
                if is_due:
                    _end_process_after(self._limit_s)
            if is_due:
                self._end()
            elif self._is_inside:
                self._look()

    def _look(self) -> None:
        """Whether the function hangs: in its heartbeats, where it sends some, else in one call that does not return."""
        if here.words[W_ASKED]:
            self.fail(f"it hangs{self._where()[1]}, as its agent says")
        if self._hang_s is None:
            return
        self._limit_silence()
        # It has the handler run once the main thread is in Python, and interrupts nothing.
        _thread.interrupt_main(SIGNAL)  # type: ignore[arg-type]  # any number will do
        beat_at = here.words[W_BEAT] / 1e9
        since = beat_at if beat_at > self._begun_at else self._alive_at
        stack, where = self._where()
        limit_s = self._hang_s * (WAITING_SHARE if waits_for_others(stack) else 1.0)
        if time.monotonic() - since >= limit_s:
            self.fail(f"it hangs{where}: no progress for {self._hang_s:g} s")

    def _where(self) -> tuple[str, str]:
        """The main thread's stack, as faulthandler writes it; and " at train.py:48", the user's own line, or ""."""
        lines = []
        with self._changed:  # `_leave` takes it: nobody holds the function's frames when it is over
            frame = _main_frame()
            while frame is not None:
                lines.append((frame.f_code.co_filename, str(frame.f_lineno), frame.f_code.co_name))
                frame = frame.f_back
        where = own_line([(file, line) for file, line, _ in lines])
        stack = "\n".join(f'  File "{file}", line {line} in {name}' for file, line, name in lines)
        return stack, f" at {where}" if where else ""

    def _end(self) -> None:
        begun = time.monotonic()
        with self._atomic:
            if not self._must_end():
                return
            self._handled = handled_error()
        _log.info("ended%s: %s", self._where()[1], self._why)
        while True:
            with self._atomic:
                if not self._must_end():
                    return
                waits = not self._cleans_up(handled_error())
                took_s = time.monotonic() - begun
                self.cut(
                    meeting=waits and took_s > AGAIN_S / 2, all_new=waits and took_s > CUT_ALL_S
                )
                signal.pthread_kill(threading.main_thread().ident or 0, SIGNAL)
            with self._changed:
                self._changed.wait_for(lambda: not self._must_end(), AGAIN_S)


_running: list[Interrupter] = []  # one at most


def fail_function(why: str) -> bool:
    """End the restartable function of this process, and let it be called again. False where none runs. Any thread."""
    return any(interrupter.fail(why) for interrupter in _running)


def at_early_end(end: Callable[[BaseException], object]) -> None:
    """Call `end` when the restartable function that runs here has ended without a result. Main thread."""
    for interrupter in _running:
        interrupter.ends.append(end)


def _imports() -> bool:
    """Whether the function imports a module: a package that is left half there fails in each later attempt.

    torch imports its compiler only when the first optimizer is made, for one.
    """
    frame: FrameType | None = sys._getframe()
    while frame is not None and frame.f_code is not Interrupter.call.__code__:
        if frame.f_code.co_filename == "<frozen importlib._bootstrap>":
            return True
        frame = frame.f_back
    return False


def _end_process_after(limit_s: float) -> None:
    """With its stacks in the log, unless it is called again before, or cancelled. No thread needs the GIL for that."""
    faulthandler.dump_traceback_later(limit_s, exit=True, file=2)


def _be_watched() -> None:
    """From now on: the wait for others was no hang."""
    here.say_over(False)
    if here.words[W_BEAT]:
        here.words[W_BEAT] = time.monotonic_ns()


def _is_to(ports: set[int]) -> Callable[[Ends], bool]:
    return lambda ends: ends.remote is not None and ends.remote[1] in ports


def _main_frame() -> FrameType | None:
    return sys._current_frames().get(threading.main_thread().ident or 0)
