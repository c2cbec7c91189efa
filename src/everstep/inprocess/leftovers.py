"""Frees what a failed attempt of a restartable function has left in its process."""

import gc
import threading
import traceback

import torch

from everstep.core.error_kinds import chain_of

# With more objects than this, a collection takes several milliseconds, so `gc.freeze` pays off.
OBJECTS_MAX = 10_000


def clear_frames(error: BaseException | None) -> None:
    """Drop the local variables in the tracebacks of an error and of its causes.

    Those variables would keep the model and the process groups alive.
    """
    for each in chain_of(error):
        traceback.clear_frames(each.__traceback__)


def collect_garbage() -> None:
    """Collect all garbage, and make later collections quick if that is safe.

    A full collection takes 0.1 s with torch's modules, and 0.2 s with its compiler's. So the
    objects that survive are frozen (`gc.freeze`), and later collections skip them.

    Suppose that a surviving object refers to a tensor, and becomes garbage in the next attempt of
    the restartable function. If it were frozen, no collection would free the tensor's memory. So we
    freeze only if none of the objects to be frozen refers to a tensor.

    Objects that are frozen already need no such check, and `gc.get_referrers` does not see them. An
    example is a model that was made before the first attempt: restartable.py has frozen it.
    """
    gc.collect()
    if len(gc.get_objects()) > OBJECTS_MAX:
        tensors = tuple(it for it in gc.get_objects() if issubclass(type(it), torch.Tensor))
        # A list would be copied for the call, and that copy would be a referrer too.
        if all(referrer is tensors for referrer in gc.get_referrers(*tensors)):
            gc.freeze()


def scripts_threads() -> list[threading.Thread]:
    """Return the living threads that belong neither to Everstep nor to torch."""
    # Once one of torch's C++ threads has run Python code, it stays listed as a _DummyThread.
    return [
        thread
        for thread in threading.enumerate()
        if not isinstance(thread, threading._DummyThread)
        and not thread.name.startswith("everstep-")
    ]
