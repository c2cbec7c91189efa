"""Keeps a restarted rank of a converted script from repeating its earlier random numbers.

The script sets the same seed at every start. A script that draws its batches at random would train
on the same batches after every restart. So each generator continues as the script has set it up:

- If it was equal on all ranks when the job's loop began, it takes the donor's state.
- Otherwise it gets a new seed.

The ranks compare their generators with a collective before the loop (engine/converted/world.py). A restarted
rank gets that collective's recorded result, and so knows which generators were equal.

After the load, a rank that rejoins in mid-epoch still runs the code at the start of the epoch, and
its loader seeks to the job's batch. Both repeat draws that the loaded states include, so
`restore_shared` then sets those states once more.
"""

import random
from typing import Any

import torch
import xxhash

from everstep.state.generators import (
    current_generators,
    get_generator_state,
    seed_generator,
    set_generator_state,
)

_NAMES = ("torch", "cuda", "python", "numpy")
# Python and NumPy use a Mersenne Twister, whose key changes after each block of this many words.
_BLOCK_WORDS = 624
# Following this many blocks takes some milliseconds, and covers the draws at an epoch's start.
_BLOCKS_MAX = 2000


class RandomStreams:
    """Saves one rank's global random number generators, and restores or reseeds them at a load."""

    def __init__(self, rank: int) -> None:
        self._rank = rank
        # The names of the generators from which all ranks draw the same numbers.
        self._shared: set[str] = set()
        # The states that those generators were last given, and torch's seed in that state.
        self._loaded: dict[str, Any] = {}
        self._loaded_seed = 0
        self._has_checked_seeds = False

    def digests(self) -> torch.Tensor:
        """Return a digest of each generator, and its negation, for a minimum over all ranks."""
        own = {name: _digest(get_generator_state(it)) for name, it in current_generators().items()}
        digests = torch.tensor([own.get(name, 0) for name in _NAMES], device="cpu")
        return torch.stack([digests, -digests], dim=1)

    def note_extremes(self, extremes: torch.Tensor) -> None:
        """Note which generators are equal on all ranks, given the minimum of their `digests()`."""
        rows = zip(_NAMES, extremes.tolist(), strict=True)
        self._shared = {name for name, (lowest, negated) in rows if lowest == -negated}

    def state_dict(self) -> dict[str, object]:
        return {
            name: _without_arrays(get_generator_state(it))
            for name, it in current_generators().items()
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, generator in current_generators().items():
            if name not in state:
                continue
            if name in self._shared:
                set_generator_state(generator, state[name])
            else:
                # The new seed differs by rank, and changes as the job's state advances.
                seed_generator(generator, _digest((self._rank, state[name])), with_all_gpus=True)
        self._loaded = {name: state[name] for name in self._shared & state.keys()}
        self._loaded_seed = torch.initial_seed()
        self._has_checked_seeds = False

    def forget_reseeded(self) -> None:
        """Stop restoring each generator that the script may have reseeded since the load.

        A script may seed each rank differently at the start of an epoch. The donor's state would
        then give this rank the donor's numbers. Call this before the loader seeks, which may draw
        any amount of numbers.
        """
        if self._has_checked_seeds:
            return
        self._has_checked_seeds = True
        for name, generator in current_generators().items():
            if name not in self._loaded:
                continue
            if name in ("torch", "cuda"):
                # `torch.manual_seed` seeds both, so the CPU's seed stands for the GPU's too.
                has_same_seed = torch.initial_seed() == self._loaded_seed
            else:
                has_same_seed = _leads_to(self._loaded[name], get_generator_state(generator))
            if not has_same_seed:
                del self._loaded[name]

    def restore_shared(self) -> None:
        """Give the shared generators their loaded states again.

        Those states already include what the script draws at the start of the epoch, and what its
        loader draws up to the job's batch.
        """
        self.forget_reseeded()
        for name, generator in current_generators().items():
            if name in self._loaded:
                set_generator_state(generator, self._loaded[name])


def _leads_to(earlier: Any, later: Any) -> bool:
    """Return whether draws alone have led from one state of a Mersenne Twister to the other.

    This follows at most _BLOCKS_MAX blocks, and returns False if the states are further apart.
    """
    if not isinstance(earlier, tuple | list) or not isinstance(later, tuple):
        # The script has given NumPy another kind of generator.
        return False
    first, last = (tuple(map(int, state[1][:_BLOCK_WORDS])) for state in (earlier, later))
    twister = random.Random()
    twister.setstate((twister.VERSION, (*first, _BLOCK_WORDS), None))
    for _ in range(_BLOCKS_MAX):
        if twister.getstate()[1][:_BLOCK_WORDS] == last:
            return True
        twister.getrandbits(32 * _BLOCK_WORDS)
    return False


def _without_arrays(state: object) -> object:
    """Return a generator's state with lists in place of NumPy's arrays.

    `torch.load` refuses those arrays, and users open checkpoints with it after
    `dcp_to_torch_save`.
    """
    if not isinstance(state, tuple):
        return state
    return tuple(part.tolist() if hasattr(part, "tolist") else part for part in state)


def _digest(state: object) -> int:
    """Return a 32-bit hash of the state. It also seeds NumPy, which takes no more bits."""
    if isinstance(state, tuple):
        state = [_digest(part) for part in state]
    elif hasattr(state, "tolist"):
        state = state.tolist()
    return xxhash.xxh32_intdigest(repr(state).encode())
