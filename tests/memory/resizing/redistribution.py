"""`redistribution.py KIND...` continues loaders with other batch sizes and numbers of ranks.

One process plays all ranks, one after another. It runs under an agent, which gets the log lines.
"""

import functools
import itertools
import sys
import traceback

import msgspec
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from everstep.errors import StateMismatch
from everstep.memory.loaders.context import Ranks
from everstep.memory.loaders.factory import Readers
from everstep.memory.loaders.position_tracker import PositionTracker, ReaderPosition
from everstep.memory.loaders.reader_bookmark import END
from everstep.memory.nodes.agent_client import AgentClient
from everstep.settings.worker_environment import memory_server_address
from everstep.state.generators import global_generators
from everstep.state.objects import Objects
from everstep.state.random_state import get_states

SAMPLES = 60
DATA = list(range(SAMPLES))
# Each job has a number of ranks, a batch size, and the batches that it reads before it stops.
RESIZES = [
    [(2, 3, 4), (3, 2, None)],
    [(2, 5, 1), (3, 5, 1), (3, 5, 1), (1, 4, None)],
    [(1, 1, 1), (4, 5, 1), (4, 5, None)],
    [(2, 2, 0), (3, 2, None)],
    [(2, 2, 15), (3, 4, None)],
    [(3, 1, 19), (2, 7, None)],
]
BATCH_SIZES = [
    [(1, 6, 5), (1, 3, None)],
    [(1, 3, 15), (1, 6, 1), (1, 6, None)],
    [(1, 1, 1), (1, 8, 2), (1, 5, None)],
]
# The first number is that of the loader's workers.
SINGLE_RANKS = [
    (0, [(2, 3, 4), (1, 4, 2), (1, 4, 1), (2, 2, None)]),
    (0, [(2, 2, 0), (1, 4, 3), (1, 4, None)]),
    (0, [(1, 4, 3), (2, 3, 2), (2, 3, 1), (3, 2, None)]),
    (0, [(1, 4, 3), (1, 4, 3), (3, 2, None)]),
    (0, [(1, 4, 0), (2, 3, None)]),
    (2, [(1, 4, 3), (2, 3, 2), (1, 2, None)]),
]


def distributed(ranks, rank, size, kind=DataLoader, sampler=DistributedSampler, **options):
    return kind(DATA, size, sampler=sampler(DATA, ranks, rank, seed=3), **options)


def shuffled(_ranks, _rank, size, **options):
    return DataLoader(DATA, size, shuffle=True, **options)


def torchdata(ranks, rank, size, has_state=False, **options):
    from torchdata.stateful_dataloader import StatefulDataLoader
    from torchdata.stateful_dataloader.sampler import StatefulDistributedSampler

    sampler = StatefulDistributedSampler if has_state else DistributedSampler
    return distributed(ranks, rank, size, StatefulDataLoader, sampler, **options)


def prepared(ranks, rank, size, workers=0, is_seeded=True, **options):
    from accelerate.data_loader import prepare_data_loader

    size *= ranks if options.get("split_batches") else 1
    generator = torch.Generator().manual_seed(1) if is_seeded else None
    loader = DataLoader(DATA, size, shuffle=True, generator=generator, num_workers=workers)
    return prepare_data_loader(loader, num_processes=ranks, process_index=rank, **options)


PERSISTENT = {"num_workers": 2, "persistent_workers": True}
SEEDED = {"use_seedable_sampler": True, "data_seed": 5}
TORCH = {
    "distributed": (distributed, RESIZES + BATCH_SIZES),
    "distributed_workers": (functools.partial(distributed, **PERSISTENT), RESIZES[1:2]),
    "shuffled": (shuffled, BATCH_SIZES),
    "shuffled_workers": (functools.partial(shuffled, **PERSISTENT), BATCH_SIZES[1:2]),
}
LIBRARIES = {
    "torchdata": (torchdata, RESIZES + BATCH_SIZES),
    "torchdata_sampler": (functools.partial(torchdata, has_state=True), RESIZES),
    "torchdata_workers": (functools.partial(torchdata, **PERSISTENT), RESIZES[::5]),
    "accelerate": (prepared, RESIZES + BATCH_SIZES),
    "accelerate_seeded": (functools.partial(prepared, **SEEDED), RESIZES + BATCH_SIZES),
    "accelerate_split": (functools.partial(prepared, split_batches=True, **SEEDED), RESIZES),
    "accelerate_workers": (functools.partial(prepared, workers=2, **SEEDED), RESIZES[:1]),
    "accelerate_stateful": (
        functools.partial(prepared, use_stateful_dataloader=True, **SEEDED),
        RESIZES,
    ),
}


