"""`recipes.py KILLS NAME...` kills training loops of many shapes, and compares what they end with.

It runs as the only worker of an agent. Each attempt is a forked child, so a restart takes no time.
KILLS is "all", to try each iteration in turn, or a list of iterations at which one run is killed.
The variable RECORDED_RECIPES may name this file as of an earlier release, whose loops then run.
"""

import collections
import concurrent.futures
import functools
import importlib
import itertools
import json
import logging
import os
import random
import runpy
import signal
import sys
import traceback

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

import everstep as es
from tests.memory.loader_kinds import (
    LOADS,
    SAMPLES,
    Cursor,
    Noisy,
    Numbers,
    Stream,
    as_array,
    distributed,
    shuffled,
    torchdata,
)
from tests.memory.scripts import PlainLoops, end_attempt, wait_for_save
from tests.support.loader_server import prepare_loader_server
from tests.support.proc import kill_own_group

EPOCHS = 3
# This shows where an attempt has begun, so it must not be restored.
OF_ATTEMPT = ["run.bodies"]


class CountingSampler:
    """It shuffles by the number of passes that it has begun."""

    passes = 0

    def __iter__(self):
        self.passes += 1
        yield from random.Random(self.passes).sample(range(SAMPLES), SAMPLES)

    def state_dict(self):
        return {"passes": self.passes}

    def load_state_dict(self, state):
        self.passes = state["passes"]


class Run:
    """One attempt's model. `seen` grows with each iteration, and is part of the result."""

    def __init__(self, make_loops, kill_at):
        torch.manual_seed(0)
        random.seed(0)
        np.random.seed(0)
        self.model = nn.Sequential(nn.Linear(4, 2048), nn.Dropout(0.5), nn.Linear(2048, 1))
        self.optimizer = torch.optim.Adam(self.model.parameters(), lr=1e-3)
        self.seen = []
        self.bodies = []
        self._make_loops = make_loops
        self._kill_at = kill_at

    def die(self):
        kill_own_group()

    def loops(self, **more):
        objects = {"model": self.model, "optimizer": self.optimizer, "log": {"seen": self.seen}}
        self.memory = self._make_loops(objects | more)
        return self.memory

    def backward(self, batch, *labels):
        wait_for_save(self.memory)
        if len(self.seen) == self._kill_at:
            self.die()
        loss = self.model(torch.as_tensor(batch)).square().mean()
        loss.backward()
        self.bodies.append(len(self.seen))
        self.seen.append([*labels, loss.item()])

    def train(self, batch, *labels):
        self.backward(batch, *labels)
        self.optimizer.step()
        self.optimizer.zero_grad()


def through(run, loader, leaves_at=None, **more):
    memory = run.loops(**more)
    for epoch in memory.epochs(EPOCHS):
        for i, batch in memory.enumerate(loader, 1):
            run.train(batch, epoch, i)
            if i == leaves_at:
                break


def given_sampler(run):
    sampler = CountingSampler()
    loader = DataLoader(Noisy(), 2, sampler=sampler, num_workers=1, collate_fn=as_array)
    through(run, loader, sampler=sampler)


def given_loader(run):
    loader = Cursor()
    through(run, loader, data=loader)


class CountingCollator(CountingSampler):
    def __call__(self, samples):
        self.passes += 1
        return torch.stack(samples) / self.passes


def given_collator(run):
    collator = CountingCollator()
    through(run, DataLoader(Noisy(), 2, collate_fn=collator), collator=collator)


def leaves_its_workers_behind(run):
    """As under mp.spawn, the death is noticed only when the loader's workers have ended too."""
    run.die = lambda: os.kill(os.getpid(), signal.SIGKILL)
    through(run, DataLoader(Noisy(), 1, num_workers=2, prefetch_factor=4, collate_fn=as_array))


def prefetches_a_view(run):
    data = torch.randn(7, 4)
    state = {"batch": data[0]}
    for step in run.loops(state=state).steps(20):
        run.train(state["batch"])
        state["batch"] = data[(step + 1) % 7]


def zero_redundancy(run):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    run.optimizer = ZeroRedundancyOptimizer(run.model.parameters(), torch.optim.Adam, lr=1e-3)
    code_before_the_inner_loop(run)


