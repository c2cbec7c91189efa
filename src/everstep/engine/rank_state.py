"""Tells the state of a converted script's single ranks from that of the job.

An object that only some ranks register, such as rank 0's average of the weights, stays with them.
The ranks find those when their setup ends. state/rank_values.py follows the entries of the others.
"""

from typing import Any

import torch

from everstep.engine.divergence.weight_digest import sum_of
from everstep.engine.engine import Engine
from everstep.engine.loop.listeners import Listener
from everstep.engine.range_loop import Unit
from everstep.engine.state.entry_digests import number_of

# The ranks exchange their names as a Bloom filter, with this many slots and marks for each name.
SLOTS = 1024
MARKS = 6
_NO_RANK = (1 << 31) - 1

_ONLY_SOME_REGISTER = (
    "only some ranks register %r, so Everstep neither copies nor saves it. Load it from the "
    "script's own checkpoint, or keep it on all ranks"
)


class RankState(Listener):
    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._values = engine.live_state.rank_values

    def registered_names(self) -> torch.Tensor:
        """Return two rows, whose minimum says for each slot: do all ranks mark it, and which first?"""
        is_marked = torch.zeros(SLOTS, dtype=torch.int32, device="cpu")
        for name in self._names():
            is_marked[_slots_of(name)] = 1
        ranks = torch.where(is_marked > 0, self._engine.participant.numbers.rank(), _NO_RANK)
        return torch.stack([is_marked, ranks.to(torch.int32)])

    def setup_ends(self, names: torch.Tensor, *, is_rerun: bool) -> None:
        """`names` is that minimum. A group that returns gets the one of the job's start."""
        participant = self._engine.participant
        for name in self._names():
            is_marked, ranks = names[:, _slots_of(name)]
            first_rank = int(ranks.max())
            # What no rank had at the start, the others may have registered within their loop.
            if not is_marked.all() and first_rank != _NO_RANK:
                self._engine.registry.leave_to_rank(name)
                if participant.numbers.rank() == first_rank:
                    participant.session.runtime.log.warning(_ONLY_SOME_REGISTER, name)
        self._values.is_rerun = is_rerun
        group = participant.numbers.job_ranks().group_number
        self._values.begin(group, sum_of, may_warn=participant.group_place()[0] == 0)

    def _names(self) -> list[str]:
        return [name for name, part in self._engine.registry.parts.items() if part.is_scripts]

    def before_vote(self, _turn: str) -> None:
        engine = self._engine
        if engine.loop.machine.takes_part:
            epoch = engine.ranges.number if engine.ranges.unit is Unit.EPOCH else 0
            self._values.before_vote(engine.participant.known_step(), epoch)

    def state_dict(self) -> dict[str, Any]:
        return self._values.state_dict()


def _slots_of(name: str) -> list[int]:
    return [(number_of(f"{mark} {name}") >> 1) % SLOTS for mark in range(MARKS)]
