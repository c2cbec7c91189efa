"""A rejoining rank's shared generators follow the donor's, unless its script seeds them anew."""

import random

import numpy as np
import pytest
import torch

from everstep.replica_groups.engine.state.random_streams import RandomStreams

GENERATORS = {
    "python": (random.seed, random.random),
    "numpy": (np.random.seed, np.random.rand),
    "torch": (torch.manual_seed, lambda: torch.rand(()).item()),
}


@pytest.mark.parametrize("is_reseeded", [False, True])
@pytest.mark.parametrize("name", GENERATORS)
def test_draws_are_undone_and_a_seed_of_the_ranks_own_stays(name, is_reseeded):
    seed, draw = GENERATORS[name]
    seed(0)
    streams = RandomStreams(rank=1)
    streams.note_extremes(streams.digests())
    state = streams.state_dict()
    donors_next = draw()
    streams.load_state_dict(state)
    if is_reseeded:
        seed(1001)
    for _ in range(2000):
        draw()
    streams.forget_reseeded()
    draw()
    streams.restore_shared()
    assert (draw() != donors_next) == is_reseeded
