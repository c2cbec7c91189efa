"""Adds the random number generators to the state that is checkpointed and sent to new groups."""

from collections.abc import Mapping
from typing import Any

import xxhash

from everstep.replica_groups import formats
from everstep.replica_groups.manager import Manager, engine_of
from everstep.state.generators import (
    current_generators,
    get_generator_state,
    seed_generator,
    set_generator_state,
)


class RngState:
    """Includes the global random number generators in live recovery and in checkpoints.

    Call `es.RngState(manager)` on every rank. It covers the generators of torch (including the
    current GPU's), Python and NumPy. A job that resumes from a checkpoint draws the numbers that it
    would have drawn without the interruption. Each replica group draws different numbers: a group
    that fetches another's state derives a new seed from that state and its own name.

    Without a manager, the script must register it. In that case a group that joins draws the same
    numbers as the group whose state it fetches.
    """

    def __init__(self, manager: Manager | None = None) -> None:
        self._engine = None if manager is None else engine_of(manager, "RngState")
        if manager is not None:
            manager.register("rng", self)

    def state_dict(self) -> dict[str, object]:
        states = {name: get_generator_state(it) for name, it in current_generators().items()}
        return formats.RNG.write({"owner": self._owner} | states)

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        state = formats.RNG.read(state)
        # The owner is the "GROUP/RANK" that saved a state. A rank restores its own state exactly.
        # From another rank's state it derives a new seed. Without a manager there is no owner.
        this_rank = self._owner
        if this_rank is None or state["owner"] in (None, this_rank):
            # A restarted process may not have used its GPU yet, but needs that state all the same.
            for name, generator in current_generators(with_unused_gpu="cuda" in state).items():
                if name in state:
                    set_generator_state(generator, state[name])
            return
        seed_source = repr((this_rank, state["python"], state["torch"].tolist()))
        seed = xxhash.xxh3_64_intdigest(seed_source.encode())
        for generator in current_generators().values():
            # NumPy accepts only seeds of 32 bits.
            seed_generator(generator, seed % (1 << 32), with_all_gpus=True)

    @property
    def _owner(self) -> str | None:
        return None if self._engine is None else self._engine.rank_name
