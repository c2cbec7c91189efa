"""Finds the large buffers that no step writes, such as quantised weights, to avoid copying them.

To undo an abort, shared_buffers.py copies a module's buffers in each step. For frozen weights that
would triple their memory. So large buffers are *on trial* in the first step, with a copy in the
host's memory. Those that the step leaves unchanged are *frozen*, and only their digest is kept.
This applies only if the buffers are not broadcast, as with `broadcast_buffers=False`.

A buffer that is written later is copied again from then on. torch's version counter reveals the
write in the next step. It misses writes by way of `.data`, so an abort also compares the digests.
An abort cannot undo such a write, and says so.
"""

import dataclasses
import logging

import torch

from everstep.replica_groups.engine.divergence.weight_digest import digest_of_all
from everstep.replica_groups.engine.reductions.buckets import local_part
from everstep.replica_groups.engine.reductions.module_buffers import ModuleBuffers, Place
from everstep.torch_private.tensors import writes_to

# Smaller buffers are always copied, and so are large ones that together have less than a bucket.
LARGE_BYTES = 64 << 10
WORTH_SPARING_BYTES = 25 << 20

_NOT_UNDONE = (
    "the buffer %s keeps what the aborted step may have written to it: the first step had left it "
    "unchanged, so it was assumed to be frozen. Later aborts restore it"
)

log = logging.getLogger("everstep")


@dataclasses.dataclass
class _Frozen:
    """What was known of a buffer before the first step, or after the last load of a state."""

    version: tuple[int, int]
    digest: int
    # While the buffer is on trial, this is its value.
    on_host: torch.Tensor | None


class FrozenBuffers:
    """Divides a module's buffers into the frozen ones and the `others`."""

    def __init__(self, buffers: ModuleBuffers) -> None:
        self._all = buffers
        self.others = buffers
        self._frozen: dict[Place, _Frozen] = {}
        self._has_begun = False
        self._are_digests_outdated = False

    def step_begins(self) -> None:
        """Call this before the step's first pass that trains, and then copy the `others`."""
        if not self._has_begun:
            self._has_begun = True
            self._begin_trial()
        elif self._are_digests_outdated:
            self._frozen = {
                place: _note(place, is_on_trial=known.on_host is not None)
                for place, known in self._frozen.items()
            }
        else:
            self._thaw(
                [at for at, known in self._frozen.items() if known.version != version_of(at)]
            )
        self._are_digests_outdated = False

    def _begin_trial(self) -> None:
        large = [place for place in self._all.places if _values(place).nbytes > LARGE_BYTES]
        if sum(_values(place).nbytes for place in large) >= WORTH_SPARING_BYTES:
            self._frozen = {place: _note(place, is_on_trial=True) for place in large}
            self.others = self._all.without(self._frozen)

    def state_replaced(self) -> None:
        self._are_digests_outdated = True

    def before_this_step(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each buffer that is on trial, with its value before the step."""
        return [
            (_values(place), known.on_host)
            for place, known in self._frozen.items()
            if known.on_host is not None and known.on_host.shape == _values(place).shape
        ]

    def step_decided(self, keeps_buffers: bool) -> None:
        """End a step for which `step_begins` was called. Undo it unless `keeps_buffers`."""
        written = [
            place
            for place, known in self._frozen.items()
            if (known.on_host is not None or not keeps_buffers)
            and known.digest != digest_of_all([_values(place)])
        ]
        if written and not keeps_buffers:
            for values, before in self.before_this_step():
                if not values.is_inference():
                    values.copy_(before)
            if self._frozen[written[0]].on_host is None:
                log.warning(_NOT_UNDONE, written[0].name)
        self._thaw(written)
        # An aborted step may have ended before it came to a buffer, so the trial continues.
        if keeps_buffers:
            for known in self._frozen.values():
                known.on_host = None

    def _thaw(self, places: list[Place]) -> None:
        """Move these buffers to the `others`, which are copied in each step."""
        for place in places:
            del self._frozen[place]
        if places:
            self.others = self._all.without(self._frozen)


def version_of(place: Place) -> tuple[int, int]:
    """Return the id of the buffer's tensor, and torch's count of the writes to it."""
    tensor = place.tensor()
    return id(tensor), 0 if tensor is None else writes_to(tensor)


def _values(place: Place) -> torch.Tensor:
    tensor = place.tensor()
    return torch.empty(0, device="cpu") if tensor is None else local_part(tensor.data)


def _note(place: Place, *, is_on_trial: bool) -> _Frozen:
    values = _values(place)
    on_host = values.to("cpu", copy=True) if is_on_trial else None
    return _Frozen(version_of(place), digest_of_all([values]), on_host)
