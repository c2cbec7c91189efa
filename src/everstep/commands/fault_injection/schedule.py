"""Draws a campaign's failures from a seed: their kinds, their places and their times."""

import dataclasses
import random
from collections.abc import Sequence

# This maps each kind of failure to the words by which the log and the tables describe it.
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
    "bad-sample": "a bad sample",
    "bad-gpu": "a GPU that computes NaN",
}
# These kinds come only on request, since they ruin a job whose script does not guard against NaN.
NAN_KINDS = ("bad-sample", "bad-gpu")
# These kinds need to know where the script keeps its checkpoints.
CHECKPOINT_KINDS = ("storage", "damage")
# After the job has recovered from a failure, it makes this many steps before the next one. They
# must be more than ten: in a process's first ten steps, a hang may be detected only after minutes.
CALM_STEPS_MIN = 12
CALM_STEPS_MAX = 20
OUTAGE_MIN_S = 3.0
OUTAGE_MAX_S = 6.0


@dataclasses.dataclass(frozen=True)
class Planned:
    """One failure. Its time is given in steps, so that it means the same on a slow machine."""

    kind: str
    # The failure comes this many steps after all workers have begun to train together. With 12.5,
    # it comes after 12 steps and half the time of a step.
    after_steps: float
    # The victim. `node` is an index into the job's nodes at that time, where 0 is the oldest.
    # `local_rank` picks one of that node's workers.
    node: int
    local_rank: int
    # How long a node is without power or cut off. A disk fails for enough steps that the job tries
    # to save, and then for `outage_s` more seconds.
    outage_s: float
    # Only the kind "storage" uses this. If it is False, the disk is full instead.
    disk_is_read_only: bool


def draw(seed: int, count: int, kinds: Sequence[str], nodes: int, ranks: int) -> list[Planned]:
    """Return `count` failures. With the same seed, a smaller `count` gives the first of them.

    Every kind comes once, in random order, before any comes again. So `len(kinds)` failures are
    enough to have them all.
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
