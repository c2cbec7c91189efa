"""Carries the training loader's state from the last epoch of one job into the next job's first.

The final checkpoint of an `es.MemoryCheckpointer` is not within a pass through the loader. But if a
later job adds epochs, their batches depend on what the earlier passes have left in the loader, such
as the state of its sampler's generator. Those are the `Leftovers`.
"""

import contextlib
import weakref
from collections.abc import Callable

import msgspec

from everstep.memory.loaders.reader import LoaderReader
from everstep.memory.loaders.reader_bookmark import Leftovers
from everstep.state.random_state import States


class NextPass(msgspec.Struct, frozen=True, kw_only=True):
    """What the training loader needs to begin one more epoch. This is a stored format."""

    # The number of the training loop within its epoch.
    loop: int
    leftovers: Leftovers
    # The loader's own generators had these states when the script first passed it.
    initial_generators: States

    def apply(self, reader: LoaderReader, *, is_resized: bool = False) -> None:
        """Give the leftovers to the reader's loader. Call this before the reader is opened."""
        reader = reader.unwrapped
        # A generator with another state was seeded by the script for this epoch.
        generators = {
            name: state
            for name, state in self.leftovers.generators.items()
            if reader.parts.initial_generators.get(name) == self.initial_generators.get(name)
        }
        leftovers = msgspec.structs.replace(self.leftovers, generators=generators)
        reader.continue_after(reader.resized_leftovers(leftovers) if is_resized else leftovers)


class TrainingLoader:
    """Follows the loader of the training loop through the epochs."""

    def __init__(self) -> None:
        self._previous: Callable[[], object] | None = None
        self._initial_generators: States = {}
        self._last: tuple[int, LoaderReader] | None = None

    def note_pass(self, loop: int, reader: LoaderReader, *, is_last: bool) -> None:
        """Note that inner loop `loop` trains on this reader. `is_last` marks the last epoch."""
        reader = reader.unwrapped
        is_replaced = self._previous is not None and self._previous() is not reader.loader
        if self._previous is None or is_replaced:
            self._initial_generators = reader.parts.initial_generators
        # A list takes no weak reference, and has no state either.
        with contextlib.suppress(TypeError):
            self._previous = weakref.ref(reader.loader)
        # A script that creates a loader for each epoch carries nothing over.
        if is_last and not is_replaced:
            self._last = (loop, reader)

    def next_pass(self) -> NextPass | None:
        """Return what the last epoch's loader carries over, or None. A second call returns None."""
        if self._last is None:
            return None
        loop, reader = self._last
        self._last = None
        leftovers = reader.leftovers()
        return NextPass(loop=loop, leftovers=leftovers, initial_generators=self._initial_generators)
