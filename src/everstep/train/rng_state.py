"""Adds the random number generators to the state that is checkpointed and sent to new groups."""

import random
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import torch
import xxhash

from everstep.compat.releases import say_outdated
from everstep.train import formats
from everstep.train.manager import Manager, engine_of


class RngState:
    """`es.RngState(manager)` makes the random number generators a part of the job's state.

    It covers the generators of torch (including the current GPU's), Python and NumPy. A job that
    resumes from a checkpoint draws the numbers that it would have drawn without the interruption.
    Each replica group draws different numbers: a group that fetches another's state derives a
    new seed from that state and its own name.

    Without a manager it behaves as in release 0.1.0: the script registers it, and a group that
    joins draws the same numbers as the group whose state it fetches.
    """

    def __init__(self, manager: Manager | None = None) -> None:
        self._engine = None if manager is None else engine_of(manager, "RngState")
        if manager is None:
            remedy = "es.RngState(manager) registers itself, and each group draws its own numbers"
            say_outdated("es.RngState()", remedy)
        else:
            manager.register("rng", self)

    def state_dict(self) -> dict[str, object]:
        states = {generator.name: generator.get_state() for generator in _generators()}
        return formats.RNG.write({"owner": self._owner} | states)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        state = formats.RNG.read(state)
        # The owner is the "GROUP/RANK" that saved a state. A rank restores its own state exactly.
        # From another rank's state it derives a new seed. Without a manager there is no owner.
        this_rank = self._owner
        if this_rank is None or state["owner"] in (None, this_rank):
            # A restarted process may not have used its GPU yet, but needs that state all the same.
            for generator in _generators(with_unused_gpu="cuda" in state):
                if generator.name in state:
                    generator.set_state(state[generator.name])
            return
        seed_source = repr((this_rank, state["python"], state["torch"].tolist()))
        seed = xxhash.xxh3_64_intdigest(seed_source.encode())
        for generator in _generators():
            # NumPy accepts only seeds of 32 bits.
            generator.seed(seed % (1 << 32))

    @property
    def _owner(self) -> str | None:
        return None if self._engine is None else self._engine.participant.rank_name


class _Generator(NamedTuple):
    name: str
    get_state: Callable[[], Any]
    set_state: Callable[[Any], object]
    seed: Callable[[int], object]


def _generators(with_unused_gpu: bool = False) -> Iterator[_Generator]:
    """Yield the generators that this process uses.

    With `with_unused_gpu`, the GPU's is included even if CUDA has not been initialized yet.
    """
    # torch.manual_seed also seeds the GPUs that are used later.
    yield _Generator("torch", torch.get_rng_state, torch.set_rng_state, torch.manual_seed)
    yield _Generator("python", random.getstate, random.setstate, random.seed)
    cuda = torch.cuda
    is_used = cuda.is_initialized()  # type: ignore[no-untyped-call]
    if is_used or (with_unused_gpu and cuda.is_available()):
        yield _Generator("cuda", cuda.get_rng_state, cuda.set_rng_state, cuda.manual_seed)
    # A script that has not imported NumPy has drawn nothing from it.
    numpy = sys.modules.get("numpy")
    if numpy is not None:
        yield _Generator("numpy", numpy.random.get_state, numpy.random.set_state, numpy.random.seed)
