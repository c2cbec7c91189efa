"""Draws a campaign's failures from a seed: their kinds, their places and their times."""

import dataclasses
import random
from collections.abc import Sequence

KINDS = {
    "process": "a killed process",
    "node": "a node without power",
    "first-node": "the first node, for good",
    "hang": "a hang",
    "exception": "an exception",
    "slow": "a slow node",
    "partition": "a partition",
    "storage": "a full or failing disk",
    "damage": "a damaged checkpoint",
    "everything": "all nodes at once",
}
# These kinds need to know where the script keeps its checkpoints.
CHECKPOINT_KINDS = ("storage", "damage")
# The range of the number of steps between two failures. In a process's first ten steps, a hang may
# be detected only after minutes. So all workers make more than ten steps before the next failure.
CALM_STEPS_MIN = 12
CALM_STEPS_MAX = 20
OUTAGE_MIN_S = 3.0
OUTAGE_MAX_S = 6.0


@dataclasses.dataclass(frozen=True)
class Planned:
    """One failure. Its time is given in steps, so that it means the same on a slow machine."""

    kind: str
    # It comes this many steps after all workers have begun to train together. The fraction is the
    # moment within a step.
    after_steps: float
    # The victim's place among the living nodes, from the oldest on, and among that node's workers.
    node: int
    local_rank: int
    # How long a node or the network is away.
    outage_s: float
    # Only the kind "storage" uses this. If it is False, the disk is full instead.
    disk_is_read_only: bool


def draw(seed: int, count: int, kinds: Sequence[str], nodes: int, ranks: int) -> list[Planned]:
    """Return `count` failures. A shorter schedule is the beginning of a longer one.

    The kinds come in shuffled rounds, so that even a short campaign has them all.
    """
    rng = random.Random(seed)
    planned: list[Planned] = []
    while len(planned) < count:
        planned += [
            Planned(
                kind=kind,
                after_steps=rng.uniform(CALM_STEPS_MIN, CALM_STEPS_MAX),
                node=0 if kind == "first-node" else rng.randrange(nodes),
                local_rank=rng.randrange(ranks),
                outage_s=rng.uniform(OUTAGE_MIN_S, OUTAGE_MAX_S),
                disk_is_read_only=rng.random() < 0.5,
            )
            for kind in rng.sample(kinds, len(kinds))
        ]
    return planned[:count]
