"""Finds the learning-rate schedulers that a script has made for an optimizer.

A scheduler refers to its optimizer, but the optimizer has no reference back, and torch has no hook
for a new scheduler. So those that exist already are found with `gc.get_referrers`. That is too slow
for every step, so later ones are noted as they are made (torch_private/new_schedulers.py).
"""

import contextlib
import gc
import inspect
from collections.abc import Iterator
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from everstep.torch_private.new_schedulers import NEW_SCHEDULERS
from everstep.torch_private.schedulers import inner_schedulers


class SchedulerSearch:
    """Finds the schedulers of one optimizer: first the `existing` ones, and later `new` ones."""

    def __init__(self, *optimizers: torch.optim.Optimizer) -> None:
        """Take the optimizer and its wrapper, if any, since a scheduler may be given either."""
        self._optimizers = optimizers
        # How many schedulers the process had made at the latest search.
        self._count_at_search = 0
        # A *gap* is a period without a running Manager, in which new schedulers go unnoticed.
        self._gaps_at_search = 0

    def existing(self) -> list[Any]:
        """Return all schedulers. This is slow, since it looks at every object of the process."""
        schedulers = self._search_process()
        self._count_at_search = NEW_SCHEDULERS.count
        return schedulers

    def _search_process(self) -> list[Any]:
        """Return all schedulers, and number those that were made while no Manager ran."""
        self._gaps_at_search = NEW_SCHEDULERS.gaps
        with _unfrozen(self._optimizers[0]):
            referrers = _referrers_of(self._optimizers)
        # The search misses a scheduler whose __dict__ another thread creates at that moment.
        noted = NEW_SCHEDULERS.alive_among(range(NEW_SCHEDULERS.count))
        candidates = {id(candidate): candidate for candidate in (*noted, *referrers)}
        schedulers = self._outermost_among(list(candidates.values()))
        # Sort them, since the order of `gc.get_referrers` changes with each garbage collection.
        schedulers.sort(key=_class_and_lambda_lines)
        for scheduler in schedulers:
            NEW_SCHEDULERS.note(scheduler)
        return schedulers

    def new(self) -> list[Any]:
        """Return the schedulers that were made since the latest search, the oldest first."""
        if self._gaps_at_search != NEW_SCHEDULERS.gaps:
            self._search_process()
        numbers = range(self._count_at_search, NEW_SCHEDULERS.count)
        if not numbers:
            return []
        self._count_at_search = numbers.stop
        return self._outermost_among(NEW_SCHEDULERS.alive_among(numbers))

    def _outermost_among(self, candidates: list[Any]) -> list[Any]:
        """Return this optimizer's schedulers, without those within another, such as a SequentialLR.

        The outer one's state contains theirs.
        """
        schedulers = [
            candidate
            for candidate in candidates
            if issubclass(type(candidate), LRScheduler)
            and any(vars(candidate).get("optimizer") is it for it in self._optimizers)
        ]
        inner = [it for outer in schedulers for it in inner_schedulers(vars(outer))]
        return [scheduler for scheduler in schedulers if scheduler not in inner]


def _class_and_lambda_lines(scheduler: Any) -> tuple[str, list[int]]:
    """Return the key to sort by: the class name, and the source lines of a LambdaLR's functions.

    Two LambdaLRs may differ only in their functions, so their settings do not tell them apart.
    Sorting by the lines gives each the same name in every replica group.
    """
    functions = vars(scheduler).get("lr_lambdas", ())
    lines = [it.__code__.co_firstlineno for it in functions if inspect.isfunction(it)]
    return type(scheduler).__name__, lines


@contextlib.contextmanager
def _unfrozen(optimizer: torch.optim.Optimizer) -> Iterator[None]:
    """Undo `gc.freeze()` within the block, if that has hidden the optimizer from searches.

    Scripts call `gc.freeze()` to shorten garbage collections. Checking the optimizer is enough: its
    schedulers are made after it, so they can be frozen only if the optimizer is frozen too.
    """
    is_frozen = _is_frozen(optimizer)
    if is_frozen:
        gc.unfreeze()
    try:
        yield
    finally:
        if is_frozen:
            gc.freeze()


def _is_frozen(optimizer: torch.optim.Optimizer) -> bool:
    """Return whether `gc.freeze()` has hidden the optimizer from `gc.get_referrers`.

    The optimizer refers to its own attributes, so it is among their referrers unless it is hidden.
    """
    # Depending on the version of Python, an object refers to its __dict__ or to the values in it.
    owners = gc.get_referrers(vars(optimizer), optimizer.param_groups)
    return all(owner is not optimizer for owner in owners)


def _referrers_of(optimizers: tuple[torch.optim.Optimizer, ...]) -> list[Any]:
    # To the garbage collector, what refers to the optimizer is either the scheduler itself or the
    # scheduler's __dict__. So also look for the owners of the dicts that refer to the optimizer.
    #
    # gc.get_objects() would be simpler. But its result would include tuples that another thread is
    # still building, and CPython allows no second reference to such a tuple.
    dictionaries = [it for it in gc.get_referrers(*optimizers) if type(it) is dict]
    return gc.get_referrers(*optimizers, *dictionaries)
