"""The random number generators of this process, as one more part of the live state."""

import random
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
import xxhash

from everstep.train.manager import Manager, check_manager


class RngState:
    """`es.RngState(manager)`: torch's generator (the current GPU's, too), Python's and NumPy's are part of the state.

    A job that goes on from a checkpoint draws the numbers that it would have drawn. Each replica group draws its own:
    one that takes over another's state begins with a seed made of that state and of its own name.
    """

    def __init__(self, manager: Manager) -> None:
        check_manager("RngState", manager)
        self._manager = manager
        manager.register("rng", self)

    def state_dict(self) -> dict[str, object]:
        return {"owner": self._manager.rank_name} | {
            name: get() for name, get, _, _ in _generators()
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        own = self._manager.rank_name
        seed = xxhash.xxh3_64_intdigest(
            repr((own, state["python"], state["torch"].tolist())).encode()
        )
        for name, _, set_, begin in _generators():
            if state["owner"] != own:
                begin(seed % (1 << 32))
            elif name in state:
                set_(state[name])


def _generators() -> Iterator[
    tuple[str, Callable[[], Any], Callable[[Any], object], Callable[[int], object]]
]:
    """The name of each, and what reads its state, sets it, and begins with a seed."""
    # the GPUs' seeds, too
    yield "torch", torch.get_rng_state, torch.set_rng_state, torch.manual_seed
    yield "python", random.getstate, random.setstate, random.seed
    if torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        yield "cuda", torch.cuda.get_rng_state, torch.cuda.set_rng_state, torch.cuda.manual_seed
    numpy = sys.modules.get("numpy")  # who has not imported it has drawn nothing from it
    if numpy is not None:
        yield "numpy", numpy.random.get_state, numpy.random.set_state, numpy.random.seed
