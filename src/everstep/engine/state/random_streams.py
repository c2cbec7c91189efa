"""Keeps a rank that returns from drawing the random numbers of its first life again.

Its script has set the same seed as then. One that draws its batches at random would train on the
same batches after every restart. So each generator continues as the script has set it up:

- If it was equal on all ranks when the job's loop began, it takes the donor's state.
- Otherwise it gets a new seed.
"""

from typing import Any

import torch
import xxhash

from everstep.engine.state.generators import generators

_NAMES = ("torch", "cuda", "python", "numpy")


class RandomStreams:
    """The generators of one rank."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        # The names of the generators from which all ranks draw the same numbers.
        self._shared: set[str] = set()
        # The states that those generators were last given, and torch's seed in that state.
        self._loaded: dict[str, Any] = {}
        self._loaded_seed = 0

    def digests(self) -> torch.Tensor:
        """Return a digest of each generator, and its negation, for a minimum over all ranks."""
        own = {each.name: _digest(each.get_state()) for each in generators()}
        digests = torch.tensor([own.get(name, 0) for name in _NAMES], device="cpu")
        return torch.stack([digests, -digests], dim=1)

    def note_extremes(self, extremes: torch.Tensor) -> None:
        rows = zip(_NAMES, extremes.tolist(), strict=True)
        self._shared = {name for name, (lowest, negated) in rows if lowest == -negated}

    def state_dict(self) -> dict[str, object]:
        return {each.name: _without_arrays(each.get_state()) for each in generators()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for generator in generators():
            if generator.name not in state:
                continue
            if generator.name in self._shared:
                generator.set_state(state[generator.name])
            else:
                generator.seed(_digest((self._rank, state[generator.name])))
        self._loaded = {name: state[name] for name in self._shared & state.keys()}
        self._loaded_seed = torch.initial_seed()

    def restore_shared(self) -> None:
        """Give the shared generators their loaded states again.

        Those states already include what the script draws at the start of the epoch, and what its
        loader draws up to the job's batch.
        """
        # Another seed than the donor's shows that this epoch seeds each rank differently.
        if "torch" in self._loaded and torch.initial_seed() != self._loaded_seed:
            return
        for generator in generators():
            if generator.name in self._loaded:
                generator.set_state(self._loaded[generator.name])


def _without_arrays(state: object) -> object:
    """`torch.load` refuses NumPy's arrays, and users open converted checkpoints with it."""
    if not isinstance(state, tuple):
        return state
    return tuple(part.tolist() if hasattr(part, "tolist") else part for part in state)


def _digest(state: object) -> int:
    """Return 32 bits, since NumPy takes no longer seed."""
    if isinstance(state, tuple):
        state = [_digest(part) for part in state]
    elif hasattr(state, "tolist"):
        state = state.tolist()
    return xxhash.xxh32_intdigest(repr(state).encode())
