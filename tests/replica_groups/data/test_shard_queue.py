"""Who reads which shard: whatever happens to the groups, each batch is read once, and all agree."""

import copy
import random

import pytest

from everstep.core.batches.sample_stream import slots_of
from everstep.replica_groups.data.shard_queue import ShardQueue
from everstep.replica_groups.engine.reductions.header import Contribution


@pytest.mark.parametrize("seed", range(60))
def test_each_batch_is_read_once_while_groups_come_and_go(seed: int) -> None:
    chance = random.Random(seed)
    lengths = [chance.choice((0, 1, 2, 5, 9)) for _ in range(chance.randint(1, 12))]
    share = chance.randint(1, 4)
    queues = {f"{name}#1": ShardQueue(len(lengths)) for name in range(chance.randint(1, 5))}
    read: list[tuple[int, int]] = []
    for step in range(1000):
        queue = next(iter(queues.values()))
        assert all(vars(other) == vars(queue) for other in queues.values())
        if queue.has_ended:
            break
        slots = slots_of([*queue.readers], [*queues])
        paths = queue.paths(len(slots))
        assert len({shard for path in paths for shard in path}) == sum(map(len, paths)), (
            "no shard has two readers"
        )
        dead = {name for name in queues if len(queues) > 1 and chance.random() < 0.1}
        queues = {name: it for name, it in queues.items() if name not in dead} or dict(
            [queues.popitem()]
        )
        readings = {}
        for name in queues:
            slot = slots.index(name)
            ended, drawn, batches = draw(paths[slot], queue, lengths, share)
            readings[name] = Contribution(
                slot=slot, slots=len(slots), draws=sum(drawn), ended=ended, further=drawn[1]
            )
            read += batches
        for each in queues.values():
            each.commit(readings)
        if chance.random() < 0.2:
            queues[f"{step}#2"] = copy.deepcopy(next(iter(queues.values())))
    assert sorted(read) == [
        (shard, batch) for shard, length in enumerate(lengths) for batch in range(length)
    ]


def draw(
    path: list[int], queue: ShardQueue, lengths: list[int], share: int
) -> tuple[int, list[int], list[tuple[int, int]]]:
    drawn, ended, batches = [0, 0], 0, []
    for place, shard in enumerate(path):
        begins_at = queue.begun.get(shard, 0)
        drawn[place] = min(share - sum(drawn), lengths[shard] - begins_at)
        batches += [(shard, begins_at + number) for number in range(drawn[place])]
        if begins_at + drawn[place] < lengths[shard]:
            break
        ended += 1
        if sum(drawn) == share:
            break
    return ended, drawn, batches