def only_enumerate(run):
    for i, batch in run.loops().enumerate(DataLoader(Noisy(), None, shuffle=True)):
        run.train(batch, i)


def only_steps(run):
    generators = {"a": torch.Generator(), "b": random.Random(1), "c": np.random.RandomState(2)}
    a, b, c = generators.values()
    for step in run.loops(**generators).steps(5, 25):
        run.train(torch.randn(4, generator=a) + b.random() + c.rand(), step)


def only_epochs(run):
    for epoch in run.loops().epochs(8):
        for batch in torch.randn(2, 4):
            run.train(batch, epoch)


def code_before_the_inner_loop(run):
    scheduler = torch.optim.lr_scheduler.ExponentialLR(run.optimizer, 0.5)
    progress = {"epochs": 0}
    memory = run.loops(scheduler=scheduler, progress=progress)
    for _ in memory.epochs(EPOCHS):
        scheduler.step()
        progress["epochs"] += 1
        data = torch.randn(7, 4) * progress["epochs"]
        for i in memory.steps(7):
            run.train(data[i], progress["epochs"], i)


def validates_in_our_loops(run):
    memory = run.loops()
    loader = shuffled()
    for epoch in memory.epochs(EPOCHS):
        before = sum(batch.sum().item() for _, batch in memory.enumerate(shuffled()))
        for i, batch in memory.enumerate(loader):
            run.train(batch, epoch, i, before)
        run.seen[-1] += [batch.sum().item() for _, batch in memory.enumerate(shuffled())]


def logs_through_a_generator(run):
    """The logger needs what the loop has counted, and its own count ends the epoch."""

    def log_every(batches, meter):
        for number, batch in enumerate(batches):
            yield batch
            logging.getLogger("script").info("the mean is %s", 1 / meter["count"])
            if number == 5:
                return

    memory = run.loops()
    loader = shuffled(generator=torch.Generator())
    for epoch in memory.epochs(EPOCHS):
        meter = {"count": 0}
        for i, batch in memory.enumerate(log_every(loader, meter)):
            run.train(batch, epoch, i)
            meter["count"] += 1


def generator_prefetches_in_a_thread(run):
    def prefetch(batches):
        with concurrent.futures.ThreadPoolExecutor(1) as pool:
            iterator = iter(batches)
            future = pool.submit(next, iterator, None)
            while (batch := future.result()) is not None:
                future = pool.submit(next, iterator, None)
                yield batch

    memory = run.loops()
    loader = DataLoader(Numbers(SAMPLES), 2, generator=torch.Generator())
    for epoch in memory.epochs(EPOCHS):
        for i, batch in memory.enumerate(prefetch(loader)):
            run.train(batch, epoch, i)


def generator_keeps_its_batches(run):
    def twice(batches):
        yield from itertools.islice(itertools.cycle(batches), 2 * len(batches))

    memory = run.loops()
    for i, batch in memory.enumerate(twice(DataLoader(Numbers(32), 2))):
        run.train(batch, i)


def counts_in_its_generator(run):
    def limited(batches):
        for batch in batches:
            if counts["batches"] == 6:
                return
            counts["batches"] += 1
            yield batch

    memory = run.loops()
    for epoch in memory.epochs(EPOCHS):
        counts = {"batches": 0}
        for i, batch in memory.enumerate(limited(shuffled())):
            run.train(batch, epoch, i)


def wrappers_change_their_batches(run):
    def summed(batches):
        total = 0
        for batch in batches:
            total = total + batch
            yield total

    def summed_in_place(batches):
        total = 1
        for batch in batches:
            batch += total
            total = batch.mean()
            yield batch

    memory = run.loops()
    for epoch in memory.epochs(EPOCHS):
        wrapper = summed_in_place if epoch else summed
        for i, batch in memory.enumerate(wrapper(shuffled(data=Numbers))):
            run.train(batch, epoch, i)


def validates_with_persistent_workers(run):
    first, second = (shuffled(data=Numbers, num_workers=1, persistent_workers=True) for _ in "12")
    memory = run.loops()
    for epoch in memory.epochs(EPOCHS):
        for i in memory.steps(7):
            run.train(torch.randn(4), epoch, i)
        run.seen[-1] += [it.tolist() for it in first]
        run.seen[-1] += [it.tolist() for _, it in memory.enumerate(second)]


