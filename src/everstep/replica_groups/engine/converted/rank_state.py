"""Separates the state that only some ranks of a converted script have from the job's state.

An object that only some ranks register, such as rank 0's average of the weights, stays with them.
The ranks find such objects by comparing the registered names just before the training loop.
state/rank_values.py follows the entries of the objects that all ranks register. A *rerun*, which
restarts the workers only for the code after the loop, is refused if rank 0's own state is lost.
"""

from typing import Any

import torch

from everstep.errors import ConfigError
from everstep.replica_groups.engine.divergence.weight_digest import sum_of
from everstep.replica_groups.engine.engine import Engine
from everstep.replica_groups.engine.loop.listeners import Listener
from everstep.replica_groups.engine.loop.range_loop import Unit
from everstep.replica_groups.engine.state.entry_digests import number_of
from everstep.replica_groups.engine.state.kept_file import KeptFile
from everstep.settings.worker_environment import final_state_paths

# The ranks exchange their names as a Bloom filter, with this many slots and marks for each name.
SLOTS = 1024
MARKS = 6
_NO_RANK = (1 << 31) - 1

_ONLY_SOME_REGISTER = (
    "only some ranks register %r, so Everstep neither copies nor saves it. Load it from the "
    "script's own checkpoint, or keep it on all ranks"
)
_OWN_STATE_IS_LOST = (
    "the code after the training loop cannot run again: some of the registered state belongs to "
    "single ranks, as a copy of the best weights does, and rank 0's is lost"
)


class RankState(Listener):
    """Finds the objects that only some ranks register, and checks that a rerun has rank 0's."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._values = engine.live_state.rank_values
        # In a rerun, all ranks know these two facts about rank 0: whether its agent lacks the copy
        # of its state from the end of the training, and whether it has registered objects that not
        # all ranks have (`own_parts`).
        self._has_rank_zero_lost_copy = False
        self._has_rank_zero_own_parts = False

    def registered_names(self) -> torch.Tensor:
        """Return this rank's Bloom filter as two rows, for an all-reduce with MIN.

        The result says for each slot whether all ranks mark it, and the lowest rank that does.
        """
        is_marked = torch.zeros(SLOTS, dtype=torch.int32, device="cpu")
        for name in self._names():
            is_marked[_slots_of(name)] = 1
        ranks = torch.where(is_marked > 0, self._engine.participant.numbers.rank(), _NO_RANK)
        return torch.stack([is_marked, ranks.to(torch.int32)])

    def setup_ends(self, names: torch.Tensor, *, is_rerun: bool) -> None:
        """Take the objects that only some ranks have registered out of the job's state.

        `names` is the reduced filter. A group that rejoins gets that of the job's start.
        """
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

    def rank_zeros_facts(self) -> torch.Tensor:
        """Return two flags, whose maximum over all ranks goes to `note_rank_zeros_facts`."""
        flags = [False, False]
        if self._values.is_rerun and self._engine.participant.numbers.rank() == 0:
            paths = final_state_paths()
            has_lost_copy = paths is None or KeptFile(paths[0]).facts() is None
            flags = [has_lost_copy, bool(self._engine.registry.own_parts)]
        return torch.tensor(flags, dtype=torch.int32, device="cpu")

    def note_rank_zeros_facts(self, flags: torch.Tensor) -> None:
        self._has_rank_zero_lost_copy, self._has_rank_zero_own_parts = map(bool, flags)

    def check_rerun(self) -> None:
        """Raise ConfigError in every group if rank 0's own state is lost.

        A group that continued could become the main one, and export its own unchanged values.
        """
        # That copy is also needed if an object of all ranks has an entry that differs by rank, such
        # as the best score, and the loaded state lacks rank 0's value. Only the leader of a group
        # has compared its entries with rank 0's.
        needs_copy = torch.tensor([self._values.lacks_rank_zeros_entries], device="cpu")
        if (ranks := self._engine.rank_layout.among_ranks) is not None:
            ranks.share([needs_copy])
        if self._has_rank_zero_lost_copy and (self._has_rank_zero_own_parts or needs_copy):
            raise ConfigError(_OWN_STATE_IS_LOST)

    def _names(self) -> list[str]:
        """Return the names of the objects that the script has registered, as opposed to wrapped."""
        return [name for name, part in self._engine.registry.parts.items() if part.is_scripts]

    def before_vote(self, _step_kind: str) -> None:
        """Digest the registered entries, if this vote goes to the other groups.

        The epoch is passed since all entries are read in full whenever it changes.
        """
        engine = self._engine
        if engine.loop.machine.takes_part:
            epoch = engine.ranges.number if engine.ranges.unit is Unit.EPOCH else 0
            self._values.before_vote(engine.participant.known_step(), epoch)

    def state_dict(self) -> dict[str, Any]:
        return self._values.state_dict()


def _slots_of(name: str) -> list[int]:
    return [(number_of(f"{mark} {name}") >> 1) % SLOTS for mark in range(MARKS)]