class ResizedRanks(Ranks):
    def __init__(self):
        self._states = get_states(global_generators())

    def resized_generators(self):
        return self._states


class Rank:
    """One rank of one job, which begins in its second epoch unless it gets a position."""

    def __init__(self, loader, position=None, *, is_resized=False, seek="auto", **objects):
        self.loader = loader
        self._seek = seek
        objects = Objects(objects | {"progress": {}})
        self._readers = Readers(objects, AgentClient(memory_server_address(), ""))
        if position is None:
            self.begin_epoch(0)
            self.read()
            self.begin_epoch(1)
            return
        context = self._readers.context
        context.ranks = ResizedRanks() if is_resized else Ranks()
        self.tracker = PositionTracker(self._readers.reader_of(loader, seek))
        self.tracker.seek(msgspec.msgpack.decode(position, type=ReaderPosition))
        context.ranks = Ranks()

    def begin_epoch(self, epoch):
        if isinstance(self.loader.sampler, DistributedSampler):
            self.loader.sampler.set_epoch(epoch)
        self.tracker = PositionTracker(self._readers.reader_of(self.loader, self._seek))
        self.tracker.reader.open()

    def read(self, count=None):
        batches = itertools.takewhile(lambda it: it is not END, iter(self.tracker.read, None))
        return [sample for batch in itertools.islice(batches, count) for sample in batch.tolist()]

    def position(self):
        return msgspec.msgpack.encode(self.tracker.position())


def run(make, jobs):
    """Return the samples of each job in the second epoch, and those of the third epoch."""
    position = None
    by_job = []
    third = []
    for (ranks, size, count), (former_ranks, *_) in zip(jobs, [jobs[0], *jobs], strict=False):
        by_job.append([])
        saved = position
        for number in range(ranks):
            torch.manual_seed(0 if saved is None else 99)
            rank = Rank(make(ranks, number, size), saved, is_resized=ranks != former_ranks)
            by_job[-1] += rank.read(count)
            if count is not None:
                position = rank.position()
                continue
            assert rank.tracker.reader.index - 1 == len(rank.loader), "the pass has another length"
            rank.begin_epoch(2)
            third.append(rank.read(1)[0])
    return by_job, third[0]


def check(make, jobs):
    by_job, third = run(make, jobs)
    (order,), expected_third = run(make, [(1, 1, None)])
    for samples in by_job[:-1]:
        assert sorted(samples) == sorted(order[: len(samples)]), (by_job, order)
        order = order[len(samples) :]
    assert set(by_job[-1]) >= set(order), (by_job, order)
    # A pass that is resumed at its start is filled up as its sampler does that.
    assert len(by_job[-1]) - len(order) < jobs[-1][0] or not by_job[0], by_job
    assert third == expected_third, "the next epoch has another order"


def check_refusals():
    def unknown(size):
        return DataLoader(DATA, size, sampler=range(SAMPLES))

    def refusal(first, second, **options):
        rank = Rank(first)
        rank.read(2)
        position = rank.position()
        assert Rank(second, position, **options | {"seek": "rewind"}).read() == Rank(second).read()
        with pytest.raises(StateMismatch, match='seek="rewind"') as raised:
            Rank(second, position, **options)
        return str(raised.value)

    assert "the batch size was 4, and is 2" in refusal(unknown(4), unknown(2))
    assert "the batch size was 4, and is 2" in refusal(unknown(4), unknown(2), seek="count")
    assert "belongs to one rank" in refusal(unknown(4), unknown(4), is_resized=True)
    other_seed = DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 3, 0, seed=4))
    assert "with the seed 4" in refusal(distributed(2, 0, 3), other_seed, is_resized=True)