def accumulates_across_epochs(run):
    memory = run.loops()
    loader = shuffled()
    for epoch in memory.epochs(EPOCHS):
        for i, batch in memory.enumerate(loader):
            (run.train if i % 2 else run.backward)(batch, epoch, i)


def second_optimizer_accumulates(run):
    scale = nn.Parameter(torch.ones(4))
    slow = torch.optim.SGD([scale], lr=0.1)
    for step in run.loops(slow=slow, parameters={"scale": scale}).steps(20):
        run.train(torch.randn(4) * scale)
        if step % 7 == 6:
            slow.step()
            slow.zero_grad()


def keeps_references_into_a_dict(run):
    queue, counts = torch.zeros(4), collections.defaultdict(int)
    array, window = np.zeros(3), collections.deque(maxlen=3)
    state = {"queue": queue, "counts": counts, "array": array, "window": window, "gone": 1}
    state["best"] = run.model.state_dict()
    for step in run.loops(state=state).steps(20):
        queue += torch.randn(4)
        counts[step % 3] += 1
        array += step
        window.append(step)
        if step == 1:
            del state["gone"]
            state["best"] = {key: it.clone() for key, it in run.model.state_dict().items()}
        best = state["best"]["0.weight"].sum().item()
        run.train(queue, list(counts.values()), array.tolist(), list(window), list(state), best)


def has_master_weights(run):
    half = nn.Parameter(torch.ones(4, dtype=torch.bfloat16))
    run.optimizer.add_param_group({"params": [half]})
    for _ in run.loops(half={"half": half}).steps(20):
        run.train(torch.randn(4) * half)
        master = run.optimizer.state[half].setdefault("master", torch.rand(4))
        run.seen[-1] += master.tolist()


def grows(run):
    state = {"bank": []}
    for step in run.loops(state=state).steps(20):
        state["bank"].append(torch.full((2_000_000 if step == 4 else 5000,), float(step)))
        run.train(torch.randn(4), [it[-1].item() for it in state["bank"]])


def two_iterators(run):
    stream, loader = Cursor(), distributed(SAMPLES)
    memory = run.loops(stream=stream)
    first = memory.iter(stream, repeat=True)
    second = memory.iter(loader, repeat=True, set_epoch=loader.sampler.set_epoch, first_epoch=3)
    for step in memory.steps(20):
        run.train(next(first) + next(first) + next(second), step)


def prefetches_with_next(run):
    state = {}
    memory = run.loops(state=state)
    generator = memory.iter(torch.randn(4) + number for number in range(30))
    loader = memory.iter(shuffled(**PERSISTENT), repeat=True)
    state["batch"] = next(generator) + torch.as_tensor(next(loader))
    for _ in memory.steps(20):
        run.train(state["batch"])
        state["batch"] = next(generator) + torch.as_tensor(next(loader))


def renews_its_iterator(run):
    memory = run.loops()
    loader = distributed(SAMPLES)
    batches = memory.iter(loader)
    for step in memory.steps(20):
        try:
            batch = next(batches)
        except StopIteration:
            loader.sampler.set_epoch(step)
            batches = memory.iter(loader)
            batch = next(batches)
        run.train(batch, next(memory.iter(shuffled())).tolist())


def iterator_in_each_epoch(run):
    memory = run.loops()
    unlabeled = memory.iter(shuffled(10), repeat=True)
    for epoch in memory.epochs(EPOCHS):
        others = memory.iter(shuffled())
        for i, batch in memory.enumerate(shuffled()):
            run.train(batch + next(others) + next(unlabeled), epoch, i)


def given_torchdata_loader(run):
    loader = shuffled(kind=torchdata, num_workers=2)
    through(run, loader, loader_state=loader)


def accelerate_accumulates(run, *, calls_next=False):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=2)
    run.optimizer, loader = accelerator.prepare(run.optimizer, shuffled())
    memory = run.loops()
    if calls_next:
        iterator = memory.iter(loader, repeat=True)
        batches = (next(iterator) for _ in memory.steps(20))
    else:
        batches = (it for _ in memory.epochs(EPOCHS) for _, it in memory.enumerate(loader))
    for batch in batches:
        with accelerator.accumulate(run.model):
            run.train(batch, accelerator.sync_gradients)


