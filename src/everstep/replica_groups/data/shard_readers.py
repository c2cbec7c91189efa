"""The shards of an `es.ShardedLoader` that this rank has open.

If a shard keeps failing while other data can be read, this proposes a `Remedy` to the job: postpone
the shard, or skip as little of it as possible. A reader's `trial` sums up its retries: the data is
*suspect* after one such failure, and *broken* after several in a row.
"""

import functools
import itertools
import math
import os
import random
import threading
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

from everstep.core.batches.control_reads import CONTROLS_MAX
from everstep.core.batches.evidence import Remedy
from everstep.errors import ConfigError, EverstepError
from everstep.replica_groups.data.loader_states import LoaderStates
from everstep.replica_groups.data.open_shard import Failure, OpenShard, Start
from everstep.replica_groups.data.read_errors import free_frames
from everstep.replica_groups.data.shard_queue import ShardQueue
from everstep.replica_groups.data.shard_reader import ShardReader

# If this many shards fail to give a filler batch, the script gets the error.
_FILLER_FAILURES_MAX = 8
_SHARD_NAME_CHARS_MAX = 200


class Shelf(NamedTuple):
    """A list of shards, and the function that makes the loader of one."""

    shards: Sequence[Any]
    open_shard: Callable[[Any], Iterable[Any]]

    def loader(self, index: int) -> Iterable[Any]:
        return self.open_shard(self.shards[index])

    def source_of(self, index: int) -> str:
        """Return the shard's path or URL, or "" if it is given in another form."""
        given = self.shards[index] if index < len(self.shards) else None
        if isinstance(given, list | tuple) and len(given) == 1:
            (given,) = given
        return str(given) if isinstance(given, str | os.PathLike) else ""

    def name_of(self, index: int) -> str:
        if source := self.source_of(index):
            return f"shard {index} ({source[-_SHARD_NAME_CHARS_MAX:]})"
        return f"shard {index}"