class Curriculum(DistributedSampler):
    """Like many such subclasses, this one does not call its base's constructor."""

    def __init__(self):
        self.level = 0

    def set_epoch(self, epoch):
        self.level += 1

    def __iter__(self):
        return iter(range(10 * self.level))

    def state_dict(self):
        return {"level": self.level}

    def load_state_dict(self, state):
        self.level = state["level"]


def check_sampler_with_state():
    def rank(size, *position, **options):
        sampler = Curriculum()
        return Rank(DataLoader(DATA, size, sampler=sampler), *position, sampler=sampler, **options)

    at_start = rank(4).position()
    assert rank(2, at_start).read() == list(range(20))
    with pytest.raises(StateMismatch, match="belongs to one rank"):
        rank(4, at_start, is_resized=True)


def check_unseeded_shuffle(workers, jobs):
    """accelerate shuffles in another way on one rank than on several."""
    make = functools.partial(prepared, workers=workers, is_seeded=False)
    assert not Rank(make(1, 0, 4)).tracker.reader.why_not_resizable()
    by_job, third = run(make, jobs)
    assert sorted(itertools.chain(*by_job)) == DATA, by_job
    if jobs[0][0] > 1:
        assert third == run(make, [(*jobs[0][:2], None)])[1], "the next epoch has another order"


def check_unseeded_shuffle_after_another_batch_size():
    first = Rank(prepared(1, 0, 4, is_seeded=False))
    first.read(3)
    second = Rank(prepared(1, 0, 2, is_seeded=False), first.position())
    assert "use_seedable_sampler" in second.tracker.reader.why_not_resizable()


def check_trainers_count():
    from torchdata.stateful_dataloader import StatefulDataLoader

    first, second = (Rank(StatefulDataLoader(DATA, it, shuffle=True)) for it in (2, 4))
    first.read(3)
    with pytest.raises(StateMismatch, match="the batch size was 2, and is 4"):
        second.tracker.reader.require_same_count(first.tracker.position().without_reads())


def check_0_8():
    rank = Rank(distributed(1, 0, 4))
    rank.read(2)
    position = msgspec.msgpack.decode(rank.position())
    del position["bookmark"]["batching"]
    position = msgspec.msgpack.encode(position)
    assert Rank(distributed(1, 0, 4), position).read() == rank.read()
    Rank(distributed(1, 0, 2), position)


def check_own_state():
    """The script's own checkpoint of a StatefulDataLoader is right in a redistributed pass."""
    first = Rank(torchdata(2, 0, 3))
    first.read(4)
    second = Rank(torchdata(3, 0, 2), first.position(), is_resized=True)
    second.read(2)
    own = torchdata(3, 0, 2)
    own.sampler.set_epoch(1)
    own.load_state_dict(second.loader.state_dict())
    assert [sample for batch in own for sample in batch.tolist()] == second.read()


def print_failure(function, *arguments, name=""):
    try:
        function(*arguments)
    except Exception:
        print(name, arguments[1:], traceback.format_exc(), flush=True)


if __name__ == "__main__":
    for name in sys.argv[1:]:
        make, histories = (TORCH | LIBRARIES)[name]
        for jobs in histories:
            print_failure(check, make, jobs, name=name)
    of_torch = (check_refusals, check_sampler_with_state, check_0_8)
    of_libraries = [
        check_own_state,
        check_trainers_count,
        check_unseeded_shuffle_after_another_batch_size,
    ]
    of_libraries += (functools.partial(check_unseeded_shuffle, *it) for it in SINGLE_RANKS)
    for function in of_torch if sys.argv[1] in TORCH else of_libraries:
        print_failure(function)
