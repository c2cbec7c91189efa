"""Runs a loop in two processes: as the ranks of torch's DDP, or as two replica groups."""

from typing import NamedTuple

import torch
import torch.distributed as dist

from tests.replica_groups.loops.habits import LOOPS
from tests.replica_groups.loops.strategy import EverstepStrategy, Strategy
from tests.support.kit.groups import Processes, run_groups


class Outcome(NamedTuple):
    """What one process has at the end of a loop."""

    equal_everywhere: list[torch.Tensor]
    buffers: list[torch.Tensor]


def under_ddp(loop: str) -> list[Outcome]:
    on = Processes(ranks=2, has_process_group=True, has_manager=False)
    return run_groups(0, _script, loop, on=on)


def under_everstep(loop: str) -> list[Outcome]:
    return run_groups(2, _script, loop, on=Processes(has_process_group=True))


def _script(manager, group, loop):
    strategy = Strategy(dist.get_rank()) if manager is None else EverstepStrategy(group, manager)
    LOOPS[loop](strategy)
    return Outcome(strategy.results(), strategy.buffers())
