"""Notices a thread that prefetches from a passed stream, whose saved position is then ahead.

A thread may also read a batch for which the training waits, and that loses nothing. To tell the two
apart, a new training *holds* another thread's call of a passed object's method. If the training waits,
the call continues. If it completes a step instead, that step has not needed the call. The training
thread then pauses, lets the call run, and sees whether it gives a batch and advances the position.
"""

import contextlib
import dataclasses
import inspect
import sys
import threading
import time
import traceback
from collections.abc import Collection, Iterator, Mapping
from types import CodeType, FrameType

import numpy
import torch

from everstep.memory.loaders.read_ahead import (
    PAUSE_S,
    Integers,
    has_other_threads,
    saved_integers,
    without,
)
from everstep.memory.resizing import trees
from everstep.monitor.calls import listen
from everstep.state.objects import Objects

# A call is held for at most this long, so a prefetcher goes unnoticed if each step takes longer.
HOLD_S = 10.0
# The training waits this long for a held call to return.
READ_S = 2.0
# A training thread that uses no CPU for this long waits too, as in a loop with `sleep()`.
IDLE_S = 0.5
POLL_S = 0.01
# Once the training has waited for this many held calls, no more are held until its step ends.
WAITS_MAX = 2

_ARRAYS = (torch.Tensor, numpy.ndarray)
_ITERATING = ("__iter__", "__next__")
# A thread whose innermost frame is in one of these modules waits for another thread.
_WAITING = ("threading", "selectors")
_IS_AHEAD = (
    "another thread reads ahead in the passed object {!r}, so a resume would lose batches. Read it "
    "in the loop instead, or do not pass it and put the prefetcher inside memory.iter()"
)


@dataclasses.dataclass
class _Call:
    """A held call. Its own thread sets `has_given_batch`, and then `has_returned`."""

    name: str
    frame: FrameType
    may_run: threading.Event = dataclasses.field(default_factory=threading.Event)
    has_returned: threading.Event = dataclasses.field(default_factory=threading.Event)
    has_given_batch: bool = False


class ThreadReads(contextlib.ExitStack):
    """Watches the passed objects from `watch` until `close`. Use it on the training thread."""

    def __init__(self, objects: Objects) -> None:
        super().__init__()
        self._objects = without(objects, ())
        self._training_thread = threading.get_ident()
        self._cpu_clock = time.pthread_getcpuclockid(self._training_thread)
        # These are the objects' names by their ids. A loader's iterator stands for the loader.
        self._names: dict[int, str] = {}
        self._methods: set[CodeType] = set()
        # Another thread sets this. After a timeout it stays, so a step is delayed only once.
        self._held: _Call | None = None
        self._waits = 0

    def watch(self) -> None:
        # The listeners outlive this, and must not keep the objects alive.
        self.callback(self._objects.clear)
        for name, owner in self._objects.items():
            attributes = getattr(owner, "__dict__", {}).values()
            for it in (owner, *(it for it in attributes if isinstance(it, Iterator))):
                self._names[id(it)] = name
                for key, wrapper in inspect.getmembers_static(type(it), inspect.isfunction):
                    if inspect.isfunction(method := inspect.unwrap(wrapper)):
                        self._methods.add(method.__code__)
                        # A method that needs arguments may transform data, as a normalizer does.
                        needed = method.__code__.co_argcount - len(method.__defaults__ or ())
                        if key in _ITERATING or (needed == 1 and not key.startswith("_")):
                            self.callback(listen(method, self._hold, self._note_result))

    def why_ahead(self, restored: Collection[object]) -> str:
        """After a step, say which position is ahead, or return "". Readers restore the `restored`."""
        self._waits = 0
        is_watching = self._methods and self._objects
        if is_watching and self._held is None and has_other_threads():
            time.sleep(PAUSE_S)
        if not is_watching or (call := self._held) is None:
            return ""
        owner = self._objects[call.name]
        is_checked = not call.may_run.is_set() and not any(owner is it for it in restored)
        before = saved_integers(owner) if is_checked else {}
        # Further threads may change the object, as the actors change a replay buffer.
        time.sleep(PAUSE_S)
        is_checked = is_checked and saved_integers(owner) == before
        call.may_run.set()
        is_read = is_checked and call.has_returned.wait(READ_S) and call.has_given_batch
        self._held = None
        is_ahead = is_read and _has_advanced(before, saved_integers(owner))
        return _IS_AHEAD.format(call.name) if is_ahead else ""

    def _hold(self, _: object) -> None:
        is_training = threading.get_ident() == self._training_thread
        if is_training or self._held is not None or self._waits >= WAITS_MAX:
            return
        # An object whose own thread reads ahead is trusted to allow for that in its state.
        if len(calls := self._calls()) != 1:
            return
        self._held = call = calls[0]
        began_at = busy_at = time.monotonic()
        cpu_s = 0.0
        while not call.may_run.wait(POLL_S) and self._objects:
            now = time.monotonic()
            frame = sys._current_frames().get(self._training_thread)
            if frame is None or now > began_at + HOLD_S:
                break
            package = frame.f_globals.get("__name__", "").partition(".")[0]
            former_cpu_s, cpu_s = cpu_s, time.clock_gettime(self._cpu_clock)
            # Within torch, an idle thread waits for a backward pass or for other ranks.
            if package == "torch" or cpu_s - former_cpu_s > POLL_S / 10:
                busy_at = now
            if package in _WAITING or now > busy_at + IDLE_S:
                self._waits += 1
                self._held = None
                break
        call.may_run.set()

    def _note_result(self, variables: Mapping[str, object]) -> None:
        call = self._held
        # The callers of this are `listen`'s callback, and then the method.
        if call is not None and call.frame is sys._getframe(2):
            has_data = any(isinstance(it, _ARRAYS) for _, it in trees.walk(variables["return"]))
            call.has_given_batch = has_data or call.frame.f_code.co_name in _ITERATING
            call.has_returned.set()

    def _calls(self) -> list[_Call]:
        """Return the calls of the objects' methods that this thread is within."""
        stack = traceback.walk_stack(sys._getframe())
        frames = (it for it, _ in stack if it.f_code in self._methods)
        by_owner = ((id(next(iter(it.f_locals.values()), None)), it) for it in frames)
        return [_Call(self._names[owner], it) for owner, it in by_owner if owner in self._names]


def _has_advanced(before: Integers, after: Integers) -> bool:
    """Return whether an integer has grown. A call that also resets one has emptied a meter."""
    pairs = [(before.get(path, 0), it) for path, it in after.items()]
    return any(new > old for old, new in pairs) and not any(old and not new for old, new in pairs)
