"""Gives the state of the last committed step, while the script is in the middle of the next one.

A periodic checkpoint is taken between two steps. But a group that must save in an emergency is
usually further on: it waits in `backward()` or `step()`. Its weights are normally still those of
the last step. They are not if the script has changed them meanwhile: it adds noise, climbs as in
sharpness-aware minimisation, or has swapped an average in. Such weights must not be saved.

So each step begins by taking a fingerprint of the weights, and an emergency compares it.
"""

import contextlib
import dataclasses
from collections.abc import Iterator

import torch
from torch import Tensor

from everstep.errors import EverstepError
from everstep.replica_groups.engine.divergence.comparison import Comparison
from everstep.replica_groups.engine.divergence.fingerprint import Fingerprint
from everstep.replica_groups.engine.state.live_state import LiveState
from everstep.state.inspection.parameter_bytes import local_values
from everstep.state.sharded import is_sharded
from everstep.torch_private.tracing import untraced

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
    fingerprint: Fingerprint
    # The GPU that the script uses, if any. Other threads begin on GPU 0.
    gpu: int | None


class CommittedState:
    """Reads the state of the last committed step, after checking that the weights still match it.

    The training thread calls `note` and `forget`. The emergency save's thread reads the state while
    the training thread is paused, or seems to hang.
    """

    def __init__(self, state: LiveState, comparison: Comparison) -> None:
        self._state = state
        self._comparison = comparison
        self._mark: _Mark | None = None

    @property
    def step(self) -> int | None:
        """The step whose state was noted, or None if that state has been replaced since."""
        mark = self._mark
        return mark.step if mark is not None and mark.loads == self._state.loads else None

    @untraced
    def note(self, step: int) -> None:
        """Note that the state is that of `step` now, as a periodic checkpoint would find it."""
        is_on_gpu = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
        fingerprint = Fingerprint(self._comparison.known_parameters())
        gpu = torch.cuda.current_device() if is_on_gpu else None
        self._mark = _Mark(step, self._state.loads, fingerprint, gpu)

    def forget(self) -> None:
        """Invalidate the noted state, as when the script proceeds to update it."""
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

        A script that seems to hang is not paused, and may wake up while its state is copied.
        """
        yield self.read()
        if obstacle := self.obstacle():
            raise NotCommitted(obstacle)

    def read(self) -> dict[str, object]:
        """Return the state of `step`, without a copy. Raises NotCommitted if it is not at hand."""
        if obstacle := self.obstacle():
            raise NotCommitted(obstacle)
        # The unfinished step may have changed buffers, such as BatchNorm's statistics. Each
        # module's `rollback` returns those tensors with their committed values, which are saved
        # instead.
        earlier = {
            _memory_of(tensor): value
            for rollback in self._state.registry.rollbacks.values()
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
