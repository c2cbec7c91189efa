"""Lets a worker reach its in-memory session without the checkpointer, which a trainer hides."""

import functools
import gc
import weakref

from everstep.memory.memory_session import MemorySession
from everstep.memory.resumer import Resumer


def latest_session():
    """Return the session of the stage that has last loaded or trained the objects, or None."""
    try:
        return _session_of(Resumer.latest)() if Resumer.latest and Resumer.latest() else None
    except StopIteration:
        return None


@functools.cache
def _session_of(resumer):
    sessions = (it for it in gc.get_objects() if type(it) is MemorySession)
    return weakref.ref(next(it for it in sessions if it.stage is resumer().stage))
