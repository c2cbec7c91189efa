"""`positions.py FOLDER KIND...` resumes loaders at every position of two passes (loader_kinds.py).

It runs under an agent, on one rank or several. Each resume gets a new loader. From its position on,
it must see what a loop without Everstep does: the batches, and the random numbers between them.
"""

import itertools
import os
import random
import sys
import traceback

import msgspec
import numpy as np
import torch
import torch.distributed as dist

from everstep.memory.loaders.context import Ranks, Seek
from everstep.memory.loaders.factory import Readers
from everstep.memory.loaders.iterators import IteratorOptions, IteratorPosition, Iterators
from everstep.memory.loaders.next_pass import NextPass, TrainingLoader
from everstep.memory.loaders.reader_bookmark import END, ReaderBookmark
from everstep.memory.nodes.agent_client import AgentClient
from everstep.settings.worker_environment import memory_server_address
from everstep.state.batch_checksum import checksum_of
from everstep.state.generators import global_generators
from everstep.state.objects import Objects
from everstep.state.random_state import get_states, set_states
from tests.memory.loader_kinds import KINDS, LOADS, SAMPLES

PASSES = 2
# A pass of this many samples on each rank shows what a seek loads.
MANY_SAMPLES = 200


class TorchRanks(Ranks):
    def any_rank(self, flag):
        count = torch.tensor(int(flag))
        dist.all_reduce(count)
        return bool(count)


class Script:
    """One start of a script. Each loop yields what it sees, and appends its saves to `saves`."""

    def __init__(self, name, samples=SAMPLES):
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(dist.get_rank())
        self.kind = KINDS[name]
        # The last batch is incomplete.
        self.loader = self.kind.make(samples * dist.get_world_size() - 1)
        objects = {"data": self.loader.dataset if self.kind.passes_dataset else {}}
        self.readers = Readers(Objects(objects), AgentClient(memory_server_address(), name))
        self.readers.context.ranks = TorchRanks()
        self.saves = []

    def set_epoch(self, epoch):
        if self.kind.sets_epoch:
            getattr(self.loader, self.kind.sets_epoch).set_epoch(epoch)

    def step(self, batch):
        ends_pass = getattr(self.loader, "end_of_dataloader", None)
        return str(batch), ends_pass, torch.rand(1).item(), random.random(), np.random.rand()

    def save(self, position):
        self.saves.append((msgspec.msgpack.encode(position), get_states(global_generators())))

    def plain(self, passes):
        for epoch in range(passes):
            self.set_epoch(epoch)
            yield from map(self.step, itertools.islice(self.loader, self.leaves_at(epoch)))

    def leaves_at(self, epoch):
        return None if epoch else self.kind.leaves_at

    def enumerate(self, position=None, generators=None):
        first_epoch, resumed = 0, None
        if position:
            first_epoch, resumed = msgspec.msgpack.decode(position, type=tuple[int, ReaderBookmark])
        for epoch in itertools.count(first_epoch):
            self.set_epoch(epoch)
            reader = self.readers.reader_of(self.loader)
            if resumed and epoch == first_epoch:
                batch = reader.resume(resumed)
                set_states(global_generators(), generators)
                self.save((epoch, resumed))
                yield self.step(batch)
            else:
                reader.open()
            while reader.index != self.leaves_at(epoch):
                bookmark = reader.bookmark()
                if (batch := reader.read()) is END:
                    break
                bookmark.checksum = checksum_of([batch])
                self.save((epoch, bookmark))
                if not position and len(self.saves) == 2:
                    reader.warn_if_slow()
                yield self.step(batch)

    def iter(self, position=None, generators=None):
        options = IteratorOptions(
            repeat=True, set_epoch=self.set_epoch, first_epoch=0, mode=Seek.AUTO
        )
        iterators = Iterators(self.readers)
        batches = iterators.create(self.loader, options, is_in_iteration=False)
        if position:
            batches.seek(msgspec.msgpack.decode(position, type=IteratorPosition))
            set_states(global_generators(), generators)
        try:
            while True:
                self.save(batches.position())
                yield self.step(next(batches))
        finally:
            iterators.stop_saving()


def take(items, count):
    return list(itertools.islice(items, count))


def check_every_position(name, loop):
    count = len(list(Script(name).plain(PASSES)))
    # The third pass shows what a resume in the second has left behind.
    expected = take(Script(name).plain(PASSES + 1), count + 2)
    # Each run resumes from the second save of the one before it, as after a kill in every step.
    save = ()
    for position in range(count + 1):
        script = Script(name)
        rest = expected[position : position + count // PASSES + 2]
        seen = take(loop(script, *save), len(rest))
        assert not TorchRanks().any_rank(seen != rest), f"from {position}:\n{seen}\n{rest}"
        save = script.saves[1]


def check_added_pass(name):
    """A later job adds a pass to a training that has finished."""
    expected = list(Script(name).plain(PASSES + 1))
    seen = []
    script = Script(name)
    training_loader = TrainingLoader()
    for epoch in range(PASSES + 1):
        if epoch == PASSES:
            script.save(training_loader.next_pass())
            ((next_pass, generators),) = script.saves
            script = Script(name)
            set_states(global_generators(), generators)
        script.set_epoch(epoch)
        reader = script.readers.reader_of(script.loader)
        if epoch == PASSES:
            msgspec.msgpack.decode(next_pass, type=NextPass).apply(reader)
        reader.open()
        while reader.index != script.leaves_at(epoch) and (batch := reader.read()) is not END:
            seen.append(script.step(batch))
        training_loader.note_pass(1, reader, is_last=epoch == PASSES - 1)
    assert not TorchRanks().any_rank(seen != expected), f"\n{seen[-7:]}\n{expected[-7:]}"


def check_seek_is_fast(name, loop):
    first = Script(name, MANY_SAMPLES)
    expected = take(loop(first), MANY_SAMPLES // 2 - 2)
    second = Script(name, MANY_SAMPLES)
    LOADS.value = 0
    assert take(loop(second, *first.saves[-2]), 2) == expected[-2:]
    assert LOADS.value < MANY_SAMPLES // 4 * dist.get_world_size(), f"{LOADS.value} loads"


def print_failure(check, *arguments):
    try:
        check(*arguments)
    except Exception:
        print(check.__name__, *arguments, traceback.format_exc(), flush=True)


def main():
    os.chdir(sys.argv[1])
    dist.init_process_group("gloo")
    for name in sys.argv[2:]:
        kind = KINDS[name]
        checks = [(check_added_pass,), (check_every_position, Script.enumerate)]
        if not kind.leaves_at:
            checks.append((check_every_position, Script.iter))
            if kind.is_fast:
                checks += [
                    (check_seek_is_fast, Script.enumerate),
                    (check_seek_is_fast, Script.iter),
                ]
        for check, *arguments in checks:
            print_failure(check, name, *arguments)
    dist.destroy_process_group()


if __name__ == "__main__":
    # The checks start hundreds of workers, and count their loads in memory that only a fork shares.
    torch.multiprocessing.set_start_method("fork")
    main()
