"""Lists the global random number generators of a process, and saves, restores and seeds generators.

A resumed script needs their states to draw the same numbers again. A generator may be from torch,
NumPy or Python. The modules `random`, `numpy.random` and `torch.cuda` stand for the generators
behind their functions. The generators' names are keys in checkpoints.
"""

import random
import sys
from collections.abc import Callable
from typing import Any

import torch

Generators = dict[str, Any]


def cpu_generators() -> Generators:
    generators = {"torch": torch.default_generator, "python": random}
    # A script that has not imported NumPy has drawn nothing from it.
    if (numpy := sys.modules.get("numpy")) is not None:
        generators["numpy"] = numpy.random
    return generators


def current_generators(*, with_unused_gpu: bool = False) -> Generators:
    """Return the CPU's generators, and that of the current GPU once CUDA is initialized.

    With `with_unused_gpu`, the GPU's is included even before that.
    """
    generators = cpu_generators()
    if _is_cuda_initialized() or (with_unused_gpu and torch.cuda.is_available()):
        generators["cuda"] = torch.cuda
    return generators


def global_generators() -> Generators:
    """Return the CPU's generators, and those of all GPUs once CUDA is initialized."""
    generators = cpu_generators()
    if _is_cuda_initialized():
        on_gpus: tuple[torch.Generator, ...] = torch.cuda.default_generators
        generators |= {f"cuda:{index}": generator for index, generator in enumerate(on_gpus)}
    return generators


def _is_cuda_initialized() -> bool:
    return bool(torch.cuda.is_initialized())  # type: ignore[no-untyped-call]


def get_generator_state(generator: Any, *, legacy: bool = True) -> Any:
    """Return the state in its library's own form. `legacy` is that of `numpy.random.get_state`."""
    if generator is torch.cuda:
        return torch.cuda.get_rng_state()
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if hasattr(generator, "getstate"):
        return generator.getstate()
    if hasattr(generator, "get_state"):
        return generator.get_state(legacy=legacy)
    return generator.bit_generator.state


def set_generator_state(generator: Any, state: Any) -> None:
    if generator is torch.cuda:
        torch.cuda.set_rng_state(state)
    elif hasattr(generator, "setstate"):
        version, words, next_gaussian = state
        generator.setstate((version, tuple(words), next_gaussian))
    elif hasattr(generator, "set_state"):
        if isinstance(state, tuple) and hasattr(state[1], "tolist"):
            # NumPy takes the 624 numbers one by one, which is several times faster from a list.
            state = (state[0], state[1].tolist(), *state[2:])
        generator.set_state(state)
    else:
        generator.bit_generator.state = state


def seed_generator(generator: Any, seed: int, *, with_all_gpus: bool = False) -> None:
    """Seed a global generator. `seed` has at most 32 bits, since NumPy takes no more.

    With `with_all_gpus`, torch's seed also applies to all GPUs, used or not. That is slow.
    """
    if with_all_gpus and generator is torch.default_generator:
        torch.manual_seed(seed)
    elif hasattr(generator, "manual_seed"):
        generator.manual_seed(seed)
    else:
        generator.seed(seed)


def seed_generators(generators: Generators, seed: int) -> None:
    for generator in generators.values():
        seed_generator(generator, seed)


class TemporarySeed:
    """Seeds the global generators, and puts their earlier states back in `restore`."""

    def __init__(self, list_generators: Callable[[], Generators] = current_generators) -> None:
        self._list_generators = list_generators
        # Each generator with the script's own state, while the seed is active.
        self._saved: list[tuple[Any, Any]] = []

    @property
    def is_active(self) -> bool:
        return bool(self._saved)

    def seed(self, seed: int) -> None:
        generators = self._list_generators()
        if not self._saved:
            self._saved = [(it, get_generator_state(it)) for it in generators.values()]
        seed_generators(generators, seed)

    def restore(self) -> None:
        saved, self._saved = self._saved, []
        for generator, state in saved:
            set_generator_state(generator, state)
