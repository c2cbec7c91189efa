"""The random number generators of this process, as one more part of the live state."""

import random
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
import xxhash

from everstep.compat.releases import say_outdated
from everstep.train import formats
from everstep.train.manager import Manager, engine_of


class RngState:
    """`es.RngState(manager)`: torch's generator (the current GPU's, too), Python's and NumPy's are part of the state.

    A job that goes on from a checkpoint draws the numbers that it would have drawn. Each replica group draws its own:
    one that takes over another's state begins with a seed made of that state and of its own name.

    Without a manager it is as in release 0.1.0: the script registers it, and a group that joins
    draws the same numbers as its donor.
    """

    def __init__(self, manager: Manager | None = None) -> None:
        self._engine = None if manager is None else engine_of(manager, "RngState")
        if manager is None:
            remedy = "es.RngState(manager) registers itself, and each group draws its own numbers"
            say_outdated("es.RngState()", remedy)
        else:
            manager.register("rng", self)

    def state_dict(self) -> dict[str, object]:
        states = {name: get() for name, get, _, _ in _generators()}
        return formats.RNG.write({"owner": self._owner} | states)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        state = formats.RNG.read(state)
        own = self._owner
        if own is None or state["owner"] in (None, own):
            for name, _, set_, _ in _generators(has_cuda="cuda" in state):
                if name in state:
                    set_(state[name])
            return
        seed = xxhash.xxh3_64_intdigest(
            repr((own, state["python"], state["torch"].tolist())).encode()
        )
        for _, _, _, begin in _generators():
            begin(seed % (1 << 32))

    @property
    def _owner(self) -> str | None:
        return None if self._engine is None else self._engine.rank_name


def _generators(
    has_cuda: bool = False,
) -> Iterator[tuple[str, Callable[[], Any], Callable[[Any], object], Callable[[int], object]]]:
    """The name of each, and what reads its state, sets it, and begins with a seed.

    `has_cuda`: a GPU's state is to be set, even if this process has not used its GPU yet.
    """
    # the GPUs' seeds, too
    yield "torch", torch.get_rng_state, torch.set_rng_state, torch.manual_seed
    yield "python", random.getstate, random.setstate, random.seed
    is_used = torch.cuda.is_initialized()  # type: ignore[no-untyped-call]
    if is_used or (has_cuda and torch.cuda.is_available()):
        yield "cuda", torch.cuda.get_rng_state, torch.cuda.set_rng_state, torch.cuda.manual_seed
    numpy = sys.modules.get("numpy")  # who has not imported it has drawn nothing from it
    if numpy is not None:
        yield "numpy", numpy.random.get_state, numpy.random.set_state, numpy.random.seed
