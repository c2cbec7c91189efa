"""Schedules in which the lighthouse's machine fails, after groups have joined, died and rejoined.

The lighthouse comes back on a journal that is whole, old, one record behind, gone or damaged. The
groups die with it, or are heard before or long after it has begun to decide.
"""

import random
from typing import Any

from tests.simulator.budgets import Climate, Faults
from tests.simulator.network import Delays
from tests.simulator.world import World

JOURNALS = ("whole", "whole", "old", "old", "behind", "empty", "damaged")
# Steps are slow, so that a minute in which groups are down costs few events.
UNHURRIED = Climate(
    name="unhurried", delays=Delays(compute=(0.3, 0.6), transfer=(0.01, 1.0)), patience=3.0
)
STEPS = 40


class OutageWorld(World):
    """A world with one to three blackouts. The seed draws the rest."""

    def __init__(
        self, seed: int, *, groups: int, journals: tuple[str, ...] = JOURNALS, **types: Any
    ) -> None:
        rng = random.Random(f"outages {seed}")
        faults = Faults(
            kill=rng.choice((1, 2, 3)),
            join=rng.choice((0, 1, 2)),
            drain=rng.choice((0, 0, 0, 1)),
            leave=rng.choice((0, 0, 0, 1)),
            lighthouse=rng.choice((0, 0, 1, 2)),
            cut_off=rng.choice((0, 1, 2)),
            blackout=rng.choice((1, 1, 2, 3)),
            new_history=rng.choice((0,) * 9 + (1,)),
            rerun=rng.choice((0, 0, 0, 1)),
            journals=journals,
        )
        super().__init__(
            seed, groups=groups, steps=STEPS, faults=faults, climate=UNHURRIED, **types
        )
