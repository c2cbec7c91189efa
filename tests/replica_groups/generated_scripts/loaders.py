"""A loader of each kind that `manager.enumerate()` knows. All give the same batches in each run."""

import random

import torch
from torch.utils.data import DataLoader

BUFFER = 3


class OwnDataLoader(DataLoader):
    def __iter__(self):
        yield from super().__iter__()


class ShuffledStream:
    """Shuffles by a buffer, and starts over at its end."""

    def __init__(self, batches, *, saves_buffer):
        self._batches = batches
        self._saves_buffer = saves_buffer
        self._state = {"read": 0, "buffer": []}
        self._loaded = None

    def __iter__(self):
        state = self._state = self._loaded or {"read": 0, "buffer": []}
        self._loaded = None
        while state["read"] < len(self._batches) or state["buffer"]:
            while len(state["buffer"]) < BUFFER and state["read"] < len(self._batches):
                state["buffer"].append(state["read"])
                state["read"] += 1
            chosen = random.Random(state["read"]).randrange(len(state["buffer"]))
            yield self._batches[state["buffer"].pop(chosen)]

    def state_dict(self):
        state = self._loaded or self._state
        return {"read": state["read"], "buffer": list(state["buffer"]) * self._saves_buffer}

    def load_state_dict(self, state):
        self._loaded = {"read": state["read"], "buffer": list(state["buffer"])}


def prefetched(batches):
    ahead = []
    for batch in batches:
        yield from ahead
        ahead = [batch]
    yield from ahead


def make_loader(kind, samples, batch_size):
    batches = list(samples.split(batch_size))
    match kind:
        case "plain":
            return DataLoader(samples, batch_size)
        case "subclass":
            return OwnDataLoader(samples, batch_size)
        case "generator":
            return (batch for batch in batches)
        case "prefetcher":
            return prefetched(batches)
    return ShuffledStream(batches, saves_buffer=kind == "stream")


def shuffled(samples, epoch):
    return samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(epoch))]
