"""Continues an unseeded shuffle of accelerate when a job goes to or from a single rank.

On several ranks, accelerate gives torch's RandomSampler a generator. On one rank the sampler has
none, and seeds a new one for each pass from torch's global generator. Either way, one state of a
generator determines a pass's order.
"""

import copy
import itertools
from collections.abc import Callable
from typing import Any

import torch
from msgspec.structs import replace

from everstep.memory.loaders.parts import samplers_of
from everstep.memory.loaders.reader_bookmark import OrderKind, ReaderBookmark
from everstep.state.random_state import get_state, set_state

# `Parts` gives the sampler's generator this name.
_SAMPLER_GENERATOR = "sampler0.generator"
# A DataLoader may draw its workers' seed before the sampler draws its own.
_DRAWS_MAX = 2


def give_generator(loader: Any) -> None:
    """Make a single rank shuffle as several do. A seek then sets the generator's state."""
    samplers_of(loader)[-1].generator = torch.Generator()


def find_generator_state(
    loader: Any, bookmark: ReaderBookmark, is_first_batch: Callable[[list[int]], bool]
) -> bytes | None:
    """Return the state that has given a single rank its order, if its first batch proves one."""
    assert bookmark.batching is not None
    seeds = torch.Generator()
    set_state(seeds, bookmark.opening.generators["torch"])
    sampler = copy.copy(samplers_of(loader)[-1])
    for _ in range(_DRAWS_MAX):
        seed = torch.empty((), dtype=torch.int64, device="cpu").random_(generator=seeds)
        sampler.generator = torch.Generator().manual_seed(int(seed))
        state = get_state(sampler.generator)
        start = bookmark.batching.shift
        batch = itertools.islice(sampler, start, start + bookmark.batching.batch_size)
        if is_first_batch(list(batch)):
            return state
    return None


def with_generator(bookmark: ReaderBookmark, state: bytes) -> ReaderBookmark:
    """Return a single rank's bookmark, as if its sampler had had a generator with this state."""
    batching = bookmark.batching
    assert batching is not None
    assert batching.order is not None
    order = replace(batching.order, kind=OrderKind.OWN_GENERATOR)
    generators = bookmark.opening.generators | {_SAMPLER_GENERATOR: state}
    return replace(
        bookmark,
        batching=replace(batching, order=order),
        opening=replace(bookmark.opening, generators=generators),
    )
