"""Lists the global random number generators of a process."""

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
        yield Generator("numpy", numpy.random.get_state, numpy.random.set_state, numpy.random.seed)