def accelerate_with_next(run):
    accelerate_accumulates(run, calls_next=True)


PERSISTENT = {"num_workers": 2, "persistent_workers": True}
RECIPES = {
    "no_workers": lambda run: through(run, shuffled()),
    # Only forked workers count their loads.
    "workers": lambda run: through(run, shuffled(num_workers=3, multiprocessing_context="fork")),
    "own_generator": lambda run: through(run, shuffled(generator=torch.Generator(), num_workers=1)),
    "persistent": lambda run: through(run, shuffled(**PERSISTENT)),
    "persistent_with_break": lambda run: through(run, shuffled(**PERSISTENT), leaves_at=5),
    "stream": lambda run: through(run, DataLoader(Stream(), 4, num_workers=2, collate_fn=as_array)),
    "stateful": lambda run: through(run, Cursor()),
    "incomplete_state": lambda run: through(run, Cursor(buffered=2)),
} | {
    recipe.__name__: recipe
    for recipe in (
        *(given_collator, prefetches_a_view, zero_redundancy, leaves_its_workers_behind),
        *(two_iterators, prefetches_with_next, renews_its_iterator, iterator_in_each_epoch),
        *(given_sampler, given_loader, only_enumerate, only_steps, only_epochs),
        *(code_before_the_inner_loop, validates_in_our_loops, accumulates_across_epochs),
        *(second_optimizer_accumulates, keeps_references_into_a_dict, has_master_weights, grows),
        *(logs_through_a_generator, wrappers_change_their_batches),
        *(generator_prefetches_in_a_thread, generator_keeps_its_batches),
        *(counts_in_its_generator, validates_with_persistent_workers),
    )
}
WITH_LIBRARIES = {
    recipe.__name__: recipe
    for recipe in (given_torchdata_loader, accelerate_accumulates, accelerate_with_next)
}


def attempt(recipe, make_loops, kill_at=None):
    """Return what the recipe ends with in a new process, or None if that was killed."""
    reading, writing = os.pipe()
    LOADS.value = 0
    if not (child := os.fork()):
        try:
            os.setpgrp()
            prepare_loader_server()
            run = Run(make_loops, kill_at)
            recipe(run)
            weights = [it.double().sum().item() for it in run.model.parameters()]
            draws = [torch.rand(1).item(), random.random(), np.random.rand()]
            result = {"end": [run.seen, weights, draws], "bodies": run.bodies, "loads": LOADS.value}
            os.write(writing, json.dumps(result).encode())
        except BaseException:
            os.write(writing, json.dumps({"end": traceback.format_exc()}).encode())
        finally:
            kill_own_group()
    os.close(writing)
    with open(reading) as pipe:
        text = pipe.read()
    os.waitpid(child, 0)
    return json.loads(text) if text else None


def main():
    # This imports what each child would otherwise import again.
    torch.optim.Adam([torch.zeros(1)]).step()
    importlib.import_module("torch.distributed.optim")
    checkpointer = es.MemoryCheckpointer
    recipes = RECIPES | WITH_LIBRARIES
    if recorded := os.environ.get("RECORDED_RECIPES"):
        recipes = runpy.run_path(recorded)["RECIPES"]
    for name in sys.argv[2:]:
        if name in WITH_LIBRARIES:
            importlib.import_module("accelerate")
        recipe = recipes[name]
        expected = attempt(recipe, PlainLoops)
        is_sweep = sys.argv[1] == "all"
        runs = [[it] for it in expected["bodies"]] if is_sweep else [json.loads(sys.argv[1])]
        for kills in runs:
            loops = functools.partial(
                checkpointer, every_steps=2, name=f"{name} {kills}", ignore=OF_ATTEMPT
            )
            survived = []
            for kill_at in kills:
                survived.append(attempt(recipe, loops, kill_at))
                end_attempt(f"{name} {kills}")
            result = {"name": name, "kills": kills, "survived": survived, "expected": expected}
            print(json.dumps(result | attempt(recipe, loops)), flush=True)


if __name__ == "__main__":
    main()
