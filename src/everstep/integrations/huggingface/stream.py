"""Divides the streaming dataset of Hugging Face's Trainer among the replica groups.

Each epoch of the stream is cut into one *part* for each group, in the way that accelerate cuts it
for its processes:

- By default a part is every n-th batch set of the whole stream. A set has a batch for each rank.
- With `dispatch_batches=False`, a part is some of the stream's own shards, if it has enough.

The parts of all epochs, in a row, are the shards of a ShardedLoader. So a group that has finished
its part takes an absent group's, or else one of the next epoch, and never waits for the others.
A part has many files, so datasets_stream.py lets a stream of `datasets` get past a broken one.
"""

import base64
import copy
import importlib
import importlib.util
import itertools
import logging
import math
from collections.abc import Iterator, Sized
from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader

from everstep.errors import ConfigError
from everstep.integrations.replica_groups.datasets_stream import Guard, guarded
from everstep.integrations.replica_groups.trainer import ENDLESS_EPOCHS, is_position
from everstep.integrations.versions import check_version
from everstep.replica_groups.data.shard_readers import Shelf
from everstep.replica_groups.engine.reductions.step_result import StepResult
from everstep.replica_groups.manager import Manager, engine_of
from everstep.replica_groups.sharded_loader import ShardedLoader
from everstep.state.batch_checksum import checksum_of
from everstep.state.datasets_nodes import is_hugging_face_stream, is_shuffled
from everstep.state.packing import pack
from everstep.state.stateful import has_state_dict

_WORKER_SETTINGS = (
    "num_workers",
    "collate_fn",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
)
_START_OVER = "set ignore_data_skip=True for one run, to read the stream from its beginning"
_EMPTY = (
    "the training stream is empty: give the Trainer a dataset whose __iter__ restarts on each call"
)

log = logging.getLogger("everstep")


