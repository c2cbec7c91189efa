"""A small file in memory, in which a rank with in-memory checkpoints shows how far it has come.

The agent holds it open, and so can read it after the rank's death.
"""

import os
import struct
import threading
from typing import Any, NamedTuple

from everstep.core.memory.history import Phase
from everstep.net.memory_file import memory_file

_LAYOUT = struct.Struct("<QB???")


class RankProgress(NamedTuple):
    # The number of optimizer steps that the loop has made.
    step: int = 0
    phase: Phase = Phase.SETUP
    has_left_loop: bool = False
    # If its agent asks, the rank saves at a step boundary and exits.
    can_stop: bool = False
    # The script has no handler for SIGTERM, and Everstep has installed one.
    catches_sigterm: bool = False


class ProgressFile:
    """The rank's side. Any thread may call `update`, which does nothing after `close`."""

    def __init__(self) -> None:
        self.descriptor = -1
        self._progress = RankProgress()
        self._lock = threading.Lock()

    def open(self, step: int) -> None:
        self.descriptor = memory_file("everstep-progress")
        self.update(step=step)

    def update(self, **fields: Any) -> None:
        with self._lock:
            self._progress = self._progress._replace(**fields)
            if self.descriptor >= 0:
                os.pwrite(self.descriptor, _LAYOUT.pack(*self._progress), 0)

    def close(self) -> None:
        with self._lock:
            if self.descriptor >= 0:
                os.close(self.descriptor)
            self.descriptor = -1


def read_rank_progress(descriptor: int) -> RankProgress:
    step, phase, *others = _LAYOUT.unpack(os.pread(descriptor, _LAYOUT.size, 0))
    return RankProgress(step, Phase(phase), *others)
