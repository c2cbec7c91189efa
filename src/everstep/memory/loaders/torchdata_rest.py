"""Has a StatefulDataLoader read the redistributed rest of a pass (batching.py).

The script may save the loader's `state_dict()` in its own checkpoints. So the loader itself is
read, and its own batch sampler advances with each batch.
"""

import contextlib
import itertools
from collections.abc import Iterator
from typing import Any

from everstep.memory.loaders.batching import batches_after
from everstep.state.stateful import has_state_dict


@contextlib.contextmanager
def redistributing(loader: Any, index: int, samples: int) -> Iterator[None]:
    """Make batch `index` begin after these samples, in the pass that is opened within the block."""
    # This drops the loader's iterator, and any state that the script has loaded.
    loader.load_state_dict({})
    loader.next_iter_state = None
    own = loader.batch_sampler
    # A DataLoader rejects assignments to this attribute.
    vars(loader)["batch_sampler"] = _BatchSampler(own, index, batches_after(loader, samples))
    try:
        yield
    finally:
        vars(loader)["batch_sampler"] = own


class _BatchSampler:
    """Persistent workers keep this sampler, so its later passes are those of the loader's own."""

    def __init__(self, own: Any, index: int, rest: Iterator[list[int]]) -> None:
        self._own = own
        self.index = index
        self.rest = rest
        # The loader calls `iter()` several times before it reads.
        self.has_begun = False

    def begin(self) -> None:
        """Draw the order, before the end of the loader's own pass can change the epoch."""
        if not self.has_begun:
            self.has_begun = True
            self.rest = itertools.chain(list(itertools.islice(self.rest, 1)), self.rest)

    def __len__(self) -> int:
        return len(self._own)

    def __iter__(self) -> Iterator[list[int]]:
        own: Iterator[list[int]] = iter(self._own)
        if self.has_begun:
            return own
        return (_StatefulBatches if has_state_dict(own) else _Batches)(self, own)


class _Batches:
    def __init__(self, sampler: _BatchSampler, own: Any) -> None:
        self._sampler = sampler
        self._own = own
        self._count = 0

    def __iter__(self) -> Iterator[list[int]]:
        return self

    def __next__(self) -> list[int]:
        self._sampler.begin()
        self._count += 1
        own: list[int] = next(self._own, [])
        return own if self._count <= self._sampler.index else next(self._sampler.rest)


class _StatefulBatches(_Batches):
    def state_dict(self) -> Any:
        return self._own.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self._own.load_state_dict(state)
