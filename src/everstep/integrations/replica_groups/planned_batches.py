"""Divides the batches of a script's own sampler among the replica groups.

The adapters for Hugging Face, accelerate and Lightning use this if the training loader has a custom
sampler. Such a sampler may group samples by length, weight them, or keep duplicates out of a batch.
So its batches must stay as they are. Every process lets it draw a whole epoch from the same seeds,
which gives the epoch's *plan*. The groups then divide the plan's batches as they otherwise divide
samples: to Everstep's sampler, each planned batch is one sample.

Every epoch has `len(sampler)` batches, as in Hugging Face's Trainer. A longer plan is cut, and a
shorter one begins again.
"""

import array
import contextlib
import itertools
from collections.abc import Iterable, Iterator
from typing import Any

import torch
import xxhash
from torch.utils.data import BatchSampler, RandomSampler, SequentialSampler

from everstep.errors import ConfigError
from everstep.replica_groups.data.sample_order import SampleOrder
from everstep.replica_groups.manager import Manager
from everstep.replica_groups.sampler import DistributedSampler
from everstep.state.generators import TemporarySeed, cpu_generators

# A sampler is checked by this many of its first batches.
CHECKED_BATCHES = 16
# A sampler that divides the data among processes keeps their number under one of these names.
_PROCESS_COUNTS = ("num_replicas", "world_size", "dp_size")

_USE_SEEDS = (
    "The sampler must take its random numbers from torch, numpy or Python, or from a `generator` "
    "attribute, or from its own seed and set_epoch()"
)


def has_plain_order(batch_sampler: Any, dataset: Any) -> bool:
    """Return whether the batches have each sample once, shuffled or in order.

    That needs no plan.
    """
    if type(batch_sampler).__iter__ is not BatchSampler.__iter__:
        return False
    order = batch_sampler.sampler
    draw = type(order).__iter__
    # accelerate's subclass only seeds torch's.
    is_seedable = draw.__qualname__ == "SeedableRandomSampler.__iter__"
    is_shuffled = (draw is RandomSampler.__iter__ or is_seedable) and not order.replacement
    return (is_shuffled or draw is SequentialSampler.__iter__) and len(order) == len(dataset)


class PlannedBatches(torch.utils.data.Dataset[list[Any]]):
    """A dataset whose items are batches. Index `epoch * len(self) + n` is that epoch's n-th."""

    def __init__(self, loader: Any, seed: int) -> None:
        self._dataset = loader.dataset
        self._batch_sampler = loader.batch_sampler
        self._collate = loader.collate_fn
        self._seed = seed
        self._length = len(loader.batch_sampler)
        # The plans of the newest epochs: all indices in a row, and the offset of each batch there.
        self._plans: dict[int, tuple[array.array[int], array.array[int]]] = {}

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, position: int) -> list[Any]:
        epoch, number = divmod(position, self._length)
        if epoch not in self._plans:
            self._plans = {it: plan for it, plan in self._plans.items() if abs(it - epoch) == 1}
            self._plans[epoch] = self._plan(epoch, self._length)
        indices, offsets = self._plans[epoch]
        number %= len(offsets) - 1
        batch = indices[offsets[number] : offsets[number + 1]].tolist()
        # Like a DataLoader, this prefers the dataset's own way to read several samples.
        if read_batch := getattr(self._dataset, "__getitems__", None):
            samples: list[Any] = read_batch(batch)
            return samples
        return [self._dataset[index] for index in batch]

    def collate(self, batches: list[list[Any]]) -> Any:
        (samples,) = batches
        return self._collate(samples)

    def check(self) -> int:
        """Return a digest of the first batches. Raises ConfigError if they cannot be divided."""
        samplers = list(_samplers_in(self._batch_sampler))
        own = (it for it in samplers if type(it) is not BatchSampler)
        kind = type(next(own, self._batch_sampler))
        for sampler, name in itertools.product(samplers, _PROCESS_COUNTS):
            if getattr(sampler, name, 1) not in (1, None):
                raise ConfigError(
                    f"a {type(sampler).__name__} already shards the data across processes, but "
                    "Everstep divides the batches itself: remove the sampler, or create it with "
                    f"{name}=1"
                )
        indices, offsets = plan = self._plan(0, CHECKED_BATCHES)
        if self._plan(0, CHECKED_BATCHES) != plan:
            raise ConfigError(
                f"a {kind.__name__} produced different batches for the same epoch and the same "
                f"seeds, so the replica groups cannot divide them. {_USE_SEEDS}"
            )
        batches = [indices[begin:end] for begin, end in itertools.pairwise(offsets)]
        is_repeated = len(batches) > 1 and batches[0] == batches[1] and len(batches[0]) > 1
        if is_repeated and not kind.__module__.startswith("torch."):
            raise ConfigError(
                f"a {kind.__name__} repeats each batch for the same process, but Everstep would "
                "give the repetitions to other groups: it must yield each batch once"
            )
        return xxhash.xxh3_64_intdigest(indices.tobytes())

    def _plan(self, epoch: int, count: int) -> tuple[array.array[int], array.array[int]]:
        """Draw the epoch's first `count` batches, from seeds that are the same in every process.

        Return all their indices in a row, and the offset of each batch there. One more offset marks
        the end of the last batch.
        """
        indices = array.array("q")
        offsets = array.array("q", [0])
        seed = (self._seed + epoch) % (1 << 32)
        generators = TemporarySeed(cpu_generators)
        with contextlib.ExitStack() as undo:
            undo.callback(generators.restore)
            generators.seed(seed)
            for sampler in _samplers_in(self._batch_sampler):
                if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
                    generator.manual_seed(seed)
                if hasattr(sampler, "set_epoch"):
                    sampler.set_epoch(epoch)
            for batch in itertools.islice(self._batch_sampler, count):
                try:
                    indices.extend(map(int, batch))
                except TypeError, ValueError:
                    raise ConfigError(
                        f"the sampler yielded {str(batch)[:60]}: it must yield integer indices"
                    ) from None
                offsets.append(len(indices))
        if not indices:
            raise ConfigError(f"the sampler yielded no batches for epoch {epoch}")
        return indices, offsets


class PlannedSampler(DistributedSampler):
    """Yields this rank's indices of a PlannedBatches, one for each batch."""

    def __init__(self, manager: Manager, batches: PlannedBatches, *, seed: int) -> None:
        self._digest = batches.check()
        super().__init__(manager, batches, batch_size=1, seed=seed, shuffle=False)
        manager.register_state_dict_fn("plan", self._compare, lambda: {"digest": self._digest})

    def _make_order(self, length: int, *, shuffle: bool) -> SampleOrder:
        return _Positions(length, seed=0, shuffle=shuffle)

    def _compare(self, state: dict[str, Any]) -> None:
        if state["digest"] != self._digest:
            raise ConfigError(
                "this group's sampler yields different batches than the other groups'. Give all "
                f"groups the same dataset and the same sampler. {_USE_SEEDS}"
            )


class _Positions(SampleOrder):
    """An order whose indices keep rising across epochs, so that each identifies its epoch."""

    def indices(self, positions: Iterable[int]) -> list[int]:
        return list(positions)


def _samplers_in(sampler: Any) -> Iterator[Any]:
    """Yield the sampler, and those that it draws from."""
    yield sampler
    for value in getattr(sampler, "__dict__", {}).values():
        # A long list holds data, so its first item decides.
        values = value if isinstance(value, list | tuple) else [value]
        if values and isinstance(values[0], torch.utils.data.Sampler):
            for inner in values:
                yield from _samplers_in(inner)
