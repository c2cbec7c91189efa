"""In a list of shards that repeats its data, the earlier epoch is read first."""

from everstep.replica_groups.data.shard_queue import ShardQueue


def queue_of_two_parts(readers: dict[str, int]) -> ShardQueue:
    queue = ShardQueue(100)
    queue.shards_in_epoch = 2
    queue.next = max(readers.values()) + 1
    queue.begun = dict.fromkeys(range(queue.next), 5)
    queue.readers = readers
    return queue


def test_a_group_that_rejoins_before_the_next_commit_continues_in_its_shard() -> None:
    queue = queue_of_two_parts({"a#1": 0, "b#2": 1})
    assert queue.slots(["b#2", "a#3"]) == ["a#3", "b#2"]


def test_a_reader_leaves_the_next_epoch_once_a_shard_is_no_longer_set_aside() -> None:
    queue = queue_of_two_parts({"a#1": 2, "b#2": 1})
    queue.set_aside([0])
    assert queue.paths(2) == [[2, 3], [1, 4]]
    queue.set_aside([])
    assert queue.paths(2) == [[0, 2], [1, 3]]
