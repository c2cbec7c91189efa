"""What `dist.new_group()` returns in a converted script, for the ranks of one replica group.

These ranks fail together, so their collectives need neither a rule for absent ranks nor a
confirmation by the other groups. That makes it the cheap group for SyncBatchNorm.
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from everstep.errors import ConfigError
from everstep.replica_groups.engine.api import EngineApi
from everstep.replica_groups.engine.converted.world import World
from everstep.replica_groups.engine.step.script_reductions import AllReduce, checked_reduce_op
from everstep.replica_groups.members_group import MembersGroup, Work
from everstep.torch_private.group_registry import set_ranks
from everstep.torch_private.tracing import untraced


class Subgroup(MembersGroup):
    """A process group of this replica group's ranks. `job_ranks` are their ranks in the job."""

    def __init__(
        self, engine: EngineApi, world: World, backend: str, job_ranks: Sequence[int]
    ) -> None:
        self._own_rank, self._rank_count = engine.group_place()
        super().__init__(engine, backend, self._own_rank, self._rank_count)
        self._world = world
        set_ranks(self, job_ranks)

    def size(self) -> int:
        return self._rank_count

    def rank(self) -> int:
        return self._own_rank

    getSize = size  # noqa: N815 - torch's name
    getRank = rank  # noqa: N815 - torch's name

    def _begin_step(self) -> tuple[Sequence[object], int]:
        """Return this group's ranks and our own. No step is needed for a collective among them."""
        return range(self.size()), self.rank()

    @untraced
    def _reduce(self, tensor: Tensor, op: str, name: str) -> AllReduce | Work:
        """Reduce among this group's ranks, and block until that is done. One rank does nothing."""
        if objection := self._objection_to(name):
            raise ConfigError(objection)
        reduce_op = checked_reduce_op(tensor, op)
        group_peers = self._world.among_ranks
        if group_peers is not None:
            reduced = group_peers.reduce(tensor, reduce_op)
            tensor.data.copy_(torch.div(reduced, self.size()) if op == "avg" else reduced)
        return Work([], [tensor])
