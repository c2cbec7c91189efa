"""Training loops for a job of two groups, one of which dies and rejoins."""

import torch

from tests.replica_groups.loops.rejoins import wait_for_joiner
from tests.support.kit.groups import Crash
from tests.support.kit.loop import make_step

X = torch.ones(2, 4)
DIES_AT = 3
# So many steps the groups make together after the rejoin, and so many one makes alone after that.
TOGETHER = 3
ALONE = 3
ENDLESS = range(100_000)


def train_until_joined(manager, model, optimizer, from_step):
    """Train until some steps after `from_step` had two groups. Return the last step."""
    together = 0
    while together < TOGETHER:
        result = make_step(model, optimizer, X)
        if result.step > from_step and result.participants == 2:
            together += 1
        elif result.step > from_step:
            wait_for_joiner(manager)
    return result.step


def train_on(model, optimizer):
    """Train until some steps were made alone, and return their numbers."""
    alone = []
    for _ in ENDLESS:
        result = make_step(model, optimizer, X)
        if result and result.participants == 1 and not result.ran_along:
            alone.append(result.step)
        if len(alone) == ALONE:
            break
    return alone


def die_soon(model, optimizer):
    for _ in range(DIES_AT):
        make_step(model, optimizer, X)
    raise Crash
