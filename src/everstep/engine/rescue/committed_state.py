"""Gives the state of the last committed step, while the script is in the middle of the next one.

A periodic checkpoint is taken between two steps. But a group that must save in an emergency is
usually further on: it waits in `backward()` or `step()`. Its weights are normally still those of
the last step. They are not if the script has changed them meanwhile: it adds noise, climbs as in
sharpness-aware minimisation, or has swapped an average in. Such weights must not be saved.

So each step begins by taking a *fingerprint* of the weights, and an emergency compares it. To read
all weights in every step would cost too much. A fingerprint therefore has torch's count of the
writes to each parameter, and a sample of its values. The sample reveals writes by way of `.data`,
which torch does not count.
"""

import collections
import contextlib
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Sequence

import torch
from torch import Tensor

from everstep.collectives.torch_private.tensors import writes_to
from everstep.collectives.torch_private.tracing import untraced
from everstep.engine.divergence.comparison import Comparison
from everstep.engine.divergence.parameter_bytes import is_dense, local_values
from everstep.engine.state.live_state import LiveState
from everstep.errors import EverstepError
from everstep.recovery.sharded import is_sharded

# This many elements are sampled from each parameter, whatever its size.
SAMPLE_ELEMENTS = 1024

# This returns pairs: a tensor that has moved on since the last step, and its value at that step.
Rollback = Callable[[], Iterable[tuple[Tensor, Tensor]]]

BETWEEN_STEPS = (
    "the script is in its own code between two steps, where its state may be half updated"
)
WEIGHTS_CHANGED = "the script has changed its weights since that step"
WEIGHTS_DIFFER = "this group's weights were found to differ from another's"


class NotCommitted(EverstepError):
    """The state of the last committed step is not at hand."""


@dataclasses.dataclass(frozen=True)
class _Mark:
    """What was noted when the state of `step` was complete."""

    step: int
    # `LiveState.loads` at that time.
    loads: int
    fingerprint: "Fingerprint"
    # The GPU that the script uses, if any. Other threads begin on GPU 0.
    gpu: int | None


class CommittedState:
    """The training thread calls `note` and `forget`. Others read while it stands still."""

    def __init__(self, state: LiveState, comparison: Comparison) -> None:
        self._state = state
        self._comparison = comparison
        self._mark: _Mark | None = None
        # What a step changes before it commits, by the name of the module: buffers, for example.
        self.rollbacks: dict[str, Rollback] = {}

    @property
    def step(self) -> int | None:
        """The step whose state was noted, or None if that state has been replaced since."""
        mark = self._mark
        return mark.step if mark is not None and mark.loads == self._state.loads else None

    @untraced
    def note(self, step: int) -> None:
        """Note that the state is that of `step` now, as a periodic checkpoint would find it."""
        is_on_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        fingerprint = Fingerprint(self._comparison.parameters_in(step))
        gpu = torch.cuda.current_device() if is_on_gpu else None
        self._mark = _Mark(step, self._state.loads, fingerprint, gpu)

    def forget(self) -> None:
        """Note that the script goes on to update its state."""
        self._mark = None

    def obstacle(self) -> str:
        """Return why `read` cannot give the state of a committed step, or "" if it can."""
        mark = self._mark
        if mark is None or self.step is None:
            return BETWEEN_STEPS
        if mark.gpu is not None:
            torch.cuda.set_device(mark.gpu)
        if not mark.fingerprint.is_unchanged():
            return WEIGHTS_CHANGED
        return WEIGHTS_DIFFER if self._comparison.differed_at == mark.step else ""

    @contextlib.contextmanager
    def reading(self) -> Iterator[dict[str, object]]:
        """Give the state as `read` does. Raises NotCommitted if it changes within the block.

        A script that seems to hang is not held, and may wake up while its state is copied.
        """
        yield self.read()
        if obstacle := self.obstacle():
            raise NotCommitted(obstacle)

    def read(self) -> dict[str, object]:
        """Return the state of `step`, without a copy. Raises NotCommitted if it is not at hand."""
        if obstacle := self.obstacle():
            raise NotCommitted(obstacle)
        earlier = {
            _memory_of(tensor): value
            for rollback in self.rollbacks.values()
            for tensor, value in rollback()
        }
        earlier.pop(None, None)
        state = self._state.save_checked()
        for part in state.values():
            assert isinstance(part, dict)
            for key, value in part.items():
                if (
                    isinstance(value, Tensor)
                    and (found := earlier.get(_memory_of(value))) is not None
                ):
                    part[key] = found.detach()
        return state


def _memory_of(tensor: Tensor) -> tuple[object, ...] | None:
    """Return what a tensor shares with its entry in a `state_dict()`, or None if it is empty."""
    values = local_values(tensor)
    if values is None:
        return None
    return values.data_ptr(), values.shape, values.dtype, is_sharded(tensor)


class Fingerprint:
    """Shows whether any of these parameters has changed. Making one does not wait for a GPU."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._parameters = parameters
        self._writes = list(map(writes_to, parameters))
        self._samples = samples_of(parameters)

    def is_unchanged(self) -> bool:
        now = Fingerprint(self._parameters)
        if now._writes != self._writes or now._samples.keys() != self._samples.keys():
            return False
        # The bytes are compared, since a NaN is not equal to itself.
        return all(
            torch.equal(sample.view(torch.uint8), now._samples[kind].view(torch.uint8))
            for kind, sample in self._samples.items()
        )


@torch.no_grad()
def samples_of(parameters: Sequence[Tensor]) -> dict[tuple[torch.device, torch.dtype], Tensor]:
    """Return a copy of the middle of each parameter, as one tensor for each device and dtype."""
    samples = collections.defaultdict(list)
    for values in map(local_values, parameters):
        if values is None or not (values.is_contiguous() or is_dense(values)):
            continue
        elements = values.numel()
        length = min(elements, SAMPLE_ELEMENTS)
        start = values.storage_offset() + (elements - length) // 2
        samples[values.device, values.dtype].append(values.as_strided((length,), (1,), start))
    return {kind: torch.cat(pieces) for kind, pieces in samples.items()}