class StreamLoader(ShardedLoader[int]):
    """Replaces the trainer's DataLoader over a stream, as ReplicaGroupLoader does for a list."""

    def __init__(self, manager: Manager, loader: Any, args: Any, *, seed: int) -> None:
        if is_hugging_face_stream(loader.dataset):
            check_version("datasets")
        self.dataset = loader.dataset
        self.batch_size: int = loader.batch_size or 1
        # Whether the step that was just decided has completed an epoch.
        self.is_at_end = False
        self._loader = loader
        self._args = args
        self._seed = seed
        self._epochs = ENDLESS_EPOCHS if args.max_steps > 0 else math.ceil(args.num_train_epochs)
        self._groups = engine_of(manager).job_ranks.num_groups
        self._ranks = engine_of(manager).settings().group.size
        # A job that resumes keeps these two from its checkpoint.
        self._parts = self._groups
        self._is_cut_by_shards = (
            self._has_enough_shards and args.accelerator_config.dispatch_batches is False
        )
        # A digest of the stream's first sample, or 0 if it is not known.
        self._first_sample = 0
        super().__init__(manager, range(self._epochs * self._parts), self._open, name="stream")
        # The base class's `_queue` has the job's position: `next` is the first part that nobody has
        # begun, and `begun` has the number of finished batch sets of each part in progress.
        self._queue.shards_in_epoch = self._parts
        # The base class reads filler batches, and tests the storage, from `files`. After a read
        # error it must not skip the rest of a shard, which here is a group's whole part.
        files = self.dataset.num_shards if is_hugging_face_stream(self.dataset) else 0
        self._shard_readers.files = Shelf([*range(files), None], self._open_file)
        self._shard_readers.may_skip_rest = False

    @property
    def _has_enough_shards(self) -> bool:
        return is_hugging_face_stream(self.dataset) and 1 < self._parts <= self.dataset.num_shards

    def check_stream(self) -> None:
        """Check a stream of `datasets`, and note its first sample to compare it with the job's."""
        if not is_hugging_face_stream(self.dataset) or self._groups * self._ranks == 1:
            return
        if getattr(self.dataset, "_distributed", None) is not None:
            raise ConfigError(
                "Everstep divides the stream among the processes: remove split_dataset_by_node()"
            )
        try:
            first = [*itertools.islice(self.dataset, 1)]
        except Exception as error:
            # The stream may raise anything. The training will come to that, and try again.
            log.debug("the stream's first sample cannot be read: %r", error)
        else:
            if not first:
                raise ConfigError(_EMPTY)
            self._first_sample = checksum_of(first)
        is_main = self._engine.is_main()
        if is_main and self._has_enough_shards and not self._is_cut_by_shards:
            log.info(
                "each replica group reads the whole stream, and keeps its share. With "
                'accelerator_config={"dispatch_batches": False}, it reads only its own shards'
            )

    # ---- reading

    def _open(self, number: int) -> _Part:
        epoch, part = divmod(number, self._parts)
        whole = self.dataset
        if self._is_cut_by_shards:
            return self._part_of(whole.shard(self._parts, part), epoch, part=None)
        return self._part_of(_unread(whole), epoch, part=part)

    def _open_file(self, number: int | None) -> _Part:
        """Return the batches of one of the stream's own shards, or with None of all."""
        whole = self.dataset
        dataset = _unread(whole) if number is None else whole.shard(whole.num_shards, number)
        return self._part_of(dataset, epoch=0, part=None)

    def _part_of(self, dataset: Any, epoch: int, part: int | None) -> _Part:
        guard = Guard(self._queue.lost_pieces, self._loader.num_workers)
        has_own_shuffle = is_hugging_face_stream(dataset) and is_shuffled(dataset)
        if is_hugging_face_stream(dataset):
            dataset = guarded(dataset, guard)
        if hasattr(dataset, "set_epoch"):
            dataset.set_epoch(epoch)
        loader = self._loader_of(dataset, epoch)
        # With workers, only their own copies of the dataset know the position.
        holder = loader if loader.num_workers else dataset
        cut = _Cut(part, self._parts, self._ranks)
        if has_state_dict(dataset) and has_state_dict(holder):
            return _ResumablePart(loader, cut, guard, holder, has_own_shuffle=has_own_shuffle)
        return _Part(loader, cut, guard)

    def _loader_of(self, dataset: Any, epoch: int) -> DataLoader[Any]:
        given = self._loader
        settings = {"batch_size": given.batch_size, "drop_last": given.drop_last}
        if not given.num_workers:
            # Most batches are other processes', so `up_to_end` collates only those that are drawn.
            return DataLoader(dataset, collate_fn=lambda samples: samples, **settings)
        settings |= {name: getattr(given, name) for name in _WORKER_SETTINGS}
        # The workers' seeds come from this generator, and must be the same in all processes.
        settings["generator"] = torch.Generator().manual_seed(self._seed + epoch)
        kind = DataLoader
        if has_state_dict(dataset) and importlib.util.find_spec("torchdata"):
            kind = importlib.import_module("torchdata.stateful_dataloader").StatefulDataLoader
        return kind(dataset, **settings)

    def up_to_end(self, epoch: Iterator[Any]) -> Iterator[Any]:
        """Yield a step's batches from `epoch`, this loader's iterator, until the part ends."""
        self.is_at_end = False
        for batch in epoch:
            if self._loader.num_workers:
                yield batch
            else:
                # A collator may change its samples, which are drawn again if the step aborts.
                yield self._loader.collate_fn(copy.deepcopy(batch))
            # `_path` lists the parts that this group may read in this step. `_is_interrupted` says
            # that a batch was not ready, so the rest of the step has filler batches.
            unfinished = (self._path or [])[self._ended_shards :]
            if not unfinished:
                return
            opened = self._shard_readers.opened(unfinished[0])
            if not self._is_interrupted and opened is not None and opened.has_ended:
                return

    # ---- how far the job is

    def __len__(self) -> int:
        """Return this process's batches in an epoch. Raises TypeError as a DataLoader does."""
        return math.ceil(len(self._loader) / (self._groups * self._ranks))

    def step_decided(self, decision: StepResult) -> None:
        before = self._complete_epochs
        super().step_decided(decision)
        self.is_at_end = self._complete_epochs > before

    @property
    def _complete_epochs(self) -> int:
        return min(self._queue.begun, default=self._queue.next) // self._parts

    @property
    def _sets_in_part(self) -> int:
        """The length of a part. If it is unknown, the trainer takes the whole run for one epoch."""
        if isinstance(self.dataset, Sized):
            return math.ceil(len(self._loader) / (self._parts * self._ranks))
        return int(self._args.max_steps * self._args.gradient_accumulation_steps)

    @property
    def _trained_sets(self) -> int:
        """The batch sets that the job has trained on, if each part has `_sets_in_part` of them."""
        length = self._sets_in_part
        lacking = sum(max(1, length - trained) for trained in self._queue.begun.values())
        return self._queue.next * length - lacking

    @property
    def epoch(self) -> float:
        """The epochs that the job has trained, with the fraction of the current one."""
        return self._trained_sets / (self._sets_in_part * self._parts)

    def samples_left(self, epochs: float) -> int:
        """Estimate the samples up to the end of `epochs` epochs, for a stream with a length."""
        sets = math.ceil(epochs * self._sets_in_part * self._parts) - self._trained_sets
        return max(0, sets) * self._ranks * self.batch_size

    # ---- the position, for joiners and checkpoints

    def _reading_settings(self) -> dict[str, int]:
        """Return the settings on which the meaning of a saved position depends."""
        return {
            "ranks in a group": self._ranks,
            "samples in a batch": self.batch_size,
            "loader workers": max(1, self._loader.num_workers),
        }

    def state_dict(self) -> dict[str, Any]:
        return super().state_dict() | {
            "parts": self._parts,
            "is_cut_by_shards": self._is_cut_by_shards,
            "first_sample": str(self._first_sample),
            "settings": self._reading_settings(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name, own in self._reading_settings().items():
            if state["settings"][name] != own:
                raise ConfigError(
                    f"the job has read its stream with {state['settings'][name]} {name}, and "
                    f"cannot find its position with {own}: change that back, or {_START_OVER}"
                )
        if state["parts"] < self._groups:
            raise ConfigError(
                f"the job's stream is divided among {state['parts']} replica groups, so "
                f"{self._groups} would repeat each other's samples: start as many as before, or "
                f"{_START_OVER}"
            )
        if self._first_sample and int(state["first_sample"]) not in (0, self._first_sample):
            self._first_sample = int(state["first_sample"])
            log.warning(
                "this process's stream begins with a different sample than the job's. If its "
                "order differs, some samples are trained on twice, and some never: give shuffle() "
                "and interleave_datasets() the same seed in all processes"
            )
        super().load_state_dict(state)
        # The position refers to the job's parts, which may be more than there are groups now.
        self._parts = state["parts"]
        self._is_cut_by_shards = state["is_cut_by_shards"]
        self._queue.shards = self._epochs * self._parts
        self._shard_readers.shelf = Shelf(range(self._queue.shards), self._open)
        self._queue.shards_in_epoch = self._parts

    def position(self) -> dict[str, Any]:
        """Return the job's position in the data, as the trainer's JSON file can hold it."""
        state = self.state_dict()
        encoded = [[*place, base64.b64encode(it).decode()] for *place, it in state["states"]]
        return state | {"states": encoded}

    def restore_position(self, position: dict[str, Any]) -> None:
        """Continue at a position from a checkpoint, unless `ignore_data_skip` is set."""
        if self._args.ignore_data_skip:
            return
        if not is_position(position):
            # The checkpoint was written without Everstep. Skip what the trainer would skip.
            accumulation = self._args.gradient_accumulation_steps
            epoch, steps = divmod(position["step"], math.ceil(self._sets_in_part / accumulation))
            parts = range(epoch * self._parts, (epoch + 1) * self._parts)
            self._queue.next = parts.stop if steps else parts.start
            self._queue.begun = dict.fromkeys(parts, steps * accumulation) if steps else {}
            return
        if "parts" not in position:
            raise ConfigError(f"the checkpoint's dataset was not a stream: {_START_OVER}")
        decoded = [[*place, base64.b64decode(it)] for *place, it in position["states"]]
        self.load_state_dict(position | {"states": decoded})
        if self._parts > self._groups:
            log.warning(
                "the stream stays divided among %d replica groups, as in the checkpoint. A missing "
                "group's part is read once another group has finished its own",
                self._parts,
            )


class _Cut(NamedTuple):
    """Which of a loader's batches belong to a part."""

    # The part's number, or None if all of the loader's batches belong to it.
    part: int | None
    parts: int
    ranks: int


class _Part:
    """The batches of one part, in one epoch."""

    def __init__(self, loader: Any, cut: _Cut, guard: Guard) -> None:
        self._loader = loader
        self._cut = cut
        self._guard = guard
        # How many batches the loader has yielded, for any part.
        self._count = 0

    def __iter__(self) -> Iterator[Any]:
        try:
            yield from self._own_batches()
        except Exception as error:
            # The stream may raise anything.
            if (failure := self._guard.failure_of_worker()) is not None:
                raise failure from error
            raise

    def _own_batches(self) -> Iterator[Any]:
        part, parts, ranks = self._cut
        # The trainer ends an epoch at the loader's length, even if the stream continues.
        length = len(self._loader) if isinstance(self._loader.dataset, Sized) else math.inf
        if self._count >= length:
            return
        for batch in self._loader:
            owner = self._count // ranks % parts
            self._count += 1
            if part in (None, owner):
                yield batch
            if self._count >= length:
                return
        if part is not None and not self._count:
            raise ConfigError(_EMPTY)


class _ResumablePart(_Part):
    """A part in which another group can resume without reading it from its beginning."""

    def __init__(
        self, loader: Any, cut: _Cut, guard: Guard, state_holder: Any, *, has_own_shuffle: bool
    ) -> None:
        """`has_own_shuffle` says that the stream's state is that of datasets_shuffle.py."""
        super().__init__(loader, cut, guard)
        self._state_holder = state_holder
        self._has_own_shuffle = has_own_shuffle
        # A state can be verified only once each worker has delivered a batch (state_rule.py).
        self.num_workers = loader.num_workers

    def state_dict(self) -> dict[str, Any] | None:
        """Return the position, or None if it cannot be sent."""
        state = {
            "count": self._count,
            "stream": self._state_holder.state_dict(),
            "has_own_shuffle": self._has_own_shuffle,
        }
        try:
            pack(state)
        except ConfigError:
            return None
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        # Everstep 0.4.0 stored the library's state of a shuffle. If nothing is loaded, the
        # OpenShard notices that, and reads from the beginning.
        if state.get("has_own_shuffle", False) == self._has_own_shuffle:
            self._count = state["count"]
            self._state_holder.load_state_dict(state["stream"])


def _unread(dataset: Any) -> Any:
    """Return the dataset at its beginning. One that keeps its own position is copied for that."""
    if is_hugging_face_stream(dataset):
        return dataset.shard(1, 0)
    if not has_state_dict(dataset):
        return dataset
    try:
        return copy.deepcopy(dataset)
    except TypeError as error:
        raise ConfigError(
            f"a stream with state_dict() is copied for each pass, but this one cannot be ({error}): "
            "open its files and connections in __iter__"
        ) from error
