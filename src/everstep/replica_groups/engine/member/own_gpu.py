"""Counts the time that this rank's GPU computes as the rank's own, and not as a wait for others.

The lighthouse finds a hung group or a straggler by its activity: that group is COMPUTING while the
others are WAITING. But a host only queues kernels, and comes to the reduction long before its GPU
does. If it began to wait there, the group whose GPU hangs would look like all the others.

So before the training thread waits for other groups, it waits for its own GPU, and is COMPUTING
meanwhile. That costs no time, since the reduction cannot end before its input is computed.
"""

import functools
import time
from collections.abc import Callable, Sequence

import torch

from everstep.core.messages import Activity
from everstep.replica_groups.collectives import nccl_gpu
from everstep.replica_groups.collectives.process_group import Work
from everstep.replica_groups.engine.member.timekeeper import Timekeeper
from everstep.torch_private.streams import current_stream

# A GPU can be held up by another group too. A group peer rank may wait for that group, or CUDA may
# run our stream behind a reduction. The GPU counts as held up if it has an unfinished reduction,
# and has not come to the next one for this long. Buckets follow each other within milliseconds in a
# model of any size, and a group counts as stuck after 10 s at the earliest.
HELD_UP_AFTER_S = 2.0


class OwnGpu:
    """Follows how far the script's stream has come. Only the training thread uses it."""

    def __init__(self, device: torch.device, timekeeper: Timekeeper) -> None:
        self._device = device
        self._timekeeper = timekeeper
        # The reductions since the last `wait`, and for each whether its input is computed.
        self._works: list[Work] = []
        self._inputs: list[Callable[[], bool]] = []

    def note_reduction(self, work: Work) -> None:
        """Call this right after the reduction has been issued."""
        self._works.append(work)
        self._inputs.append(self._mark_stream())

    def wait(self, meanwhile: Callable[[], object]) -> bool:
        """Wait for all that the script has queued. Return False if it had ended already.

        After True, the caller must mark the thread's next activity. `meanwhile` may raise.
        """
        works, self._works = self._works, []
        inputs, self._inputs = self._inputs, []
        has_ended = self._mark_stream()
        if has_ended():
            return False
        self._timekeeper.mark(Activity.COMPUTING)
        for position, is_reached in enumerate([*inputs, has_ended]):
            self._wait_for(is_reached, works[:position], meanwhile)
        return True

    def _wait_for(
        self,
        is_reached: Callable[[], bool],
        earlier: Sequence[Work],
        meanwhile: Callable[[], object],
    ) -> None:
        """`earlier` are the reductions to which the GPU has come already."""
        began_at = time.monotonic()
        was_held_up = False
        while not is_reached():
            meanwhile()
            waited_s = time.monotonic() - began_at
            is_held_up = waited_s > HELD_UP_AFTER_S and not all(w.is_completed() for w in earlier)
            if is_held_up != was_held_up:
                was_held_up = is_held_up
                self._timekeeper.mark(Activity.WAITING if is_held_up else Activity.COMPUTING)
            time.sleep(nccl_gpu.pause_after(waited_s))
        if was_held_up:
            self._timekeeper.mark(Activity.COMPUTING)

    def _mark_stream(self) -> Callable[[], bool]:
        """Return a function that says whether all that has been queued by now has ended."""
        event: torch.cuda.Event = current_stream(self._device).record_event()
        return functools.partial(nccl_gpu.is_reached, event)