class ShardReaders:
    """Has a ShardReader for each shard that this rank is reading or opening."""

    def __init__(
        self,
        shelf: Shelf,
        queue: ShardQueue,
        states: LoaderStates,
        place: Callable[[], tuple[int, int]],
        state_every: Callable[[], int],
    ) -> None:
        """`place` returns this rank's number, and how many ranks take a shard's batches in turn."""
        self.shelf = shelf
        # Filler batches, and the reads that test the storage, come from here. An integration may
        # replace this with single files.
        self.files = shelf
        # An integration clears this if each shard is a group's whole part of the data.
        self.may_skip_rest = True
        # When a step has last found no group with a batch, on the monotonic clock.
        self._job_was_idle_at = -math.inf
        self._queue = queue
        self._states = states
        self._place = place
        self._state_every = state_every
        self.by_shard: dict[int, ShardReader] = {}
        # The script has been given the error of a read. No batch is blamed for that error.
        self.has_raised = False

    def opened(self, shard: int) -> OpenShard | None:
        """Return the shard if it is ready."""
        reader = self.by_shard.get(shard)
        return None if reader is None else reader.opened

    def begin(self, shard: int) -> ShardReader:
        """Open a shard at its first uncommitted batch. Only a seek goes to the background."""
        start = self._start_of(shard)
        reader = ShardReader(
            self.shelf.name_of(shard),
            self.shelf.source_of(shard),
            start,
            functools.partial(self._open_at, shard, *self._place()),
            self._can_read_other_data,
        )
        self.by_shard[shard] = reader
        if start.batch:
            reader.open_in_background()
        else:
            reader.open_now()
        return reader

    def _start_of(self, shard: int) -> Start:
        return Start(
            batch=self._queue.begun.get(shard, 0),
            state=self._states.by_shard.get(shard),
            skipped=frozenset(self._queue.skipped_by_shard().get(shard, ())),
            end=self._queue.ends.get(shard),
        )

    def _open_at(
        self, shard: int, rank: int, ranks: int, start: Start, is_cancelled: threading.Event
    ) -> OpenShard:
        return OpenShard(
            functools.partial(self.shelf.loader, shard),
            start,
            is_cancelled,
            rank=rank,
            ranks=ranks,
            state_every=self._state_every(),
        )

    def keep(self, shards: Collection[int]) -> None:
        """Close each shard that is not in `shards`, or that another group has read further."""
        for shard, reader in [*self.by_shard.items()]:
            if shard not in shards or reader.start.batch != self._queue.begun.get(shard, 0):
                self.by_shard.pop(shard).close()

    def drop_outdated(self) -> None:
        """Close the shards of which the job has skipped something since they were opened."""
        for shard, reader in [*self.by_shard.items()]:
            start = self._start_of(shard)
            if (reader.start.skipped, reader.start.end) != (start.skipped, start.end):
                self.by_shard.pop(shard).close()

    def stop_threads(self) -> None:
        """Close the shards that are still being opened, and wait briefly for their threads."""
        for shard, reader in [*self.by_shard.items()]:
            if reader.opened is None:
                self.by_shard.pop(shard).close(waits=True)

    # ---- other data

    def _can_read_other_data(self) -> bool:
        """Return whether the first batch of some shard can be read. Any thread may call this."""
        count = len(self.files.shards)
        for index in random.Random().sample(range(count), min(count, CONTROLS_MAX)):
            try:
                if any(True for _ in self.files.loader(index)):
                    return True
            except Exception as error:
                # The script's loader may raise anything. Only the failing shard's error is
                # reported.
                free_frames(error)
        return False

    def filler_batch(self) -> Any:
        """Return a batch for a group that has had none yet. Its gradients do not count.

        If none can be read, this raises. So a mistake in the script's loader ends it at once.
        """
        queue = self._queue
        suspect = {*queue.aside, *queue.postponed, *queue.skipped_by_shard()}
        indices = range(len(self.files.shards))
        sound = (index for index in indices if index not in suspect)
        errors: list[Exception] = []
        for index in itertools.chain(sound, filter(indices.__contains__, sorted(suspect))):
            try:
                for batch in self.files.loader(index):
                    return batch
            except EverstepError:
                raise
            except Exception as error:
                # The script's loader may raise anything.
                errors.append(error)
            if len(errors) == _FILLER_FAILURES_MAX:
                break
        self.has_raised = True
        raise errors[0] if errors else ConfigError("no shard holds a batch")

    # ---- shards that cannot be read

    def remedies(self) -> list[tuple[int, Failure, Remedy]]:
        """Return what the job should do about each shard that this rank has found at fault."""
        found = []
        for shard, reader in self.by_shard.items():
            failure, trial = reader.last_failure or (None, None)
            if failure is None or trial is None or failure.piece in self._queue.lost_pieces:
                continue
            # While other shards are left, a shard is postponed rather than skipped: once for a
            # permanent error, and every time for a transient one.
            deserves_time = trial.is_transient or shard not in self._queue.postponed
            if trial.is_suspect and deserves_time and self._queue.can_postpone:
                found.append((shard, failure, Remedy.POSTPONE))
            elif trial.is_broken and (remedy := self._loss_of(failure)):
                found.append((shard, failure, remedy))
        return found

    def _loss_of(self, failure: Failure) -> Remedy | None:
        """Return the least that must be skipped, or None if that would be more than one file."""
        # The loader may name a *piece* of the shard that it can skip, such as the rest of one of
        # its files. `can_be_passed` means that the batches after the failed one can be read.
        if failure.piece:
            return Remedy.SKIP_PIECE
        if failure.can_be_passed:
            return Remedy.SKIP_BATCH
        return Remedy.SKIP_REST if self.may_skip_rest else None

    def raise_if_hopeless(self, outage_max_s: float, *, is_job_idle: bool) -> None:
        """Give the script the error of a read that neither waiting nor skipping will fix.

        `is_job_idle` says that no group had a batch in the latest attempt at a step.
        """
        now = time.monotonic()
        if is_job_idle:
            self._job_was_idle_at = now
        for reader in self.by_shard.values():
            if (last_failure := reader.last_failure) is None:
                continue
            failure, trial = last_failure
            cannot_skip = trial.is_broken and self._loss_of(failure) is None
            # Waiting is hopeless after `outage_max_s`, or if this rank has long been unable to read
            # anything while other groups train.
            if cannot_skip or trial.is_hopeless(now, self._job_was_idle_at, outage_max_s):
                self.has_raised = True
                raise failure.error
