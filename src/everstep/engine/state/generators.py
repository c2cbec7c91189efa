"""Lists the global random number generators of a process, and borrows them from the script."""

import random
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import torch


class Generator(NamedTuple):
    name: str
    get_state: Callable[[], Any]
    set_state: Callable[[Any], object]
    seed: Callable[[int], object]


def generators(with_unused_gpu: bool = False) -> Iterator[Generator]:
    """Yield the generators that this process uses.

    With `with_unused_gpu`, the GPU's is included even if CUDA has not been initialized yet.
    """
    # torch.manual_seed also seeds the GPUs that are used later.
    yield Generator("torch", torch.get_rng_state, torch.set_rng_state, torch.manual_seed)
    yield Generator("python", random.getstate, random.setstate, random.seed)
    cuda = torch.cuda
    is_used = cuda.is_initialized()  # type: ignore[no-untyped-call]
    if is_used or (with_unused_gpu and cuda.is_available()):
        yield Generator("cuda", cuda.get_rng_state, cuda.set_rng_state, cuda.manual_seed)
    # A script that has not imported NumPy has drawn nothing from it.
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        yield Generator("numpy", numpy.random.get_state, _set_numpy_state, numpy.random.seed)


def _set_numpy_state(state: Any) -> None:
    if isinstance(state, tuple) and hasattr(state[1], "tolist"):
        # NumPy takes the 624 numbers one by one, which is several times faster from a list.
        state = (state[0], state[1].tolist(), *state[2:])
    sys.modules["numpy"].random.set_state(state)


def seed_generators(seed: int) -> None:
    """Seed the generators that this process uses now. `seed` has at most 32 bits."""
    for generator in generators():
        if generator.name == "torch":
            # torch.manual_seed is slow, and also seeds GPUs whose state nobody has kept.
            torch.default_generator.manual_seed(seed)
        else:
            generator.seed(seed)


class BorrowedGenerators:
    """Seeds the generators for a while. Afterwards the script draws as if nothing had happened."""

    def __init__(self) -> None:
        # The script's own states, while the generators are borrowed.
        self._kept: list[tuple[Generator, Any]] = []

    @property
    def are_borrowed(self) -> bool:
        return bool(self._kept)

    def seed(self, seed: int) -> None:
        if not self._kept:
            self._kept = [(generator, generator.get_state()) for generator in generators()]
        seed_generators(seed)

    def give_back(self) -> None:
        kept, self._kept = self._kept, []
        for generator, state in kept:
            generator.set_state(state)
