"""`own_position.py FOLDER NAME...` kills scripts that skip data after a resume of their own.

Each script saves to disk after batch 7. As in recipes.py, each attempt is a forked child.
"""

import functools
import json
import os
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader, IterableDataset, Subset

import everstep as es
from tests.memory.loader_kinds import LOADS, Numbers, hugging_face_shuffled
from tests.memory.recipes import OF_ATTEMPT, attempt
from tests.memory.scripts import end_attempt

BATCHES = 20
SAVED_AT = 7
KILLS = (12, 17)
DISK = Path("saved.json")


def stream(start):
    for number in range(start, BATCHES):
        LOADS.value += 1
        yield torch.full((1, 4), number / 10)


class Skipping:
    """As with many such samplers, its length includes what it skips."""

    def __init__(self, start, stop=BATCHES):
        self.start = start
        self.stop = stop

    def __iter__(self):
        return iter(range(self.start, self.stop))

    def __len__(self):
        return self.stop


def sampled(start, **options):
    return DataLoader(Numbers(BATCHES), sampler=Skipping(start), collate_fn=as_list, **options)


def as_list(samples):
    return [sample.tolist() for sample in samples]


def subset(start):
    return DataLoader(Subset(Numbers(BATCHES), range(start, BATCHES)))


class Unseeded(IterableDataset):
    def __iter__(self):
        for number in range(BATCHES):
            yield [[number / 10, *(byte / 255 for byte in os.urandom(3))]]


def prepared(start):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    loader = accelerator.prepare(DataLoader(Numbers(BATCHES)))
    return accelerator.skip_first_batches(loader, start) if start else loader


def shuffled_stream(_):
    data = hugging_face_shuffled(3 * BATCHES)
    return DataLoader(data, collate_fn=lambda samples: [[samples[0]["x"] / 10] * 4])


def script(run, loader_at, *, restores=False, calls_next=False, **options):
    progress = {"position": 0}
    memory = run.loops(progress=progress)
    if not (restores and memory.restore()) and DISK.exists():
        run.seen[:] = json.loads(DISK.read_text())
        progress["position"] = len(run.seen)
    loader = loader_at(progress["position"])
    if calls_next:
        iterator = memory.iter(loader, **options)
        batches = (next(iterator) for _ in memory.steps(progress["position"], BATCHES))
    else:
        batches = (batch for _, batch in memory.enumerate(loader, **options))
    for batch in batches:
        run.train(batch, round(float(batch[0][0]) * 10))
        progress["position"] += 1
        if progress["position"] == SAVED_AT:
            DISK.write_text(json.dumps(run.seen))


def skips_in_its_first_epoch(run):
    """The first kill comes just after the checkpoint at the start of the second epoch."""
    progress = {"position": 0}
    memory = run.loops(progress=progress)
    progress["position"] = skipped = SAVED_AT if DISK.exists() else 0
    for _ in memory.epochs(2):
        sampler = Skipping(skipped, KILLS[0])
        skipped = 0
        for _, batch in memory.enumerate(DataLoader(Numbers(BATCHES), sampler=sampler)):
            DISK.touch()
            run.train(batch, round(float(batch[0][0]) * 10))


class Repeating(DataLoader):
    def __iter__(self):
        while True:
            yield from super().__iter__()


def of(loader_at, **options):
    return functools.partial(script, loader_at=loader_at, **options)


SCRIPTS = {
    "stream": of(stream),
    "stream_restored": of(stream, restores=True),
    "next_restored": of(stream, restores=True, calls_next=True),
    "next_confirmed": of(stream, restores=True, calls_next=True, seek="none"),
    "next": of(stream, calls_next=True),
    "stream_ahead": of(lambda start: stream(2 * start)),
    "sampler": of(sampled),
    "sampler_restored": of(functools.partial(sampled, num_workers=3), restores=True),
    "sampler_ahead": of(lambda start: sampled(2 * start)),
    "sampler_at_start": skips_in_its_first_epoch,
    "subclass": of(lambda _: Repeating(Numbers(BATCHES)), calls_next=True),
    "subset": of(subset),
    "subset_restored": of(subset, restores=True),
    "unseeded": of(lambda _: DataLoader(Unseeded(), None, num_workers=1)),
    "unseeded_counted": of(lambda _: Unseeded(), restores=True, calls_next=True, seek="count"),
    "prepared": of(prepared),
    "prepared_restored": of(prepared, restores=True),
    "trusted_state": of(shuffled_stream, calls_next=True, seek="state"),
}


def main():
    os.chdir(sys.argv[1])
    # This imports what each child would otherwise import again.
    torch.optim.Adam([torch.zeros(1)]).step()
    results = {}
    for name in sys.argv[2:]:
        DISK.unlink(missing_ok=True)
        loops = functools.partial(
            es.MemoryCheckpointer, every_steps=2, name=name, ignore=OF_ATTEMPT
        )
        for kill_at in (*KILLS, None):
            results[name] = attempt(SCRIPTS[name], loops, kill_at)
            end_attempt(name)
            if results[name] is not None:
                break
    print(json.dumps(results))


if __name__ == "__main__":
    main()
