"""Notes the learning-rate schedulers that are made while a Manager runs.

They become part of the state without being registered (replica_groups/optim/scheduler_search.py). torch has
no hook for a new scheduler, so `__init__` is wrapped. One `__new__` would serve all classes, but
could not be taken back: once it is deleted, CPython lets the class take no arguments any more.
"""

import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from torch.optim.lr_scheduler import LRScheduler

from everstep.torch_private.patches import Undo, is_replaced, replace


class _NewSchedulers:
    """Numbers the schedulers of this process. It keeps none of them alive."""

    def __init__(self) -> None:
        self.count = 0
        # The number of past periods without a `watch`, in which new schedulers went unnoticed.
        self.gaps = 0
        self._by_number: weakref.WeakValueDictionary[int, LRScheduler]
        self._by_number = weakref.WeakValueDictionary()
        self._by_id: weakref.WeakValueDictionary[int, LRScheduler] = weakref.WeakValueDictionary()
        self._lock = threading.Lock()

    def watch(self) -> Undo:
        """Note every scheduler that is made from now on. Return a function to stop this."""
        if not is_replaced(LRScheduler, "__init__"):
            self.gaps += 1
        patches = contextlib.ExitStack()
        for kind in {LRScheduler, *filter(_sets_itself_up, _subclasses_of(LRScheduler))}:
            patches.callback(replace(kind, "__init__", self._noting))
        return patches.close

    def _noting(self, original: Callable[..., None]) -> Callable[..., None]:
        # `wraps` keeps the signature of the class, which configuration libraries read.
        @functools.wraps(original)
        def note_and_set_up(scheduler: LRScheduler, /, *args: Any, **kwargs: Any) -> None:
            self.note(scheduler)
            original(scheduler, *args, **kwargs)

        return note_and_set_up

    def note(self, scheduler: LRScheduler) -> None:
        """Give the scheduler the next number, unless it has one."""
        with self._lock:
            if id(scheduler) not in self._by_id:
                self._by_id[id(scheduler)] = scheduler
                self._by_number[self.count] = scheduler
                self.count += 1

    def alive_among(self, numbers: range) -> list[LRScheduler]:
        """Return the schedulers with these numbers that have not been garbage collected."""
        return [it for it in map(self._by_number.get, numbers) if it is not None]


def _subclasses_of(kind: type[LRScheduler]) -> Iterator[type[LRScheduler]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses_of(subclass)


def _sets_itself_up(kind: type) -> bool:
    """Return whether the class has an `__init__` that calls no other, as SequentialLR has."""
    code = getattr(vars(kind).get("__init__"), "__code__", None)
    return code is not None and "__init__" not in code.co_names


NEW_SCHEDULERS = _NewSchedulers()
